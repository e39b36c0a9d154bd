//! Backup, restore and import: copy keys from a server or file into a cluster, or from a cluster
//! into a file.
//!
//! Each key is copied atomically with its expiry, in `DUMP` format. Requests are pipelined, so a
//! key does not cost a round trip. A bounded queue between readers and writers applies
//! backpressure. A large collection is instead read by pages (`spool`), and written by elements
//! (`load`).

pub(crate) mod catalog;
pub(crate) mod compare;
mod cut;
mod digest;
mod dump;
mod existing;
pub(crate) mod file;
pub(crate) mod follow;
mod input;
mod large_key;
mod load;
mod lock_file;
mod output;
mod pause;
mod pipeline;
pub(crate) mod redis;
mod replicas;
mod restore;
mod scan;
mod snapshot;
mod spool;
mod summary;
mod throttle;
mod tokens;
mod visit;

pub(crate) use cut::{BackupScope, BackupSource, ClusterSnapshot};
pub(crate) use dump::{BackupItem, KeysPage, page_queue, read_cluster};
pub(crate) use existing::ExistingKeys;
pub(crate) use input::BackupInput;
pub(crate) use lock_file::LockFile;
pub(crate) use output::write_backup;
pub(crate) use pause::{EntityPause, RestorePhase};
pub(crate) use restore::store_all;
pub(crate) use snapshot::BackupError;
pub(crate) use summary::FileSummary;
pub(crate) use throttle::Throttle;
pub(crate) use tokens::has_only_tokens;

use crate::{
    client::{
        Client, Reply,
        busy::{Backoff, is_busy, reply_time_max},
    },
    common::{
        out,
        plural::plural,
        printable::{printable, quoted},
    },
    config::{Cluster, VALUE_BYTES_MAX},
    local::failure::Failure,
};
use bytes::Bytes;
use simpledynamo_actors::common::clock::Clock;
use simpledynamo_actors::settings::Limits;
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_data::{
    rdb,
    types::{KeyData, page_if_large, tree::Paging},
    value::{
        Datum,
        database::{DATABASES, Database},
    },
};
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc},
    time::{Instant, sleep},
};

const QUEUE_KEYS: usize = 4_096;
/// Limit on the bytes of queued and in-flight keys. A larger key is copied alone.
const QUEUE_BYTES: u32 = 64 * 1_024 * 1_024;
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// Attempts before a copy gives up on broken connections or transient errors.
const ATTEMPTS_MAX: usize = 10;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a copy repeats a command that gets `-BUSY`. These repeats count as no attempts.
const BUSY_PATIENCE: Duration = Duration::from_mins(5);
/// Keys per pipelined batch on one connection.
const BATCH_KEYS: usize = 64;
const PAGE_LOST: &str = "a part of it is lost at all its replicas; delete or restore the key";

pub(crate) struct DumpedKey {
    pub(crate) database: Database,
    pub(crate) key: Bytes,
    /// Unix milliseconds.
    pub(crate) expires_at: Option<u64>,
    /// Empty if `paged` is set.
    pub(crate) dump: Bytes,
    /// A collection that is too large for `RESTORE`, with its trees in memory.
    pub(crate) paged: Option<Datum>,
}

/// A queued key, with its share of [`QUEUE_BYTES`].
pub(crate) type QueuedKey = (DumpedKey, OwnedSemaphorePermit);

/// The end of the key queue that the readers of the source fill.
pub(crate) struct KeySender {
    keys: mpsc::Sender<QueuedKey>,
    capacity: Arc<Semaphore>,
    limits: Limits,
}

/// The end of the key queue that the writers to the target drain.
pub(crate) struct KeyReceiver(Mutex<mpsc::Receiver<QueuedKey>>);

pub(crate) fn key_queue(limits: &Limits) -> (KeySender, KeyReceiver) {
    let (keys, receiver) = mpsc::channel(QUEUE_KEYS);
    let capacity = Arc::new(Semaphore::new(QUEUE_BYTES as usize));
    (KeySender { keys, capacity, limits: limits.clone() }, KeyReceiver(Mutex::new(receiver)))
}

impl KeySender {
    /// Like [`KeySender::put`], for a decoded value.
    pub(crate) async fn put_content(
        &self,
        (database, key): (Database, Bytes),
        expires_at: Option<u64>,
        mut content: KeyData,
        counts: &CopyCounts,
    ) -> bool {
        const TOO_LARGE: &str = "the value exceeds the maximum of limits.value_bytes";
        if repeated_name_bytes(&content) > VALUE_BYTES_MAX {
            counts.fail(&key, "the stream repeats long names that total more than 512 MiB");
            return true;
        }
        // An expiry of 0 would mean "never", so use 1 ms for a key that expired at time 0.
        let expires_at = expires_at.map(|at| at.max(1));
        let stored = content.kind().map(|_| content.store(None));
        if let Some(stored) = stored.filter(|it| it.stored_bytes() > self.limits.inline_bytes()) {
            drop(content);
            return self.put_large((database, key), expires_at, stored, counts).await;
        }
        let dump = match rdb::dump_within(&mut content, self.limits.inline_bytes()) {
            Ok(dump) => Bytes::from(dump),
            Err(error) => {
                counts.fail(&key, &error.to_string());
                return true;
            }
        };
        // A node would treat a longer payload as a protocol error, and close the connection.
        if dump.len() > VALUE_BYTES_MAX.max(2 * self.limits.value_bytes) {
            counts.fail(&key, TOO_LARGE);
            return true;
        }
        self.put(DumpedKey { database, key, expires_at, dump, paged: None }).await
    }

