//! The payment jobs, and a stand-in for the outside service that they call.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Job, JobCx, JobError, entity};
use std::hash::{DefaultHasher, Hash, Hasher};

pub(crate) const CHARGE: Job<Payment, ()> = Job::new("charge");
pub(crate) const REFUND: Job<Payment, ()> = Job::new("refund");
const CARD_LIMIT: u64 = 5_000;

#[derive(Serialize, Deserialize)]
pub(crate) struct Payment {
    pub(crate) order: String,
    pub(crate) cents: u64,
}

/// The service's record of one order. Like a real service, it ignores a repeated charge, and one
/// that arrives after its refund.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum Ledger {
    #[default]
    Empty,
    Charged(u64),
    Refunded,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Book(Ledger);

impl Handle<Book> for Ledger {
    type Reply = ();
    fn handle(&mut self, Book(entry): Book, _: &mut Cx<Self>) {
        if *self == Ledger::Empty || entry == Ledger::Refunded {
            *self = entry;
        }
    }
}

entity!(Ledger as "ledger": Book);

pub(crate) async fn charge(payment: Payment, cx: JobCx) -> Result<(), JobError> {
    if payment.cents > CARD_LIMIT {
        return Err(JobError::permanent("the card is declined"));
    }
    call_service(&payment.order, Ledger::Charged(payment.cents), &cx).await
}

pub(crate) async fn refund(payment: Payment, cx: JobCx) -> Result<(), JobError> {
    call_service(&payment.order, Ledger::Refunded, &cx).await
}

/// Three of ten requests are lost, and as many responses.
async fn call_service(order: &str, entry: Ledger, cx: &JobCx) -> Result<(), JobError> {
    let mut hasher = DefaultHasher::new();
    (&cx.id, cx.attempt).hash(&mut hasher);
    let luck = hasher.finish() % 10;
    if luck >= 3 {
        cx.ring.get::<Ledger>(order).ask(Book(entry)).await?;
    }
    if luck >= 6 { Ok(()) } else { Err("the payment service does not respond".into()) }
}
