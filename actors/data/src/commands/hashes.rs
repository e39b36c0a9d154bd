//! Hash commands.

use super::{RandomChoice, SLOW_READ, arity_error, cost, scan::ElementScan};
use crate::{
    acl::KeyAccess,
    commands::{
        execution::{CommandResult, Execution},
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
        tree::{try_count, try_map},
    },
};
use bytes::Bytes;

const GROUP: &str = "hash";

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
    writer("hdel", -3, hdel).never_grows().deterministic().access(KeyAccess::WRITE)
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

fn hset(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [name, key, rest @ ..] = args else { return Err(arity_error(args).into()) };
    let (pairs, odd) = rest.as_chunks::<2>();
    if !odd.is_empty() {
        return Err(arity_error(args).into());
    }
    let new = exec.try_write(key, |hash: &mut Hash| {
        try_count(pairs, |[field, value]| hash.insert(field, value))
    })?;
    Ok(if args::is(name, "HMSET") { Frame::Ok } else { Frame::length(new) })
}

fn hsetnx(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, field, value] = args else { return Err(arity_error(args).into()) };
    if exec.read_or_empty::<Hash>(key)?.get(field)?.is_some() {
        return Ok(Frame::Int(0));
    }
    exec.try_write(key, |hash: &mut Hash| hash.insert(field, value))?;
    Ok(Frame::Int(1))
}

fn hget(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, field] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::bulk_or_nil(exec.read_or_empty::<Hash>(key)?.get(field)?.as_ref()))
}

fn hmget(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, fields @ ..] = args else { return Err(arity_error(args).into()) };
    let hash = exec.read_or_empty::<Hash>(key)?;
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
        exec.try_write(key, |hash: &mut Hash| try_count(fields, |field| hash.remove(field)))?;
    Ok(Frame::length(deleted))
}

fn hlen(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::length(exec.read_or_empty::<Hash>(key)?.len()))
}

fn hstrlen(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, field] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::length(exec.read_or_empty::<Hash>(key)?.get(field)?.map_or(0, |value| value.len())))
}

fn hexists(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, field] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::flag(exec.read_or_empty::<Hash>(key)?.get(field)?.is_some()))
}

fn hkeys(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    let hash = exec.read_or_empty::<Hash>(key)?;
    Ok(Frame::Array(hash.map_all(|field, _| Frame::bulk(field))?))
}

fn hvals(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    let hash = exec.read_or_empty::<Hash>(key)?;
    Ok(Frame::Array(hash.map_all(|_, value| Frame::bulk(value))?))
}

fn pair(field: &Bytes, value: &Bytes) -> (Frame, Frame) {
    (Frame::bulk(field), Frame::bulk(value))
}

fn hgetall(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::Map(exec.read_or_empty::<Hash>(key)?.map_all(pair)?))
}

fn hincrby(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, field, by] = args else { return Err(arity_error(args).into()) };
    let by = args::need_integer(by)?;
    let hash = exec.read_or_empty::<Hash>(key)?;
    let current = hash.get(field)?.map_or(Some(0), |value| number::integer(&value));
    let current = current.ok_or("ERR hash value is not an integer")?;
    let sum = current.checked_add(by).ok_or(OVERFLOW)?;
    drop(hash);
    exec.try_write(key, |hash: &mut Hash| hash.insert(field, &sum.to_string().into()))?;
    Ok(Frame::Int(sum))
}

fn hincrbyfloat(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, field, by] = args else { return Err(arity_error(args).into()) };
    let by = LongDouble::parse(by).ok_or("ERR value is not a valid float")?;
    if !by.is_finite() {
        return Err("ERR value is NaN or Infinity".into());
    }
    let hash = exec.read_or_empty::<Hash>(key)?;
    let current =
        hash.get(field)?.map_or(Some(LongDouble::ZERO), |value| LongDouble::parse(&value));
    let current = current.ok_or("ERR hash value is not a float")?;
    let sum = Bytes::from(current.checked_add(by).ok_or(NOT_FINITE)?.print());
    drop(hash);
    exec.try_write(key, |hash: &mut Hash| hash.insert(field, &sum))?;
    Ok(Frame::bulk(&sum))
}

fn hrandfield(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(arity_error(args).into()) };
    let (count, with_values) = match options {
        [] => {
            let hash = exec.read_or_empty::<Hash>(key)?;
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
    let hash = exec.read_or_empty::<Hash>(key)?;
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
    let scan = ElementScan::parse(options)?;
    let hash = exec.read_or_empty::<Hash>(key)?;
    let (mut matches, mut found) = (scan.filter(), Vec::new());
    let next = hash.scan(scan.step, |field, value| {
        if matches(field) {
            found.extend([Frame::bulk(field), Frame::bulk(value)]);
        }
    })?;
    Ok(ElementScan::reply(next, found))
}
