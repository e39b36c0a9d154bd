//! `backup`, `restore` and `verify`.
//!
//! A backup is one moment of the whole cluster, unless it says otherwise. The file gets its final
//! name only when it is complete and synced.

use super::{
    ClusterPaths, Failure, out, overwrite, restore_offline, restore_online::OnlineRestore,
    up::StopSignals,
};
use crate::{
    backup::{
        BackupError, BackupInput, BackupScope, BackupSource, ClusterSnapshot, CopyCounts,
        ExistingKeys, FileSummary, LockFile, RestorePhase, Throttle, call_until_admitted, catalog,
        connect_to_any, file::HEADER, has_only_tokens, page_queue, read_cluster, reply_timeout,
        write_backup,
    },
    cli::client::Reply,
    common::{plural::plural, printable::printable},
    config::{Cluster, parse_size},
    http::client,
    resp::WRITE_BACKUP,
};
use clap::Args;
use futures::future::join_all;
use simpledynamo_actors::backup::KeptSnapshot;
use simpledynamo_data::value::database::Database;
use simpledynamo_protocol::ring::NodeId;
use std::{
    env,
    fmt::Display,
    fs::{self, File},
    future::pending,
    io::{self, IsTerminal},
    os::fd::AsFd,
    path::{Path, PathBuf},
    process,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

const COUNT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a backup starts again after it has lost too many snapshots.
const RESTARTS_MAX: usize = 3;
/// `--replace` would rewind the entities that have worked since their restore.
const ONLY_SETTINGS: &str = "To restore only users and settings, use --settings without --replace";

#[derive(Args, Debug)]
pub(super) struct BackupArguments {
    /// Output file, or `-` for standard output. An existing backup is replaced once the new one is complete.
    file: PathBuf,
    /// Limit the write rate to this many bytes per second, such as 20MiB.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    rate: Option<usize>,
    /// Read each key at its own moment. Writes never pause, but transactions may be split.
    #[arg(long)]
    no_snapshot: bool,
    /// Also read the keys that have no quorum, and say which are missing or possibly stale.
    #[arg(long, conflicts_with = "no_snapshot")]
    pub(super) partial: bool,
    /// Read a store.kept-N, or the directory of a removed node, instead of the cluster.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["no_snapshot", "partial"])]
    from: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(super) struct RestoreArguments {
    /// A file written by `dynamo backup`, or `-` for standard input.
    file: PathBuf,
    /// Restore into a cluster that has keys. Keys in the file overwrite them; other keys stay.
    #[arg(long)]
    replace: bool,
    /// Restore only the keys that the cluster lacks. Keys that were deleted since come back.
    #[arg(long, conflicts_with_all = ["replace", "settings", "offline"])]
    missing: bool,
    /// Restore users and settings into a cluster that has its own.
    ///
    /// If the file has users, they replace all users of the cluster. Settings in the file overwrite
    /// the cluster's; other settings stay. Without --replace, a cluster with keys gets no keys.
    #[arg(long, conflicts_with = "offline")]
    settings: bool,
    /// Write the data directories of nodes that have never run. Much faster.
    #[arg(long, conflicts_with = "replace")]
    offline: bool,
    /// Write only this node's directory. Can be repeated.
    #[arg(long, value_name = "ID", requires = "offline")]
    node: Vec<NodeId>,
}

#[derive(Args, Debug)]
pub(super) struct VerifyArguments {
    /// A file written by `dynamo backup`, or `-` for standard input.
    file: PathBuf,
}

fn io_failure(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::new(format!("{}: {error}", path.display()))
}

/// Where a backup is written.
enum Destination<'a> {
    Stdout,
    File { path: &'a Path, parent: &'a Path, partial: PathBuf },
}

impl Destination<'_> {
    fn of(path: &Path) -> Result<Destination<'_>, Failure> {
        if path == Path::new("-") {
            if io::stdout().is_terminal() {
                return Err(Failure::usage("a backup is binary: redirect it, or name a file"));
            }
            return Ok(Destination::Stdout);
        }
        let name = path.file_name().ok_or_else(|| Failure::new("the backup path must name a file"));
        let mut partial = name?.to_owned();
        partial.push(".partial");
        if path.is_dir() {
            return Err(Failure::new(format!("{} is a directory: name a file", path.display())));
        }
        let parent =
            path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let to = Destination::File { path, parent, partial: path.with_file_name(partial) };
        if parent.try_exists().is_ok_and(|exists| !exists) {
            return Err(to.failure(format!("the directory {} does not exist", parent.display())));
        }
        overwrite::check_kind(path, HEADER, "a dynamo backup")
            .map_err(|error| to.failure(error))?;
        Ok(to)
    }

    fn failure(&self, why: impl Display) -> Failure {
        Failure::new(match self {
            Destination::Stdout => format!("cannot write to standard output: {why}"),
            Destination::File { path, .. } => format!("cannot write {}: {why}", path.display()),
        })
    }

    /// Excludes other backups to this file, which would share the partial file.
    fn lock(&self) -> Result<Option<LockFile>, Failure> {
        let Destination::File { partial, .. } = self else { return Ok(None) };
        match LockFile::acquire(partial.with_extension("partial-lock")) {
            Ok(None) => Err(self.failure("another backup is writing this file")),
            locked => locked.map_err(|error| self.failure(error)),
        }
    }

    fn can_restart(&self) -> bool {
        matches!(self, Destination::File { .. })
    }

    fn open(&self) -> io::Result<File> {
        match self {
            Destination::Stdout => io::stdout().as_fd().try_clone_to_owned().map(File::from),
            Destination::File { partial, .. } => {
                // A new file, because the writer of an abandoned attempt may still have the old one.
                let _ = fs::remove_file(partial);
                File::create(partial)
            }
        }
    }

    /// The path for temporary files.
    fn spool(&self) -> PathBuf {
        match self {
            Destination::Stdout => env::temp_dir().join(format!("dynamo-backup-{}", process::id())),
            Destination::File { partial, .. } => partial.with_extension("partial-key"),
        }
    }
}

