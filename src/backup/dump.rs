//! Bulk read of all keys of a cluster.
//!
//! The ring is split into slices, and several are read concurrently, normally from a
//! [snapshot](super::snapshot). Without one, each slice is requested with `DYNAMO DUMP` from one of
//! its replicas, which reads the values locally and compares them with the other replicas'
//! listings. Slices rotate among the replicas, and fail over to the next one.

use super::{
    BackupError, BackupScope, BackupSource, ClusterSnapshot, CopyCounts, Throttle, catalog,
    large_key::LargeKeyReader,
    replicas::{ReplicaClients, unexpected},
    snapshot,
    spool::{Spool, SpooledKey},
};
use crate::{
    common::out,
    config::Cluster,
    local::{client::Reply, failure::Failure},
};
use futures::future::try_join_all;
use simpledynamo_data::value::Key;
use simpledynamo_protocol::ring::{NodeId, Ring};
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::{Instant, timeout},
};

/// The number of ring slices that are read concurrently.
const READERS: usize = 16;
/// The ring is split into `2^SLICE_BITS` slices.
const SLICE_BITS: u32 = 7;
const QUEUED_PAGES: usize = 2 * READERS;
/// The most large keys that are being read or wait for the writer, each in a temporary file.
const LARGE_KEYS: usize = 4;

/// A batch of keys in RDB encoding.
pub(crate) struct KeysPage {
    pub(crate) bytes: Vec<u8>,
    pub(crate) keys: u64,
}

pub(crate) enum BackupItem {
    Keys(KeysPage),
    /// A key with its share of [`LARGE_KEYS`].
    LargeKey(SpooledKey, OwnedSemaphorePermit),
}

pub(crate) fn page_queue() -> (mpsc::Sender<BackupItem>, mpsc::Receiver<BackupItem>) {
    mpsc::channel(QUEUED_PAGES)
}

/// Sends the catalog and then all keys to `pages`. Temporary files are created at the path
/// `spool`.
pub(crate) async fn read_cluster(
    ClusterSnapshot { cluster, scope, .. }: &ClusterSnapshot<'_>,
    source: &BackupSource<'_>,
    pages: mpsc::Sender<BackupItem>,
    spool: &Path,
    throttle: &Throttle,
    counts: &CopyCounts,
) -> Result<(), BackupError> {
    if let Some(catalog) = read_catalog(cluster, scope).await? {
        // If the writer has ended, its result says why.
        let _ = pages.send(BackupItem::Keys(catalog)).await;
    }
    let (ring, next_slice) = (cluster.ring(), AtomicU64::new(0));
    let large_keys = Arc::new(Semaphore::new(LARGE_KEYS));
    let spool = Spool { path: spool, throttle, counts };
    let skips_incomplete = !matches!(scope, BackupScope::Complete);
    let job = BackupJob { ring, next_slice, items: &pages, large_keys, spool, skips_incomplete };
    let read = async |_| match source {
        BackupSource::Snapshot(cut) => snapshot::read_slices(&job, cut).await,
        BackupSource::Live(_) => Ok(job.read_slices(ReplicaClients::new(cluster)).await?),
    };
    try_join_all((0..READERS).map(read)).await.map(drop)
}

async fn read_catalog(cluster: &Cluster, scope: &BackupScope) -> Result<Option<KeysPage>, Failure> {
    let read = match scope {
        BackupScope::Complete => return catalog::read(cluster).await,
        BackupScope::Partial => timeout(2 * cluster.deadline, catalog::read(cluster)).await.ok(),
        BackupScope::Kept(_) => None,
    };
    Ok(read.and_then(Result::ok).unwrap_or_else(|| {
        out::progress("");
        out::note("missing: users, settings, scripts and functions");
        None
    }))
}

/// The state that the readers of all slices share.
pub(super) struct BackupJob<'a> {
    ring: Ring,
    next_slice: AtomicU64,
    pub(super) items: &'a mpsc::Sender<BackupItem>,
    large_keys: Arc<Semaphore>,
    pub(super) spool: Spool<'a>,
    /// Whether a key that lacks a page is reported and left out. Otherwise the backup fails.
    pub(super) skips_incomplete: bool,
}

