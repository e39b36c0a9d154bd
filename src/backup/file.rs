//! The backup file format: an RDB file that Redis can load, divided into checksummed parts.
//!
//! Each part follows an auxiliary field ([`PART`]), which Redis ignores, with the part's length,
//! checksum and key count. This locates damage, and lets a reader keep only one part in memory.
//! Each part starts by selecting its database. A large key has a part of its own, of any length.
//! The file ends with the usual RDB checksum.

use super::{KeysPage, spool::SpooledKey};
use bytes::Bytes;
use simpledynamo_data::rdb::{FileChecksum, put_auxiliary};
use std::{
    fs::File,
    io::{self, BufReader, Read, Seek, Write},
    path::Path,
};

/// The RDB header and an auxiliary field that marks the file as a backup. Only field expiries use
/// an encoding newer than this RDB version.
pub(crate) const HEADER: &[u8] = b"REDIS0010\xfa\x0ddynamo-backup\x011";
/// Name of the auxiliary field before each part.
const PART: &[u8] = b"dynamo-part";
/// Length of the `PART` field: opcode, name length, name, value length and three 8-byte numbers.
const PART_FIELD: usize = 1 + 1 + PART.len() + 1 + 3 * 8;
pub(crate) const END: u8 = 0xff;
/// A part is closed when it reaches this size.
const PART_BYTES: usize = 1024 * 1024;
/// The limit for a part with several keys.
const PART_BYTES_MAX: u64 = 1 << 31;

pub(crate) struct BackupWriter<W> {
    to: W,
    sum: FileChecksum,
    part: Vec<u8>,
    keys: u64,
    pub(crate) bytes: u64,
}

impl<W: Write> BackupWriter<W> {
    pub(crate) fn new(to: W) -> io::Result<BackupWriter<W>> {
        let (sum, part) = (FileChecksum::default(), Vec::with_capacity(PART_BYTES));
        let mut writer = BackupWriter { to, sum, part, keys: 0, bytes: 0 };
        writer.write(HEADER)?;
        Ok(writer)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.sum.add(bytes);
        self.bytes += bytes.len() as u64;
        self.to.write_all(bytes)
    }

    /// Appends a page of keys. Each page contains its own `SELECTDB` opcodes.
    pub(crate) fn add(&mut self, page: &KeysPage) -> io::Result<()> {
        self.part.extend_from_slice(&page.bytes);
        self.keys += page.keys;
        if self.part.len() >= PART_BYTES { self.close_part() } else { Ok(()) }
    }

    /// Appends a large key as a part, or a key group as several.
    pub(crate) fn add_large(&mut self, key: SpooledKey) -> io::Result<()> {
        let SpooledKey { mut file, parts } = key;
        let mut chunk = Vec::new();
        for [mut left, checksum, keys] in parts {
            self.begin_part([left, checksum, keys])?;
            while left > 0 {
                chunk.resize(usize::try_from(left).map_or(PART_BYTES, |it| it.min(PART_BYTES)), 0);
                file.read_exact(&mut chunk)?;
                self.write(&chunk)?;
                left -= chunk.len() as u64;
            }
        }
        Ok(())
    }

    /// Writes a part's length, checksum and key count.
    fn begin_part(&mut self, numbers: [u64; 3]) -> io::Result<()> {
        let mut field = Vec::with_capacity(PART_FIELD);
        put_auxiliary(&mut field, PART, numbers.map(u64::to_le_bytes).as_flattened());
        self.write(&field)
    }

    fn close_part(&mut self) -> io::Result<()> {
        let part = std::mem::take(&mut self.part);
        self.begin_part([part.len() as u64, sum(&part), self.keys])?;
        self.write(&part)?;
        self.keys = 0;
        self.part = part;
        self.part.clear();
        self.part.shrink_to(2 * PART_BYTES);
        Ok(())
    }

    /// Writes the last part and the file's checksum. Also returns the file's length.
    pub(crate) fn end(mut self) -> io::Result<(W, u64)> {
        if !self.part.is_empty() {
            self.close_part()?;
        }
        self.write(&[END])?;
        let sum = self.sum.end().to_le_bytes();
        self.to.write_all(&sum)?;
        Ok((self.to, self.bytes + sum.len() as u64))
    }
}

