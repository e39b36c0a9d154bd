//! The schedule of subscriptions: when this node polls a topic, and when it delivers to a
//! subscriber.
//!
//! The schedule decides only about delays. A delivery is conditional on the stored cursor, so a
//! needless or outdated one has no effect.

use super::{DeliveryProgress, pause_after, replicas::rank};
use simpledynamo_data::{entity::subscriptions::Cursor, value::Key};
use simpledynamo_protocol::ring::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// The pause between polls after a wake-up. It grows by [`POLL_GROWTH`] up to the idle period.
const POLL_FIRST: Duration = Duration::from_millis(250);
const POLL_GROWTH: u32 = 4;
/// The idle period is the longest delay that a lost wake-up causes. A poll renews a watch of this
/// age, because a topic's replicas may have restarted or changed.
const IDLE_PERIOD_MIN: Duration = Duration::from_secs(5);
/// Limits the rate of idle polls, and so of their renewals.
const IDLE_PERIOD_PER_TOPIC: Duration = Duration::from_millis(1);
/// The most polls in flight.
const POLLS_MAX: usize = 64;
/// The most deliveries in flight.
const DELIVERIES_MAX: usize = 64;
/// The most deliveries that share one read of their topic.
const GROUP_MAX: usize = 16;

#[derive(Default)]
pub(super) struct Schedule {
    /// How much longer each replica of an entity waits than its predecessor.
    pub(super) stagger: Duration,
    pub(super) suspected: BTreeSet<NodeId>,
    topics: BTreeMap<Key, TopicState>,
    /// The topics of each entity.
    entities: BTreeMap<Key, BTreeSet<Key>>,
    /// Has each topic that is not in `polling`.
    polls: BTreeSet<(Instant, Key)>,
    polling: BTreeSet<Key>,
    /// Has each subscriber with a backlog that is not in `delivering`.
    deliveries: BTreeSet<QueuedDelivery>,
    /// Topics and entities.
    delivering: BTreeSet<(Key, Key)>,
}

struct TopicState {
    /// The last position, as of the latest successful poll.
    last: Option<u64>,
    next_poll: Instant,
    poll_pause: Duration,
    watched_at: Option<Instant>,
    subscribers: BTreeMap<Key, Subscriber>,
}

/// This node's part in the deliveries to an entity.
#[derive(Clone, Default)]
pub(super) struct Role {
    /// The entity's replicas before this node.
    pub(super) predecessors: Vec<NodeId>,
    /// Whether the next message may have stopped the node's previous incarnation.
    pub(super) is_suspect: bool,
}

struct Subscriber {
    cursor: Cursor,
    role: Role,
    backlog: Option<Backlog>,
}

/// The wait of a subscriber that is not at its topic's end. A new cursor starts a new wait.
struct Backlog {
    next_try: Instant,
    turns: u32,
    result: Option<DeliveryProgress>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct QueuedDelivery {
    at: Instant,
    topic: Key,
    position: u64,
    entity: Key,
}

pub(super) struct Poll {
    pub(super) topic: Key,
    pub(super) renews_watch: bool,
}

pub(super) struct Delivery {
    pub(super) topic: Key,
    pub(super) entity: Key,
    pub(super) cursor: Cursor,
    pub(super) is_takeover: bool,
    /// The topic's last position when the delivery began.
    last: Option<u64>,
}

impl Subscriber {
    fn queued(&self, topic: &Key, entity: &Key) -> Option<QueuedDelivery> {
        let at = self.backlog.as_ref()?.next_try;
        let position = self.cursor.position;
        Some(QueuedDelivery { at, topic: topic.clone(), position, entity: entity.clone() })
    }
}

impl Schedule {
    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// Replaces the subscriptions of an entity.
    pub(super) fn update(
        &mut self,
        now: Instant,
        entity: &Key,
        role: &Role,
        all: &[(Key, Cursor)],
    ) {
        let topics: BTreeSet<Key> = all.iter().map(|(topic, _)| topic.clone()).collect();
        let former = self.entities.remove(entity).unwrap_or_default();
        for topic in former.difference(&topics) {
            self.take(topic, entity);
            if self.topics.get(topic).is_some_and(|it| it.subscribers.is_empty())
                && let Some(state) = self.topics.remove(topic)
            {
                self.polls.remove(&(state.next_poll, topic.clone()));
            }
        }
        for &(ref topic, cursor) in all {
            self.add_topic(now, topic);
            // Other writes must not count, or no replica would take over a busy entity.
            let unchanged = self.take(topic, entity).filter(|it| it.cursor == cursor);
            let new = || Subscriber { cursor, role: role.clone(), backlog: None };
            let mut subscriber = unchanged.unwrap_or_else(new);
            subscriber.role.predecessors.clone_from(&role.predecessors);
            self.put(now, topic, entity, subscriber);
        }
        if !topics.is_empty() {
            self.entities.insert(entity.clone(), topics);
        }
    }

