//! `restore --offline`: builds the data directories of new nodes directly from a backup.
//!
//! No replication is involved, so each key costs only a local write. One thread per node fills a
//! temporary directory. The directories are renamed once all are complete.

use super::{ClusterPaths, Failure, out, owner};
use crate::{
    backup::{
        CopyCounts, FileSummary, catalog, database,
        file::{BackupPart, BackupReader},
    },
    config::Cluster,
};
use simpledynamo_actors::{node::preload::Preload, settings::Settings};
use simpledynamo_data::types::{key_group::RecordBuilder, tree::TreeError};
use simpledynamo_data::{
    rdb::{self, FileEntry},
    types::{KeyData, chunk_if_large, page_if_large, tree::Paging},
};
use simpledynamo_protocol::{
    record::{Datum, Key},
    ring::{NodeId, Ring},
};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
};
use tokio::{task::spawn_blocking, time::Instant};

/// The maximum number of backup parts that wait for one node's thread.
const QUEUED_PARTS: usize = 4;

type PartKeys = Arc<Vec<(Key, Datum)>>;

/// Fills the directories of the nodes in `only`, or of all nodes if it is empty.
pub(super) async fn restore(
    cluster: &Cluster,
    paths: &ClusterPaths,
    file: &Path,
    only: &[NodeId],
    summary: &FileSummary,
) -> Result<(), Failure> {
    owner::warn_of_other_owner(&paths.data_dir);
    // The directories are those of a new cluster, which has the ring of the file.
    let cluster = &cluster.clone().without_map();
    let mut nodes = Vec::new();
    for id in cluster.nodes.iter().map(|node| node.id) {
        if !only.is_empty() && !only.contains(&id) {
            continue;
        }
        let dir = paths.node_dir(id);
        if is_empty(&dir) {
            return Err(Failure::new(format!(
                "{} is empty, but an offline restore must create the directory of node {id}: \
                 remove it. If it is a mount point, mount the volume at {} instead, or restore \
                 into the running cluster",
                dir.display(),
                paths.data_dir.display()
            )));
        }
        if dir.exists() {
            return Err(Failure::new(format!(
                "node {id} has data in {}: only nodes that have never run can be restored offline",
                dir.display()
            )));
        }
        let partial = dir.with_extension("partial");
        let settings = Settings { data_dir: partial, ..cluster.settings(id, &paths.data_dir)? };
        nodes.push((settings, dir));
    }
    for id in only {
        cluster.node(*id)?;
    }
    summary.report_unfinished();
    let summary = *summary;
    let counts = Arc::new(CopyCounts {
        expected: summary.keys_to_restore().into(),
        ..CopyCounts::default()
    });
    let begun = Instant::now();
    let (counted, file) = (Arc::clone(&counts), file.to_owned());
    let (ring, value_bytes) = (cluster.ring(), cluster.limits.inline_bytes());
    let fill = spawn_blocking(move || fill(&nodes, &file, &summary, &ring, value_bytes, &counted));
    tokio::select! {
        filled = fill => filled.map_err(|error| Failure::new(error.to_string()))??,
        () = counts.report_progress() => {}
    }
    counts.conclude(begun)?;
    Ok(out::line(format!("start all nodes with: {}", paths.command("up")))?)
}

/// The root of a new file system counts as empty.
fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| {
        entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
    })
}

fn fill(
    nodes: &[(Settings, PathBuf)],
    file: &Path,
    summary: &FileSummary,
    ring: &Ring,
    value_bytes: usize,
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let filled = thread::scope(|scope| {
        let (mut senders, mut threads) = (Vec::new(), Vec::new());
        for (settings, _) in nodes {
            let (sender, parts) = sync_channel(QUEUED_PARTS);
            senders.push(sender);
            threads.push(scope.spawn(move || fill_one(settings, &parts)));
        }
        let read = read(file, summary, senders, ring, value_bytes, counts);
        let filled = threads.into_iter().map(|thread| match thread.join() {
            Ok(filled) => filled,
            Err(_) => Err(Failure::new("a restore thread panicked")),
        });
        filled.collect::<Result<Vec<()>, Failure>>().and(read)
    });
    for (Settings { data_dir: partial, .. }, dir) in nodes {
        let named =
            if filled.is_ok() { fs::rename(partial, dir) } else { fs::remove_dir_all(partial) };
        // After a failure, the original error matters more than a failed cleanup.
        if filled.is_ok() {
            named.map_err(|error| Failure::new(format!("{}: {error}", dir.display())))?;
        }
    }
    filled
}

fn fill_one(settings: &Settings, parts: &Receiver<PartKeys>) -> Result<(), Failure> {
    let partial = &settings.data_dir;
    let failed = |error: &dyn std::fmt::Display| Failure::new(error.to_string());
    if partial.exists() {
        // Left over from an interrupted restore.
        fs::remove_dir_all(partial).map_err(|error| failed(&error))?;
    }
    let mut store = Preload::begin(settings).map_err(|error| failed(&error))?;
    for part in parts {
        for (key, datum) in part.iter() {
            store.put(key, datum).map_err(|error| failed(&error))?;
        }
    }
    store.end().map_err(|error| failed(&error))
}

/// Sends each part of the file to every node's thread.
fn read(
    file: &Path,
    summary: &FileSummary,
    senders: Vec<SyncSender<PartKeys>>,
    ring: &Ring,
    value_bytes: usize,
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let in_file = |why: String| Failure::new(format!("{}: {why}", file.display()));
    let mut reader = BackupReader::open(file).map_err(in_file)?;
    // If a receiving thread has failed, its own result reports the error.
    let send = |keys: PartKeys| senders.iter().all(|sender| sender.send(Arc::clone(&keys)).is_ok());
    let invalid = |error: TreeError| in_file(error.to_string());
    let mut records = RecordBuilder::default();
    while let Some(BackupPart { bytes, .. }) = reader.next_part().map_err(in_file)? {
        let rows = catalog::in_part(&bytes).map_err(in_file)?.map(|saved| saved.into_rows(ring));
        let text = |(key, value): (Key, Vec<u8>)| (key, KeyData::Text(value.into()).store(None));
        let mut all: Vec<_> = rows.into_iter().flatten().map(text).collect();
        let mut part = rdb::File::part(bytes);
        while let Some(entry) = part.next_entry().map_err(in_file)? {
            let Some(entry) = summary.normalize(entry).map_err(in_file)? else { continue };
            let FileEntry { database: number, key, expires_at, content } = entry;
            let database = database(number).map_err(in_file)?;
            let stored = content.store(expires_at);
            drop(content);
            counts.stored(expires_at);
            let paged = page_if_large(stored, &Paging::DEFAULT, value_bytes);
            let chunked = chunk_if_large(paged, &Paging::DEFAULT);
            all.extend(records.add(ring.groups(), database.key(&key), chunked.map_err(invalid)?));
        }
        if !send(Arc::new(all)) {
            return Ok(());
        }
    }
    while let Some(record) = records.pop().map_err(invalid)? {
        if !send(Arc::new(vec![record])) {
            break;
        }
    }
    Ok(())
}
