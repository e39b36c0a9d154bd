//! `cjson.decode`: a parser without recursion. Like Redis's, it accepts more than JSON: control
//! characters in strings, and all numbers of C's `strtod`, such as `NaN`, `+1` and `0x1f`.

use super::settings::JsonSettings;
use crate::dispatch::script::lua::budget::{Budget, VALUE_STEPS};
use mlua::{Error, Lua, LuaString, Table, Value};

pub(super) fn decode(
    lua: &Lua,
    text: &[u8],
    settings: JsonSettings,
    budget: &Budget,
) -> mlua::Result<Value> {
    budget.spend_bytes(text.len())?;
    if matches!(text, [0, _, ..] | [_, 0, ..]) {
        return Err(Error::runtime("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut reader = JsonReader { lua, text, at: 0, token_at: 0, settings, budget };
    let value = reader.value()?;
    match reader.token()? {
        Token::End => Ok(value),
        other => Err(reader.unexpected("the end", &other)),
    }
}

enum Token {
    ObjectBegin,
    ObjectEnd,
    ArrayBegin,
    ArrayEnd,
    Colon,
    Comma,
    Scalar(Value),
    End,
    /// Malformed text, with its description.
    Invalid(&'static str),
}

impl Token {
    /// The name in error messages.
    fn name(&self) -> &'static str {
        match self {
            Token::ObjectBegin => "T_OBJ_BEGIN",
            Token::ObjectEnd => "T_OBJ_END",
            Token::ArrayBegin => "T_ARR_BEGIN",
            Token::ArrayEnd => "T_ARR_END",
            Token::Colon => "T_COLON",
            Token::Comma => "T_COMMA",
            Token::Scalar(Value::String(_)) => "T_STRING",
            Token::Scalar(Value::Number(_)) => "T_NUMBER",
            Token::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Token::Scalar(_) => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(description) => description,
        }
    }
}

/// The place of the next value in an enclosing table.
enum Place {
    Index(usize),
    Key(LuaString),
}

struct JsonReader<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    at: usize,
    /// The start of the last token, or of its malformed part.
    token_at: usize,
    settings: JsonSettings,
    budget: &'a Budget,
}

impl<'a> JsonReader<'a> {
    fn unexpected(&self, expected: &str, found: &Token) -> Error {
        let found = found.name();
        let position = self.token_at + 1;
        Error::runtime(format!("Expected {expected} but found {found} at character {position}"))
    }

    fn value(&mut self) -> mlua::Result<Value> {
        let mut open: Vec<(Table, Place)> = Vec::new();
        let mut first = self.token()?;
        loop {
            self.budget.spend(VALUE_STEPS)?;
            let mut value = match first {
                Token::Scalar(value) => value,
                Token::ArrayBegin => {
                    let array = self.new_table(open.len())?;
                    first = self.token()?;
                    if !matches!(first, Token::ArrayEnd) {
                        open.push((array, Place::Index(1)));
                        continue;
                    }
                    Value::Table(array)
                }
                Token::ObjectBegin => {
                    let object = self.new_table(open.len())?;
                    let token = self.token()?;
                    if !matches!(token, Token::ObjectEnd) {
                        open.push((object, self.key(token)?));
                        first = self.token()?;
                        continue;
                    }
                    Value::Table(object)
                }
                other => return Err(self.unexpected("value", &other)),
            };
            loop {
                let Some((table, place)) = open.pop() else { return Ok(value) };
                if let Some(next) = self.store(&table, place, value)? {
                    open.push((table, next));
                    break;
                }
                value = Value::Table(table);
            }
            first = self.token()?;
        }
    }

    fn new_table(&self, enclosing_tables: usize) -> mlua::Result<Table> {
        let depth = enclosing_tables as i32 + 1;
        if depth > self.settings.decode_depth_max() {
            let at = self.at;
            let text = format!("Found too many nested data structures ({depth}) at character {at}");
            return Err(Error::runtime(text));
        }
        self.lua.create_table()
    }

    /// Parses a key and its colon.
    fn key(&mut self, first: Token) -> mlua::Result<Place> {
        let Token::Scalar(Value::String(key)) = first else {
            return Err(self.unexpected("object key string", &first));
        };
        match self.token()? {
            Token::Colon => Ok(Place::Key(key)),
            other => Err(self.unexpected("colon", &other)),
        }
    }

    /// Stores a value, and parses up to the table's next one. `None` if the table ends.
    fn store(&mut self, table: &Table, place: Place, value: Value) -> mlua::Result<Option<Place>> {
        match place {
            Place::Index(index) => {
                table.raw_seti(index, value)?;
                match self.token()? {
                    Token::ArrayEnd => Ok(None),
                    Token::Comma => Ok(Some(Place::Index(index + 1))),
                    other => Err(self.unexpected("comma or array end", &other)),
                }
            }
            Place::Key(key) => {
                table.raw_set(key, value)?;
                match self.token()? {
                    Token::ObjectEnd => Ok(None),
                    Token::Comma => self.token().and_then(|first| self.key(first)).map(Some),
                    other => Err(self.unexpected("comma or object end", &other)),
                }
            }
        }
    }

    fn rest(&self) -> &'a [u8] {
        self.text.get(self.at..).unwrap_or_default()
    }

    fn token(&mut self) -> mlua::Result<Token> {
        self.at += count(self.rest(), |byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r'));
        self.token_at = self.at;
        let (length, token) = match self.rest() {
            // The text ends at a zero byte, as a string does in C.
            [] | [0, ..] => (0, Token::End),
            [b'{', ..] => (1, Token::ObjectBegin),
            [b'}', ..] => (1, Token::ObjectEnd),
            [b'[', ..] => (1, Token::ArrayBegin),
            [b']', ..] => (1, Token::ArrayEnd),
            [b':', ..] => (1, Token::Colon),
            [b',', ..] => (1, Token::Comma),
            [b'"', ..] => return self.string(),
            [b't', b'r', b'u', b'e', ..] => (4, Token::Scalar(Value::Boolean(true))),
            [b'f', b'a', b'l', b's', b'e', ..] => (5, Token::Scalar(Value::Boolean(false))),
            [b'n', b'u', b'l', b'l', ..] => (4, Token::Scalar(Value::NULL)),
            [b'-' | b'0'..=b'9', ..] => return self.number(),
            rest if self.settings.decodes_invalid_numbers && is_outside_json(rest) => {
                return self.number();
            }
            _ => (0, Token::Invalid("invalid token")),
        };
        self.at += length;
        Ok(token)
    }

    fn number(&mut self) -> mlua::Result<Token> {
        let rest = self.rest();
        let is_allowed = self.settings.decodes_invalid_numbers || !is_outside_json(rest);
        let text = rest.get(..if is_allowed { number_length(rest) } else { 0 }).unwrap_or_default();
        self.at += text.len();
        let number = match std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()) {
            Some(number) => Some(number),
            // Only Lua parses a hexadecimal number, and a NaN with a payload.
            None => self.lua.coerce_number(Value::String(self.lua.create_string(text)?))?,
        };
        Ok(number.map_or(Token::Invalid("invalid number"), |it| Token::Scalar(Value::Number(it))))
    }

    fn string(&mut self) -> mlua::Result<Token> {
        self.at += 1;
        let mut out = Vec::new();
        let fault = loop {
            let rest = self.rest();
            let plain = memchr::memchr3(b'"', b'\\', 0, rest).unwrap_or(rest.len());
            let (plain, rest) = rest.split_at(plain);
            out.extend_from_slice(plain);
            self.at += plain.len();
            match rest {
                [b'"', ..] => {
                    self.at += 1;
                    return Ok(Token::Scalar(Value::String(self.lua.create_string(out)?)));
                }
                [b'\\', b'u', ..] => {
                    let Some((character, length)) = unicode_escape(rest) else {
                        break "invalid unicode escape code";
                    };
                    out.extend(character.encode_utf8(&mut [0; 4]).as_bytes());
                    self.at += length;
                }
                [b'\\', after @ ..] => {
                    out.push(match after.first() {
                        Some(byte @ (b'"' | b'\\' | b'/')) => *byte,
                        Some(b'b') => 8,
                        Some(b'f') => 12,
                        Some(b'n') => b'\n',
                        Some(b'r') => b'\r',
                        Some(b't') => b'\t',
                        _ => break "invalid escape code",
                    });
                    self.at += 2;
                }
                _ => break "unexpected end of string",
            }
        };
        self.token_at = self.at;
        Ok(Token::Invalid(fault))
    }
}

/// Parses a leading `\uXXXX`, or a surrogate pair of two. Returns the character and the length.
fn unicode_escape(text: &[u8]) -> Option<(char, usize)> {
    const ESCAPE_BYTES: usize = 6;
    let units = text.as_chunks::<ESCAPE_BYTES>().0.iter().map_while(|escape| {
        let mut digits = escape.strip_prefix(b"\\u")?.iter();
        digits.try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16))
    });
    let character = char::decode_utf16(units).next()?.ok()?;
    Some((character, character.len_utf16() * ESCAPE_BYTES))
}

