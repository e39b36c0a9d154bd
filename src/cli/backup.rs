//! `backup`, `restore` and `verify`.
//!
//! A backup holds each key's latest committed state at the time that key was read. It is not a
//! point-in-time snapshot of the cluster. The file gets its final name only when it is complete and
//! synced.

use super::{ClusterPaths, Failure, import::put_entry, out, restore_offline, up::StopSignals};
use crate::{
    backup::{
        BackupItem, CopyCounts, Servers, Throttle,
        file::{BackupPart, BackupReader, BackupWriter},
        key_queue, page_queue, read_cluster, store_all,
    },
    cli::client::Reply,
    common::plural::plural,
    config::{Cluster, parse_size},
    http::client,
};
use clap::Args;
use futures::future::join_all;
use simpledynamo_data::{rdb, value::database::Database};
use simpledynamo_protocol::ring::NodeId;
use std::{
    fmt::Display,
    fs::{self, File},
    io::{self, BufWriter},
    path::{Path, PathBuf},
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until, timeout},
};

const COUNT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args, Debug)]
pub(super) struct BackupArguments {
    /// Output file. An existing file is replaced once the new one is complete.
    file: PathBuf,
    /// Limit the write rate to this many bytes per second, such as 20MiB.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    rate: Option<usize>,
}

#[derive(Args, Debug)]
pub(super) struct RestoreArguments {
    /// A file written by `dynamo backup`.
    file: PathBuf,
    /// Restore into a cluster that has keys. Keys in the file overwrite them; other keys stay.
    #[arg(long)]
    replace: bool,
    /// Write the data directories of nodes that have never run. Much faster.
    #[arg(long, conflicts_with = "replace")]
    offline: bool,
    /// Write only this node's directory. Can be repeated.
    #[arg(long, value_name = "ID", requires = "offline")]
    node: Vec<NodeId>,
}

#[derive(Args, Debug)]
pub(super) struct VerifyArguments {
    /// A file written by `dynamo backup`.
    file: PathBuf,
}

fn io_failure(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::new(format!("{}: {error}", path.display()))
}

pub(super) async fn back_up(cluster: &Cluster, arguments: &BackupArguments) -> Result<(), Failure> {
    let BackupArguments { file, rate } = arguments;
    let name = file.file_name().ok_or_else(|| Failure::new("the backup path must name a file"))?;
    if file.is_dir() {
        return Err(Failure::new(format!("{} is a directory: name a file", file.display())));
    }
    let parent = file.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let cannot_write =
        |why: &dyn Display| Failure::new(format!("cannot write {}: {why}", file.display()));
    if parent.try_exists().is_ok_and(|exists| !exists) {
        return Err(cannot_write(&format!("the directory {} does not exist", parent.display())));
    }
    let mut stop = StopSignals::new()?;
    let mut partial = name.to_owned();
    partial.push(".partial");
    let partial = file.with_file_name(partial);
    let (counts, begun) = (CopyCounts::default(), Instant::now());
    let (found, receiver) = page_queue();
    let (spool, throttle) = (partial.with_extension("partial-key"), Throttle::new(*rate));
    let read = read_cluster(cluster, found, &spool, &throttle, &counts);
    let write = write(receiver, &partial, &throttle, &counts);
    let write = async { write.await.map_err(|error| cannot_write(&error)) };
    let copied = async {
        let ((), bytes) = tokio::try_join!(read, write)?;
        fs::rename(&partial, file).map_err(io_failure(file))?;
        Ok(bytes)
    };
    let progress = async {
        let estimate = async { counts.expected.store(estimate_keys(cluster).await, Relaxed) };
        tokio::join!(estimate, counts.report_progress())
    };
    let copied = tokio::select! {
        copied = copied => copied,
        signal = stop.next() => Err(Failure::new(format!("{signal}: no backup was written"))),
        _ = progress => return Ok(()),
    };
    out::progress("");
    // Best effort: the failure is reported in any case.
    let bytes = copied.inspect_err(|_| drop(fs::remove_file(&partial)))?;
    File::open(parent).and_then(|parent| parent.sync_all()).map_err(io_failure(file))?;
    let keys = plural(counts.copied.load(Relaxed), "key");
    out::line(format!(
        "{keys} in {}, {}, after {:.1} s",
        file.display(),
        file_size(bytes),
        begun.elapsed().as_secs_f64()
    ))?;
    Ok(())
}

fn file_size(bytes: u64) -> String {
    match bytes {
        0..1_024 => format!("{bytes} B"),
        1_024..0x10_0000 => format!("{:.1} KiB", bytes as f64 / 1_024.0),
        _ => format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20)),
    }
}

/// Estimates the number of keys from the nodes that report their own count; 0 if none does.
async fn estimate_keys(cluster: &Cluster) -> u64 {
    let passwords = cluster.passwords();
    let statuses =
        cluster.nodes.iter().map(|node| timeout(COUNT_TIMEOUT, client::status(node, &passwords)));
    let (ring, mut keys, mut share) = (cluster.ring(), 0, 0.0);
    for page in join_all(statuses).await.into_iter().flatten().flatten() {
        keys += page.live;
        for (first, last, range) in ring.segments() {
            if ring.preference_list(range).contains(&NodeId(page.id)) {
                share += last.saturating_sub(first) as f64 / u64::MAX as f64;
            }
        }
    }
    if share > 0.0 { (keys as f64 / share).round() as u64 } else { 0 }
}

