//! The summary of a backup file, which a restore needs before it writes the first key.

use super::{BackupInput, catalog, file::BackupReader, follow::UnfinishedImport};
use crate::local::failure::Failure;
use simpledynamo_data::{
    entity::pause::{self, RESTORE_KEY},
    rdb::{self, FileEntry},
    types::KeyData,
};
use std::rc::Rc;

#[derive(Clone, Copy, Default)]
pub(crate) struct FileSummary {
    pub(crate) parts: u64,
    pub(crate) keys: u64,
    pub(crate) checksum: u64,
    pub(crate) may_have_entities: bool,
    /// The live import during which the backup was taken.
    pub(crate) import: Option<UnfinishedImport>,
}

impl FileSummary {
    /// Checks the whole file. An error names the first damaged part. With `decode`, also decodes
    /// every value, as a restore does.
    pub(crate) fn of(input: &BackupInput, decode: bool) -> Result<FileSummary, Failure> {
        let in_file = |why: String| Failure::new(format!("{}: {why}", input.name));
        let mut reader = BackupReader::open(&input.path).map_err(in_file)?;
        let mut summary = FileSummary::default();
        while let Some(part) = reader.next_part().map_err(in_file)? {
            summary.parts += 1;
            summary.keys += part.keys;
            catalog::in_part(&part.bytes).map_err(in_file)?;
            summary.may_have_entities |= rdb::may_have_entities(&part.bytes);
            if !decode && !UnfinishedImport::may_be_in(&part.bytes) {
                continue;
            }
            let mut entries = rdb::File::part(part.bytes);
            let number = summary.parts;
            let in_part = |why| in_file(format!("part {number} cannot be restored: {why}"));
            while let Some(entry) = entries.next_entry().map_err(in_part)? {
                summary.import = summary.import.or(UnfinishedImport::of(&entry));
            }
        }
        Ok(FileSummary { checksum: reader.checksum, ..summary })
    }

    /// The number of keys without the checkpoint of an import.
    pub(crate) fn keys_to_restore(&self) -> u64 {
        self.keys.saturating_sub(self.import.is_some().into())
    }

    /// Removes from an entry the traces of an import or restore that ran during the backup. Returns
    /// `None` for the key in which that command has recorded its progress.
    pub(crate) fn normalize(&self, mut entry: FileEntry) -> Result<Option<FileEntry>, String> {
        if entry.database == 0 && entry.key == RESTORE_KEY {
            return Ok(None);
        }
        if let KeyData::Entity(entity) = &mut entry.content {
            pause::resume(Rc::make_mut(entity));
        }
        match self.import {
            Some(import) => import.finish(entry),
            None => Ok(Some(entry)),
        }
    }
}
