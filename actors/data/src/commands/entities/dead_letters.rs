//! The commands that add a dead letter, and that return one to its sender.

use super::{
    arity_error,
    handling::{load, store},
    jobs,
    limits::exceeded_limit,
};
use crate::{
    commands::{
        execution::{CommandResult, Execution, Stop},
        hashes::{read_hash, write_hash},
    },
    entity::{DEAD_LETTERS, DeadLetter, DeadLetterPayload, DeliveryKind, NOT_RETRYABLE},
    frame::Frame,
    types::entity::{DeliveryState, OutgoingMessage, Timer},
    value::database::Database,
};
use bytes::Bytes;
use std::rc::Rc;

/// More than a hash adds to the size of a dead letter: its field and their encoding.
const ELEMENT_OVERHEAD_BYTES: usize = 64;

pub(super) fn bury(exec: &mut Execution, letter: &DeadLetter) -> Result<(), Stop> {
    let mut packed = letter.pack();
    if packed.len() + ELEMENT_OVERHEAD_BYTES > exec.value_bytes_max() {
        let reason = format!("{}; the message is too large to keep", letter.reason);
        packed = DeadLetter { reason, ..letter.clone() }.without_payload().pack();
    }
    let (id, packed) = (Bytes::from(letter.id()), Bytes::from_owner(packed));
    exec.within(Database::ZERO, |exec| {
        write_hash(exec, DEAD_LETTERS.as_bytes(), 1, |hash| hash.insert(&id, &packed)).map(drop)
    })
}

pub(super) fn retry(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, letters, id] = args else { return Err(arity_error(args).into()) };
    let Some(packed) = read_hash(exec, letters)?.get(id)? else { return Ok(Frame::Int(0)) };
    let letter = DeadLetter::read(packed).ok_or("ERR the dead letter cannot be decoded")?;
    let DeadLetter { kind, from, to, message, span, parent, answer, timer, period, .. } = letter;
    let final_error = |why: &str| Stop::from(format!("{NOT_RETRYABLE}: {why}"));
    let body = match letter.payload {
        DeadLetterPayload::Retryable(body) => body,
        DeadLetterPayload::TooLarge if kind != DeliveryKind::Ask => {
            return Err(final_error("it was too large to keep"));
        }
        DeadLetterPayload::ForDisplay(_) | DeadLetterPayload::TooLarge => {
            return Err(final_error("its sender was told that it failed"));
        }
    };
    let (at, delivery) = (exec.wall(), DeliveryState { span, parent, failures: 0 });
    write_hash(exec, letters, 1, |hash| hash.remove(id))?;
    if kind == DeliveryKind::Job {
        jobs::create(exec, &to, body, None, delivery)?;
        return Ok(Frame::Int(1));
    }
    let (database, from) = Database::of(&from);
    exec.within(database, |exec| {
        let mut sender = Rc::unwrap_or_clone(load(exec, from)?);
        if kind == DeliveryKind::Timer {
            if sender.has_ended {
                return Err(final_error("its entity has ended"));
            }
            if !timer.is_empty() && sender.timers.iter().any(|other| other.name == timer) {
                return Err(final_error("another timer has taken its name"));
            }
            let timer = Timer { at, message, body, name: timer, period, ..Timer::default() };
            sender.set_timer(Timer { delivery, ..timer });
        } else {
            let to = to.slice_ref(Database::of(&to).1);
            let outgoing = OutgoingMessage { to, message, body, kind, ..Default::default() };
            sender.outbox.push_back(OutgoingMessage { delivery, answer, ..outgoing });
        }
        match exceeded_limit(&sender, exec.value_bytes_max()) {
            Some(why) => Err(format!("ERR the sender cannot take the message back: {why}").into()),
            None => store(exec, from, sender).map(|()| Frame::Int(1)),
        }
    })
}
