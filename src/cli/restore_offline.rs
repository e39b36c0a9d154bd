//! `restore --offline`: a backup becomes the data directories of nodes that have never run.
//!
//! The ring is asked nothing, so a key costs as much as storing it. Each node's directory is filled by a thread of its own,
//! under another name. The directories get their names once all of them are complete.

use super::{Failure, Place, out};
use crate::{
    backup::{
        CopyCounts, database,
        file::{BackupPart, BackupReader},
    },
    config::Cluster,
};
use simpledynamo_actors::{node::preload::Preload, settings::Settings};
use simpledynamo_data::rdb::{self, FileEntry};
use simpledynamo_protocol::{
    record::{Datum, Key},
    ring::NodeId,
};
use std::{
    fs::{self, File},
    io::BufReader,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::Ordering::Relaxed,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
};
use tokio::{task::spawn_blocking, time::Instant};

/// Parts of the file that a node may be behind.
const PARTS_WAITING: usize = 4;

/// The keys of one part.
type PartKeys = Arc<Vec<(Key, Datum)>>;

/// Fills the directories of these nodes, or of all.
pub(super) async fn restore(
    cluster: &Cluster,
    place: &Place,
    file: &Path,
    only: &[NodeId],
    expected: u64,
) -> Result<(), Failure> {
    let mut nodes = Vec::new();
    for id in cluster.nodes.iter().map(|node| node.id) {
        if !only.is_empty() && !only.contains(&id) {
            continue;
        }
        let dir = place.of(id);
        if dir.exists() {
            return Err(Failure::new(format!(
                "node {id} has data in {}: only nodes that have never run can be restored offline",
                dir.display()
            )));
        }
        let partial = dir.with_extension("partial");
        let settings = Settings { data_dir: partial, ..cluster.settings(id, &place.data_dir)? };
        nodes.push((settings, dir));
    }
    for id in only {
        cluster.node(*id)?;
    }
    let counts = Arc::new(CopyCounts { expected: expected.into(), ..CopyCounts::default() });
    let begun = Instant::now();
    let (counted, file) = (Arc::clone(&counts), file.to_owned());
    let fill = spawn_blocking(move || fill(&nodes, &file, &counted));
    tokio::select! {
        filled = fill => filled.map_err(|error| Failure::new(error.to_string()))??,
        () = counts.tell() => {}
    }
    counts.conclude(begun)?;
    Ok(out::line(format!("start all nodes of the ring: {}", place.command("up")))?)
}

fn fill(nodes: &[(Settings, PathBuf)], file: &Path, counts: &CopyCounts) -> Result<(), Failure> {
    let filled = thread::scope(|scope| {
        let (mut ways, mut threads) = (Vec::new(), Vec::new());
        for (settings, _) in nodes {
            let (way, parts) = sync_channel(PARTS_WAITING);
            ways.push(way);
            threads.push(scope.spawn(move || fill_one(settings, &parts)));
        }
        let read = read(file, ways, counts);
        let filled = threads.into_iter().map(|thread| match thread.join() {
            Ok(filled) => filled,
            Err(_) => Err(Failure::new("a directory could not be filled")),
        });
        filled.collect::<Result<Vec<()>, Failure>>().and(read)
    });
    for (Settings { data_dir: partial, .. }, dir) in nodes {
        let named =
            if filled.is_ok() { fs::rename(partial, dir) } else { fs::remove_dir_all(partial) };
        // Where filling has failed, that is told.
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
        // Of a command that was ended.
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

/// Gives each part to all nodes.
fn read(file: &Path, ways: Vec<SyncSender<PartKeys>>, counts: &CopyCounts) -> Result<(), Failure> {
    let told = |why: String| Failure::new(format!("{}: {why}", file.display()));
    let opened = File::open(file).map_err(|error| told(error.to_string()))?;
    let mut reader = BackupReader::new(BufReader::new(opened)).map_err(told)?;
    while let Some(BackupPart { bytes, keys }) = reader.next_part().map_err(told)? {
        let mut part = rdb::File::part(bytes);
        let mut all = Vec::new();
        while let Some(entry) = part.next_entry().map_err(told)? {
            let FileEntry { database: number, key, expires_at, content } = entry;
            let database = database(number).map_err(told)?;
            all.push((database.key(&key), content.store(expires_at)));
        }
        let all = Arc::new(all);
        for way in &ways {
            if way.send(Arc::clone(&all)).is_err() {
                // That node's thread tells why.
                return Ok(());
            }
        }
        counts.copied.fetch_add(keys, Relaxed);
    }
    Ok(())
}
