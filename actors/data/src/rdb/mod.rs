//! The RDB format of values, as used by `DUMP`, `RESTORE` and RDB files.
//!
//! The reader accepts the encodings of Redis 2.6 to 8.8 and of Valkey up to 9.1. The writer uses
//! the plain encodings where a type has one. Two types are specific to SimpleDynamo, and Redis
//! cannot read them: entities, and collections in their stored form ([`dump_within`]).
//!
//! Source: `rdb.c`, `listpack.c`, `ziplist.c`, `intset.c`, `zipmap.c` and `t_stream.c` of Redis
//! 7.2, and the output of later servers.

mod convert;
mod encodings;
mod entity;
mod field_expiry;
mod file;
mod functions;
mod source;
mod stream;
mod unsupported;
mod writer;

pub use convert::{FileVersion, Omission};
pub use file::{CATALOG_FIELD, File, FileEntry, FileItem, may_have_entities};
pub use functions::{dump_libraries, put_library, restore_libraries};
pub(crate) use source::BUDGET_PER_BYTE;
pub use unsupported::UnsupportedValue;
pub use writer::{FileChecksum, FragmentWriter, put_auxiliary, write_key_in_chunks};

use crate::{
    common::number,
    types::{Hash, KeyData, List, Set, SortedSet, StoredEntity, Stream, tree::TreeResult},
    value::CollectionType,
};
use bytes::Bytes;
use crc::{CRC_64_REDIS, Crc};
use source::Source;
use std::rc::Rc;

/// The format version of `DUMP`: that of Redis 7.2. Only field expiries need a later one.
const VERSION: u16 = 11;
/// The format version of files: that of Redis 7.0.
const FILE_VERSION: u16 = 10;
/// Valkey's own format versions begin here. Redis keeps the lower numbers.
const FIRST_VALKEY_VERSION: u16 = 80;
/// The most bytes by which a `DUMP` payload is longer than the string or stored form inside it.
const DUMP_OVERHEAD: usize = 32;

static CHECKSUM: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);

const TEXT: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const SORTED_SET_TEXT: u8 = 3;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
const MODULE: u8 = 7;
const HASH_ZIPMAP: u8 = 9;
const LIST_ZIPLIST: u8 = 10;
const SET_INTSET: u8 = 11;
const SORTED_SET_ZIPLIST: u8 = 12;
const HASH_ZIPLIST: u8 = 13;
const LIST_QUICKLIST: u8 = 14;
const STREAM: u8 = 15;
const HASH_LISTPACK: u8 = 16;
const SORTED_SET_LISTPACK: u8 = 17;
const LIST_QUICKLIST_2: u8 = 18;
const STREAM_2: u8 = 19;
const SET_LISTPACK: u8 = 20;
const STREAM_3: u8 = 21;
/// A stream of Redis 8.6, which adds the state of idempotent producers.
const STREAM_4: u8 = 26;
/// A stream of Redis 8.8, which adds pending entries that no consumer owns.
const STREAM_5: u8 = 27;
/// An entity. Redis refuses this type.
const ENTITY: u8 = 200;
/// A collection in its stored form: an index into [`STORED_TYPES`], then the bytes.
const STORED: u8 = 201;
const STORED_TYPES: [CollectionType; 5] = [
    CollectionType::List,
    CollectionType::Set,
    CollectionType::SortedSet,
    CollectionType::Hash,
    CollectionType::Stream,
];

/// The server that wrote the data. Redis and Valkey use the type numbers from 22 on differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dialect {
    Redis,
    Valkey,
}

/// A completely parsed value, which this store may not support.
type Decoded = Result<KeyData, UnsupportedValue>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadError {
    /// The payload is too short, or its checksum is wrong.
    Checksum,
    /// The payload is not a valid value of its type.
    Malformed,
    /// The value is far above the size limit.
    TooLarge,
    Unsupported(UnsupportedValue),
}

impl std::fmt::Display for PayloadError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            PayloadError::Checksum => f.write_str("DUMP payload version or checksum are wrong"),
            PayloadError::Malformed => f.write_str("Bad data format"),
            PayloadError::TooLarge => f.write_str(
                "the decoded value is too large for RESTORE (limits.value_bytes): use \
                 `dynamo import`",
            ),
            PayloadError::Unsupported(value) => value.fmt(f),
        }
    }
}

