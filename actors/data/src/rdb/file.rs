//! Reading RDB files: a header, followed by keys with their values and expiries, and by metadata
//! records.

use super::{
    CHECKSUM, Dialect, Source, UnsupportedValue, read, stream,
    unsupported::{module_name, skip_module},
};
use crate::types::KeyData;
use bytes::Bytes;
use std::rc::Rc;

#[derive(Clone, Debug)]
pub struct FileEntry {
    pub database: u64,
    pub key: Bytes,
    /// Unix milliseconds.
    pub expires_at: Option<u64>,
    pub content: KeyData,
}

#[derive(Clone, Debug)]
pub enum FileItem {
    Key(FileEntry),
    Unsupported(Bytes, UnsupportedValue),
    /// The source of a function library.
    Functions(Bytes),
    /// Data of the named module type that belongs to no key, such as a search index.
    ModuleData(String),
    /// The number of keys in the following database.
    KeyCount(u64),
    /// The file is the base of an append-only directory.
    AppendOnlyBase,
    /// The file comes from one node of a Redis Cluster. This item can repeat.
    ClusterNode,
}

#[derive(Debug)]
pub struct File {
    input: Source,
    total_bytes: usize,
    database: u64,
    dialect: Dialect,
    /// Whether the input is a fragment of a file, which has no end marker.
    is_fragment: bool,
}

const SLOT_INFO: u8 = 244;
pub(super) const FUNCTION: u8 = 245;
const MODULE_DATA: u8 = 247;
pub(super) const AUXILIARY: u8 = 250;
const SIZES: u8 = 251;
pub(super) const MILLISECONDS: u8 = 252;
const SECONDS: u8 = 253;
pub(super) const DATABASE: u8 = 254;
const END: u8 = 255;
const IDLE: u8 = 248;
const FREQUENCY: u8 = 249;
/// The auxiliary field that holds an entity. Redis skips unknown fields.
pub(super) const ENTITY_FIELD: &[u8] = b"dynamo-entity";
/// The auxiliary field before a stream that holds its consumers' active times.
pub(super) const ACTIVE_FIELD: &[u8] = b"dynamo-active";
/// The auxiliary field of a backup that holds the cluster's users, settings and scripts.
pub const CATALOG_FIELD: &[u8] = b"dynamo-catalog";

/// Tests a fragment without decoding it. A key or value can cause a false positive.
#[must_use]
pub fn may_have_entities(fragment: &[u8]) -> bool {
    memchr::memmem::find(fragment, ENTITY_FIELD).is_some()
}

impl File {
    /// Checks the header and the checksum.
    pub fn open(bytes: Bytes) -> Result<File, String> {
        const HEADER_BYTES: usize = 9;
        let (dialect, version) = match bytes.get(..HEADER_BYTES) {
            Some([b'R', b'E', b'D', b'I', b'S', version @ ..]) => (Dialect::Redis, version),
            Some([b'V', b'A', b'L', b'K', b'E', b'Y', version @ ..]) => (Dialect::Valkey, version),
            _ => (Dialect::Redis, &[][..]),
        };
        let version = std::str::from_utf8(version).ok().and_then(|it| it.parse::<u32>().ok());
        let version = version.ok_or("this is not an RDB file of Redis or Valkey")?;
        let input = Source::new(bytes.slice(HEADER_BYTES..));
        if version >= 5
            && let Some((body, sum)) = bytes.split_last_chunk::<8>()
            && ![0, CHECKSUM.checksum(body)].contains(&u64::from_le_bytes(*sum))
        {
            return Err(match is_append_only(input) {
                Some(()) => "this is an append-only file in which commands follow the snapshot: \
                             start a server on it, and import from that server"
                    .into(),
                None => "the file is damaged: its checksum is wrong".into(),
            });
        }
        Ok(File { input, total_bytes: bytes.len(), database: 0, dialect, is_fragment: false })
    }

