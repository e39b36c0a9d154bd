//! `import`: copies the keys of Redis or Valkey, from a running server or from an RDB file.
//!
//! Each key is restored atomically, with its expiry, into the same database number. A key that
//! changes during the import gets one of the values that it had. Anything that is not copied is
//! reported, and the exit code is then 1.

use super::{Failure, out, restore_online::OnlineRestore};
use crate::{
    backup::{
        BackupInput, CopyCounts, ExistingKeys, FileSummary, KeySender,
        catalog::load_libraries,
        compare::compare,
        database,
        follow::{FollowOptions, check_not_in_progress, finish_without_source, follow},
        key_queue,
        redis::{RedisLogin, RedisServer},
        store_all,
    },
    common::plural::plural,
    config::Cluster,
    tls::Dialer,
};
use bytes::Bytes;
use clap::Args;
use simpledynamo_data::rdb::{File, FileEntry, FileItem};
use std::{
    fs,
    num::NonZeroU32,
    path::{Path, PathBuf},
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};
use tokio::time::Instant;

const REPLAY: &str = "start a server on the append-only files, and import from that server";

#[derive(Args, Debug)]
pub(super) struct ImportArguments {
    /// An RDB file, or HOST:PORT of a running Redis or Valkey; any node of a Redis Cluster.
    #[arg(required_unless_present = "finish")]
    from: Option<String>,
    /// User name for the source server.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Password for the source server.
    #[arg(long, env = "REDIS_PASSWORD", hide_env_values = true)]
    password: Option<String>,
    /// Connect to the source server with TLS.
    #[arg(long)]
    tls: bool,
    /// Certificate authorities to trust, in PEM format; default: the system's.
    #[arg(long, value_name = "FILE", requires = "tls")]
    cacert: Option<PathBuf>,
    /// Client certificate for the source server, in PEM format.
    #[arg(long, value_name = "FILE", requires = "tls", requires = "key")]
    cert: Option<PathBuf>,
    /// The private key of the client certificate.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// The name in the server's certificate, if it differs from HOST.
    #[arg(long, value_name = "NAME", requires = "tls")]
    sni: Option<String>,
    /// Overwrite keys that already exist in the cluster; by default they are kept.
    #[arg(long)]
    replace: bool,
    /// Attach as a replica, and keep applying the server's writes. Needs an empty cluster, or resumes.
    #[arg(long, conflicts_with = "replace")]
    follow: bool,
    /// Switch the writers: ask to stop them, apply their last writes, and compare all keys.
    /// Without FROM, or if it is unreachable for 10 s, end the import with the keys that the cluster has.
    #[arg(long, requires = "follow")]
    finish: bool,
    /// Expiries within this time are set while the writers pause; default: 300, plus 1 per 1,000 keys.
    #[arg(long, value_name = "SECONDS", requires = "finish")]
    window: Option<NonZeroU32>,
    /// Copy nothing, and compare the server's keys with the cluster's. Exits with 1 if they differ.
    #[arg(long, conflicts_with_all = ["replace", "follow"])]
    compare: bool,
}

impl ImportArguments {
    pub(super) fn reads_cluster(&self) -> bool {
        self.follow || self.compare
    }
}

pub(super) async fn run(cluster: &Cluster, arguments: &ImportArguments) -> Result<(), Failure> {
    let Some(from) = &arguments.from else { return finish_without_source(cluster).await };
    if arguments.reads_cluster() {
        return migrate(cluster, from, arguments).await.inspect_err(|_| out::progress(""));
    }
    check_not_in_progress(cluster).await?;
    let (counts, begun) = (CopyCounts::default(), Instant::now());
    let path = Path::new(from);
    let existing = if arguments.replace { ExistingKeys::Replace } else { ExistingKeys::Keep };
    let input = path.exists().then(|| BackupInput::repeatable_in_any_format(path)).transpose()?;
    if let Some(input) = &input
        && let Some(summary) = &summary_if_restore_needed(input)
    {
        let path = &input.path;
        counts.expected.store(summary.keys_to_restore(), Relaxed);
        let restore = OnlineRestore { cluster, file: path, summary, existing };
        let libraries =
            summary.read_catalog(path)?.map(|it| it.catalog.libraries.0).unwrap_or_default();
        let codes = libraries.values().map(|library| &library.code);
        let load_code = load_libraries(cluster, codes, arguments.replace, &counts);
        tokio::select! {
            restored = restore.run(load_code, &counts) => restored?,
            () = counts.report_progress() => return Ok(()),
        }
        return counts.conclude(begun);
    }
    let (keys, receiver) = key_queue(&cluster.limits);
    let find = async {
        // Moved here, so that the queue closes when this block ends.
        let keys = keys;
        let libraries = if let Some(input) = &input {
            from_file(input, &keys, &counts).await?
        } else {
            server(from, &login(arguments)?)?.fetch(&keys, &counts).await?
        };
        load_libraries(cluster, libraries, arguments.replace, &counts).await
    };
    let store = store_all(cluster, receiver, &counts, existing);
    let (found, stored) = tokio::select! {
        ended = async { tokio::join!(find, store) } => ended,
        () = counts.report_progress() => return Ok(()),
    };
    match (found.and(stored), counts.copied.load(Relaxed)) {
        (Ok(()), _) => counts.conclude(begun),
        (Err(failure), 0) => Err(failure),
        (Err(failure), copied) => Err(Failure::new(format!(
            "the import stopped after {}: {failure}",
            plural(copied, "key")
        ))),
    }
}