/// Builds a `DUMP` payload. It can fail only for a paged collection.
pub fn dump(content: &mut KeyData) -> TreeResult<Vec<u8>> {
    let mut out = Vec::new();
    write(content, VERSION, &mut out)?;
    Ok(with_footer(out))
}

/// Builds a `RESTORE` payload that is at most a few bytes longer than the larger of the stored
/// value and `value_bytes`.
///
/// Redis's format can be several times as long as the stored value, and then does not fit into a
/// message between nodes. Such a collection is dumped in its stored form, unless it is paged.
pub fn dump_within(content: &mut KeyData, value_bytes: usize) -> TreeResult<Vec<u8>> {
    let plain = dump(content)?;
    let index = (0..).zip(STORED_TYPES).find(|(_, kind)| Some(*kind) == content.kind());
    Ok(match index.filter(|_| !content.is_paged()) {
        Some((index, _)) if plain.len() > value_bytes.saturating_add(DUMP_OVERHEAD) => {
            let mut out = vec![STORED, index];
            put_text(&mut out, content.store(None).value().map_or(&[], |value| &value[..]));
            with_footer(out)
        }
        _ => plain,
    })
}

fn with_footer(mut out: Vec<u8>) -> Vec<u8> {
    let has_field_expiry = out.first() == Some(&field_expiry::REDIS_HASH);
    out.extend(if has_field_expiry { field_expiry::VERSION } else { VERSION }.to_le_bytes());
    let sum = CHECKSUM.checksum(&out);
    out.extend(sum.to_le_bytes());
    out
}

/// Decodes a `DUMP` payload from a trusted source, without a memory limit.
pub fn restore(dumped: &Bytes) -> Result<KeyData, PayloadError> {
    restore_within(dumped, usize::MAX)
}

/// Decodes a `DUMP` payload, with memory proportional to `value_bytes`, the size limit of a value.
///
/// Any format version is accepted, because type numbers keep their meaning and unknown types are
/// refused.
pub fn restore_within(dumped: &Bytes, value_bytes: usize) -> Result<KeyData, PayloadError> {
    let (rest, sum) = dumped.split_last_chunk::<8>().ok_or(PayloadError::Checksum)?;
    let (body, version) = rest.split_last_chunk::<2>().ok_or(PayloadError::Checksum)?;
    if ![0, CHECKSUM.checksum(rest)].contains(&u64::from_le_bytes(*sum)) {
        return Err(PayloadError::Checksum);
    }
    let is_valkey = u16::from_le_bytes(*version) >= FIRST_VALKEY_VERSION;
    let dialect = if is_valkey { Dialect::Valkey } else { Dialect::Redis };
    let mut from = Source::for_value(dumped.slice(..body.len()), value_bytes);
    let kind = from.byte().ok_or(PayloadError::Malformed)?;
    if kind == STORED {
        // Convert to Redis's format and decode again, so the usual validation applies.
        let mut content = read_stored(&mut from, value_bytes)?;
        let plain = dump(&mut content).map_err(|_| PayloadError::Malformed)?;
        return restore_within(&plain.into(), value_bytes);
    }
    match read(kind, dialect, &mut from) {
        Some(Ok(content)) if from.is_empty() && !content.is_empty_collection() => Ok(content),
        Some(Err(value)) => Err(PayloadError::Unsupported(value)),
        None if from.is_over_budget() => Err(PayloadError::TooLarge),
        Some(Ok(_)) | None => Err(PayloadError::Malformed),
    }
}

fn read_stored(from: &mut Source, value_bytes: usize) -> Result<KeyData, PayloadError> {
    let kind = from.byte().and_then(|index| STORED_TYPES.get(usize::from(index)));
    match (kind, from.text()) {
        (_, Some(bytes)) if bytes.len() > value_bytes => Err(PayloadError::TooLarge),
        (Some(kind), Some(bytes)) if from.is_empty() => {
            Ok(KeyData::Packed(*kind, (&bytes[..]).into()))
        }
        _ => Err(PayloadError::Malformed),
    }
}

