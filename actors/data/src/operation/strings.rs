//! String and expiry operations: the commands that have a dedicated [`Command`] variant.
//!
//! An expired value counts as absent. If the command then writes nothing, the result is a
//! tombstone.
//!
//! Semantics, replies and error texts follow Redis 7 and 8 (`t_string.c`, `expire.c`), including
//! their quirks. Unlike in Redis, a command that would change nothing (an empty `APPEND`, or
//! `EXPIREAT` with the current expiry) is not a write. The front end checks the size of a `SET`
//! value.

use super::{Applied, Command, Condition, Context, ExpireIf, Expiry, Reply, TtlUnit};
use crate::{
    common::{long_double::LongDouble, number},
    value::{CollectionType, Datum, Value, WallMillis, root::PagedRoot},
};
use std::sync::Arc;

/// The error for a command on a key of another data type.
pub(crate) const WRONG_TYPE: &str =
    "WRONGTYPE Operation against a key holding the wrong kind of value";
/// The error for a command that would replace an entity with another data type.
pub(crate) const HOLDS_ENTITY: &str =
    "WRONGTYPE the key holds an entity, which this command would destroy: delete it first";
const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub(crate) const OVERFLOW: &str = "ERR increment or decrement would overflow";
const NOT_A_FLOAT: &str = "ERR value is not a valid float";
pub(crate) const NOT_FINITE: &str = "ERR increment would produce NaN or Infinity";
/// The error for an oversized string. Clients compare the text, so it keeps Redis's setting name.
pub(crate) const TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";

/// Applies a string or expiry operation to a key that holds no transaction locks or outcomes.
pub(crate) fn apply(command: &Command, current: Option<&Datum>, context: Context) -> Applied {
    let expired = current.is_some_and(|datum| datum.expired(context.wall));
    let live = match current.filter(|_| !expired) {
        Some(Datum::Live { value, expires_at }) => {
            Some(Live { kind: None, value, root: None, expires_at: *expires_at })
        }
        Some(Datum::Packed { kind, value, expires_at }) => {
            Some(Live { kind: Some(*kind), value, root: None, expires_at: *expires_at })
        }
        Some(Datum::Paged { kind, root, expires_at }) => {
            let value = &root.header;
            Some(Live { kind: *kind, value, root: Some(root), expires_at: *expires_at })
        }
        Some(Datum::Tombstone { .. } | Datum::Locked(_)) | None => None,
    };
    let is_text = live.is_none_or(|live| live.kind.is_none() && live.root.is_none());
    let mut applied = if is_text || takes_any_type(command) {
        let is_entity = live.is_some_and(|live| live.kind == Some(CollectionType::Entity));
        match dispatch(command, live, context) {
            Applied { next: Some(_), .. }
                if is_entity && matches!(command, Command::Set { .. }) =>
            {
                failed(HOLDS_ENTITY)
            }
            applied => applied,
        }
    } else {
        failed(WRONG_TYPE)
    };
    if expired && applied.next.is_none() {
        applied.next = Some(Datum::Tombstone { at: context.wall });
    }
    applied
}

/// Whether the command also works on collections.
pub(crate) fn takes_any_type(command: &Command) -> bool {
    match command {
        Command::Set { condition, get, .. } => !get && !matches!(condition, Condition::IfEquals(_)),
        Command::Del
        | Command::Exists
        | Command::ExpireAt { .. }
        | Command::Persist
        | Command::Ttl(_)
        | Command::Type
        | Command::Rewrite => true,
        _ => false,
    }
}

/// A value that has not expired.
#[derive(Clone, Copy)]
struct Live<'a> {
    /// `None` for a string.
    kind: Option<CollectionType>,
    value: &'a Value,
    /// The root of a paged value.
    root: Option<&'a Arc<PagedRoot>>,
    expires_at: Option<WallMillis>,
}

impl Live<'_> {
    /// Returns the same value with another expiry.
    fn until(self, expires_at: Option<WallMillis>) -> Datum {
        match (self.kind, self.root) {
            (None, None) => Datum::Live { value: self.value.clone(), expires_at },
            (Some(kind), None) => Datum::Packed { kind, value: self.value.clone(), expires_at },
            (kind, Some(root)) => Datum::Paged { kind, root: Arc::clone(root), expires_at },
        }
    }
}

