//! The end of a live import whose source is lost, in the cluster or in a backup.

use super::{
    QUIET_TIME,
    checkpoint::{CHECKPOINT_KEY, Checkpoint, ImportPhase, StreamPosition},
    deferred::DeferredKeys,
    expiry::{self, Horizon},
    retry, say,
    target::Target,
};
use crate::{
    backup::{RETRY_DELAY, redis::RedisServer},
    common::out,
    config::Cluster,
    local::failure::Failure,
};
use simpledynamo_data::{rdb::FileEntry, types::KeyData};
use std::{io, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

const INCOMPLETE: &str = "the import had loaded only a part of the source's snapshot";
/// How long `--finish` waits for an unreachable source. An idle Redis sends a `PING` to its replicas
/// at this interval, so an importer that still follows it advances the checkpoint meanwhile.
const SOURCE_WAIT: Duration = Duration::from_secs(10);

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

/// Returns whether the source accepts connections again within [`SOURCE_WAIT`].
pub(super) async fn await_source(
    cluster: &Cluster,
    server: &RedisServer<'_>,
    unreachable: Failure,
) -> Result<bool, Failure> {
    let mut target = Target::connect(cluster).await?;
    if !target.read_checkpoint().await? {
        return Err(unreachable);
    }
    let position = target.checkpoint().position.clone();
    out::note(unreachable);
    out::note(format!("waiting up to {} s for the source", SOURCE_WAIT.as_secs()));
    let end = Instant::now() + SOURCE_WAIT;
    while Instant::now() < end {
        if timeout_at(end, server.is_listening()).await == Ok(true) {
            return Ok(true);
        }
        sleep(RETRY_DELAY).await;
        check_unchanged(&mut target, &position).await?;
    }
    Ok(false)
}

async fn check_unchanged(
    target: &mut Target<'_>,
    position: &StreamPosition,
) -> Result<(), Failure> {
    if !target.read_checkpoint().await? || target.checkpoint().position != *position {
        return Err(Failure::new("another importer still follows the source: check its address"));
    }
    Ok(())
}

/// Ends the cluster's import once the operator has confirmed it.
pub(crate) async fn finish_without_source(cluster: &Cluster) -> Result<(), Failure> {
    let mut target = Target::connect(cluster).await?;
    if !target.read_checkpoint().await? {
        return Err(Failure::new("no live import is in progress"));
    }
    let Checkpoint { phase, position, .. } = target.checkpoint().clone();
    let offset = position.offset;
    say(&format!(
        "without the source, the import ends at offset {offset}, lacks any later write, and cannot \
         be resumed: press Enter if the source is lost, or else Ctrl-C"
    ))?;
    if io::stdin().read_line(&mut String::new())? == 0 {
        return Err(Failure::new("standard input is closed, so the import is unchanged"));
    }
    // The line may come from a script.
    sleep(QUIET_TIME).await;
    check_unchanged(&mut target, &position).await?;
    end(&mut target).await?;
    say(&format!(
        "the import has ended without the source: the cluster lacks any write after offset \
         {offset}, and no keys were compared"
    ))?;
    if phase == ImportPhase::Loading {
        return Err(Failure::new(format!("the keys have their real expiries, but {INCOMPLETE}")));
    }
    Ok(())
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
