//! Bitmap commands: `SETBIT`, `BITCOUNT`, `BITOP`, `BITFIELD` and others.

use super::{
    SLOW_READ, SLOW_WRITE, arity_error,
    bitfield::{bitfield, bitfield_access, bitfield_events},
};
use crate::{
    acl::KeyAccess,
    commands::{
        execution::{CommandResult, Execution},
        notifications::Notify,
        spec::{CommandHandler, CommandSpec, reader, writer},
    },
    common::{
        args::{self, Failure, SYNTAX},
        number,
    },
    frame::Frame,
    types::{KeyData, LiveKey},
};
use bytes::Bytes;

const GROUP: &str = "bitmap";
pub(super) const BAD_OFFSET: Failure =
    Failure::Borrowed("ERR bit offset is not an integer or out of range");

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    writer("setbit", 4, setbit).notify(Notify::IfKeyExists)
        .about(GROUP, "2.2.0", "Sets or clears a bit."),
    reader("getbit", 3, getbit).about(GROUP, "2.2.0", "Returns a bit."),
    reader("bitcount", -2, bitcount).flags(SLOW_READ)
        .about(GROUP, "2.6.0", "Counts the bits that are set."),
    reader("bitpos", -3, bitpos).flags(SLOW_READ)
        .about(GROUP, "2.8.7", "Finds the first bit that is set or clear."),
    writer("bitop", -4, bitop).keys(2, -1, 1).flags(SLOW_WRITE)
        .accesses(KeyAccess::WRITE, KeyAccess::READ)
        .notify(Notify::OnChangeWith(|events| events.emit("set", 2)))
        .about(GROUP, "2.6.0", "Combines strings bit by bit, and stores the result."),
    writer("bitfield", -2, |exec, args| bitfield(exec, args, true)).flags(SLOW_WRITE)
        .access_with(bitfield_access).notify(Notify::Custom(bitfield_events))
        .about(GROUP, "3.2.0", "Reads and writes integers of any width within a string."),
    reader("bitfield_ro", -2, |exec, args| bitfield(exec, args, false))
        .about(GROUP, "6.0.0", "Reads integers of any width within a string."),
];

/// Parses a bit offset. Fails if it lies beyond the value size limit.
fn offset(exec: &Execution, input: &[u8]) -> Result<usize, Failure> {
    let offset = number::integer(input).and_then(|offset| usize::try_from(offset).ok());
    offset.filter(|offset| offset / 8 < exec.value_bytes_max()).ok_or(BAD_OFFSET)
}

pub(super) fn bit(bytes: &[u8], at: usize) -> bool {
    bytes.get(at / 8).is_some_and(|byte| byte >> (7 - at % 8) & 1 == 1)
}

pub(super) fn set(bytes: &mut Vec<u8>, at: usize, on: bool) {
    if bytes.len() <= at / 8 {
        bytes.resize(at / 8 + 1, 0);
    }
    let mask = 1 << (7 - at % 8);
    if let Some(byte) = bytes.get_mut(at / 8) {
        *byte = if on { *byte | mask } else { *byte & !mask };
    }
}

fn setbit(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, at, on] = args else { return Err(arity_error(args).into()) };
    let at = offset(exec, at)?;
    let on = match &on[..] {
        b"0" => false,
        b"1" => true,
        _ => return Err("ERR bit is not an integer or out of range".into()),
    };
    let mut bytes = exec.text(key)?.map_or_else(Vec::new, |value| value.to_vec());
    let before = bit(&bytes, at);
    set(&mut bytes, at, on);
    exec.set_text(key, bytes)?;
    Ok(Frame::flag(before))
}

fn getbit(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, at] = args else { return Err(arity_error(args).into()) };
    let at = number::integer(at).and_then(|at| usize::try_from(at).ok()).ok_or(BAD_OFFSET)?;
    if at >= 1 << 32 {
        return Err(BAD_OFFSET.into());
    }
    Ok(Frame::flag(exec.text(key)?.is_some_and(|value| bit(&value, at))))
}

/// Parses the unit of a range: true for `BIT`, false for `BYTE`.
fn unit(input: &Bytes) -> Result<bool, Failure> {
    if args::is(input, "BIT") {
        Ok(true)
    } else if args::is(input, "BYTE") {
        Ok(false)
    } else {
        Err(SYNTAX)
    }
}

