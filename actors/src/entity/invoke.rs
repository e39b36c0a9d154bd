//! Handler invocation: decodes the state and the message, calls the handler, and encodes the
//! results.
//!
//! The key's coordinator calls this through the entity commands of the data package, which look up
//! the type and the stored state.

use super::{
    Cx, Entity, Handle, Look, Takes,
    catch_panic::catch_panic,
    encoding::{
        self, DecodeError, Reencode, check_decoding, decode_with, decode_without, no_reencode,
        reencode,
    },
    supervision::supervise,
    table::TableRun,
};
use crate::common::log_limit::LogLimiter;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::entity::{
    BodyForm, Handled, Handler, HandlerInput, HandlerRefusal, Handling, HandlingError, MessageType,
    RefusalCause, Waiter,
};
use std::{cell::RefCell, marker::PhantomData, rc::Rc, sync::LazyLock};

/// An entity type paired with a message type. The `entity!` macro calls its methods through
/// references, so that the first trait whose bounds hold is selected (autoref specialization).
#[derive(Debug)]
pub struct Tied<E, M>(PhantomData<fn(E, M)>);

impl<E, M> Tied<E, M> {
    pub const NEW: Tied<E, M> = Tied(PhantomData);
}

/// Selected for messages that may change the state.
pub trait ViaHandle {
    fn message_type(&self) -> MessageType;
}

/// Selected for read-only messages.
pub trait ViaLook {
    fn message_type(&self) -> MessageType;
}

/// Selected if there is no handler, and then causes a readable compile error.
pub trait ViaNothing<E, M> {
    fn message_type(&self) -> MessageType
    where
        E: Handle<M> + Takes<M>,
        M: DeserializeOwned,
    {
        ViaHandle::message_type(&&&Tied::<E, M>::NEW)
    }
}

impl<E: Handle<M> + Takes<M>, M: DeserializeOwned> ViaHandle for &&Tied<E, M> {
    fn message_type(&self) -> MessageType {
        let known = MessageType::new(E::MESSAGE, |it| invoke(E::NAME, it, handle::<E, M>));
        MessageType { show_reply: show::<E::Reply>, ..known }
    }
}

impl<E: Look<M> + Takes<M>, M: DeserializeOwned> ViaLook for &Tied<E, M> {
    fn message_type(&self) -> MessageType {
        let known = MessageType::new(E::MESSAGE, |it| invoke(E::NAME, it, look::<E, M>));
        MessageType { show_reply: show::<E::Reply>, ..known }
    }
}

impl<E, M> ViaNothing<E, M> for Tied<E, M> {}

type Show = fn(&[u8], BodyForm) -> Option<String>;

/// Selected for a message that implements `Serialize`.
pub trait ShowViaSerialize<M> {
    fn show_body(&self) -> Show;
    fn reencode(&self) -> Reencode<M>;
}

/// Selected for a message that only other programs send.
pub trait ShowViaNothing<M> {
    fn show_body(&self) -> Show {
        |_, _| None
    }

    fn reencode(&self) -> Reencode<M> {
        no_reencode
    }
}

impl<E, M: Serialize + DeserializeOwned> ShowViaSerialize<M> for &Tied<E, M> {
    fn show_body(&self) -> Show {
        show::<M>
    }

    fn reencode(&self) -> Reencode<M> {
        reencode
    }
}

impl<E, M> ShowViaNothing<M> for Tied<E, M> {}

fn show<T: Serialize + DeserializeOwned>(bytes: &[u8], form: BodyForm) -> Option<String> {
    match form {
        BodyForm::Json => String::from_utf8(bytes.to_vec()).ok(),
        BodyForm::Binary => {
            catch_panic(|| serde_json::to_string(&decode_with::<T>(bytes, reencode).ok()?).ok())
                .ok()?
        }
    }
}

/// Is called with the type name, the input and the result of each execution without a time limit.
pub type ExecutionObserver =
    Rc<dyn Fn(&'static str, &Handling<'_>, &Result<Handled, HandlingError>)>;

