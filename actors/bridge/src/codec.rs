//! Frame codec: the wire format of messages between nodes. Does no I/O.
//!
//! ```text
//! length u32 LE │ tag u16 LE │ checksum u32 LE │ trace, if any │ stamp, if any │ body
//!               └──────────────────────────── length ───────────────────────────────┘
//! ```
//!
//! The body is the message's struct in postcard. If the tag's highest bit is set ([`TRACED`]), a
//! [`Trace`] in postcard precedes the body. With the bit [`STAMPED`], the epoch of a ring map follows
//! as a varint. Epoch 0 is not written.
//! The checksum is the CRC-32 of length, tag, trace and body, so a flipped bit closes the
//! connection instead of changing a value. The tag selects the struct ([`Message::TAGS`]). A frame
//! with an unknown tag is skipped and counted, so newer peers can add messages.
//!
//! The decoder allocates only for bytes that have arrived, never for a declared length. The size
//! limit also keeps a corrupted length from blocking a connection for long.
//!
//! **Large frames.** A stored value must reach its replicas whatever limits they are configured
//! with. A frame above [`PLAIN_BYTES_MAX`] is therefore preceded by an [`ANNOUNCEMENT`] frame with
//! its length, and is accepted up to that length.
//!
//! **Batches.** The frames of one write share a checksum: they are the body of a [`BATCH`] frame, and
//! their own checksums are 0.
//!
//! Caveats. postcard is not self-describing, so a changed message needs a new tag. The CRC detects
//! every burst error of up to 32 bits; if the length itself is corrupted, a bad frame passes once
//! in 2³². It does not protect against an attacker: see [`super::hello`].

use crate::flow::Trace;
use bytes::{Buf, BufMut, BytesMut};
use simpledynamo_protocol::{
    codec::{Encoded, Sink},
    message::Message,
};
use std::{cell::Cell, fmt, sync::LazyLock};

/// Bytes before the body: length, tag, checksum.
pub const HEADER_BYTES: usize = LENGTH_BYTES + FOLLOWING_MIN;
const LENGTH_BYTES: usize = 4;
/// The smallest length that a frame may declare: tag and checksum of an empty body.
const FOLLOWING_MIN: usize = 6;

/// The largest frame that is sent without an `ANNOUNCEMENT` of its length. Every receiver accepts
/// this size, whatever its configured limit.
pub const PLAIN_BYTES_MAX: usize = 960 * 1024;
/// The largest frame: the largest configurable value plus its metadata.
pub const FRAME_BYTES_MAX: usize = 1 << 30;
/// The tag of a frame that announces a large frame. Its body is the length of the next frame, u32
/// LE, header included.
pub const ANNOUNCEMENT: u16 = 0x7fff;
pub const ANNOUNCEMENT_BYTES: usize = HEADER_BYTES + LENGTH_BYTES;
/// The tag of a frame whose body is a sequence of frames without checksums.
pub const BATCH: u16 = 0x7ffe;

/// The tag bit that marks a frame as carrying a trace.
pub const TRACED: u16 = 0x8000;
/// The tag bit that marks a frame as carrying a stamp.
pub const STAMPED: u16 = 0x4000;

/// An encoding or decoding error. A decoding error closes the connection, because the start of the
/// next frame is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CodecError {
    /// The frame exceeds the limit, header included. `bytes` is 0 if the encoder stopped early.
    TooLarge {
        bytes: usize,
        limit: usize,
    },
    /// The declared length does not cover the tag and the checksum.
    TooShort(usize),
    Checksum,
    /// The lengths of the frames in a batch do not add up to its body.
    Batch,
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
            CodecError::TooShort(length) => write!(f, "invalid frame length {length}"),
            CodecError::Batch => f.write_str("a frame does not fit into its batch"),
            CodecError::Checksum => {
                f.write_str("checksum mismatch: the frame was corrupted in transit")
            }
        }
    }
}

impl std::error::Error for CodecError {}

/// Appends `message` to `out` as one frame. Returns the bytes appended, including trace and
/// announcement. `limit` excludes the announcement.
///
/// # Errors
/// [`CodecError::TooLarge`] if the frame exceeds `limit`. `out` is then unchanged, and never grew
/// by more than `limit` bytes plus one word.
pub fn encode(
    message: &Message,
    trace: Option<&Trace>,
    out: &mut BytesMut,
    limit: usize,
) -> Result<usize, CodecError> {
    encode_stamped(message, trace, 0, out, limit)
}

