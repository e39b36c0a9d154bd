//! Message types: the Rust types of a program's encoded messages, by which a test selects events.
//!
//! A type is identified by its path, because a `TypeId` needs the bound `'static`, which the
//! documented signatures of topics and of `decode` lack.

use super::{EntityTypes, MessageType, catch_panic, encoding::decode_exactly};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use simpledynamo_data::entity::{BodyForm, names, topics};
use std::{
    any::{Any, type_name},
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

#[derive(Clone, Copy, Debug)]
pub enum MessageFormat {
    Entity(BodyForm),
    Remote,
}

impl MessageFormat {
    #[must_use]
    pub fn decode<M: DeserializeOwned>(self, body: &[u8]) -> Option<M> {
        match self {
            MessageFormat::Entity(BodyForm::Binary) => decode_exactly(body).ok(),
            // A message without fields needs no body.
            MessageFormat::Entity(BodyForm::Json) => {
                serde_json::from_slice(if body.is_empty() { b"null".as_slice() } else { body }).ok()
            }
            MessageFormat::Remote => {
                let mut input = rmp_serde::Deserializer::from_read_ref(body).with_human_readable();
                M::deserialize(&mut input).ok()
            }
        }
    }
}

pub type MessageDecoder = fn(MessageFormat, &[u8]) -> Option<Rc<dyn Any>>;

fn decode_any<M: DeserializeOwned + 'static>(
    format: MessageFormat,
    body: &[u8],
) -> Option<Rc<dyn Any>> {
    let message: M = catch_panic(|| format.decode(body)).ok()??;
    Some(Rc::new(message))
}

#[derive(Clone, Copy, Debug)]
pub struct RustType {
    path: &'static str,
    decoder: Option<MessageDecoder>,
}

impl RustType {
    #[must_use]
    pub fn of<M: DeserializeOwned + 'static>() -> RustType {
        RustType { path: type_name::<M>(), decoder: Some(decode_any::<M>) }
    }

    #[must_use]
    pub fn without_decoder<M>() -> RustType {
        RustType { path: type_name::<M>(), decoder: None }
    }
}

/// The names on the wire that determine a message's type.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MessageTarget {
    /// `type/Message`.
    Entity(String),
    /// The topic's type.
    Topic(String),
    /// `actor/Message`.
    Call(String),
    /// `actor/Message`.
    Reply(String),
}

impl MessageTarget {
    /// The target of a message to the entity or topic at `key`.
    #[must_use]
    pub fn of_key(key: &[u8], message: &[u8]) -> MessageTarget {
        let (first, rest) = names(key).unwrap_or_default();
        if topics::is_topic(key) {
            MessageTarget::Topic(rest.split('/').next().unwrap_or_default().to_owned())
        } else {
            MessageTarget::Entity(format!("{first}/{}", String::from_utf8_lossy(message)))
        }
    }
}

/// The message types of one simulated cluster.
#[derive(Debug, Default)]
pub struct ProgramTypes {
    /// A target has several types if the nodes run several versions of a program.
    pub paths: BTreeMap<MessageTarget, BTreeSet<&'static str>>,
    pub decoders: BTreeMap<&'static str, MessageDecoder>,
    pub registries: Vec<EntityTypes>,
}

pub type SharedTypes = Rc<RefCell<ProgramTypes>>;

impl ProgramTypes {
    pub fn add(&mut self, target: MessageTarget, RustType { path, decoder }: RustType) {
        self.paths.entry(target).or_default().insert(path);
        self.decoders.extend(decoder.map(|decoder| (path, decoder)));
    }

    pub fn add_entities(&mut self, entities: EntityTypes) {
        if self.registries.contains(&entities) {
            return;
        }
        self.registries.push(entities);
        let handlers = HANDLERS.lock();
        for entity in entities.iter() {
            for message in &entity.messages {
                let target = MessageTarget::Entity(format!("{}/{}", entity.name, message.name));
                let types = handlers.get(&(message.handle as usize));
                for rust_type in types.into_iter().flat_map(BTreeMap::values) {
                    self.add(target.clone(), *rust_type);
                }
            }
        }
    }
}

/// The message types by the address of their handler, because [`MessageType`] cannot get a field.
/// The compiler may merge the equal handlers of several types.
static HANDLERS: Mutex<BTreeMap<usize, BTreeMap<&'static str, RustType>>> =
    Mutex::new(BTreeMap::new());

/// Notes that the handler of `message` takes an `M`.
#[must_use]
pub fn typed<M: DeserializeOwned + 'static>(message: MessageType) -> MessageType {
    let rust_type = RustType::of::<M>();
    HANDLERS.lock().entry(message.handle as usize).or_default().insert(rust_type.path, rust_type);
    message
}

thread_local! {
    static SIMULATED: RefCell<Option<SharedTypes>> = const { RefCell::new(None) };
}

/// Sets the types of the simulation that runs on this thread, and returns the previous ones.
pub fn set_simulated_types(types: Option<SharedTypes>) -> Option<SharedTypes> {
    SIMULATED.replace(types)
}

/// Tells the running simulation a target's type. It does nothing in production.
pub fn declare_type(target: impl FnOnce() -> MessageTarget, rust_type: RustType) {
    // A program may publish while its thread ends.
    let _ = SIMULATED.try_with(|simulated| {
        if let Some(types) = &*simulated.borrow() {
            types.borrow_mut().add(target(), rust_type);
        }
    });
}

/// Declares the types of a remote actor's message and of its reply.
pub fn declare_call(actor: &str, message: &str, [call, reply]: [RustType; 2]) {
    declare_type(|| MessageTarget::Call(format!("{actor}/{message}")), call);
    declare_type(|| MessageTarget::Reply(format!("{actor}/{message}")), reply);
}
