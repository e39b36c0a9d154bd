//! Payload: a program's own message inside an event.

use crate::{
    entity::message_types::{MessageFormat, MessageTarget, ProgramTypes},
    flow::delivery::short_path,
};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::{
    any::{Any, type_name},
    collections::BTreeMap,
    rc::Rc,
};

pub(super) struct Payload {
    target: MessageTarget,
    format: MessageFormat,
    body: Bytes,
    /// The target's types. There are none if `Entity` is implemented without its macro.
    pub(super) paths: Vec<&'static str>,
    /// The message as each type that has a decoder. `None` if that decoder refuses it.
    values: BTreeMap<&'static str, Option<Rc<dyn Any>>>,
}

impl Payload {
    pub(super) fn new(
        types: &ProgramTypes,
        target: MessageTarget,
        format: MessageFormat,
        body: &[u8],
    ) -> Payload {
        let paths = Vec::from_iter(types.paths.get(&target).into_iter().flatten().copied());
        let values = paths.iter().filter_map(|path| {
            types.decoders.get(path).map(|decoder| (*path, decoder(format, body)))
        });
        let values = values.collect();
        Payload { target, format, body: Bytes::copy_from_slice(body), paths, values }
    }

    /// The name on the wire of a message to a remote actor.
    pub(super) fn call_name(&self) -> Option<&str> {
        let MessageTarget::Call(target) = &self.target else { return None };
        target.rsplit('/').next()
    }

    pub(super) fn type_name(&self) -> Option<&'static str> {
        self.paths.first().copied().map(short_path)
    }

    /// A reply is not a message of its type: an echo would count twice.
    pub(super) fn is<M>(&self) -> bool {
        !matches!(self.target, MessageTarget::Reply(_)) && self.paths.contains(&type_name::<M>())
    }

    pub(super) fn get<M: 'static>(&self) -> Option<&M> {
        if !self.is::<M>() {
            return None;
        }
        let path = type_name::<M>();
        let Some(value) = self.values.get(path) else {
            panic!("the topic of {path} has no decoder: call register_topic() before it is used");
        };
        value.as_ref()?.downcast_ref()
    }

    pub(super) fn decode<M: DeserializeOwned>(&self) -> Option<M> {
        decode_as(&self.paths, self.format, &self.body)
    }
}

/// Decodes a body whose type is one of `paths`.
pub(super) fn decode_as<M: DeserializeOwned>(
    paths: &[&'static str],
    format: MessageFormat,
    body: &[u8],
) -> Option<M> {
    if paths.is_empty() || paths.contains(&type_name::<M>()) { format.decode(body) } else { None }
}