thread_local! {
    static OBSERVER: RefCell<Option<ExecutionObserver>> = const { RefCell::new(None) };
}

/// Sets this thread's observer, and returns the previous one. The simulator uses it.
pub fn observe_executions(observer: Option<ExecutionObserver>) -> Option<ExecutionObserver> {
    OBSERVER.replace(observer)
}

fn invoke(
    type_name: &'static str,
    handling: &Handling<'_>,
    handler: Handler,
) -> Result<Handled, HandlingError> {
    if handling.waiter != Waiter::Unlimited {
        return supervise(type_name, handling, handler).inspect_err(log_fault);
    }
    let result = handler(handling);
    if let Some(observer) = OBSERVER.with_borrow(Clone::clone) {
        observer(type_name, handling, &result);
    }
    result
}

/// The caller gets the same text, but a web route seldom shows it to the operator.
fn log_fault(error: &HandlingError) {
    static LOG: LazyLock<LogLimiter> = LazyLock::new(|| LogLimiter::of(8));
    if let HandlingError::Refused(refusal) = error
        && refusal.is_fault_of_program()
    {
        LOG.warn(|| refusal.error.shortened());
    }
}

fn refused<E: Entity>(handling: &Handling<'_>, why: impl std::fmt::Display) -> HandlingError {
    refused_for::<E>(handling, (why.to_string(), RefusalCause::Failure))
}

fn undecodable<E: Entity>(
    handling: &Handling<'_>,
    input: HandlerInput,
    error: &DecodeError,
) -> HandlingError {
    refused_for::<E>(handling, (error.to_string(), error.cause(input)))
}

/// Decodes a stored state.
pub(super) fn read<E: Entity>(stored: Option<(u64, &[u8])>) -> Result<E, DecodeError> {
    let Some((version, bytes)) = stored else { return Ok(E::default()) };
    let failure =
        || format!("its state of version {version} cannot be read as version {}", E::VERSION);
    if version != E::VERSION {
        let migrated = (version < E::VERSION).then(|| E::from_older(version, bytes)).flatten();
        return migrated.ok_or_else(|| DecodeError::new(failure()));
    }
    decode_with(bytes, reencode).map_err(|why| {
        let advice = "undo the edit of the type, or raise its version and add a migration";
        let is_newer = matches!(why.cause(HandlerInput::State), RefusalCause::UnknownName { .. });
        let rollback = if is_newer { "; after a rollback, start the newer program" } else { "" };
        DecodeError { text: format!("{}: {why}; {advice}{rollback}", failure()), ..why }
    })
}

fn state<E: Entity>(handling: &Handling<'_>) -> Result<E, HandlingError> {
    let version = handling.state.map_or(0, |(version, _)| version);
    if version > E::VERSION {
        return Err(HandlingError::Newer);
    }
    read(handling.state.map(|(version, state)| (version, &state[..])))
        .map_err(|why| undecodable::<E>(handling, HandlerInput::State, &why))
}

/// Formats a stored state as JSON, for display.
#[must_use]
pub fn shown<E: Entity>(version: u64, state: &[u8]) -> Option<String> {
    let read: E = catch_panic(|| read(Some((version, state))).ok()).ok()??;
    catch_panic(|| serde_json::to_string_pretty(&read)).ok()?.ok()
}

fn message<E: Takes<M>, M: DeserializeOwned>(handling: &Handling<'_>) -> Result<M, HandlingError> {
    let wrong = |why: DecodeError| {
        let text = format!("the message {} cannot be decoded: {why}", E::MESSAGE);
        undecodable::<E>(handling, HandlerInput::Message, &DecodeError { text, ..why })
    };
    match handling.form {
        BodyForm::Binary => decode_with(handling.body, E::REENCODE).map_err(wrong),
        BodyForm::Json => {
            // A message without fields needs no body.
            let body = if handling.body.is_empty() { b"null" } else { handling.body };
            encoding::read_json_with(body, E::REENCODE).map_err(wrong)
        }
    }
}

