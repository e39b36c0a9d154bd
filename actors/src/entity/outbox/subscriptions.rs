//! Delivery of topics to this node's subscribed entities.
//!
//! A topic stores nothing about its subscribers. The node watches each topic once, and hands the
//! new messages to each entity in a transaction on that entity alone.

use super::{
    DeliveryProgress, Outbox, Turn,
    declined::DeclinedWork,
    lags::LagMeter,
    schedule::{Delivery, Poll, Role, Schedule},
    waits::Queue,
};
use crate::{
    broken::{Rule, is_broken},
    execution::Executor,
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use simpledynamo_data::{
    entity::{
        heads::{self, Head},
        subscriptions::{consume, message_name},
        topics::{self, TopicPage},
    },
    frame::Frame,
    operation::Context,
    value::{Key, database::Database},
};
use simpledynamo_protocol::{
    message::{News, Topic},
    outcome::Outcome,
};
use std::time::Duration;
use tokio::{
    sync::broadcast::error::RecvError,
    time::{Instant, sleep_until},
};

const LAG_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct PackedPage {
    last: u64,
    bytes: Bytes,
}

impl Outbox {
    pub(super) async fn serve_subscriptions(&self) {
        let mut schedule = Schedule::default();
        self.update_schedule(&mut schedule, true);
        loop {
            // A node without subscribers does not listen to wake-ups.
            if !schedule.is_empty() {
                self.run_schedule(&mut schedule).await;
                self.metrics.subscriber_lags.lock().clear();
            }
            self.due.subscriptions().changed().await;
            self.update_schedule(&mut schedule, false);
        }
    }

    fn update_schedule(&self, schedule: &mut Schedule, is_suspect: bool) {
        let changes = self.due.subscriptions().take_changes();
        self.update_delays(schedule);
        for (entity, subscriptions) in changes {
            let role = Role { predecessors: self.replicas.predecessors(&entity), is_suspect };
            schedule.update(Instant::now(), &entity, &role, &subscriptions);
        }
    }

    fn update_delays(&self, schedule: &mut Schedule) {
        schedule.stagger = self.replicas.stagger();
        schedule.suspected.clone_from(&self.replicas.suspected.borrow());
    }

    /// Returns when no subscription is left.
    async fn run_schedule(&self, schedule: &mut Schedule) {
        let mut notifications = self.notifier.notifications.subscribe();
        let mut polls = FuturesUnordered::new();
        let mut deliveries = FuturesUnordered::new();
        let mut lag_meter = LagMeter::default();
        let mut next_sample = None;
        while !(schedule.is_empty() && polls.is_empty() && deliveries.is_empty()) {
            let now = Instant::now();
            while let Some(poll) = schedule.begin_poll(now) {
                polls.push(self.poll_topic(poll));
            }
            loop {
                let group = schedule.begin_deliveries(now);
                let Some(first) = group.first() else { break };
                // The read begins after the cursors were taken, as `consume` requires.
                let page = self.read_page(first.topic.clone(), first.cursor.position).shared();
                for delivery in group {
                    deliveries.push(self.deliver_page(delivery, page.clone()));
                }
            }
            if next_sample.is_some_and(|at| at <= now) {
                let lags = lag_meter.sample(now, schedule.lags());
                // One more sample must clear the report.
                next_sample = (!lags.is_empty()).then(|| now + LAG_SAMPLE_INTERVAL);
                *self.metrics.subscriber_lags.lock() = lags;
            }
            if schedule.has_backlog() {
                next_sample.get_or_insert(now + LAG_SAMPLE_INTERVAL);
            }
            let next = schedule.next_due().into_iter().chain(next_sample).min();
            tokio::select! {
                // A random choice would make a simulation irreproducible.
                biased;
                Some((topic, last)) = polls.next() => {
                    self.update_delays(schedule);
                    schedule.end_poll(Instant::now(), &topic, last);
                }
                Some((delivery, progress)) = deliveries.next() => {
                    schedule.end_delivery(Instant::now(), &delivery, progress);
                }
                () = self.due.subscriptions().changed() => self.update_schedule(schedule, false),
                () = sleep_until(next.unwrap_or(now)), if next.is_some() => {}
                heard = notifications.recv() => match heard {
                    Ok(News { topic: Topic::Written, name, .. }) if topics::is_topic(&name) => {
                        schedule.wake(Instant::now(), &Key::from(&name[..]));
                    }
                    // The next poll makes up for a dropped wake-up. `self` keeps the channel open.
                    Ok(_) | Err(RecvError::Lagged(_) | RecvError::Closed) => {}
                },
            }
        }
    }

    /// Returns the topic and its last position.
    async fn poll_topic(&self, poll: Poll) -> (Key, Option<u64>) {
        let Poll { topic, renews_watch } = poll;
        if renews_watch {
            self.notifier.watch(&topic);
        }
        let page = self.read_page(topic.clone(), u64::MAX).await;
        if let Err(why) = &page {
            self.log_limiter.info(|| {
                format!("{topic}: subscribed entities are delayed: {}", why.text().escape_debug())
            });
        }
        (topic, page.ok().map(|page| page.last))
    }

    async fn read_page(&self, topic: Key, after: u64) -> Outcome<PackedPage> {
        let context = Context::new(self.clock.now().wall, self.value_bytes_max);
        let executor = Executor::new(&self.transactions, context);
        let page = match executor.execute_on_key(&topic, topics::messages(&topic, after)).await {
            Ok(Frame::Bulk(packed)) => TopicPage::read(&packed)
                .map(|page| PackedPage { last: page.last, bytes: Bytes::from_owner(packed) }),
            Ok(Frame::Error(why)) => return Err(why.into()),
            Ok(_) => None,
            Err(error) => return Err(error),
        };
        page.ok_or_else(|| "ERR a node sent an unexpected reply".into())
    }

    async fn deliver_page(
        &self,
        delivery: Delivery,
        page: impl Future<Output = Outcome<PackedPage>>,
    ) -> (Delivery, DeliveryProgress) {
        let Delivery { ref topic, ref entity, cursor, is_takeover, .. } = delivery;
        self.replicas.check_predecessors(entity);
        let page = page.await;
        if page.as_ref().is_ok_and(|page| page.last == cursor.position) {
            return (delivery, DeliveryProgress::NothingDue);
        }
        let turn = Turn { is_suspect: is_takeover, ..Turn::default() };
        let name = Database::of(entity).1;
        let args = page.map(|page| consume(name, topic, cursor, page.bytes));
        let step = async || {
            let command = async { self.transact(entity, &[], args.clone()?, turn).await };
            let progress = match args.is_ok() && self.delegation.is_recent(entity) {
                true => DeliveryProgress::UnknownMessage,
                false => self.run_step(entity, command).await.0,
            };
            let (DeliveryProgress::UnknownMessage, Ok(args)) = (progress, &args) else {
                return progress;
            };
            let message = self.stored(entity).await.and_then(|it| message_name(&it, topic));
            let message_type = message.map(|message| heads::message_type(name, &message));
            let heads = vec![Head { span: cursor.span, message_type }];
            let queue = Queue::Subscription(topic.clone());
            let work = DeclinedWork { entity, queue, heads, args: args.clone(), others: &[] };
            self.run_declined(work, turn).await
        };
        let mut progress = step().await;
        if progress == DeliveryProgress::NothingDue
            && !is_broken(Rule::BarrierBeforePause)
            && self.pass_barrier(entity).await
        {
            progress = step().await;
        }
        (delivery, progress)
    }
}