fn sum(bytes: &[u8]) -> u64 {
    let mut sum = FileChecksum::default();
    sum.add(bytes);
    sum.end()
}

/// A part whose checksum has been verified.
pub(crate) struct BackupPart {
    /// The part's keys in RDB encoding, which [`simpledynamo_data::rdb::File::part`] decodes.
    pub(crate) bytes: Bytes,
    pub(crate) keys: u64,
}

pub(crate) struct BackupReader<R> {
    from: R,
    sum: FileChecksum,
    /// Offset in the file.
    at: u64,
    file_bytes: u64,
    parts: u64,
    /// The checksum of the whole file, once its end has been read.
    pub(crate) checksum: u64,
}

impl BackupReader<BufReader<File>> {
    pub(crate) fn open(path: &Path) -> Result<Self, String> {
        let mut file = File::open(path).map_err(|error| error.to_string())?;
        let metadata = file.metadata().map_err(|error| error.to_string())?;
        if metadata.is_file() {
            // On macOS a reopened descriptor keeps its offset.
            file.rewind().map_err(|error| error.to_string())?;
        }
        // A pipe has no length.
        let file_bytes = if metadata.is_file() { metadata.len() } else { u64::MAX };
        BackupReader::new(BufReader::new(file), file_bytes)
    }
}

