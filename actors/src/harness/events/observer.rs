//! Event log: turns the nodes' flow records and deliveries into events, and injects faults at them.

use super::{
    Accept, ActorEvent, ActorName, Crashed, EntityMessage, Prepare, TopicMessage, pattern::Matcher,
    payload::Payload,
};
use crate::{
    entity::message_types::{MessageFormat, MessageTarget, SharedTypes},
    flow::{
        Actor, Delivery, Endpoint, Event, Record, RecordId, RequestIndex,
        delivery::{Observer, Release, set_observer},
    },
    harness::{node::SimNode, planned_faults::Fired, wire::Wire},
};
use simpledynamo_data::entity::{
    SpanId, names,
    observer::{MessageObserver, ObservedMessage, set_message_observer},
    topics::is_topic,
};
use simpledynamo_protocol::{
    checker::entity_trace::HandlerRun,
    command::Command,
    record::{Key, dedup::OpId},
    ring::NodeId,
};
use std::{
    any::Any,
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};
use tokio::sync::oneshot;

/// This many events take a few hundred megabytes.
const EVENTS_MAX: usize = 500_000;
/// Bounds the wait for a crashing node to become idle.
const FLUSH_POLLS_MAX: usize = 1_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Moment {
    Before,
    After,
    /// The message has matched, and this replica has yet to answer it.
    AtAnswer {
        replica: NodeId,
        cause: RecordId,
    },
    /// The message is being handled. The node takes no further messages, and crashes once it has
    /// written its output to the network.
    WhenIdle,
}

pub(super) struct CrashRule {
    pub(super) node: NodeId,
    pub(super) moment: Moment,
    pub(super) matcher: Matcher,
    pub(super) fired: Fired,
}

pub(super) struct HoldRule {
    pub(super) matcher: Matcher,
    pub(super) fired: Fired,
    pub(super) held: Vec<oneshot::Sender<()>>,
    /// Whether each message to an entity or a topic is held. `nth` must not count its later tries.
    pub(super) decisions: BTreeMap<SpanId, bool>,
}

impl HoldRule {
    /// The node that will handle the message is not known yet, so a pattern cannot name one.
    fn holds_at_sender(&mut self, span: SpanId, event: &ActorEvent) -> bool {
        if self.matcher.names_node() {
            false
        } else if span == SpanId::NONE {
            self.matcher.accepts(event)
        } else {
            *self.decisions.entry(span).or_insert_with(|| self.matcher.accepts(event))
        }
    }

    fn add(&mut self) -> Release {
        let (sender, release) = oneshot::channel();
        self.fired.set();
        self.held.push(sender);
        release
    }

    pub(super) fn release(self) {
        for message in self.held {
            // An error means that the receiver's node has crashed.
            let _ = message.send(());
        }
    }
}

pub(in crate::harness) struct EventLog {
    pub(super) is_on: bool,
    pub(super) events: Vec<ActorEvent>,
    pub(super) crashes: Vec<CrashRule>,
    /// A released hold leaves `None`, so that the indexes stay valid.
    pub(super) holds: Vec<Option<HoldRule>>,
    pub(in crate::harness) error: Option<String>,
    pub(in crate::harness) has_stopped_timers: bool,
    pub(super) types: SharedTypes,
    wire: Rc<RefCell<Wire>>,
    /// The node that is being polled.
    running: Option<NodeId>,
    /// The nodes whose crash has an event, and whose tasks are not yet dropped.
    noted: BTreeSet<NodeId>,
    requests: RequestIndex,
    /// The keys of the requests, for messages that carry only a request id.
    keys: BTreeMap<OpId, Key>,
    /// The entity that has sent each message.
    senders: BTreeMap<SpanId, ActorName>,
    /// Returns the remote actor that has sent a message.
    pub(super) actor_lookup: Box<dyn Fn(SpanId) -> Option<ActorName>>,
}

impl EventLog {
    pub(in crate::harness) fn new(wire: Rc<RefCell<Wire>>) -> EventLog {
        EventLog {
            is_on: false,
            has_stopped_timers: false,
            events: Vec::new(),
            crashes: Vec::new(),
            holds: Vec::new(),
            error: None,
            types: SharedTypes::default(),
            wire,
            running: None,
            noted: BTreeSet::new(),
            requests: RequestIndex::default(),
            keys: BTreeMap::new(),
            senders: BTreeMap::new(),
            actor_lookup: Box::new(|_| None),
        }
    }

