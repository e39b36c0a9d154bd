//! The program that wrote the archives of release 0.6.0 (fb8c22a): shops that send their sales to
//! one bank, and ship them with jobs.

use serde::{Deserialize, Serialize};
use simpledynamo::{Answer, Cx, Failed, Handle, JobCx, Loaded, Look, Table, entity};

/// The events of an entity, in their order. A repeated message adds a second row.
pub(crate) const JOURNAL: Table<u64, Event> = Table::new("journal");
const ROWS_MAX: usize = 1_000;

/// Each number is that of a sale, and counts from 1 at each shop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Event {
    /// A shop has handled `Sell`.
    Sold(u64),
    /// The bank has got a shop's answer to `Sell`.
    Confirmed { shop: String, sale: u64 },
    /// The bank has handled `Deposit`.
    Deposited { shop: String, sale: u64 },
    /// A shop has got the bank's answer to `Deposit`.
    Credited(u64),
    /// A shop has got the result of a job.
    Shipped { sale: u64, job: String },
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Shop {
    pub(crate) sales: u64,
    pub(crate) events: u64,
}

impl Shop {
    fn record(&mut self, event: Event, cx: &mut Cx<Self>) {
        cx.table(JOURNAL).put(self.events, event);
        self.events += 1;
    }
}

/// Replies with the sale's number. The deposit of an even sale is an ask.
#[derive(Serialize, Deserialize)]
pub(crate) struct Sell;
#[derive(Serialize, Deserialize)]
pub(crate) struct Shipped {
    sale: u64,
    job: String,
}
#[derive(Serialize, Deserialize)]
pub(crate) struct Journal;
type Credited = Answer<Bank, Deposit>;

impl Handle<Sell> for Shop {
    type Reply = u64;
    fn handle(&mut self, _: Sell, cx: &mut Cx<Self>) -> u64 {
        self.sales += 1;
        self.record(Event::Sold(self.sales), cx);
        let deposit = Deposit { shop: cx.key.clone(), sale: self.sales };
        if self.sales.is_multiple_of(2) {
            cx.ask::<Bank, _>("central", deposit);
        } else {
            cx.send::<Bank, _>("central", deposit);
        }
        cx.job("ship", (cx.key.clone(), self.sales));
        self.sales
    }
}

impl Handle<Credited> for Shop {
    type Reply = ();
    fn handle(&mut self, answer: Credited, cx: &mut Cx<Self>) {
        self.record(Event::Credited(answer.reply.unwrap()), cx);
    }
}

impl Handle<Shipped> for Shop {
    type Reply = ();
    fn handle(&mut self, Shipped { sale, job }: Shipped, cx: &mut Cx<Self>) {
        self.record(Event::Shipped { sale, job }, cx);
    }
}

impl Look<Journal> for Shop {
    type Reply = Vec<(u64, Event)>;
    fn try_look(&self, _: Journal, cx: &Cx<Self>) -> Loaded<Self::Reply> {
        cx.table(JOURNAL).range(.., ROWS_MAX)
    }
}

entity!(Shop as "shop": Sell, Credited, Shipped, Journal);

pub(crate) async fn ship((shop, sale): (String, u64), cx: JobCx) -> Result<(), Failed> {
    let shipped = Shipped { sale, job: cx.id.clone() };
    cx.ring.get::<Shop>(&shop).once(cx.id).ask(shipped).await
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Bank {
    pub(crate) events: u64,
}

impl Bank {
    fn record(&mut self, event: Event, cx: &mut Cx<Self>) {
        cx.table(JOURNAL).put(self.events, event);
        self.events += 1;
    }
}

/// Asks the named shop for a sale.
#[derive(Serialize, Deserialize)]
pub(crate) struct Buy(pub(crate) String);
/// Replies with the sale's number.
#[derive(Serialize, Deserialize)]
pub(crate) struct Deposit {
    shop: String,
    sale: u64,
}
type Confirmed = Answer<Shop, Sell>;

impl Handle<Buy> for Bank {
    type Reply = ();
    fn handle(&mut self, Buy(shop): Buy, cx: &mut Cx<Self>) {
        cx.ask::<Shop, _>(&shop, Sell);
    }
}

impl Handle<Confirmed> for Bank {
    type Reply = ();
    fn handle(&mut self, answer: Confirmed, cx: &mut Cx<Self>) {
        self.record(Event::Confirmed { shop: answer.from, sale: answer.reply.unwrap() }, cx);
    }
}

impl Handle<Deposit> for Bank {
    type Reply = u64;
    fn handle(&mut self, Deposit { shop, sale }: Deposit, cx: &mut Cx<Self>) -> u64 {
        self.record(Event::Deposited { shop, sale }, cx);
        sale
    }
}

impl Look<Journal> for Bank {
    type Reply = Vec<(u64, Event)>;
    fn try_look(&self, _: Journal, cx: &Cx<Self>) -> Loaded<Self::Reply> {
        cx.table(JOURNAL).range(.., ROWS_MAX)
    }
}

entity!(Bank as "bank": Buy, Confirmed, Deposit, Journal);

/// An entity without tables, for idempotency keys.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Turnstile(u64);
/// Replies with the number of visitors.
#[derive(Serialize, Deserialize)]
pub(crate) struct Enter;

impl Handle<Enter> for Turnstile {
    type Reply = u64;
    fn handle(&mut self, _: Enter, _: &mut Cx<Self>) -> u64 {
        self.0 += 1;
        self.0
    }
}

entity!(Turnstile as "turnstile": Enter);