fn dispatch(command: &Command, live: Option<Live<'_>>, context: Context) -> Applied {
    let wall = context.wall;
    match command {
        Command::Get => unchanged(bulk(live)),
        Command::Set { value, condition, expiry, get } => {
            set(live, value, condition, *expiry, *get, wall)
        }
        Command::GetDel => delete_if(live.is_some(), bulk(live), Reply::Nil, wall),
        Command::GetEx(expiry) => get_and_expire(live, *expiry, wall),
        Command::Del => delete_if(live.is_some(), Reply::Int(1), Reply::Int(0), wall),
        Command::DelIfEq(value) => {
            let equal = live.is_some_and(|live| live.value == value);
            delete_if(equal, Reply::Int(1), Reply::Int(0), wall)
        }
        Command::Exists => unchanged(Reply::Int(i64::from(live.is_some()))),
        Command::IncrBy(by) => increment(live, *by),
        Command::IncrByFloat(by) => increment_float(live, by, context),
        Command::StrLen => unchanged(length(live.map_or(0, |live| live.value.len()))),
        Command::GetRange { start, end } => get_range(live, *start, *end),
        Command::ExpireAt { at, only } => expire_at(live, *at, *only, wall),
        Command::Persist => persist(live),
        Command::Ttl(unit) => unchanged(Reply::Int(time_to_live(live, *unit, wall))),
        Command::Type => {
            let kind = live.map(|live| live.kind.map_or("string", CollectionType::name));
            unchanged(Reply::Status(kind.unwrap_or("none").to_owned()))
        }
        Command::Rewrite => {
            let next =
                live.map_or(Datum::Tombstone { at: wall }, |live| live.until(live.expires_at));
            Applied { next: Some(next), reply: Reply::Ok }
        }
        // `dispatch::apply` handles these.
        Command::Append(_) | Command::SetRange { .. } | Command::Call(_) | Command::Step(_) => {
            failed(WRONG_TYPE)
        }
    }
}

fn set(
    live: Option<Live<'_>>,
    value: &Value,
    condition: &Condition,
    expiry: Expiry,
    get: bool,
    wall: WallMillis,
) -> Applied {
    let holds = match condition {
        Condition::Always => true,
        Condition::IfAbsent => live.is_none(),
        Condition::IfPresent => live.is_some(),
        Condition::IfEquals(expected) => live.is_some_and(|live| live.value == expected),
    };
    let reply = match (get, holds) {
        (true, _) => bulk(live),
        (false, true) => Reply::Ok,
        (false, false) => Reply::Nil,
    };
    if !holds {
        return unchanged(reply);
    }
    let expires_at = match expiry {
        Expiry::Keep => live.and_then(|live| live.expires_at),
        Expiry::Clear => None,
        Expiry::At(at) if at <= wall => {
            return delete_if(live.is_some(), reply.clone(), reply, wall);
        }
        Expiry::At(at) => Some(at),
    };
    written(value.clone(), expires_at, reply)
}

fn get_and_expire(live: Option<Live<'_>>, expiry: Expiry, wall: WallMillis) -> Applied {
    let reply = bulk(live);
    let Some(live) = live else { return unchanged(reply) };
    match expiry {
        Expiry::Keep => unchanged(reply),
        Expiry::Clear => expire(live, None, reply, wall),
        Expiry::At(at) => expire(live, Some(at), reply, wall),
    }
}

fn expire_at(live: Option<Live<'_>>, at: WallMillis, only: ExpireIf, wall: WallMillis) -> Applied {
    let Some(live) = live else { return unchanged(Reply::Int(0)) };
    let holds = only.allows(live.expires_at, at);
    if holds { expire(live, Some(at), Reply::Int(1), wall) } else { unchanged(Reply::Int(0)) }
}

fn persist(live: Option<Live<'_>>) -> Applied {
    match live {
        Some(live @ Live { expires_at: Some(_), .. }) => {
            Applied { next: Some(live.until(None)), reply: Reply::Int(1) }
        }
        Some(Live { expires_at: None, .. }) | None => unchanged(Reply::Int(0)),
    }
}

/// Sets the expiry. A time in the past deletes the key.
fn expire(
    live: Live<'_>,
    expires_at: Option<WallMillis>,
    reply: Reply,
    wall: WallMillis,
) -> Applied {
    if expires_at == live.expires_at {
        unchanged(reply)
    } else if expires_at.is_some_and(|at| at <= wall) {
        Applied { next: Some(Datum::Tombstone { at: wall }), reply }
    } else {
        Applied { next: Some(live.until(expires_at)), reply }
    }
}

