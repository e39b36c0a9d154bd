//! The workload with entities: accounts that pay each other through outboxes, now or after a timer.
//!
//! The checker for entities finds a message or a timer that is lost or handled twice.

use super::case::Case;
use crate::{
    entity::{self, Cx, Handle, Look},
    harness::{Rng, ms},
};
use serde::{Deserialize, Serialize};
use simpledynamo_protocol::{command::Command, record::Key};

const ACCOUNTS: u64 = 12;
const TIMER_MILLIS_MAX: u64 = 3_000;

#[derive(Default, Serialize, Deserialize)]
struct Account {
    balance: i64,
}

#[derive(Serialize, Deserialize)]
struct Pay {
    to: String,
    amount: i64,
    after_millis: u64,
}

#[derive(Serialize, Deserialize)]
struct Deposit(i64);

#[derive(Serialize, Deserialize)]
struct Balance;

impl Handle<Pay> for Account {
    type Reply = i64;

    fn handle(&mut self, pay: Pay, cx: &mut Cx<Self>) -> i64 {
        if pay.after_millis > 0 {
            cx.after(ms(pay.after_millis), Pay { after_millis: 0, ..pay });
        } else {
            self.balance -= pay.amount;
            cx.send::<Account, _>(&pay.to, Deposit(pay.amount));
        }
        self.balance
    }
}

impl Handle<Deposit> for Account {
    type Reply = ();

    fn handle(&mut self, Deposit(amount): Deposit, _: &mut Cx<Self>) {
        self.balance += amount;
    }
}

impl Look<Balance> for Account {
    type Reply = i64;

    fn look(&self, _: Balance, _: &Cx<Self>) -> i64 {
        self.balance
    }
}

crate::entity!(Account as "account": Pay, Deposit, Balance);

/// Gives a case the accounts and their workload.
pub(super) fn add_entities(case: &mut Case) {
    case.config = case.config.clone().with::<Account>();
    case.mix = case.mix.clone().asking(next);
    // A payment causes a transaction, which costs several times as much as an operation on a string.
    case.operations /= 3;
    // A delivery locks the keys, so a hostile script would often not run.
    case.schedule
        .retain(|scheduled| !matches!(scheduled.fault, super::fault::Fault::Script { .. }));
}

fn next(_client: u32, _count: u64, rng: &mut Rng) -> (Key, Command) {
    let from = rng.below(ACCOUNTS);
    let to = ((from + 1 + rng.below(ACCOUNTS - 1)) % ACCOUNTS).to_string();
    let request = if rng.chance(300) {
        entity::look::<Account, _>(&from.to_string(), &Balance)
    } else {
        let after_millis = if rng.chance(300) { 1 + rng.below(TIMER_MILLIS_MAX) } else { 0 };
        // Distinct amounts make the states distinct, which keeps the checker's search short.
        let amount = rng.below(1 << 40).cast_signed();
        entity::ask::<Account, _>(&from.to_string(), &Pay { to, amount, after_millis })
    };
    request.unwrap_or_else(|error| unreachable!("a payment can be encoded: {error:?}"))
}
