//! The turns of entities: when this node delivers an entity's outbox and fires its timers.

use super::{
    DeliveryProgress, Turn,
    due_queue::{DueQueue, DueWork, RetryTime},
    pause_after,
};
use simpledynamo_data::value::{Key, WallMillis};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

/// The most entities whose timers fire at the same time.
const TIMER_TURNS_MAX: usize = 64;
/// The same for outboxes. Most of these turns only wait for a batch that they share.
const MESSAGE_TURNS_MAX: usize = 8 * RECEIVER_TURNS_MAX;
/// The most of them that deliver to one receiver. A slow one would otherwise take all turns.
const RECEIVER_TURNS_MAX: usize = 128;

#[derive(Default)]
pub(super) struct Turns {
    pub(super) queue: DueQueue,
    /// The entities whose turns run, or wait in [`Senders`].
    busy: BTreeMap<Key, RunningTurn>,
    timer_turns: usize,
    message_turns: usize,
    by_receiver: BTreeMap<Key, Senders>,
    paused: BTreeMap<Key, OutboxBackoff>,
    /// The entities that have had a suspect turn, and have been due ever since.
    suspect: BTreeSet<Key>,
}

struct RunningTurn {
    /// The work with which the turn began.
    begun: DueWork,
    /// Whether the turn counts toward [`TIMER_TURNS_MAX`].
    is_for_timers: bool,
    receiver: Option<Key>,
    /// Whether [`Turns::resume`] was called meanwhile.
    is_resumed: bool,
}

/// The entities whose next messages go to one receiver.
#[derive(Default)]
struct Senders {
    running: usize,
    waiting: VecDeque<Key>,
}

/// An entity's pause after a turn that has left its work unchanged at this replica.
struct OutboxBackoff {
    /// The consecutive turns without progress.
    turns: u32,
    /// `None` once the pause is resumed.
    next_try: Option<RetryTime>,
    last: DeliveryProgress,
    /// Whether the pause is only for unavailable receivers, and so must delay no other work.
    is_resumable: bool,
    stalled_record: Option<u64>,
}

impl Turns {
    /// `work` is `None` if the entity is no longer due.
    pub(super) fn update(&mut self, key: &Key, work: Option<DueWork>) {
        let old = self.queue.set(key, work);
        // A turn without a failure says nothing about later work.
        let is_new = old.map(|it| it.waits_since) != work.map(|it| it.waits_since);
        let has_failed = self.paused.get(key).is_some_and(|it| it.last.is_failure());
        if work.is_none() || (is_new && !has_failed) {
            self.paused.remove(key);
        }
        if work.is_none() {
            self.suspect.remove(key);
        }
        // The messages to an unavailable receiver keep the due time, whatever the write has added.
        self.resume(key);
        if !self.busy.contains_key(key) {
            self.enqueue(key);
        }
    }

    /// Ends an entity's pause, if it waits only for unavailable receivers.
    pub(super) fn resume(&mut self, key: &Key) {
        if let Some(turn) = self.busy.get_mut(key) {
            turn.is_resumed = true;
        } else if let Some(paused) = self.paused.get_mut(key)
            && paused.is_resumable
        {
            paused.next_try = None;
            self.enqueue(key);
        }
    }

    fn enqueue(&mut self, key: &Key) {
        self.queue.enqueue(key, self.paused.get(key).and_then(|paused| paused.next_try));
    }

    pub(super) fn begin(&mut self, now: Instant, stagger: Duration) -> Option<(Key, Turn)> {
        self.queue.advance(now, stagger);
        let has_room = match self.queue.peek()?.at {
            0 => self.message_turns < MESSAGE_TURNS_MAX,
            _ => self.timer_turns < TIMER_TURNS_MAX,
        };
        let (key, work) = has_room.then(|| self.queue.pop())??;
        let is_for_timers = work.at > 0;
        self.busy.insert(
            key.clone(),
            RunningTurn { begun: work, is_for_timers, receiver: None, is_resumed: false },
        );
        *self.count(is_for_timers) += 1;
        let mut turn = Turn {
            at: work.at,
            is_suspect: work.is_suspect || self.suspect.contains(&key),
            ..Turn::default()
        };
        match self.paused.get(&key) {
            Some(paused) if paused.next_try.is_some() => turn.previous = Some(paused.last),
            Some(resumed) => turn.stalled_record = resumed.stalled_record,
            None => {}
        }
        Some((key, turn))
    }

    fn count(&mut self, is_for_timers: bool) -> &mut usize {
        if is_for_timers { &mut self.timer_turns } else { &mut self.message_turns }
    }

