//! Actor events: the messages that the actors of a simulated cluster handle.
//!
//! A [`Pattern`] selects events. A test can crash a node at one ([`World::crash_before`],
//! [`World::crash_after`]), [hold](World::hold) its message, [wait](Sim::until_event) for it, and
//! [assert an order](Sim::assert_order). This module also exports the common message types.

mod diagram;
mod event;
mod observer;
mod pattern;
mod payload;
mod types;

#[doc(inline)]
pub use crate::messages::{
    Completed, EnterPhase, Forget, Heard, Install, Liveness, LivenessChanged, Progress,
    Reconnected, Resend, Restarted, Retire, RingChanged, RoleChange, StartPass, TimedOut, Wake,
    WasDisconnected,
};
pub use event::{ActorEvent, ActorName, Crashed, EntityMessage, TopicMessage};
pub(super) use observer::EventLog;
pub use pattern::{Pattern, any, on};
#[doc(no_inline)]
pub use simpledynamo_protocol::message::{
    Accept, Accepted, Answer, Prepare, Promise, Query, Request, State,
};
pub(super) use types::PayloadFilter;

use super::{Failure, Id, Sim, World};
use crate::entity::{
    Topic,
    message_types::{MessageTarget, RustType, SharedTypes},
};
use observer::{CrashRule, HoldRule, Moment};
use pattern::Matcher;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::entity::SpanId;
use simpledynamo_protocol::ring::NodeId;
use std::{collections::BTreeMap, time::Duration};

/// The simulated time for which [`Sim::until_event`] waits. It covers a pass of anti-entropy.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Identifies the messages that [`World::hold`] holds back.
#[derive(Clone, Copy, Debug)]
pub struct Hold(usize);

impl World {
    /// Starts to record events, which does not change the run. A call that injects a fault at an
    /// event, or waits for one, also starts the recording.
    pub fn record_events(&mut self) {
        self.event_log.borrow_mut().is_on = true;
    }

