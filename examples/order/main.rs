//! Orders: one workflow with stock, a flaky payment service, a webhook and compensation.
//!
//! ```console
//! $ cargo run --example order up
//! $ cargo run --example order call stock/cup Restock 10
//! $ curl localhost:8554/orders/1 --json '{"item": "cup", "count": 2, "cents": 900}'
//! $ curl localhost:8554/orders/1/shipped --json '"parcel-7"'
//! $ curl localhost:8554/orders/1
//! $ cargo test --example order  # the same code in simulated time, with crashes and a deploy
//! ```

mod checkout;
mod payments;
mod stock;
#[cfg(test)]
mod tests;
mod web;

use checkout::Checkout;
use payments::{CHARGE, Ledger, REFUND, charge, refund};
use simpledynamo::{Components, RetryPolicy, Workflow};
use std::{process::ExitCode, time::Duration};
use stock::Stock;

const SECOND: Duration = Duration::from_secs(1);

/// The shop with `W` as its process. The tests also give it other versions.
fn shop<W: Workflow>() -> Components {
    Components::new()
        .with::<Stock>()
        .with::<Ledger>()
        .workflow::<W>()
        .worker(CHARGE, charge)
        .worker(REFUND, refund)
        .retry(REFUND.name(), RetryPolicy::forever().backoff(SECOND / 5, SECOND))
}

fn main() -> ExitCode {
    simpledynamo::program().register(shop::<Checkout>()).serve(web::serve).main()
}
