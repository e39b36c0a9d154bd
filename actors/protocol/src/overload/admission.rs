//! Admission control: new work waits in a queue until the [window](super::window) has room.
//!
//! Work that waits has no operation id and no deadline, and has sent nothing. So a busy cluster
//! takes no slowness for a failure, and work that is refused has certainly not been applied.
//!
//! Admitted work holds one permit per key. Its later steps need no further permit, and neither does
//! the work that unlocks keys, recovers transactions or keeps the cluster together.
//!
//! The work of a [light client](super::fair_share) passes the queue, within a reserve of permits.
//!
//! Permits expire, so that work which waits for a lock, a dead node or a stalled client cannot
//! fill the window. For that they are counted in two generations, and no list of them is kept.

use super::{
    fair_share::{Allowance, VirtualTime},
    lane::{Lane, Place, Waiter},
    window::{AdmissionWindow, WINDOW_IDLE, WINDOW_MIN},
};
use crate::{record::Key, ring::Position, time::Time};
use std::time::Duration;

/// Work that has waited this long is refused.
pub const WAIT_MAX: Duration = Duration::from_secs(10);
/// The most waiters. Connections are far fewer, so only a program that does not wait for its
/// replies reaches this limit.
pub const WAITERS_MAX: usize = 1 << 17;
/// The permits that light clients may hold without having waited. They count toward the window, of
/// which the queue thus keeps at least half.
pub const RESERVE: usize = WINDOW_MIN / 2;
/// The most pieces of work on one key in the reserve, so that a hot or locked key cannot fill it.
const RESERVE_PER_KEY: usize = RESERVE / 4;
/// The length of a generation of permits, as a multiple of the target latency.
const GENERATION_TARGETS: u32 = 10;
/// While writes are throttled, the unused rate accumulates for this long.
const BURST: Duration = Duration::from_millis(100);

/// The size and the kind of a piece of new work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Demand {
    pub keys: usize,
    pub is_write: bool,
}

/// The permits of admitted work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permits {
    generation: u64,
    count: u32,
    /// If the permits are from the reserve, a hash of their first key.
    reserved_for: Option<u16>,
}

impl Permits {
    pub const NONE: Permits = Permits { generation: 0, count: 0, reserved_for: None };
}

/// The permits of one generation.
#[derive(Clone, Copy, Debug, Default)]
struct Held {
    permits: usize,
    /// The pieces of work that hold the permits.
    holders: usize,
}

/// The end of a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision {
    /// `None` if the work is refused.
    pub permits: Option<Permits>,
    pub waited: Duration,
}

/// Identifies a waiter of an adaptive lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaiterId {
    is_write: bool,
    place: Place,
}

/// The waiting reads, or the waiting writes.
#[derive(Debug)]
struct Lanes<T> {
    ordered: Lane<T>,
    adaptive: Lane<T>,
}

impl<T> Lanes<T> {
    fn new() -> Lanes<T> {
        Lanes { ordered: Lane::new(false), adaptive: Lane::new(true) }
    }

    fn len(&self) -> usize {
        self.ordered.len() + self.adaptive.len()
    }

    fn both(&mut self) -> [&mut Lane<T>; 2] {
        [&mut self.ordered, &mut self.adaptive]
    }
}

/// A token bucket that limits the keys written per second.
#[derive(Clone, Copy, Debug)]
struct WriteThrottle {
    rate: u32,
    /// Negative after a write of many keys.
    tokens: f64,
}

#[derive(Debug)]
pub struct AdmissionQueue<T> {
    window: AdmissionWindow,
    generation: u64,
    generation_began: Time,
    /// The permits of the current generation, and of the one before it.
    held: [Held; 2],
    /// The permits from the reserve that have not expired.
    reserved: Vec<Permits>,
    virtual_time: VirtualTime,
    /// Reads and writes wait apart, so that throttled writes delay no read.
    reads: Lanes<T>,
    writes: Lanes<T>,
    throttle: Option<WriteThrottle>,
    written: u64,
    last_tick: Time,
}

impl<T> AdmissionQueue<T> {
    #[must_use]
    pub fn new(window: AdmissionWindow) -> AdmissionQueue<T> {
        AdmissionQueue {
            window,
            generation: 0,
            generation_began: Time::default(),
            held: Default::default(),
            reserved: Vec::new(),
            virtual_time: VirtualTime::default(),
            reads: Lanes::new(),
            writes: Lanes::new(),
            throttle: None,
            written: 0,
            last_tick: Time::default(),
        }
    }

    #[must_use]
    pub fn window(&self) -> &AdmissionWindow {
        &self.window
    }

