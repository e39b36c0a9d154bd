//! Hash commands.
//!
//! A command reaches a hash through [`read_hash`] or [`write_hash`], which apply field expiry.

use super::{RandomChoice, SLOW_READ, arity_error, cost, scan::ElementScan};
use crate::{
    acl::KeyAccess,
    commands::{
        execution::{CommandResult, Execution, Stop},
        notifications::Notify,
        spec::{CommandHandler, CommandSpec, reader, writer},
    },
    common::{
        args::{self, NOT_AN_INTEGER, SYNTAX},
        long_double::LongDouble,
        number,
    },
    frame::Frame,
    operation::{NOT_FINITE, OVERFLOW},
    types::{
        Hash,
        tree::{TreeResult, try_count, try_map},
    },
};
use bytes::Bytes;
use std::rc::Rc;

pub(super) const GROUP: &str = "hash";
/// The number of expired fields that a write removes, in addition to one for each field that it
/// names. Removal thus outpaces insertion, and its cost is proportional to the command.
const PURGE_MIN: usize = 8;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    writer("hset", -4, hset).deterministic().access(KeyAccess::WRITE)
        .notify(Notify::Always("hset")).about(GROUP, "2.0.0", "Sets fields of a hash."),
    writer("hmset", -4, hset).deterministic().access(KeyAccess::WRITE)
        .notify(Notify::Always("hset")).about(GROUP, "2.0.0", "Sets fields of a hash."),
    writer("hsetnx", 4, hsetnx).deterministic().access(KeyAccess::WRITE)
        .notify(Notify::OnChange("hset"))
        .about(GROUP, "2.0.0", "Sets a field that does not exist."),
    reader("hget", 3, hget).deterministic().about(GROUP, "2.0.0", "Returns the value of a field."),
    reader("hmget", -3, hmget).deterministic()
        .about(GROUP, "2.0.0", "Returns the values of fields."),
    writer("hdel", -3, hdel).allowed_on_full_disk().deterministic().access(KeyAccess::WRITE)
        .about(GROUP, "2.0.0", "Deletes fields."),
    reader("hlen", 2, hlen).deterministic().access(KeyAccess::METADATA)
        .about(GROUP, "2.0.0", "Returns the number of fields."),
    reader("hstrlen", 3, hstrlen).deterministic().access(KeyAccess::METADATA)
        .about(GROUP, "3.2.0", "Returns the length of a field's value."),
    reader("hexists", 3, hexists).deterministic().access(KeyAccess::METADATA)
        .about(GROUP, "2.0.0", "Checks whether a field exists."),
    reader("hkeys", 2, hkeys).flags(SLOW_READ).deterministic()
        .about(GROUP, "2.0.0", "Returns all fields."),
    reader("hvals", 2, hvals).flags(SLOW_READ).deterministic()
        .about(GROUP, "2.0.0", "Returns all values."),
    reader("hgetall", 2, hgetall).flags(SLOW_READ).deterministic()
        .about(GROUP, "2.0.0", "Returns all fields with their values."),
    writer("hincrby", 4, hincrby).deterministic().notify(Notify::IfKeyExists)
        .about(GROUP, "2.0.0", "Adds to the integer value of a field."),
    writer("hincrbyfloat", 4, hincrbyfloat).deterministic().notify(Notify::IfKeyExists)
        .about(GROUP, "2.6.0", "Adds to the floating point value of a field."),
    reader("hrandfield", -2, hrandfield).flags(SLOW_READ)
        .about(GROUP, "6.2.0", "Returns random fields."),
    reader("hscan", -3, hscan).flags(SLOW_READ).deterministic()
        .about(GROUP, "2.8.0", "Iterates over the fields."),
];

/// Returns the key's hash without its expired fields. Newly expired fields make this a write, so
/// that a node with a slower clock cannot show them again.
pub(super) fn read_hash(exec: &mut Execution, key: &[u8]) -> Result<Rc<Hash>, Stop> {
    let hash = exec.read_or_empty::<Hash>(key)?;
    if !hash.has_due_fields(exec.wall()) {
        return Ok(hash);
    }
    expire_fields(exec, key)?;
    exec.read_or_empty(key)
}

/// Marks the newly expired fields, if the key holds a hash. Returns whether there were any.
pub(crate) fn expire_fields(exec: &mut Execution, key: &[u8]) -> Result<bool, Stop> {
    let wall = exec.wall();
    let paged = exec.get(key)?.filter(|live| live.content.is_paged());
    let hash = paged.and_then(|live| live.content.collection::<Hash>());
    let is_due = hash.is_some_and(|hash| hash.has_due_fields(wall));
    if is_due {
        write_hash(exec, key, 0, |_| Ok(()))?;
    }
    Ok(is_due)
}

/// Changes up to `fields` fields of the key's hash, after its expired fields are hidden.
pub(super) fn write_hash<R>(
    exec: &mut Execution,
    key: &[u8],
    fields: usize,
    change: impl FnOnce(&mut Hash) -> TreeResult<R>,
) -> Result<R, Stop> {
    let wall = exec.wall();
    exec.try_write(key, |hash: &mut Hash| {
        hash.expire(wall, PURGE_MIN + fields)?;
        change(hash)
    })
}

/// Prepares a hash for `RESTORE`: drops its expired fields.
pub(super) fn restorable(exec: &Execution, hash: &Hash) -> Result<Hash, Stop> {
    let mut fields = hash.all_with_expiries()?;
    fields.retain(|(_, _, at)| at.is_none_or(|at| at > exec.wall()));
    Ok(Hash::with_expiries(fields)?)
}

