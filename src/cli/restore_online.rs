//! Online restore: writes the keys of a backup to a running cluster.
//!
//! Entities and jobs are written paused, and resume once the cluster has every key of the file.

use super::{Failure, import::put_entry, out};
use crate::{
    backup::{
        CopyCounts, EntityPause, ExistingKeys, FileSummary, RestorePhase,
        file::{BackupPart, BackupReader},
        follow::end_import,
        key_queue, store_all,
    },
    common::program_name,
    config::Cluster,
};
use simpledynamo_data::{entity::pause, rdb, types::StoredEntity};
use std::{path::Path, rc::Rc, sync::atomic::Ordering::Relaxed};

const PREREQUISITE_PREFIXES: [&[u8]; 2] = [b"@topic/", b"@entities/once/"];

/// One reading of the file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RestorePass {
    /// Overwrites the running entities, so that none of them works.
    Stop,
    /// Writes the keys that a paused entity reads for a client's message: topics, whose end is the
    /// position of a new subscription, and spilled idempotency keys.
    Prerequisites,
    /// Writes all keys but those of the previous and the next pass.
    Keys,
    /// Writes the entities that are too close to the size limit for a pause.
    FullEntities,
}

impl RestorePass {
    /// Tests a part of the file without decoding it.
    fn may_write_from(self, part: &[u8]) -> bool {
        match self {
            RestorePass::Stop | RestorePass::FullEntities => rdb::may_have_entities(part),
            RestorePass::Prerequisites => {
                PREREQUISITE_PREFIXES.iter().any(|it| memchr::memmem::find(part, it).is_some())
            }
            RestorePass::Keys => true,
        }
    }
}

pub(super) struct OnlineRestore<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) file: &'a Path,
    pub(super) summary: &'a FileSummary,
    pub(super) existing: ExistingKeys,
}

impl OnlineRestore<'_> {
    /// A key that is left out is counted as failed, and keeps the entities paused. `load_code`
    /// loads the file's libraries and scripts. It runs before the entities resume, because the
    /// repetition of a later failure would rewind them.
    pub(super) async fn run(
        &self,
        load_code: impl Future<Output = Result<(), Failure>>,
        counts: &CopyCounts,
    ) -> Result<(), Failure> {
        let checksum = self.summary.checksum;
        let mut earlier = None;
        if self.summary.may_have_entities {
            earlier = RestorePhase::read(self.cluster, checksum).await?;
        }
        self.summary.report_unfinished();
        // The cluster's checkpoint would not match the rewound keys.
        if self.summary.import.is_some() && self.existing == ExistingKeys::Replace {
            end_import(self.cluster).await?;
        }
        if !self.summary.may_have_entities {
            self.copy(RestorePass::Keys, None, counts).await?;
            return load_code.await;
        }
        let phase = match (earlier, self.existing) {
            // Entities have worked since, so a rewind would repeat their messages and jobs.
            (Some(RestorePhase::Resuming), _) => RestorePhase::Resuming,
            (_, ExistingKeys::Fail) => RestorePhase::Filling,
            (_, ExistingKeys::Keep | ExistingKeys::Replace) => RestorePhase::Merging,
        };
        let mut pause = EntityPause::begin(self.cluster, checksum, phase).await?;
        let restored = self.copy_and_resume(&mut pause, phase, load_code, counts).await;
        if restored.is_err() || counts.failed.load(Relaxed) > 0 {
            pause.abandon().await;
            out::progress("");
            out::note(format!(
                "the restored entities and jobs stay paused: repeat this command, with --replace \
                 to overwrite existing keys, or run `{} entities resume`",
                program_name::get()
            ));
        }
        restored
    }

    async fn copy_and_resume(
        &self,
        pause: &mut EntityPause<'_>,
        phase: RestorePhase,
        load_code: impl Future<Output = Result<(), Failure>>,
        counts: &CopyCounts,
    ) -> Result<(), Failure> {
        if phase == RestorePhase::Resuming {
            out::note("an interrupted restore has written all keys, so only its entities resume");
        } else {
            if self.existing == ExistingKeys::Replace {
                // A running entity would see its topic rewound, or send to a restored receiver. The
                // entities are written twice, because they can get messages until this pass ends.
                let stopped = CopyCounts::default();
                self.copy(RestorePass::Stop, Some(pause), &stopped).await?;
                counts.failed.fetch_add(stopped.failed.into_inner(), Relaxed);
            }
            self.copy(RestorePass::Prerequisites, Some(pause), counts).await?;
            let has_full_entity = self.copy(RestorePass::Keys, Some(pause), counts).await?;
            load_code.await?;
            if has_full_entity && counts.failed.load(Relaxed) == 0 {
                self.copy(RestorePass::FullEntities, Some(pause), counts).await?;
            } else if has_full_entity {
                out::progress("");
                out::note(
                    "entities that are too large for a pause are not restored, because they would \
                     work at once",
                );
            }
        }
        if counts.failed.load(Relaxed) == 0 {
            pause.end(counts).await?;
        }
        Ok(())
    }

    /// Returns whether the file has an entity that cannot be paused.
    async fn copy(
        &self,
        pass: RestorePass,
        mut pause: Option<&mut EntityPause<'_>>,
        counts: &CopyCounts,
    ) -> Result<bool, Failure> {
        let (keys, receiver) = key_queue(&self.cluster.limits);
        let bytes_max = self.cluster.limits.inline_bytes();
        let mut has_full_entity = false;
        let read = async {
            // Moved here, so that the queue closes when this block ends.
            let keys = keys;
            let in_file = in_file(self.file);
            let mut reader = BackupReader::open(self.file).map_err(&in_file)?;
            while let Some(BackupPart { bytes, .. }) = reader.next_part().map_err(&in_file)? {
                // A long run of skipped keys must not make the writers' requests time out.
                tokio::task::yield_now().await;
                if !pass.may_write_from(&bytes) {
                    continue;
                }
                if let Some(pause) = &mut pause {
                    pause.check().await?;
                }
                let mut part = rdb::File::part(bytes);
                while let Some(entry) = part.next_entry().map_err(&in_file)? {
                    let entry = self.summary.normalize(entry).map_err(&in_file)?;
                    let Some(mut entry) = entry else { continue };
                    let is_prerequisite = self.summary.may_have_entities
                        && PREREQUISITE_PREFIXES.iter().any(|it| entry.key.starts_with(it));
                    let entity = entry.content.collection::<StoredEntity>().map(Rc::make_mut);
                    let is_selected = match entity {
                        Some(entity) => {
                            let is_full = !pause::pause_within(entity, bytes_max);
                            has_full_entity |= is_full;
                            if is_full && pass == RestorePass::Stop {
                                entity.outbox.clear();
                                entity.stop_waiting();
                                pause::pause_within(entity, bytes_max);
                            }
                            let last =
                                if is_full { RestorePass::FullEntities } else { RestorePass::Keys };
                            pass == RestorePass::Stop || pass == last
                        }
                        None if is_prerequisite => pass == RestorePass::Prerequisites,
                        None => pass == RestorePass::Keys,
                    };
                    if is_selected && !put_entry(entry, &keys, counts).await {
                        return Ok(());
                    }
                }
            }
            Ok::<_, Failure>(())
        };
        let store = store_all(self.cluster, receiver, counts, self.existing);
        let (read, stored) = tokio::join!(read, store);
        stored.and(read).map(|()| has_full_entity)
    }
}

fn in_file(file: &Path) -> impl Fn(String) -> Failure {
    move |why| Failure::new(format!("{}: {why}", file.display()))
}
