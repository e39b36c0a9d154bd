//! A program with all subcommands of `dynamo`, whose nodes also run an entity type and a job.
//!
//! ```console
//! $ cargo run --example server up
//! $ cargo run --example server call counter/page/home Add 1
//! $ cargo run --example server call counter/tickets Issue
//! $ cargo run --example server call counter/tickets Tickets
//! ```

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Failed, Handle, JobCx, Loaded, Look, Table, entity};
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Whether each ticket has been delivered, by its number.
const TICKETS: Table<u64, bool> = Table::new("tickets");
/// The number of latest tickets that stay in the table after their delivery.
const TICKETS_KEPT: u64 = 5;

#[derive(Default, Serialize, Deserialize)]
struct Counter(u64);

#[derive(Serialize, Deserialize)]
struct Add(u64);

impl Handle<Add> for Counter {
    type Reply = u64;
    fn handle(&mut self, Add(n): Add, _: &mut Cx<Self>) -> u64 {
        self.0 += n;
        self.0
    }
}

/// Issues a ticket with the next number, which a job then delivers.
#[derive(Serialize, Deserialize)]
struct Issue;

impl Handle<Issue> for Counter {
    type Reply = u64;
    fn try_handle(&mut self, _: Issue, cx: &mut Cx<Self>) -> Loaded<u64> {
        self.0 += 1;
        let tickets = cx.table(TICKETS);
        for (number, is_delivered) in tickets.range(..=self.0.saturating_sub(TICKETS_KEPT), 100)? {
            if is_delivered {
                tickets.remove(&number);
            }
        }
        tickets.put(self.0, false);
        cx.job("deliver", (cx.key.clone(), self.0));
        Ok(self.0)
    }
}

/// A job may run twice, so a second message changes nothing.
#[derive(Serialize, Deserialize)]
struct Delivered(u64);

impl Handle<Delivered> for Counter {
    type Reply = ();
    fn try_handle(&mut self, Delivered(number): Delivered, cx: &mut Cx<Self>) -> Loaded<()> {
        let tickets = cx.table(TICKETS);
        if tickets.get(&number)?.is_some() {
            tickets.put(number, true);
        }
        Ok(())
    }
}

/// Lists the tickets, the latest first.
#[derive(Serialize, Deserialize)]
struct Tickets;

impl Look<Tickets> for Counter {
    type Reply = Vec<(u64, bool)>;
    fn try_look(&self, _: Tickets, cx: &Cx<Self>) -> Loaded<Self::Reply> {
        cx.table(TICKETS).range_rev(.., 1_000)
    }
}

entity!(Counter as "counter": Add, Issue, Delivered, Tickets);

async fn deliver((counter, number): (String, u64), cx: JobCx) -> Result<(), Failed> {
    cx.ring.get::<Counter>(&counter).ask(Delivered(number)).await
}

fn main() -> ExitCode {
    simpledynamo::program().with::<Counter>().job("deliver", deliver).main()
}
