//! Register model: one key as a [`Model`]. It runs the same [`apply`] as the replicas.

use super::search::{Model, Produces};
use crate::{
    command::{Command, Condition, Context, Expiry, Reply, apply},
    record::{Datum, Value},
};
use simpledynamo_data::{entity::EntityTypes, value::CollectionType};

#[derive(Clone, Copy, Debug)]
pub struct Register {
    pub value_bytes_max: usize,
    /// The known entity types. The model runs their real handlers as its specification.
    pub entities: EntityTypes,
}

/// A command, and its reply if the client received one.
#[derive(Clone, Debug, PartialEq)]
pub struct ObservedOp {
    pub command: Command,
    pub reply: Option<Reply>,
}

/// A key's value and, for a collection, its type. `None` if the key does not exist.
pub type KeyContents = Option<(Value, Option<CollectionType>)>;

fn string(value: Value) -> KeyContents {
    Some((value, None))
}

impl Model for Register {
    type Op = ObservedOp;
    type State = KeyContents;

    fn initial(&self) -> Self::State {
        None
    }

    fn step(&self, state: &Self::State, op: &ObservedOp) -> Option<Self::State> {
        let current = state.as_ref().map(|(value, kind)| {
            let (value, expires_at) = (value.clone(), None);
            match *kind {
                Some(kind) => Datum::Packed { kind, value, expires_at },
                None => Datum::Live { value, expires_at },
            }
        });
        // `depends_on_clock` has excluded all commands that use the time.
        let context = Context { entities: self.entities, ..Context::new(0, self.value_bytes_max) };
        let applied = apply(&op.command, current.as_ref(), context);
        if op.reply.as_ref().is_some_and(|reply| *reply != applied.reply) {
            return None;
        }
        match applied.next {
            Some(Datum::Packed { kind, value, .. }) => Some(Some((value, Some(kind)))),
            Some(next) => Some(next.value().cloned().and_then(string)),
            None => Some(state.clone()),
        }
    }

    fn is_pure(&self, op: &ObservedOp) -> bool {
        let Some(reply) = &op.reply else { return op.command.is_read() };
        match (&op.command, reply) {
            (command, _) if command.is_read() => true,
            (_, Reply::Error(_)) => true,
            (Command::Set { condition, get: false, .. }, Reply::Nil) => {
                *condition != Condition::Always
            }
            (Command::Del | Command::DelIfEq(_), Reply::Int(0)) => true,
            (Command::GetDel, Reply::Nil) => true,
            _ => false,
        }
    }

    fn needs(&self, op: &ObservedOp) -> Option<Self::State> {
        match (&op.command, op.reply.as_ref()?) {
            (Command::Get | Command::GetDel | Command::GetEx(_), Reply::Bulk(value))
            | (Command::Set { get: true, .. }, Reply::Bulk(value)) => Some(string(value.clone())),
            (Command::Get | Command::GetDel | Command::GetEx(_), Reply::Nil)
            | (Command::Set { get: true, .. }, Reply::Nil)
            | (Command::Set { condition: Condition::IfAbsent, get: false, .. }, Reply::Ok)
            | (Command::Exists | Command::Del, Reply::Int(0)) => Some(None),
            (Command::Set { condition: Condition::IfEquals(old), get: false, .. }, Reply::Ok)
            | (Command::DelIfEq(old), Reply::Int(1)) => Some(string(old.clone())),
            // A previous value of zero is ambiguous: the key may also have been absent.
            (Command::IncrBy(by), Reply::Int(sum)) => {
                sum.checked_sub(*by).filter(|old| *old != 0).map(|old| string(text(old)))
            }
            _ => None,
        }
    }

    fn is_blind(&self, op: &ObservedOp) -> bool {
        matches!(
            (&op.command, &op.reply),
            (Command::Set { condition: Condition::Always, get: false, .. }, None | Some(Reply::Ok))
                | (Command::Del | Command::GetDel, None)
        )
    }

    fn produces(&self, op: &ObservedOp) -> Produces<Self::State> {
        if self.is_pure(op) {
            return Produces::Nothing;
        }
        match (&op.command, &op.reply) {
            (Command::Set { value, .. }, _) => Produces::One(string(value.clone())),
            (Command::GetDel | Command::Del | Command::DelIfEq(_), _) => Produces::One(None),
            (Command::IncrBy(_), Some(Reply::Int(sum))) => Produces::One(string(text(*sum))),
            _ => Produces::Some,
        }
    }

    fn may_produce(&self, op: &ObservedOp, state: &Self::State) -> bool {
        let Some((value, _)) = state else { return matches!(op.command, Command::Call(_)) };
        match (&op.command, &op.reply) {
            (Command::Append(end), Some(Reply::Int(length))) => {
                value.ends_with(end) && usize::try_from(*length).is_ok_and(|n| n == value.len())
            }
            (Command::Append(end), None) => value.ends_with(end),
            (Command::IncrBy(_), None) => {
                std::str::from_utf8(value).is_ok_and(|text| text.parse::<i64>().is_ok())
            }
            _ => true,
        }
    }

    fn bytes(&self, state: &Self::State) -> usize {
        state.as_ref().map_or(0, |(value, _)| value.len())
    }
}

fn text(number: i64) -> Value {
    number.to_string().as_str().into()
}

impl Register {
    /// Returns `op` without its reply, or `None` if `op` is read-only and would constrain nothing.
    pub(super) fn forget_reply(&self, op: &ObservedOp) -> Option<ObservedOp> {
        (!self.is_pure(op)).then(|| ObservedOp { command: op.command.clone(), reply: None })
    }
}

/// Whether a command's effect depends on the coordinator's clock, which a history does not record.
pub(super) fn depends_on_clock(command: &Command) -> bool {
    match command {
        Command::Set { expiry: Expiry::At(_), .. }
        | Command::GetEx(Expiry::At(_))
        | Command::ExpireAt { .. }
        | Command::Ttl(_)
        | Command::Step(_) => true,
        Command::Call(call) => !call.is_deterministic(),
        Command::Get
        | Command::Set { .. }
        | Command::GetDel
        | Command::GetEx(_)
        | Command::Del
        | Command::DelIfEq(_)
        | Command::Exists
        | Command::IncrBy(_)
        | Command::IncrByFloat(_)
        | Command::Append(_)
        | Command::StrLen
        | Command::GetRange { .. }
        | Command::SetRange { .. }
        | Command::Persist
        | Command::Type
        | Command::Rewrite => false,
    }
}