    /// Reads a fragment, which has no header and no checksum.
    #[must_use]
    pub fn part(bytes: Bytes) -> File {
        let (total_bytes, dialect) = (bytes.len(), Dialect::Redis);
        File { total_bytes, input: Source::new(bytes), database: 0, dialect, is_fragment: true }
    }

    /// Returns the value of [`CATALOG_FIELD`] if the part starts with that field.
    #[must_use]
    pub fn catalog(mut self) -> Option<Bytes> {
        let is_catalog = self.input.byte()? == AUXILIARY && self.input.text()? == CATALOG_FIELD;
        is_catalog.then(|| self.input.text())?
    }

    /// Reads the next key, or `None` at the end. Skips other records; fails on unsupported values.
    pub fn next_entry(&mut self) -> Result<Option<FileEntry>, String> {
        loop {
            match self.next_item()? {
                None => return Ok(None),
                Some(FileItem::Key(entry)) => return Ok(Some(entry)),
                Some(FileItem::Unsupported(_, value)) => return Err(value.to_string()),
                Some(_) => {}
            }
        }
    }

    /// Reads the next record, or `None` at the end. Fails on truncation or an unknown record type.
    pub fn next_item(&mut self) -> Result<Option<FileItem>, String> {
        let at = self.total_bytes - self.input.len();
        match self.item() {
            Some(Some(FileItem::Unsupported(_, value @ UnsupportedValue::UnknownType(_)))) => {
                Err(format!("the file cannot be read from byte {at} on: {value}"))
            }
            Some(item) => Ok(item),
            None => Err(format!("the file cannot be read from byte {at} on: it is damaged")),
        }
    }

    fn item(&mut self) -> Option<Option<FileItem>> {
        let (mut expires_at, mut active_times) = (None, None);
        let item = loop {
            let input = &mut self.input;
            if self.is_fragment && input.is_empty() {
                return Some(None);
            }
            match input.byte()? {
                END => return Some(None),
                FUNCTION => break FileItem::Functions(input.text()?),
                MODULE_DATA => break FileItem::ModuleData(module_name(skip_module(input)?)),
                SLOT_INFO => break input.skip_lengths(3).map(|()| FileItem::ClusterNode)?,
                AUXILIARY => {
                    let (name, value) = (input.text()?, input.text()?);
                    match &name[..] {
                        ENTITY_FIELD => break FileItem::Key(self.entity(Source::new(value))?),
                        ACTIVE_FIELD => active_times = Some(Source::new(value)),
                        b"aof-base" if value == "1" => break FileItem::AppendOnlyBase,
                        b"slot-info" => break FileItem::ClusterNode,
                        _ => {}
                    }
                }
                SIZES => {
                    let (keys, _expiring) = (input.length()?, input.length()?);
                    break FileItem::KeyCount(keys);
                }
                IDLE => input.skip_lengths(1)?,
                FREQUENCY => drop(input.take(1)?),
                MILLISECONDS => expires_at = Some(input.millis()?),
                SECONDS => expires_at = Some(u64::from(u32::from_le_bytes(input.array()?)) * 1_000),
                DATABASE => self.database = input.length()?,
                kind => {
                    let (database, key) = (self.database, input.text()?);
                    break match read(kind, self.dialect, input)? {
                        Ok(mut content) => {
                            if let (KeyData::Stream(it), Some(times)) = (&mut content, active_times)
                            {
                                stream::restore_active_times(Rc::make_mut(it), times)?;
                            }
                            FileItem::Key(FileEntry { database, key, expires_at, content })
                        }
                        Err(value) => FileItem::Unsupported(key, value),
                    };
                }
            }
        };
        Some(Some(item))
    }

    fn entity(&mut self, mut field: Source) -> Option<FileEntry> {
        let expires_at = Some(field.millis()?).filter(|at| *at > 0);
        let key = field.text()?;
        let content = super::entity::read(&field.text()?, &mut self.input)?;
        Some(FileEntry { database: self.database, key, expires_at, content })
    }
}