    /// Queues a collection that is too large for one record.
    async fn put_large(
        &self,
        (database, key): (Database, Bytes),
        expires_at: Option<u64>,
        stored: Datum,
        counts: &CopyCounts,
    ) -> bool {
        let paged = page_if_large(stored, &Paging::DEFAULT, self.limits.inline_bytes());
        let (bytes, max) = (paged.stored_bytes(), self.limits.value_bytes);
        let largest = paged.root().map_or(bytes, |root| root.largest_element());
        if largest > max {
            let why =
                format!("a value has {largest} bytes: the limit is {max} (limits.value_bytes)");
            counts.fail(&key, &why);
            return true;
        }
        let (dump, paged) = (Bytes::new(), Some(paged));
        let is_open = self.put(DumpedKey { database, key, expires_at, dump, paged }).await;
        // Decoding the next key before this one is stored could double the memory.
        is_open && (bytes < QUEUE_BYTES as usize || self.capacity.acquire().await.is_ok())
    }

    /// Queues a key once there is capacity. Returns false if the queue is closed.
    pub(crate) async fn put(&self, dumped: DumpedKey) -> bool {
        let value_bytes = dumped.paged.as_ref().map_or(dumped.dump.len(), Datum::stored_bytes);
        let bytes = u32::try_from(dumped.key.len() + value_bytes).unwrap_or(u32::MAX);
        let capacity = Arc::clone(&self.capacity).acquire_many_owned(bytes.min(QUEUE_BYTES)).await;
        match capacity {
            Ok(capacity) => self.keys.send((dumped, capacity)).await.is_ok(),
            Err(_) => false,
        }
    }
}

/// Returns the bytes by which a stream's field names, and the consumer names of its pending
/// entries, exceed an ordinary length. The source stores a repeated name once, so a small file
/// could otherwise expand to any size.
fn repeated_name_bytes(content: &KeyData) -> usize {
    const ORDINARY_BYTES: usize = 256;
    let KeyData::Stream(stream) = content else { return 0 };
    let excess = |name: &Bytes| name.len().saturating_sub(ORDINARY_BYTES);
    // A decoded stream is packed, so these reads cannot fail.
    let mut sizes =
        stream.map_all(|_, fields| fields.iter().step_by(2).map(excess).sum()).unwrap_or_default();
    for (_, group) in stream.groups().unwrap_or_default() {
        let consumers = stream.consumers(group).unwrap_or_default();
        sizes.extend(consumers.iter().map(|(name, consumer)| excess(name) * consumer.pending()));
    }
    sizes.into_iter().sum()
}

impl KeyReceiver {
    /// Receives a batch of keys. Returns false once the queue is closed and empty.
    pub(crate) async fn take(&self, into: &mut Vec<QueuedKey>) -> bool {
        self.0.lock().await.recv_many(into, BATCH_KEYS).await > 0
    }
}

#[derive(Default)]
pub(crate) struct CopyCounts {
    pub(crate) copied: AtomicU64,
    /// Keys that already existed at the target.
    pub(crate) existing: AtomicU64,
    /// Keys whose expiry had passed by this host's clock.
    pub(crate) expired: AtomicU64,
    /// Keys and other parts of the source that were left out.
    pub(crate) failed: AtomicU64,
    /// Estimated total of keys; 0 if unknown.
    pub(crate) expected: AtomicU64,
    /// The bytes transferred for large collections, which shows progress within one key.
    pub(crate) large_bytes: AtomicU64,
    /// The entities and jobs whose pause has ended.
    pub(crate) resumed: AtomicU64,
}

impl CopyCounts {
    /// Counts a key that the cluster has accepted. The cluster's clock decides whether it is live.
    pub(crate) fn stored(&self, expires_at: Option<u64>) {
        let has_expired = expires_at.is_some_and(|at| at <= Clock::system().now().wall);
        (if has_expired { &self.expired } else { &self.copied }).fetch_add(1, Relaxed);
    }

    /// Reports a key that is not copied.
    pub(crate) fn fail(&self, key: &[u8], why: &str) {
        self.leave_out(&quoted(key), why);
    }

    /// Reports a part of the source that is not copied. The command then exits with code 1.
    pub(crate) fn leave_out(&self, what: &str, why: &str) {
        self.failed.fetch_add(1, Relaxed);
        out::progress("");
        out::note(printable(&format!("{what} is not copied: {why}")));
    }

