//! Writing RDB files: key fragments, auxiliary fields and the checksum.

use super::{
    CHECKSUM, ENTITY, FILE_VERSION,
    file::{ACTIVE_FIELD, AUXILIARY, DATABASE, ENTITY_FIELD, MILLISECONDS},
    put_length, put_text, stream, write, write_with,
};
use crate::{
    types::{LiveKey, Stream, tree::TreeResult},
    value::database::Database,
};
use crc::Digest;

pub fn put_auxiliary(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    out.push(AUXILIARY);
    put_text(out, name);
    put_text(out, value);
}

/// Writes a fragment of an RDB file. Each fragment selects its own databases, so fragments can be
/// concatenated in any order.
#[derive(Debug, Default)]
pub struct FragmentWriter {
    bytes: Vec<u8>,
    keys: u64,
    database: Option<Database>,
    /// A reusable buffer for the type and value of one key.
    body: Vec<u8>,
}

impl FragmentWriter {
    /// Appends a key. It can fail only for a paged collection, and then appends nothing.
    pub fn add(&mut self, database: Database, name: &[u8], live: &mut LiveKey) -> TreeResult<()> {
        let mut body = std::mem::take(&mut self.body);
        body.clear();
        write(&mut live.content, FILE_VERSION, &mut body)?;
        self.put_active_times(live)?;
        self.put(database, name, live.expires_at, &body);
        self.body = body;
        Ok(())
    }

    fn put_active_times(&mut self, live: &mut LiveKey) -> TreeResult<()> {
        if let Some(stream) = live.content.collection::<Stream>().filter(|it| it.group_count() > 0)
        {
            put_auxiliary(&mut self.bytes, ACTIVE_FIELD, &stream::active_times(stream)?);
        }
        Ok(())
    }

    pub(super) fn put(
        &mut self,
        of: Database,
        name: &[u8],
        expires_at: Option<u64>,
        body: &[u8],
    ) -> bool {
        let Some((kind, value)) = body.split_first() else { return false };
        let out = &mut self.bytes;
        if self.database != Some(of) {
            self.database = Some(of);
            out.push(DATABASE);
            put_length(out, of.number() as u64);
        }
        self.keys += 1;
        if *kind == ENTITY {
            let mut field = expires_at.unwrap_or(0).to_le_bytes().to_vec();
            put_text(&mut field, name);
            let Some((header, rows)) = super::entity::split(value) else { return false };
            field.extend(header);
            put_auxiliary(out, ENTITY_FIELD, &field);
            out.extend(rows);
            return true;
        }
        if let Some(at) = expires_at {
            out.push(MILLISECONDS);
            out.extend(at.to_le_bytes());
        }
        out.push(*kind);
        put_text(out, name);
        out.extend(value);
        true
    }

    /// Returns the fragment and its number of keys.
    #[must_use]
    pub fn end(self) -> (Vec<u8>, u64) {
        (self.bytes, self.keys)
    }
}

/// Writes a fragment with one key, and passes it to `emit` in consecutive chunks. A stream, or a
/// hash with field expiries, is one chunk.
pub fn write_key_in_chunks(
    database: Database,
    name: &[u8],
    live: &mut LiveKey,
    mut emit: impl FnMut(Vec<u8>),
) -> TreeResult<()> {
    const CHUNK_BYTES: usize = 256 * 1024;
    let mut head = FragmentWriter::default();
    head.put_active_times(live)?;
    let (mut head, expires_at) = (Some(head), live.expires_at);
    let mut flush = |chunk: Vec<u8>| match head.take() {
        Some(mut head) => {
            head.put(database, name, expires_at, &chunk);
            emit(head.bytes);
        }
        None => emit(chunk),
    };
    let mut out = Vec::new();
    write_with(&mut live.content, FILE_VERSION, &mut out, |out, text| {
        if out.len() >= CHUNK_BYTES {
            flush(std::mem::take(out));
        }
        put_text(out, text);
    })?;
    flush(out);
    Ok(())
}

/// The incremental CRC-64 that ends an RDB file.
pub struct FileChecksum(Digest<'static, u64>);

impl Default for FileChecksum {
    fn default() -> FileChecksum {
        FileChecksum(CHECKSUM.digest())
    }
}

impl FileChecksum {
    pub fn add(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    #[must_use]
    pub fn end(self) -> u64 {
        self.0.finalize()
    }
}
