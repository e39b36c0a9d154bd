//! An example of `docs/singletons.md`.

use actix::prelude::*;
use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Ring, entity, harness::Simulation, remote_actor};

#[derive(Default, Serialize, Deserialize)]
struct Invoices(u64);

#[derive(Serialize, Deserialize)]
struct Issue;

impl Handle<Issue> for Invoices {
    type Reply = u64;
    fn handle(&mut self, _: Issue, _: &mut Cx<Self>) -> u64 {
        self.0 += 1;
        self.0
    }
}

entity!(Invoices as "invoices": Issue);

struct Billing {
    ring: Ring,
    node: u32,
}

impl Actor for Billing {
    type Context = Context<Self>;
}

/// Replies with the holder and the invoice's number.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "(u32, Option<u64>)")]
struct Bill;

impl Handler<Bill> for Billing {
    type Result = ResponseFuture<(u32, Option<u64>)>;
    fn handle(&mut self, _: Bill, _: &mut Context<Self>) -> Self::Result {
        let node = self.node;
        // Each write through this ring carries the instance's token.
        let invoices = self.ring.get::<Invoices>("shop");
        Box::pin(async move { (node, invoices.ask(Issue).await.ok()) })
    }
}

remote_actor!(Billing: Bill);

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut t = Simulation::new()
        .with::<Invoices>()
        .singleton("billing", |ring, node, _token| Billing { ring, node })
        .start(7)?;
    let billing = t.ring(5554).singleton::<Billing>("billing");
    let (holder, _) = t.block_on(billing.send(Bill))??;

    t.crash(holder);
    t.advance(std::time::Duration::from_secs(3))?;
    let (successor, invoice) = t.block_on(billing.send(Bill))??;
    assert_ne!(successor, holder);
    assert_eq!(invoice, Some(2));
    Ok(())
}

#[test]
fn passes() {
    main().unwrap();
}
