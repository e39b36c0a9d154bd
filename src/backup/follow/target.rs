//! Fenced, exactly-once writes to the cluster.
//!
//! Each write is a transaction that watches the checkpoint, checks its value and replaces it. Of
//! all transactions that start from one checkpoint, at most one commits, however late the others
//! arrive. The checkpoint then shows which one that was.

use super::{
    OUTAGE_MAX,
    checkpoint::{CHECKPOINT_KEY, Checkpoint},
};
use crate::{
    backup::{
        RETRY_DELAY, connect_to_any, database, explain_refusal, is_transient, replicas::unexpected,
        tokens::is_token_key, visit::visit_cluster,
    },
    client::{
        Client, Reply,
        busy::{Backoff, is_busy, reply_time_max},
    },
    common::out,
    config::Cluster,
    local::failure::Failure,
};
use bytes::Bytes;
use simpledynamo_data::{rdb::FileItem, value::database::Database};
use std::{collections::BTreeSet, io, time::Duration};
use tokio::time::{Instant, sleep};

const BATCH_COMMANDS_MIN: usize = 32;
const BATCH_COMMANDS_MAX: usize = 1_000;

pub(super) struct TargetCommand {
    pub(super) database: Database,
    pub(super) args: Vec<Bytes>,
}

impl TargetCommand {
    pub(super) fn new(database: Database, args: &[&[u8]]) -> TargetCommand {
        TargetCommand { database, args: args.iter().copied().map(Bytes::copy_from_slice).collect() }
    }
}

pub(super) enum TargetError {
    /// The request may succeed if it is repeated.
    Unavailable(io::Error),
    /// The request had no effect.
    Refused(String),
    Fenced,
}

impl From<io::Error> for TargetError {
    fn from(error: io::Error) -> TargetError {
        TargetError::Unavailable(error)
    }
}

impl From<TargetError> for Failure {
    fn from(error: TargetError) -> Failure {
        Failure::new(match error {
            TargetError::Unavailable(why) => {
                format!("the cluster is unavailable: {why}. Repeat the command to resume")
            }
            TargetError::Refused(why) => format!("the cluster refused a command: {why}"),
            TargetError::Fenced => {
                "another importer has taken over, or a client has changed dynamo:import".to_owned()
            }
        })
    }
}

fn checked(reply: Reply) -> Result<Reply, TargetError> {
    match reply {
        Reply::Error(text) if is_transient(&text) => Err(io::Error::other(text).into()),
        Reply::Error(text) => Err(TargetError::Refused(explain_refusal(&text))),
        other => Ok(other),
    }
}

/// Splits the reply of a scan into its next cursor, if it has one, and its names.
pub(crate) fn scan_page(reply: &Reply) -> Result<(Option<Vec<u8>>, Vec<Bytes>), Failure> {
    let Reply::Array(parts) = reply else { return Err(unexpected(reply)) };
    let [Reply::Bulk(Some(next)), Reply::Array(names)] = &parts[..] else {
        return Err(unexpected(reply));
    };
    let names = names.iter().map(|name| match name {
        Reply::Bulk(Some(name)) => Ok(Bytes::copy_from_slice(name)),
        other => Err(unexpected(other)),
    });
    Ok(((next != b"0").then(|| next.clone()), names.collect::<Result<_, _>>()?))
}

/// Pipelines commands, and returns their replies. Database 0 is selected before and afterwards.
async fn pipeline(
    client: &mut Client,
    commands: &[TargetCommand],
    limit: Duration,
) -> Result<Vec<Reply>, TargetError> {
    let mut replies = Vec::new();
    let mut selected = Database::ZERO;
    for run in commands.chunk_by(|one, next| one.database == next.database).chain([&[][..]]) {
        let database = run.first().map_or(Database::ZERO, |it| it.database);
        if std::mem::replace(&mut selected, database) != database {
            checked(client.call(&[b"SELECT", database.to_string().as_bytes()], limit).await?)?;
        }
        let words = run.iter().map(|it| Vec::from_iter(it.args.iter().map(|arg| &arg[..])));
        client.send_all(words, limit).await?;
        for _ in run {
            replies.push(checked(client.read_reply(limit).await?)?);
        }
    }
    Ok(replies)
}

