//! The Lua library `struct`: packs numbers and strings in C layouts.
//!
//! Source: the library's manual (Ierusalimschy, 2012). `> < = !n` set byte order and alignment,
//! `b B h H l L T i I` are integers, `f d` are floats, `s` is a zero-terminated string, `cn` is a
//! string of length `n`, and `x` is a padding byte.

use super::budget::{Budget, RESULTS_MAX, VALUE_STEPS};
use mlua::{Error, Lua, LuaString, MultiValue, Table, Value, Variadic};
use std::rc::Rc;

pub(super) fn library(lua: &Lua, budget: &Rc<Budget>) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    let own = Rc::clone(budget);
    let pack = move |lua: &Lua, (format, values): (LuaString, Variadic<Value>)| {
        let format = format.as_bytes();
        lua.create_string(write(&format, &values, &own)?)
    };
    library.set("pack", lua.create_function(pack)?)?;
    let own = Rc::clone(budget);
    let unpack = move |lua: &Lua, (format, text, from): (LuaString, LuaString, Option<usize>)| {
        read(lua, &format.as_bytes(), &text.as_bytes(), from.unwrap_or(1).max(1) - 1, &own)
    };
    library.set("unpack", lua.create_function(unpack)?)?;
    let own = Rc::clone(budget);
    let size = move |_: &Lua, format: LuaString| {
        let format = format.as_bytes();
        let (mut items, mut size) = (Items::new(&format, &own), 0);
        while let Some((item, padding)) = items.next(size)? {
            size += padding
                + match item {
                    Item::Text | Item::Bytes(0) => {
                        return Err(Error::runtime("variable-length format"));
                    }
                    Item::Integer { bytes, .. } | Item::Float(bytes) | Item::Bytes(bytes) => bytes,
                    Item::Padding => 1,
                };
        }
        Ok(size)
    };
    library.set("size", lua.create_function(size)?)?;
    Ok(library)
}

enum Item {
    Integer {
        bytes: usize,
        signed: bool,
    },
    Float(usize),
    /// A zero-terminated string.
    Text,
    /// A string of this length. With 0, `pack` writes the whole string, and `unpack` takes the
    /// length from the preceding number.
    Bytes(usize),
    Padding,
}

struct Items<'a> {
    rest: &'a [u8],
    little: bool,
    align: usize,
    budget: &'a Budget,
}

impl<'a> Items<'a> {
    fn new(format: &'a [u8], budget: &'a Budget) -> Items<'a> {
        Items { rest: format, little: true, align: 1, budget }
    }

    fn number(&mut self) -> Option<usize> {
        let digits = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let (number, rest) = self.rest.split_at(digits);
        self.rest = rest;
        std::str::from_utf8(number).ok()?.parse().ok()
    }

    /// Returns the next item, and the padding that aligns it at `offset`.
    fn next(&mut self, offset: usize) -> mlua::Result<Option<(Item, usize)>> {
        /// The widest integer, in bytes.
        const INTEGER_MAX: usize = 32;
        while let Some((option, rest)) = self.rest.split_first() {
            self.budget.spend(VALUE_STEPS)?;
            self.rest = rest;
            let integer = |bytes, signed| Item::Integer { bytes, signed };
            let item = match option {
                b' ' => continue,
                b'>' => {
                    self.little = false;
                    continue;
                }
                b'<' | b'=' => {
                    self.little = true;
                    continue;
                }
                b'!' => {
                    self.align = self.number().unwrap_or(8);
                    if !self.align.is_power_of_two() {
                        return Err(Error::runtime("alignment is not a power of 2"));
                    }
                    continue;
                }
                b'b' | b'B' => integer(1, *option == b'b'),
                b'h' | b'H' => integer(2, *option == b'h'),
                b'l' | b'L' => integer(8, *option == b'l'),
                b'T' => integer(8, false),
                b'i' | b'I' => {
                    let bytes = self.number().unwrap_or(4);
                    if !(1..=INTEGER_MAX).contains(&bytes) {
                        let text =
                            format!("integral size {bytes} is larger than limit of {INTEGER_MAX}");
                        return Err(Error::runtime(text));
                    }
                    integer(bytes, *option == b'i')
                }
                b'f' => Item::Float(4),
                b'd' => Item::Float(8),
                b's' => Item::Text,
                b'c' => {
                    let length = self.number().unwrap_or(1);
                    if i32::try_from(length).is_err() {
                        return Err(Error::runtime("integral size overflow"));
                    }
                    Item::Bytes(length)
                }
                b'x' => Item::Padding,
                other => {
                    let other = char::from(*other);
                    return Err(Error::runtime(format!("invalid format option '{other}'")));
                }
            };
            let size = match item {
                Item::Integer { bytes, .. } | Item::Float(bytes) => bytes.min(self.align),
                _ => 1,
            };
            let padding = if size > 1 { offset.next_multiple_of(size) - offset } else { 0 };
            return Ok(Some((item, padding)));
        }
        Ok(None)
    }
}

