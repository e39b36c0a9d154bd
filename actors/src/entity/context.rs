//! A handler's context: it collects the messages, jobs and timers that commit with the new state.

use super::{
    Answer, Entity, Handle, Job, JobAnswer, JobId, Published, Rows, Table, TableKey, Takes, Topic,
    Unwritable, encode_job_value, encoding, table::TableRun,
};
use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::common::splitmix;
use simpledynamo_data::entity::{
    self, DeliveryKind, EndChange, Handled, HandlerInput, Handling, Interner, NewSubscription,
    OutgoingMessage, RefusalCause, Room, SpanId, Timer, jobs, topics,
};
use simpledynamo_protocol::time::WallMillis;
use std::{
    fmt::Display,
    marker::PhantomData,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};
use xxhash_rust::xxh3::xxh3_64;

/// A handler's context: the entity's name, the time, and methods for tables, messages, jobs and
/// timers.
#[derive(Debug)]
pub struct Cx<E: ?Sized> {
    /// The entity's name, without the type prefix.
    pub key: String,
    /// The handling node's time, in Unix milliseconds. It may go backward between messages, because
    /// the nodes' clocks differ.
    pub now: WallMillis,
    effects: Handled,
    tables: TableRun,
    bodies: Interner,
    /// The state of the random number generator. A read-only handler can draw numbers, too.
    rng: AtomicU64,
    /// Identifies the message, and is the same in all its runs.
    seed: u64,
    /// The first reason to refuse the message.
    refusal: Option<(String, RefusalCause)>,
    room: Room,
    failure: Option<String>,
    is_dry_run_incomplete: bool,
    of: PhantomData<fn(&E)>,
}

/// A log line is cut to this many characters.
const LINE_CHARS_MAX: usize = 1_000;

pub(super) fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

impl<E: Entity> Cx<E> {
    pub(super) fn new(
        &Handling { name, now, span, state, room, failure, is_dry_run_incomplete, .. }: &Handling<
            '_,
        >,
        tables: &TableRun,
    ) -> Cx<E> {
        // A span is random, and the same in all runs of a message. Only raw commands have none.
        let seed = match state {
            Some((_, state)) if span == SpanId::NONE => xxh3_64(state),
            _ => span.0,
        };
        Cx {
            key: name.to_owned(),
            now,
            effects: Handled::default(),
            tables: tables.clone(),
            bodies: Interner::default(),
            rng: AtomicU64::new(seed ^ xxh3_64(name.as_bytes())),
            seed,
            refusal: None,
            room,
            failure: failure.map(str::to_owned),
            is_dry_run_incomplete,
            of: PhantomData,
        }
    }

    pub(super) fn into_effects(self) -> Result<Handled, (String, RefusalCause)> {
        self.refusal.map_or(Ok(self.effects), Err)
    }