/// Reads one value of this type. `None` if it is malformed.
fn read(kind: u8, dialect: Dialect, from: &mut Source) -> Option<Decoded> {
    match (kind, dialect) {
        (MODULE, _) => Some(Err(UnsupportedValue::Module(unsupported::skip_module(from)?))),
        (TEXT..=SORTED_SET | HASH_ZIPMAP..=STREAM_3 | ENTITY, _)
        | (STREAM_4 | STREAM_5, Dialect::Redis) => read_supported(kind, from).map(Ok),
        (field_expiry::REDIS_HASH | field_expiry::REDIS_LISTPACK, Dialect::Redis)
        | (field_expiry::VALKEY_HASH, Dialect::Valkey) => field_expiry::read(kind, from).map(Ok),
        _ => unsupported::skip(kind, dialect, from).map(Err),
    }
}

fn read_supported(kind: u8, from: &mut Source) -> Option<KeyData> {
    Some(match kind {
        TEXT => KeyData::Text((&from.text()?[..]).into()),
        LIST => {
            let count = from.length()?;
            list(from.texts(count)?)
        }
        SET => {
            let count = from.length()?;
            set(from.texts(count)?)
        }
        HASH => {
            let count = from.length()?.checked_mul(2)?;
            hash(from.texts(count)?)?
        }
        SORTED_SET | SORTED_SET_TEXT => {
            let mut members = Vec::new();
            for _ in 0..from.length()? {
                let member = from.element()?;
                let score = if kind == SORTED_SET {
                    f64::from_le_bytes(from.array()?)
                } else {
                    score_in_text(from)?
                };
                members.push((member, score));
            }
            sorted_set(members)?
        }
        LIST_ZIPLIST => list(from.unpack(encodings::ziplist)?),
        LIST_QUICKLIST | LIST_QUICKLIST_2 => {
            let mut all = Vec::new();
            for _ in 0..from.length()? {
                let plain = kind == LIST_QUICKLIST_2 && from.length()? == 1;
                match kind {
                    _ if plain => all.push(from.element()?),
                    LIST_QUICKLIST => all.extend(from.unpack(encodings::ziplist)?),
                    _ => all.extend(from.unpack(encodings::listpack)?),
                }
            }
            list(all)
        }
        SET_INTSET => set(from.unpack(encodings::intset)?),
        SET_LISTPACK => set(from.unpack(encodings::listpack)?),
        HASH_ZIPMAP => hash(from.unpack(encodings::zipmap)?)?,
        HASH_ZIPLIST => hash(from.unpack(encodings::ziplist)?)?,
        HASH_LISTPACK => hash(from.unpack(encodings::listpack)?)?,
        SORTED_SET_ZIPLIST => scored(from.unpack(encodings::ziplist)?)?,
        SORTED_SET_LISTPACK => scored(from.unpack(encodings::listpack)?)?,
        STREAM | STREAM_2 | STREAM_3 | STREAM_4 | STREAM_5 => {
            let version = match kind {
                STREAM => 1,
                STREAM_2 => 2,
                STREAM_3 => 3,
                STREAM_4 => 4,
                _ => 5,
            };
            KeyData::Stream(Rc::new(stream::read(from, version)?))
        }
        ENTITY => entity::read(&from.text()?, from)?,
        _ => return None,
    })
}

fn list(elements: Vec<Bytes>) -> KeyData {
    KeyData::List(Rc::new(elements.into_iter().collect()))
}

fn set(members: Vec<Bytes>) -> KeyData {
    KeyData::Set(Rc::new(members.into_iter().collect()))
}

fn hash(fields: Vec<Bytes>) -> Option<KeyData> {
    let (pairs, odd) = fields.as_chunks::<2>();
    let hash = pairs.iter().map(|[field, value]| (field.clone(), value.clone())).collect();
    odd.is_empty().then(|| KeyData::Hash(Rc::new(hash)))
}

fn sorted_set(members: Vec<(Bytes, f64)>) -> Option<KeyData> {
    let numbers = members.iter().all(|(_, score)| !score.is_nan());
    numbers.then(|| KeyData::SortedSet(Rc::new(members.into_iter().collect())))
}

