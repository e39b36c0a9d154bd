//! Calls the handler of a message: from the bytes of the state and the message to their types, and back.
//!
//! The coordinator of the entity's key comes here through `actors/data/src/families/entities.rs`, which finds the type
//! and the stored state.

use super::{Cx, Entity, Handle, Look, Takes, catch_panic::guarded, time_limit::bounded};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::entity::{BodyForm, Handled, Handling, HandlingError, MessageType};
use std::marker::PhantomData;

/// An entity with one of its messages. The macro asks it for the message's type: through [`ViaHandle`] where the entity
/// handles the message, else through [`ViaLook`].
#[derive(Debug)]
pub struct Tied<E, M>(PhantomData<fn(E, M)>);

impl<E, M> Tied<E, M> {
    /// The only one.
    pub const NEW: Tied<E, M> = Tied(PhantomData);
}

/// For messages that change the state.
pub trait ViaHandle {
    /// What a node has to know of the message.
    fn message_type(&self) -> MessageType;
}

/// For messages that only look. The compiler finds [`ViaHandle`] first.
pub trait ViaLook {
    /// What a node has to know of the message.
    fn message_type(&self) -> MessageType;
}

impl<E: Handle<M> + Takes<M>, M: DeserializeOwned> ViaHandle for Tied<E, M> {
    fn message_type(&self) -> MessageType {
        MessageType::new(E::MESSAGE, |handling| bounded(E::NAME, handling, handle::<E, M>))
    }
}

impl<E: Look<M> + Takes<M>, M: DeserializeOwned> ViaLook for &Tied<E, M> {
    fn message_type(&self) -> MessageType {
        MessageType::new(E::MESSAGE, |handling| bounded(E::NAME, handling, look::<E, M>))
    }
}

/// The error for a message or a state that cannot be dealt with.
fn refused<E: Entity>(handling: &Handling<'_>, why: impl std::fmt::Display) -> HandlingError {
    HandlingError::Refused(format!("REFUSED {}/{}: {why}", E::NAME, handling.name).into())
}

/// Reads a stored state; none where it has a form that this version of the type does not know.
pub(super) fn read<E: Entity>(stored: Option<(u64, &[u8])>) -> Option<E> {
    match stored {
        None => Some(E::default()),
        Some((version, _)) if version > E::VERSION => None,
        Some((version, bytes)) if version == E::VERSION => postcard::from_bytes(bytes).ok(),
        Some((version, bytes)) => E::from_older(version, bytes),
    }
}

fn state<E: Entity>(handling: &Handling<'_>) -> Result<E, HandlingError> {
    let version = handling.state.map_or(0, |(version, _)| version);
    if version > E::VERSION {
        return Err(HandlingError::Newer);
    }
    read(handling.state.map(|(version, state)| (version, &state[..]))).ok_or_else(|| {
        let why =
            format!("its state of version {version} cannot be read as version {}", E::VERSION);
        refused::<E>(handling, why)
    })
}

/// The state as people read it.
#[must_use]
pub fn shown<E: Entity>(version: u64, state: &[u8]) -> Option<String> {
    let read: E = guarded(|| read(Some((version, state)))).ok()??;
    guarded(|| serde_json::to_string_pretty(&read)).ok()?.ok()
}

fn message<E: Entity, M: DeserializeOwned>(
    handling: &Handling<'_>,
    name: &str,
) -> Result<M, HandlingError> {
    let wrong =
        |why: String| refused::<E>(handling, format!("the message {name} cannot be read: {why}"));
    match handling.form {
        BodyForm::Binary => {
            postcard::from_bytes(handling.body).map_err(|error| wrong(error.to_string()))
        }
        BodyForm::Json => {
            // A message without fields needs no body.
            let body = if handling.body.is_empty() { b"null" } else { handling.body };
            serde_json::from_slice(body).map_err(|error| wrong(error.to_string()))
        }
    }
}

fn written<E: Entity>(
    handling: &Handling<'_>,
    what: &impl Serialize,
    form: BodyForm,
) -> Result<Vec<u8>, HandlingError> {
    let wrong = |why: String| {
        refused::<E>(handling, format!("what the handler gives cannot be written: {why}"))
    };
    match form {
        BodyForm::Binary => postcard::to_stdvec(what).map_err(|error| wrong(error.to_string())),
        BodyForm::Json => serde_json::to_vec(what).map_err(|error| wrong(error.to_string())),
    }
}

fn handle<E: Handle<M> + Takes<M>, M: DeserializeOwned>(
    handling: &Handling<'_>,
) -> Result<Handled, HandlingError> {
    let mut state: E = state(handling)?;
    let message = message::<E, M>(handling, E::MESSAGE)?;
    let mut cx = Cx::new(handling.name, handling.now);
    let reply = guarded(|| state.handle(message, &mut cx))
        .map_err(|panic| refused::<E>(handling, format!("{} panicked: {panic}", E::MESSAGE)))?;
    if let Some(why) = cx.unwritten {
        return Err(refused::<E>(
            handling,
            format!("a message that it sends cannot be written: {why}"),
        ));
    }
    Ok(Handled {
        state: Some(written::<E>(handling, &state, BodyForm::Binary)?),
        reply: written::<E>(handling, &reply, handling.form)?,
        letters: cx.letters,
        timers: cx.timers,
    })
}

fn look<E: Look<M> + Takes<M>, M: DeserializeOwned>(
    handling: &Handling<'_>,
) -> Result<Handled, HandlingError> {
    let state: E = state(handling)?;
    let message = message::<E, M>(handling, E::MESSAGE)?;
    let cx = Cx::new(handling.name, handling.now);
    let reply = guarded(|| state.look(message, &cx))
        .map_err(|panic| refused::<E>(handling, format!("{} panicked: {panic}", E::MESSAGE)))?;
    Ok(Handled { reply: written::<E>(handling, &reply, handling.form)?, ..Handled::default() })
}
