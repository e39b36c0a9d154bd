//! Copies of keys on their way: from a server or a file into a ring, or from a ring into a file.
//!
//! Each key is copied as a whole, with its expiry, in the form of DUMP. Many are on their way at a time, so what a key costs
//! is not a way there and back. What is read and not yet stored has a bound: a fast source waits for a slow target.

pub(crate) mod file;
mod pages;
pub(crate) mod redis;
mod server;
mod store;

pub(crate) use pages::{KeysPage, read_ring, way_of_pages};
pub(crate) use server::{Servers, fetch_all};
pub(crate) use store::store_all;

use crate::{
    common::out,
    common::printable::{printable, quoted},
    config::VALUE_BYTES_MAX,
    local::failure::Failure,
};
use bytes::Bytes;
use simpledynamo_data::{
    rdb,
    types::KeyContent,
    value::database::{DATABASES, Database},
};
use std::{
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

/// Keys on their way between those who read them and those who store them.
const WAITING: usize = 4_096;
/// Bytes that these keys and those that are being stored may take together. A larger one goes alone.
const WAITING_BYTES: u32 = 64 * 1_024 * 1_024;
/// How long a server may take to answer.
const PATIENCE: Duration = Duration::from_secs(30);
/// Connections that may break one after the other.
const TRIES: usize = 10;
/// The pause before another connection.
const PAUSE: Duration = Duration::from_millis(200);
/// Keys that one connection asks for, or stores, before it reads the first answer.
const TOGETHER: usize = 64;

/// What is copied of one key.
pub(crate) struct Copied {
    pub(crate) database: Database,
    pub(crate) key: Bytes,
    /// Unix milliseconds.
    pub(crate) expires_at: Option<u64>,
    pub(crate) dump: Bytes,
}

/// A key that waits, with its share of the room.
pub(crate) type CopyWithRoom = (Copied, OwnedSemaphorePermit);

/// Where those who read keys put them.
pub(crate) struct Found {
    keys: mpsc::Sender<CopyWithRoom>,
    room: Arc<Semaphore>,
    /// The largest value that the cluster takes.
    value_bytes: usize,
}

/// Where those who store keys take them.
pub(crate) struct ToStore(Mutex<mpsc::Receiver<CopyWithRoom>>);

/// The way between them.
pub(crate) fn way(value_bytes: usize) -> (Found, ToStore) {
    let (keys, waiting) = mpsc::channel(WAITING);
    let room = Arc::new(Semaphore::new(WAITING_BYTES as usize));
    (Found { keys, room, value_bytes }, ToStore(Mutex::new(waiting)))
}

impl Found {
    /// As [`Found::put`], for a decoded value.
    pub(crate) async fn put_content(
        &self,
        (database, key): (Database, Bytes),
        expires_at: Option<u64>,
        mut content: KeyContent,
        counts: &CopyCounts,
    ) -> bool {
        const TOO_LARGE: &str = "the value is larger than limits.value_bytes can be";
        if shared_bytes(&content) > VALUE_BYTES_MAX {
            counts.fail(&key, TOO_LARGE);
            return true;
        }
        let dump = Bytes::from(rdb::dump_within(&mut content, self.value_bytes));
        // A node would take such a length for a protocol error and close the connection.
        if dump.len() > VALUE_BYTES_MAX.max(2 * self.value_bytes) {
            counts.fail(&key, TOO_LARGE);
            return true;
        }
        // RESTORE takes 0 for "never".
        let expires_at = expires_at.map(|at| at.max(1));
        self.put(Copied { database, key, expires_at, dump }).await
    }

    /// Waits for room. False where nobody takes the keys any more.
    pub(crate) async fn put(&self, copied: Copied) -> bool {
        let bytes = u32::try_from(copied.key.len() + copied.dump.len()).unwrap_or(u32::MAX);
        let room = Arc::clone(&self.room).acquire_many_owned(bytes.min(WAITING_BYTES)).await;
        match room {
            Ok(room) => self.keys.send((copied, room)).await.is_ok(),
            Err(_) => false,
        }
    }
}

/// Bytes of a stream's fields and of the owners of its pending entries. A decoded stream shares
/// these names, and its stored form repeats them.
fn shared_bytes(content: &KeyContent) -> usize {
    let KeyContent::Stream(stream) = content else { return 0 };
    let pending = stream.groups.values().flat_map(|group| group.pending.values());
    stream.entries.values().flatten().chain(pending.map(|it| &it.consumer)).map(Bytes::len).sum()
}

impl ToStore {
    /// Takes some keys. False where no more will come.
    pub(crate) async fn take(&self, into: &mut Vec<CopyWithRoom>) -> bool {
        self.0.lock().await.recv_many(into, TOGETHER).await > 0
    }
}

/// What became of the keys so far.
#[derive(Default)]
pub(crate) struct CopyCounts {
    pub(crate) copied: AtomicU64,
    /// Were there already.
    pub(crate) kept: AtomicU64,
    /// Keys and other parts of the source that were left out.
    pub(crate) failed: AtomicU64,
    /// An estimate of all keys; 0 where there is none.
    pub(crate) expected: AtomicU64,
}

impl CopyCounts {
    /// A key is not copied.
    pub(crate) fn fail(&self, key: &[u8], why: &str) {
        self.leave_out(&quoted(key), why);
    }

    /// Names a part of the source that is not copied. The command then ends with exit code 1.
    pub(crate) fn leave_out(&self, what: &str, why: &str) {
        self.failed.fetch_add(1, Relaxed);
        out::progress("");
        out::note(printable(&format!("{what} is not copied: {why}")));
    }

    fn progress(&self) -> String {
        let copied = self.copied.load(Relaxed);
        let done = copied + self.kept.load(Relaxed) + self.failed.load(Relaxed);
        match self.expected.load(Relaxed) {
            0 => format!("{copied} keys copied"),
            total => {
                let total = total.max(done);
                format!("{copied} keys copied of about {total} ({} %)", 100 * done / total)
            }
        }
    }

    /// Says how far it is: every second on a terminal, more and more seldom elsewhere. Never returns.
    pub(crate) async fn tell(&self) {
        let mut next = 1;
        for second in 1_u64.. {
            sleep(Duration::from_secs(1)).await;
            let text = self.progress();
            out::progress(&text);
            if second == next {
                next += next.div_ceil(2);
                out::progress_line(text);
            }
        }
    }

    /// Says how it ended. An error where keys were not copied.
    pub(crate) fn conclude(&self, begun: Instant) -> Result<(), Failure> {
        out::progress("");
        let [copied, kept, failed] =
            [&self.copied, &self.kept, &self.failed].map(|count| count.load(Relaxed));
        out::line(format!(
            "{copied} keys copied in {:.1} s, {kept} left as they were, {failed} failed",
            begun.elapsed().as_secs_f64()
        ))?;
        match failed {
            0 => Ok(()),
            failed => Err(Failure::new(format!(
                "the copy is incomplete: {failed} left out, each named above"
            ))),
        }
    }
}

/// Whether the same command may succeed in a moment.
fn passes(error: &str) -> bool {
    ["UNKNOWN ", "NOQUORUM ", "BUSY ", "LOADING "].iter().any(|begin| error.starts_with(begin))
}

/// The database of this number.
pub(crate) fn database(number: u64) -> Result<Database, String> {
    let database = usize::try_from(number).ok().and_then(Database::new);
    database.ok_or_else(|| {
        format!("it is in database {number}, and the ring has databases 0 to {}", DATABASES - 1)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_a_total_where_one_is_known() {
        let counts = CopyCounts { copied: 30.into(), kept: 20.into(), ..CopyCounts::default() };
        assert_eq!(counts.progress(), "30 keys copied");
        counts.expected.store(200, Relaxed);
        assert_eq!(counts.progress(), "30 keys copied of about 200 (25 %)");
        counts.expected.store(40, Relaxed);
        assert_eq!(counts.progress(), "30 keys copied of about 50 (100 %)");
    }
}
