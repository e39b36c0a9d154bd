//! Sharding: spreads a node's keys over worker threads.
//!
//! By default one thread serves all keys. With `workers` configured, each shard is a thread with
//! its own router, coordinators and replica handle. The main thread keeps the connections, the
//! bridge and the node-wide actors. All work for one key thus stays on one thread, in order and
//! without locks. A single writer thread commits for all shards.
//!
//! ```text
//! clients, peers ── main thread ──▸ of(key) ──▸ shard: router ⇄ coordinators ⇄ replica
//!                        ▴                            │ Queue            │ BridgeSender
//!                        │ answers                    ▾                  ▾
//!                   main replica ◂── Committed ── writer thread     links to peers
//! ```
//!
//! The key selects the shard. The operation's sequence number encodes the shard too, for answers
//! that carry no key. Shards share only the store, the links and the counters.
//!
//! This follows ScyllaDB's shard-per-core design, but shards are not part of the stored data, so
//! `workers` may change between starts.
//!
//! Caveat: the `requests` and `coordinators` limits are divided evenly, so a single hot key gets
//! only one shard's part.

mod heartbeat;

pub(crate) use heartbeat::HEARTBEAT_INTERVAL;
pub use heartbeat::Heartbeat;

use actix::{Actor, AsyncContext, Context, fut::wrap_future};
use simpledynamo_data::value::key_groups::KeyGroups;
use simpledynamo_protocol::{message::Message, ring::Position};
use std::{fmt, iter, sync::Arc};

/// The leading bits of a ring position select one of 4,096 slices, which are assigned to shards
/// round-robin.
const SLICE_BITS: u32 = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardIndex {
    pub index: usize,
    pub of: usize,
}

impl ShardIndex {
    /// The only shard of a node without workers.
    pub const ALL: ShardIndex = ShardIndex { index: 0, of: 1 };
}

/// One `T` per shard, never empty. Cheap to clone.
#[derive(Clone)]
pub struct Shards<T> {
    first: T,
    others: Arc<[T]>,
    groups: KeyGroups,
}

impl<T> From<T> for Shards<T> {
    fn from(only: T) -> Shards<T> {
        Shards { first: only, others: Arc::default(), groups: KeyGroups::default() }
    }
}

impl<T> fmt::Debug for Shards<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} shards", self.count())
    }
}

impl<T> Shards<T> {
    pub(crate) fn all(each: impl IntoIterator<Item = T>) -> Option<Shards<T>> {
        let mut each = each.into_iter();
        Some(Shards { first: each.next()?, others: each.collect(), groups: KeyGroups::default() })
    }

    /// Assigns each member of a key group to the shard of that group.
    pub(crate) fn with_groups(self, groups: &KeyGroups) -> Shards<T> {
        Shards { groups: groups.clone(), ..self }
    }

    #[must_use]
    pub fn count(&self) -> usize {
        1 + self.others.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        iter::once(&self.first).chain(self.others.iter())
    }

    #[must_use]
    pub fn map<U>(&self, f: impl FnMut(&T) -> U + Clone) -> Shards<U> {
        let mut of_first = f.clone();
        Shards {
            first: of_first(&self.first),
            others: self.others.iter().map(f).collect(),
            groups: self.groups.clone(),
        }
    }

    #[must_use]
    pub fn of(&self, key: &[u8]) -> &T {
        if self.others.is_empty() {
            return &self.first;
        }
        self.at(Position::of(&self.groups.resolve(key)).prefix() >> (u64::BITS - SLICE_BITS))
    }

    /// The shard for `number`, which is the top bits of a ring position or an operation's sequence
    /// number.
    fn at(&self, number: u64) -> &T {
        let index = usize::try_from(number % self.count() as u64).unwrap_or(0);
        index.checked_sub(1).and_then(|other| self.others.get(other)).unwrap_or(&self.first)
    }

    /// Returns the message's shard, or `None` if the message belongs to no single shard.
    #[must_use]
    pub fn of_message(&self, message: &Message) -> Option<&T> {
        if self.others.is_empty() {
            return Some(&self.first);
        }
        match message {
            Message::Answer(answer) => Some(self.at(answer.op.seq)),
            Message::Holding(holding) => Some(self.at(holding.op.seq)),
            message => message.key().map(|key| self.of(key)),
        }
    }
}