    /// Makes a topic's message type known before its first message, and lets
    /// [filters](Pattern::filter) read its later messages.
    pub fn register_topic<M: Serialize + DeserializeOwned + 'static>(&mut self, topic: Topic<M>) {
        let target = MessageTarget::of_key(&topic.key(""), b"");
        self.program_types().borrow_mut().add(target, RustType::of::<M>());
    }

    /// Sets the function that returns the node and the name of the remote actor that sent a span.
    #[doc(hidden)]
    pub fn set_actor_lookup(
        &mut self,
        lookup: impl Fn(SpanId) -> Option<(NodeId, String)> + 'static,
    ) {
        self.event_log.borrow_mut().actor_lookup =
            Box::new(move |span| lookup(span).map(|(node, actor)| ActorName { node, actor }));
    }

    pub(super) fn program_types(&self) -> SharedTypes {
        self.event_log.borrow().types.clone()
    }

    /// Returns the recorded events that match, oldest first.
    ///
    /// # Panics
    /// If events are not being recorded, or the pattern names an unknown node, or a type that can
    /// never match. In [strict mode](Sim::strict), also if it names an unregistered entity type.
    #[must_use]
    #[track_caller]
    pub fn events(&self, pattern: Pattern) -> Vec<ActorEvent> {
        self.assert_recording();
        if let Some(error) = self.type_error(&pattern) {
            panic!("{error}");
        }
        let mut matcher = self.matcher(&pattern);
        self.event_log.borrow().events.iter().filter(|it| matcher.accepts(it)).cloned().collect()
    }

    /// Crashes `node` just before an actor, of any node, handles the next matching message. The run
    /// fails if that never happens.
    ///
    /// # Panics
    /// If `node` or a node in the pattern is unknown.
    #[track_caller]
    pub fn crash_before(&mut self, node: impl Id, pattern: Pattern) {
        self.crash_at(node, Moment::Before, &pattern);
    }

    /// Crashes `node` when an actor, of any node, has handled the next matching message. The run
    /// fails if that never happens.
    ///
    /// The handler's messages to other nodes still leave. A replica has handled a `Prepare` or an
    /// `Accept` when it answers, which is after the sync of its disk.
    ///
    /// # Panics
    /// If `node` or a node in the pattern is unknown.
    #[track_caller]
    pub fn crash_after(&mut self, node: impl Id, pattern: Pattern) {
        self.crash_at(node, Moment::After, &pattern);
    }

    #[track_caller]
    fn crash_at(&mut self, node: impl Id, moment: Moment, pattern: &Pattern) {
        let node = self.checked_id(node);
        let matcher = self.matcher(pattern);
        let when = if moment == Moment::Before { "before" } else { "after" };
        let what = format!("{node} did not crash {when} {pattern}");
        let fired = self.planned.require(what, pattern.clone());
        self.record_events();
        self.event_log.borrow_mut().crashes.push(CrashRule { node, moment, matcher, fired });
    }

    /// Holds all matching messages at their receivers, until [`World::release`] or
    /// [`Sim::heal_and_settle`]. Other messages overtake them. The run fails if none matches.
    ///
    /// A message to an entity or a topic waits at its sender instead, so its pattern must name no
    /// node. The messages that are guaranteed to follow it wait behind it.
    ///
    /// # Panics
    /// If the pattern names an unknown node.
    #[track_caller]
    pub fn hold(&mut self, pattern: Pattern) -> Hold {
        let matcher = self.matcher(&pattern);
        let fired = self.planned.require(format!("no {pattern} was held"), pattern);
        self.record_events();
        let holds = &mut self.event_log.borrow_mut().holds;
        holds.push(Some(HoldRule { matcher, fired, held: Vec::new(), decisions: BTreeMap::new() }));
        Hold(holds.len() - 1)
    }

    /// Ends a hold, and delivers its messages in their order. Messages whose receiver has crashed
    /// meanwhile are lost.
    pub fn release(&mut self, Hold(index): Hold) {
        let rule = self.event_log.borrow_mut().holds.get_mut(index).and_then(Option::take);
        rule.into_iter().for_each(HoldRule::release);
    }

    fn matcher(&self, pattern: &Pattern) -> Matcher {
        for node in pattern.nodes() {
            self.checked_id(node);
        }
        Matcher::new(pattern.clone())
    }

    /// Explains why no message can have the pattern's types.
    fn type_error(&self, pattern: &Pattern) -> Option<String> {
        let log = self.event_log.borrow();
        let known = log.types.borrow();
        // Custom actors declare no types, so only their events reveal them.
        let has_only_custom_actors = self.config.beside.is_some() && known.paths.is_empty();
        if has_only_custom_actors {
            return None;
        }
        if self.is_strict()
            && let Some(name) = pattern.actors.iter().find_map(|it| self.unknown_entity_type(it))
        {
            let why = format!("the entity type {name:?} is not registered");
            return Some(format!("the pattern `{pattern}` can never match: {why}"));
        }
        if pattern.paths.iter().copied().all(types::is_built_in)
            || log.events.iter().any(|event| pattern.has_type(event))
        {
            return None;
        }
        let why = types::check(&known, &pattern.paths).err()?;
        Some(format!("the pattern `{pattern}` can never match: {why}"))
    }

    fn unknown_entity_type<'a>(&self, actor: &'a str) -> Option<&'a str> {
        let (name, _) = actor.split_once('/')?;
        let log = self.event_log.borrow();
        // The name of a topic has a slash too, and that of a custom actor may have one.
        let is_known = name == "@topic"
            || self.config.entities.find(name).or(self.new_types.find(name)).is_some()
            || log.events.iter().any(|it| it.from.actor == actor || it.to.actor == actor);
        (!is_known).then_some(name)
    }

    fn assert_recording(&self) {
        let is_on = self.event_log.borrow().is_on;
        assert!(is_on, "no events were recorded: call record_events() before they happen");
    }

    /// Draws the events that concern the patterns. The result is empty without a recording.
    pub(super) fn draw_events(&self, patterns: &[Pattern]) -> String {
        let log = self.event_log.borrow();
        let nodes = Vec::from_iter(self.nodes.keys().copied());
        let errors = patterns.iter().filter_map(|pattern| self.type_error(pattern));
        let mut text = String::from_iter(errors.map(|error| error + "\n"));
        if log.is_on {
            text += &diagram::draw(&nodes, &log.events, patterns);
        }
        text
    }
}

impl Sim {
    /// Lets the cluster run until an actor takes the next matching message, and returns that event.
    /// The other ready actors also run, but no further time passes.
    ///
    /// # Errors
    /// No event matches within a simulated minute, or the run has failed.
    pub fn until_event(&mut self, pattern: Pattern) -> Result<ActorEvent, Failure> {
        self.record_events();
        let mut matcher = self.matcher(&pattern);
        let mut seen = self.event_log.borrow().events.len();
        let mut found = None;
        self.run(WAIT_MAX, |world| {
            let events = &world.event_log.borrow().events;
            found = events.iter().skip(seen).find(|event| matcher.accepts(event)).cloned();
            seen = events.len();
            found.is_some()
        })?;
        found.ok_or_else(|| {
            self.failure_at(&format!("no {pattern} within {WAIT_MAX:?}"), &[pattern])
        })
    }

    /// Checks that matching events have happened in this order. Other events may lie between them.
    ///
    /// # Errors
    /// An event is missing or out of order.
    ///
    /// # Panics
    /// If events are not being recorded, or a pattern names an unknown node.
    pub fn assert_order(&self, order: impl IntoIterator<Item = Pattern>) -> Result<(), Failure> {
        self.assert_recording();
        let order = Vec::from_iter(order);
        let log = self.event_log.borrow();
        let mut events = log.events.iter();
        let mut after = String::new();
        for (number, pattern) in (1..).zip(&order) {
            let mut matcher = self.matcher(pattern);
            let Some(event) = events.find(|event| matcher.accepts(event)) else {
                let what = format!("event {number} of the order is missing: no {pattern}{after}");
                return Err(self.failure_at(&what, &order));
            };
            after = format!(" after {event}");
        }
        Ok(())
    }
}