/// A reply to `DYNAMO DUMP`.
struct SlicePart {
    page: KeysPage,
    /// The keys that must be read by pages.
    large: Vec<Key>,
    next: Option<u64>,
}

impl BackupJob<'_> {
    /// Claims a slice. Returns its number, and its first and last position.
    pub(super) fn next_slice(&self) -> Option<(u64, u64, u64)> {
        let slice = self.next_slice.fetch_add(1, Relaxed);
        let first = slice << (u64::BITS - SLICE_BITS);
        (slice >> SLICE_BITS == 0).then_some((slice, first, first | u64::MAX >> SLICE_BITS))
    }

    pub(super) async fn large_key_permit(&self) -> Result<OwnedSemaphorePermit, Failure> {
        let permit = Arc::clone(&self.large_keys).acquire_owned().await;
        permit.map_err(|error| Failure::new(error.to_string()))
    }

    async fn read_slices(&self, mut clients: ReplicaClients<'_>) -> Result<(), Failure> {
        while let Some((slice, first, last)) = self.next_slice() {
            let mut from = Some(first);
            while let Some(at) = from {
                let replicas = self.replicas(slice, at);
                let SlicePart { page, large, next } =
                    read_part(&mut clients, &replicas, at, last).await?;
                if page.keys > 0 && self.items.send(BackupItem::Keys(page)).await.is_err() {
                    return Ok(());
                }
                for key in &large {
                    self.read_large(&mut clients, &replicas, key).await?;
                }
                from = next;
            }
        }
        Ok(())
    }

    /// The replicas of a position, in the order in which this slice asks them.
    fn replicas(&self, slice: u64, position: u64) -> Vec<NodeId> {
        let segment = self.ring.segments().into_iter().find(|(_, end, _)| *end >= position);
        let mut replicas =
            segment.map_or_else(Vec::new, |it| self.ring.range(it.2).voters().collect());
        let turn = usize::try_from(slice).unwrap_or(0) % replicas.len().max(1);
        replicas.rotate_left(turn);
        replicas
    }

    async fn read_large(
        &self,
        clients: &mut ReplicaClients<'_>,
        replicas: &[NodeId],
        key: &Key,
    ) -> Result<(), Failure> {
        let permit = self.large_key_permit().await?;
        let reader = LargeKeyReader { clients, replicas, key, read_at: Instant::now() };
        if let Some(spooled) = reader.read(self.spool).await? {
            // If the writer has ended, its result says why.
            let _ = self.items.send(BackupItem::LargeKey(spooled, permit)).await;
        }
        Ok(())
    }
}

async fn read_part(
    clients: &mut ReplicaClients<'_>,
    replicas: &[NodeId],
    from: u64,
    to: u64,
) -> Result<SlicePart, Failure> {
    let [from, to] = [from, to].map(|position| position.to_string());
    let command: [&[u8]; 5] = [b"DYNAMO", b"DUMP", from.as_bytes(), to.as_bytes(), b"PAGED"];
    let mut reply = clients.call(replicas, &command).await?;
    parse_part(&mut reply).ok_or_else(|| unexpected(&reply))
}

fn parse_part(reply: &mut Reply) -> Option<SlicePart> {
    let Reply::Array(parts) = reply else { return None };
    let [Reply::Bulk(next), Reply::Integer(keys), Reply::Bulk(Some(bytes)), Reply::Array(names)] =
        &mut parts[..]
    else {
        return None;
    };
    let key = |name: &Reply| match name {
        Reply::Bulk(Some(name)) => Some(Key::from(&name[..])),
        _ => None,
    };
    let large = names.iter().map(key).collect::<Option<_>>()?;
    let next = match next {
        Some(next) => Some(std::str::from_utf8(next).ok()?.parse().ok()?),
        None => None,
    };
    let page = KeysPage { bytes: std::mem::take(bytes), keys: keys.unsigned_abs() };
    Some(SlicePart { page, large, next })
}
