//! A shop. `cargo run -- up` starts it on five nodes, and `cargo test` crashes simulated ones.

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::{Router, routing::post};
use serde::{Deserialize, Serialize};
use simpledynamo::{Components, Cx, FailureKind, Handle, Ring, Stopping, entity};
use simpledynamo::{Signal, Workflow, WorkflowCx, WorkflowError};
use std::{io, process::ExitCode, time::Duration};

/// An entity for each item. Its handlers must be deterministic, and leave I/O to jobs.
#[derive(Default, Serialize, Deserialize)]
struct Stock {
    count: u64,
    orders: u64,
}

#[derive(Serialize, Deserialize)]
struct Restock(u64);
#[derive(Serialize, Deserialize)]
struct Buy;

entity!(Stock as "stock": Restock, Buy);

impl Handle<Restock> for Stock {
    type Reply = u64;
    fn handle(&mut self, Restock(count): Restock, _: &mut Cx<Self>) -> u64 {
        self.count = self.count.saturating_add(count);
        self.count
    }
}

impl Handle<Buy> for Stock {
    type Reply = String;
    fn handle(&mut self, _: Buy, cx: &mut Cx<Self>) -> String {
        match self.count.checked_sub(1) {
            Some(left) => self.count = left,
            None => cx.refuse("sold out"), // discards everything that this handler does
        }
        self.orders += 1;
        let order = format!("{}-{}", cx.key, self.orders);
        cx.start_run::<Checkout>(&order, cx.key.clone());
        order
    }
}

/// A workflow for each order. It continues after a crash, and holds no thread while it waits.
struct Checkout;

const PAID: Signal<String> = Signal::new("paid");
const DAY: Duration = Duration::from_hours(24);

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type Input = String;
    type Output = String;

    async fn run(cx: WorkflowCx, item: String) -> Result<String, WorkflowError> {
        let receipt = cx.signal("payment", PAID).within(DAY).await;
        if receipt.is_err() {
            cx.send::<Stock, _>("release", &item, Restock(1));
        }
        receipt
    }
}

/// A client may repeat its request at any node: the idempotency key prevents a second order.
async fn buy(ring: State<Ring>, Path(item): Path<String>, headers: HeaderMap) -> Response {
    let key = headers.get("Idempotency-Key").and_then(|value| value.to_str().ok());
    let Some(key) = key.filter(|key| !key.is_empty()) else {
        return (StatusCode::BAD_REQUEST, "the header Idempotency-Key is missing\n".to_owned());
    };
    match ring.get::<Stock>(item).once(key).ask(Buy).await {
        Ok(order) => (StatusCode::CREATED, format!("{order}\n")),
        Err(failed) => {
            let text = failed.refusal().map_or_else(|| failed.to_string(), str::to_owned);
            (status(failed.kind()), format!("{text}\n"))
        }
    }
}

type Response = (StatusCode, String);

fn status(kind: FailureKind) -> StatusCode {
    match kind {
        FailureKind::Refused => StatusCode::CONFLICT,
        FailureKind::IdempotencyKeyReused => StatusCode::UNPROCESSABLE_ENTITY,
        FailureKind::Busy | FailureKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        FailureKind::DiskFull => StatusCode::INSUFFICIENT_STORAGE,
        FailureKind::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

async fn web(ring: Ring, id: u32, stopping: Stopping) -> io::Result<()> {
    // The nodes of `up` share a host, so each needs its own port: 8554 for node 5554.
    let listener = tokio::net::TcpListener::bind(format!("127.0.0.1:{}", 8000 + id % 1000)).await?;
    let routes = Router::new().route("/buy/{item}", post(buy)).with_state(ring);
    axum::serve(listener, routes).with_graceful_shutdown(stopping).await
}

fn components() -> Components {
    Components::new().with::<Stock>().workflow::<Checkout>()
}

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc; // faster for a node than the system's

fn main() -> ExitCode {
    simpledynamo::program().register(components()).serve(web).main()
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo::harness::{Simulation, events::on};

    #[test]
    fn a_crash_loses_no_cup() -> Result<(), Box<dyn std::error::Error>> {
        let mut t = Simulation::new().register(components()).start(7)?;
        let cups = t.ring(5554).get::<Stock>("cup");
        t.block_on(cups.ask(Restock(3)))??;
        t.crash_after(5554, on::<Buy>()); // the test fails if this crash never happens
        assert_eq!(t.block_on(cups.ask(Buy))??, "cup-1");
        let stock = t.finish()?.get::<Stock>("cup"); // a day passes without a payment
        assert_eq!(stock.orders, 1, "the purchase counts once");
        assert_eq!(stock.count, 3, "the unpaid cup returns to the stock");
        Ok(())
    }
}