    fn add_topic(&mut self, now: Instant, topic: &Key) {
        if self.topics.contains_key(topic) {
            return;
        }
        let state = TopicState {
            last: None,
            next_poll: now,
            poll_pause: POLL_FIRST,
            watched_at: None,
            subscribers: BTreeMap::new(),
        };
        self.topics.insert(topic.clone(), state);
        self.wake(now, topic);
    }

    fn take(&mut self, topic: &Key, entity: &Key) -> Option<Subscriber> {
        let subscriber = self.topics.get_mut(topic)?.subscribers.remove(entity)?;
        if let Some(queued) = subscriber.queued(topic, entity) {
            self.deliveries.remove(&queued);
        }
        Some(subscriber)
    }

    fn put(&mut self, now: Instant, topic: &Key, entity: &Key, mut subscriber: Subscriber) {
        let Some(state) = self.topics.get_mut(topic) else { return };
        if state.last == Some(subscriber.cursor.position) {
            subscriber.backlog = None;
            subscriber.role.is_suspect = false;
        } else if state.last.is_some() && subscriber.backlog.is_none() {
            let rank = rank(&subscriber.role.predecessors, &self.suspected);
            let next_try = now + subscriber.cursor.backoff() + self.stagger * rank;
            subscriber.backlog = Some(Backlog { next_try, turns: 0, result: None });
        }
        if !self.delivering.contains(&(topic.clone(), entity.clone())) {
            self.deliveries.extend(subscriber.queued(topic, entity));
        }
        state.subscribers.insert(entity.clone(), subscriber);
    }

    /// Notes that a key may have changed. A poll in flight may miss that, so another follows it.
    pub(super) fn wake(&mut self, now: Instant, topic: &Key) {
        let Some(state) = self.topics.get_mut(topic) else { return };
        self.polls.remove(&(state.next_poll, topic.clone()));
        state.next_poll = state.next_poll.min(now);
        state.poll_pause = POLL_FIRST;
        if !self.polling.contains(topic) {
            self.polls.insert((state.next_poll, topic.clone()));
        }
    }

    pub(super) fn has_backlog(&self) -> bool {
        !(self.deliveries.is_empty() && self.delivering.is_empty())
    }

    /// The topic, the entity and the number of waiting messages of each subscription with a backlog.
    pub(super) fn lags(&self) -> impl Iterator<Item = (&Key, &Key, u64)> {
        let queued = self.deliveries.iter().map(|it| (&it.topic, &it.entity));
        queued.chain(self.delivering.iter().map(|(topic, entity)| (topic, entity))).filter_map(
            |(topic, entity)| {
                let state = self.topics.get(topic)?;
                let lag =
                    state.last?.saturating_sub(state.subscribers.get(entity)?.cursor.position);
                (lag > 0).then_some((topic, entity, lag))
            },
        )
    }

    fn next_poll(&self) -> Option<Instant> {
        self.polls.first().filter(|_| self.polling.len() < POLLS_MAX).map(|(at, _)| *at)
    }

    fn next_delivery(&self) -> Option<Instant> {
        let has_capacity = self.delivering.len() + GROUP_MAX <= DELIVERIES_MAX;
        self.deliveries.first().filter(|_| has_capacity).map(|it| it.at)
    }

    /// The time at which the next poll or delivery can begin.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.next_poll().into_iter().chain(self.next_delivery()).min()
    }