fn scored(parts: Vec<Bytes>) -> Option<KeyData> {
    let (pairs, odd) = parts.as_chunks::<2>();
    let read = |[member, score]: &[Bytes; 2]| Some((member.clone(), number::read_double(score)?));
    let members = pairs.iter().map(read).collect::<Option<Vec<_>>>()?;
    if odd.is_empty() { sorted_set(members) } else { None }
}

/// Reads a score in the old text format: a length and digits, or a marker for infinity or NaN.
fn score_in_text(from: &mut Source) -> Option<f64> {
    match from.byte()? {
        255 => Some(f64::NEG_INFINITY),
        254 => Some(f64::INFINITY),
        253 => None,
        length => number::read_double(&from.take(length.into())?),
    }
}

fn put_length(out: &mut Vec<u8>, length: u64) {
    match (u8::try_from(length), u32::try_from(length)) {
        (Ok(short @ 0..0x40), _) => out.push(short),
        (_, Ok(medium @ 0..0x4000)) => {
            let [_, _, high, low] = medium.to_be_bytes();
            out.extend([0x40 | high, low]);
        }
        (_, Ok(long)) => {
            out.push(0x80);
            out.extend(long.to_be_bytes());
        }
        _ => {
            out.push(0x81);
            out.extend(length.to_be_bytes());
        }
    }
}

fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    put_length(out, text.len() as u64);
    out.extend_from_slice(text);
}

/// Appends the type and the value, for a server that reads the format `version`.
fn write(content: &mut KeyData, version: u16, out: &mut Vec<u8>) -> TreeResult<()> {
    write_with(content, version, out, put_text)
}

/// Like [`write()`]. `put_text` appends the strings of most types, and may drain `out` meanwhile.
fn write_with(
    content: &mut KeyData,
    version: u16,
    out: &mut Vec<u8>,
    mut put_text: impl FnMut(&mut Vec<u8>, &[u8]),
) -> TreeResult<()> {
    if let Some(string) = crate::types::StoredString::of(content)? {
        out.push(TEXT);
        put_text(out, &string.read_all()?);
    } else if let Some(list) = content.collection::<List>() {
        out.push(LIST);
        put_length(out, list.len() as u64);
        list.map_all(|element| put_text(out, element))?;
    } else if let Some(set) = content.collection::<Set>() {
        out.push(SET);
        put_length(out, set.len() as u64);
        set.map_all(|member| put_text(out, member))?;
    } else if let Some(hash) = content.collection::<Hash>() {
        if hash.has_expiries() {
            return field_expiry::write(hash, version, out);
        }
        out.push(HASH);
        put_length(out, hash.len() as u64);
        hash.map_all(|field, value| {
            put_text(out, field);
            put_text(out, value);
        })?;
    } else if let Some(set) = content.collection::<SortedSet>() {
        let is_binary = version >= 8;
        out.push(if is_binary { SORTED_SET } else { SORTED_SET_TEXT });
        put_length(out, set.len() as u64);
        set.map_all(|score, member| {
            put_text(out, member);
            if is_binary {
                out.extend(score.to_le_bytes());
            } else {
                put_text(out, format!("{score:e}").as_bytes());
            }
        })?;
    } else if let Some(stream) = content.collection::<Stream>() {
        let (kind, encoding) = match version {
            ..FILE_VERSION => (STREAM, 1),
            FILE_VERSION => (STREAM_2, 2),
            _ => (STREAM_3, 3),
        };
        out.push(kind);
        stream::write(stream, encoding, out)?;
    } else if let Some(tables) = content.collection::<StoredEntity>().map(|it| it.tables.clone()) {
        out.push(ENTITY);
        put_text(out, content.store(None).value().map_or(&[], |value| &value[..]));
        tables.map_or(Ok(()), |tables| entity::write_rows(&tables, out, put_text))?;
    }
    Ok(())
}

/// Fuzz target: any payload that decodes must survive a round trip.
pub fn fuzz(bytes: &[u8]) {
    let mut dumped = bytes.to_vec();
    dumped.extend(VERSION.to_le_bytes());
    dumped.extend([0; 8]);
    let Ok(mut content) = restore(&dumped.into()) else { return };
    let once = dump(&mut content);
    let again = restore(&once.clone().unwrap_or_default().into()).map(|mut it| dump(&mut it));
    assert!(again == Ok(once), "the round trip changed the dump");
}

#[cfg(test)]
mod tests;
