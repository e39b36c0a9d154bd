//! Bank workload: transfers between accounts on different nodes, whose sum must always be 0.
//!
//! A teller moves an amount between two accounts and increments its own counter, in one
//! transaction: a script or `MULTI`. An auditor reads all accounts in one transaction. A nonzero
//! sum reveals a partial transfer. A wrong counter reveals a transfer that was applied twice, or
//! acknowledged and lost.

use super::{TortureState, load::LoadClient};
use crate::{cli::client::Reply as RespReply, processes::codec::classify};
use simpledynamo_protocol::{checker::history::Outcome, command::Reply};
use std::{
    cell::{Cell, RefCell},
    io,
    rc::Rc,
};
use tokio::task::{JoinHandle, spawn_local};

/// The number of accounts is small, so that transfers conflict.
const ACCOUNTS: u64 = 16;
const TELLERS: u32 = 4;
const AUDITORS: u32 = 2;
pub(super) const CLIENTS: u32 = TELLERS + AUDITORS;
/// The maximum number of attempts at each final read, which moves to the next node on failure.
const READS_MAX: usize = 10;

const TRANSFER: &str = "redis.call('DECRBY', KEYS[1], ARGV[1])
redis.call('INCRBY', KEYS[2], ARGV[1])
return redis.call('INCR', KEYS[3])";
const SUM: &str = "local sum = 0
for _, key in ipairs(KEYS) do sum = sum + (redis.call('GET', key) or 0) end
return sum";

#[derive(Default)]
pub(super) struct Accounts {
    transfers: Cell<u64>,
    unknown: Cell<u64>,
    sums: Cell<u64>,
    wrong: RefCell<Vec<String>>,
}

/// A teller's last seen counter value, and its numbers of acknowledged and uncertain transfers.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    last: i64,
    acknowledged: i64,
    unknown: i64,
}

impl Tally {
    /// Whether `count` is consistent with the teller's replies. A transfer with an unknown outcome
    /// may take effect at any later time.
    fn explains(self, count: i64) -> bool {
        self.last <= count && count <= self.acknowledged + self.unknown
    }
}

/// With slot placement, half of the accounts share a hash slot.
fn account(number: u64) -> String {
    let tag = if number.is_multiple_of(2) { "{bank}" } else { "" };
    format!("account:{number}{tag}")
}

pub(super) fn counter_key(teller: u32) -> String {
    format!("transfers:{teller}")
}

/// Starts the clients that transfer (tellers) and that check the sum (auditors). Each ends with a
/// final read.
pub(super) fn begin(shared: &Rc<TortureState>) -> Vec<JoinHandle<()>> {
    // Client ids up to `shared.clients` belong to the load clients and the history's final reader.
    let client = |number: u32| LoadClient::new(shared.clients + 1 + number, Rc::clone(shared));
    let tellers = (0..TELLERS).map(|number| spawn_local(transfer(client(number), number)));
    let auditors = (0..AUDITORS).map(|number| spawn_local(audit(client(TELLERS + number))));
    tellers.chain(auditors).collect()
}

async fn transfer(mut client: LoadClient, teller: u32) {
    let shared = client.shared();
    let accounts = &shared.accounts;
    let mut tally = Tally::default();
    while shared.running() && client.connected().await {
        let from = client.below(ACCOUNTS);
        let to = (from + 1 + client.below(ACCOUNTS - 1)) % ACCOUNTS;
        let amount = (1 + client.below(100)).to_string();
        let (from, to, count) = (account(from), account(to), counter_key(teller));
        let answer = if client.below(2) == 0 {
            client.request(&["EVAL", TRANSFER, "3", &from, &to, &count, &amount]).await
        } else {
            let steps: [&[&str]; 3] =
                [&["DECRBY", &from, &amount], &["INCRBY", &to, &amount], &["INCR", &count]];
            transaction(&mut client, &steps).await
        };
        match answer {
            Outcome::Reply(Reply::Int(count)) => {
                tally.acknowledged += 1;
                accounts.transfers.set(accounts.transfers.get() + 1);
                if count == tally.last || !tally.explains(count) {
                    accounts.violation(format!(
                        "bank client {teller} read a transfer count of {count} after {tally:?}"
                    ));
                }
                tally.last = count;
            }
            Outcome::Unknown => {
                tally.unknown += 1;
                accounts.unknown.set(accounts.unknown.get() + 1);
            }
            Outcome::NotApplied | Outcome::Reply(_) => {}
        }
        client.maybe_move();
    }
    let read = |client| last(client, vec!["GET".to_owned(), counter_key(teller)]);
    match read(&mut client).await {
        Some(count) if tally.explains(count) => {}
        Some(count) => accounts.violation(format!(
            "bank client {teller} has a final transfer count of {count} after {tally:?}"
        )),
        None => {
            accounts.violation(format!("the transfer count of bank client {teller} cannot be read"))
        }
    }
}