fn write(format: &[u8], values: &[Value], budget: &Budget) -> mlua::Result<Vec<u8>> {
    let (mut items, mut values, mut out) = (Items::new(format, budget), values.iter(), Vec::new());
    let missing = || Error::runtime("bad argument to 'pack' (value expected)");
    while let Some((item, padding)) = items.next(out.len())? {
        budget.fit(out.len())?;
        out.resize(out.len() + padding, 0);
        let mut number = || match values.next() {
            Some(Value::Integer(number)) => Ok(*number as f64),
            Some(Value::Number(number)) => Ok(*number),
            Some(Value::String(text)) => {
                budget.spend_bytes(text.as_bytes().len())?;
                text.to_string_lossy().parse().map_err(|_| missing())
            }
            _ => Err(missing()),
        };
        match item {
            Item::Integer { bytes, .. } => {
                let number = number()?;
                let raw =
                    if number < 0.0 { (number as i64).cast_unsigned() } else { number as u64 };
                let fill = if number < 0.0 { 0xff } else { 0 };
                let mut all: Vec<u8> = raw.to_le_bytes().into();
                all.resize(bytes.max(8), fill);
                all.truncate(bytes);
                if !items.little {
                    all.reverse();
                }
                out.extend(all);
            }
            Item::Float(bytes) => {
                let number = number()?;
                let mut all: Vec<u8> = if bytes == 4 {
                    (number as f32).to_le_bytes().into()
                } else {
                    number.to_le_bytes().into()
                };
                if !items.little {
                    all.reverse();
                }
                out.extend(all);
            }
            Item::Text | Item::Bytes(_) => {
                let Some(Value::String(text)) = values.next() else { return Err(missing()) };
                let text = text.as_bytes();
                match item {
                    Item::Bytes(length @ 1..) => {
                        let short = || Error::runtime("string too short");
                        budget.append(&mut out, text.get(..length).ok_or_else(short)?)?;
                    }
                    _ => budget.append(&mut out, &text)?,
                }
                if matches!(item, Item::Text) {
                    out.push(0);
                }
            }
            Item::Padding => out.push(0),
        }
    }
    Ok(out)
}

fn read(
    lua: &Lua,
    format: &[u8],
    text: &[u8],
    from: usize,
    budget: &Budget,
) -> mlua::Result<MultiValue> {
    let (mut items, mut at, mut values) = (Items::new(format, budget), from, Vec::new());
    let short = || Error::runtime("data string too short");
    if from > text.len() {
        return Err(short());
    }
    while let Some((item, padding)) = items.next(at)? {
        if values.len() == RESULTS_MAX {
            return Err(Error::runtime("too many results"));
        }
        at += padding;
        let rest = text.get(at..).ok_or_else(short)?;
        let taken = |count: usize| rest.get(..count).ok_or_else(short);
        let little = |bytes: &[u8]| {
            let mut bytes = bytes.to_vec();
            if !items.little {
                bytes.reverse();
            }
            bytes
        };
        at += match item {
            Item::Integer { bytes, signed } => {
                let all = little(taken(bytes)?);
                let raw =
                    all.iter().take(8).rev().fold(0_u64, |raw, byte| raw << 8 | u64::from(*byte));
                let unused = 64 - 8 * u32::try_from(bytes.min(8)).unwrap_or(8);
                values.push(Value::Number(if signed {
                    ((raw << unused).cast_signed() >> unused) as f64
                } else {
                    raw as f64
                }));
                bytes
            }
            Item::Float(bytes) => {
                let all = little(taken(bytes)?);
                values.push(Value::Number(match (all.first_chunk(), all.first_chunk()) {
                    (_, Some(eight)) => f64::from_le_bytes(*eight),
                    (Some(four), None) => f32::from_le_bytes(*four).into(),
                    (None, None) => return Err(short()),
                }));
                bytes
            }
            Item::Text => {
                let end = rest.iter().position(|byte| *byte == 0);
                let end = end.ok_or_else(|| Error::runtime("unfinished string in data"))?;
                values.push(Value::String(lua.create_string(taken(end)?)?));
                end + 1
            }
            Item::Bytes(length) => {
                let length = match (length, values.last()) {
                    (0, Some(Value::Number(length))) => {
                        let length = *length as usize;
                        values.pop();
                        length
                    }
                    (0, _) => {
                        return Err(Error::runtime("format 'c0' needs a previous size"));
                    }
                    _ => length,
                };
                values.push(Value::String(lua.create_string(taken(length)?)?));
                length
            }
            Item::Padding => 1,
        };
    }
    values.push(Value::Integer(i64::try_from(at + 1).unwrap_or(i64::MAX)));
    Ok(MultiValue::from_iter(values))
}
