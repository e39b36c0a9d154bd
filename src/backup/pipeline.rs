//! A pipelined connection to the cluster, which repeats idempotent commands at the next node.

use super::{
    ATTEMPTS_MAX, BUSY_PATIENCE, REPLY_TIMEOUT, RETRY_DELAY, connect_to_any, explain_refusal,
    is_transient, reply_timeout,
};
use crate::{
    client::{
        Client, Reply,
        busy::{Backoff, is_busy},
    },
    config::Cluster,
    local::failure::Failure,
};
use simpledynamo_data::value::database::Database;
use std::{collections::VecDeque, io};
use tokio::time::sleep;

pub(super) struct Pipeline<'a> {
    cluster: &'a Cluster,
    /// The index of the first node that a new connection tries.
    node: usize,
    /// The connection, and its selected database.
    connection: Option<(Client, Database)>,
}

#[derive(Clone)]
pub(super) struct CommandOutcome {
    /// A transient error only if the attempts are used up.
    pub(super) reply: Reply,
    /// Whether an earlier attempt may have been applied.
    pub(super) is_repeated: bool,
}

impl<'a> Pipeline<'a> {
    /// Fails at once if no node answers.
    pub(super) async fn connect(cluster: &'a Cluster, node: usize) -> Result<Self, Failure> {
        let connection = Some((open(cluster, node).await?, Database::ZERO));
        Ok(Pipeline { cluster, node, connection })
    }

    /// Runs one command. An error reply is a failure.
    pub(super) async fn call(
        &mut self,
        database: Database,
        command: &[&[u8]],
    ) -> Result<Reply, Failure> {
        match self.call_all(database, &[command.to_vec()]).await?.pop().map(|it| it.reply) {
            Some(Reply::Error(text)) => Err(Failure::new(explain_refusal(&text))),
            reply => reply.ok_or_else(|| Failure::new("a node sent no reply")),
        }
    }

    /// Runs commands in any order, and returns their outcomes. Fails only if no node answers.
    pub(super) async fn call_all(
        &mut self,
        database: Database,
        commands: &[Vec<&[u8]>],
    ) -> Result<Vec<CommandOutcome>, Failure> {
        let unanswered = CommandOutcome { reply: Reply::Bulk(None), is_repeated: false };
        let mut outcomes = vec![unanswered; commands.len()];
        let mut left = VecDeque::from_iter(commands.iter().zip(&mut outcomes));
        let mut attempts_left = ATTEMPTS_MAX.max(self.cluster.nodes.len());
        let mut backoff = Backoff::new(BUSY_PATIENCE);
        while !left.is_empty() {
            let before = left.len();
            let attempt = self.attempt(database, &mut left).await;
            if left.len() < before {
                backoff = Backoff::new(BUSY_PATIENCE);
            }
            let is_refused =
                |it: &CommandOutcome| matches!(&it.reply, Reply::Error(it) if is_busy(it));
            let are_refused = attempt.is_ok() && left.iter().all(|(_, it)| is_refused(it));
            if left.is_empty() || (are_refused && backoff.pause().await) {
                continue;
            }
            self.connection = None;
            self.node += 1;
            attempts_left -= 1;
            if attempts_left == 0 {
                attempt
                    .map_err(|why| Failure::new(format!("the cluster does not answer: {why}")))?;
                break;
            }
            left.iter_mut().for_each(|(_, outcome)| outcome.is_repeated = true);
            sleep(RETRY_DELAY).await;
        }
        Ok(outcomes)
    }

    /// Sends the commands once. Those that another attempt could complete stay in `left`.
    async fn attempt(
        &mut self,
        database: Database,
        left: &mut VecDeque<(&Vec<&[u8]>, &mut CommandOutcome)>,
    ) -> io::Result<()> {
        let (client, selected) = match &mut self.connection {
            Some(connection) => connection,
            None => {
                let client = open(self.cluster, self.node).await.map_err(io::Error::other)?;
                self.connection.insert((client, Database::ZERO))
            }
        };
        if *selected != database {
            client.select(database, REPLY_TIMEOUT).await?;
            *selected = database;
        }
        let limit = reply_timeout(self.cluster);
        client.send_all(left.iter().map(|(command, _)| command.to_vec()), limit).await?;
        for _ in 0..left.len() {
            let reply = client.read_reply(limit).await?;
            let Some((command, outcome)) = left.pop_front() else { break };
            let stays = matches!(&reply, Reply::Error(text) if is_transient(text));
            outcome.reply = reply;
            left.extend(stays.then_some((command, outcome)));
        }
        Ok(())
    }
}

async fn open(cluster: &Cluster, node: usize) -> Result<Client, Failure> {
    let mut client = connect_to_any(cluster, node).await?;
    // A refusal only costs speed. After a time-out, a late reply would be mistaken for a key's.
    match client.call(&[b"DYNAMO", b"PIPELINE", b"CONCURRENT"], REPLY_TIMEOUT).await {
        Ok(_) => Ok(client),
        Err(_) => connect_to_any(cluster, node + 1).await,
    }
}