/// Computes the reply of `TTL` and its variants. As in Redis, seconds are rounded to the nearest.
fn time_to_live(live: Option<Live<'_>>, unit: TtlUnit, wall: WallMillis) -> i64 {
    const ABSENT: i64 = -2;
    const NO_EXPIRY: i64 = -1;
    let Some(live) = live else { return ABSENT };
    let Some(at) = live.expires_at else { return NO_EXPIRY };
    let seconds = |millis: WallMillis| millis.saturating_add(500) / 1000;
    let left = at.saturating_sub(wall);
    let count = match unit {
        TtlUnit::Seconds => seconds(left),
        TtlUnit::Millis => left,
        TtlUnit::AtSeconds => seconds(at),
        TtlUnit::AtMillis => at,
    };
    i64::try_from(count).unwrap_or(i64::MAX)
}

fn increment(live: Option<Live<'_>>, by: i64) -> Applied {
    let current = match live {
        Some(live) => number::integer(live.value),
        None => Some(0),
    };
    let Some(current) = current else { return failed(NOT_AN_INTEGER) };
    let Some(sum) = current.checked_add(by) else { return failed(OVERFLOW) };
    rewritten(live, sum.to_string().into_bytes(), Reply::Int(sum))
}

fn increment_float(live: Option<Live<'_>>, by: &Value, context: Context) -> Applied {
    let current = match live {
        Some(live) => LongDouble::parse(live.value),
        None => Some(LongDouble::ZERO),
    };
    let (Some(current), Some(by)) = (current, LongDouble::parse(by)) else {
        return failed(NOT_A_FLOAT);
    };
    let Some(sum) = current.checked_add(by) else { return failed(NOT_FINITE) };
    // The sum can have up to 4,933 digits, which may exceed a small value size limit.
    let text = sum.print();
    if text.len() > context.value_bytes_max {
        return failed(TOO_LONG);
    }
    let value = Value::from(text.as_str());
    let reply = Reply::Bulk(value.clone());
    written(value, live.and_then(|live| live.expires_at), reply)
}

fn get_range(live: Option<Live<'_>>, start: i64, end: i64) -> Applied {
    let bytes: &[u8] = live.map_or(&[], |live| live.value);
    unchanged(Reply::Bulk(bytes.get(substring(start, end, bytes.len())).unwrap_or_default().into()))
}

/// `GETRANGE`'s range. Negative positions count from the end, and are clamped to the value. An end
/// before the first byte selects the first byte, unless both are negative and `start > end`. Redis
/// keeps this quirk for compatibility (redis/redis pull request 12272).
pub(crate) fn substring(start: i64, end: i64, length: usize) -> std::ops::Range<usize> {
    if start < 0 && end < 0 && start > end {
        return 0..0;
    }
    let size = i64::try_from(length).unwrap_or(i64::MAX);
    let resolve = |at: i64| usize::try_from(if at < 0 { at.saturating_add(size) } else { at });
    let end = resolve(end).unwrap_or(0).saturating_add(1).min(length);
    resolve(start).unwrap_or(0).min(end)..end
}

fn bulk(live: Option<Live<'_>>) -> Reply {
    live.map_or(Reply::Nil, |live| Reply::Bulk(live.value.clone()))
}

fn length(bytes: usize) -> Reply {
    Reply::Int(i64::try_from(bytes).unwrap_or(i64::MAX))
}

fn unchanged(reply: Reply) -> Applied {
    Applied { next: None, reply }
}

fn failed(error: &str) -> Applied {
    unchanged(Reply::Error(error.to_owned()))
}

fn written(value: Value, expires_at: Option<WallMillis>, reply: Reply) -> Applied {
    Applied { next: Some(Datum::Live { value, expires_at }), reply }
}

/// Writes a new value and keeps the old expiry.
fn rewritten(live: Option<Live<'_>>, bytes: Vec<u8>, reply: Reply) -> Applied {
    written(bytes.into(), live.and_then(|live| live.expires_at), reply)
}

fn delete_if(holds: bool, done: Reply, refused: Reply, wall: WallMillis) -> Applied {
    if holds {
        Applied { next: Some(Datum::Tombstone { at: wall }), reply: done }
    } else {
        unchanged(refused)
    }
}
