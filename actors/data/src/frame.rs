//! RESP replies and their encoding in RESP2 and RESP3.
//!
//! A command returns a protocol-independent [`Frame`]. In RESP2, a map becomes a flat array, a set
//! becomes an array, and nil has two encodings.
//!
//! Nodes exchange composite replies in a third, internal encoding, `Encoding::Packed`. It is RESP3,
//! extended to distinguish a nil array from nil and pairs from arrays. `unpack` converts it to
//! either protocol in one pass, without recursion, and is safe on arbitrary bytes.

use crate::common::error_code::ErrorCode;
use crate::{common::number, operation::Reply, value::Value};
use std::{borrow::Cow, io::Write};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The default.
    Resp2,
    /// After `HELLO 3`.
    Resp3,
}

impl Protocol {
    #[must_use]
    pub fn number(self) -> i64 {
        match self {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Frame {
    Ok,
    Nil,
    /// Differs from `Nil` only in RESP2.
    NilArray,
    Int(i64),
    /// A bulk string in RESP2.
    Double(f64),
    /// 1 or 0 in RESP2.
    Bool(bool),
    /// An integer of any length: a bulk string in RESP2.
    BigNumber(String),
    Bulk(Value),
    /// Text that is sent as a bulk string.
    Text(Cow<'static, str>),
    /// A verbatim string in RESP3, and a bulk string in RESP2.
    Verbatim(String),
    /// A simple string.
    Status(Cow<'static, str>),
    /// An error text that starts with its code.
    Error(Cow<'static, str>),
    Array(Vec<Frame>),
    Set(Vec<Frame>),
    Map(Vec<(Frame, Frame)>),
    /// An array of two-element arrays in RESP3, and a flat array in RESP2.
    Pairs(Vec<(Frame, Frame)>),
    /// A map in RESP3, and an array of two-element arrays in RESP2, as `XREAD` returns.
    Keyed(Vec<(Frame, Frame)>),
    /// A reply in the internal encoding.
    Packed(Value),
    /// A push message. An array in RESP2.
    Push(Vec<Frame>),
    /// Consecutive replies to one command, as for `SUBSCRIBE` with several channels.
    Several(Vec<Frame>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Encoding {
    Resp2,
    Resp3,
    Packed,
}

const NIL_ARRAY: &[u8] = b"*-1\r\n";
/// Packed encoding: starts a pair that is a nested array only in RESP3.
const PAIR: &[u8] = b";\r\n";
/// Packed encoding: starts a pair that is a nested array only in RESP2.
const KEYED: &[u8] = b"^\r\n";

impl Frame {
    /// Whether a command has found a key of another type.
    #[must_use]
    pub fn is_wrong_type(&self) -> bool {
        matches!(self, Frame::Error(text) if ErrorCode::WrongType.matches(text))
    }

    pub fn error(text: impl Into<Cow<'static, str>>) -> Frame {
        Frame::Error(text.into())
    }

    pub fn text(text: impl Into<Cow<'static, str>>) -> Frame {
        Frame::Text(text.into())
    }

    #[must_use]
    pub fn bulk(bytes: &[u8]) -> Frame {
        Frame::Bulk(bytes.into())
    }

    #[must_use]
    pub fn bulk_or_nil(bytes: Option<&bytes::Bytes>) -> Frame {
        bytes.map_or(Frame::Nil, |bytes| Frame::bulk(bytes))
    }

    #[must_use]
    pub fn count(count: u64) -> Frame {
        Frame::Int(i64::try_from(count).unwrap_or(i64::MAX))
    }

    #[must_use]
    pub fn length(length: usize) -> Frame {
        Frame::Int(i64::try_from(length).unwrap_or(i64::MAX))
    }

    #[must_use]
    pub fn flag(yes: bool) -> Frame {
        Frame::Int(i64::from(yes))
    }

    #[must_use]
    pub fn map<const N: usize>(pairs: [(&'static str, Frame); N]) -> Frame {
        Frame::Map(pairs.map(|(name, frame)| (Frame::text(name), frame)).into())
    }

    pub fn encode(&self, protocol: Protocol, out: &mut Vec<u8>) {
        let encoding = if protocol == Protocol::Resp3 { Encoding::Resp3 } else { Encoding::Resp2 };
        self.write(encoding, out);
    }

    /// Encodes the reply for a [`Frame::Packed`].
    #[must_use]
    pub fn packed(&self) -> Value {
        let mut packed = Vec::new();
        self.write(Encoding::Packed, &mut packed);
        packed.into()
    }

    /// The approximate encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        /// A type byte, a length and two CRLFs.
        const HEAD_BYTES: usize = 8;
        let body = match self {
            Frame::Ok | Frame::Nil | Frame::NilArray | Frame::Bool(_) => 0,
            Frame::Int(_) | Frame::Double(_) => HEAD_BYTES,
            Frame::Bulk(value) | Frame::Packed(value) => value.len(),
            Frame::BigNumber(text) | Frame::Verbatim(text) => text.len(),
            Frame::Text(text) | Frame::Status(text) | Frame::Error(text) => text.len(),
            Frame::Array(all) | Frame::Set(all) | Frame::Push(all) | Frame::Several(all) => {
                all.iter().map(Frame::size).sum()
            }
            Frame::Map(pairs) | Frame::Pairs(pairs) | Frame::Keyed(pairs) => {
                pairs.iter().map(|(first, second)| first.size() + second.size()).sum()
            }
        };
        HEAD_BYTES + body
    }

    /// The elements of an array. `None` if the frame is not an array or is malformed.
    #[must_use]
    pub fn into_parts(self) -> Option<Vec<Frame>> {
        let packed = match self {
            Frame::Array(frames) => return Some(frames),
            Frame::Packed(packed) => packed,
            _ => return None,
        };
        let (count, mut rest) = number_line(packed.strip_prefix(b"*")?)?;
        let mut parts = Vec::new();
        for _ in 0..count {
            let after = unpack(rest, true, &mut Vec::new())?;
            let (part, _) = rest.split_at_checked(rest.len() - after.len())?;
            parts.push(part_of_packed(part)?);
            rest = after;
        }
        rest.is_empty().then_some(parts)
    }

    fn write(&self, encoding: Encoding, out: &mut Vec<u8>) {
        let resp2 = encoding == Encoding::Resp2;
        match self {
            Frame::Ok => out.extend_from_slice(b"+OK\r\n"),
            Frame::Nil if resp2 => out.extend_from_slice(b"$-1\r\n"),
            Frame::NilArray if encoding != Encoding::Resp3 => out.extend_from_slice(b"*-1\r\n"),
            Frame::Nil | Frame::NilArray => out.extend_from_slice(b"_\r\n"),
            Frame::Int(number) => head(out, b':', *number),
            Frame::Double(number) if resp2 => bulk(out, number::double(*number).as_bytes()),
            Frame::Double(number) => head(out, b',', number::double(*number)),
            Frame::Bool(yes) if resp2 => head(out, b':', i64::from(*yes)),
            Frame::Bool(yes) => head(out, b'#', if *yes { 't' } else { 'f' }),
            Frame::BigNumber(digits) if resp2 => bulk(out, digits.as_bytes()),
            Frame::BigNumber(digits) => line(out, b'(', digits),
            Frame::Bulk(value) => bulk(out, value),
            Frame::Text(text) => bulk(out, text.as_bytes()),
            Frame::Verbatim(text) if resp2 => bulk(out, text.as_bytes()),
            Frame::Verbatim(text) => {
                head(out, b'=', text.len() + 4);
                out.extend_from_slice(b"txt:");
                out.extend_from_slice(text.as_bytes());
                out.extend_from_slice(b"\r\n");
            }
            Frame::Status(text) => line(out, b'+', text),
            Frame::Error(text) => line(out, b'-', text),
            Frame::Array(frames) => many(frames, b'*', encoding, out),
            Frame::Set(frames) => many(frames, if resp2 { b'*' } else { b'~' }, encoding, out),
            Frame::Push(frames) => many(frames, if resp2 { b'*' } else { b'>' }, encoding, out),
            Frame::Map(pairs) => {
                let (kind, items) =
                    if resp2 { (b'*', 2 * pairs.len()) } else { (b'%', pairs.len()) };
                head(out, kind, items);
                for (key, value) in pairs {
                    key.write(encoding, out);
                    value.write(encoding, out);
                }
            }
            Frame::Pairs(pairs) => {
                let (kind, items, each): (_, _, &[u8]) = match encoding {
                    Encoding::Resp2 => (b'*', 2 * pairs.len(), b""),
                    Encoding::Resp3 => (b'*', pairs.len(), b"*2\r\n"),
                    Encoding::Packed => (b'&', pairs.len(), PAIR),
                };
                pairs_after(each, pairs, encoding, out, (kind, items));
            }
            Frame::Keyed(pairs) => {
                let (kind, each): (_, &[u8]) = match encoding {
                    Encoding::Resp2 => (b'*', b"*2\r\n"),
                    Encoding::Resp3 => (b'%', b""),
                    Encoding::Packed => (b'@', KEYED),
                };
                pairs_after(each, pairs, encoding, out, (kind, pairs.len()));
            }
            Frame::Packed(value) if encoding == Encoding::Packed => out.extend_from_slice(value),
            Frame::Packed(value) => {
                let start = out.len();
                if unpack(value, resp2, out).is_none_or(|rest| !rest.is_empty()) {
                    out.truncate(start);
                    line(out, b'-', "ERR another node sent a malformed reply");
                }
            }
            Frame::Several(frames) => frames.iter().for_each(|frame| frame.write(encoding, out)),
        }
    }
}

/// Parses a line that holds a number. Also returns the remaining bytes.
fn number_line(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let end = bytes.iter().position(|byte| *byte == b'\r')?;
    let (text, after) = bytes.split_at(end);
    Some((std::str::from_utf8(text).ok()?.parse().ok()?, after.strip_prefix(b"\r\n")?))
}

/// Decodes one packed frame. A composite frame stays packed.
fn part_of_packed(packed: &[u8]) -> Option<Frame> {
    let (kind, after) = packed.split_first()?;
    let text = || String::from_utf8(after.strip_suffix(b"\r\n")?.to_vec()).ok();
    Some(match kind {
        b'_' => Frame::Nil,
        b'*' if packed == NIL_ARRAY => Frame::NilArray,
        b'+' if packed == b"+OK\r\n" => Frame::Ok,
        b'+' => Frame::Status(text()?.into()),
        b'-' => Frame::Error(text()?.into()),
        b':' => Frame::Int(text()?.parse().ok()?),
        b'$' => {
            let (length, body) = number_line(after)?;
            Frame::bulk(body.get(..length)?)
        }
        _ => Frame::Packed(packed.into()),
    })
}

/// Converts the first packed reply to RESP2 or RESP3 and appends it. Returns the remaining bytes,
/// or `None` if it is malformed.
fn unpack<'a>(packed: &'a [u8], resp2: bool, out: &mut Vec<u8>) -> Option<&'a [u8]> {
    let mut rest = packed;
    let mut expected: usize = 1;
    while expected > 0 {
        let (kind, after) = rest.split_first()?;
        let end = after.iter().position(|byte| *byte == b'\r')?;
        let (text, after) = after.split_at(end);
        rest = after.strip_prefix(b"\r\n")?;
        if let b';' | b'^' = kind {
            // The markers `;` and `^` start a pair and do not count as frames. `;` becomes an array
            // header only in RESP3, and `^` only in RESP2.
            if resp2 == (*kind == b'^') {
                out.extend_from_slice(b"*2\r\n");
            }
            continue;
        }
        expected -= 1;
        let count = || std::str::from_utf8(text).ok()?.parse::<usize>().ok();
        match kind {
            b'$' | b'=' => {
                let length = count()?;
                let (body, after) = rest.split_at_checked(length)?;
                rest = after.strip_prefix(b"\r\n")?;
                if *kind == b'=' && resp2 {
                    bulk(out, body.get(4..)?);
                } else {
                    head(out, *kind, length);
                    out.extend_from_slice(body);
                    out.extend_from_slice(b"\r\n");
                }
            }
            b'*' if text == b"-1" => {
                out.extend_from_slice(if resp2 { b"*-1\r\n" } else { b"_\r\n" })
            }
            b'*' | b'~' | b'>' => {
                expected = expected.checked_add(count()?)?;
                head(out, if resp2 { b'*' } else { *kind }, count()?);
            }
            b'%' | b'&' | b'@' => {
                let double = count()?.checked_mul(2)?;
                expected = expected.checked_add(double)?;
                match (resp2, kind) {
                    (true, b'@') | (false, b'&') => head(out, b'*', double / 2),
                    (true, _) => head(out, b'*', double),
                    (false, _) => head(out, b'%', double / 2),
                }
            }
            b'_' if resp2 => out.extend_from_slice(b"$-1\r\n"),
            b',' | b'(' if resp2 => bulk(out, text),
            b'#' if resp2 => head(out, b':', u8::from(text == b"t")),
            b'_' | b',' | b'(' | b'#' | b':' | b'+' | b'-' => {
                out.push(*kind);
                out.extend_from_slice(text);
                out.extend_from_slice(b"\r\n");
            }
            _ => return None,
        }
    }
    Some(rest)
}

impl From<Reply> for Frame {
    fn from(reply: Reply) -> Frame {
        match reply {
            Reply::Ok => Frame::Ok,
            Reply::Nil => Frame::Nil,
            Reply::Int(number) => Frame::Int(number),
            Reply::Bulk(value) => Frame::Bulk(value),
            Reply::Status(text) => Frame::Status(text.into()),
            Reply::Error(text) => Frame::Error(text.into()),
            Reply::Packed(value) if *value == *NIL_ARRAY => Frame::NilArray,
            Reply::Packed(value) => Frame::Packed(value),
            Reply::Txn(_) => Frame::error("ERR unexpected internal reply"),
        }
    }
}

impl From<Frame> for Reply {
    fn from(frame: Frame) -> Reply {
        match frame {
            Frame::Ok => Reply::Ok,
            Frame::Nil => Reply::Nil,
            Frame::Int(number) => Reply::Int(number),
            Frame::Bulk(value) => Reply::Bulk(value),
            Frame::Text(text) => Reply::Bulk(Value::from(&*text)),
            Frame::Status(text) => Reply::Status(text.into_owned()),
            Frame::Error(text) => Reply::Error(text.into_owned()),
            Frame::Packed(value) => Reply::Packed(value),
            other => Reply::Packed(other.packed()),
        }
    }
}

/// Concatenates [`Frame::Keyed`] replies, which may be packed. An empty list gives a nil array.
#[must_use]
pub fn merged(mut parts: Vec<Frame>) -> Frame {
    if parts.len() < 2 {
        return parts.pop().unwrap_or(Frame::NilArray);
    }
    let (mut keys, mut bodies) = (0_usize, Vec::new());
    for part in parts {
        let packed = part.packed();
        let Some((count, body)) = packed.strip_prefix(b"@").and_then(number_line) else {
            return Frame::error("ERR another node sent a malformed reply");
        };
        keys = keys.saturating_add(count);
        bodies.extend_from_slice(body);
    }
    let mut concatenated = Vec::new();
    head(&mut concatenated, b'@', keys);
    concatenated.append(&mut bodies);
    Frame::Packed(concatenated.into())
}

fn head(out: &mut Vec<u8>, kind: u8, number: impl std::fmt::Display) {
    out.push(kind);
    // Writing to a vector cannot fail.
    let _ = write!(out, "{number}\r\n");
}

fn bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    head(out, b'$', bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Writes a one-line reply. Line breaks become spaces, because an error may quote client input.
fn line(out: &mut Vec<u8>, kind: u8, text: &str) {
    out.push(kind);
    out.extend(text.bytes().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
    out.extend_from_slice(b"\r\n");
}

/// Writes a header with this type and count, and then each pair with the prefix `each`.
fn pairs_after(
    each: &[u8],
    pairs: &[(Frame, Frame)],
    encoding: Encoding,
    out: &mut Vec<u8>,
    (kind, items): (u8, usize),
) {
    head(out, kind, items);
    for (first, second) in pairs {
        out.extend_from_slice(each);
        first.write(encoding, out);
        second.write(encoding, out);
    }
}

fn many(frames: &[Frame], kind: u8, encoding: Encoding, out: &mut Vec<u8>) {
    head(out, kind, frames.len());
    for frame in frames {
        frame.write(encoding, out);
    }
}

/// Fuzz target: arbitrary packed bytes must encode to a complete reply in both protocols.
pub fn fuzz(bytes: &[u8]) {
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        let mut out = Vec::new();
        Frame::Packed(bytes.into()).encode(protocol, &mut out);
        assert!(out.ends_with(b"\r\n"), "incomplete reply");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn both(frame: &Frame) -> (String, String) {
        [Protocol::Resp2, Protocol::Resp3]
            .map(|protocol| {
                let mut out = Vec::new();
                frame.encode(protocol, &mut out);
                String::from_utf8(out).unwrap()
            })
            .into()
    }

    fn pair(resp2: &str, resp3: &str) -> (String, String) {
        (resp2.to_owned(), resp3.to_owned())
    }

    #[test]
    fn kinds_that_differ_between_the_protocols() {
        assert_eq!(both(&Frame::Nil), pair("$-1\r\n", "_\r\n"));
        assert_eq!(both(&Frame::NilArray), pair("*-1\r\n", "_\r\n"));
        let map = Frame::map([("a", Frame::Int(-1))]);
        assert_eq!(both(&map), pair("*2\r\n$1\r\na\r\n:-1\r\n", "%1\r\n$1\r\na\r\n:-1\r\n"));
        let set = Frame::Set(vec![Frame::Ok]);
        assert_eq!(both(&set), pair("*1\r\n+OK\r\n", "~1\r\n+OK\r\n"));
        let text = Frame::Verbatim("hi".into());
        assert_eq!(both(&text), pair("$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n"));
        assert_eq!(both(&Frame::Double(1.5)), pair("$3\r\n1.5\r\n", ",1.5\r\n"));
        let pairs = Frame::Pairs(vec![(Frame::text("a"), Frame::Int(1))]);
        assert_eq!(both(&pairs), pair("*2\r\n$1\r\na\r\n:1\r\n", "*1\r\n*2\r\n$1\r\na\r\n:1\r\n"));
    }

    #[test]
    fn a_packed_reply_reads_as_the_reply_itself() {
        let reply = Frame::Array(vec![
            Frame::Nil,
            Frame::NilArray,
            Frame::Double(-0.1),
            Frame::Bool(true),
            Frame::Bool(false),
            Frame::BigNumber("123".into()),
            Frame::Verbatim("a\r\nb".into()),
            Frame::bulk(b"\r\n:1"),
            Frame::error("ERR no"),
            Frame::Status("PONG".into()),
            Frame::Set(vec![Frame::Int(1), Frame::Int(2)]),
            Frame::map([("k", Frame::Array(vec![]))]),
            Frame::Pairs(vec![(Frame::Int(1), Frame::Pairs(vec![(Frame::Nil, Frame::Nil)]))]),
            Frame::Keyed(vec![(Frame::text("k"), Frame::Array(vec![Frame::Int(1)]))]),
            Frame::Int(7),
        ]);
        let packed = Frame::from(Reply::from(reply.clone()));
        assert!(matches!(packed, Frame::Packed(_)));
        assert_eq!(both(&packed), both(&reply));
        let within = |frame: &Frame| Frame::Array(vec![frame.clone(), Frame::Ok]);
        let twice = Frame::from(Reply::from(within(&packed)));
        assert_eq!(both(&twice), both(&within(&reply)));
        let parts = packed.into_parts().unwrap();
        assert_eq!(parts.last(), Some(&Frame::Int(7)));
        assert_eq!(parts[7], Frame::bulk(b"\r\n:1"));
        assert_eq!(both(&Frame::Array(parts)), both(&reply));
        assert_eq!(Frame::Packed((&b"*2\r\n:1\r\n"[..]).into()).into_parts(), None);
    }

    #[test]
    fn a_malformed_packed_reply_is_an_error() {
        for bytes in [
            "",
            "*1\r\n",
            ":1\r\n:2\r\n",
            "$5\r\nab\r\n",
            "?\r\n",
            "*99999999999999999999\r\n",
            "$3\r\nabcd\r",
        ] {
            let (resp2, resp3) = both(&Frame::Packed(bytes.into()));
            assert!(resp2.starts_with("-ERR ") && resp3.starts_with("-ERR "), "{bytes:?}");
        }
    }

    #[test]
    fn an_error_stays_on_one_line() {
        let (bytes, _) = both(&Frame::error("ERR what\r\n+OK"));
        assert_eq!(bytes, "-ERR what  +OK\r\n");
    }
}