/// Writes the received pages to a backup file. Returns the file's length.
async fn write(
    mut receiver: mpsc::Receiver<BackupItem>,
    to: &Path,
    throttle: &Throttle,
    counts: &CopyCounts,
) -> io::Result<u64> {
    let mut writer = BackupWriter::new(BufWriter::new(File::create(to)?))?;
    throttle.add(writer.bytes);
    while let Some(item) = receiver.recv().await {
        match item {
            BackupItem::Keys(page) => {
                writer.add(&page)?;
                counts.copied.fetch_add(page.keys, Relaxed);
                if let Some(until) = throttle.add(page.bytes.len() as u64) {
                    sleep_until(until).await;
                }
            }
            // Its reader has applied the rate limit.
            BackupItem::LargeKey(key, _permit) => {
                writer.add_large(key).await?;
                counts.copied.fetch_add(1, Relaxed);
            }
        }
    }
    let file = writer.end()?.into_inner()?;
    file.sync_all()?;
    Ok(file.metadata()?.len())
}

/// Checks the whole file and returns its numbers of parts and keys. An error names the first
/// damaged part. With `decode`, also decodes every value, as a restore does.
fn check_file(path: &Path, decode: bool) -> Result<(u64, u64), Failure> {
    let in_file = |why: String| Failure::new(format!("{}: {why}", path.display()));
    let mut reader = BackupReader::open(path).map_err(in_file)?;
    let (mut parts, mut keys) = (0, 0);
    while let Some(part) = reader.next_part().map_err(in_file)? {
        (parts, keys) = (parts + 1, keys + part.keys);
        let mut entries = rdb::File::part(part.bytes);
        let in_part = |why| in_file(format!("part {parts} cannot be restored: {why}"));
        while decode && entries.next_entry().map_err(in_part)?.is_some() {}
    }
    Ok((parts, keys))
}

pub(super) fn verify(arguments: &VerifyArguments) -> Result<(), Failure> {
    let (parts, keys) = check_file(&arguments.file, true)?;
    let (parts, keys) = (plural(parts, "part"), plural(keys, "key"));
    out::line(format!("{} is intact: {keys} in {parts}", arguments.file.display()))?;
    Ok(())
}

pub(super) async fn restore(
    cluster: &Cluster,
    paths: &ClusterPaths,
    arguments: &RestoreArguments,
) -> Result<(), Failure> {
    let RestoreArguments { file, replace, offline, node } = arguments;
    // Check the whole file first, so that nothing is restored from a damaged one.
    let (_, expected) = check_file(file, false)?;
    if *offline {
        out::line(format!("{} to restore", plural(expected, "key")))?;
        return restore_offline::restore(cluster, paths, file, node, expected).await;
    }
    let existing = count_keys(cluster).await?;
    if existing > 0 && !replace {
        return Err(Failure::new(format!(
            "the cluster already has {}: add --replace to overwrite existing keys, or empty the \
             cluster with `FLUSHALL`",
            plural(existing, "key")
        )));
    }
    out::line(format!("{} to restore", plural(expected, "key")))?;
    let counts = CopyCounts { expected: expected.into(), ..CopyCounts::default() };
    let begun = Instant::now();
    let (keys, receiver) = key_queue(cluster.limits.value_bytes);
    let read = async {
        // Moved here, so that the queue closes when this block ends.
        let keys = keys;
        let in_file = |why: String| Failure::new(format!("{}: {why}", file.display()));
        let mut reader = BackupReader::open(file).map_err(in_file)?;
        while let Some(BackupPart { bytes, .. }) = reader.next_part().map_err(in_file)? {
            let mut part = rdb::File::part(bytes);
            while let Some(entry) = part.next_entry().map_err(in_file)? {
                if !put_entry(entry, &keys, &counts).await {
                    return Ok(());
                }
            }
        }
        Ok::<_, Failure>(())
    };
    let store = store_all(cluster, receiver, &counts, *replace);
    let (read, stored) = tokio::select! {
        ended = async { tokio::join!(read, store) } => ended,
        () = counts.report_progress() => return Ok(()),
    };
    read?;
    stored?;
    counts.conclude(begun)
}

async fn count_keys(cluster: &Cluster) -> Result<i64, Failure> {
    let mut client = Servers::Cluster(cluster).connect(0).await?;
    let mut count = 0;
    for database in Database::all() {
        client.select(database, COUNT_TIMEOUT).await?;
        match client.call(&[b"DBSIZE"], COUNT_TIMEOUT).await? {
            Reply::Integer(keys) => count += keys,
            other => return Err(Failure::new(format!("unexpected reply to DBSIZE: {other:?}"))),
        }
    }
    Ok(count)
}