/// The number of leading bytes that pass `test`.
fn count(text: &[u8], test: impl Fn(&u8) -> bool) -> usize {
    text.iter().take_while(|byte| test(byte)).count()
}

/// Strips a prefix, ignoring case.
fn strip_word<'a>(text: &'a [u8], word: &str) -> Option<&'a [u8]> {
    let (start, rest) = text.split_at_checked(word.len())?;
    start.eq_ignore_ascii_case(word.as_bytes()).then_some(rest)
}

fn strip_sign(text: &[u8]) -> &[u8] {
    match text {
        [b'+' | b'-', rest @ ..] | rest => rest,
    }
}

/// Whether the text starts like one of the numbers that `decode_invalid_numbers` permits.
fn is_outside_json(text: &[u8]) -> bool {
    let unsigned = strip_sign(text);
    text.starts_with(b"+")
        || matches!(unsigned, [b'0', b'x' | b'X' | b'0'..=b'9', ..])
        || strip_word(unsigned, "inf").or_else(|| strip_word(unsigned, "nan")).is_some()
}

/// The length of the prefix that `strtod` would convert, or 0 if there is none.
fn number_length(text: &[u8]) -> usize {
    let unsigned = strip_sign(text);
    let rest = strip_word(unsigned, "0x")
        .and_then(|digits| strip_digits(digits, u8::is_ascii_hexdigit, "p"))
        .or_else(|| strip_digits(unsigned, u8::is_ascii_digit, "e"))
        .or_else(|| strip_word(unsigned, "infinity"))
        .or_else(|| strip_word(unsigned, "inf"))
        .or_else(|| strip_word(unsigned, "nan").map(|rest| strip_payload(rest).unwrap_or(rest)));
    rest.map_or(0, |rest| text.len() - rest.len())
}

/// Strips at least one digit, with an optional point and an optional exponent after `marker`.
fn strip_digits<'a>(text: &'a [u8], is_digit: fn(&u8) -> bool, marker: &str) -> Option<&'a [u8]> {
    let (whole, rest) = text.split_at(count(text, is_digit));
    let (fraction, rest) = match rest {
        [b'.', rest @ ..] => rest.split_at(count(rest, is_digit)),
        _ => (&[][..], rest),
    };
    let after_exponent = strip_word(rest, marker).map(strip_sign).and_then(|exponent| {
        let digits = count(exponent, u8::is_ascii_digit);
        exponent.get(digits..).filter(|_| digits > 0)
    });
    (whole.len() + fraction.len() > 0).then_some(after_exponent.unwrap_or(rest))
}

/// Strips the `(payload)` that may follow `nan`.
fn strip_payload(text: &[u8]) -> Option<&[u8]> {
    let payload = text.strip_prefix(b"(")?;
    let length = count(payload, |byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    payload.get(length..)?.strip_prefix(b")")
}
