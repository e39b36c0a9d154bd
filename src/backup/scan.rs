//! Key-by-key read of a Redis server: one connection runs `SCAN`, several run `DUMP`.
//!
//! Each value is read atomically. If a connection breaks, its work is repeated on a new one.

use super::{
    ATTEMPTS_MAX, BATCH_KEYS, BUSY_PATIENCE, CopyCounts, KeySender, REPLY_TIMEOUT, RETRY_DELAY,
    call_until_admitted, database, redis::RedisServer,
};
use crate::{
    client::busy::{Backoff, is_busy},
    common::plural::plural,
    local::{
        client::{Client, Reply},
        failure::Failure,
    },
};
use bytes::Bytes;
use futures::future::try_join_all;
use simpledynamo_data::{rdb, value::database::Database};
use std::{
    io,
    sync::atomic::Ordering::Relaxed,
    time::{SystemTime, UNIX_EPOCH},
};
use tokio::{
    sync::{Mutex, mpsc},
    time::sleep,
};

/// The number of connections that fetch values.
const FETCHERS: usize = 8;
/// Limit on the total length of the key names in one batch.
const NAMES_BYTES: usize = 64 * 1_024;
/// The maximum number of reads of a key whose expiry keeps changing. The last read is used.
const READS_MAX: u8 = 4;

/// A key, and how often it has been read.
type PendingKey = (Bytes, u8);
type PendingKeys = (Database, Vec<PendingKey>);

/// The command that returns a key's expiry. Both return -1 for none and -2 for a missing key.
#[derive(Clone, Copy)]
enum ExpiryCommand {
    /// `PEXPIRETIME`, since Redis 7.0.
    Absolute,
    /// `PTTL`.
    Relative,
}

/// The expiry of a dumped value, judged from reads before and after the `DUMP`.
#[derive(Debug, PartialEq, Eq)]
enum DumpedExpiry {
    /// The key has expired or was deleted.
    Gone,
    /// Unix milliseconds, or `None` for a key that does not expire.
    Stable(Option<u64>),
    /// The key was written in between, so this expiry may belong to another value.
    Changed(Option<u64>),
}

impl ExpiryCommand {
    async fn of(client: &mut Client) -> io::Result<ExpiryCommand> {
        Ok(match client.call(&[b"PEXPIRETIME", b"dynamo:probe"], REPLY_TIMEOUT).await? {
            Reply::Error(text) if text.starts_with("ERR unknown command") => {
                ExpiryCommand::Relative
            }
            _ => ExpiryCommand::Absolute,
        })
    }

    fn name(self) -> &'static [u8] {
        match self {
            ExpiryCommand::Absolute => b"PEXPIRETIME",
            ExpiryCommand::Relative => b"PTTL",
        }
    }

    /// Compares the expiry replies around a `DUMP` that was sent at `sent` (Unix milliseconds).
    fn judge(self, before: i64, after: i64, sent: u64) -> DumpedExpiry {
        let (start, is_stable) = match self {
            ExpiryCommand::Absolute => (0, before == after),
            ExpiryCommand::Relative => (sent, before == after || (0..=before).contains(&after)),
        };
        let expires_at = u64::try_from(after).ok().map(|after| start.saturating_add(after));
        match after {
            ..=-2 => DumpedExpiry::Gone,
            _ if is_stable => DumpedExpiry::Stable(expires_at),
            _ => DumpedExpiry::Changed(expires_at),
        }
    }
}

enum FetchEnd {
    /// The connection broke. A new one may work.
    Broken(io::Error),
    Failed(Failure),
    QueueClosed,
}

impl From<io::Error> for FetchEnd {
    fn from(error: io::Error) -> FetchEnd {
        FetchEnd::Broken(error)
    }
}

fn unexpected(reply: &Reply) -> FetchEnd {
    let text = format!("{reply:?}");
    let text: String = text.chars().take(200).collect();
    FetchEnd::Failed(Failure::new(format!("unexpected reply from the server: {text}")))
}

pub(super) async fn connect(server: &RedisServer<'_>) -> Result<Client, Failure> {
    let connected = server.connect().await;
    connected.map_err(|error| Failure::new(format!("cannot connect to {server}: {error}")))
}

