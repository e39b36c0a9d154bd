//! The Lua library `cjson`, with the output format of Redis's version: `1e+20`, `\/`, and `{}` for
//! an empty table.
//!
//! The parser and the writer are custom, because Lua strings need not be valid UTF-8.

use super::{
    budget::{Budget, VALUE_STEPS},
    values::{count_keys, format_g},
};
use mlua::{Error, Lua, Table, Value};
use std::rc::Rc;

const DEPTH_MAX: usize = 1_000;
/// An array up to this length may be sparse. A longer one must be at least half full.
const SPARSE_SAFE: i64 = 10;

pub(super) fn library(lua: &Lua, budget: &Rc<Budget>) -> mlua::Result<Table> {
    let cjson = lua.create_table()?;
    let own = Rc::clone(budget);
    let encode = move |lua: &Lua, value: Value| {
        let mut out = Vec::new();
        write(&value, &mut out, 0, &own)?;
        lua.create_string(out)
    };
    cjson.set("encode", lua.create_function(encode)?)?;
    let own = Rc::clone(budget);
    let decode = move |lua: &Lua, text: mlua::LuaString| {
        let text = text.as_bytes();
        own.spend_bytes(text.len())?;
        let mut reader = JsonReader { text: &text, at: 0, budget: &own };
        let value = reader.value(lua, 0)?;
        reader.space();
        if reader.at < text.len() { Err(reader.unexpected("the end")) } else { Ok(value) }
    };
    cjson.set("decode", lua.create_function(decode)?)?;
    cjson.set("null", Value::NULL)?;
    cjson.set("_NAME", "cjson")?;
    cjson.set("_VERSION", "2.1.0")?;
    // Settings are accepted and ignored, because one script must not affect the next.
    for name in [
        "encode_sparse_array",
        "encode_max_depth",
        "encode_number_precision",
        "encode_keep_buffer",
        "encode_invalid_numbers",
        "decode_max_depth",
        "decode_invalid_numbers",
    ] {
        cjson.set(name, lua.create_function(|_, _: mlua::MultiValue| Ok(()))?)?;
    }
    Ok(cjson)
}

fn write(value: &Value, out: &mut Vec<u8>, depth: usize, budget: &Budget) -> mlua::Result<()> {
    budget.spend(VALUE_STEPS)?;
    budget.fit(out.len())?;
    if depth > DEPTH_MAX || budget.is_stack_full() {
        return Err(Error::runtime(format!("Cannot serialise, excessive depth ({depth})")));
    }
    match value {
        Value::Nil => out.extend(b"null"),
        Value::LightUserData(data) if data.0.is_null() => out.extend(b"null"),
        Value::Boolean(yes) => out.extend(yes.to_string().as_bytes()),
        Value::Integer(number) => out.extend(format_g(*number as f64, 14).as_bytes()),
        Value::Number(number) if number.is_finite() => out.extend(format_g(*number, 14).as_bytes()),
        Value::Number(_) => {
            return Err(Error::runtime("Cannot serialise number: must not be NaN or Inf"));
        }
        Value::String(text) => write_text(&text.as_bytes(), out, budget)?,
        Value::Table(table) => write_table(table, out, depth, budget)?,
        other => {
            let kind = other.type_name();
            return Err(Error::runtime(format!("Cannot serialise {kind}: type not supported")));
        }
    }
    Ok(())
}

fn write_text(text: &[u8], out: &mut Vec<u8>, budget: &Budget) -> mlua::Result<()> {
    /// Bytes between two checks of the budget.
    const CHUNK: usize = 4 * 1024;
    out.push(b'"');
    for chunk in text.chunks(CHUNK) {
        budget.spend_bytes(chunk.len())?;
        budget.fit(out.len() + chunk.len())?;
        escape(chunk, out);
    }
    out.push(b'"');
    Ok(())
}

