//! Bitmap commands: `SETBIT`, `BITCOUNT`, `BITOP`, `BITFIELD` and others.

use super::{SLOW_READ, SLOW_WRITE, arity_error};
use crate::{
    acl::{CommandAccess, KeyAccess},
    commands::{
        execution::{CommandResult, Execution},
        notifications::{EventBuilder, Notify},
        spec::{CommandHandler, CommandSpec, reader, writer},
    },
    common::{
        args::{self, Failure, SYNTAX},
        number,
    },
    frame::Frame,
    types::{KeyContent, LiveKey},
};
use bytes::Bytes;

const GROUP: &str = "bitmap";
const BAD_OFFSET: Failure = Failure::Borrowed("ERR bit offset is not an integer or out of range");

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

/// Parses a bit offset within the value size limit.
fn offset(exec: &Execution, input: &[u8]) -> Result<usize, Failure> {
    let offset = number::integer(input).and_then(|offset| usize::try_from(offset).ok());
    offset.filter(|offset| offset / 8 < exec.value_bytes_max()).ok_or(BAD_OFFSET)
}

fn bit(bytes: &[u8], at: usize) -> bool {
    bytes.get(at / 8).is_some_and(|byte| byte >> (7 - at % 8) & 1 == 1)
}

fn set(bytes: &mut Vec<u8>, at: usize, on: bool) {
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
    // Without an explicit end, the string is padded with zeros.
    Ok(if wanted || end.is_some() || is_empty { Frame::Int(-1) } else { Frame::length(after) })
}

fn bitop(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, how, into, keys @ ..] = args else { return Err(arity_error(args).into()) };
    type OfBytes = fn(u8, u8) -> u8;
    let all: [(&str, OfBytes); 4] =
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
        // A shorter value is padded with zeros, which affects only AND.
        if name == "AND" {
            result.truncate(value.len());
        }
    }
    result.resize(length, 0);
    let next = (length > 0)
        .then(|| LiveKey { content: KeyContent::Text(result.into()), expires_at: None });
    exec.put(into, next)?;
    Ok(Frame::length(length))
}

/// The `OVERFLOW` option of `BITFIELD`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// An integer within a string.
#[derive(Clone, Copy)]
struct Field {
    signed: bool,
    /// 1 to 64 if signed, and 1 to 63 otherwise.
    bits: u32,
    at: usize,
}

impl Field {
    fn parse(exec: &Execution, input: &[u8], at: &[u8]) -> Result<Field, Failure> {
        const BAD_TYPE: Failure = Failure::Borrowed(
            "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
        );
        let (signed, digits) = match input {
            [b'i', digits @ ..] => (true, digits),
            [b'u', digits @ ..] => (false, digits),
            _ => return Err(BAD_TYPE),
        };
        let bits = number::integer(digits).and_then(|bits| u32::try_from(bits).ok());
        let max = if signed { 64 } else { 63 };
        let bits = bits.filter(|bits| (1..=max).contains(bits)).ok_or(BAD_TYPE)?;
        let at = match at {
            [b'#', index @ ..] => {
                let index = number::integer(index).and_then(|index| usize::try_from(index).ok());
                index.and_then(|index| index.checked_mul(bits as usize)).ok_or(BAD_OFFSET)?
            }
            _ => number::integer(at).and_then(|at| usize::try_from(at).ok()).ok_or(BAD_OFFSET)?,
        };
        let end = at.checked_add(bits as usize).ok_or(BAD_OFFSET)?;
        if end > exec.value_bytes_max().saturating_mul(8) {
            return Err(BAD_OFFSET);
        }
        Ok(Field { signed, bits, at })
    }

    fn read(self, bytes: &[u8]) -> i64 {
        let raw = (0..self.bits as usize)
            .fold(0_u64, |raw, offset| raw << 1 | u64::from(bit(bytes, self.at + offset)));
        self.wrap(i128::from(raw))
    }

    fn write(self, bytes: &mut Vec<u8>, number: i64) {
        for offset in 0..self.bits {
            let on = number >> (self.bits - 1 - offset) & 1 == 1;
            set(bytes, self.at + offset as usize, on);
        }
    }

    fn range(self) -> (i128, i128) {
        if self.signed {
            (-(1_i128 << (self.bits - 1)), (1_i128 << (self.bits - 1)) - 1)
        } else {
            (0, (1_i128 << self.bits) - 1)
        }
    }