fn bitcount(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(arity_error(args).into()) };
    let range = match options {
        [] => None,
        [start, end] => Some((args::need_integer(start)?, args::need_integer(end)?, false)),
        [start, end, input] => {
            Some((args::need_integer(start)?, args::need_integer(end)?, unit(input)?))
        }
        _ => return Err(SYNTAX.into()),
    };
    let Some(value) = exec.text(key)? else { return Ok(Frame::Int(0)) };
    let (start, end, bits) = range.unwrap_or((0, -1, false));
    let units = if bits { value.len() * 8 } else { value.len() };
    if start < 0 && end < 0 && start > end {
        return Ok(Frame::Int(0));
    }
    let range = super::index_range(start, end, units);
    let count = if bits {
        range.filter(|at| bit(&value, *at)).count()
    } else {
        let bytes = value.get(range).unwrap_or_default();
        bytes.iter().map(|byte| byte.count_ones() as usize).sum()
    };
    Ok(Frame::length(count))
}

fn bitpos(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, wanted, options @ ..] = args else { return Err(arity_error(args).into()) };
    let wanted = match args::need_integer(wanted)? {
        0 => false,
        1 => true,
        _ => return Err("ERR The bit argument must be 1 or 0.".into()),
    };
    let (start, end, bits) = match options {
        [] => (0, None, false),
        [start] => (args::need_integer(start)?, None, false),
        [start, end] => (args::need_integer(start)?, Some(args::need_integer(end)?), false),
        [start, end, input] => {
            (args::need_integer(start)?, Some(args::need_integer(end)?), unit(input)?)
        }
        _ => return Err(SYNTAX.into()),
    };
    // A missing key counts as all zeros.
    let Some(value) = exec.text(key)? else { return Ok(Frame::Int(if wanted { -1 } else { 0 })) };
    let units = if bits { value.len() * 8 } else { value.len() };
    let range = super::index_range(start, end.unwrap_or(-1), units);
    let mut range = if bits { range } else { range.start * 8..range.end * 8 };
    let after = range.end;
    let is_empty = range.is_empty();
    if let Some(at) = range.find(|at| bit(&value, *at) == wanted) {
        return Ok(Frame::length(at));
    }
    // If the range has no explicit end, the string counts as padded with zeros.
    Ok(if wanted || end.is_some() || is_empty { Frame::Int(-1) } else { Frame::length(after) })
}

fn bitop(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, how, into, keys @ ..] = args else { return Err(arity_error(args).into()) };
    type ByteOperation = fn(u8, u8) -> u8;
    let all: [(&str, ByteOperation); 4] =
        [("AND", |a, b| a & b), ("OR", |a, b| a | b), ("XOR", |a, b| a ^ b), ("NOT", |a, _| !a)];
    let (name, operation) = all.into_iter().find(|(name, _)| args::is(how, name)).ok_or(SYNTAX)?;
    if name == "NOT" && keys.len() != 1 {
        return Err("ERR BITOP NOT must be called with a single source key.".into());
    }
    super::cost::check_repeats(exec, keys)?;
    let mut values = Vec::with_capacity(keys.len());
    for key in keys {
        values.push(exec.text(key)?.unwrap_or_else(|| "".into()));
    }
    let length = values.iter().map(|value| value.len()).max().unwrap_or(0);
    let mut values = values.iter();
    let mut result = values.next().map_or_else(Vec::new, |value| value.to_vec());
    result.resize(length, 0);
    if name == "NOT" {
        result.iter_mut().for_each(|byte| *byte = operation(*byte, 0));
    }
    for value in values {
        for (byte, other) in result.iter_mut().zip(value.iter()) {
            *byte = operation(*byte, *other);
        }
        // A shorter value counts as padded with zeros, which change the result only for AND.
        if name == "AND" {
            result.truncate(value.len());
        }
    }
    result.resize(length, 0);
    let next =
        (length > 0).then(|| LiveKey { content: KeyData::Text(result.into()), expires_at: None });
    exec.put(into, next)?;
    Ok(Frame::length(length))
}
