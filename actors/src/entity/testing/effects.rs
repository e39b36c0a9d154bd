//! Typed effects: the messages, publications, jobs and timers of one call of a handler.

use crate::entity::{Entity, Job, JobId, Takes, Topic, encoding::decode_exactly};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::entity::{
    DeliveryKind, EndChange, Handled, LOG, OutgoingMessage,
    jobs::{self, JobRequest},
    names, topics,
};
use simpledynamo_protocol::time::WallMillis;
use std::{any::type_name, fmt, marker::PhantomData, time::Duration};

/// The effects that would commit with the new state. Each list is in the handler's order. A method
/// panics if a job or a publication does not have the requested type.
pub struct Effects<E> {
    handled: Handled,
    now: WallMillis,
    of: PhantomData<fn(&E)>,
}

/// A timer that a handler has set.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TimerEffect<M> {
    /// `None` for [`Cx::after`](crate::entity::Cx::after).
    pub name: Option<String>,
    /// The time until the timer fires.
    pub after: Duration,
    /// Whether it then repeats with that period.
    pub repeats: bool,
    /// The message that the entity then handles.
    pub message: M,
}

impl<E: Entity> Effects<E> {
    pub(super) fn new(handled: Handled, now: WallMillis) -> Effects<E> {
        Effects { handled, now, of: PhantomData }
    }

