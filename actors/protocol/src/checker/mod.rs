//! Linearizability checker: decides whether one register per key explains a history.
//!
//! A history is linearizable if its operations have a total order that respects real time, and in
//! which each operation sees the effects of those before it (Herlihy & Wing, TOPLAS '90).
//! Linearizability is local (§3.2), so each key is checked separately.
//!
//! | outcome | role in the order |
//! |---|---|
//! | reply | required, between call and return, with this reply |
//! | not applied | omitted |
//! | unknown | optional, at any time after the call; a read is omitted |
//!
//! [`check`] [searches](search) for such an order. If a key has none, its history is
//! [shrunk](shrink) to a [`Violation`], which is [drawn](draw) as a timeline.
//!
//! A key with operations that depend on a clock is reported as unchecked; [`expiring`] can check it
//! if the clock skew is known. The problem is NP-complete, so a key whose search exceeds
//! [`STEPS_MAX`] or its memory limit is reported as undecided. Neither counts as linearizable.
//!
//! The [`entities`] of a simulated run, and the order of [`pipelines`], have their own checkers.

pub mod draw;
pub mod entities;
pub mod entity_trace;
pub mod expiring;
pub mod history;
mod needs;
pub mod pipelines;
mod prune;
pub mod register;
pub mod search;
pub mod shrink;

use crate::{
    checker::history::{History, Operation, Outcome},
    record::Key,
};
use entities::EntityFinding;
use register::{ObservedOp, Register, depends_on_clock};
use search::{End, SearchResult, Timed};
pub use shrink::Violation;
use std::{collections::BTreeMap, fmt};

/// Limit on search steps per key: about ten seconds and a few hundred MB, with small values.
pub const STEPS_MAX: usize = 10_000_000;

/// The default limit on values that `APPEND` and `SETRANGE` produce.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// The result of a check. Displays as a short summary, with the timeline of a violation.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub operations: usize,
    pub keys: usize,
    /// The minimal counterexample for the first key that is not linearizable.
    pub violation: Option<Violation>,
    /// All keys that are not linearizable.
    pub wrong: Vec<Key>,
    /// Keys with operations that depend on a clock.
    pub unchecked: Vec<Key>,
    /// Keys whose search reached its limit.
    pub undecided: Vec<Key>,
    /// The explanation for an entity among the keys above.
    pub entity: Option<EntityFinding>,
    /// Why the history proves nothing: none of its messages to entities was handled.
    pub empty: Option<String>,
    /// The seed and the command that repeat the run. May be empty.
    pub replay: String,
}

impl Report {
    /// Whether every key was checked and is linearizable.
    #[must_use]
    pub fn is_linearizable(&self) -> bool {
        let keys = [&self.wrong, &self.unchecked, &self.undecided];
        keys.iter().all(|keys| keys.is_empty()) && self.empty.is_none()
    }
}

#[must_use]
pub fn check(history: &History) -> Report {
    let register = Register { value_bytes_max: VALUE_BYTES_MAX, entities: history.entities };
    check_with(register, history, STEPS_MAX)
}

impl History {
    /// # Errors
    /// Returns the report if a key is not linearizable, unchecked or undecided, or if messages
    /// were sent to entities and none was handled.
    pub fn assert_linearizable(&self) -> Result<(), Box<Report>> {
        let report = check(self);
        if report.is_linearizable() { Ok(()) } else { Err(Box::new(report)) }
    }
}

/// Checks a history against `register`, with at most `limit` search steps per key.
#[must_use]
pub fn check_with(register: Register, history: &History, limit: usize) -> Report {
    let mut by_key: BTreeMap<&Key, Vec<&Operation>> = BTreeMap::new();
    for operation in &history.operations {
        by_key.entry(&operation.key).or_default().push(operation);
    }
    let mut report =
        Report { operations: history.operations.len(), keys: by_key.len(), ..Report::default() };
    for (key, operations) in by_key {
        if operations.iter().all(|operation| entities::is_for_entities(history, operation)) {
            continue;
        }
        if operations.iter().any(|operation| depends_on_clock(&operation.command)) {
            report.unchecked.push(key.clone());
            continue;
        }
        let timed: Vec<_> = operations.iter().filter_map(|operation| timed(operation)).collect();
        match search::search(&register, &timed, limit) {
            SearchResult::Order(_) => {}
            SearchResult::GaveUp => report.undecided.push(key.clone()),
            SearchResult::Impossible => {
                report.wrong.push(key.clone());
                if report.violation.is_none() {
                    report.violation = Some(shrink::shrink(register, &operations));
                }
            }
        }
    }
    report.entity = history.trace.as_ref().and_then(|it| entities::serialize(history, it).err());
    match report.entity.clone() {
        Some(EntityFinding::Wrong(key, _) | EntityFinding::Nondeterministic(key, _)) => {
            report.wrong.push(key);
        }
        Some(EntityFinding::Undecided(key)) => report.undecided.push(key),
        None => {}
    }
    Report { empty: entities::emptiness(history), replay: history.replay.clone(), ..report }
}

/// Converts an operation for the search. Returns `None` if it cannot affect the result.
fn timed(operation: &Operation) -> Option<Timed<ObservedOp>> {
    let command = operation.command.clone();
    let (op, end) = match &operation.outcome {
        Outcome::NotApplied => return None,
        Outcome::Unknown if command.is_read() => return None,
        Outcome::Unknown => (ObservedOp { command, reply: None }, End::Optional),
        Outcome::Reply(reply) => (
            ObservedOp { command, reply: Some(reply.clone()) },
            // Even without a return time, an operation with a reply must appear in the order.
            End::By(operation.returned.unwrap_or(u64::MAX)),
        ),
    };
    Some(Timed { op, call: operation.call, end })
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.is_linearizable() {
            "linearizable"
        } else if self.wrong.is_empty() {
            "not decided"
        } else {
            "NOT linearizable"
        };
        writeln!(f, "{verdict}: {} operations on {} keys", self.operations, self.keys)?;
        list(f, "wrong", &self.wrong)?;
        list(f, "undecided (the search reached its limit)", &self.undecided)?;
        list(f, "unchecked (operations depend on a clock)", &self.unchecked)?;
        if let Some(violation) = &self.violation {
            write!(f, "\n{violation}")?;
        }
        if let Some(EntityFinding::Wrong(_, text) | EntityFinding::Nondeterministic(_, text)) =
            &self.entity
        {
            write!(f, "\n{text}")?;
        }
        if let Some(empty) = &self.empty {
            writeln!(f, "{empty}")?;
        }
        if self.is_linearizable() || self.replay.is_empty() {
            return Ok(());
        }
        writeln!(f, "{}", self.replay)
    }
}

/// Writes the first few keys, and the number of the others.
fn list(f: &mut fmt::Formatter<'_>, what: &str, keys: &[Key]) -> fmt::Result {
    const SHOWN: usize = 8;
    if keys.is_empty() {
        return Ok(());
    }
    write!(f, "{what}:")?;
    for key in keys.iter().take(SHOWN) {
        write!(f, " {key:?}")?;
    }
    match keys.len().saturating_sub(SHOWN) {
        0 => writeln!(f),
        more => writeln!(f, " and {more} more"),
    }
}
