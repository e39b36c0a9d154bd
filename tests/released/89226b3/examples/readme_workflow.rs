//! An example of `README.md`.

use simpledynamo::{Job, Signal, Workflow, WorkflowCx, WorkflowError};
struct Checkout;
impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type Input = u64; // cents
    type Output = String; // the parcel's number
    async fn run(cx: WorkflowCx, cents: u64) -> Result<String, WorkflowError> {
        cx.job("charge", Job::<u64, ()>::new("charge"), &cents).await?; // calls the payment service
        cx.signal("shipment", Signal::new("shipped")).await // waits, for days if need be
    }
}