    /// Whether the handler has no effect besides its state and its reply.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let handled = &self.handled;
        handled.outbox.is_empty()
            && handled.timers.is_empty()
            && handled.cancelled_timers.is_empty()
            && handled.subscriptions.is_empty()
            && handled.unsubscribed.is_empty()
            && handled.end_change == EndChange::Keep
            && !handled.ends
    }

    /// The messages `M` to entities of type `T`, with the receivers' names. It includes the asks.
    #[must_use]
    pub fn sent<T: Takes<M>, M: DeserializeOwned>(&self) -> Vec<(String, M)> {
        self.handled.outbox.iter().filter_map(addressed::<T, M>).collect()
    }

    /// The part of [`sent`](Effects::sent) that expects an answer.
    #[must_use]
    pub fn asked<T: Takes<M>, M: DeserializeOwned>(&self) -> Vec<(String, M)> {
        let asks = self.handled.outbox.iter().filter(|it| it.kind == DeliveryKind::Ask);
        asks.filter_map(addressed::<T, M>).collect()
    }

    /// The publications to topics of this type, with the topics' names.
    #[must_use]
    pub fn published<M: Serialize + DeserializeOwned>(&self, topic: Topic<M>) -> Vec<(String, M)> {
        let prefix = topic.key("");
        let publications = self.handled.outbox.iter().filter_map(|it| {
            let name = it.to.strip_prefix(&prefix[..])?;
            let (_, json) = topics::retention_and_json(&it.body)?;
            Some((text(name), typed(serde_json::from_slice::<M>(&json))))
        });
        publications.collect()
    }

    /// The jobs with this name.
    #[must_use]
    pub fn jobs<J: DeserializeOwned>(&self, name: &str) -> Vec<J> {
        let address = jobs::address(name);
        let named = self.handled.outbox.iter().filter(|it| it.to == address);
        named.map(|it| typed(decode_exactly::<J>(&it.body))).collect()
    }

    /// The started jobs of this declaration, with their inputs.
    #[must_use]
    pub fn started_jobs<I: DeserializeOwned, O>(&self, job: Job<I, O>) -> Vec<(JobId, I)> {
        let address = jobs::address(&jobs::stored_name(job.name()));
        let own = self.handled.outbox.iter().filter(|it| it.to.starts_with(address.as_bytes()));
        let started = own.filter(|it| JobRequest::of(it) != Some(JobRequest::Cancel));
        started.map(|it| (JobId(text(&it.to)), typed(decode_exactly::<I>(&it.body)))).collect()
    }

    /// Whether the handler cancels this job.
    #[must_use]
    pub fn cancels_job(&self, job: &JobId) -> bool {
        self.handled.outbox.contains(&jobs::cancellation(&job.0))
    }

    /// The timers with the message `M`. An entity that ends has none.
    #[must_use]
    pub fn timers<M: DeserializeOwned>(&self) -> Vec<TimerEffect<M>>
    where
        E: Takes<M>,
    {
        let name = <E as Takes<M>>::MESSAGE;
        let timers = self.handled.timers.iter().filter(|it| it.message == name && !self.ends());
        let effects = timers.map(|timer| TimerEffect {
            name: (!timer.name.is_empty()).then(|| text(&timer.name)),
            after: self.until(timer.at),
            repeats: timer.period > 0,
            message: typed(decode_exactly::<M>(&timer.body)),
        });
        effects.collect()
    }

    /// Whether the timer with this name is cancelled, and not set again.
    #[must_use]
    pub fn cancels_timer(&self, name: &str) -> bool {
        self.handled.cancelled_timers.iter().any(|cancelled| cancelled == name)
            && self.handled.timers.iter().all(|timer| timer.name != name)
    }

    /// The subscriptions to topics of this type: the names, and the positions of `subscribe_after`.
    #[must_use]
    pub fn subscribed<M: Serialize + DeserializeOwned>(
        &self,
        topic: Topic<M>,
    ) -> Vec<(String, Option<u64>)> {
        let prefix = topic.key("");
        let subscriptions = self.handled.subscriptions.iter().filter_map(|it| {
            let name = it.topic.strip_prefix(&prefix[..]).filter(|_| !self.ends())?;
            Some((text(name), it.after))
        });
        subscriptions.collect()
    }

    /// Whether the entity unsubscribes from this topic, and does not subscribe again.
    #[must_use]
    pub fn unsubscribes<M: Serialize + DeserializeOwned>(
        &self,
        topic: Topic<M>,
        name: &str,
    ) -> bool {
        let topic = topic.key(name);
        self.handled.unsubscribed.iter().any(|it| it[..] == topic[..])
            && self.handled.subscriptions.iter().all(|it| it.topic[..] != topic[..])
    }

    /// The lines for the log.
    #[must_use]
    pub fn logged(&self) -> Vec<String> {
        self.handled.outbox.iter().filter(|it| it.to == LOG).map(|it| text(&it.body)).collect()
    }

    /// Whether the entity ends now.
    #[must_use]
    pub fn ends(&self) -> bool {
        self.handled.ends
    }

    /// The argument of [`Cx::end_after`](crate::entity::Cx::end_after).
    #[must_use]
    pub fn ends_after(&self) -> Option<Duration> {
        self.handled.end_change.time().map(|at| self.until(at))
    }

    /// Whether an earlier `end_after` is undone.
    #[must_use]
    pub fn cancels_end(&self) -> bool {
        self.handled.end_change == EndChange::Cancel
    }

    fn until(&self, at: WallMillis) -> Duration {
        Duration::from_millis(at.saturating_sub(self.now))
    }
}

impl<E> fmt::Debug for Effects<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Handled { outbox, timers, .. } = &self.handled;
        f.debug_struct("Effects")
            .field("outbox", &Vec::from_iter(outbox.iter().map(|it| (&it.to, &it.message))))
            .field("timers", &Vec::from_iter(timers.iter().map(|it| (&it.name, &it.message))))
            .field("cancelled_timers", &self.handled.cancelled_timers)
            .field("subscriptions", &self.handled.subscriptions)
            .field("unsubscribed", &self.handled.unsubscribed)
            .field("end_change", &self.handled.end_change)
            .field("ends", &self.handled.ends)
            .finish()
    }
}

fn addressed<T: Takes<M>, M: DeserializeOwned>(outgoing: &OutgoingMessage) -> Option<(String, M)> {
    let (entity, name) = names(&outgoing.to)?;
    (entity == T::NAME && outgoing.message == T::MESSAGE)
        .then(|| (name.to_owned(), typed(decode_exactly::<M>(&outgoing.body))))
}

fn typed<T>(decoded: Result<T, impl fmt::Display>) -> T {
    decoded.unwrap_or_else(|why| panic!("an effect is not a {}: {why}", type_name::<T>()))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
