//! A program with all subcommands of `dynamo`, whose nodes also run an entity type, jobs and a
//! workflow.
//!
//! ```console
//! $ cargo run --example server up
//! $ cargo run --example server call counter/page/home Add 1
//! $ cargo run --example server call counter/tickets Issue
//! $ cargo run --example server call counter/tickets Tickets
//! $ cargo run --example server call counter/a Count '{"steps": 4, "to": "b"}'
//! $ cargo run --example server call counter/b Log 0
//! ```

#[path = "server/shipment.rs"]
mod shipment;

use serde::{Deserialize, Serialize};
use simpledynamo::{Answer, Cx, Failed, Handle, JobCx, Loaded, Look, Table, entity};
use std::{process::ExitCode, time::Duration};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Whether each ticket has been delivered, by its number.
const TICKETS: Table<u64, bool> = Table::new("tickets");
/// The number of latest tickets that stay in the table after their delivery.
const TICKETS_KEPT: u64 = 5;
/// The sender and the number of each report, receipt or relay, in the order of their arrival.
const LOG: Table<u64, (String, u64)> = Table::new("log");
/// The time for which a timer or a job holds a relay.
const LEG_TIME: Duration = Duration::from_millis(500);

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

/// Counts in steps of one, and reports each number to another counter. Even numbers get a receipt.
#[derive(Serialize, Deserialize)]
struct Count {
    steps: u8,
    to: String,
}

impl Handle<Count> for Counter {
    type Reply = u64;
    fn handle(&mut self, Count { steps, to }: Count, cx: &mut Cx<Self>) -> u64 {
        for _ in 0..steps {
            self.0 += 1;
            let report = Report { from: cx.key.clone(), number: self.0 };
            if self.0.is_multiple_of(2) {
                cx.ask::<Counter, _>(&to, report);
            } else {
                cx.send::<Counter, _>(&to, report);
            }
        }
        self.0
    }
}

/// Appends a row to the log, and replies with its position.
#[derive(Serialize, Deserialize)]
struct Report {
    from: String,
    number: u64,
}

impl Handle<Report> for Counter {
    type Reply = u64;
    fn try_handle(&mut self, Report { from, number }: Report, cx: &mut Cx<Self>) -> Loaded<u64> {
        let log = cx.table(LOG);
        let position = log.len()?;
        log.put(position, (from, number));
        Ok(position)
    }
}

/// The sender of a report logs the position that the report has at its receiver.
type Receipt = Answer<Counter, Report>;

impl Handle<Receipt> for Counter {
    type Reply = ();
    fn try_handle(&mut self, receipt: Receipt, cx: &mut Cx<Self>) -> Loaded<()> {
        let log = cx.table(LOG);
        match receipt.reply {
            Ok(position) => log.put(log.len()?, (receipt.from, position)),
            Err(why) => cx.refuse(why),
        }
        Ok(())
    }
}

/// Goes back and forth between two counters, which log each leg, until one of them is above zero.
#[derive(Serialize, Deserialize)]
struct Relay {
    partner: String,
    leg: u64,
    carrier: Carrier,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Carrier {
    Outbox,
    /// The relay stays at its first counter.
    Timer,
    Job,
}

impl Handle<Relay> for Counter {
    type Reply = ();
    fn try_handle(&mut self, relay: Relay, cx: &mut Cx<Self>) -> Loaded<()> {
        let Relay { partner, leg, carrier } = relay;
        let log = cx.table(LOG);
        log.put(log.len()?, (partner.clone(), leg));
        if self.0 > 0 {
            return Ok(());
        }
        let next = Relay { partner: cx.key.clone(), leg: leg + 1, carrier };
        match carrier {
            Carrier::Outbox => cx.send::<Counter, _>(&partner, next),
            Carrier::Timer => cx.after(LEG_TIME, next),
            Carrier::Job => cx.job("carry", (partner, next)),
        }
        Ok(())
    }
}

/// Lists up to 500 rows of the log, from a position on.
#[derive(Serialize, Deserialize)]
struct Log(u64);

impl Look<Log> for Counter {
    type Reply = Vec<(String, u64)>;
    fn try_look(&self, Log(first): Log, cx: &Cx<Self>) -> Loaded<Self::Reply> {
        Ok(cx.table(LOG).range(first.., 500)?.into_iter().map(|(_, row)| row).collect())
    }
}

entity!(Counter as "counter": Add, Issue, Delivered, Tickets, Count, Report, Receipt, Relay, Log);

async fn deliver((counter, number): (String, u64), cx: JobCx) -> Result<(), Failed> {
    cx.ring.get::<Counter>(&counter).ask(Delivered(number)).await
}

async fn carry((counter, relay): (String, Relay), cx: JobCx) -> Result<(), Failed> {
    tokio::time::sleep(LEG_TIME).await;
    cx.ring.get::<Counter>(&counter).once(cx.id).ask(relay).await
}

fn main() -> ExitCode {
    let program = simpledynamo::program().with::<Counter>();
    shipment::register(program.job("deliver", deliver).job("carry", carry)).main()
}