/// Like [`encode`], for a message that is stamped with `epoch`.
pub fn encode_stamped(
    message: &Message,
    trace: Option<&Trace>,
    epoch: u64,
    out: &mut BytesMut,
    limit: usize,
) -> Result<usize, CodecError> {
    let start = out.len();
    let size = encode_without_checksum(message, trace, epoch, out, limit)?;
    write_checksums(out.get_mut(start..).unwrap_or_default());
    Ok(size)
}

/// Like [`encode_stamped`], but leaves the checksum to `write_checksums` or [`wrap_in_batch`].
pub(super) fn encode_without_checksum(
    message: &Message,
    trace: Option<&Trace>,
    epoch: u64,
    out: &mut BytesMut,
    limit: usize,
) -> Result<usize, CodecError> {
    let start = out.len();
    let too_large = CodecError::TooLarge { bytes: 0, limit };
    if limit < HEADER_BYTES {
        return Err(too_large);
    }
    out.extend_from_slice(&[0; HEADER_BYTES]);
    let mut tail = BoundedSink { out, end: start.saturating_add(limit), fits: true };
    if let Some(trace) = trace {
        trace.put(&mut tail);
    }
    if epoch > 0 {
        epoch.put(&mut tail);
    }
    message.put_body(&mut tail);
    let fits = tail.fits;
    let tag = message.tag()
        | if trace.is_some() { TRACED } else { 0 }
        | if epoch > 0 { STAMPED } else { 0 };
    let size = out.len() - start;
    let length = u32::try_from(size - LENGTH_BYTES);
    let (true, Ok(length)) = (fits, length) else {
        out.truncate(start);
        return Err(too_large);
    };
    set_header(out.get_mut(start..).unwrap_or_default(), length, tag);
    if size <= PLAIN_BYTES_MAX {
        return Ok(size);
    }
    let frame = out.split_off(start);
    out.reserve(ANNOUNCEMENT_BYTES + size);
    out.put_bytes(0, HEADER_BYTES);
    out.put_u32_le(length + LENGTH_BYTES as u32);
    let following = (ANNOUNCEMENT_BYTES - LENGTH_BYTES) as u32;
    set_header(out.get_mut(start..).unwrap_or_default(), following, ANNOUNCEMENT);
    out.put_slice(&frame);
    Ok(ANNOUNCEMENT_BYTES + size)
}

/// Fills in the length and the tag of a frame whose body is already written.
fn set_header(mut frame: &mut [u8], length: u32, tag: u16) {
    frame.put_u32_le(length);
    frame.put_u16_le(tag);
}

/// Fills in the checksum of each frame.
pub(super) fn write_checksums(mut frames: &mut [u8]) {
    while let Some(([a, b, c, d, e, f, declared @ ..], rest)) =
        frames.split_first_chunk_mut::<HEADER_BYTES>()
    {
        let (length, tag) = (u32::from_le_bytes([*a, *b, *c, *d]), u16::from_le_bytes([*e, *f]));
        let (body, next) = rest.split_at_mut(length as usize - FOLLOWING_MIN);
        *declared = checksum(length, tag, body).to_le_bytes();
        frames = next;
    }
}

