//! Accounts: transfers between keys of different nodes, and their sum, which is always 0.
//!
//! A teller takes an amount from one account, adds it to another and counts the transfer on a key of
//! its own, in one transaction: by a script, or by `MULTI` and `EXEC`. An auditor reads all accounts
//! in one transaction. A sum other than 0 shows a transfer that was seen, or took place, in part. A
//! count that leaps or stands still shows a transfer that took place twice, or was lost after it was
//! acknowledged.

use super::{super::client::Reply as Answer, Shared, load::Worker};
use crate::processes::words::understand;
use simpledynamo_protocol::{checker::history::Outcome, command::Reply};
use std::{
    cell::{Cell, RefCell},
    io,
    rc::Rc,
};
use tokio::task::{JoinHandle, spawn_local};

/// Few, so that transfers meet.
const ACCOUNTS: u64 = 16;
/// Clients that transfer.
const TELLERS: u32 = 4;
/// Clients that read the sum.
const AUDITORS: u32 = 2;
pub(super) const CLIENTS: u32 = TELLERS + AUDITORS;
/// Times the last sum and the last counts are asked for, at one node after another.
const READS_MAX: usize = 10;

const TRANSFER: &str = "redis.call('DECRBY', KEYS[1], ARGV[1])
redis.call('INCRBY', KEYS[2], ARGV[1])
return redis.call('INCR', KEYS[3])";
const SUM: &str = "local sum = 0
for _, key in ipairs(KEYS) do sum = sum + (redis.call('GET', key) or 0) end
return sum";

/// What tellers and auditors have seen.
#[derive(Default)]
pub(super) struct Accounts {
    transfers: Cell<u64>,
    unknown: Cell<u64>,
    sums: Cell<u64>,
    wrong: RefCell<Vec<String>>,
}

/// What a teller knows of its own count.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    last: i64,
    acknowledged: i64,
    unknown: i64,
}

impl Tally {
    /// Whether `count`, read now, is explained by what the teller was told. A transfer of unknown
    /// outcome may take place at any later time.
    fn explains(self, count: i64) -> bool {
        self.last <= count && count <= self.acknowledged + self.unknown
    }
}

fn account(number: u64) -> String {
    format!("account:{number}")
}

pub(super) fn count_of(teller: u32) -> String {
    format!("transfers:{teller}")
}

/// Tellers and auditors at work until the run ends, and then the last reads.
pub(super) fn begin(shared: &Rc<Shared>) -> Vec<JoinHandle<()>> {
    // The judge's own reader has the number after the clients'.
    let worker = |number: u32| Worker::new(shared.clients + 1 + number, Rc::clone(shared));
    let tellers = (0..TELLERS).map(|number| spawn_local(transfer(worker(number), number)));
    let auditors = (0..AUDITORS).map(|number| spawn_local(audit(worker(TELLERS + number))));
    tellers.chain(auditors).collect()
}

async fn transfer(mut worker: Worker, teller: u32) {
    let shared = worker.shared();
    let accounts = &shared.accounts;
    let mut tally = Tally::default();
    while shared.running() && worker.connected().await {
        let from = worker.below(ACCOUNTS);
        let to = (from + 1 + worker.below(ACCOUNTS - 1)) % ACCOUNTS;
        let amount = (1 + worker.below(100)).to_string();
        let (from, to, count) = (account(from), account(to), count_of(teller));
        let answer = if worker.below(2) == 0 {
            worker.ask(&["EVAL", TRANSFER, "3", &from, &to, &count, &amount]).await
        } else {
            let steps: [&[&str]; 3] =
                [&["DECRBY", &from, &amount], &["INCRBY", &to, &amount], &["INCR", &count]];
            transaction(&mut worker, &steps).await
        };
        match answer {
            Outcome::Reply(Reply::Int(count)) => {
                tally.acknowledged += 1;
                accounts.transfers.set(accounts.transfers.get() + 1);
                if count == tally.last || !tally.explains(count) {
                    accounts.object(format!("teller {teller} counts {count} after {tally:?}"));
                }
                tally.last = count;
            }
            Outcome::Unknown => {
                tally.unknown += 1;
                accounts.unknown.set(accounts.unknown.get() + 1);
            }
            Outcome::NotApplied | Outcome::Reply(_) => {}
        }
        worker.wander();
    }
    let read = |worker| last(worker, vec!["GET".to_owned(), count_of(teller)]);
    match read(&mut worker).await {
        Some(count) if tally.explains(count) => {}
        Some(count) => {
            accounts.object(format!("teller {teller} ends with {count} after {tally:?}"))
        }
        None => accounts.object(format!("the count of teller {teller} cannot be read")),
    }
}