    /// Runs the node's ready tasks under observation. Returns whether there were any.
    pub(in crate::harness) fn poll(log: &Rc<RefCell<EventLog>>, node: &mut SimNode) -> bool {
        // A restart may have given the node another version of the program.
        log.borrow().types.borrow_mut().add_entities(node.settings.entities);
        if !log.borrow().is_on && !log.borrow().has_stopped_timers {
            return node.poll();
        }
        log.borrow_mut().running = Some(node.id());
        set_observer(Some(Rc::new(SharedLog(log.clone()))));
        set_message_observer(Some(Rc::new(SharedLog(log.clone()))));
        let progressed = node.poll();
        for _ in 0..FLUSH_POLLS_MAX {
            if !(log.borrow().is_ending(node.id()) && node.poll()) {
                break;
            }
        }
        set_observer(None);
        set_message_observer(None);
        let mut log = log.borrow_mut();
        log.running = None;
        log.crash_if(|rule| rule.moment == Moment::WhenIdle);
        progressed
    }

    pub(in crate::harness) fn end_faults(&mut self) {
        self.crashes.clear();
        self.holds.iter_mut().filter_map(Option::take).for_each(HoldRule::release);
    }

    pub(in crate::harness) fn note_crash(&mut self, node: NodeId) {
        // A crash at an event is noted when it fires, before the node's tasks are dropped.
        if self.is_on && !self.noted.remove(&node) {
            let delivery = Delivery {
                record: Record { kind: "Crashed", ..Record::BLANK },
                sender: "node",
                receiver: "node",
                key: None,
                message: Rc::new(Crashed),
                can_hold: false,
            };
            let event = self.event(node, delivery);
            self.events.push(event);
        }
    }

    /// A handler has no effects before its commit, so a crash here equals one before its run.
    pub(in crate::harness) fn note_handler(
        &mut self,
        type_name: &str,
        name: &str,
        run: &HandlerRun,
    ) {
        let Some(node) = self.running else { return };
        let entity = ActorName { node, actor: format!("{type_name}/{name}") };
        let message = ObservedMessage {
            from: None,
            to: run.key.to_vec().into(),
            name: run.message.into(),
            body: run.body.clone(),
            form: run.form,
            span: run.span,
        };
        self.note_message(&message);
        let spans = run.caused.iter().map(|it| it.span).filter(|span| *span != SpanId::NONE);
        self.senders.extend(spans.map(|span| (span, entity.clone())));
    }

    fn note_message(&mut self, message: &ObservedMessage) {
        if let Some(event) = self.program_event(message) {
            self.handle(event, RecordId::NONE, false);
        }
    }

    /// `None` for a message that no handler takes, such as a job, and at a crashed node.
    fn program_event(&mut self, observed: &ObservedMessage) -> Option<ActorEvent> {
        let node = self.running.filter(|node| !self.has_crashed(*node))?;
        let ObservedMessage { from, to, name, body, form, span } = observed;
        let shared = self.types.clone();
        let types = shared.borrow();
        let target = MessageTarget::of_key(to, name);
        let payload = Payload::new(&types, target, MessageFormat::Entity(*form), body);
        let kind;
        let message: Rc<dyn Any> = if is_topic(to) {
            kind = payload.type_name().unwrap_or("Publish");
            Rc::new(TopicMessage)
        } else {
            let (type_name, _) = names(to)?;
            kind = types.registries.iter().find_map(|it| it.find(type_name)?.message(name))?.name;
            Rc::new(EntityMessage { body: body.clone(), form: *form, paths: payload.paths.clone() })
        };
        let sender = self.senders.get(span).cloned().or_else(|| (self.actor_lookup)(*span));
        let sender = sender.unwrap_or_else(|| {
            let actor = from.as_deref().unwrap_or(b"client");
            ActorName { node, actor: String::from_utf8_lossy(actor).into_owned() }
        });
        if from.is_some() && *span != SpanId::NONE {
            self.senders.insert(*span, sender.clone());
        }
        let from = Endpoint { node: sender.node, ..Endpoint::NONE };
        let key = Key::from(&to[..]);
        let receiver = String::from_utf8_lossy(to);
        let delivery = Delivery {
            record: Record { kind, from, ..Record::BLANK },
            sender: &sender.actor,
            receiver: &receiver,
            key: Some(&key),
            message,
            can_hold: false,
        };
        let mut event = self.event(node, delivery);
        event.payload = Some(Rc::new(payload));
        Some(event)
    }

    /// Returns the oldest rule that holds one of the messages. Every rule counts every message.
    fn hold_at_sender(&mut self, messages: &[ObservedMessage]) -> Option<&mut HoldRule> {
        let events = messages.iter().filter_map(|it| Some((it.span, self.program_event(it)?)));
        let events = Vec::from_iter(events);
        let mut oldest = None;
        for rule in self.holds.iter_mut().flatten() {
            let held = events.iter().filter(|(span, event)| rule.holds_at_sender(*span, event));
            if held.count() > 0 {
                rule.fired.set();
                oldest = oldest.or(Some(rule));
            }
        }
        oldest
    }

    fn event(&mut self, node: NodeId, delivery: Delivery<'_>) -> ActorEvent {
        let requests = self.requests.requests_of(&delivery.record).to_vec();
        let at = Duration::from_micros(self.wire.borrow().now());
        let mut event = ActorEvent::new(at, node, delivery, &self.types.borrow());
        match &event.key {
            Some(key) => self.keys.extend(requests.iter().map(|id| (*id, key.clone()))),
            None => event.key = requests.first().and_then(|id| self.keys.get(id)).cloned(),
        }
        event.requests = requests;
        event
    }