/// Messages that a shard's actor handles before it yields.
const YIELD_EVERY: u32 = 256;

/// Makes an actor yield regularly. Actix counts a whole batch as one message, so it would starve
/// other actors if another thread keeps sending batches.
#[derive(Debug, Default)]
pub(crate) struct YieldCounter {
    is_threaded: bool,
    taken: u32,
}

impl YieldCounter {
    /// `is_threaded`: whether other threads send to the actor. If not, nothing is counted.
    pub(crate) fn of(is_threaded: bool) -> YieldCounter {
        YieldCounter { is_threaded, taken: 0 }
    }

    fn should_yield(&mut self) -> bool {
        if !self.is_threaded {
            return false;
        }
        self.taken = (self.taken + 1) % YIELD_EVERY;
        self.taken == 0
    }

    /// Yields periodically. Call it for each message that may come from another thread.
    pub(crate) fn count<A: Actor<Context = Context<A>>>(&mut self, ctx: &mut Context<A>) {
        if self.should_yield() {
            ctx.wait(wrap_future(tokio::task::yield_now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::{
        command::Command,
        message::{Answer, Missed, Outcome},
        record::Key,
        ring::{NodeId, Ring},
        routing::{Config, Routing},
        time::Now,
    };
    use std::{collections::BTreeMap, time::Duration};

    fn numbered(count: usize) -> Shards<usize> {
        Shards::all(0..count).unwrap()
    }

    #[test]
    fn every_shard_has_its_share_of_the_keys() {
        for count in [1, 2, 3, 8] {
            let (shards, mut keys) = (numbered(count), BTreeMap::<usize, u32>::new());
            for key in 0..8_000 {
                *keys.entry(*shards.of(format!("key-{key}").as_bytes())).or_default() += 1;
            }
            let fair = 8_000 / u32::try_from(count).unwrap();
            assert_eq!(keys.len(), count);
            assert!(keys.values().all(|of| of.abs_diff(fair) < fair / 4), "{keys:?}");
        }
    }

    #[test]
    fn shards_are_never_empty() {
        assert!(Shards::<usize>::all([]).is_none());
        assert_eq!(numbered(3).iter().copied().collect::<Vec<_>>(), [0, 1, 2]);
        assert_eq!(Shards::from(7).count(), 1);
    }

    #[test]
    fn an_answer_goes_to_the_shard_that_started_the_operation() {
        let me = NodeId(1);
        let config = Config {
            entities: simpledynamo_data::entity::EntityTypes::NONE,
            request_timeout: Duration::from_millis(100),
            deadline: Duration::from_secs(2),
            hedge: Duration::from_millis(10),
            lifetime: Duration::from_secs(60),
            reads: None,
            chains: false,
        };
        for count in [1, 2, 3, 8] {
            let shards = numbered(count);
            for index in 0..count {
                let routing = Routing::new(me, 1, Ring::new([me], 1), config.clone());
                let mut routing = routing.sharded(count as u64, index as u64);
                for _ in 0..5 {
                    let (key, get) = (Key::from("k"), Command::Get);
                    let op = routing.submit(Now::default(), key, get, |_| false, &mut Vec::new());
                    let outcome = Outcome::Unknown;
                    let answer = Answer { op, attempt: 1, outcome }.into();
                    assert_eq!(shards.of_message(&answer), Some(&index), "{op} of {count}");
                    assert_ne!(op.seq, 0, "0 is reserved for rejected operations");
                }
            }
        }
    }

    #[test]
    fn a_message_without_a_key_has_no_shard() {
        assert_eq!(numbered(3).of_message(&Missed {}.into()), None);
    }

    #[test]
    fn only_actors_that_other_threads_send_to_yield() {
        let mut yields = YieldCounter::of(true);
        assert_eq!((0..3 * YIELD_EVERY).filter(|_| yields.should_yield()).count(), 3);
        let mut alone = YieldCounter::default();
        assert!(!(0..3 * YIELD_EVERY).any(|_| alone.should_yield()));
    }
}