/// Runs `steps` between `MULTI` and `EXEC`, and returns the reply to the last one.
async fn transaction(client: &mut LoadClient, steps: &[&[&str]]) -> Outcome {
    let mut begun = vec![["MULTI"].as_slice()];
    begun.extend(steps);
    for args in begun {
        // Before `EXEC`, a failure certainly has no effect.
        if !matches!(client.request(args).await, Outcome::Reply(Reply::Ok | Reply::Status(_))) {
            client.disconnect();
            return Outcome::NotApplied;
        }
    }
    client.request(&["EXEC"]).await
}

fn sum_of_all() -> Vec<String> {
    let start = ["EVAL_RO".to_owned(), SUM.to_owned(), ACCOUNTS.to_string()];
    start.into_iter().chain((0..ACCOUNTS).map(account)).collect()
}

async fn audit(mut client: LoadClient) {
    let shared = client.shared();
    let accounts = &shared.accounts;
    let args = sum_of_all();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    while shared.running() && client.connected().await {
        if let Outcome::Reply(Reply::Int(sum)) = client.request(&args).await {
            accounts.sums.set(accounts.sums.get() + 1);
            if sum != 0 {
                accounts.violation(format!("the accounts' sum is {sum}"));
            }
        }
        client.maybe_move();
    }
    match last(&mut client, sum_of_all()).await {
        Some(0) => {}
        Some(sum) => accounts.violation(format!("the accounts' final sum is {sum}")),
        None => accounts.violation("the accounts cannot be read at the end".to_owned()),
    }
}

/// Sends a final read that returns a number, and retries it on failure.
async fn last(client: &mut LoadClient, args: Vec<String>) -> Option<i64> {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    for _ in 0..READS_MAX {
        if !client.connected().await {
            return None;
        }
        match client.request(&args).await {
            Outcome::Reply(Reply::Int(number)) => return Some(number),
            Outcome::Reply(Reply::Nil) => return Some(0),
            Outcome::Reply(Reply::Bulk(text)) => {
                return std::str::from_utf8(&text).ok()?.parse().ok();
            }
            _ => {}
        }
    }
    None
}

impl Accounts {
    fn violation(&self, text: String) {
        self.wrong.borrow_mut().push(text);
    }

    /// The number of reads that no serial order of transfers explains.
    pub(super) fn wrong(&self) -> usize {
        self.wrong.borrow().len()
    }

    pub(super) fn print(&self) -> io::Result<()> {
        super::out::line(format!(
            "accounts      {} transfers, {} unknown; {} reads of the sum; {} violations",
            self.transfers.get(),
            self.unknown.get(),
            self.sums.get(),
            self.wrong()
        ))?;
        self.wrong.borrow().iter().take(5).try_for_each(|one| super::out::line(format!("  {one}")))
    }
}

/// Converts a reply to an outcome. Of an array, only the last element is used.
pub(super) fn classify_last(answer: io::Result<RespReply>) -> (Outcome, Option<String>) {
    classify(answer.map(|answer| match answer {
        RespReply::Array(mut elements) => elements.pop().unwrap_or(RespReply::Bulk(None)),
        other => other,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_must_match_the_replies() {
        let tally = Tally { last: 4, acknowledged: 4, unknown: 1 };
        assert!(tally.explains(4) && tally.explains(5));
        assert!(!tally.explains(3), "an acknowledged transfer was lost");
        assert!(!tally.explains(6), "a transfer was applied twice");
    }
}