    fn progress(&self) -> String {
        let copied = self.copied.load(Relaxed);
        let others = [&self.existing, &self.expired, &self.failed].map(|count| count.load(Relaxed));
        let done = copied + others.iter().sum::<u64>();
        let keys = match self.expected.load(Relaxed) {
            0 => format!("{copied} keys copied"),
            total => {
                let total = total.max(done);
                format!(
                    "{} copied of about {total} ({} %)",
                    plural(copied, "key"),
                    100 * done / total
                )
            }
        };
        let keys = match self.resumed.load(Relaxed) {
            0 => keys,
            resumed => format!("{keys}, {resumed} resumed"),
        };
        match self.large_bytes.load(Relaxed) >> 20 {
            0 => keys,
            mebibytes => format!("{keys}, {mebibytes} MiB of large keys"),
        }
    }

    /// Prints progress: every second on a terminal, otherwise at growing intervals. Never returns.
    pub(crate) async fn report_progress(&self) {
        let mut next = 1;
        for second in 1..=u64::MAX {
            sleep(Duration::from_secs(1)).await;
            let text = self.progress();
            out::progress(&text);
            if second == next {
                next += next.div_ceil(2);
                out::progress_line(text);
            }
        }
    }

    /// Prints the summary. Fails if anything was left out.
    pub(crate) fn conclude(&self, begun: Instant) -> Result<(), Failure> {
        out::progress("");
        let [copied, existing, failed] =
            [&self.copied, &self.existing, &self.failed].map(|count| count.load(Relaxed));
        let expired = match self.expired.load(Relaxed) {
            0 => String::new(),
            count => format!(", {count} expired"),
        };
        out::line(format!(
            "{} copied in {:.1} s, {existing} skipped (already in the cluster), {failed} failed{expired}",
            plural(copied, "key"),
            begun.elapsed().as_secs_f64()
        ))?;
        match failed {
            0 => Ok(()),
            failed => Err(Failure::new(format!(
                "the copy is incomplete: {} could not be copied; see the messages above",
                plural(failed, "item")
            ))),
        }
    }
}

/// Connects to the first node that answers, starting at index `from`.
pub(crate) async fn connect_to_any(cluster: &Cluster, from: usize) -> Result<Client, Failure> {
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
    let mut why = String::new();
    let password = cluster.password.as_ref().map(|password| password.0.as_str());
    let nodes = cluster.nodes.len();
    for node in cluster.nodes.iter().cycle().skip(from % nodes.max(1)).take(nodes) {
        match Client::connect_within(node, password, CONNECT_TIMEOUT).await {
            Ok(client) => return Ok(client),
            Err(error) => why = format!("{}: {error}", node.client),
        }
    }
    Err(Failure::new(format!("cannot connect to any node; {why}")))
}

const UNKNOWN_SUBCOMMAND: &str = "ERR unknown subcommand";

/// Adds advice to an error reply which says that the node lacks a command of this program.
fn explain_refusal(text: &str) -> String {
    if text.starts_with(UNKNOWN_SUBCOMMAND) || text.starts_with("ERR wrong number of arguments") {
        return format!("{text} (the node runs an older release: use the program of that release)");
    }
    text.to_owned()
}

/// The wait for a reply of the cluster, whose nodes may let a command wait for admission.
pub(crate) fn reply_timeout(cluster: &Cluster) -> Duration {
    REPLY_TIMEOUT.max(reply_time_max(cluster.deadline))
}

/// Like [`Client::call`], but repeats the command while it gets `-BUSY`.
pub(crate) async fn call_until_admitted(
    client: &mut Client,
    command: &[&[u8]],
    limit: Duration,
) -> io::Result<Reply> {
    let mut backoff = Backoff::new(BUSY_PATIENCE);
    loop {
        match client.call(command, limit).await? {
            Reply::Error(text) if is_busy(&text) && backoff.pause().await => {}
            reply => return Ok(reply),
        }
    }
}

/// Whether a retry of the same command may succeed.
fn is_transient(error: &str) -> bool {
    use ErrorCode::{Busy, Loading, NoQuorum, Unknown};
    matches!(ErrorCode::of(error), Some(Unknown | NoQuorum | Busy | Loading))
}

pub(crate) fn database(number: u64) -> Result<Database, String> {
    let database = usize::try_from(number).ok().and_then(Database::new);
    database.ok_or_else(|| {
        format!(
            "it is in database {number}, and the cluster has only databases 0 to {}",
            DATABASES - 1
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_shows_the_total_if_known() {
        let counts = CopyCounts { copied: 30.into(), existing: 20.into(), ..CopyCounts::default() };
        assert_eq!(counts.progress(), "30 keys copied");
        counts.expected.store(200, Relaxed);
        assert_eq!(counts.progress(), "30 keys copied of about 200 (25 %)");
        counts.expected.store(40, Relaxed);
        assert_eq!(counts.progress(), "30 keys copied of about 50 (100 %)");
        counts.large_bytes.store(3 << 20, Relaxed);
        assert!(counts.progress().ends_with("(100 %), 3 MiB of large keys"));
    }
}