pub(super) struct Target<'a> {
    pub(super) cluster: &'a Cluster,
    client: Option<Client>,
    /// The commands per transaction that the cluster commits within its deadline.
    pub(super) batch_commands: usize,
    node: usize,
    owner: u64,
    sequence: u64,
    /// The value of the checkpoint's key.
    stored: Option<Vec<u8>>,
    checkpoint: Checkpoint,
}

impl<'a> Target<'a> {
    pub(super) async fn connect(cluster: &'a Cluster) -> Result<Target<'a>, Failure> {
        Ok(Target {
            cluster,
            client: Some(connect_to_any(cluster, 0).await?),
            batch_commands: BATCH_COMMANDS_MIN,
            node: 0,
            owner: getrandom::u64().map_err(io::Error::other)?,
            sequence: 0,
            stored: None,
            checkpoint: Checkpoint::default(),
        })
    }

    pub(super) fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    /// Returns whether an import is in progress.
    pub(super) async fn read_checkpoint(&mut self) -> Result<bool, Failure> {
        self.stored = match self.read_one(Database::ZERO, &[b"GET", CHECKPOINT_KEY]).await? {
            Reply::Bulk(value) => value,
            other => return Err(unexpected(&other)),
        };
        let parsed = self.stored.as_deref().map(serde_json::from_slice).transpose();
        let invalid = |_| Failure::new("the key dynamo:import is not a checkpoint of this version");
        self.checkpoint = parsed.map_err(invalid)?.unwrap_or_default();
        Ok(self.stored.is_some())
    }

    /// Like [`Target::read_checkpoint`], but fails if the cluster has keys that no import has written.
    pub(super) async fn check_importable(&mut self) -> Result<bool, Failure> {
        let is_in_progress = self.read_checkpoint().await?;
        if !is_in_progress && self.has_keys().await? {
            return Err(Failure::new(
                "the cluster has keys and no import is in progress: --follow needs an empty cluster",
            ));
        }
        Ok(is_in_progress)
    }

    /// Fences all earlier importers, or begins an import. Returns whether one was in progress. Fails
    /// if the phase has changed since the checkpoint was read.
    pub(super) async fn take_over(&mut self) -> Result<bool, Failure> {
        // A busy importer could win every race. A trailing space fences it, and is valid JSON.
        const FENCE: &[u8] =
            b"return redis.call('exists', KEYS[1]) == 1 and redis.call('append', KEYS[1], ' ')";
        let phase = self.checkpoint.phase;
        loop {
            let is_in_progress = self.check_importable().await?;
            if self.checkpoint.phase != phase {
                return Err(TargetError::Fenced.into());
            }
            match self.commit(&[], |_| ()).await {
                Err(TargetError::Fenced) => {}
                other => return Ok(other.map(|_| is_in_progress)?),
            }
            self.read_one(Database::ZERO, &[b"EVAL", FENCE, b"1", CHECKPOINT_KEY]).await?;
        }
    }

    async fn has_keys(&mut self) -> Result<bool, Failure> {
        for database in Database::all() {
            // A positive count may consist of deleted keys.
            let count = self.read_one(database, &[b"DBSIZE"]).await?;
            let mut cursor = (count != Reply::Integer(0)).then(|| b"0".to_vec());
            while cursor.is_some() {
                if !self.scan(database, &mut cursor).await?.is_empty() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Deletes the keys of a database. `FLUSHDB` is not fenced, and would delete the checkpoint.
    pub(super) async fn clear(&mut self, database: Database) -> Result<(), Failure> {
        let mut cursor = Some(b"0".to_vec());
        while cursor.is_some() {
            let mut args = self.scan(database, &mut cursor).await?;
            if !args.is_empty() {
                args.insert(0, "DEL".into());
                self.commit(&[TargetCommand { database, args }], |_| ()).await?;
            }
        }
        Ok(())
    }

    /// Each `SCAN` walks all databases, so a snapshot first shows those with keys. `DBSIZE` is not
    /// exact beside the unfinished transaction of a dead importer.
    pub(super) async fn clear_all(&mut self) -> Result<(), Failure> {
        let mut used = BTreeSet::new();
        let visit = |item| {
            if let FileItem::Key(entry) = item {
                used.insert(database(entry.database)?);
            }
            Ok(())
        };
        visit_cluster(self.cluster, || Ok(()), visit).await?;
        for database in used {
            self.clear(database).await?;
        }
        Ok(())
    }

    /// Lists some keys other than the checkpoint and fencing tokens, and advances the cursor: to
    /// `None` at the end.
    async fn scan(
        &mut self,
        database: Database,
        cursor: &mut Option<Vec<u8>>,
    ) -> Result<Vec<Bytes>, Failure> {
        let from = cursor.take().unwrap_or_default();
        let reply = self.read_one(database, &[b"SCAN", &from, b"COUNT", b"500"]).await?;
        let (next, mut keys) = scan_page(&reply)?;
        *cursor = next;
        keys.retain(|name| database != Database::ZERO || name != CHECKPOINT_KEY);
        keys.retain(|name| !is_token_key(database, name));
        Ok(keys)
    }

    pub(super) async fn read(&mut self, reads: &[TargetCommand]) -> Result<Vec<Reply>, Failure> {
        Ok(self.try_read(reads).await?)
    }

    pub(super) async fn try_read(
        &mut self,
        reads: &[TargetCommand],
    ) -> Result<Vec<Reply>, TargetError> {
        self.with_failover(async |client, limit| pipeline(client, reads, limit).await).await
    }

    pub(super) async fn read_one(
        &mut self,
        database: Database,
        args: &[&[u8]],
    ) -> Result<Reply, Failure> {
        let mut replies = self.read(&[TargetCommand::new(database, args)]).await?;
        replies.pop().ok_or_else(|| Failure::new("a node sent no reply"))
    }

    /// Applies all commands and the change of the checkpoint once, or nothing. Returns the replies
    /// of the transaction, unless they were lost.
    pub(super) async fn commit(
        &mut self,
        commands: &[TargetCommand],
        change: impl FnOnce(&mut Checkpoint),
    ) -> Result<Option<Vec<Reply>>, TargetError> {
        self.sequence += 1;
        let mut next =
            Checkpoint { owner: self.owner, sequence: self.sequence, ..self.checkpoint.clone() };
        change(&mut next);
        let value = serde_json::to_vec(&next).map_err(io::Error::other)?;
        let begun = Instant::now();
        let replies = self.replace_checkpoint(commands, Some(value)).await?;
        if begun.elapsed() > self.cluster.deadline {
            self.batch_commands = (self.batch_commands / 2).max(BATCH_COMMANDS_MIN);
        } else if begun.elapsed() < self.cluster.deadline / 3 {
            self.batch_commands =
                (2 * commands.len()).clamp(self.batch_commands, BATCH_COMMANDS_MAX);
        }
        self.checkpoint = next;
        Ok(replies)
    }

    /// Runs an idempotent `FUNCTION` command. A node runs it after the commit, so only its reply
    /// proves its effect.
    pub(super) async fn change_functions(&mut self, args: Vec<Bytes>) -> Result<(), TargetError> {
        let commands = [TargetCommand { database: Database::ZERO, args }];
        let begun = Instant::now();
        loop {
            let replies = self.commit(&commands, |_| ()).await?;
            match replies.map(|all| all.into_iter().try_for_each(|it| checked(it).map(drop))) {
                None => {}
                Some(Err(TargetError::Unavailable(_))) if begun.elapsed() < OUTAGE_MAX => {}
                Some(Err(TargetError::Refused(why))) if why == "ERR Library not found" => {
                    return Ok(());
                }
                Some(result) => return result,
            }
            sleep(RETRY_DELAY).await;
        }
    }

    pub(super) async fn delete_checkpoint(&mut self) -> Result<(), TargetError> {
        self.replace_checkpoint(&[], None).await.map(drop)
    }

    async fn replace_checkpoint(
        &mut self,
        commands: &[TargetCommand],
        next: Option<Vec<u8>>,
    ) -> Result<Option<Vec<Reply>>, TargetError> {
        let expected = self.stored.clone();
        let replace: &[&[u8]] = match &next {
            Some(value) => &[b"SET", CHECKPOINT_KEY, value],
            None => &[b"DEL", CHECKPOINT_KEY],
        };
        let mut was_sent = false;
        let attempt = async |client: &mut Client, limit| loop {
            checked(client.call(&[b"WATCH", CHECKPOINT_KEY], limit).await?)?;
            match checked(client.call(&[b"GET", CHECKPOINT_KEY], limit).await?)? {
                Reply::Bulk(found) if found == expected => {}
                Reply::Bulk(found) if found == next && was_sent => {
                    checked(client.call(&[b"UNWATCH"], limit).await?)?;
                    return Ok(None);
                }
                _ => return Err(TargetError::Fenced),
            }
            // Not pipelined: after a refusal, the commands would run outside a transaction.
            checked(client.call(&[b"DYNAMO", b"MULTI"], limit).await?)?;
            pipeline(client, commands, limit).await?;
            checked(client.call(replace, limit).await?)?;
            was_sent = true;
            if let Reply::Array(replies) = checked(client.call(&[b"EXEC"], limit).await?)? {
                return Ok(Some(replies));
            }
        };
        let replies = self.with_failover(attempt).await?;
        self.stored = next;
        Ok(replies)
    }

    /// Repeats `attempt` at the next node while the cluster is unavailable.
    async fn with_failover<T>(
        &mut self,
        mut attempt: impl AsyncFnMut(&mut Client, Duration) -> Result<T, TargetError>,
    ) -> Result<T, TargetError> {
        // The limit doubles after each time-out, for commands on huge keys.
        let mut limit = reply_time_max(self.cluster.deadline);
        let mut backoff = Backoff::new(OUTAGE_MAX);
        let mut failing_since = None;
        loop {
            let connected = match self.client.take() {
                Some(client) => Ok(client),
                None => connect_to_any(self.cluster, self.node).await,
            };
            let error = match connected {
                Ok(mut client) => match attempt(&mut client, limit).await {
                    Ok(result) => {
                        self.client = Some(client);
                        return Ok(result);
                    }
                    Err(TargetError::Unavailable(error)) => error,
                    Err(other) => return Err(other),
                },
                Err(failure) => io::Error::other(failure),
            };
            if failing_since.is_none() {
                out::progress("");
                out::note(format!("trying another node: {error}"));
            }
            if failing_since.get_or_insert_with(Instant::now).elapsed() > OUTAGE_MAX {
                return Err(error.into());
            }
            if error.kind() == io::ErrorKind::TimedOut {
                limit *= 2;
            }
            if is_busy(&error.to_string()) {
                backoff.pause().await;
            }
            self.node += 1;
            sleep(RETRY_DELAY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_server::{cluster_of, serve};

    #[tokio::test]
    async fn the_first_attempt_waits_for_admission_and_the_deadline() {
        let cluster = cluster_of(&[serve(|_| async { "+PONG\r\n" }).await]);
        let mut target = Target::connect(&cluster).await.ok().unwrap();
        let limit = target.with_failover(async |_, limit| Ok(limit)).await.ok().unwrap();
        assert!(limit > Duration::from_secs(10) + cluster.deadline);
    }

    #[tokio::test]
    async fn a_scan_omits_fencing_tokens() {
        const PAGE: &str = "*2\r\n$1\r\n0\r\n*2\r\n$12\r\n@singleton:a\r\n$1\r\nk\r\n";
        let node =
            serve(|words| std::future::ready(if words[0] == "SCAN" { PAGE } else { "+PONG\r\n" }));
        let cluster = cluster_of(&[node.await]);
        let mut target = Target::connect(&cluster).await.unwrap();
        let keys = target.scan(Database::ZERO, &mut Some(b"0".to_vec())).await.unwrap();
        assert_eq!(keys, [Bytes::from("k")]);
    }
}