    fn deliver(&mut self, delivery: Delivery<'_>) -> Option<Release> {
        let node = self.running?;
        let Delivery { can_hold, record: Record { cause, .. }, .. } = delivery;
        if self.has_crashed(node) || (self.is_ending(node) && can_hold) {
            return Some(lost());
        }
        let event = self.event(node, delivery);
        self.handle(event, cause, can_hold)
    }

    /// Injects the faults at an event, and records it unless they prevent it.
    fn handle(&mut self, event: ActorEvent, cause: RecordId, can_hold: bool) -> Option<Release> {
        let node = event.to.node;
        if let Some(release) = self.hold(&event, can_hold) {
            return Some(release);
        }
        self.crash_if(|rule| rule.moment == Moment::Before && rule.matcher.accepts(&event));
        if self.has_crashed(node) {
            return Some(lost());
        }
        for rule in &mut self.crashes {
            if rule.moment == Moment::After && rule.matcher.accepts(&event) {
                let is_stored = event.is::<Accept>() || event.is::<Prepare>();
                rule.moment = if is_stored {
                    Moment::AtAnswer { replica: node, cause }
                } else {
                    Moment::WhenIdle
                };
            }
        }
        self.events.push(event);
        if self.events.len() > EVENTS_MAX {
            self.error = Some(format!("more than {EVENTS_MAX} events: start the recording later"));
        }
        None
    }

    fn hold(&mut self, event: &ActorEvent, can_hold: bool) -> Option<Release> {
        let waits_at_sender = event.is::<EntityMessage>() || event.is::<TopicMessage>();
        let rules = self.holds.iter_mut().flatten();
        let rules = rules.filter(|rule| !waits_at_sender || rule.matcher.names_node());
        // Every rule counts the message, and the oldest one holds it.
        let matching = rules.filter_map(|rule| rule.matcher.accepts(event).then_some(rule));
        let rule = matching.reduce(|oldest, _| oldest)?;
        if !can_hold {
            let why = if waits_at_sender {
                "waits at its sender, and cannot be held by a pattern that names a node"
            } else {
                "is a call, and cannot be held"
            };
            self.error = Some(format!("this message {why}: {event}"));
            return None;
        }
        Some(rule.add())
    }

    fn is_ending(&self, node: NodeId) -> bool {
        self.crashes.iter().any(|rule| rule.node == node && rule.moment == Moment::WhenIdle)
    }

    fn has_crashed(&self, node: NodeId) -> bool {
        self.wire.borrow().crashed.contains(&node)
    }

    /// A rule whose node is already down ends without firing.
    fn crash_if(&mut self, is_due: impl FnMut(&mut CrashRule) -> bool) {
        for rule in Vec::from_iter(self.crashes.extract_if(.., is_due)) {
            let had_crashed = self.has_crashed(rule.node);
            self.wire.borrow_mut().disconnect(rule.node);
            if !had_crashed && self.has_crashed(rule.node) {
                rule.fired.set();
                self.note_crash(rule.node);
                self.noted.insert(rule.node);
            }
        }
    }
}

/// The release of a message whose receiver has crashed.
fn lost() -> Release {
    oneshot::channel().1
}

impl Observer for SharedLog {
    fn recorded(&self, id: RecordId, record: &Record) {
        let mut log = self.0.borrow_mut();
        // One index serves all nodes, so it already has the message's send record.
        if record.event == Event::Receive {
            return;
        }
        log.requests.add(id, record);
        if record.from.actor == Actor::Replica {
            let answered = Moment::AtAnswer { replica: id.node, cause: record.cause };
            for rule in log.crashes.iter_mut().filter(|rule| rule.moment == answered) {
                rule.moment = Moment::WhenIdle;
            }
        }
    }

    fn delivering(&self, delivery: Delivery<'_>) -> Option<Release> {
        self.0.borrow_mut().deliver(delivery)
    }

    fn submitting(&self, command: &Command) -> Option<Release> {
        self.0.borrow_mut().hold_at_sender(&ObservedMessage::of_command(command)).map(HoldRule::add)
    }
}

/// The traits and `RefCell` belong to other packages, so the implementations need a newtype.
struct SharedLog(Rc<RefCell<EventLog>>);

impl MessageObserver for SharedLog {
    fn is_held(&self, message: &ObservedMessage) -> bool {
        self.0.borrow_mut().hold_at_sender(std::slice::from_ref(message)).is_some()
    }

    fn has_stopped_timers(&self) -> bool {
        self.0.borrow().has_stopped_timers
    }

    fn published(&self, message: &ObservedMessage) {
        self.0.borrow_mut().note_message(message);
    }
}