/// Returns the summary of a backup that has entities, or an unfinished import or restore.
fn summary_if_restore_needed(input: &BackupInput) -> Option<FileSummary> {
    let summary = FileSummary::of(input, false).ok()?;
    let is_unfinished = summary.import.is_some() || summary.restore.is_some();
    (summary.may_have_entities || is_unfinished).then_some(summary)
}

/// Queues the keys of a file, and returns its function libraries.
async fn from_file(
    input: &BackupInput,
    keys: &KeySender,
    counts: &CopyCounts,
) -> Result<Vec<Bytes>, Failure> {
    let path = &input.path;
    let in_file = |why: String| Failure::new(format!("{}: {why}", input.name));
    if path.is_dir() {
        return Err(in_file(format!("this is a directory: name an RDB file, or {REPLAY}")));
    }
    let bytes = input.read().map_err(|error| in_file(error.to_string()))?;
    // These prefixes mark an AOF command log or an AOF manifest.
    if [&b"*"[..], b"#TS:", b"file "].iter().any(|start| bytes.starts_with(start)) {
        return Err(in_file(format!("this is not an RDB file: {REPLAY}")));
    }
    let mut file = File::open(bytes.into()).map_err(in_file)?;
    let (mut is_shard, mut libraries) = (false, Vec::new());
    while let Some(item) = file.next_item().map_err(in_file)? {
        match item {
            // Redis skips empty collections, too.
            FileItem::Key(entry) if entry.content.is_empty_collection() => {}
            FileItem::Key(entry) => {
                if !put_entry(entry, keys, counts).await {
                    break;
                }
            }
            FileItem::Unsupported(key, value) => counts.fail(&key, &value.to_string()),
            FileItem::Functions(code) => libraries.push(code),
            FileItem::ModuleData(name) => {
                counts.leave_out(&format!("the data of {name}"), "modules are not supported");
            }
            FileItem::KeyCount(count) => {
                counts.expected.fetch_add(count.min(u32::MAX.into()), Relaxed);
            }
            FileItem::AppendOnlyBase if has_empty_log(path) => {}
            FileItem::AppendOnlyBase => {
                let why = format!("this file is only the base of an append-only log; {REPLAY}");
                counts.leave_out("any later write or deletion", &why);
            }
            FileItem::ClusterNode => is_shard = true,
        }
    }
    if is_shard {
        out::progress("");
        out::note("this file holds one shard of a Redis Cluster: import each primary's file");
    }
    Ok(libraries)
}

/// Whether the directory of the AOF base file `base` has incremental AOF files, all of them empty.
fn has_empty_log(base: &Path) -> bool {
    let entries = fs::read_dir(base.with_file_name(".")).into_iter().flatten().flatten();
    let logs = entries.filter(|entry| entry.file_name().as_encoded_bytes().ends_with(b".incr.aof"));
    logs.map(|log| fs::metadata(log.path()).map_or(1, |metadata| metadata.len())).max() == Some(0)
}

/// Queues a key from a file. Returns false if the queue is closed.
pub(super) async fn put_entry(entry: FileEntry, keys: &KeySender, counts: &CopyCounts) -> bool {
    let FileEntry { database: number, key, expires_at, content } = entry;
    match database(number) {
        Ok(database) => keys.put_content((database, key), expires_at, content, counts).await,
        Err(why) => {
            counts.fail(&key, &why);
            true
        }
    }
}

async fn migrate(
    cluster: &Cluster,
    from: &str,
    arguments: &ImportArguments,
) -> Result<(), Failure> {
    if Path::new(from).exists() {
        return Err(Failure::usage("--follow and --compare need the HOST:PORT of a server"));
    }
    let login = login(arguments)?;
    let server = server(from, &login)?;
    if arguments.follow {
        let window = arguments.window.map(|seconds| Duration::from_secs(seconds.get().into()));
        return follow(cluster, &server, FollowOptions { finish: arguments.finish, window }).await;
    }
    check_not_in_progress(cluster).await?;
    compare(cluster, &server, || Ok(())).await
}

fn login(arguments: &ImportArguments) -> Result<RedisLogin<'_>, Failure> {
    let ImportArguments { user, password, tls, cacert, cert, key, sni, .. } = arguments;
    let identity = cert.as_deref().zip(key.as_deref());
    let dialer = tls.then(|| Dialer::for_other_servers(cacert.as_deref(), identity));
    Ok(RedisLogin {
        user: user.as_deref(),
        password: password.as_deref(),
        tls: dialer.transpose().map_err(Failure::usage)?,
        server_name: sni.as_deref(),
    })
}

fn server<'a>(from: &str, login: &'a RedisLogin<'a>) -> Result<RedisServer<'a>, Failure> {
    // A URL may contain a password, so it is not echoed.
    if from.contains("://") {
        return Err(Failure::new(
            "URLs are not supported: name the server as HOST:PORT. Pass the password in \
             REDIS_PASSWORD or with --password, the user with --user, and add --tls for rediss://",
        ));
    }
    RedisServer::at(from, login).ok_or_else(|| {
        Failure::new(format!("{from} is neither a file nor the HOST:PORT of a server"))
    })
}