fn unencodable<E: Entity>(handling: &Handling<'_>, what: &str, why: &str) -> HandlingError {
    refused::<E>(handling, format!("its {what} cannot be encoded: {why}"))
}

fn encoded_reply<E: Entity, R: Serialize + DeserializeOwned>(
    handling: &Handling<'_>,
    reply: &R,
) -> Result<Vec<u8>, HandlingError> {
    let bytes = match handling.form {
        // A client that sends no schema expects its reply to be read by position.
        BodyForm::Binary if encoding::has_schema(handling.body) => {
            encoding::encode_with_defaults(reply, check_decoding::<R>, decode_without::<R>)
        }
        BodyForm::Binary => encoding::encode(reply, check_decoding::<R>)
            .and_then(|bytes| encoding::unchanged(bytes, reply, decode_without::<R>)),
        BodyForm::Json => serde_json::to_vec(reply).map_err(|error| error.to_string()),
    };
    bytes.map_err(|why| unencodable::<E>(handling, "reply", &why))
}

/// The reason for a refusal if a handler returns an error that none of its reads has caused.
pub(super) const FOREIGN_ERROR: &str = "its handler has returned `Unloaded` without a read";
pub(super) const LOOK_WRITES: &str = "a `Look` cannot change a table: implement `Handle` instead";

/// Runs all of the user's code for one message: `Default`, the migration and serde's traits, too.
fn run<E: Takes<M>, M: DeserializeOwned>(
    handling: &Handling<'_>,
    work: impl FnOnce(E, M, &TableRun) -> Result<Handled, HandlingError>,
) -> Result<Handled, HandlingError> {
    let tables = TableRun::new(handling.rows);
    let result = catch_panic(|| work(state(handling)?, message::<E, M>(handling)?, &tables));
    let rows = tables.finish().map_err(HandlingError::NeedsRows)?;
    let rows = rows.map_err(|refusal| refused_for::<E>(handling, refusal))?;
    let panicked = |panic| (format!("{} {panic}", E::MESSAGE), RefusalCause::Panic);
    let handled = result.map_err(|panic| refused_for::<E>(handling, panicked(panic)))??;
    if handled.state.is_none() && rows.has_writes() {
        return Err(refused::<E>(handling, LOOK_WRITES));
    }
    Ok(Handled { rows, ..handled })
}

fn refused_for<E: Entity>(
    handling: &Handling<'_>,
    (why, cause): (String, RefusalCause),
) -> HandlingError {
    HandlingError::Refused(HandlerRefusal::new(E::NAME, handling.name, why, cause))
}

fn handle<E: Handle<M> + Takes<M>, M: DeserializeOwned>(
    handling: &Handling<'_>,
) -> Result<Handled, HandlingError> {
    run(handling, |mut state: E, message: M, tables| {
        let mut cx = Cx::new(handling, tables);
        let reply = state.try_handle(message, &mut cx);
        let reply = reply.map_err(|_| refused::<E>(handling, FOREIGN_ERROR))?;
        let effects = cx.into_effects().map_err(|refusal| refused_for::<E>(handling, refusal))?;
        let state = if E::HAS_FIXED_LAYOUT {
            encoding::encode_fixed(&state)
        } else {
            encoding::encode_state(&state, handling.state.map(|(_, old)| &old[..]))
        };
        Ok(Handled {
            state: Some(state.map_err(|why| unencodable::<E>(handling, "state", &why))?),
            reply: encoded_reply::<E, _>(handling, &reply)?,
            ..effects
        })
    })
}

fn look<E: Look<M> + Takes<M>, M: DeserializeOwned>(
    handling: &Handling<'_>,
) -> Result<Handled, HandlingError> {
    run(handling, |state: E, message: M, tables| {
        let reply = state.try_look(message, &Cx::new(handling, tables));
        let reply = reply.map_err(|_| refused::<E>(handling, FOREIGN_ERROR))?;
        Ok(Handled { reply: encoded_reply::<E, _>(handling, &reply)?, ..Handled::default() })
    })
}
