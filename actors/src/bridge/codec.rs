//! Frames: what a message is on the wire. No input or output here, only bytes.
//!
//! ```text
//! length u32 LE │ tag u16 LE │ checksum u32 LE │ trace, if any │ body
//!               └──────────────────── length ───────────────────────┘
//! ```
//!
//! The body is the message's struct in postcard. In front of it may stand a [`Trace`], also in
//! postcard: then the tag's highest bit is set ([`TRACED`]), which no message's own tag has. A peer
//! of [version](super::hello) 1 knows no traces and is sent none. The
//! checksum is the CRC-32 of length, tag, trace and body, so that a flipped bit costs the connection and never becomes another value. The tag says which
//! struct follows ([`Message::TAGS`]); one that this version does not know is skipped by its length
//! and reported, so that a newer peer may say more.
//!
//! A declared length is compared with the limit and takes no memory: bytes are kept only once they
//! have arrived. The limit also keeps a length that was damaged on the way from holding up a connection for long.
//!
//! **Large frames.** A value that is stored must come through, whatever limits the receiver was configured with. So a
//! frame above [`PLAIN_BYTES_MAX`] is announced: a small frame of its own, with the tag [`ANNOUNCEMENT`], says how long the next one
//! is, and that one is taken at this very length. An older version skips the announcement and applies its limit.
//!
//! Caveats. postcard does not describe itself: a struct cannot gain a field in place, a changed
//! message is a new tag. A CRC finds every error of one bit or one burst of 32 bits inside a frame of
//! right length; where the length itself is hit, a wrong frame passes once in 2³². It is no defence
//! against someone who wants to deceive: that is the network's duty, see [`super::hello`].

use crate::flow::Trace;
use bytes::{Buf, BufMut, BytesMut};
use simpledynamo_protocol::{
    encoding::{Encoded, Sink},
    message::Message,
};
use std::{fmt, sync::LazyLock};

/// Bytes before the body: length, tag, checksum.
pub const HEADER_BYTES: usize = LENGTH_BYTES + FOLLOWING_MIN;
const LENGTH_BYTES: usize = 4;
/// The smallest length a frame may declare: tag and checksum of an empty body.
const FOLLOWING_MIN: usize = 6;

/// The largest frame that needs no announcement, bytes: no configuration has a smaller limit.
pub const PLAIN_BYTES_MAX: usize = 960 * 1024;
/// The largest frame of all, bytes: the largest value that any configuration allows, and all that belongs to it.
pub const FRAME_BYTES_MAX: usize = 1 << 30;
/// The tag of an announcement. Its body is the length of the next frame, u32 LE, header included.
pub const ANNOUNCEMENT: u16 = 0x7fff;
/// The size of an announcement, bytes.
pub const ANNOUNCEMENT_BYTES: usize = HEADER_BYTES + LENGTH_BYTES;

/// The bit of a tag that says that a trace stands before the body.
pub const TRACED: u16 = 0x8000;

/// Why bytes are no frame, or a message does not become one. On a connection every one of them ends
/// it: after a broken frame nobody knows where the next begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CodecError {
    /// Larger than the limit, header included; `bytes` is 0 where an encoder stopped before it knew.
    TooLarge {
        /// The declared size.
        bytes: usize,
        /// The largest allowed.
        limit: usize,
    },
    /// The declared length does not even hold the header.
    TooShort(usize),
    /// The checksum does not fit: bytes were changed on the way.
    Checksum,
}

impl fmt::Display for CodecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CodecError::TooLarge { bytes: 0, limit } => {
                write!(f, "the message does not fit into {limit} bytes")
            }
            CodecError::TooLarge { bytes, limit } => {
                write!(
                    f,
                    "a frame of {bytes} bytes is above the limit of {limit} (frame_bytes) and was not announced"
                )
            }
            CodecError::TooShort(length) => write!(f, "a frame cannot have the length {length}"),
            CodecError::Checksum => f.write_str("the checksum does not fit: damaged on the way"),
        }
    }
}

impl std::error::Error for CodecError {}