fn hset(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [name, key, rest @ ..] = args else { return Err(arity_error(args).into()) };
    let (pairs, odd) = rest.as_chunks::<2>();
    if !odd.is_empty() {
        return Err(arity_error(args).into());
    }
    let new = write_hash(exec, key, pairs.len(), |hash| {
        try_count(pairs, |[field, value]| hash.insert(field, value))
    })?;
    Ok(if args::is(name, "HMSET") { Frame::Ok } else { Frame::length(new) })
}

fn hsetnx(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, field, value] = args else { return Err(arity_error(args).into()) };
    if read_hash(exec, key)?.get(field)?.is_some() {
        return Ok(Frame::Int(0));
    }
    write_hash(exec, key, 1, |hash| hash.insert(field, value))?;
    Ok(Frame::Int(1))
}

fn hget(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, field] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::bulk_or_nil(read_hash(exec, key)?.get(field)?.as_ref()))
}

fn hmget(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, fields @ ..] = args else { return Err(arity_error(args).into()) };
    get_fields(exec, key, fields)
}

pub(super) fn get_fields(exec: &mut Execution, key: &[u8], fields: &[Bytes]) -> CommandResult {
    let hash = read_hash(exec, key)?;
    let values = try_map(fields, |field| hash.get(field))?;
    let values = values.iter().map(Option::as_ref);
    cost::check_reply(exec, key, values.clone().map(|value| value.map_or(0, Bytes::len)))?;
    Ok(Frame::Array(values.map(Frame::bulk_or_nil).collect()))
}

fn hdel(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, fields @ ..] = args else { return Err(arity_error(args).into()) };
    if exec.read::<Hash>(key)?.is_none() {
        return Ok(Frame::Int(0));
    }
    let deleted =
        write_hash(exec, key, fields.len(), |hash| try_count(fields, |field| hash.remove(field)))?;
    Ok(Frame::length(deleted))
}

fn hlen(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::length(read_hash(exec, key)?.len()))
}

fn hstrlen(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, field] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::length(read_hash(exec, key)?.get(field)?.map_or(0, |value| value.len())))
}

fn hexists(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, field] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::flag(read_hash(exec, key)?.get(field)?.is_some()))
}

fn hkeys(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    let hash = read_hash(exec, key)?;
    Ok(Frame::Array(hash.map_all(|field, _| Frame::bulk(field))?))
}

fn hvals(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    let hash = read_hash(exec, key)?;
    Ok(Frame::Array(hash.map_all(|_, value| Frame::bulk(value))?))
}

fn pair(field: &Bytes, value: &Bytes) -> (Frame, Frame) {
    (Frame::bulk(field), Frame::bulk(value))
}

fn hgetall(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::Map(read_hash(exec, key)?.map_all(pair)?))
}

fn hincrby(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, field, by] = args else { return Err(arity_error(args).into()) };
    let by = args::need_integer(by)?;
    let hash = read_hash(exec, key)?;
    let current = hash.get(field)?.map_or(Some(0), |value| number::integer(&value));
    let current = current.ok_or("ERR hash value is not an integer")?;
    let sum = current.checked_add(by).ok_or(OVERFLOW)?;
    drop(hash);
    write_hash(exec, key, 1, |hash| hash.update(field, &sum.to_string().into()))?;
    Ok(Frame::Int(sum))
}

fn hincrbyfloat(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, field, by] = args else { return Err(arity_error(args).into()) };
    let by = LongDouble::parse(by).ok_or("ERR value is not a valid float")?;
    if !by.is_finite() {
        return Err("ERR value is NaN or Infinity".into());
    }
    let hash = read_hash(exec, key)?;
    let current =
        hash.get(field)?.map_or(Some(LongDouble::ZERO), |value| LongDouble::parse(&value));
    let current = current.ok_or("ERR hash value is not a float")?;
    let sum = Bytes::from(current.checked_add(by).ok_or(NOT_FINITE)?.print());
    drop(hash);
    write_hash(exec, key, 1, |hash| hash.update(field, &sum))?;
    Ok(Frame::bulk(&sum))
}

fn hrandfield(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(arity_error(args).into()) };
    let (count, with_values) = match options {
        [] => {
            let hash = read_hash(exec, key)?;
            let at = exec.random_below(hash.len());
            return Ok(hash.at(at)?.map_or(Frame::Nil, |(field, _)| Frame::bulk(&field)));
        }
        [count] => (RandomChoice::parse(count)?, false),
        [count, with] if args::is(with, "WITHVALUES") => (RandomChoice::parse(count)?, true),
        [count, ..] => {
            args::integer(count).ok_or(NOT_AN_INTEGER)?;
            return Err(SYNTAX.into());
        }
    };
    let hash = read_hash(exec, key)?;
    let lengths = |(field, value): &(Bytes, Bytes)| {
        std::iter::once(field.len()).chain(with_values.then_some(value.len()))
    };
    let chosen = count.pick(exec, (key, hash.len()), |at| hash.at(at), lengths)?;
    Ok(if with_values {
        Frame::Pairs(chosen.iter().map(|(field, value)| pair(field, value)).collect())
    } else {
        Frame::Array(chosen.iter().map(|(field, _)| Frame::bulk(field)).collect())
    })
}

fn hscan(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(arity_error(args).into()) };
    expire_fields(exec, key)?;
    let scan = ElementScan::of::<Hash>(exec, key, options)?;
    let hash = read_hash(exec, key)?;
    let (mut matches, mut found) = (scan.filter(), Vec::new());
    let next = hash.scan(scan.step, |field, value| {
        if matches(field) {
            found.push(Frame::bulk(field));
            found.extend(scan.has_values.then(|| Frame::bulk(value)));
        }
    })?;
    Ok(ElementScan::reply(next, found))
}
