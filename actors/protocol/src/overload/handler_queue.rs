//! The handler queue: a leaky bucket in front of a node's coordinators, for messages to entities.
//!
//! A coordinator runs a handler on the thread that also answers peers. Messages therefore pass at
//! the rate of their expected times, and only a few in one turn of that thread. The others wait,
//! and are [reported](super::hold) to their routers. No coordinator has seen those, so a refusal
//! is certain.

use super::hold::Hold;
use crate::{
    command::Command,
    message::{Answer, Message, Outcome, Reason, Request},
    ring::NodeId,
    time::Time,
};
use simpledynamo_data::entity::{self, EntityTypes, Invocation, Waiter};
use std::{collections::VecDeque, time::Duration};

/// A message with a shorter handler costs less than its round, and never waits.
pub const TRIVIAL: Duration = Duration::from_micros(200);
/// The expected time of the messages that may pass at once, in addition to one more.
const BURST: Duration = Duration::from_millis(5);
/// The thread keeps the time of its handlers divided by this for other work.
const REST_DIVISOR: u32 = 10;
/// More than the admission windows of a large ring at rest.
const WAITING_MAX: usize = 16_384;

/// The expected time of a message type that has not run at this node.
const FIRST_TIME: Duration = Duration::from_millis(4);
/// A command with more handlers than fit into this time returns to its caller's node.
const EXPECTED_MAX: Duration = Duration::from_millis(50);

/// The time for which a command's handlers will probably take a thread. It is 0 in a simulation.
#[must_use]
pub fn expected_time(entities: EntityTypes, command: &Command) -> Duration {
    if entities.waiter() == Waiter::Unlimited {
        return Duration::ZERO;
    }
    let time_of = |it: &Invocation| {
        let message = entities.find(entity::names(&it.key)?.0)?.message(&it.message)?;
        Some(message.figures.inline_time().unwrap_or(FIRST_TIME))
    };
    entity::invocations(command).iter().filter_map(time_of).sum::<Duration>().min(EXPECTED_MAX)
}

/// Whether a command's coordinator may be late because of handlers, so that a hedge would only
/// repeat them.
pub(crate) fn is_costly(entities: EntityTypes, command: &Command) -> bool {
    expected_time(entities, command) >= BURST
}

/// `T` is the caller's data about a request.
#[derive(Debug)]
pub struct HandlerQueue<T> {
    waiting: VecDeque<(Request, Hold, T)>,
    /// When the messages that have passed are expected to be done.
    busy_until: Time,
}

impl<T> Default for HandlerQueue<T> {
    fn default() -> HandlerQueue<T> {
        HandlerQueue { waiting: VecDeque::new(), busy_until: Time::default() }
    }
}

/// A message for the router of a request.
pub type Notice = (NodeId, Message);

fn refusal(Request { op, attempt, .. }: &Request) -> Notice {
    let outcome = Outcome::NotProposed(Reason::Overloaded);
    (op.router, Answer { op: *op, attempt: *attempt, outcome }.into())
}

impl<T> HandlerQueue<T> {
    /// Whether a new request with this expected time passes. If not, [push](Self::push) it.
    pub fn admits(&mut self, now: Time, expected: Duration) -> bool {
        expected <= TRIVIAL || (self.waiting.is_empty() && self.spend(now, || expected))
    }

    fn spend(&mut self, now: Time, expected: impl FnOnce() -> Duration) -> bool {
        let has_room = self.busy_until <= now + BURST;
        if has_room {
            let expected = expected();
            self.busy_until = self.busy_until.max(now) + expected + expected / REST_DIVISOR;
        }
        has_room
    }

    /// Returns the refusal if the queue is full.
    pub fn push(&mut self, now: Time, request: Request, data: T) -> Option<Notice> {
        if self.waiting.len() >= WAITING_MAX {
            return Some(refusal(&request));
        }
        let hold = Hold::new(now, &request);
        self.waiting.push_back((request, hold, data));
        None
    }

    /// Returns the next request if it may pass, with the time that its router still waits.
    pub fn pop(
        &mut self,
        now: Time,
        expected: impl FnOnce(&Request) -> Duration,
    ) -> Option<(Request, T)> {
        let first = self.waiting.pop_front()?;
        if !self.spend(now, || expected(&first.0)) {
            self.waiting.push_front(first);
            return None;
        }
        let (request, hold, data) = first;
        let timeout_ms = u32::try_from(hold.deadline.since(now).as_millis()).unwrap_or(u32::MAX);
        Some((Request { timeout_ms, ..request }, data))
    }

    /// Returns the reports that are due, and refuses the requests that have waited too long.
    pub fn notices(&mut self, now: Time) -> Vec<Notice> {
        let mut notices = Vec::new();
        self.waiting.retain_mut(|(request, hold, _)| {
            if hold.deadline > now {
                let holding = hold.renew(request, now, now);
                notices.extend(holding.map(|it| (request.op.router, it.into())));
            }
            let is_late = hold.deadline <= now;
            notices.extend(is_late.then(|| refusal(request)));
            !is_late
        });
        notices
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{overload::hold::HOLD_MAX, record::dedup::OpId};

    const TICK: Duration = Duration::from_millis(5);

    fn flooded(count: u64) -> HandlerQueue<u64> {
        let mut queue = HandlerQueue::default();
        for seq in 0..count {
            let request = Request {
                op: OpId { router: NodeId(1), incarnation: 1, seq },
                attempt: 1,
                done_below: 0,
                record: false,
                key: "cart/a".into(),
                command: Command::Get,
                timeout_ms: 2_000,
                expires: u64::MAX,
            };
            assert_eq!(queue.push(Time::default(), request, seq), None);
        }
        queue
    }

    #[test]
    fn a_flood_passes_in_order_at_nine_tenths_of_the_capacity_and_in_short_turns() {
        for took in [1, 10, 49].map(Duration::from_millis) {
            let (mut queue, mut now, mut passed) = (flooded(100), Time::default(), Vec::new());
            while !queue.is_empty() {
                assert!(!queue.admits(now, took) && queue.admits(now, TRIVIAL));
                let turn = Vec::from_iter(std::iter::from_fn(|| queue.pop(now, |_| took)));
                let length = took * u32::try_from(turn.len()).unwrap();
                assert!(length <= BURST + took, "{took:?}: {length:?}");
                passed.extend(turn.into_iter().map(|(_, seq)| seq));
                now = now + length.max(TICK);
            }
            assert_eq!(passed, Vec::from_iter(0..100));
            let share = (100 * took).div_duration_f64(now.since(Time::default()));
            assert!((0.85..=1.0).contains(&share), "{took:?}: {share}");
        }
    }

    #[test]
    fn a_waiting_request_is_reported_until_it_is_refused() {
        let (mut queue, mut now, mut reported) = (flooded(1), Time::default(), Time::default());
        while !queue.is_empty() {
            now = now + TICK;
            for (_, notice) in queue.notices(now) {
                assert!(now.since(reported) <= Duration::from_millis(250));
                assert_eq!(matches!(notice, Message::Holding(_)), !queue.is_empty());
                reported = now;
            }
        }
        assert_eq!((now, reported), (Time::default() + HOLD_MAX, now));
    }
}