/// Appends `message` as one frame to `out` and returns how many bytes it takes, with its trace and its announcement where
/// there are such. `limit` does not count the announcement.
///
/// # Errors
/// [`CodecError::TooLarge`] where the frame would be larger than `limit` bytes; `out` is then as it
/// was, and has never held more than `limit` bytes and a word beyond it.
pub fn encode(
    message: &Message,
    trace: Option<&Trace>,
    out: &mut BytesMut,
    limit: usize,
) -> Result<usize, CodecError> {
    let start = out.len();
    let too_large = CodecError::TooLarge { bytes: 0, limit };
    if limit < HEADER_BYTES {
        return Err(too_large);
    }
    out.extend_from_slice(&[0; HEADER_BYTES]);
    let mut tail = Tail { out, end: start.saturating_add(limit), fits: true };
    if let Some(trace) = trace {
        trace.put(&mut tail);
    }
    message.put_body(&mut tail);
    let fits = tail.fits;
    let tag = message.tag() | if trace.is_some() { TRACED } else { 0 };
    let size = out.len() - start;
    let length = u32::try_from(size - LENGTH_BYTES);
    let (true, Ok(length)) = (fits, length) else {
        out.truncate(start);
        return Err(too_large);
    };
    finish(out.get_mut(start..).unwrap_or_default(), length, tag);
    if size <= PLAIN_BYTES_MAX {
        return Ok(size);
    }
    let frame = out.split_off(start);
    out.reserve(ANNOUNCEMENT_BYTES + size);
    out.put_bytes(0, HEADER_BYTES);
    out.put_u32_le(length + LENGTH_BYTES as u32);
    let following = (ANNOUNCEMENT_BYTES - LENGTH_BYTES) as u32;
    finish(out.get_mut(start..).unwrap_or_default(), following, ANNOUNCEMENT);
    out.put_slice(&frame);
    Ok(ANNOUNCEMENT_BYTES + size)
}

/// Writes the header of a frame whose body is there.
fn finish(frame: &mut [u8], length: u32, tag: u16) {
    let (mut header, body) = frame.split_at_mut(HEADER_BYTES.min(frame.len()));
    header.put_u32_le(length);
    header.put_u16_le(tag);
    header.put_u32_le(checksum(length, tag, body));
}

/// What one frame held.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decoded {
    /// A message.
    Message(Message),
    /// A message with its trace.
    Traced(Message, Trace),
    /// A whole frame that this version cannot read, of a tag or with a body that it does not know;
    /// skipped. A later version's command is such a one.
    Unknown(u16),
}

/// Takes frames off the front of a buffer of received bytes.
#[derive(Clone, Copy, Debug)]
pub struct Decoder {
    limit: usize,
}

impl Decoder {
    /// A decoder of frames up to `limit` bytes, header included, and of announced ones of any length.
    #[must_use]
    pub fn new(limit: usize) -> Decoder {
        Decoder { limit }
    }

    /// The next frame; none where it has not wholly arrived.
    ///
    /// # Errors
    /// Every [`CodecError`]. The buffer is then of no further use.
    #[inline]
    pub fn decode(&self, received: &mut BytesMut) -> Result<Option<Decoded>, CodecError> {
        let Some(Frame { tag, body, size }) = front(received, self.limit)? else { return Ok(None) };
        let (tag, traced) = (tag & !TRACED, tag & TRACED != 0);
        let decoded = read(tag, traced, body).unwrap_or(Decoded::Unknown(tag));
        received.advance(size);
        Ok(Some(decoded))
    }
}

/// A whole frame.
struct Frame<'a> {
    tag: u16,
    body: &'a [u8],
    /// With its announcement.
    size: usize,
}

/// How many bytes the first frame takes, with its announcement; none where it has not wholly arrived.
#[cfg(feature = "harness")]
pub(crate) fn front_bytes(bytes: &[u8]) -> Result<Option<usize>, CodecError> {
    Ok(front(bytes, FRAME_BYTES_MAX)?.map(|frame| frame.size))
}

