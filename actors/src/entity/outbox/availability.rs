//! Availability of receivers: a turn skips those that may lack a quorum, and reads them meanwhile.
//!
//! A transaction with such a key would wait for its deadline, and fail for all its receivers. A
//! skipped message stays due, so the sender's other replicas take over if only this node is cut off.

use super::{Outbox, Turn, turns::Turns};
use crate::{
    broken::{Rule, is_broken},
    execution::Executor,
};
use simpledynamo_data::{operation::Command, value::Key};
use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};
use tokio::time::Instant;

/// How long the result of a read counts. It exceeds the longest pause between two turns.
const LIFETIME: Duration = Duration::from_secs(30);
/// The most reads at a time, as many as the turns of outboxes.
const READS_MAX: usize = 1_024;

/// The recent reads of receivers that were in doubt.
#[derive(Default)]
pub(crate) struct Availability {
    reads: BTreeMap<Key, Read>,
    running: usize,
    /// The size at which outdated results are next removed.
    prune_at: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Read {
    Running,
    Answered(Instant),
    Failed(Instant),
}

impl Read {
    fn is_current(self, now: Instant) -> bool {
        match self {
            Read::Running => true,
            Read::Answered(at) | Read::Failed(at) => now < at + LIFETIME,
        }
    }
}

impl Availability {
    /// Returns whether the caller should read the key, and then call [`Availability::end`].
    fn begin(&mut self, now: Instant, key: &Key) -> bool {
        if self.running == READS_MAX || self.reads.get(key) == Some(&Read::Running) {
            return false;
        }
        if self.reads.len() >= self.prune_at {
            self.reads.retain(|_, read| read.is_current(now));
            self.prune_at = 2 * self.reads.len();
        }
        self.reads.insert(key.clone(), Read::Running);
        self.running += 1;
        true
    }

    fn end(&mut self, key: Key, result: Read) {
        let before = self.reads.insert(key, result);
        debug_assert_eq!(before, Some(Read::Running));
        self.running -= 1;
    }
}

impl Outbox {
    /// Whether a delivery should include the receiver with this stored key.
    pub(super) fn is_available(&self, receiver: &Key) -> bool {
        if is_broken(Rule::UnavailableSkipped) {
            return true;
        }
        let read = self.availability.borrow().reads.get(receiver).copied();
        match read.filter(|read| read.is_current(Instant::now())) {
            Some(Read::Answered(_)) => true,
            Some(Read::Running | Read::Failed(_)) => false,
            None => self.replicas.has_quorum(receiver),
        }
    }

    /// Reads a receiver in the background. It is skipped until it answers, which resumes `sender`.
    pub(super) fn check_receiver(
        self: &Rc<Self>,
        sender: &Key,
        receiver: Key,
        turns: &Rc<RefCell<Turns>>,
    ) {
        if !self.availability.borrow_mut().begin(Instant::now(), &receiver) {
            return;
        }
        let outbox = self.clone();
        let sender = sender.clone();
        let turns = turns.clone();
        tokio::task::spawn_local(async move {
            let executor = Executor::new(&outbox.transactions, outbox.context(Turn::default()));
            let result = match executor.execute_on_key(&receiver, Command::Exists).await {
                Ok(_) => {
                    turns.borrow_mut().resume(&sender);
                    outbox.due.wake();
                    Read::Answered(Instant::now())
                }
                Err(error) => {
                    outbox.log_limiter.info(|| {
                        let why = error.text().escape_debug();
                        format!("entity {sender}: its messages to {receiver} are delayed: {why}")
                    });
                    Read::Failed(Instant::now())
                }
            };
            outbox.availability.borrow_mut().end(receiver, result);
        });
    }
}