    fn wrap(self, number: i128) -> i64 {
        let low = number & ((1_i128 << self.bits) - 1);
        let negative = self.signed && low >> (self.bits - 1) & 1 == 1;
        let number = if negative { low - (1_i128 << self.bits) } else { low };
        i64::try_from(number).unwrap_or(0)
    }

    /// Applies the overflow rule. `None` if the operation must fail.
    fn fit(self, number: i128, overflow: Overflow) -> Option<i64> {
        let (low, high) = self.range();
        if (low..=high).contains(&number) {
            return i64::try_from(number).ok();
        }
        match overflow {
            Overflow::Wrap => Some(self.wrap(number)),
            Overflow::Saturate => i64::try_from(number.clamp(low, high)).ok(),
            Overflow::Fail => None,
        }
    }
}

enum FieldOperation {
    Get(Field),
    Set(Field, i64, Overflow),
    Add(Field, i64, Overflow),
}

fn bitfield(exec: &mut Execution, args: &[Bytes], may_write: bool) -> CommandResult {
    let [_, key, input @ ..] = args else { return Err(arity_error(args).into()) };
    let (mut operations, mut overflow, mut rest) = (Vec::new(), Overflow::Wrap, input);
    while let [word, after @ ..] = rest {
        rest = match after {
            [kind, at, after @ ..] if args::is(word, "GET") => {
                operations.push(FieldOperation::Get(Field::parse(exec, kind, at)?));
                after
            }
            [kind, at, number, after @ ..] if args::is(word, "SET") => {
                let field = Field::parse(exec, kind, at)?;
                operations.push(FieldOperation::Set(field, args::need_integer(number)?, overflow));
                after
            }
            [kind, at, number, after @ ..] if args::is(word, "INCRBY") => {
                let field = Field::parse(exec, kind, at)?;
                operations.push(FieldOperation::Add(field, args::need_integer(number)?, overflow));
                after
            }
            [how, after @ ..] if args::is(word, "OVERFLOW") => {
                let all = [
                    ("WRAP", Overflow::Wrap),
                    ("SAT", Overflow::Saturate),
                    ("FAIL", Overflow::Fail),
                ];
                let found = all.into_iter().find(|(name, _)| args::is(how, name));
                overflow = found.ok_or("ERR Invalid OVERFLOW type specified")?.1;
                after
            }
            _ => return Err(SYNTAX.into()),
        };
    }
    let writes = operations.iter().any(|operation| !matches!(operation, FieldOperation::Get(_)));
    if writes && !may_write {
        return Err("ERR BITFIELD_RO only supports the GET subcommand".into());
    }
    let mut bytes = exec.text(key)?.map_or_else(Vec::new, |value| value.to_vec());
    let (mut replies, mut changed) = (Vec::new(), false);
    for operation in operations {
        let (field, next, show_old) = match operation {
            FieldOperation::Get(field) => {
                replies.push(Frame::Int(field.read(&bytes)));
                continue;
            }
            FieldOperation::Set(field, number, overflow) => {
                (field, field.fit(i128::from(number), overflow), true)
            }
            FieldOperation::Add(field, by, overflow) => {
                let sum = i128::from(field.read(&bytes)) + i128::from(by);
                (field, field.fit(sum, overflow), false)
            }
        };
        let old = field.read(&bytes);
        replies.push(match next {
            None => Frame::Nil,
            Some(next) => {
                field.write(&mut bytes, next);
                changed = true;
                Frame::Int(if show_old { old } else { next })
            }
        });
    }
    if changed {
        exec.set_text(key, bytes)?;
    }
    Ok(Frame::Array(replies))
}

/// A `BITFIELD` that consists only of `GET` operations needs no write permission.
fn bitfield_access(args: &[Bytes], access: &mut CommandAccess) {
    let (gets, odd) = args.get(2..).unwrap_or_default().as_chunks::<3>();
    let only_reads = odd.is_empty() && gets.iter().all(|[word, ..]| args::is(word, "GET"));
    access.keys.iter_mut().for_each(|(_, needs)| needs.writes = !only_reads);
}

fn bitfield_events(events: &mut EventBuilder<'_>) {
    if events.has("SET") || events.has("INCRBY") {
        events.emit("setbit", 1);
    }
}