    pub(super) fn begin_poll(&mut self, now: Instant) -> Option<Poll> {
        self.next_poll().filter(|at| *at <= now)?;
        let (_, topic) = self.polls.pop_first()?;
        let topics = u32::try_from(self.topics.len()).unwrap_or(u32::MAX);
        let idle_period = IDLE_PERIOD_MIN.max(IDLE_PERIOD_PER_TOPIC * topics);
        let state = self.topics.get_mut(&topic)?;
        state.next_poll = now + state.poll_pause;
        state.poll_pause = (state.poll_pause * POLL_GROWTH).min(idle_period);
        let renews_watch = state.watched_at.is_none_or(|at| now >= at + IDLE_PERIOD_MIN);
        if renews_watch {
            state.watched_at = Some(now);
        }
        self.polling.insert(topic.clone());
        Some(Poll { topic, renews_watch })
    }

    /// `last` is the topic's last position, unless the poll has failed.
    pub(super) fn end_poll(&mut self, now: Instant, topic: &Key, last: Option<u64>) {
        self.polling.remove(topic);
        let Some(state) = self.topics.get_mut(topic) else { return };
        self.polls.insert((state.next_poll, topic.clone()));
        if last.is_none() || last == state.last {
            return;
        }
        state.last = last;
        // A delivery that has found nothing says nothing about later messages.
        let is_idle = |it: &Backlog| it.result == Some(DeliveryProgress::NothingDue);
        let is_affected = |it: &Subscriber| {
            it.backlog.as_ref().is_none_or(is_idle) || Some(it.cursor.position) == last
        };
        let affected = state.subscribers.iter().filter(|(_, it)| is_affected(it));
        let affected: Vec<Key> = affected.map(|(entity, _)| entity.clone()).collect();
        for entity in &affected {
            if let Some(subscriber) = self.take(topic, entity) {
                self.put(now, topic, entity, Subscriber { backlog: None, ..subscriber });
            }
        }
    }

    /// Returns due deliveries that have the same topic and position.
    pub(super) fn begin_deliveries(&mut self, now: Instant) -> Vec<Delivery> {
        let mut group: Vec<Delivery> = Vec::new();
        if self.next_delivery().is_none() {
            return group;
        }
        while let Some(next) = self.deliveries.first() {
            let fits =
                |it: &Delivery| it.topic == next.topic && it.cursor.position == next.position;
            if next.at > now || group.len() == GROUP_MAX || !group.first().is_none_or(fits) {
                break;
            }
            group.extend(self.begin_delivery());
        }
        group
    }

    fn begin_delivery(&mut self) -> Option<Delivery> {
        let QueuedDelivery { topic, entity, .. } = self.deliveries.pop_first()?;
        let state = self.topics.get(&topic)?;
        let subscriber = state.subscribers.get(&entity)?;
        subscriber.backlog.as_ref()?;
        self.delivering.insert((topic.clone(), entity.clone()));
        Some(Delivery {
            topic,
            entity,
            cursor: subscriber.cursor,
            is_takeover: !subscriber.role.predecessors.is_empty() || subscriber.role.is_suspect,
            last: state.last,
        })
    }