    /// Returns this entity's rows in a [`Table`]. A read-only handler may only read them.
    pub fn table<K: TableKey, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
    ) -> Rows<K, V> {
        Rows::open(table, &self.tables)
    }

    /// Sends a message to an entity, which may be this one, after the new state is committed. The
    /// message is handled exactly once, and messages from one entity to another stay in order.
    pub fn send<T: Handle<M> + Takes<M>, M: Serialize>(&mut self, key: &str, message: M) {
        self.post::<T, M>(key, &message, DeliveryKind::Send, "");
    }

    /// Like [`send`](Cx::send), and this entity then gets exactly one [`Answer`]: the reply, or the
    /// reason why the message was not handled.
    pub fn ask<T: Handle<M> + Takes<M>, M: Serialize>(&mut self, key: &str, message: M)
    where
        E: Handle<Answer<T, M>> + Takes<Answer<T, M>>,
    {
        self.post::<T, M>(key, &message, DeliveryKind::Ask, <E as Takes<Answer<T, M>>>::MESSAGE);
    }

    fn post<T: Takes<M>, M: Serialize>(
        &mut self,
        key: &str,
        message: &M,
        kind: DeliveryKind,
        answer: &'static str,
    ) {
        let Some(body) = self.encoded(super::body::<T, M>(message)) else { return };
        let (to, message) = (entity::key(T::NAME, key).to_vec().into(), T::MESSAGE.into());
        let outgoing = OutgoingMessage { to, message, body, kind, ..OutgoingMessage::default() };
        self.effects.outbox.push(OutgoingMessage { answer: answer.into(), ..outgoing });
    }

    pub(super) fn outgoing(&mut self) -> &mut [OutgoingMessage] {
        &mut self.effects.outbox
    }

    pub(super) fn push(&mut self, outgoing: OutgoingMessage) {
        self.effects.outbox.push(outgoing);
    }

    /// Publishes a message to the [`Topic`] with this name, if and only if the new state commits.
    /// One entity's publications to a topic keep their order.
    pub fn publish<M: Serialize + DeserializeOwned>(
        &mut self,
        topic: Topic<M>,
        name: &str,
        message: M,
    ) {
        match topic.encode(&message) {
            Ok(json) => self.effects.outbox.push(topics::publication(
                &topic.key(name),
                topic.retention(),
                &json,
            )),
            Err(Unwritable(why)) => self.fail(format!("a publication cannot be encoded: {why}")),
        }
    }

    /// Subscribes to the [`Topic`] with this name. This entity handles each message that is
    /// published after the new state commits, exactly once and in order, as a [`Published`].
    ///
    /// An existing subscription to the topic keeps its position.
    pub fn subscribe<M: Serialize + DeserializeOwned>(&mut self, topic: Topic<M>, name: &str)
    where
        E: Handle<Published<M>> + Takes<Published<M>>,
    {
        self.add_subscription(&topic.key(name), <E as Takes<Published<M>>>::MESSAGE, None);
    }

    /// Like [`subscribe`](Cx::subscribe), for the messages after a position. With 0, these are all
    /// messages. To move an existing subscription, [`unsubscribe`](Cx::unsubscribe) first.
    pub fn subscribe_after<M: Serialize + DeserializeOwned>(
        &mut self,
        topic: Topic<M>,
        name: &str,
        position: u64,
    ) where
        E: Handle<Published<M>> + Takes<Published<M>>,
    {
        let message = <E as Takes<Published<M>>>::MESSAGE;
        self.add_subscription(&topic.key(name), message, Some(position));
    }

    fn add_subscription(&mut self, topic: &[u8], message: &'static str, after: Option<u64>) {
        let topic = Bytes::copy_from_slice(topic);
        self.effects.subscriptions.push(NewSubscription { topic, message, after });
    }

    /// Ends the subscription to a topic, if there is one. It delivers nothing after this message.
    pub fn unsubscribe<M: Serialize + DeserializeOwned>(&mut self, topic: Topic<M>, name: &str) {
        let topic = Bytes::copy_from_slice(&topic.key(name));
        self.effects.subscriptions.retain(|it| it.topic != topic);
        self.effects.unsubscribed.push(topic);
    }

    /// Logs a line at the level `info`, once, after the new state is committed. A handler may run
    /// several times, so `println!` and the `log` macros would repeat it.
    pub fn log(&mut self, line: impl Display) {
        let body = String::from_iter(line.to_string().chars().take(LINE_CHARS_MAX)).into();
        let (to, message) = (entity::LOG.into(), "Log".into());
        self.effects.outbox.push(OutgoingMessage {
            to,
            message,
            body,
            ..OutgoingMessage::default()
        });
    }

    /// Returns the next random number. All runs of one message get the same numbers. They are
    /// predictable, so they are not suitable for secrets.
    pub fn random(&self) -> u64 {
        let mut state = self.rng.load(Relaxed);
        let number = splitmix::next(&mut state);
        self.rng.store(state, Relaxed);
        number
    }

    /// Returns a [random](Cx::random) number below `end`, or 0 if `end` is 0.
    pub fn random_below(&self, end: u64) -> u64 {
        ((u128::from(self.random()) * u128::from(end)) >> 64) as u64
    }

    /// Starts a job after the new state is committed. It runs at least once, at a node that has its
    /// function. This entity then gets exactly one [`JobAnswer`], unless it ends before.
    pub fn start_job<I: Serialize + DeserializeOwned, O>(
        &mut self,
        job: Job<I, O>,
        input: I,
    ) -> JobId
    where
        E: Handle<JobAnswer<O>> + Takes<JobAnswer<O>>,
    {
        let input = self.encoded(encode_job_value(&input)).unwrap_or_default();
        self.start_encoded_job(job.name(), input, <E as Takes<JobAnswer<O>>>::MESSAGE)
    }

    fn start_encoded_job(&mut self, name: &str, input: Bytes, answer: &'static str) -> JobId {
        let Cx { key, now, seed, .. } = self;
        let position = self.effects.outbox.len();
        // `jobs::sender` expects three numbers after the entity's key.
        let id = JobId::new(name, format_args!("{}/{key}-{now}-{seed:x}-{position}", E::NAME));
        self.effects.outbox.push(jobs::start(&id.0, Some(answer), input));
        id
    }

    /// Cancels a job of this entity: it gets no further try, and a running one is told to end. The
    /// job still answers once, after that try: with its result, or else as cancelled.
    pub fn cancel_job(&mut self, job: &JobId) {
        let owner = jobs::names(job.0.as_bytes()).map(|(_, id)| jobs::sender(id));
        if owner.and_then(|key| entity::names(key.as_bytes())) != Some((E::NAME, &self.key)) {
            return self.fail(format!("the job {job} belongs to another entity"));
        }
        self.effects.outbox.push(jobs::cancellation(&job.0));
    }

    /// Like [`start_job`](Cx::start_job), for a job without a declaration and without an answer.
    ///
    /// Schedules an external side effect, such as an email, after the new state is committed. A
    /// node with a worker for jobs of this name runs it. A job runs at least once, and has the same
    /// id on every try, so that the worker can deduplicate. The name must not contain a slash.
    pub fn job(&mut self, name: &str, job: impl Serialize) {
        let body = encoding::encode_job(name, &job).map_err(Unwritable);
        let Some(body) = self.encoded(body) else { return };
        if name.contains('/') {
            self.fail(format!("\"{name}\" is not a valid job name: it must not contain a slash"));
        }
        self.effects.outbox.push(jobs::start(&jobs::address(name), None, body));
    }

    /// Sets a timer: this entity handles `message` exactly once, after `span`. The timer is stored
    /// with the state, so it survives node failures.
    pub fn after<M: Serialize>(&mut self, span: Duration, message: M)
    where
        E: Handle<M> + Takes<M>,
    {
        let timer = self.timer(span, &message);
        self.effects.timers.extend(timer);
    }

    /// Like [`after`](Cx::after), with a name. The timer replaces any other of that name.
    pub fn set_timer<M: Serialize>(&mut self, name: &str, span: Duration, message: M)
    where
        E: Handle<M> + Takes<M>,
    {
        self.cancel_timer(name);
        let timer = self.timer(span, &message);
        self.effects.timers.extend(timer.map(|it| Timer { name: name.to_owned().into(), ..it }));
    }

    /// Like [`set_timer`](Cx::set_timer), and the timer repeats until it is cancelled. Repetitions
    /// that were missed, for example while the cluster was down, fire as one.
    pub fn repeat_timer<M: Serialize>(&mut self, name: &str, period: Duration, message: M)
    where
        E: Handle<M> + Takes<M>,
    {
        if millis(period) == 0 {
            return self.fail(format!("the timer \"{name}\" needs a period of at least 1 ms"));
        }
        self.set_timer(name, period, message);
        if let Some(timer) = self.effects.timers.last_mut() {
            timer.period = millis(period);
        }
    }

    /// Cancels the timer of this name, if there is one. It does not fire after this message.
    pub fn cancel_timer(&mut self, name: &str) {
        if name.is_empty() || name.starts_with('@') {
            self.fail(format!(
                "\"{name}\" is not a valid timer name: it is empty or starts with @"
            ));
        }
        self.effects.timers.retain(|timer| timer.name != name);
        self.effects.cancelled_timers.push(name.to_owned().into());
    }

    /// Deletes this entity's state, rows, timers and subscriptions when the handler returns. Its
    /// outgoing messages and jobs are still delivered. A later message finds the default state.
    pub fn end(&mut self) {
        self.effects.ends = true;
    }

    /// Lets this entity [`end`](Cx::end) after `span`. Each call replaces the earlier one, so an
    /// entity that calls it for every message expires once it is idle.
    pub fn end_after(&mut self, span: Duration) {
        self.change_end(EndChange::At(self.time_after(span)));
    }

    /// Undoes [`end_after`](Cx::end_after).
    pub fn cancel_end(&mut self) {
        self.change_end(EndChange::Cancel);
    }

    /// Refuses the message: the handler's changes and reply are discarded, and the sender is told
    /// `why`. In an atomic call, no message takes effect.
    pub fn refuse(&mut self, why: impl Display) {
        self.refusal.get_or_insert_with(|| (why.to_string(), RefusalCause::Deliberate));
    }

    /// Refuses the message because this entity is full. A stored message waits without counting a
    /// try, and a client gets `Busy`.
    pub(super) fn postpone(&mut self, why: String) {
        self.refusal.get_or_insert((why, RefusalCause::Full));
    }

    /// The space in the stored record. All zeros unless the message type has a fallback.
    pub(super) fn room(&self) -> Room {
        self.room
    }

    /// In a fallback call, the reason why the first call has failed.
    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Whether the handler must read its rows instead of using a cache, and so stop where its dry
    /// run has stopped.
    pub(super) fn is_dry_run_incomplete(&self) -> bool {
        self.is_dry_run_incomplete
    }

    /// Refuses the message as `IdempotencyKeyReused`. `why` starts with the key.
    pub(super) fn refuse_reused_key(&mut self, why: String) {
        self.refusal.get_or_insert((why, RefusalCause::KeyReused));
    }

    /// Leaves the message to a node with a newer program.
    pub(super) fn decline(&mut self, lacked: &str, why: String) {
        let cause =
            RefusalCause::UnknownName { input: HandlerInput::State, lacked: lacked.to_owned() };
        self.refusal.get_or_insert((why, cause));
    }

    fn change_end(&mut self, change: EndChange) {
        self.effects.end_change = change;
        for timer in &mut self.effects.timers {
            timer.precedes_end = change != EndChange::Cancel;
        }
    }

    fn timer<M: Serialize>(&mut self, span: Duration, message: &M) -> Option<Timer>
    where
        E: Takes<M>,
    {
        let body = self.encoded(super::body::<E, M>(message))?;
        Some(Timer {
            at: self.time_after(span),
            message: E::MESSAGE.into(),
            body,
            ..Timer::default()
        })
    }

    fn time_after(&self, span: Duration) -> WallMillis {
        // `WallMillis::MAX` means "no timer".
        self.now.saturating_add(millis(span)).min(WallMillis::MAX - 1)
    }

    pub(super) fn encoded(&mut self, body: Result<Vec<u8>, Unwritable>) -> Option<Bytes> {
        let fail =
            |Unwritable(why)| self.fail(format!("an outgoing message cannot be encoded: {why}"));
        let body = body.map_err(fail).ok()?;
        Some(self.bodies.share(body.into()))
    }

    fn fail(&mut self, why: String) {
        self.refusal.get_or_insert((why, RefusalCause::Failure));
    }
}
