//! The commands that add a dead letter, and that return one to its sender.

use super::{
    arity_error,
    delivery::shortened,
    handling::{exceeded_limit, load, span_of_write, store},
    typed_jobs::answer_exhausted,
};
use crate::{
    commands::{
        execution::{CommandResult, Execution, Stop},
        hashes::{read_hash, write_hash},
    },
    common::{args::SYNTAX, number::integer},
    entity::{
        DEAD_LETTERS, DeadLetter, DeliveryKind, DeliveryOutcome, DeliveryReport, NOT_RETRYABLE,
        SpanId, jobs,
    },
    frame::Frame,
    types::entity::{DeliveryState, OutgoingMessage, StoredEntity, Timer},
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

pub(super) fn bury_job(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, lease, reason] = args else { return Err(arity_error(args).into()) };
    let lease = integer(lease).and_then(|at| u64::try_from(at).ok()).ok_or(SYNTAX)?;
    let (name, id) = jobs::names(key).ok_or(SYNTAX)?;
    let job = load(exec, key)?;
    let Some(timer) = job.timers.first().filter(|timer| lease == 0 || timer.at == lease) else {
        return Ok(Frame::Int(0));
    };
    let DeliveryState { span, parent, .. } = timer.delivery;
    let mut letter = DeadLetter {
        kind: DeliveryKind::Job,
        from: key.slice_ref(jobs::sender(id).as_bytes()),
        to: key.clone(),
        message: key.slice_ref(name.as_bytes()),
        body: Some(job.state.clone()),
        reason: shortened(&String::from_utf8_lossy(reason)),
        tries: job.version,
        at: exec.wall(),
        span: if span == SpanId::NONE { span_of_write(exec, key)? } else { span },
        parent,
        timer: Bytes::new(),
        period: 0,
    };
    if !timer.message.is_empty() {
        let database = usize::try_from(timer.period).ok().and_then(Database::new).ok_or(SYNTAX)?;
        exec.within(database, |exec| {
            answer_exhausted(exec, &letter.from, key, &letter.reason, letter.tries)
        })?;
        // A retry would contradict the answer.
        letter.forbid_retry();
    }
    bury(exec, &letter)?;
    exec.put(key, None)?;
    Ok(DeliveryReport { outcome: DeliveryOutcome::Dead, letter }.into_frame())
}

pub(super) fn retry(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, letters, id] = args else { return Err(arity_error(args).into()) };
    let Some(packed) = read_hash(exec, letters)?.get(id)? else { return Ok(Frame::Int(0)) };
    let letter = DeadLetter::read(packed).ok_or("ERR the dead letter cannot be decoded")?;
    let is_answered = letter.kind == DeliveryKind::Ask || letter.payload().is_some();
    let DeadLetter { kind, from, to, message, body, span, parent, timer, period, .. } = letter;
    let final_error = |why: &str| Stop::from(format!("{NOT_RETRYABLE}: {why}"));
    let body = body.ok_or_else(|| {
        final_error(if is_answered {
            "its sender was told that it failed"
        } else {
            "it was too large to keep"
        })
    })?;
    let (at, delivery) = (exec.wall(), DeliveryState { span, parent, failures: 0 });
    write_hash(exec, letters, 1, |hash| hash.remove(id))?;
    if kind == DeliveryKind::Job {
        store(exec, &to, StoredEntity::job(at, body, delivery))?;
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
            sender.timers.push(Timer { at, message, body, name: timer, period, delivery });
        } else {
            let to = to.slice_ref(Database::of(&to).1);
            let outgoing = OutgoingMessage { to, message, body, kind, ..Default::default() };
            sender.outbox.push_back(OutgoingMessage { delivery, answer: timer, ..outgoing });
        }
        super::handling::choose_encoding(&mut sender);
        match exceeded_limit(&sender, exec.value_bytes_max()) {
            Some(why) => Err(format!("ERR the sender cannot take the message back: {why}").into()),
            None => store(exec, from, sender).map(|()| Frame::Int(1)),
        }
    })
}
