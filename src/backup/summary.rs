//! The summary of a backup file, which a restore needs before it writes the first key.

use super::{BackupInput, RestorePhase, catalog, file::BackupReader, follow::UnfinishedImport};
use crate::{catalog::CatalogBackup, common::out, local::failure::Failure};
use simpledynamo_data::{
    entity::pause::RESTORE_KEY,
    rdb::{self, FileEntry},
    types::KeyData,
};
use std::{path::Path, rc::Rc};

#[derive(Clone, Copy, Default)]
pub(crate) struct FileSummary {
    pub(crate) parts: u64,
    pub(crate) keys: u64,
    pub(crate) checksum: u64,
    pub(crate) may_have_entities: bool,
    /// The number of the part with the catalog. It is not the first in the files of release 0.4.0.
    catalog_part: Option<u64>,
    /// The live import during which the backup was taken.
    pub(crate) import: Option<UnfinishedImport>,
    /// The phase of the restore during which the backup was taken.
    pub(crate) restore: Option<RestorePhase>,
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
            if catalog::in_part(&part.bytes).map_err(in_file)?.is_some() {
                summary.catalog_part = Some(summary.parts);
            }
            summary.may_have_entities |= rdb::may_have_entities(&part.bytes);
            let may_have_restore =
                memchr::memmem::find(&part.bytes, RESTORE_KEY.as_bytes()).is_some();
            if !decode && !may_have_restore && !UnfinishedImport::may_be_in(&part.bytes) {
                continue;
            }
            let mut entries = rdb::File::part(part.bytes);
            let number = summary.parts;
            let in_part = |why| in_file(format!("part {number} cannot be restored: {why}"));
            while let Some(entry) = entries.next_entry().map_err(in_part)? {
                summary.import = summary.import.or(UnfinishedImport::of(&entry));
                if let KeyData::Text(value) = &entry.content
                    && is_restore_key(&entry)
                {
                    summary.restore = RestorePhase::of(value);
                }
            }
        }
        Ok(FileSummary { checksum: reader.checksum, ..summary })
    }

    /// Reads the catalog of the summarized file.
    pub(crate) fn read_catalog(&self, file: &Path) -> Result<Option<CatalogBackup>, Failure> {
        let Some(number) = self.catalog_part else { return Ok(None) };
        let in_file = |why: String| Failure::new(format!("{}: {why}", file.display()));
        let mut reader = BackupReader::open(file).map_err(in_file)?;
        for _ in 1..number {
            reader.next_part().map_err(in_file)?;
        }
        let part = reader.next_part().map_err(in_file)?;
        part.map_or(Ok(None), |it| catalog::in_part(&it.bytes)).map_err(in_file)
    }

    /// The number of keys without those in which an import or restore has recorded its progress.
    pub(crate) fn keys_to_restore(&self) -> u64 {
        let records = u64::from(self.import.is_some()) + u64::from(self.restore.is_some());
        self.keys.saturating_sub(records)
    }

    /// Prints notes on an import or restore that ran during the backup.
    pub(crate) fn report_unfinished(&self) {
        self.import.into_iter().for_each(UnfinishedImport::report);
        if self.restore.is_some_and(|phase| phase != RestorePhase::Resuming) {
            out::note(
                "the backup was taken during an unfinished restore, so it may have only a part of \
                 that restore's keys",
            );
        }
    }

    /// Removes from an entry the traces of the tries, import or restore that ran during the backup. Returns
    /// `None` for the key in which that command has recorded its progress.
    pub(crate) fn normalize(&self, mut entry: FileEntry) -> Result<Option<FileEntry>, String> {
        if is_restore_key(&entry) {
            return Ok(None);
        }
        if let KeyData::Entity(entity) = &mut entry.content {
            let entity = Rc::make_mut(entity);
            entity.is_paused = false;
            entity.release_tries();
        }
        match self.import {
            Some(import) => import.finish(entry),
            None => Ok(Some(entry)),
        }
    }
}

fn is_restore_key(entry: &FileEntry) -> bool {
    entry.database == 0 && entry.key == RESTORE_KEY
}
