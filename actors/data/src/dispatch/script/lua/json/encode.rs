//! `cjson.encode`, with Redis's output format: `1e+20`, `\/`, and `{}` for an empty table.

use super::settings::{InvalidNumbers, JsonSettings};
use crate::dispatch::script::lua::{
    budget::{Budget, VALUE_STEPS},
    values::{count_keys, format_g, type_name},
};
use mlua::{Error, Function, Lua, Table, Value};

pub(super) fn encode(
    lua: &Lua,
    value: &Value,
    settings: JsonSettings,
    budget: &Budget,
) -> mlua::Result<Vec<u8>> {
    // No script can reach the interpreter's own globals.
    let next = lua.globals().raw_get("next")?;
    let mut writer = JsonWriter { out: Vec::new(), open: Vec::new(), next, settings, budget };
    writer.value(value)?;
    while let Some(innermost) = writer.open.pop() {
        if let Some(value) = writer.advance(innermost)? {
            writer.value(&value)?;
        }
    }
    Ok(writer.out)
}

fn unsupported(kind: &str, reason: &str) -> Error {
    Error::runtime(format!("Cannot serialise {kind}: {reason}"))
}

/// A table that is partly written. Its `last` index is 0, or its `last` key nil, at the start.
enum OpenTable {
    Array { table: Table, last: i64, length: i64 },
    Object { table: Table, last: Value },
}

struct JsonWriter<'a> {
    out: Vec<u8>,
    /// The enclosing tables. Recursion would exceed the stack, or Lua's 200 nested C calls.
    open: Vec<OpenTable>,
    /// Lua's function `next`.
    next: Function,
    settings: JsonSettings,
    budget: &'a Budget,
}

impl JsonWriter<'_> {
    /// Writes a scalar, or opens a table.
    fn value(&mut self, value: &Value) -> mlua::Result<()> {
        self.budget.spend(VALUE_STEPS)?;
        self.budget.fit(self.out.len())?;
        match value {
            Value::Nil => self.out.extend(b"null"),
            Value::LightUserData(data) if data.0.is_null() => self.out.extend(b"null"),
            Value::Boolean(yes) => self.out.extend(yes.to_string().as_bytes()),
            Value::Integer(number) => return self.number(*number as f64),
            Value::Number(number) => return self.number(*number),
            Value::String(text) => return self.text(&text.as_bytes()),
            Value::Table(table) => return self.open_table(table.clone()),
            other => return Err(unsupported(type_name(other), "type not supported")),
        }
        Ok(())
    }

    fn number(&mut self, number: f64) -> mlua::Result<()> {
        let digits = self.settings.precision.unsigned_abs() as usize;
        match (number.is_finite(), self.settings.invalid_numbers) {
            (true, _) | (false, InvalidNumbers::Write) => {
                self.out.extend(format_g(number, digits).as_bytes());
            }
            (false, InvalidNumbers::Null) => self.out.extend(b"null"),
            (false, InvalidNumbers::Refuse) => {
                return Err(unsupported("number", "must not be NaN or Inf"));
            }
        }
        Ok(())
    }

    fn text(&mut self, text: &[u8]) -> mlua::Result<()> {
        /// Bytes between two checks of the budget.
        const CHUNK: usize = 4 * 1024;
        self.out.push(b'"');
        for chunk in text.chunks(CHUNK) {
            self.budget.spend_bytes(chunk.len())?;
            self.budget.fit(self.out.len() + chunk.len())?;
            escape(chunk, &mut self.out);
        }
        self.out.push(b'"');
        Ok(())
    }

    /// Returns the largest index of a table that is an array, and `None` for any other table.
    fn array_length(&self, table: &Table) -> mlua::Result<Option<i64>> {
        // A larger key, such as a time in milliseconds, is no index.
        const INDEX_MAX: i64 = i32::MAX as i64;
        let (count, Some(largest @ 1..=INDEX_MAX)) = count_keys(table, self.budget)? else {
            return Ok(None);
        };
        let ratio = i64::from(self.settings.sparse_ratio);
        let is_sparse = ratio > 0
            && largest > self.settings.sparse_safe.into()
            && largest > ratio.saturating_mul(count as i64);
        if is_sparse && !self.settings.converts_sparse {
            return Err(unsupported("table", "excessively sparse array"));
        }
        Ok((!is_sparse).then_some(largest))
    }

    fn open_table(&mut self, table: Table) -> mlua::Result<()> {
        let depth = self.open.len() as i32 + 1;
        if depth > self.settings.encode_depth_max() {
            return Err(Error::runtime(format!("Cannot serialise, excessive nesting ({depth})")));
        }
        let length = self.array_length(&table)?;
        self.out.push(if length.is_some() { b'[' } else { b'{' });
        self.open.push(match length {
            Some(length) => OpenTable::Array { table, last: 0, length },
            None => OpenTable::Object { table, last: Value::Nil },
        });
        Ok(())
    }

    /// Writes the text before a table's next value, and returns that value. Closes the table if it has
    /// no further value.
    fn advance(&mut self, innermost: OpenTable) -> mlua::Result<Option<Value>> {
        match innermost {
            OpenTable::Array { last, length, .. } if last == length => {
                self.out.push(b']');
                Ok(None)
            }
            OpenTable::Array { table, last, length } => {
                if last > 0 {
                    self.out.push(b',');
                }
                let value = table.raw_get(last + 1)?;
                self.open.push(OpenTable::Array { table, last: last + 1, length });
                Ok(Some(value))
            }
            OpenTable::Object { table, last } => {
                let (key, value): (Value, Value) = self.next.call((&table, &last))?;
                if key.is_nil() {
                    self.out.push(b'}');
                    return Ok(None);
                }
                if !last.is_nil() {
                    self.out.push(b',');
                }
                self.key(&key)?;
                self.out.push(b':');
                self.open.push(OpenTable::Object { table, last: key });
                Ok(Some(value))
            }
        }
    }

    fn key(&mut self, key: &Value) -> mlua::Result<()> {
        let number = match key {
            Value::String(text) => return self.text(&text.as_bytes()),
            Value::Integer(number) => *number as f64,
            Value::Number(number) => *number,
            other => {
                return Err(unsupported(type_name(other), "table key must be a number or string"));
            }
        };
        self.out.push(b'"');
        self.number(number)?;
        self.out.push(b'"');
        Ok(())
    }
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
