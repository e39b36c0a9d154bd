//! Backup from a cut: reads the slices of the ring from the nodes' snapshots, and encodes them.

use super::{
    cut::{ClusterSnapshot, list},
    dump::{BackupItem, BackupJob, KeysPage},
    spool::{PageFetch, PagesByName, unreadable},
};
use crate::common::printable::quoted;
use crate::local::failure::Failure;
use simpledynamo_data::{
    rdb::FragmentWriter,
    types::tree::PageSource,
    value::{Datum, Key, key_groups::describe},
};
use simpledynamo_protocol::{
    backup::{CutError, CutPart, CutReader},
    pages::{PageName, TreeNode},
};
use std::{borrow::Cow, collections::BTreeMap, rc::Rc, sync::Arc};

/// The size of the largest paged collection that is read into memory.
const INLINE_BYTES: usize = 256 * 1024;
/// The pages of several collections are requested together, up to this size.
const GROUP_BYTES: usize = 1024 * 1024;

pub(crate) enum BackupError {
    /// Too many snapshots are gone. A backup from a new cut may succeed.
    SnapshotsLost(String),
    Other(Failure),
}

/// A failure to read a key.
enum KeyError {
    Cut(CutError),
    Other(Failure),
}

impl From<Failure> for KeyError {
    fn from(failure: Failure) -> KeyError {
        KeyError::Other(failure)
    }
}

impl KeyError {
    /// Returns the key if the backup may go on without it, and reports that.
    fn skip(self, job: &BackupJob<'_>) -> Result<Key, BackupError> {
        match self {
            KeyError::Cut(CutError::PageLost { key, .. }) if job.skips_incomplete => {
                job.spool.counts.leave_out(&describe(&key, quoted), "a part of it cannot be read");
                Ok(key)
            }
            KeyError::Cut(error) => Err(error.into()),
            KeyError::Other(failure) => Err(failure.into()),
        }
    }
}

impl From<Failure> for BackupError {
    fn from(failure: Failure) -> BackupError {
        BackupError::Other(failure)
    }
}

impl From<CutError> for BackupError {
    fn from(error: CutError) -> BackupError {
        match error {
            CutError::NoQuorum { replicas } => BackupError::SnapshotsLost(format!(
                "too many of the nodes {} have lost their snapshots",
                list(&replicas)
            )),
            CutError::PageLost { is_final: false, key } => {
                BackupError::SnapshotsLost(unreadable(&key, "its snapshot is lost").to_string())
            }
            CutError::PageLost { is_final: true, key } => unreadable(&key, super::PAGE_LOST).into(),
        }
    }
}

type Reader<'a> = CutReader<&'a ClusterSnapshot<'a>>;

/// Copies slices until none is left.
pub(super) async fn read_slices(job: &BackupJob<'_>, cut: &Reader<'_>) -> Result<(), BackupError> {
    while let Some((_, first, last)) = job.next_slice() {
        let mut from = Some(first);
        while let Some(at) = from {
            let CutPart { keys, next } = cut.read(at, last).await?;
            let (large, small): (Vec<_>, Vec<_>) =
                keys.into_iter().partition(|(_, datum)| datum.paged_bytes_max() > INLINE_BYTES);
            let mut rest = small.as_slice();
            while !rest.is_empty() {
                let mut group = Cow::from(take_group(&mut rest));
                let page = loop {
                    let skipped = match encode(cut, &group).await {
                        Ok(page) => break page,
                        Err(error) => error.skip(job)?,
                    };
                    group.to_mut().retain(|(key, _)| *key != skipped);
                };
                if job.items.send(BackupItem::Keys(page)).await.is_err() {
                    return Ok(());
                }
            }
            for (key, datum) in large {
                let permit = job.large_key_permit().await?;
                let spooled = job.spool.encode(&key, datum, &mut CutPages { cut, key: &key }).await;
                let spooled = match spooled {
                    Ok(spooled) => spooled,
                    Err(error) => {
                        error.skip(job)?;
                        continue;
                    }
                };
                if job.items.send(BackupItem::LargeKey(spooled, permit)).await.is_err() {
                    return Ok(());
                }
            }
            from = next;
        }
    }
    Ok(())
}

/// Removes the first keys from `keys`, at least one.
fn take_group<'a>(keys: &mut &'a [(Key, Datum)]) -> &'a [(Key, Datum)] {
    let mut bytes = 0;
    let fitting = keys.iter().take_while(|(_, datum)| {
        let fits = bytes < GROUP_BYTES;
        bytes += datum.paged_bytes_max();
        fits
    });
    let group;
    (group, *keys) = keys.split_at(fitting.count());
    group
}

async fn encode(cut: &Reader<'_>, keys: &[(Key, Datum)]) -> Result<KeysPage, KeyError> {
    let source: Rc<dyn PageSource> = Rc::new(load_pages(cut, keys).await?);
    let mut fragment = FragmentWriter::default();
    for (key, datum) in keys {
        let source = || Some(Rc::clone(&source));
        datum
            .each_client_key(key, source, |database, name, live| fragment.add(database, name, live))
            .map_err(|error| unreadable(key, &error.to_string()))?;
    }
    let (bytes, keys) = fragment.end();
    Ok(KeysPage { bytes, keys })
}

/// Reads all pages of the keys, one level of their trees at a time.
async fn load_pages(cut: &Reader<'_>, keys: &[(Key, Datum)]) -> Result<LoadedPages, KeyError> {
    let children = |key: &Key, node: &TreeNode| -> Vec<_> {
        node.pages().into_iter().map(|(name, _)| (key.clone(), name)).collect()
    };
    let mut wanted = Vec::new();
    for (key, datum) in keys {
        let trees = datum.root().into_iter().flat_map(|root| &root.trees);
        wanted.extend(trees.flat_map(|tree| children(key, tree)));
    }
    let mut loaded = BTreeMap::new();
    while !wanted.is_empty() {
        let nodes = read_nodes(cut, &wanted).await?;
        for ((key, name), node) in std::mem::take(&mut wanted).into_iter().zip(nodes) {
            wanted.extend(children(&key, &node));
            loaded.insert((key, name), node);
        }
    }
    Ok(loaded)
}

async fn read_nodes(
    cut: &Reader<'_>,
    wanted: &[(Key, PageName)],
) -> Result<Vec<Arc<TreeNode>>, KeyError> {
    let pages = cut.pages(wanted).await.map_err(KeyError::Cut)?.into_iter().zip(wanted);
    let nodes = pages.map(|(page, (key, _))| {
        let node = TreeNode::decode_page(&page).ok_or_else(|| unreadable(key, "invalid page"))?;
        Ok(Arc::new(node))
    });
    nodes.collect()
}

type LoadedPages = BTreeMap<(Key, PageName), Arc<TreeNode>>;

struct CutPages<'r, 'a> {
    cut: &'r Reader<'a>,
    key: &'r Key,
}

impl PageFetch for CutPages<'_, '_> {
    type Error = KeyError;

    async fn fetch(&mut self, names: &[PageName]) -> Result<PagesByName, KeyError> {
        let wanted: Vec<_> = names.iter().map(|name| (self.key.clone(), *name)).collect();
        Ok(names.iter().copied().zip(read_nodes(self.cut, &wanted).await?).collect())
    }
}