/// The first frame, which may be announced.
fn front(bytes: &[u8], limit: usize) -> Result<Option<Frame<'_>>, CodecError> {
    let Some(first) = frame(bytes, limit)? else { return Ok(None) };
    let (ANNOUNCEMENT, Some((announced, []))) = (first.tag, split_u32(first.body)) else {
        return Ok(Some(first));
    };
    let rest = bytes.get(first.size..).unwrap_or_default();
    let announced = usize::try_from(announced).unwrap_or(usize::MAX).min(FRAME_BYTES_MAX);
    let large = frame(rest, announced)?;
    Ok(large.map(|large| Frame { size: first.size + large.size, ..large }))
}

/// The first frame of up to `limit` bytes, as it stands there.
fn frame(bytes: &[u8], limit: usize) -> Result<Option<Frame<'_>>, CodecError> {
    let Some((length, rest)) = split_u32(bytes) else { return Ok(None) };
    let following = usize::try_from(length).unwrap_or(usize::MAX);
    let size = following.saturating_add(LENGTH_BYTES);
    if size > limit {
        return Err(CodecError::TooLarge { bytes: size, limit });
    }
    if following < FOLLOWING_MIN {
        return Err(CodecError::TooShort(following));
    }
    let Some(mut body) = rest.get(..following) else { return Ok(None) };
    let (tag, declared) = (body.get_u16_le(), body.get_u32_le());
    if checksum(length, tag, body) != declared {
        return Err(CodecError::Checksum);
    }
    Ok(Some(Frame { tag, body, size }))
}

/// The message of a whole frame, where this version can read it.
#[inline]
fn read(tag: u16, traced: bool, mut rest: &[u8]) -> Option<Decoded> {
    let trace = if traced { Some(Trace::take(&mut rest)?) } else { None };
    let message = Message::from_body(tag, rest)?;
    Some(match trace {
        Some(trace) => Decoded::Traced(message, trace),
        None => Decoded::Message(message),
    })
}

/// The numbers of the traced frames among these whole frames, in order.
pub(super) fn traced(frames: &[u8]) -> Vec<u64> {
    let (mut numbers, mut rest) = (Vec::new(), frames);
    while let Some((length, after)) = split_u32(rest) {
        let Some((frame, next)) =
            usize::try_from(length).ok().and_then(|length| after.split_at_checked(length))
        else {
            break;
        };
        rest = next;
        let tag = frame.first_chunk().map_or(0, |tag| u16::from_le_bytes(*tag));
        let mut trace = frame.get(FOLLOWING_MIN..).unwrap_or_default();
        if tag & TRACED != 0
            && let Some(Trace { seq, .. }) = Trace::take(&mut trace)
        {
            numbers.push(seq);
        }
    }
    numbers
}

fn split_u32(bytes: &[u8]) -> Option<(u32, &[u8])> {
    bytes.split_first_chunk().map(|(length, rest)| (u32::from_le_bytes(*length), rest))
}

fn checksum(length: u32, tag: u16, body: &[u8]) -> u32 {
    /// A new one asks the processor what it can do, and each update costs as much as some hundred bytes.
    static FRESH: LazyLock<crc32fast::Hasher> = LazyLock::new(crc32fast::Hasher::new);
    let [a, b, c, d] = length.to_le_bytes();
    let [e, f] = tag.to_le_bytes();
    let mut crc = FRESH.clone();
    crc.update(&[a, b, c, d, e, f]);
    crc.update(body);
    crc.finalize()
}

/// Where a frame is written: the end of a shared buffer, up to a bound.
struct Tail<'a> {
    out: &'a mut BytesMut,
    end: usize,
    /// Nothing was left out so far.
    fits: bool,
}

impl Sink for Tail<'_> {
    #[inline]
    fn append(&mut self, bytes: &[u8]) {
        if self.out.len() + bytes.len() <= self.end {
            self.out.extend_from_slice(bytes);
        } else {
            self.fits = false;
        }
    }

    #[inline]
    fn append_first(&mut self, bytes: [u8; 8], count: usize) {
        let end = self.out.len() + count;
        if end <= self.end {
            self.out.extend_from_slice(&bytes);
            self.out.truncate(end);
        } else {
            self.fits = false;
        }
    }
}