/// `MULTI`, the steps, `EXEC`: the answer to the last step.
async fn transaction(worker: &mut Worker, steps: &[&[&str]]) -> Outcome {
    let mut begun = vec![["MULTI"].as_slice()];
    begun.extend(steps);
    for words in begun {
        // Nothing has taken place before EXEC, whatever the answer.
        if !matches!(worker.ask(words).await, Outcome::Reply(Reply::Ok | Reply::Status(_))) {
            worker.hang_up();
            return Outcome::NotApplied;
        }
    }
    worker.ask(&["EXEC"]).await
}

fn sum_of_all() -> Vec<String> {
    let start = ["EVAL_RO".to_owned(), SUM.to_owned(), ACCOUNTS.to_string()];
    start.into_iter().chain((0..ACCOUNTS).map(account)).collect()
}

async fn audit(mut worker: Worker) {
    let shared = worker.shared();
    let accounts = &shared.accounts;
    let words = sum_of_all();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    while shared.running() && worker.connected().await {
        if let Outcome::Reply(Reply::Int(sum)) = worker.ask(&words).await {
            accounts.sums.set(accounts.sums.get() + 1);
            if sum != 0 {
                accounts.object(format!("the accounts' sum is {sum}"));
            }
        }
        worker.wander();
    }
    match last(&mut worker, sum_of_all()).await {
        Some(0) => {}
        Some(sum) => accounts.object(format!("the accounts' last sum is {sum}")),
        None => accounts.object("the accounts cannot be read at the end".to_owned()),
    }
}

/// A number that is read once all is over.
async fn last(worker: &mut Worker, words: Vec<String>) -> Option<i64> {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    for _ in 0..READS_MAX {
        if !worker.connected().await {
            return None;
        }
        match worker.ask(&words).await {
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
    fn object(&self, text: String) {
        self.wrong.borrow_mut().push(text);
    }

    /// How many observations no order of whole transfers explains.
    pub(super) fn wrong(&self) -> usize {
        self.wrong.borrow().len()
    }

    /// Prints all.
    pub(super) fn print(&self) -> io::Result<()> {
        super::out::line(format!(
            "accounts      {} transfers, {} unknown; their sum read {} times; {} wrong",
            self.transfers.get(),
            self.unknown.get(),
            self.sums.get(),
            self.wrong()
        ))?;
        self.wrong.borrow().iter().take(5).try_for_each(|one| super::out::line(format!("  {one}")))
    }
}

/// What an answer says, where an array stands for its last element.
pub(super) fn of_last(answer: io::Result<Answer>) -> (Outcome, Option<String>) {
    understand(answer.map(|answer| match answer {
        Answer::Array(mut elements) => elements.pop().unwrap_or(Answer::Bulk(None)),
        other => other,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_is_explained_by_what_was_told_only() {
        let tally = Tally { last: 4, acknowledged: 4, unknown: 1 };
        assert!(tally.explains(4) && tally.explains(5));
        assert!(!tally.explains(3), "an acknowledged transfer was lost");
        assert!(!tally.explains(6), "a transfer took place twice");
    }
}