/// Returns `Some` if the leading auxiliary fields mark the preamble of an append-only file.
fn is_append_only(mut from: Source) -> Option<()> {
    while from.byte()? == AUXILIARY {
        let (name, value) = (from.text()?, from.text()?);
        if (name == "aof-preamble" || name == "aof-base") && value == "1" {
            return Some(());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        rdb::{self, FragmentWriter},
        types::{LiveKey, StoredEntity},
        value::database::Database,
    };

    #[test]
    fn a_fragment_survives_a_round_trip() {
        let (text, entity) = (KeyData::Text("v".into()), StoredEntity::default());
        let mut one = FragmentWriter::default();
        for (number, content, expires_at) in
            [(0, text, Some(7)), (5, KeyData::Entity(Rc::new(entity)), Some(8))]
        {
            let database = Database::new(number).unwrap();
            let mut live = LiveKey { content, expires_at };
            one.add(database, b"k", &mut live).unwrap();
        }
        let (out, keys) = one.end();
        assert_eq!(keys, 2);
        let mut part = File::part(out.into());
        let mut next = || part.next_entry().unwrap();
        let one = next().unwrap();
        assert_eq!((one.database, one.expires_at), (0, Some(7)));
        let other = next().unwrap();
        assert_eq!((other.database, &other.key[..], other.expires_at), (5, &b"k"[..], Some(8)));
        assert_eq!(other.content.store(None).kind_name(), "entity");
        assert!(next().is_none());
    }

    #[test]
    fn a_file_is_read_key_by_key() {
        let mut bytes = b"REDIS0011\xfa\x09redis-ver\x057.2.6\xfe\x00\xfb\x02\x01".to_vec();
        bytes.extend(b"\x00\x01a\x02hi\xfc\x05\0\0\0\0\0\0\0\x04\x01h\x01\x01f\x01v\xfe\x03\x00\x01b\x01c\xff");
        bytes.extend([0; 8]);
        let mut file = File::open(bytes.clone().into()).unwrap();
        let mut all = Vec::new();
        while let Some(entry) = file.next_entry().unwrap() {
            let FileEntry { database, key, expires_at, content } = entry;
            all.push((database, key, expires_at, content.store(None).kind_name()));
        }
        let expected =
            [(0, "a", None, "string"), (0, "h", Some(5), "hash"), (3, "b", None, "string")];
        assert_eq!(all, expected.map(|(d, k, e, c)| (d, Bytes::from(k), e, c)));
        let end = bytes.len() - 9;
        let mut cut = File::open([&bytes[..end - 3], &[0; 8]].concat().into()).unwrap();
        while let Ok(Some(_)) = cut.next_entry() {}
        assert!(cut.next_entry().is_err());
        assert!(File::open("REDISx".into()).is_err());
    }

    #[test]
    fn a_stream_has_the_encoding_of_redis_7_0_and_keeps_its_active_times() {
        let mut stream = crate::types::Stream::default();
        let group = stream.create_group(&"g".into(), Default::default(), None).unwrap();
        for (name, active) in [("a", None), ("b", Some(3))] {
            stream
                .update_consumer(group, &name.into(), |it| (it.seen, it.active) = (7, active))
                .unwrap();
        }
        let mut live = LiveKey { content: KeyData::Stream(Rc::new(stream)), expires_at: None };
        let (mut whole, mut chunks) = (FragmentWriter::default(), Vec::new());
        whole.add(Database::ZERO, b"k", &mut live).unwrap();
        rdb::write_key_in_chunks(Database::ZERO, b"k", &mut live, |it| chunks.extend(it)).unwrap();
        assert_eq!(whole.end().0, chunks);
        assert!(chunks.windows(3).any(|it| it == [rdb::STREAM_2, 1, b'k']));
        let mut read = File::part(chunks.into()).next_entry().unwrap().unwrap();
        assert_eq!(rdb::dump(&mut read.content), rdb::dump(&mut live.content));
    }
}