    /// Returns whether a turn may go on to deliver to `receiver`. Otherwise it is over, without
    /// [`Turns::end`], and the entity has its next turn after another one to that receiver.
    pub(super) fn admit(&mut self, key: &Key, receiver: &Key) -> bool {
        let Some(turn) = self.busy.get_mut(key) else { return false };
        let was_for_timers = turn.is_for_timers;
        let senders = self.by_receiver.entry(receiver.clone()).or_default();
        let has_room = senders.running < RECEIVER_TURNS_MAX;
        if has_room {
            senders.running += 1;
            turn.receiver = Some(receiver.clone());
            // A message that is tried again has a due time, and must not delay the timers.
            turn.is_for_timers &= self.message_turns == MESSAGE_TURNS_MAX;
            let is_for_timers = turn.is_for_timers;
            *self.count(is_for_timers) += 1;
        } else {
            senders.waiting.push_back(key.clone());
        }
        *self.count(was_for_timers) -= 1;
        has_room
    }

    /// Gives the free turns of a receiver to its waiting senders.
    fn release(&mut self, receiver: Key) {
        let Some(mut senders) = self.by_receiver.remove(&receiver) else { return };
        senders.running -= 1;
        // A released sender may have nothing left to deliver, so the last turn releases all.
        let free = if senders.running == 0 { usize::MAX } else { 1 };
        for key in senders.waiting.drain(..free.min(senders.waiting.len())) {
            self.busy.remove(&key);
            self.enqueue(&key);
        }
        if senders.running > 0 {
            self.by_receiver.insert(receiver, senders);
        }
    }

