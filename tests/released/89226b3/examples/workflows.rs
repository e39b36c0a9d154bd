//! An example of `docs/workflows.md`.

use serde::{Deserialize, Serialize};
use simpledynamo::{Components, Job, JobCx, JobError, Signal, Workflow, WorkflowCx, WorkflowError};
use simpledynamo::harness::{Failure, Simulation};
use std::time::Duration;

const CHARGE: Job<(String, u64), ()> = Job::new("charge");
const REFUND: Job<String, ()> = Job::new("refund");
const SHIPPED: Signal<String> = Signal::new("shipped");
const DAY: Duration = Duration::from_hours(24);

#[derive(Serialize, Deserialize)]
struct Order { cents: u64 }

struct Checkout;

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type Input = Order;
    type Output = String;

    async fn run(cx: WorkflowCx, order: Order) -> Result<String, WorkflowError> {
        let parcel = async {
            cx.job("charge", CHARGE, &(cx.key.clone(), order.cents)).await?;
            cx.signal("shipment", SHIPPED).within(DAY).await
        }.await;
        if parcel.is_err() {
            cx.shielded().job("refund", REFUND, &cx.key).await?;
        }
        parcel
    }
}

async fn charge((_order, _cents): (String, u64), _: JobCx) -> Result<(), JobError> { Ok(()) }
async fn refund(_order: String, _: JobCx) -> Result<(), JobError> { Ok(()) }

fn shop() -> Components {
    Components::new().workflow::<Checkout>().worker(CHARGE, charge).worker(REFUND, refund)
}

// The program is `simpledynamo::program().register(shop()).main()`. This is its test.
fn main() -> Result<(), Failure> {
    Simulation::new()
        .register(shop())
        .sessions(3, |ring, mut rng| async move {
            let run = ring.workflow::<Checkout>(rng.below(100).to_string());
            run.start(Order { cents: 900 }).await?;
            if rng.chance(500) {
                run.signal(SHIPPED, "parcel 7".to_owned()).await?;
            }
            Ok(())
        })
        .at_end("every order ends", |all| all.runs::<Checkout>().values().all(|run| run.output().is_some()))
        .seeds(1..=2)
        .run()
}

#[test]
fn passes() {
    main().unwrap();
}
