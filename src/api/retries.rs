//! Idempotent retries: a write with an unknown outcome is repeated with the same idempotency key.

use super::{Failed, JoinError, Ring};
use crate::client::busy::Backoff;
use bytes::Bytes;
use parking_lot::Mutex;
use simpledynamo_data::{
    common::error_code::ErrorCode,
    entity::{self, producer},
};
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
};
use std::{collections::BTreeSet, future::poll_fn, pin::pin, time::Duration};

/// How long a command is repeated after its first failure: longer than a failover, and far shorter
/// than the hour for which an entity remembers its id.
const RETRY_PATIENCE: Duration = Duration::from_secs(30);
/// The most retired producers in memory. The program then moves on to a new range of producers.
const RETIRED_MAX: usize = 1_024;
/// The size of a range: more producers than can be retired or in use.
const PRODUCERS_PER_RANGE: u64 = 1 << 16;

/// The failure that starts the retries of a command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryAfter {
    UnknownOutcome,
    /// Any failure but a refusal, for a command without a caller who could repeat it.
    Outage,
}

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

/// Whether the message itself was rejected. Any other failure is an outage of the cluster.
pub(super) fn is_refusal(failed: &Failed) -> bool {
    use ErrorCode::{Busy, Loading, NoQuorum, Oom};
    let Failed::NotHandled(why) = failed else { return false };
    why != entity::DISABLED && !matches!(ErrorCode::of(why), Some(Busy | Loading | NoQuorum | Oom))
}

impl Ring {
    /// Sends an ask or an atomic call, which takes effect at most once. The reply is nil if the
    /// command was handled and its reply is lost.
    pub(super) async fn send_with_retries(
        &self,
        key: &Key,
        mut command: Command,
        after: RetryAfter,
    ) -> Result<Reply, Failed> {
        let needs_id = entity::idempotency_id(&command).is_none();
        let mut guard = needs_id.then(|| self.link.producers.take(key));
        if let Some(guard) = &guard {
            command = producer::with_id(command, &guard.id);
        }
        let mut backoff = None;
        let mut is_in_doubt = false;
        let mut refusal: Option<Failed> = None;
        let result = loop {
            let failed = match self.send(key.clone(), command.clone()).await {
                Ok(Reply::Int(_)) => break Err(refusal.unwrap_or(Failed::Unknown)),
                Ok(reply) => break Ok(reply),
                Err(Failed::NotHandled(why)) if why == producer::REPLY_DROPPED => {
                    break Ok(Reply::Nil);
                }
                Err(failed) => failed,
            };
            is_in_doubt |= failed == Failed::Unknown;
            if !is_in_doubt && (after == RetryAfter::UnknownOutcome || is_refusal(&failed)) {
                break Err(failed);
            }
            if is_refusal(&failed) {
                // An earlier try may still arrive, and find a state that accepts it.
                let Some(guard) = guard.as_ref().filter(|_| refusal.is_none()) else {
                    break Err(Failed::Unknown);
                };
                command = producer::cancel(key, &guard.id);
                refusal = Some(failed);
            } else if self.link.requests.is_closed() || !self.back_off(&mut backoff).await {
                break Err(if is_in_doubt { Failed::Unknown } else { failed });
            }
        };
        if let Some(guard) = &mut guard {
            guard.is_reusable = !is_in_doubt;
        }
        result
    }

    /// Pauses before a retry, also outside a Tokio runtime. Returns false if the time is over.
    async fn back_off(&self, backoff: &mut Option<Backoff>) -> bool {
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
