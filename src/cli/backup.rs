//! `backup`, `restore` and `verify`: all keys of the running ring in a file, back from it, and whether the file is whole.
//!
//! A backup has of each key the newest state that was chosen when it was read. Keys that are written meanwhile are of
//! different moments: it is no picture of the whole ring at one time. The file takes its name once it is complete and on
//! the disk.

use super::{Failure, Place, import::put_entry, offline, out, up::StopSignals};
use crate::{
    backup::{
        CopyCounts, KeysPage, Servers,
        file::{BackupPart, BackupReader, BackupWriter},
        read_ring, store_all, way, way_of_pages,
    },
    cli::client::Reply,
    config::{Cluster, parse_size},
    http::ask,
};
use clap::Args;
use futures::future::join_all;
use simpledynamo_data::{rdb, value::database::Database};
use simpledynamo_protocol::ring::NodeId;
use std::{
    fs::{self, File},
    io::{self, BufReader, BufWriter},
    path::{Path, PathBuf},
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until, timeout},
};

/// How long a node may take to say how many keys there are.
const PATIENCE: Duration = Duration::from_secs(10);

/// `backup`
#[derive(Args, Debug)]
pub(super) struct BackupArguments {
    /// The file. One of this name is replaced once the new one is complete.
    file: PathBuf,
    /// Write no more than so much a second, such as 20MiB, to leave the ring to its clients.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    rate: Option<usize>,
}

/// `restore`
#[derive(Args, Debug)]
pub(super) struct RestoreArguments {
    /// The file that `backup` has written.
    file: PathBuf,
    /// Restore over the keys of a ring that has some: those of the file are replaced, others stay.
    #[arg(long)]
    replace: bool,
    /// Write the data directories of nodes that have never run, which is faster by far.
    #[arg(long, conflicts_with = "replace")]
    offline: bool,
    /// Only the directory of this node, on a machine that has no others.
    #[arg(long, value_name = "ID", requires = "offline")]
    node: Vec<NodeId>,
}

/// `verify`
#[derive(Args, Debug)]
pub(super) struct VerifyArguments {
    /// The file that `backup` has written.
    file: PathBuf,
}

fn of(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::new(format!("{}: {error}", path.display()))
}

