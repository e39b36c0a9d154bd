//! `BITFIELD`: integers of any width within a string.

use super::{
    arity_error,
    bitmaps::{BAD_OFFSET, OFFSET_END, bit, check_writable, read_bits, set},
    execution::{CommandResult, Execution},
    notifications::EventBuilder,
};
use crate::{
    acl::CommandAccess,
    common::{
        args::{self, Failure, SYNTAX},
        number,
    },
    frame::Frame,
};
use bytes::Bytes;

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
    /// The width: 1 to 64 if signed, and 1 to 63 if unsigned.
    bits: u32,
    at: usize,
}

impl Field {
    fn parse(input: &[u8], at: &[u8]) -> Result<Field, Failure> {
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
        if at >= OFFSET_END {
            return Err(BAD_OFFSET);
        }
        Ok(Field { signed, bits, at })
    }

    fn span(self) -> std::ops::Range<usize> {
        self.at..self.at + self.bits as usize
    }

    /// `bytes` start with the byte that has the first bit, here and in `write`.
    fn read(self, bytes: &[u8]) -> i64 {
        let raw = (0..self.bits as usize)
            .fold(0_u64, |raw, offset| raw << 1 | u64::from(bit(bytes, self.at % 8 + offset)));
        self.wrap(i128::from(raw))
    }

    fn write(self, bytes: &mut Vec<u8>, number: i64) {
        for offset in 0..self.bits {
            let on = number >> (self.bits - 1 - offset) & 1 == 1;
            set(bytes, self.at % 8 + offset as usize, on);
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

    /// Brings `number` into the field's range by the overflow rule. `None` if that rule is `FAIL`.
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

pub(super) fn bitfield(exec: &mut Execution, args: &[Bytes], may_write: bool) -> CommandResult {
    let [_, key, input @ ..] = args else { return Err(arity_error(args).into()) };
    let (mut operations, mut overflow, mut rest) = (Vec::new(), Overflow::Wrap, input);
    while let [word, after @ ..] = rest {
        rest = match after {
            [kind, at, after @ ..] if args::is(word, "GET") => {
                operations.push(FieldOperation::Get(Field::parse(kind, at)?));
                after
            }
            [kind, at, number, after @ ..] if args::is(word, "SET") => {
                let field = Field::parse(kind, at)?;
                operations.push(FieldOperation::Set(field, args::need_integer(number)?, overflow));
                after
            }
            [kind, at, number, after @ ..] if args::is(word, "INCRBY") => {
                let field = Field::parse(kind, at)?;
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
    let length = exec.string(key)?.map_or(0, |string| string.length());
    let last_bits = operations.iter().filter_map(|operation| match operation {
        FieldOperation::Get(_) => None,
        FieldOperation::Set(field, ..) | FieldOperation::Add(field, ..) => field.span().last(),
    });
    // As in Redis, the string grows even for a write that fails by overflow.
    if let Some(last) = last_bits.max() {
        check_writable(exec, last)?;
        if last / 8 >= length {
            exec.patch(key, last / 8, &Bytes::from_static(&[0]))?;
        }
    }
    let mut replies = Vec::new();
    for operation in operations {
        let (FieldOperation::Get(field)
        | FieldOperation::Set(field, ..)
        | FieldOperation::Add(field, ..)) = operation;
        let mut bytes = read_bits(&exec.string(key)?.unwrap_or_default(), &field.span())?;
        let old = field.read(&bytes);
        let next = match operation {
            FieldOperation::Get(_) => Some(old),
            FieldOperation::Set(_, number, overflow) if field.signed => {
                field.fit(number.into(), overflow)
            }
            // Redis reads a negative number as a very large one.
            FieldOperation::Set(_, number, overflow) => {
                field.fit(number.cast_unsigned().into(), overflow)
            }
            FieldOperation::Add(_, by, overflow) => {
                field.fit(i128::from(old) + i128::from(by), overflow)
            }
        };
        if let Some(next) = next.filter(|next| *next != old) {
            field.write(&mut bytes, next);
            exec.patch(key, field.at / 8, &bytes.into())?;
        }
        let shows_old = matches!(operation, FieldOperation::Set(..));
        replies
            .push(next.map_or(Frame::Nil, |next| Frame::Int(if shows_old { old } else { next })));
    }
    Ok(Frame::Array(replies))
}

/// A `BITFIELD` that consists only of `GET` operations needs no write permission.
pub(super) fn bitfield_access(args: &[Bytes], access: &mut CommandAccess) {
    let (gets, odd) = args.get(2..).unwrap_or_default().as_chunks::<3>();
    let only_reads = odd.is_empty() && gets.iter().all(|[word, ..]| args::is(word, "GET"));
    access.keys.iter_mut().for_each(|(_, needs)| needs.writes = !only_reads);
}

pub(super) fn bitfield_events(events: &mut EventBuilder<'_>) {
    // A write that fails by overflow replies with nil, and has no event even if the string grew.
    let writes =
        events.args.iter().skip(2).filter(|arg| args::is(arg, "SET") || args::is(arg, "INCRBY"));
    let Frame::Array(replies) = events.reply else { return };
    if writes.count() > replies.iter().filter(|reply| **reply == Frame::Nil).count() {
        events.emit("setbit", 1);
    }
}