fn escape(text: &[u8], out: &mut Vec<u8>) {
    for byte in text {
        match byte {
            b'"' | b'\\' | b'/' => out.extend([b'\\', *byte]),
            b'\x08' => out.extend(b"\\b"),
            b'\t' => out.extend(b"\\t"),
            b'\n' => out.extend(b"\\n"),
            b'\x0c' => out.extend(b"\\f"),
            b'\r' => out.extend(b"\\r"),
            0..0x20 | 0x7f => out.extend(format!("\\u{byte:04x}").as_bytes()),
            _ => out.push(*byte),
        }
    }
}

/// Returns the largest index of a table that is an array, and `None` for any other table.
fn array_length(table: &Table, budget: &Budget) -> mlua::Result<Option<i64>> {
    let (count, Some(largest @ 1..)) = count_keys(table, budget)? else { return Ok(None) };
    if largest > SPARSE_SAFE && largest > 2 * count as i64 {
        return Err(Error::runtime("Cannot serialise table: excessively sparse array"));
    }
    Ok(Some(largest))
}

fn write_table(
    table: &Table,
    out: &mut Vec<u8>,
    depth: usize,
    budget: &Budget,
) -> mlua::Result<()> {
    if let Some(length) = array_length(table, budget)? {
        out.push(b'[');
        for at in 1..=length {
            if at > 1 {
                out.push(b',');
            }
            write(&table.raw_get(at)?, out, depth + 1, budget)?;
        }
        out.push(b']');
        return Ok(());
    }
    out.push(b'{');
    let mut first = true;
    table.for_each(|key: Value, value: Value| {
        if !std::mem::replace(&mut first, false) {
            out.push(b',');
        }
        match key {
            Value::String(text) => write_text(&text.as_bytes(), out, budget)?,
            Value::Integer(number) => write_text(number.to_string().as_bytes(), out, budget)?,
            Value::Number(number) => write_text(format_g(number, 14).as_bytes(), out, budget)?,
            _ => {
                return Err(Error::runtime(
                    "Cannot serialise table: table key must be a number or string",
                ));
            }
        }
        out.push(b':');
        write(&value, out, depth + 1, budget)
    })?;
    out.push(b'}');
    Ok(())
}

struct JsonReader<'a> {
    text: &'a [u8],
    at: usize,
    budget: &'a Budget,
}