/// Runs `work` on a connection. If the connection breaks, calls `work` again with a new one.
async fn with_retries(
    server: &RedisServer<'_>,
    mut work: impl AsyncFnMut(&mut Client) -> Result<(), FetchEnd>,
) -> Result<(), Failure> {
    let mut tries = 0;
    loop {
        match work(&mut connect(server).await?).await {
            Ok(()) | Err(FetchEnd::QueueClosed) => return Ok(()),
            Err(FetchEnd::Failed(failure)) => return Err(failure),
            Err(FetchEnd::Broken(error)) if tries == ATTEMPTS_MAX => return Err(error.into()),
            Err(FetchEnd::Broken(_)) => tries += 1,
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Sends every key to `keys`. Keys that cannot be read are reported through `counts`.
pub(super) async fn fetch_all(
    server: &RedisServer<'_>,
    keys: &KeySender,
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let (names, to_fetch) = mpsc::channel(2 * FETCHERS);
    let to_fetch = Mutex::new(to_fetch);
    let list = async move { list_all(server, &names, counts).await };
    let fetch = (0..FETCHERS).map(|_| fetch(server, &to_fetch, keys, counts));
    tokio::try_join!(list, try_join_all(fetch))?;
    Ok(())
}

async fn list_all(
    server: &RedisServer<'_>,
    names: &mpsc::Sender<PendingKeys>,
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let mut found = None;
    with_retries(server, async |client| {
        found = Some(databases(client, counts).await?);
        Ok(())
    })
    .await?;
    for database in found.unwrap_or_default() {
        let mut cursor = b"0".to_vec();
        let list = async |client: &mut Client| {
            client.select(database, REPLY_TIMEOUT).await?;
            loop {
                let (next, page) = page(client, &cursor).await?;
                if !page.is_empty() && names.send((database, page)).await.is_err() {
                    return Err(FetchEnd::QueueClosed);
                }
                if next == b"0" {
                    return Ok(());
                }
                cursor = next;
            }
        };
        with_retries(server, list).await?;
    }
    Ok(())
}

/// Returns the server's non-empty databases, and adds their key counts to `counts.expected`.
async fn databases(client: &mut Client, counts: &CopyCounts) -> Result<Vec<Database>, FetchEnd> {
    let text = match call_until_admitted(client, &[b"INFO", b"keyspace"], REPLY_TIMEOUT).await? {
        Reply::Bulk(Some(text)) => String::from_utf8_lossy(&text).into_owned(),
        other => return Err(unexpected(&other)),
    };
    let mut found = Vec::new();
    for (number, stats) in text.lines().filter_map(|it| it.strip_prefix("db")?.split_once(':')) {
        let Ok(number) = number.parse() else { continue };
        let keys = stats.split(',').find_map(|it| it.strip_prefix("keys=")?.parse().ok());
        let keys: u64 = keys.unwrap_or(0);
        match database(number) {
            Ok(database) => {
                counts.expected.fetch_add(keys, Relaxed);
                found.push(database);
            }
            Err(why) => {
                counts.leave_out(&format!("database {number} ({})", plural(keys, "key")), &why)
            }
        }
    }
    Ok(found)
}

/// Sends one `SCAN`, and returns the next cursor and the keys.
async fn page(client: &mut Client, cursor: &[u8]) -> Result<(Vec<u8>, Vec<PendingKey>), FetchEnd> {
    let page =
        call_until_admitted(client, &[b"SCAN", cursor, b"COUNT", b"1000"], REPLY_TIMEOUT).await?;
    let Reply::Array(mut parts) = page else { return Err(unexpected(&page)) };
    let (Some(Reply::Array(names)), Some(Reply::Bulk(Some(next)))) = (parts.pop(), parts.pop())
    else {
        return Err(unexpected(&Reply::Array(parts)));
    };
    let name = |name| match name {
        Reply::Bulk(Some(key)) => Ok((Bytes::from(key), 0)),
        other => Err(unexpected(&other)),
    };
    Ok((next, names.into_iter().map(name).collect::<Result<_, _>>()?))
}

/// Fetches the values of listed keys until the listing ends.
async fn fetch(
    server: &RedisServer<'_>,
    to_fetch: &Mutex<mpsc::Receiver<PendingKeys>>,
    keys: &KeySender,
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let mut current: Option<PendingKeys> = None;
    let work = async |client: &mut Client| {
        let mut selected = None;
        let fetcher = Fetcher { expiry: ExpiryCommand::of(client).await?, keys, counts };
        loop {
            if current.is_none() {
                current = to_fetch.lock().await.recv().await;
            }
            let Some((database, names)) = &mut current else { return Ok(()) };
            if selected != Some(*database) {
                client.select(*database, REPLY_TIMEOUT).await?;
                selected = Some(*database);
            }
            let mut backoff = Backoff::new(BUSY_PATIENCE);
            while !names.is_empty() {
                let busy = fetcher.fetch_some(client, *database, names).await?;
                if !busy.is_empty() && backoff.pause().await {
                    names.extend(busy);
                } else {
                    busy.iter().for_each(|(key, _)| counts.fail(key, "the server stays busy"));
                }
            }
            current = None;
        }
    };
    with_retries(server, work).await
}

/// Reads values and expiries on one connection.
struct Fetcher<'a> {
    expiry: ExpiryCommand,
    keys: &'a KeySender,
    counts: &'a CopyCounts,
}

impl Fetcher<'_> {
    /// Takes one batch from the end of `names` and queues its values. Returns the keys that got
    /// `-BUSY`.
    ///
    /// The expiry is read before and after the value. A transaction would need more permissions.
    async fn fetch_some(
        &self,
        client: &mut Client,
        database: Database,
        names: &mut Vec<PendingKey>,
    ) -> Result<Vec<PendingKey>, FetchEnd> {
        let now = names.split_off(names.len() - batch(names));
        let expiry = self.expiry.name();
        let commands =
            now.iter().flat_map(|(key, _)| [expiry, b"DUMP", expiry].map(|name| [name, key]));
        let sent = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let sent = u64::try_from(sent.as_millis()).unwrap_or(u64::MAX);
        if let Err(error) = client.send_all(commands, REPLY_TIMEOUT).await {
            names.extend(now);
            return Err(error.into());
        }
        let mut now = now.into_iter();
        let mut busy = Vec::new();
        while let Some((key, reads)) = now.next() {
            let (before, dump, after) = match read_replies(client).await {
                Ok([Reply::Integer(before), Reply::Bulk(dump), Reply::Integer(after)]) => {
                    (before, dump, after)
                }
                Ok(
                    [Reply::Error(why), ..] | [_, Reply::Error(why), _] | [.., Reply::Error(why)],
                ) => {
                    if is_busy(&why) {
                        busy.push((key, reads));
                    } else {
                        self.counts.fail(&key, &why);
                    }
                    continue;
                }
                Ok(other) => return Err(unexpected(&Reply::Array(other.into()))),
                Err(error) => {
                    names.push((key, reads));
                    names.extend(now.chain(busy));
                    return Err(error.into());
                }
            };
            match (self.expiry.judge(before, after, sent), dump) {
                (DumpedExpiry::Changed(_), _) if reads + 1 < READS_MAX => {
                    names.push((key, reads + 1));
                }
                (DumpedExpiry::Gone, _) | (_, None) => {}
                (DumpedExpiry::Stable(at) | DumpedExpiry::Changed(at), Some(dump)) => {
                    if !self.put(database, key, at, dump.into()).await {
                        return Err(FetchEnd::QueueClosed);
                    }
                }
            }
        }
        Ok(busy)
    }

    /// Queues a dumped key. Returns false if the queue is closed.
    async fn put(
        &self,
        database: Database,
        key: Bytes,
        expires_at: Option<u64>,
        dump: Bytes,
    ) -> bool {
        // Decoded here, so that the nodes need not know the source's format.
        match rdb::restore(&dump) {
            Ok(content) => {
                self.keys.put_content((database, key), expires_at, content, self.counts).await
            }
            Err(why) => {
                self.counts.fail(&key, &why.to_string());
                true
            }
        }
    }
}

async fn read_replies(client: &mut Client) -> io::Result<[Reply; 3]> {
    let before = client.read_reply(REPLY_TIMEOUT).await?;
    Ok([before, client.read_reply(REPLY_TIMEOUT).await?, client.read_reply(REPLY_TIMEOUT).await?])
}

/// Returns how many keys from the end of `keys` form the next batch: at least one, if any.
fn batch(keys: &[PendingKey]) -> usize {
    let mut bytes = 0;
    let fits = keys.iter().rev().take(BATCH_KEYS).take_while(|(key, _)| {
        bytes += key.len();
        bytes <= NAMES_BYTES
    });
    fits.count().max(1).min(keys.len())
}

#[cfg(test)]
mod tests {
    use super::{DumpedExpiry::*, ExpiryCommand::*};

    #[test]
    fn expiry_is_stable_only_if_unchanged_around_the_dump() {
        for command in [Absolute, Relative] {
            assert_eq!(command.judge(5, -2, 1_000), Gone);
            assert_eq!(command.judge(-1, -1, 1_000), Stable(None));
            assert_eq!(command.judge(5, -1, 1_000), Changed(None));
            assert_eq!(command.judge(-2, -1, 1_000), Changed(None));
        }
        assert_eq!(Absolute.judge(5, 5, 1_000), Stable(Some(5)));
        assert_eq!(Absolute.judge(5, 4, 1_000), Changed(Some(4)));
        assert_eq!(Relative.judge(5, 0, 1_000), Stable(Some(1_000)));
        assert_eq!(Relative.judge(5, 9, 1_000), Changed(Some(1_009)));
        assert_eq!(Relative.judge(-1, 9, 1_000), Changed(Some(1_009)));
    }
}