impl<R: Read> BackupReader<R> {
    /// Reads the header. Fails if the file is not a backup.
    fn new(from: R, file_bytes: u64) -> Result<BackupReader<R>, String> {
        let sum = FileChecksum::default();
        let mut reader = BackupReader { from, sum, at: 0, file_bytes, parts: 0, checksum: 0 };
        match reader.read(HEADER.len() as u64) {
            Ok(header) if header == HEADER => Ok(reader),
            Ok(header) if header.starts_with(b"\x1f\x8b") => {
                Err("it is compressed: unpack it with `zcat`".into())
            }
            Ok(_) => Err("this is not a dynamo backup; use `dynamo import` for Redis files".into()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Reads `count` bytes, or fewer at the end of the file. Memory grows with the bytes read, so a
    /// corrupt length is harmless.
    fn read(&mut self, count: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        (&mut self.from).take(count).read_to_end(&mut bytes)?;
        self.sum.add(&bytes);
        self.at += bytes.len() as u64;
        Ok(bytes)
    }

    /// Returns the next part, or `None` at the end. An error names the damaged part.
    pub(crate) fn next_part(&mut self) -> Result<Option<BackupPart>, String> {
        let (begun, number) = (self.at, self.parts + 1);
        let unreadable = |error: io::Error| format!("byte {begun} cannot be read: {error}");
        let first = self.read(1).map_err(unreadable)?;
        if first == [END] {
            return self.check_end().map_err(unreadable)?;
        }
        let field = [first, self.read(PART_FIELD as u64 - 1).map_err(unreadable)?].concat();
        let damaged = |end: u64, why: &str| {
            Err(format!("part {number} is damaged (bytes {begun} to {end} of the file): {why}"))
        };
        let numbers = field.split_last_chunk::<24>().map(|(name, numbers)| {
            let mut expected = Vec::new();
            put_auxiliary(&mut expected, PART, numbers);
            (
                expected == field && name.len() + numbers.len() == PART_FIELD,
                numbers.as_chunks::<8>().0,
            )
        });
        let Some((true, [length, expected, keys])) = numbers else {
            return damaged(
                self.at,
                if field.len() < PART_FIELD { "the file ends here" } else { "invalid part header" },
            );
        };
        let [length, expected, keys] = [length, expected, keys].map(|it| u64::from_le_bytes(*it));
        if length > PART_BYTES_MAX && keys > 1 {
            return damaged(self.at, "invalid part length");
        }
        if length > self.file_bytes.saturating_sub(self.at) {
            return damaged(self.file_bytes, "the file ends here");
        }
        let bytes = self.read(length).map_err(unreadable)?;
        if bytes.len() as u64 != length {
            return damaged(self.at, "the file ends here");
        }
        if sum(&bytes) != expected {
            return damaged(self.at, "its checksum is wrong");
        }
        self.parts = number;
        Ok(Some(BackupPart { bytes: bytes.into(), keys }))
    }

    fn check_end(&mut self) -> io::Result<Result<Option<BackupPart>, String>> {
        self.checksum = std::mem::take(&mut self.sum).end();
        let rest = self.read(9)?;
        Ok(if rest == self.checksum.to_le_bytes() {
            Ok(None)
        } else {
            let parts = self.parts;
            Err(format!(
                "the end of the file, after part {parts}, is damaged: the file's checksum is wrong"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_data::{
        rdb::{self, FragmentWriter},
        types::{KeyData, LiveKey},
        value::database::Database,
    };

    fn backup() -> Vec<u8> {
        let mut writer = BackupWriter::new(Vec::new()).unwrap();
        for number in 0..40_u8 {
            let value = vec![number; 60_000];
            let content = KeyData::Text((&value[..]).into());
            let mut live = LiveKey { content, expires_at: (number % 2 == 0).then_some(5) };
            let mut keys = FragmentWriter::default();
            keys.add(Database::new(usize::from(number % 3)).unwrap(), &[number], &mut live)
                .unwrap();
            let (bytes, keys) = keys.end();
            writer.add(&KeysPage { bytes, keys }).unwrap();
        }
        writer.end().unwrap().0
    }

    type Entry = (u64, u8, Option<u64>);

    /// Reads a backup. Returns the keys of all intact parts, and the part count or the error.
    fn read(bytes: &[u8]) -> (Vec<Entry>, Result<u64, String>) {
        let mut all = Vec::new();
        let mut reader = match BackupReader::new(bytes, bytes.len() as u64) {
            Ok(reader) => reader,
            Err(error) => return (all, Err(error)),
        };
        loop {
            match reader.next_part() {
                Ok(Some(BackupPart { bytes, keys })) => {
                    let (mut part, before) = (rdb::File::part(bytes), all.len());
                    while let Some(entry) = part.next_entry().unwrap() {
                        all.push((entry.database, entry.key[0], entry.expires_at));
                    }
                    assert_eq!((all.len() - before) as u64, keys);
                }
                Ok(None) => return (all, Ok(reader.parts)),
                Err(error) => return (all, Err(error)),
            }
        }
    }

    #[test]
    fn backup_reads_by_parts_and_as_plain_rdb() {
        let bytes = backup();
        let (keys, end) = read(&bytes);
        let expected = (0..40).map(|at| (u64::from(at % 3), at, (at % 2 == 0).then_some(5)));
        assert_eq!((keys, end), (expected.collect(), Ok(3)));
        let mut whole = rdb::File::open(bytes.into()).unwrap();
        let mut count = 0;
        while whole.next_entry().unwrap().is_some() {
            count += 1;
        }
        assert_eq!(count, 40);
    }

    #[test]
    fn damage_is_found_and_its_part_named() {
        let good = backup();
        let mut ends = Vec::new();
        let mut reader = BackupReader::new(&good[..], u64::MAX).unwrap();
        while reader.next_part().unwrap().is_some() {
            ends.push(usize::try_from(reader.at).unwrap());
        }
        let step = good.len() / 97;
        for at in (0..good.len()).step_by(step).chain(good.len() - 12..good.len()) {
            let mut bad = good.clone();
            bad[at] ^= 1;
            let error = read(&bad).1.unwrap_err();
            let part = ends.iter().position(|end| at < *end).map(|before| before + 1);
            let name = match part {
                _ if at < HEADER.len() => "not a dynamo backup".to_owned(),
                Some(part) => format!("part {part} is"),
                None => format!("after part {}", ends.len()),
            };
            assert!(error.contains(&name) || at == *ends.last().unwrap(), "byte {at}: {error}");
            assert!(read(&good[..at]).1.is_err(), "cut at {at}");
        }
        assert!(read(&[&good[..], b"x"].concat()).1.is_err());
    }
}