impl JsonReader<'_> {
    fn unexpected(&self, expected: &str) -> Error {
        let found = if self.at >= self.text.len() { "T_END" } else { "invalid token" };
        let position = self.at + 1;
        Error::runtime(format!("Expected {expected} but found {found} at character {position}"))
    }

    fn peek(&self) -> Option<u8> {
        self.text.get(self.at).copied()
    }

    fn space(&mut self) {
        while let Some(b' ' | b'\t' | b'\n' | b'\r') = self.peek() {
            self.at += 1;
        }
    }

    /// Skips whitespace, and consumes `byte` if it is next.
    fn consume(&mut self, byte: u8) -> bool {
        self.space();
        let is_next = self.peek() == Some(byte);
        self.at += usize::from(is_next);
        is_next
    }

    fn word(&mut self, word: &str) -> bool {
        let is_next =
            self.text.get(self.at..).is_some_and(|rest| rest.starts_with(word.as_bytes()));
        self.at += if is_next { word.len() } else { 0 };
        is_next
    }

    fn value(&mut self, lua: &Lua, depth: usize) -> mlua::Result<Value> {
        if depth > DEPTH_MAX || self.budget.is_stack_full() {
            return Err(Error::runtime(format!("Found too many nested data structures ({depth})")));
        }
        self.budget.spend(VALUE_STEPS)?;
        self.space();
        match self.peek() {
            Some(b'{') => self.object(lua, depth).map(Value::Table),
            Some(b'[') => self.array(lua, depth).map(Value::Table),
            Some(b'"') => Ok(Value::String(lua.create_string(self.string()?)?)),
            Some(b'-' | b'0'..=b'9') => self.number(),
            _ if self.word("true") => Ok(Value::Boolean(true)),
            _ if self.word("false") => Ok(Value::Boolean(false)),
            _ if self.word("null") => Ok(Value::NULL),
            _ => Err(self.unexpected("value")),
        }
    }

    fn number(&mut self) -> mlua::Result<Value> {
        let rest = self.text.get(self.at..).unwrap_or_default();
        let length = rest
            .iter()
            .take_while(|byte| matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E'))
            .count();
        let number = rest.get(..length).and_then(|text| std::str::from_utf8(text).ok());
        let number: f64 =
            number.and_then(|text| text.parse().ok()).ok_or_else(|| self.unexpected("value"))?;
        self.at += length;
        Ok(Value::Number(number))
    }

    fn array(&mut self, lua: &Lua, depth: usize) -> mlua::Result<Table> {
        self.at += 1;
        let array = lua.create_table()?;
        if self.consume(b']') {
            return Ok(array);
        }
        for at in 1.. {
            array.raw_seti(at, self.value(lua, depth + 1)?)?;
            if self.consume(b']') {
                break;
            }
            if !self.consume(b',') {
                return Err(self.unexpected("comma or array end"));
            }
        }
        Ok(array)
    }

    fn object(&mut self, lua: &Lua, depth: usize) -> mlua::Result<Table> {
        self.at += 1;
        let object = lua.create_table()?;
        if self.consume(b'}') {
            return Ok(object);
        }
        loop {
            self.space();
            if self.peek() != Some(b'"') {
                return Err(self.unexpected("object key string"));
            }
            let key = lua.create_string(self.string()?)?;
            if !self.consume(b':') {
                return Err(self.unexpected("colon"));
            }
            object.raw_set(key, self.value(lua, depth + 1)?)?;
            if self.consume(b'}') {
                return Ok(object);
            }
            if !self.consume(b',') {
                return Err(self.unexpected("comma or object end"));
            }
        }
    }

    fn hex(&mut self) -> mlua::Result<u32> {
        let digits =
            self.text.get(self.at..self.at + 4).and_then(|hex| std::str::from_utf8(hex).ok());
        let code = digits.and_then(|digits| u32::from_str_radix(digits, 16).ok());
        self.at += 4;
        code.ok_or_else(|| Error::runtime("Invalid unicode escape code"))
    }

    fn string(&mut self) -> mlua::Result<Vec<u8>> {
        self.at += 1;
        let mut out = Vec::new();
        loop {
            let byte = self.peek().ok_or_else(|| self.unexpected("value"))?;
            self.at += 1;
            match byte {
                b'"' => return Ok(out),
                b'\\' => {
                    let escape = self.peek().ok_or_else(|| self.unexpected("value"))?;
                    self.at += 1;
                    out.push(match escape {
                        b'"' | b'\\' | b'/' => escape,
                        b'b' => 8,
                        b'f' => 12,
                        b'n' => b'\n',
                        b'r' => b'\r',
                        b't' => b'\t',
                        b'u' => {
                            let mut code = self.hex()?;
                            if (0xd800..0xdc00).contains(&code) && self.word("\\u") {
                                let low = self.hex()?;
                                code = 0x1_0000
                                    + ((code - 0xd800) << 10)
                                    + (low.wrapping_sub(0xdc00) & 0x3ff);
                            }
                            let character = char::from_u32(code);
                            let character = character
                                .ok_or_else(|| Error::runtime("Invalid unicode escape code"))?;
                            out.extend(character.encode_utf8(&mut [0; 4]).as_bytes());
                            continue;
                        }
                        _ => return Err(Error::runtime("Invalid escape code")),
                    });
                }
                0..0x20 => return Err(self.unexpected("value")),
                _ => out.push(byte),
            }
        }
    }
}
