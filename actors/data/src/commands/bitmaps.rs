//! Bitmap commands: `SETBIT`, `BITCOUNT`, `BITOP`, `BITFIELD` and others.

use super::execution::Stop;
use super::{
    SLOW_READ, SLOW_WRITE, arity_error,
    bitfield::{bitfield, bitfield_access, bitfield_events},
};
use crate::types::StoredString;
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
use std::ops::Range;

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

/// Redis's limit on a bit offset.
pub(super) const OFFSET_END: usize = 1 << 32;

fn offset(input: &[u8]) -> Result<usize, Failure> {
    let offset = number::integer(input).and_then(|offset| usize::try_from(offset).ok());
    offset.filter(|offset| *offset < OFFSET_END).ok_or(BAD_OFFSET)
}

/// Fails if the bit lies beyond the value size limit.
pub(super) fn check_writable(exec: &Execution, at: usize) -> Result<(), Failure> {
    let max = exec.context().largest_value();
    if at / 8 < max {
        return Ok(());
    }
    Err(format!("{BAD_OFFSET}: the largest value has {max} bytes (limits.value_bytes)").into())
}

/// Reads the bytes that hold these bits, as far as they exist.
pub(super) fn read_bits(string: &StoredString, bits: &Range<usize>) -> Result<Vec<u8>, Stop> {
    Ok(string.read(bits.start / 8..bits.end.div_ceil(8))?)
}

/// Like [`read_bits`], and sets the other bits of the first and the last byte to `padding`.
fn read_padded(string: &StoredString, bits: &Range<usize>, padding: bool) -> Result<Vec<u8>, Stop> {
    let mut bytes = read_bits(string, bits)?;
    let start = bits.start % 8;
    (0..start)
        .chain(start + bits.len()..8 * bytes.len())
        .for_each(|at| set(&mut bytes, at, padding));
    Ok(bytes)
}

/// Converts an inclusive range of bits or bytes to bits. As in Redis, an end before the string
/// selects its first unit.
fn bit_range(string: &StoredString, start: i64, end: i64, is_in_bits: bool) -> Range<usize> {
    let scale = if is_in_bits { 1 } else { 8 };
    let units = string.length() * 8 / scale;
    let first = -i64::try_from(units).unwrap_or(i64::MAX);
    let range = super::index_range(start, end.max(first), units);
    range.start * scale..range.end * scale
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
    let at = offset(at)?;
    check_writable(exec, at)?;
    let on = match &on[..] {
        b"0" => false,
        b"1" => true,
        _ => return Err("ERR bit is not an integer or out of range".into()),
    };
    let old = read_bits(&exec.string(key)?.unwrap_or_default(), &(at..at + 1))?;
    let mut new = old.clone();
    set(&mut new, at % 8, on);
    if new != old {
        exec.patch(key, at / 8, &new.into())?;
    }
    Ok(Frame::flag(bit(&old, at % 8)))
}

fn getbit(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, at] = args else { return Err(arity_error(args).into()) };
    let at = offset(at)?;
    let byte = read_bits(&exec.string(key)?.unwrap_or_default(), &(at..at + 1))?;
    Ok(Frame::flag(bit(&byte, at % 8)))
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
    let Some(string) = exec.string(key)? else { return Ok(Frame::Int(0)) };
    let (start, end, bits) = range.unwrap_or((0, -1, false));
    if start < 0 && end < 0 && start > end {
        return Ok(Frame::Int(0));
    }
    let bytes = read_padded(&string, &bit_range(&string, start, end, bits), false)?;
    Ok(Frame::length(bytes.iter().map(|byte| byte.count_ones() as usize).sum()))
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
    let Some(string) = exec.string(key)? else {
        return Ok(Frame::Int(if wanted { -1 } else { 0 }));
    };
    let mut rest = bit_range(&string, start, end.unwrap_or(-1), bits);
    let is_empty = rest.is_empty();
    // The window doubles, so an early match reads few pages.
    let mut window = 8 * 1024;
    while !rest.is_empty() {
        let part = rest.start..rest.end.min(rest.start + window);
        let bytes = read_padded(&string, &part, !wanted)?;
        let mut matches = bytes.iter().map(|byte| if wanted { *byte } else { !byte }).enumerate();
        if let Some((at, byte)) = matches.find(|(_, byte)| *byte != 0) {
            return Ok(Frame::length(8 * (part.start / 8 + at) + byte.leading_zeros() as usize));
        }
        rest.start = part.end;
        window *= 2;
    }
    // If the range has no explicit end, the string counts as padded with zeros.
    Ok(if wanted || end.is_some() || is_empty { Frame::Int(-1) } else { Frame::length(rest.end) })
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
        values.push(exec.string(key)?.unwrap_or_default());
    }
    let length = values.iter().map(StoredString::length).max().unwrap_or(0);
    let mut values = values.into_iter();
    let mut result = values.next().unwrap_or_default().read(0..length)?;
    result.resize(length, 0);
    if name == "NOT" {
        result.iter_mut().for_each(|byte| *byte = operation(*byte, 0));
    }
    for value in values {
        let value = value.read_all()?;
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