    pub(super) fn end(
        &mut self,
        now: Instant,
        wall: WallMillis,
        key: &Key,
        turn: Turn,
        last: DeliveryProgress,
    ) {
        let Some(RunningTurn { begun, is_for_timers, receiver, is_resumed }) =
            self.busy.remove(key)
        else {
            return;
        };
        *self.count(is_for_timers) -= 1;
        receiver.into_iter().for_each(|receiver| self.release(receiver));
        let earlier = self.paused.remove(key).filter(|_| last != DeliveryProgress::Made);
        let Some(work) = self.queue.get(key) else { return };
        if turn.is_suspect {
            self.suspect.insert(key.clone());
        }
        // A delivery replies before this replica stores its result. Timers, in contrast, can leave
        // the due time as it is.
        let is_fresh = work.waits_since != begun.waits_since
            || (last == DeliveryProgress::Made && begun.at > 0);
        // The further replicas find such an outbox due all the time, and would compete for each write.
        let is_responsible = !last.is_failure() && work.rank == Some(0);
        let is_resumable = is_responsible && turn.has_skipped;
        if last.is_failure() || !is_fresh {
            let turns = earlier.map_or(0, |paused| paused.turns);
            let mut pause = pause_after(turns);
            if is_responsible && let Some(at) = turn.next_due {
                pause = pause.min(Duration::from_millis(at.saturating_sub(wall)));
            }
            let wall = wall.saturating_add(u64::try_from(pause.as_millis()).unwrap_or(0));
            let mut next_try = Some(RetryTime { instant: now + pause, wall });
            if is_resumable && is_resumed {
                next_try = None;
            }
            let turns = turns.saturating_add(u32::from(last != DeliveryProgress::Made));
            let stalled_record = turn.stalled_record;
            let backoff = OutboxBackoff { turns, next_try, last, is_resumable, stalled_record };
            self.paused.insert(key.clone(), backoff);
        }
        self.enqueue(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAGGER: Duration = Duration::from_millis(250);

    fn add(turns: &mut Turns, name: &str, at: WallMillis, rank: u32, now: Instant) {
        let work = DueWork { at, waits_since: now, rank: Some(rank), is_suspect: false };
        turns.update(&Key::from(name), Some(work));
    }

    fn begin_all(turns: &mut Turns, now: Instant) -> Vec<String> {
        std::iter::from_fn(|| turns.begin(now, STAGGER)).map(|(key, _)| key.to_string()).collect()
    }

    #[test]
    fn messages_precede_timers_and_takeovers_wait_for_their_turn() {
        let (mut turns, now) = (Turns::default(), Instant::now());
        add(&mut turns, "other", 100_000, 1, now);
        add(&mut turns, "timer", 100_001, 0, now);
        add(&mut turns, "message", 0, 0, now);
        assert_eq!(begin_all(&mut turns, now), ["message", "timer"]);
        assert_eq!(turns.queue.next_due(), Some(now + STAGGER));
        add(&mut turns, "own", 100_002, 0, now);
        assert_eq!(begin_all(&mut turns, now + STAGGER), ["own", "other"]);
    }

    fn end(turns: &mut Turns, name: &str, now: Instant, last: DeliveryProgress) {
        turns.end(now, 100, &Key::from(name), Turn::default(), last);
    }

    #[test]
    fn a_free_place_goes_to_the_next_entity_and_a_retry_queues_behind_it() {
        let (mut turns, now) = (Turns::default(), Instant::now());
        (0..TIMER_TURNS_MAX).for_each(|it| add(&mut turns, &it.to_string(), 1, 0, now));
        add(&mut turns, "last", 90, 0, now);
        assert_eq!(begin_all(&mut turns, now).len(), TIMER_TURNS_MAX);
        end(&mut turns, "0", now, DeliveryProgress::Delayed);
        assert_eq!(begin_all(&mut turns, now + STAGGER), ["last"]);
    }

    #[test]
    fn outboxes_have_a_limit_of_their_own() {
        let (mut turns, now) = (Turns::default(), Instant::now());
        (0..MESSAGE_TURNS_MAX).for_each(|it| add(&mut turns, &it.to_string(), 0, 0, now));
        add(&mut turns, "timer", 90, 0, now);
        assert_eq!(begin_all(&mut turns, now).len(), MESSAGE_TURNS_MAX + 1);
        add(&mut turns, "last", 0, 0, now);
        assert_eq!(begin_all(&mut turns, now), [""; 0]);
    }

    #[test]
    fn the_senders_to_a_slow_receiver_leave_turns_for_others() {
        // A message has a due time after a failed try.
        for at in [0, 1] {
            let (mut turns, now, slow) = (Turns::default(), Instant::now(), Key::from("slow"));
            let name = |number: usize| format!("{number:04}");
            (0..2 * MESSAGE_TURNS_MAX).for_each(|it| add(&mut turns, &name(it), at, 0, now));
            let mut admitted = 0;
            while let Some((key, _)) = turns.begin(now, STAGGER) {
                admitted += usize::from(turns.admit(&key, &slow));
            }
            assert_eq!(admitted, RECEIVER_TURNS_MAX);
            add(&mut turns, "message", 0, 0, now);
            add(&mut turns, "timer", 90, 0, now);
            assert_eq!(begin_all(&mut turns, now), ["message", "timer"]);

            end(&mut turns, &name(0), now, DeliveryProgress::Delayed);
            assert_eq!(begin_all(&mut turns, now), [name(RECEIVER_TURNS_MAX)]);
            (1..admitted).for_each(|it| end(&mut turns, &name(it), now, DeliveryProgress::Delayed));
            assert!(turns.by_receiver.is_empty() && turns.busy.len() == 3);
        }
    }

    #[test]
    fn new_work_ends_a_pause_unless_the_turn_has_failed() {
        use DeliveryProgress::{Delayed, Made, NothingDue};
        for (last, count) in [(Made, 1), (NothingDue, 1), (Delayed, 0)] {
            for arrives_during_turn in [false, true] {
                let (mut turns, now) = (Turns::default(), Instant::now());
                let later = now + Duration::from_millis(1);
                add(&mut turns, "a", 0, 0, now);
                assert_eq!(begin_all(&mut turns, now), ["a"]);
                if !arrives_during_turn {
                    end(&mut turns, "a", now, last);
                    assert_eq!(begin_all(&mut turns, later), [""; 0]);
                }
                add(&mut turns, "a", 0, 0, later);
                end(&mut turns, "a", later, last);
                assert_eq!(begin_all(&mut turns, later).len(), count);
            }
        }
    }

    #[test]
    fn an_entity_stays_suspect_until_its_work_is_done() {
        let (mut turns, now, key) = (Turns::default(), Instant::now(), Key::from("a"));
        add(&mut turns, "a", 0, 0, now);
        let (_, turn) = turns.begin(now, STAGGER).unwrap();
        turns.end(now, 100, &key, Turn { is_suspect: true, ..turn }, DeliveryProgress::Made);
        assert!(!turn.is_suspect && turns.begin(now + STAGGER, STAGGER).unwrap().1.is_suspect);
        end(&mut turns, "a", now, DeliveryProgress::Made);
        turns.update(&key, None);
        add(&mut turns, "a", 0, 0, now);
        assert!(!turns.begin(now, STAGGER).unwrap().1.is_suspect);
    }
}