pub(super) async fn back_up(cluster: &Cluster, arguments: &BackupArguments) -> Result<(), Failure> {
    let to = Destination::of(&arguments.file)?;
    let scope = match &arguments.from {
        Some(dir) => BackupScope::Kept(open_kept(cluster, dir)?),
        None if arguments.partial => BackupScope::Partial,
        None => BackupScope::Complete,
    };
    if !matches!(scope, BackupScope::Complete) && to.can_restart() && arguments.file.exists() {
        return Err(to.failure("it exists, and a backup that may lack keys replaces no file"));
    }
    let _lock = to.lock()?;
    let (mut stop, begun) = (StopSignals::new()?, Instant::now());
    let snapshot = ClusterSnapshot::new(cluster, scope);
    let copied = tokio::select! {
        copied = copy_with_restarts(cluster, &snapshot, arguments, &to) => copied,
        signal = stop.next() => Err(Failure::new(format!("{signal}: no backup was written"))),
        () = snapshot.renew() => Err(Failure::new("the cluster has no nodes")),
    };
    out::progress("");
    snapshot.release().await;
    let summary = |place: &dyn Display, (keys, bytes)| {
        let (keys, seconds) = (plural(keys, "key"), begun.elapsed().as_secs_f64());
        format!("{keys} {place}, {}, after {seconds:.1} s", file_size(bytes))
    };
    match &to {
        Destination::Stdout => out::note(summary(&"to standard output", copied?)),
        Destination::File { path, parent, partial } => {
            let rename =
                |copied| fs::rename(partial, path).map(|()| copied).map_err(io_failure(path));
            // Best effort: the failure is reported in any case.
            let copied = copied.and_then(rename).inspect_err(|_| drop(fs::remove_file(partial)))?;
            File::open(parent).and_then(|parent| parent.sync_all()).map_err(io_failure(path))?;
            out::line(summary(&format!("in {}", path.display()), copied))?;
        }
    }
    Ok(())
}

fn open_kept(cluster: &Cluster, dir: &Path) -> Result<KeptSnapshot, Failure> {
    let store = KeptSnapshot::open(dir, &cluster.ring().map().removed);
    store.map_err(|error| Failure::new(error.finding()))?.ok_or_else(|| {
        let dir = dir.display();
        Failure::new(format!("{dir} is neither a store.kept-N nor the directory of a removed node"))
    })
}

