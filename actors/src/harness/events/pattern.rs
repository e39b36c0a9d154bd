//! Event patterns: select events by message, sender, receiver, key and request.

use super::{ActorEvent, ActorName};
use crate::flow::delivery::short_name;
use simpledynamo_protocol::{
    record::{Key, dedup::OpId},
    ring::NodeId,
};
use std::{any::type_name, fmt, rc::Rc};

type Condition = Rc<dyn Fn(&ActorEvent) -> bool>;

/// Selects events. Start with [`on`] or [`any`]; each method adds a condition.
#[derive(Clone)]
#[must_use]
pub struct Pattern {
    text: String,
    /// The paths of the types that a message must have.
    pub(super) paths: Vec<&'static str>,
    type_tests: Vec<fn(&ActorEvent) -> bool>,
    conditions: Vec<Condition>,
    nodes: Vec<NodeId>,
    /// The names of the selected senders and receivers, without their nodes.
    pub(super) actors: Vec<String>,
    nth: Option<u64>,
}

/// Matches the messages of type `M`: one of the store, or one that an entity, a remote actor or a
/// topic takes. `Accept` includes `AcceptIf`.
pub fn on<M: 'static>() -> Pattern {
    Pattern { text: short_name::<M>().to_owned(), ..any() }.of_type::<M>()
}

/// Matches all messages.
pub fn any() -> Pattern {
    let text = "message".to_owned();
    Pattern {
        text,
        paths: Vec::new(),
        type_tests: Vec::new(),
        conditions: Vec::new(),
        nodes: Vec::new(),
        actors: Vec::new(),
        nth: None,
    }
}

impl Pattern {
    /// Selects the sender: a node (`"5554"`), an actor (`"router"`), or both (`"5554/router"`).
    pub fn from(self, sender: impl fmt::Display) -> Pattern {
        self.endpoint("from", &sender.to_string(), |event| &event.from)
    }

    /// Selects the receiver, in the forms of [`Pattern::from`].
    pub fn to(self, receiver: impl fmt::Display) -> Pattern {
        self.endpoint("to", &receiver.to_string(), |event| &event.to)
    }

    /// Selects the messages about a key.
    pub fn key(self, key: &str) -> Pattern {
        let wanted = Some(Key::from(key));
        self.and(&format!("about {key:?}"), move |event| event.key == wanted)
    }

    /// Selects the messages that serve a request.
    pub fn request(self, id: OpId) -> Pattern {
        self.and(&format!("of request {id}"), move |event| event.requests.contains(&id))
    }

    /// Selects messages by their [name](ActorEvent::name), or by their name in `remote_actor!`.
    pub fn named(self, name: &'static str) -> Pattern {
        self.and(&format!("named {name}"), move |event| event.has_name(name))
    }

    /// Selects the messages of type `M` for which `test` is true.
    pub fn filter<M: 'static>(self, test: impl Fn(&M) -> bool + 'static) -> Pattern {
        self.of_type::<M>()
            .and("that passes the filter", move |event| event.message().is_some_and(&test))
    }

    /// Selects only the `n`th match, counting from 1.
    ///
    /// # Panics
    /// If `n` is 0.
    pub fn nth(self, n: u64) -> Pattern {
        assert!(n > 0, "matches count from 1");
        Pattern { text: format!("{} (match {n})", self.text), nth: Some(n), ..self }
    }

    fn of_type<M: 'static>(mut self) -> Pattern {
        if !self.paths.contains(&type_name::<M>()) {
            self.paths.push(type_name::<M>());
            self.type_tests.push(ActorEvent::is::<M>);
        }
        self
    }

    pub(super) fn has_type(&self, event: &ActorEvent) -> bool {
        self.type_tests.iter().all(|test| test(event))
    }

    fn endpoint(mut self, word: &str, text: &str, of: fn(&ActorEvent) -> &ActorName) -> Pattern {
        let (first, rest) = text.split_once('/').map_or((text, None), |it| (it.0, Some(it.1)));
        let node = first.parse::<NodeId>().ok();
        let actor = if node.is_some() { rest } else { Some(text) }.map(str::to_owned);
        self.nodes.extend(node);
        self.actors.extend(actor.clone());
        self.and(&format!("{word} {text}"), move |event| {
            node.is_none_or(|node| node == of(event).node)
                && actor.as_ref().is_none_or(|actor| *actor == of(event).actor)
        })
    }

    fn and(mut self, text: &str, condition: impl Fn(&ActorEvent) -> bool + 'static) -> Pattern {
        self.text = format!("{} {text}", self.text);
        self.conditions.push(Rc::new(condition));
        self
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().copied()
    }

    /// Ignores [`Pattern::nth`].
    pub(super) fn matches(&self, event: &ActorEvent) -> bool {
        self.has_type(event) && self.conditions.iter().all(|condition| condition(event))
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// A pattern with the count of its matches.
pub(super) struct Matcher {
    pattern: Pattern,
    count: u64,
}

impl Matcher {
    pub(super) fn new(pattern: Pattern) -> Matcher {
        Matcher { pattern, count: 0 }
    }

    pub(super) fn names_node(&self) -> bool {
        !self.pattern.nodes.is_empty()
    }

    pub(super) fn accepts(&mut self, event: &ActorEvent) -> bool {
        let matches = self.pattern.matches(event);
        self.count += u64::from(matches);
        matches && self.pattern.nth.is_none_or(|nth| nth == self.count)
    }
}
