//! Handler invocation: decodes the state and the message, calls the handler, and encodes the
//! results.
//!
//! The key's coordinator calls this through the entity commands of the data package, which look up
//! the type and the stored state.

use super::{
    Cx, Entity, Handle, Look, Takes, catch_panic::catch_panic, time_limit::with_time_limit,
};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::entity::{BodyForm, Handled, Handling, HandlingError, MessageType};
use std::marker::PhantomData;

/// An entity type paired with a message type. The `entity!` macro calls `message_type` on it, which
/// resolves to [`ViaHandle`] if the entity implements `Handle`, and to [`ViaLook`] otherwise
/// (autoref specialization).
#[derive(Debug)]
pub struct Tied<E, M>(PhantomData<fn(E, M)>);

impl<E, M> Tied<E, M> {
    pub const NEW: Tied<E, M> = Tied(PhantomData);
}

/// Selected for messages that may change the state.
pub trait ViaHandle {
    fn message_type(&self) -> MessageType;
}

/// Selected for read-only messages, because method resolution tries [`ViaHandle`] first.
pub trait ViaLook {
    fn message_type(&self) -> MessageType;
}

impl<E: Handle<M> + Takes<M>, M: DeserializeOwned> ViaHandle for Tied<E, M> {
    fn message_type(&self) -> MessageType {
        MessageType::new(E::MESSAGE, |handling| with_time_limit(E::NAME, handling, handle::<E, M>))
    }
}

impl<E: Look<M> + Takes<M>, M: DeserializeOwned> ViaLook for &Tied<E, M> {
    fn message_type(&self) -> MessageType {
        MessageType::new(E::MESSAGE, |handling| with_time_limit(E::NAME, handling, look::<E, M>))
    }
}

fn refused<E: Entity>(handling: &Handling<'_>, why: impl std::fmt::Display) -> HandlingError {
    HandlingError::Refused(format!("REFUSED {}/{}: {why}", E::NAME, handling.name).into())
}

/// Decodes a stored state. `None` if this version of the type cannot read it.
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

/// Formats a stored state as JSON, for display.
#[must_use]
pub fn shown<E: Entity>(version: u64, state: &[u8]) -> Option<String> {
    let read: E = catch_panic(|| read(Some((version, state)))).ok()??;
    catch_panic(|| serde_json::to_string_pretty(&read)).ok()?.ok()
}

fn message<E: Entity, M: DeserializeOwned>(
    handling: &Handling<'_>,
    name: &str,
) -> Result<M, HandlingError> {
    let wrong = |why: String| {
        refused::<E>(handling, format!("the message {name} cannot be decoded: {why}"))
    };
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
        refused::<E>(handling, format!("the handler's result cannot be encoded: {why}"))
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
    let reply = catch_panic(|| state.handle(message, &mut cx))
        .map_err(|panic| refused::<E>(handling, format!("{} panicked: {panic}", E::MESSAGE)))?;
    if let Some(why) = cx.encode_error {
        return Err(refused::<E>(
            handling,
            format!("an outgoing message cannot be encoded: {why}"),
        ));
    }
    Ok(Handled {
        state: Some(written::<E>(handling, &state, BodyForm::Binary)?),
        reply: written::<E>(handling, &reply, handling.form)?,
        outbox: cx.outgoing,
        timers: cx.timers,
    })
}

fn look<E: Look<M> + Takes<M>, M: DeserializeOwned>(
    handling: &Handling<'_>,
) -> Result<Handled, HandlingError> {
    let state: E = state(handling)?;
    let message = message::<E, M>(handling, E::MESSAGE)?;
    let cx = Cx::new(handling.name, handling.now);
    let reply = catch_panic(|| state.look(message, &cx))
        .map_err(|panic| refused::<E>(handling, format!("{} panicked: {panic}", E::MESSAGE)))?;
    Ok(Handled { reply: written::<E>(handling, &reply, handling.form)?, ..Handled::default() })
}