/// Returns the numbers of keys and bytes. A file is started again if its snapshots are lost.
async fn copy_with_restarts<'a>(
    cluster: &Cluster,
    snapshot: &'a ClusterSnapshot<'a>,
    arguments: &BackupArguments,
    to: &Destination<'_>,
) -> Result<(u64, u64), Failure> {
    let mut restarts = if to.can_restart() { RESTARTS_MAX } else { 0 };
    loop {
        let counts = Arc::new(CopyCounts::default());
        let progress = async {
            let estimate = async { counts.expected.store(estimate_keys(cluster).await, Relaxed) };
            tokio::join!(estimate, counts.report_progress());
            pending().await
        };
        let copied = tokio::select! {
            copied = copy(snapshot, arguments, to, &counts) => copied,
            never = progress => never,
        };
        out::progress("");
        match copied {
            Ok(bytes) => return Ok((counts.copied.load(Relaxed), bytes)),
            Err(BackupError::Other(failure)) => return Err(failure),
            Err(BackupError::SnapshotsLost(why)) if restarts == 0 => {
                return Err(Failure::new(format!("{why}: see their logs, and try again")));
            }
            Err(BackupError::SnapshotsLost(why)) => {
                out::note(printable(&format!("{why}: the backup starts again")));
                restarts -= 1;
            }
        }
    }
}

async fn copy<'a>(
    snapshot: &'a ClusterSnapshot<'a>,
    arguments: &BackupArguments,
    to: &Destination<'_>,
    counts: &Arc<CopyCounts>,
) -> Result<u64, BackupError> {
    let file = to.open().map_err(|error| to.failure(error))?;
    let source = if arguments.no_snapshot {
        BackupSource::Live("--no-snapshot is set".to_owned())
    } else {
        snapshot.take(to.can_restart()).await?
    };
    if let BackupSource::Live(why) = &source {
        out::note(format!(
            "this backup is not point-in-time, because {why}: it may have only a part of a \
             transaction that runs meanwhile"
        ));
    }
    let output = BackupOutput { file, spool: to.spool(), rate: arguments.rate };
    transfer(snapshot, &source, output, counts, |error| to.failure(error)).await
}

/// Lets this process's node answer `redis-cli --rdb`, by doing the work of `backup -`.
pub(super) fn register_for_sync(cluster: &Cluster, paths: &ClusterPaths) {
    let at_start = cluster.clone();
    let paths = paths.clone();
    let write = move |file, dir: &Path| {
        // The password and the ring may have changed since the start.
        let cluster = paths.cluster().ok().filter(|it| it.cluster_id() == at_start.cluster_id());
        let output = BackupOutput { file, spool: dir.join("backup.partial-key"), rate: None };
        let copied = super::in_runtime(stream(cluster.as_ref().unwrap_or(&at_start), output));
        copied.map_err(|failure| failure.to_string())
    };
    WRITE_BACKUP.get_or_init(|| Box::new(write));
}

async fn stream(cluster: &Cluster, output: BackupOutput) -> Result<(), Failure> {
    let cluster = crate::client::ring::confirmed(cluster).await.map_err(Failure::new)?;
    let snapshot = ClusterSnapshot::new(&cluster, BackupScope::Complete);
    let copy = async {
        let source = snapshot.take(false).await?;
        // The client could not be warned.
        if let BackupSource::Live(why) = &source {
            return Err(Failure::new(format!("no snapshot can be taken, because {why}")));
        }
        match transfer(&snapshot, &source, output, &Arc::default(), Failure::from).await {
            Ok(_) => Ok(()),
            Err(BackupError::Other(failure)) => Err(failure),
            Err(BackupError::SnapshotsLost(why)) => Err(Failure::new(why)),
        }
    };
    let copied = tokio::select! {
        copied = copy => copied,
        () = snapshot.renew() => Err(Failure::new("the cluster has no nodes")),
    };
    snapshot.release().await;
    copied
}

struct BackupOutput {
    file: File,
    /// The path for temporary files.
    spool: PathBuf,
    rate: Option<usize>,
}

async fn transfer(
    snapshot: &ClusterSnapshot<'_>,
    source: &BackupSource<'_>,
    BackupOutput { file, spool, rate }: BackupOutput,
    counts: &Arc<CopyCounts>,
    write_failure: impl FnOnce(io::Error) -> Failure,
) -> Result<u64, BackupError> {
    let ((found, items), (complete, is_complete)) = (page_queue(), oneshot::channel());
    let throttle = Arc::new(Throttle::new(rate));
    let read = async {
        read_cluster(snapshot, source, found, &spool, &throttle, counts).await?;
        // If the writer has ended, its result says why.
        let _ = complete.send(());
        Ok::<_, BackupError>(())
    };
    let write = write_backup(file, (items, is_complete), Arc::clone(&throttle), Arc::clone(counts));
    let write = async { Ok(write.await.map_err(write_failure)?) };
    Ok(tokio::try_join!(read, write)?.1)
}

