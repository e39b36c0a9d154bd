//! Safety invariants, one per file. The simulator reports facts after each step, and every
//! invariant checks them.

mod ballots;
mod chosen;
mod counts;
mod epochs;
mod installs;
mod promises;
mod stamps;

use simpledynamo_protocol::{
    record::{Key, Record, ballot::Ballot, dedup::OpId},
    ring::{NodeId, RangeId, chain_config::Config},
};
use std::collections::BTreeSet;

/// An event that the invariants observe.
#[derive(Clone, Debug)]
pub enum Fact {
    /// A client submitted an operation that may change the key.
    Submitted { key: Key, op: OpId, increment: bool },
    /// A replica issued a ballot to its local coordinator.
    Began { ballot: Ballot },
    /// A coordinator sent an accept.
    Proposed { by: NodeId, key: Key, record: Record },
    /// An accepted state became durable.
    Accepted { at: NodeId, key: Key, record: Record },
    /// A record from anti-entropy became durable.
    Installed { at: NodeId, key: Key, record: Record },
    /// A replica sent a promise or an acknowledgment for this ballot.
    Promised { by: NodeId, to: NodeId, key: Key, ballot: Ballot },
    /// A voter or learner has this effective promise after a step.
    PromiseInForce { at: NodeId, key: Key, promise: Ballot },
    /// Chain: a member's record became durable.
    Stored { key: Key, record: Record },
    /// Chain: the tail's record became durable.
    Committed { key: Key, record: Record },
    /// Chain: a node's newest configuration became durable.
    Configured { at: NodeId, range: RangeId, config: Config },
    /// A node lost its store.
    Wiped { at: NodeId },
    /// All peers have acknowledged that a node lost its store. Its earlier votes must not count
    /// now.
    Welcomed { at: NodeId },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Name of the violated invariant or check.
    pub rule: &'static str,
    pub text: String,
}

impl Violation {
    /// Whether this is a safety failure rather than a liveness failure.
    pub fn is_safety(&self) -> bool {
        !["progress", "success", "convergence"].contains(&self.rule)
    }
}

fn violation(rule: &'static str, text: String) -> Result<(), Violation> {
    Err(Violation { rule, text })
}

#[derive(Debug, Default)]
pub struct Invariants {
    stamps: stamps::Stamps,
    ballots: ballots::Ballots,
    promises: promises::Promises,
    chosen: chosen::Chosen,
    installs: installs::Installs,
    counts: counts::Counts,
    epochs: epochs::Epochs,
}

impl Invariants {
    pub fn check(&mut self, fact: &Fact) -> Result<(), Violation> {
        self.stamps.check(fact)?;
        self.epochs.check(fact)?;
        self.ballots.check(fact)?;
        self.promises.check(fact)?;
        let newly = self.chosen.check(fact)?;
        self.counts.learn(fact);
        newly.map_or(Ok(()), |(key, record)| self.counts.check(&key, &record))?;
        self.installs.check(fact, &self.chosen)
    }

    pub fn chosen_states(&self) -> usize {
        self.chosen.len()
    }
}

/// The operations among `ops` that the record's deduplication table marks as applied or stale.
fn recorded_ops<'a>(record: &Record, ops: &'a BTreeSet<OpId>) -> Vec<&'a OpId> {
    use simpledynamo_protocol::record::dedup::DedupStatus;
    ops.iter().filter(|op| record.dedup.lookup(**op) != DedupStatus::New).collect()
}
