//! Idempotent retries: a write with an unknown outcome is repeated with the same idempotency key.

use super::{Failed, JoinError, Ring};
use crate::client::busy::Backoff;
use bytes::Bytes;
use parking_lot::Mutex;
use simpledynamo_data::entity::{self, FailureKind, producer};
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
};
use std::{collections::BTreeSet, future::poll_fn, ops::ControlFlow, pin::pin, time::Duration};

/// How long a caller waits for retries after the first failure: longer than a failover.
const RETRY_PATIENCE: Duration = Duration::from_secs(30);
/// The most retired producers in memory. The program then moves on to a new range of producers.
const RETIRED_MAX: usize = 1_024;
/// The size of a range: more producers than can be retired or in use.
const PRODUCERS_PER_RANGE: u64 = 1 << 16;

/// The [producers](producer) of one program. Each command in flight to an entity has its own.
pub(super) struct Producers(Mutex<ProducerTable>);

struct ProducerTable {
    /// The start of the current range.
    first: u64,
    sequence: u64,
    /// The producers that are in use or retired at each entity, as offsets from `first`.
    taken: BTreeSet<(Key, u64)>,
    retired: usize,
}

struct ProducerGuard<'a> {
    producers: &'a Producers,
    first: u64,
    entry: (Key, u64),
    id: Bytes,
    /// False while a try may still arrive. The producer is then retired, because its next command
    /// would replace the record that stops that try.
    is_reusable: bool,
}

pub(super) fn random_producer() -> Result<u64, JoinError> {
    getrandom::u64().map_err(|error| JoinError(format!("cannot get random bytes: {error}")))
}

impl Producers {
    pub(super) fn new(first: u64) -> Producers {
        let table = ProducerTable { first, sequence: 0, taken: BTreeSet::new(), retired: 0 };
        Producers(Mutex::new(table))
    }

    /// Takes the lowest free producer, so that the entity keeps few records.
    fn take(&self, key: &Key) -> ProducerGuard<'_> {
        let mut table = self.0.lock();
        let mut entry = (key.clone(), 0_u64);
        while table.taken.contains(&entry) {
            entry.1 += 1;
        }
        table.taken.insert(entry.clone());
        table.sequence += 1;
        let id = producer::id(table.first.wrapping_add(entry.1), table.sequence);
        ProducerGuard { producers: self, first: table.first, entry, id, is_reusable: false }
    }
}

impl Drop for ProducerGuard<'_> {
    fn drop(&mut self) {
        let mut table = self.producers.0.lock();
        if table.first != self.first {
            return;
        }
        if self.is_reusable {
            table.taken.remove(&self.entry);
        } else if table.retired < RETIRED_MAX {
            table.retired += 1;
        } else {
            table.first = self.first.wrapping_add(PRODUCERS_PER_RANGE);
            table.taken.clear();
            table.retired = 0;
        }
    }
}

/// An ask or an atomic call that takes effect at most once, however often it is sent.
pub(super) struct IdempotentWrite<'a> {
    ring: &'a Ring,
    key: &'a Key,
    command: Command,
    /// `None` if the caller has chosen the id.
    guard: Option<ProducerGuard<'a>>,
    is_in_doubt: bool,
    /// The refusal of a retry, which becomes final when the id is cancelled.
    refusal: Option<Failed>,
}

impl<'a> IdempotentWrite<'a> {
    pub(super) fn new(ring: &'a Ring, key: &'a Key, mut command: Command) -> IdempotentWrite<'a> {
        let needs_id = entity::idempotency_id(&command).is_none();
        let guard = needs_id.then(|| ring.link.producers.take(key));
        if let Some(guard) = &guard {
            command = producer::with_id(command, &guard.id);
        }
        IdempotentWrite { ring, key, command, guard, is_in_doubt: false, refusal: None }
    }

    /// Breaks with the final result, or continues with the outcome of all tries so far. The reply
    /// is nil if the command was handled and its reply is lost.
    pub(super) async fn try_once(&mut self) -> ControlFlow<Result<Reply, Failed>, Failed> {
        ControlFlow::Break(loop {
            let failed = match self.send().await {
                Ok(Reply::Int(_)) => break Err(self.refusal.take().unwrap_or(Failed::Unknown)),
                Ok(reply) => break Ok(reply),
                Err(failed) => failed,
            };
            let is_refusal = match failed.kind() {
                // The entity has handled the message, and has dropped its reply.
                FailureKind::OutcomeUnknown if failed != Failed::Unknown => break Ok(Reply::Nil),
                FailureKind::Busy | FailureKind::Unavailable | FailureKind::OutcomeUnknown => false,
                // This includes a full disk, at which a tell would block the deletions behind it.
                _ => true,
            };
            match (is_refusal, self.is_in_doubt) {
                (false, false) => return ControlFlow::Continue(failed),
                (false, true) => return ControlFlow::Continue(Failed::Unknown),
                (true, false) => break Err(failed),
                // An earlier try may still arrive, and find a state that accepts it.
                (true, true) => {
                    let Some(guard) = self.guard.as_ref().filter(|_| self.refusal.is_none()) else {
                        break Err(Failed::Unknown);
                    };
                    self.command = producer::cancel(self.key, &guard.id);
                    self.refusal = Some(failed);
                }
            }
        })
    }

    async fn send(&mut self) -> Result<Reply, Failed> {
        // The caller may drop this future while the try is in flight.
        self.set_reusable(false);
        let result = self.ring.send(self.key.clone(), self.command.clone()).await;
        self.is_in_doubt |= matches!(result, Err(Failed::Unknown));
        self.set_reusable(!self.is_in_doubt);
        result
    }

    fn set_reusable(&mut self, is_reusable: bool) {
        if let Some(guard) = &mut self.guard {
            guard.is_reusable = is_reusable;
        }
    }
}

impl Ring {
    /// Sends an ask or an atomic call, and repeats it while its outcome is unknown.
    pub(super) async fn send_with_retries(
        &self,
        key: &Key,
        command: Command,
    ) -> Result<Reply, Failed> {
        let mut write = IdempotentWrite::new(self, key, command);
        let mut backoff = None;
        loop {
            let failed = match write.try_once().await {
                ControlFlow::Break(result) => return result,
                ControlFlow::Continue(failed) => failed,
            };
            let is_final = failed != Failed::Unknown || self.link.requests.is_closed();
            if is_final || !self.back_off(&mut backoff).await {
                return Err(failed);
            }
        }
    }

    /// Pauses before a retry, also outside a Tokio runtime. Returns false if the time is over.
    pub(super) async fn back_off(&self, backoff: &mut Option<Backoff>) -> bool {
        let mut pause = pin!(async {
            let backoff = backoff.get_or_insert_with(|| Backoff::new(RETRY_PATIENCE));
            backoff.pause().await
        });
        poll_fn(|cx| {
            let _timers = self.link.runtime.enter();
            pause.as_mut().poll(cx)
        })
        .await
    }
}
