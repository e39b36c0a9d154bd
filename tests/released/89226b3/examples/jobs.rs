//! An example of `docs/jobs.md`.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Job, JobAnswer, JobCx, JobError, RetryPolicy, entity};
use std::process::ExitCode;

// The input is an amount, and the result is the number of a receipt.
const CHARGE: Job<u64, String> = Job::new("charge");

#[derive(Default, Serialize, Deserialize)]
struct Order { receipt: Option<String> }
#[derive(Serialize, Deserialize)]
struct Pay(u64);
type Charged = JobAnswer<String>;

impl Handle<Pay> for Order {
    type Reply = ();
    fn handle(&mut self, Pay(cents): Pay, cx: &mut Cx<Self>) {
        cx.start_job(CHARGE, cents);
    }
}

impl Handle<Charged> for Order {
    type Reply = ();
    fn handle(&mut self, answer: Charged, cx: &mut Cx<Self>) {
        match answer.result {
            Ok(receipt) => self.receipt = Some(receipt),
            Err(failure) => cx.log(format!("the payment has failed: {failure}")),
        }
    }
}

entity!(Order as "order": Pay, Charged);

async fn charge(cents: u64, cx: JobCx) -> Result<String, JobError> {
    if cents > 100_000 {
        return Err(JobError::permanent("the card is declined"));
    }
    println!("charging {cents} with the idempotency key {}", cx.id);
    Ok(format!("receipt for {cents}"))
}

fn main() -> ExitCode {
    let program = simpledynamo::program().with::<Order>().worker(CHARGE, charge);
    program.retry("charge", RetryPolicy::tries(5)).main()
}