pub(super) fn file_size(bytes: u64) -> String {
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

pub(super) fn verify(arguments: &VerifyArguments) -> Result<(), Failure> {
    let input = BackupInput::once(&arguments.file)?;
    let FileSummary { parts, keys, .. } = FileSummary::of(&input, true)?;
    let (parts, keys) = (plural(parts, "part"), plural(keys, "key"));
    out::line(format!("{} is intact: {keys} in {parts}", input.name))?;
    Ok(())
}

pub(super) async fn restore(
    cluster: &Cluster,
    paths: &ClusterPaths,
    arguments: &RestoreArguments,
) -> Result<(), Failure> {
    let RestoreArguments { file, replace, missing, settings, offline, node } = arguments;
    // Check the whole file first, so that nothing is restored from a damaged one.
    let input = BackupInput::repeatable(file)?;
    let summary = &FileSummary::of(&input, false)?;
    let expected = summary.keys_to_restore();
    let file = &input.path;
    if *offline {
        out::line(format!("{} to restore", plural(expected, "key")))?;
        return restore_offline::restore(cluster, paths, file, node, summary).await;
    }
    // The keys of an interrupted restore do not prevent its repetition.
    let is_repeated = summary.may_have_entities
        && matches!(
            RestorePhase::read(cluster, summary.checksum).await?,
            Some(RestorePhase::Filling | RestorePhase::Resuming)
        );
    let existing = if is_repeated { 0 } else { count_keys(cluster).await? };
    if existing > 0 && !replace && *settings {
        return restore_catalog(cluster, file, summary).await;
    }
    if existing > 0 && !replace && !missing {
        return Err(Failure::new(format!(
            "the cluster already has {}: add --replace to overwrite existing keys, or --missing to \
             keep them, or empty the cluster with `FLUSHALL`. {ONLY_SETTINGS}",
            plural(existing, "key")
        )));
    }
    out::line(format!("{} to restore", plural(expected, "key")))?;
    let counts = CopyCounts { expected: expected.into(), ..CopyCounts::default() };
    let begun = Instant::now();
    let existing = match (replace, missing) {
        (true, _) => ExistingKeys::Replace,
        (false, true) => ExistingKeys::Keep,
        (false, false) => ExistingKeys::Fail,
    };
    let online = OnlineRestore { cluster, file, summary, existing };
    let saved = summary.read_catalog(file)?;
    let load_code = async {
        let Some(saved) = &saved else { return Ok(()) };
        catalog::restore_code(cluster, saved, &counts).await
    };
    tokio::select! {
        restored = online.run(load_code, &counts) => restored?,
        () = counts.report_progress() => return Ok(()),
    }
    if let Some(saved) = saved {
        let is_complete = || counts.failed.load(Relaxed) == 0;
        let has_all_keys = is_complete();
        let restored = catalog::restore_settings(cluster, saved, *settings, &counts).await;
        if has_all_keys && (restored.is_err() || !is_complete()) {
            out::note(format!("all keys are restored. {ONLY_SETTINGS}"));
        }
        restored?;
    }
    counts.conclude(begun)
}

/// Restores everything but the keys.
async fn restore_catalog(
    cluster: &Cluster,
    file: &Path,
    summary: &FileSummary,
) -> Result<(), Failure> {
    let lacking = || Failure::new(format!("{}: it has no users or settings", file.display()));
    let saved = summary.read_catalog(file)?.ok_or_else(lacking)?;
    out::note("the cluster has keys, so none is restored: add --replace to restore them too");
    let (counts, begun) = (CopyCounts::default(), Instant::now());
    catalog::restore_code(cluster, &saved, &counts).await?;
    catalog::restore_settings(cluster, saved, true, &counts).await?;
    counts.conclude(begun)
}

/// Returns 0 for a cluster that has only the fencing tokens of singletons.
async fn count_keys(cluster: &Cluster) -> Result<i64, Failure> {
    let mut client = connect_to_any(cluster, 0).await?;
    let mut in_others = 0;
    let mut in_zero = 0;
    for database in Database::all() {
        client.select(database, COUNT_TIMEOUT).await?;
        match call_until_admitted(&mut client, &[b"DBSIZE"], reply_timeout(cluster)).await? {
            Reply::Integer(keys) if database == Database::ZERO => in_zero = keys,
            Reply::Integer(keys) => in_others += keys,
            other => return Err(Failure::new(format!("unexpected reply to DBSIZE: {other:?}"))),
        }
    }
    if in_others == 0 && in_zero > 0 && has_only_tokens(cluster).await? {
        return Ok(0);
    }
    Ok(in_zero + in_others)
}
