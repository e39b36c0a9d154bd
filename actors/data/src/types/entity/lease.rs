//! Leases: the right of one try to run its job. A lease has no time, so no wall clock can end it.

use super::Claim;
use crate::value::Key;
use serde::{Deserialize, Serialize};
use std::sync::{
    Arc, OnceLock, Weak,
    atomic::{AtomicBool, Ordering},
};

/// Identifies a try by its holder, and by a number that this process uses once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TryId {
    pub node: u32,
    pub incarnation: u64,
    pub number: u64,
}

/// A try, with the parts of its retry policy that a replica without the job's function needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTerms {
    pub id: TryId,
    pub tries_max: u64,
    /// For how long the try may go on after it was told to stop.
    pub grace_millis: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    pub terms: LeaseTerms,
    /// The job's tries, with this one.
    pub attempt: u64,
    /// Whether the lease has raised the job's tries.
    pub is_counted: bool,
    /// An expiry is conditional on this counter.
    pub renewals: u64,
    /// Whether another try may begin. This one may still run, and its result still counts.
    pub is_revoked: bool,
}

/// A node's job worker, as the writes of that node see it.
pub trait JobClaimer: Send + Sync {
    /// Returns the terms for a claim, if a job of this name could start now beside `earlier` ones
    /// of the same handler. It reserves nothing, because the write may be discarded.
    fn claim(&self, name: &str, earlier: usize) -> Option<LeaseTerms>;

    /// Starts a job whose claim is in a chosen record of `entity`, unless it has been started.
    fn start(&self, entity: &Key, claim: Claim);
}

/// Holds a node's [`JobClaimer`], which starts after the node, and the gate of the data format.
#[derive(Debug, Default)]
pub struct ClaimerSlot {
    claimer: OnceLock<Weak<dyn JobClaimer>>,
    has_leases: AtomicBool,
}

impl ClaimerSlot {
    /// Only the first call has an effect.
    pub fn set(&self, claimer: Weak<dyn JobClaimer>) {
        self.claimer.get_or_init(|| claimer);
    }

    #[must_use]
    pub fn get(&self) -> Option<Arc<dyn JobClaimer>> {
        self.claimer.get()?.upgrade()
    }

    /// Notes that all nodes can read claims and leases.
    pub fn allow_leases(&self) {
        self.has_leases.store(true, Ordering::Relaxed);
    }

    #[must_use]
    pub fn has_leases(&self) -> bool {
        self.has_leases.load(Ordering::Relaxed)
    }
}