pub(super) async fn back_up(cluster: &Cluster, arguments: &BackupArguments) -> Result<(), Failure> {
    let BackupArguments { file, rate } = arguments;
    let name = file.file_name().ok_or_else(|| Failure::new("a backup needs the name of a file"))?;
    if file.is_dir() {
        return Err(Failure::new(format!("{} is a directory: name a file", file.display())));
    }
    let mut stop = StopSignals::new()?;
    let mut partial = name.to_owned();
    partial.push(".partial");
    let partial = file.with_file_name(partial);
    let (counts, begun) = (CopyCounts::default(), Instant::now());
    let (found, waiting) = way_of_pages();
    let write = write(waiting, &partial, *rate, &counts);
    let write = async { write.await.map_err(of(&partial)) };
    let copied = async {
        let ((), bytes) = tokio::try_join!(read_ring(cluster, found), write)?;
        fs::rename(&partial, file).map_err(of(file))?;
        Ok(bytes)
    };
    let progress = async {
        let estimate = async { counts.expected.store(estimate_keys(cluster).await, Relaxed) };
        tokio::join!(estimate, counts.tell())
    };
    let copied = tokio::select! {
        copied = copied => copied,
        signal = stop.next() => Err(Failure::new(format!("{signal}: no backup was written"))),
        _ = progress => return Ok(()),
    };
    out::progress("");
    // Best effort: the failure is reported in any case.
    let bytes = copied.inspect_err(|_| drop(fs::remove_file(&partial)))?;
    let home = file.parent().filter(|home| !home.as_os_str().is_empty());
    File::open(home.unwrap_or(Path::new(".")))
        .and_then(|home| home.sync_all())
        .map_err(of(file))?;
    let keys = counts.copied.load(Relaxed);
    out::line(format!(
        "{keys} keys in {}, {}, after {:.1} s",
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

/// The number of keys, extrapolated from the nodes that report their own; 0 where none does.
async fn estimate_keys(cluster: &Cluster) -> u64 {
    let passwords = cluster.passwords();
    let asked = cluster.nodes.iter().map(|node| timeout(PATIENCE, ask::status(node, &passwords)));
    let (ring, mut keys, mut share) = (cluster.ring(), 0, 0.0);
    for page in join_all(asked).await.into_iter().flatten().flatten() {
        keys += page.live;
        for (first, last, range) in ring.segments() {
            if ring.preference_list(range).contains(&NodeId(page.id)) {
                share += last.saturating_sub(first) as f64 / u64::MAX as f64;
            }
        }
    }
    if share > 0.0 { (keys as f64 / share).round() as u64 } else { 0 }
}

/// Writes what comes. Returns the length of the file.
async fn write(
    mut waiting: mpsc::Receiver<KeysPage>,
    to: &Path,
    rate: Option<usize>,
    counts: &CopyCounts,
) -> io::Result<u64> {
    let mut writer = BackupWriter::new(BufWriter::new(File::create(to)?))?;
    let begun = Instant::now();
    while let Some(page) = waiting.recv().await {
        writer.add(&page)?;
        counts.copied.fetch_add(page.keys, Relaxed);
        if let Some(rate) = rate {
            let seconds = writer.bytes as f64 / rate.max(1) as f64;
            sleep_until(begun + Duration::from_secs_f64(seconds)).await;
        }
    }
    let file = writer.end()?.into_inner()?;
    file.sync_all()?;
    Ok(file.metadata()?.len())
}

/// Reads the whole file. Returns its parts and keys; an error names the first part that is damaged.
/// `decode`: also decode every value, as a restore does.
fn look_through(path: &Path, decode: bool) -> Result<(u64, u64), Failure> {
    let told = |why: String| Failure::new(format!("{}: {why}", path.display()));
    let mut reader =
        BackupReader::new(BufReader::new(File::open(path).map_err(of(path))?)).map_err(told)?;
    let (mut parts, mut keys) = (0, 0);
    while let Some(part) = reader.next_part().map_err(told)? {
        (parts, keys) = (parts + 1, keys + part.keys);
        let mut entries = rdb::File::part(part.bytes);
        let in_part = |why| told(format!("part {parts} cannot be restored: {why}"));
        while decode && entries.next_entry().map_err(in_part)?.is_some() {}
    }
    Ok((parts, keys))
}

pub(super) fn verify(arguments: &VerifyArguments) -> Result<(), Failure> {
    let (parts, keys) = look_through(&arguments.file, true)?;
    let parts = if parts == 1 { "1 part".to_owned() } else { format!("{parts} parts") };
    out::line(format!("{} is whole: {keys} keys in {parts}", arguments.file.display()))?;
    Ok(())
}

pub(super) async fn restore(
    cluster: &Cluster,
    place: &Place,
    arguments: &RestoreArguments,
) -> Result<(), Failure> {
    let RestoreArguments { file, replace, offline, node } = arguments;
    // Nothing is restored from a file that is damaged further on.
    let (_, expected) = look_through(file, false)?;
    if *offline {
        out::line(format!("{expected} keys to restore"))?;
        return offline::restore(cluster, place, file, node, expected).await;
    }
    let there = count_keys(cluster).await?;
    if there > 0 && !replace {
        return Err(Failure::new(format!(
            "the ring has {there} keys already: --replace restores over them, `FLUSHALL` removes them"
        )));
    }
    out::line(format!("{expected} keys to restore"))?;
    let counts = CopyCounts { expected: expected.into(), ..CopyCounts::default() };
    let begun = Instant::now();
    let (keys, waiting) = way(cluster.limits.value_bytes);
    let read = async {
        // The way ends with this block.
        let keys = keys;
        let told = |why: String| Failure::new(format!("{}: {why}", file.display()));
        let opened = BufReader::new(File::open(file).map_err(of(file))?);
        let mut reader = BackupReader::new(opened).map_err(told)?;
        while let Some(BackupPart { bytes, .. }) = reader.next_part().map_err(told)? {
            let mut part = rdb::File::part(bytes);
            while let Some(entry) = part.next_entry().map_err(told)? {
                if !put_entry(entry, &keys, &counts).await {
                    return Ok(());
                }
            }
        }
        Ok::<_, Failure>(())
    };
    let store = store_all(cluster, waiting, &counts, *replace);
    let (read, stored) = tokio::select! {
        ended = async { tokio::join!(read, store) } => ended,
        () = counts.tell() => return Ok(()),
    };
    read?;
    stored?;
    counts.conclude(begun)
}

/// The keys of all databases.
async fn count_keys(cluster: &Cluster) -> Result<i64, Failure> {
    let mut client = Servers::Ring(cluster).connect(0).await?;
    let mut count = 0;
    for database in Database::all() {
        client.select(database, PATIENCE).await?;
        match client.call(&[b"DBSIZE"], PATIENCE).await? {
            Reply::Integer(keys) => count += keys,
            other => return Err(Failure::new(format!("DBSIZE was answered {other:?}"))),
        }
    }
    Ok(count)
}
