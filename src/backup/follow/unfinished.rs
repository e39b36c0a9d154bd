//! The end of a live import whose source is lost, in the cluster or in a backup.

use super::{
    COMPLETE, QUIET_TIME,
    checkpoint::{CHECKPOINT_KEY, Checkpoint, ImportPhase},
    deferred::DeferredKeys,
    expiry::{self, Horizon},
    retry, say,
    target::Target,
};
use crate::{common::out, config::Cluster, local::failure::Failure};
use simpledynamo_data::{rdb::FileEntry, types::KeyData};
use std::io;
use tokio::time::sleep;

const INCOMPLETE: &str = "the import had loaded only a part of the source's snapshot";

/// A live import whose checkpoint is in a backup.
#[derive(Clone, Copy)]
pub(crate) struct UnfinishedImport(ImportPhase);

impl UnfinishedImport {
    /// Tests a part of a backup without decoding it. A key or value can cause a false positive.
    pub(crate) fn may_be_in(part: &[u8]) -> bool {
        memchr::memmem::find(part, CHECKPOINT_KEY).is_some()
    }

    /// `None` unless the entry is a checkpoint.
    pub(crate) fn of(entry: &FileEntry) -> Option<UnfinishedImport> {
        let KeyData::Text(text) = &entry.content else { return None };
        let checkpoint = is_checkpoint(entry).then(|| serde_json::from_slice::<Checkpoint>(text));
        Some(UnfinishedImport(checkpoint?.ok()?.phase))
    }

    pub(crate) fn report(self) {
        out::note("the backup has an unfinished live import: its keys get their real expiries");
        if self.0 == ImportPhase::Loading {
            out::note(INCOMPLETE);
        }
    }

    /// Gives an entry the expiries that it had at the source. Returns `None` for the checkpoint.
    pub(crate) fn finish(self, mut entry: FileEntry) -> Result<Option<FileEntry>, String> {
        entry.expires_at = entry.expires_at.map(|at| Horizon::DEFER_NONE.adjust(at));
        expiry::restore_fields(&mut entry.content)?;
        Ok(Some(entry).filter(|entry| !is_checkpoint(entry)))
    }
}

fn is_checkpoint(entry: &FileEntry) -> bool {
    entry.database == 0 && entry.key == CHECKPOINT_KEY
}

/// Ends the cluster's import once the operator has confirmed it. `unreachable` is the failure of
/// the connection to the source, if the command names one.
pub(crate) async fn finish_without_source(
    cluster: &Cluster,
    unreachable: Option<Failure>,
) -> Result<(), Failure> {
    let mut target = Target::connect(cluster).await?;
    if !target.read_checkpoint().await? {
        return Err(unreachable.unwrap_or_else(|| Failure::new("no live import is in progress")));
    }
    unreachable.into_iter().for_each(out::note);
    let Checkpoint { phase, position, .. } = target.checkpoint().clone();
    say(&format!(
        "without the source, the import ends at offset {}, and lacks any later write: press Enter \
         if the source is lost, or else Ctrl-C",
        position.offset
    ))?;
    if io::stdin().read_line(&mut String::new())? == 0 {
        return Err(Failure::new("standard input is closed, so the import is unchanged"));
    }
    // The address may be mistyped, and the line may come from a script.
    sleep(QUIET_TIME).await;
    if !target.read_checkpoint().await? || target.checkpoint().position != position {
        return Err(Failure::new("another importer still follows the source: check its address"));
    }
    end(&mut target).await?;
    if phase == ImportPhase::Loading {
        return Err(Failure::new(format!("the keys have their real expiries, but {INCOMPLETE}")));
    }
    out::note("no keys were compared");
    Ok(say(COMPLETE)?)
}

/// Ends the cluster's import, if it has one, without a question.
pub(crate) async fn end_import(cluster: &Cluster) -> Result<(), Failure> {
    let mut target = Target::connect(cluster).await?;
    if target.read_checkpoint().await? { end(&mut target).await } else { Ok(()) }
}

async fn end(target: &mut Target<'_>) -> Result<(), Failure> {
    target.take_over().await?;
    // Keys may expire from now on, so the stream must not be resumed. A snapshot is loaded anew.
    if target.checkpoint().phase == ImportPhase::Following {
        target.commit(&[], |next| next.phase = ImportPhase::Finishing).await?;
    }
    restore_expiries(target).await
}

/// Gives all keys and fields their real expiries, and deletes the checkpoint.
pub(super) async fn restore_expiries(target: &mut Target<'_>) -> Result<(), Failure> {
    let deferred = DeferredKeys::default();
    let cluster = target.cluster;
    retry(|| deferred.scan(cluster)).await?;
    deferred.restore_all(target).await?;
    Ok(target.delete_checkpoint().await?)
}