    /// Even a successful delivery is followed by a pause, until this replica has the new cursor.
    pub(super) fn end_delivery(
        &mut self,
        now: Instant,
        ended: &Delivery,
        result: DeliveryProgress,
    ) {
        let Delivery { topic, entity, cursor, .. } = ended;
        self.delivering.remove(&(topic.clone(), entity.clone()));
        let Some(mut subscriber) = self.take(topic, entity) else { return };
        let has_grown = self.topics.get(topic).is_some_and(|it| it.last != ended.last);
        if result == DeliveryProgress::NothingDue && has_grown {
            subscriber.backlog = None;
        } else if subscriber.cursor == *cursor
            && let Some(backlog) = &mut subscriber.backlog
        {
            backlog.next_try = now + pause_after(backlog.turns);
            backlog.turns = backlog.turns.saturating_add(1);
            backlog.result = Some(result);
        }
        self.put(now, topic, entity, subscriber);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAGGER: Duration = Duration::from_millis(100);

    fn topic() -> Key {
        Key::from("@topic/t/a")
    }

    fn subscribe(schedule: &mut Schedule, now: Instant, entity: usize, rank: u32) {
        let entity = Key::from(entity.to_string().as_str());
        let role = Role { predecessors: (0..rank).map(NodeId).collect(), is_suspect: false };
        schedule.update(now, &entity, &role, &[(topic(), Cursor::default())]);
    }

    /// Subscribers that are one message behind.
    fn behind(now: Instant, subscribers: usize, rank: u32) -> Schedule {
        let mut schedule = Schedule { stagger: STAGGER, ..Schedule::default() };
        (0..subscribers).for_each(|entity| subscribe(&mut schedule, now, entity, rank));
        assert!(schedule.begin_poll(now).unwrap().renews_watch);
        assert!(schedule.begin_poll(now).is_none());
        schedule.end_poll(now, &topic(), Some(1));
        schedule
    }

    #[test]
    fn many_subscribers_share_reads_and_are_served_in_turn() {
        let now = Instant::now();
        let mut schedule = behind(now, 50 * DELIVERIES_MAX, 0);
        let mut served = BTreeSet::new();
        for _ in 0..50 {
            let groups = [(); 5].map(|()| schedule.begin_deliveries(now));
            assert_eq!(groups.each_ref().map(Vec::len), [16, 16, 16, 16, 0]);
            for delivery in groups.into_iter().flatten() {
                schedule.end_delivery(now, &delivery, DeliveryProgress::Delayed);
                assert!(served.insert(delivery.entity));
            }
        }
        served.iter().for_each(|entity| schedule.update(now, entity, &Role::default(), &[]));
        assert!(schedule.is_empty() && schedule.entities.is_empty());
        assert_eq!(schedule.next_due(), None);
    }

    #[test]
    fn other_writes_do_not_postpone_a_takeover() {
        let now = Instant::now();
        let mut schedule = behind(now, 1, 1);
        subscribe(&mut schedule, now + STAGGER / 2, 0, 1);
        assert!(schedule.begin_deliveries(now + STAGGER / 2).is_empty());
        assert!(schedule.begin_deliveries(now + STAGGER)[0].is_takeover);
    }

    #[test]
    fn a_suspected_predecessor_delays_no_takeover() {
        let now = Instant::now();
        let suspected = [NodeId(0)].into();
        let mut schedule = Schedule { stagger: STAGGER, suspected, ..Schedule::default() };
        subscribe(&mut schedule, now, 0, 1);
        schedule.end_poll(now, &topic(), Some(1));
        assert!(schedule.begin_deliveries(now)[0].is_takeover);
    }

    #[test]
    fn a_new_message_ends_the_pause_after_a_delivery_that_found_none() {
        for arrives_during_delivery in [false, true] {
            let now = Instant::now();
            let mut schedule = behind(now, 1, 0);
            let delivery = schedule.begin_deliveries(now).remove(0);
            if arrives_during_delivery {
                schedule.end_poll(now, &topic(), Some(2));
            }
            schedule.end_delivery(now, &delivery, DeliveryProgress::NothingDue);
            schedule.end_poll(now, &topic(), Some(2));
            assert_eq!(schedule.begin_deliveries(now).len(), 1);
        }
    }

    #[test]
    fn a_wake_up_during_a_poll_causes_another() {
        let now = Instant::now();
        let mut schedule = Schedule::default();
        subscribe(&mut schedule, now, 0, 0);
        assert!(schedule.begin_poll(now).is_some());
        schedule.wake(now, &topic());
        assert!(schedule.begin_poll(now).is_none());
        schedule.end_poll(now, &topic(), Some(0));
        assert!(schedule.begin_poll(now).is_some());
    }

    #[test]
    fn a_failed_message_waits_for_its_backoff() {
        let now = Instant::now();
        let mut schedule = behind(now, 1, 0);
        let failed = Cursor { failures: 2, ..Cursor::default() };
        schedule.update(now, &Key::from("0"), &Role::default(), &[(topic(), failed)]);
        assert_eq!(schedule.next_delivery(), Some(now + Duration::from_millis(800)));
    }

    #[test]
    fn many_topics_stretch_the_idle_period() {
        for (topics, seconds) in [(1, 5), (6_000, 6)] {
            let mut now = Instant::now();
            let mut schedule = Schedule::default();
            for number in 0..topics {
                schedule.add_topic(now, &Key::from(format!("@topic/t/{number}").as_str()));
            }
            for _ in 0..4 {
                now = schedule.next_due().unwrap();
                while let Some(poll) = schedule.begin_poll(now) {
                    schedule.end_poll(now, &poll.topic, Some(0));
                }
            }
            assert_eq!(schedule.next_due(), Some(now + Duration::from_secs(seconds)));
        }
    }
}