/// Wraps the frames in a [`BATCH`]. If that would exceed [`PLAIN_BYTES_MAX`], each gets a checksum.
pub fn wrap_in_batch(frames: &mut BytesMut) {
    let bytes = frames.len();
    if let Ok(length) = u32::try_from(FOLLOWING_MIN + bytes)
        && HEADER_BYTES + bytes <= PLAIN_BYTES_MAX
    {
        frames.put_bytes(0, HEADER_BYTES);
        frames.copy_within(..bytes, HEADER_BYTES);
        set_header(frames, length, BATCH);
    }
    write_checksums(frames);
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decoded {
    Message(Message),
    Traced(Message, Trace),
    /// A message with the epoch of its stamp, which is not 0.
    Stamped(Message, Option<Trace>, u64),
    /// A complete frame with an unknown tag or an unreadable body, such as a command of a newer
    /// version. It is skipped.
    Unknown(u16),
}

/// Decodes the frames of one connection.
#[derive(Clone, Debug)]
pub struct Decoder {
    limit: usize,
    /// The unread bytes of the current batch, whose checksum is verified.
    in_batch: Cell<usize>,
}

impl Decoder {
    /// `limit` is the largest frame accepted without an `ANNOUNCEMENT`, in bytes, header included.
    #[must_use]
    pub fn new(limit: usize) -> Decoder {
        Decoder { limit, in_batch: Cell::new(0) }
    }

    /// Removes the next frame from `received`. Returns `None` if it is incomplete. After an error
    /// the buffer is unusable.
    #[inline]
    pub fn decode(&self, received: &mut BytesMut) -> Result<Option<Decoded>, CodecError> {
        let Frame { tag, body, size } = if self.in_batch.get() > 0 {
            self.next_of_batch(received)?
        } else {
            match front(received, self.limit)? {
                None => return Ok(None),
                Some(Frame { tag: BATCH, body, size }) if !body.is_empty() => {
                    self.in_batch.set(body.len());
                    received.advance(size - self.in_batch.get());
                    self.next_of_batch(received)?
                }
                Some(frame) => frame,
            }
        };
        let (tag, traced) = (tag & !TRACED, tag & TRACED != 0);
        let decoded = read(tag, traced, body).unwrap_or(Decoded::Unknown(tag));
        received.advance(size);
        Ok(Some(decoded))
    }

    #[inline]
    fn next_of_batch<'a>(&self, received: &'a [u8]) -> Result<Frame<'a>, CodecError> {
        let batch = received.get(..self.in_batch.get()).unwrap_or_default();
        let (length, rest) = split_u32(batch).ok_or(CodecError::Batch)?;
        let following = rest.get(..length as usize).ok_or(CodecError::Batch)?;
        let ([low, high, ..], body) =
            following.split_first_chunk::<FOLLOWING_MIN>().ok_or(CodecError::Batch)?;
        let size = LENGTH_BYTES + following.len();
        self.in_batch.set(batch.len() - size);
        Ok(Frame { tag: u16::from_le_bytes([*low, *high]), body, size })
    }
}

struct Frame<'a> {
    tag: u16,
    body: &'a [u8],
    /// Bytes that the frame occupies, including its announcement.
    size: usize,
}

pub fn front_bytes(bytes: &[u8]) -> Result<Option<usize>, CodecError> {
    Ok(front(bytes, FRAME_BYTES_MAX)?.map(|frame| frame.size))
}

/// Parses the first frame. If that is an announcement, returns the frame that it announces.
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

/// Parses the first frame, without interpreting announcements.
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

/// Decodes a frame's payload. `None` if this version cannot read it.
#[inline]
fn read(tag: u16, traced: bool, mut rest: &[u8]) -> Option<Decoded> {
    let trace = if traced { Some(Trace::take(&mut rest)?) } else { None };
    if tag & STAMPED != 0 {
        let epoch = u64::take(&mut rest).filter(|epoch| *epoch > 0)?;
        return Some(Decoded::Stamped(Message::from_body(tag & !STAMPED, rest)?, trace, epoch));
    }
    let message = Message::from_body(tag, rest)?;
    Some(match trace {
        Some(trace) => Decoded::Traced(message, trace),
        None => Decoded::Message(message),
    })
}

/// Returns the sequence number of each trace in a buffer of complete frames, in order.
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
    /// Cloned for each frame, because creating a hasher runs CPU feature detection. Each `update`
    /// call costs as much as hashing a few hundred bytes.
    static FRESH: LazyLock<crc32fast::Hasher> = LazyLock::new(crc32fast::Hasher::new);
    let [a, b, c, d] = length.to_le_bytes();
    let [e, f] = tag.to_le_bytes();
    let mut crc = FRESH.clone();
    crc.update(&[a, b, c, d, e, f]);
    crc.update(body);
    crc.finalize()
}

/// Appends to a shared buffer, up to the offset `end`.
struct BoundedSink<'a> {
    out: &'a mut BytesMut,
    end: usize,
    fits: bool,
}

impl Sink for BoundedSink<'_> {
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
