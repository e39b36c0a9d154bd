//! A workflow with jobs, messages to entities, a sleep and a signal.
//!
//! ```console
//! $ cargo run --example server workflows start shipment/7 '"north"'
//! $ cargo run --example server workflows signal shipment/7 weighed 250
//! $ cargo run --example server workflows wait shipment/7
//! ```

use crate::{Add, Counter};
use simpledynamo::{Job, JobCx, JobError, Joining, Signal, Workflow, WorkflowCx, WorkflowError};
use std::time::Duration;

const LABEL: Job<(String, u64), String> = Job::new("label");
const INVOICE: Job<(String, u64), String> = Job::new("invoice");
/// The parcel's weight in grams.
const WEIGHED: Signal<u64> = Signal::new("weighed");
const PACKING_TIME: Duration = Duration::from_secs(1);

/// Numbers a parcel, and adds its weight to the total of its depot, which is the input.
struct Shipment;

impl Workflow for Shipment {
    const NAME: &str = "shipment";
    const RETENTION: Duration = Duration::from_mins(2);
    type Input = String;
    /// The parcel's number at its depot, and its invoice.
    type Output = (u64, String);

    async fn run(cx: WorkflowCx, depot: String) -> Result<(u64, String), WorkflowError> {
        let number = cx.ask::<Counter, _>("number", &format!("{depot}/parcels"), Add(1)).await?;
        let label = cx.job("label", LABEL, &(cx.key.clone(), number)).await?;
        cx.sleep("packing", PACKING_TIME).await?;
        let grams = cx.signal("weight", WEIGHED).await?;
        cx.send::<Counter, _>("total", &format!("{depot}/grams"), Add(grams));
        Ok((number, cx.job("invoice", INVOICE, &(label, grams)).await?))
    }
}

async fn label((shipment, number): (String, u64), _: JobCx) -> Result<String, JobError> {
    Ok(format!("parcel {number} of shipment {shipment}"))
}

async fn invoice((label, grams): (String, u64), _: JobCx) -> Result<String, JobError> {
    Ok(format!("{label}: {grams} g"))
}

pub(crate) fn register(program: Joining) -> Joining {
    program.workflow::<Shipment>().worker(LABEL, label).worker(INVOICE, invoice)
}