    #[must_use]
    pub fn in_use(&self) -> usize {
        self.held[0].permits + self.held[1].permits
    }

    /// Returns whether a client's new work is light. Only work that competes for permits is charged.
    pub fn spend(&self, allowance: &mut Allowance, keys: usize) -> bool {
        let mut charged = *allowance;
        let is_light = charged.spend(self.virtual_time, keys);
        let competes = self.waiting() > 0 || !self.has_room();
        *allowance = if competes { charged } else { allowance.without_debt() };
        is_light
    }

    #[must_use]
    pub fn waiting(&self) -> usize {
        self.reads.len() + self.writes.len()
    }

    /// For how long the oldest waiter would have waited in order of arrival.
    #[must_use]
    pub fn longest_wait(&self, now: Time) -> Duration {
        let lanes =
            [&self.reads, &self.writes].into_iter().flat_map(|it| [&it.ordered, &it.adaptive]);
        lanes.filter_map(Lane::oldest_turn).min().map_or(Duration::ZERO, |turn| now.since(turn))
    }

    /// The keys of all admitted writes.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.written
    }

    #[must_use]
    pub fn write_rate(&self) -> Option<u32> {
        self.throttle.map(|throttle| throttle.rate)
    }

    /// The most operations that one piece of work may have in flight. A large transaction thus
    /// leaves room for other work.
    #[must_use]
    pub fn share(&self) -> usize {
        (self.window.size() / 2).max(2 * WINDOW_MIN)
    }

    #[must_use]
    pub fn has_room(&self) -> bool {
        self.in_use() < self.window.size()
    }

    /// Whether the node has so much work that queues may lengthen the measured times.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.waiting() > 0 || self.in_use() >= WINDOW_IDLE
    }

    fn may_write(&self) -> bool {
        self.throttle.is_none_or(|throttle| throttle.tokens > 0.0)
    }

    /// Whether a write, or else a read, would be admitted without a wait.
    #[must_use]
    pub fn is_open(&self, is_write: bool) -> bool {
        let is_first =
            if is_write { self.may_write() && self.waiting() == 0 } else { self.reads.len() == 0 };
        is_first && self.has_room()
    }

    /// Admits work that need not wait.
    pub fn try_admit(&mut self, demand: Demand) -> Option<Permits> {
        self.is_open(demand.is_write).then(|| self.admit(demand))
    }

    /// Admits the work of a light client. It passes the queue, unless the reserve is used up or the
    /// work is a throttled write. `register` returns the register of its first key.
    pub fn try_admit_light(
        &mut self,
        demand: Demand,
        register: impl FnOnce() -> Key,
    ) -> Option<Permits> {
        if self.is_open(demand.is_write) {
            return Some(self.admit(demand));
        }
        let hash = Position::of(&register()).prefix() as u16;
        let reserved: usize = self.reserved.iter().map(|it| it.count as usize).sum();
        let on_key = self.reserved.iter().filter(|it| it.reserved_for == Some(hash)).count();
        let fits = reserved + demand.keys.max(1) <= RESERVE.min(self.window.size() / 2);
        if !fits || on_key >= RESERVE_PER_KEY || (demand.is_write && !self.may_write()) {
            return None;
        }
        self.charge(if demand.is_write { demand.keys } else { 0 });
        Some(self.occupy_reserve(demand.keys, hash))
    }

    fn admit(&mut self, demand: Demand) -> Permits {
        if demand.is_write {
            self.charge(demand.keys);
        }
        self.occupy(demand.keys)
    }

    /// Counts written keys toward the write rate.
    pub fn charge(&mut self, keys: usize) {
        self.written += keys as u64;
        if let Some(throttle) = &mut self.throttle {
            // Large writes delay the others by at most a second.
            throttle.tokens = (throttle.tokens - keys as f64).max(-f64::from(throttle.rate));
        }
    }

    /// Takes permits without a wait, for work that was admitted earlier.
    pub fn occupy(&mut self, keys: usize) -> Permits {
        let count = keys.min(self.window.size() / 2).max(1);
        self.held[0].permits += count;
        self.held[0].holders += 1;
        self.window.note_use(self.in_use());
        Permits { generation: self.generation, count: count as u32, reserved_for: None }
    }

    /// Like [`AdmissionQueue::occupy`], from the reserve.
    pub fn occupy_reserve(&mut self, keys: usize, key_hash: u16) -> Permits {
        let permits = Permits { reserved_for: Some(key_hash), ..self.occupy(keys) };
        self.reserved.push(permits);
        permits
    }

    /// Queues work that has existed `since` that time, behind all older work.
    ///
    /// # Errors
    /// Returns the item if the queue is full.
    pub fn enqueue(&mut self, since: Time, demand: Demand, item: T) -> Result<(), T> {
        if self.waiting() >= WAITERS_MAX {
            return Err(item);
        }
        self.lanes(demand.is_write).ordered.push(Waiter { since, demand, item });
        Ok(())
    }

    /// Queues a command whose client may time out. It may be admitted before or after older ones.
    ///
    /// # Errors
    /// Returns the item if the queue is full.
    pub fn enqueue_adaptive(
        &mut self,
        since: Time,
        demand: Demand,
        item: T,
    ) -> Result<WaiterId, T> {
        if self.waiting() >= WAITERS_MAX {
            return Err(item);
        }
        let place = self.lanes(demand.is_write).adaptive.push(Waiter { since, demand, item });
        Ok(WaiterId { is_write: demand.is_write, place })
    }

    /// Makes a waiting batch as recent as its `newest` member. Returns its new id, or `None` if its
    /// wait has ended.
    pub fn refresh(&mut self, id: WaiterId, newest: Time) -> Option<WaiterId> {
        let place = self.lanes(id.is_write).adaptive.refresh(id.place, newest)?;
        Some(WaiterId { place, ..id })
    }

    fn lanes(&mut self, is_write: bool) -> &mut Lanes<T> {
        if is_write { &mut self.writes } else { &mut self.reads }
    }

    pub fn release(&mut self, permits: Permits) {
        if let Some(at) = self.reserved.iter().position(|it| *it == permits) {
            self.reserved.swap_remove(at);
        }
        let count = permits.count as usize;
        self.window.note_return(count);
        let age = usize::try_from(self.generation - permits.generation).unwrap_or(usize::MAX);
        if let Some(held) = self.held.get_mut(age) {
            held.permits -= count;
            held.holders -= usize::from(count > 0);
            debug_assert!(held.holders <= held.permits);
        }
    }

    /// Ends all permits, because their work probably waits for keys that have lost their quorum.
    pub fn expire_permits(&mut self) {
        self.generation += 2;
        self.held = Default::default();
        self.reserved.clear();
    }

    /// See [`AdmissionWindow::sample`].
    pub fn sample(&mut self, latency: Duration) {
        self.window.sample(latency);
    }

    /// See [`AdmissionWindow::set_steady_target`].
    pub fn set_steady_target(&mut self, target: Duration) {
        self.window.set_steady_target(target);
    }

    /// Limits the keys written per second, or with `None` ends the limit.
    pub fn throttle_writes(&mut self, rate: Option<u32>) {
        let tokens = self.throttle.map_or(0.0, |throttle| throttle.tokens);
        self.throttle = rate.map(|rate| WriteThrottle { rate: rate.max(1), tokens });
    }

    /// Advances the time. Call it every few milliseconds, with the target latency.
    pub fn tick(&mut self, now: Time, target: Duration) {
        let elapsed = now.since(self.last_tick);
        self.last_tick = self.last_tick.max(now);
        if let Some(WriteThrottle { rate, tokens }) = &mut self.throttle {
            let rate = f64::from(*rate);
            *tokens = (*tokens + rate * elapsed.as_secs_f64()).min(rate * BURST.as_secs_f64());
        }
        if now.since(self.generation_began) >= self.window.target() * GENERATION_TARGETS {
            self.generation += 1;
            self.generation_began = now;
            self.held = [Held::default(), self.held[0]];
            self.reserved.retain(|it| it.generation + 1 == self.generation);
        }
        self.window.set_target(target, self.is_busy());
        self.window.tick(now, self.in_use());
    }

    /// Admits or refuses the next waiter. Call it until it returns `None`, after each change.
    pub fn decide_next(&mut self, now: Time) -> Option<(T, Decision)> {
        if self.has_room() {
            let may_write = self.may_write();
            let writes = self.writes.both().into_iter().filter(|_| may_write);
            let lanes = writes.chain(self.reads.both());
            let ready = lanes.filter_map(|lane| Some((lane.next(now)?, lane)));
            if let Some((place, lane)) = ready.min_by_key(|(_, lane)| lane.oldest_turn()) {
                let Waiter { since, demand, item } = lane.remove(place)?;
                let permits = Some(self.admit(demand));
                let competitors = self.waiting() + self.held[0].holders + self.held[1].holders;
                self.virtual_time.advance(demand.keys, competitors);
                return Some((item, Decision { permits, waited: now.since(since) }));
            }
        }
        let mut lanes = self.reads.both().into_iter().chain(self.writes.both());
        let Waiter { since, item, .. } = lanes.find_map(|lane| lane.remove(lane.overdue(now)?))?;
        Some((item, Decision { permits: None, waited: now.since(since) }))
    }
}
