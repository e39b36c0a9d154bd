//! Reading all keys of a Redis, or of a ring: one connection lists them, several ask for what they hold.
//!
//! A key that changes meanwhile has the content of one moment. Of a ring each answer is the newest state that a majority
//! has chosen. Where a connection breaks, the same is asked on the next one, at another node of a ring.

use super::{
    Copied, CopyCounts, Found, PATIENCE, PAUSE, TOGETHER, TRIES, database, redis::RedisServer,
};
use crate::{
    config::Cluster,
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
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::{
    sync::{Mutex, mpsc},
    time::sleep,
};

/// Connections that ask for contents.
const FETCHERS: usize = 8;
/// Bytes that the names of keys may take which are asked for together.
const NAMES_BYTES: usize = 64 * 1_024;
/// How long a node may take to accept a connection before another one is tried.
const GREETING: Duration = Duration::from_secs(2);
/// Reads of a key whose expiry changes each time. The last one is taken as it is.
const READS_MAX: u8 = 4;

/// Servers that have the same keys.
pub(crate) enum Servers<'a> {
    Ring(&'a Cluster),
    Redis(&'a RedisServer<'a>),
}

/// A key, and how often it has been read.
type Name = (Bytes, u8);
/// Keys of one database.
type Names = (Database, Vec<Name>);

/// The command that returns a key's expiry. Both return -1 for none and -2 for a missing key.
#[derive(Clone, Copy)]
enum ExpiryCommand {
    /// `PEXPIRETIME`, since Redis 7.0.
    Absolute,
    /// `PTTL`.
    Relative,
}

/// What the expiries before and after a DUMP say about the dumped value.
#[derive(Debug, PartialEq, Eq)]
enum DumpedExpiry {
    /// The key has expired or was deleted.
    Gone,
    /// Unix milliseconds; none for a key that does not expire.
    Stable(Option<u64>),
    /// The key was written in between, so this expiry may belong to another value.
    Changed(Option<u64>),
}

impl ExpiryCommand {
    async fn of(client: &mut Client) -> io::Result<ExpiryCommand> {
        Ok(match client.call(&[b"PEXPIRETIME", b"dynamo:probe"], PATIENCE).await? {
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

    /// `sent`: when the commands were sent, in Unix milliseconds.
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

/// Why no more is read.
enum FetchEnd {
    /// The connection is of no use any more.
    Broken(io::Error),
    /// Another connection would not help.
    Failed(Failure),
    /// Nobody takes the keys any more.
    Over,
}

impl From<io::Error> for FetchEnd {
    fn from(error: io::Error) -> FetchEnd {
        FetchEnd::Broken(error)
    }
}

fn strange(reply: &Reply) -> FetchEnd {
    let text = format!("{reply:?}");
    let text: String = text.chars().take(200).collect();
    FetchEnd::Failed(Failure::new(format!("the server answered {text}")))
}

impl Servers<'_> {
    /// A connection to the first that answers, from this place on.
    pub(crate) async fn connect(&self, from: usize) -> Result<Client, Failure> {
        let mut why = String::new();
        match self {
            Servers::Ring(cluster) => {
                let password = cluster.password.as_ref().map(|password| password.0.as_str());
                let nodes = cluster.nodes.len();
                for node in cluster.nodes.iter().cycle().skip(from % nodes.max(1)).take(nodes) {
                    match Client::connect_patiently(node, password, GREETING).await {
                        Ok(client) => return Ok(client),
                        Err(error) => why = format!("{}: {error}", node.client),
                    }
                }
            }
            Servers::Redis(server) => match server.connect().await {
                Ok(client) => return Ok(client),
                Err(error) => why = format!("{server}: {error}"),
            },
        }
        Err(Failure::new(format!("no server answers; {why}")))
    }

    /// Does `work` on a connection, and what is left of it on the next one where that breaks.
    async fn persist(
        &self,
        from: usize,
        mut work: impl AsyncFnMut(&mut Client) -> Result<(), FetchEnd>,
    ) -> Result<(), Failure> {
        let mut client = self.connect(from).await?;
        let mut tries = 0;
        loop {
            match work(&mut client).await {
                Ok(()) | Err(FetchEnd::Over) => return Ok(()),
                Err(FetchEnd::Failed(failure)) => return Err(failure),
                Err(FetchEnd::Broken(error)) if tries == TRIES => return Err(error.into()),
                Err(FetchEnd::Broken(_)) => {
                    tries += 1;
                    sleep(PAUSE).await;
                    client = self.connect(from + tries).await?;
                }
            }
        }
    }
}

/// Puts every key where `keys` leads to. Keys that cannot be read are named in `counts`.
pub(crate) async fn fetch_all(
    servers: &Servers<'_>,
    keys: &Found,
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let (names, to_fetch) = mpsc::channel(2 * FETCHERS);
    let to_fetch = Mutex::new(to_fetch);
    let list = async move { list_all(servers, &names, counts).await };
    let fetch = (0..FETCHERS).map(|place| fetch(servers, place, &to_fetch, keys, counts));
    tokio::try_join!(list, try_join_all(fetch))?;
    Ok(())
}

async fn list_all(
    servers: &Servers<'_>,
    names: &mpsc::Sender<Names>,
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let mut found = None;
    servers
        .persist(0, async |client| {
            found = Some(databases(client, counts).await?);
            Ok(())
        })
        .await?;
    for database in found.unwrap_or_default() {
        let mut cursor = b"0".to_vec();
        let list = async |client: &mut Client| {
            client.select(database, PATIENCE).await?;
            loop {
                let (next, page) = page(client, &cursor).await?;
                if !page.is_empty() && names.send((database, page)).await.is_err() {
                    return Err(FetchEnd::Over);
                }
                if next == b"0" {
                    return Ok(());
                }
                cursor = next;
            }
        };
        servers.persist(0, list).await?;
    }
    Ok(())
}

/// The databases of a server that have keys.
async fn databases(client: &mut Client, counts: &CopyCounts) -> Result<Vec<Database>, FetchEnd> {
    let text = match client.call(&[b"INFO", b"keyspace"], PATIENCE).await? {
        Reply::Bulk(Some(text)) => String::from_utf8_lossy(&text).into_owned(),
        other => return Err(strange(&other)),
    };
    let mut found = Vec::new();
    for (number, figures) in text.lines().filter_map(|it| it.strip_prefix("db")?.split_once(':')) {
        let Ok(number) = number.parse() else { continue };
        let keys = figures.split(',').find_map(|it| it.strip_prefix("keys=")?.parse().ok());
        let keys: u64 = keys.unwrap_or(0);
        match database(number) {
            Ok(database) => {
                counts.expected.fetch_add(keys, Relaxed);
                found.push(database);
            }
            Err(why) => counts.leave_out(&format!("each of {keys} keys"), &why),
        }
    }
    Ok(found)
}

/// The next keys, and the cursor of those that follow.
async fn page(client: &mut Client, cursor: &[u8]) -> Result<(Vec<u8>, Vec<Name>), FetchEnd> {
    let page = client.call(&[b"SCAN", cursor, b"COUNT", b"1000"], PATIENCE).await?;
    let Reply::Array(mut parts) = page else { return Err(strange(&page)) };
    let (Some(Reply::Array(names)), Some(Reply::Bulk(Some(next)))) = (parts.pop(), parts.pop())
    else {
        return Err(strange(&Reply::Array(parts)));
    };
    let name = |name| match name {
        Reply::Bulk(Some(key)) => Ok((Bytes::from(key), 0)),
        other => Err(strange(&other)),
    };
    Ok((next, names.into_iter().map(name).collect::<Result<_, _>>()?))
}

/// Asks for what the keys hold until there are no more of them.
async fn fetch(
    servers: &Servers<'_>,
    place: usize,
    to_fetch: &Mutex<mpsc::Receiver<Names>>,
    keys: &Found,
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let mut present: Option<Names> = None;
    let work = async |client: &mut Client| {
        let mut selected = None;
        let fetcher = Fetcher { servers, expiry: ExpiryCommand::of(client).await?, keys, counts };
        loop {
            if present.is_none() {
                present = to_fetch.lock().await.recv().await;
            }
            let Some((database, names)) = &mut present else { return Ok(()) };
            if selected != Some(*database) {
                client.select(*database, PATIENCE).await?;
                selected = Some(*database);
            }
            while !names.is_empty() {
                fetcher.fetch_some(client, *database, names).await?;
            }
            present = None;
        }
    };
    servers.persist(place, work).await
}

/// Reads values and expiries on one connection.
struct Fetcher<'a> {
    servers: &'a Servers<'a>,
    expiry: ExpiryCommand,
    keys: &'a Found,
    counts: &'a CopyCounts,
}

impl Fetcher<'_> {
    /// Takes the last of these names, and puts what they hold on its way.
    ///
    /// The expiry is read before and after the value. A transaction would need more permissions.
    async fn fetch_some(
        &self,
        client: &mut Client,
        database: Database,
        names: &mut Vec<Name>,
    ) -> Result<(), FetchEnd> {
        let now = names.split_off(names.len() - together(names));
        let expiry = self.expiry.name();
        let commands =
            now.iter().flat_map(|(key, _)| [expiry, b"DUMP", expiry].map(|name| [name, key]));
        let sent = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let sent = u64::try_from(sent.as_millis()).unwrap_or(u64::MAX);
        if let Err(error) = client.send_all(commands, PATIENCE).await {
            names.extend(now);
            return Err(error.into());
        }
        let mut now = now.into_iter();
        while let Some((key, reads)) = now.next() {
            let (before, dump, after) = match answers(client).await {
                Ok([Reply::Integer(before), Reply::Bulk(dump), Reply::Integer(after)]) => {
                    (before, dump, after)
                }
                Ok(
                    [Reply::Error(why), ..] | [_, Reply::Error(why), _] | [.., Reply::Error(why)],
                ) => {
                    self.counts.fail(&key, &why);
                    continue;
                }
                Ok(other) => return Err(strange(&Reply::Array(other.into()))),
                Err(error) => {
                    names.push((key, reads));
                    names.extend(now);
                    return Err(error.into());
                }
            };
            match (self.expiry.judge(before, after, sent), dump) {
                (DumpedExpiry::Changed(_), _) if reads + 1 < READS_MAX => {
                    names.push((key, reads + 1));
                }
                (DumpedExpiry::Gone, _) | (_, None) => {}
                (DumpedExpiry::Stable(at) | DumpedExpiry::Changed(at), Some(dump)) => {
                    if !self.put(Copied { database, key, expires_at: at, dump: dump.into() }).await
                    {
                        return Err(FetchEnd::Over);
                    }
                }
            }
        }
        Ok(())
    }

    /// False where nobody takes the keys any more.
    async fn put(&self, copied: Copied) -> bool {
        if let Servers::Ring(_) = self.servers {
            return self.keys.put(copied).await;
        }
        // Decoded here, so that the nodes need not know the source's format.
        let Copied { database, key, expires_at, dump } = copied;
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

async fn answers(client: &mut Client) -> io::Result<[Reply; 3]> {
    let before = client.answer(PATIENCE).await?;
    Ok([before, client.answer(PATIENCE).await?, client.answer(PATIENCE).await?])
}

/// How many of the last of these keys are asked for together: at least one.
fn together(keys: &[Name]) -> usize {
    let mut bytes = 0;
    let fits = keys.iter().rev().take(TOGETHER).take_while(|(key, _)| {
        bytes += key.len();
        bytes <= NAMES_BYTES
    });
    fits.count().max(1).min(keys.len())
}

#[cfg(test)]
mod tests {
    use super::{DumpedExpiry::*, ExpiryCommand::*};

    #[test]
    fn an_expiry_counts_only_where_it_belongs_to_the_dumped_value() {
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
