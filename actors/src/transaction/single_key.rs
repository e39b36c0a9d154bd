//! Single-key commands that meet a locked key, or turn out to need a transaction.

use super::{AtomicCommand, TIMEOUT, Transactions};
use crate::messages::errors;
use simpledynamo_data::{
    common::args::Failure,
    frame::Frame,
    operation::{Command, Context, Reply, TxnReply},
    value::{Key, database::Database},
};
use simpledynamo_protocol::transaction::{
    Conflict, ConflictTracker, KeyAnswer, Registers, TxnResult,
};

impl Transactions {
    /// Executes a single-key command, and waits for transactions that have locked the key.
    pub async fn execute_on_key(
        &self,
        key: &Key,
        command: Command,
        (context, keep): (Context, bool),
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let read = command.is_read();
        let end = self.0.driver(keep, TIMEOUT).start(key.clone(), command.clone()).await.ok();
        match errors::into_reply(end, read)? {
            Reply::Txn(txn_reply) => {
                self.resume(key, &command, *txn_reply, (context, keep), on_applied).await
            }
            reply => Ok(TxnResult { reply: reply.into(), committed: None, published: Vec::new() }),
        }
    }

    /// Continues a single-key command whose coordinator answered with a [`TxnReply`] instead of a
    /// result.
    pub async fn resume(
        &self,
        key: &Key,
        command: &Command,
        txn_reply: TxnReply,
        (context, keep): (Context, bool),
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let driver = self.0.driver(keep, TIMEOUT);
        let (mut txn_reply, mut tracker) = (txn_reply, ConflictTracker::default());
        for tries in 1.. {
            let other = match txn_reply {
                TxnReply::Busy { txn, primary } => {
                    let conflicts = vec![Conflict { key: key.clone(), txn, primary }];
                    if !tracker.wait(&driver, tries, conflicts).await {
                        return Err("BUSY - not applied: transactions at this key did not end in time, try again".into());
                    }
                    None
                }
                TxnReply::Needs(other) => Some(Some(other)),
                TxnReply::Standalone => Some(None),
                _ => return Err("ERR a node sent an unexpected reply".into()),
            };
            if let Some(other) = other {
                let atomic = with_more_keys(key, command, other, context, keep)?;
                return self.execute(atomic, on_applied).await;
            }
            let mut answers = driver.execute_all(vec![(key.clone(), command.clone())]).await;
            match answers.pop() {
                Some(KeyAnswer::Txn(next)) => txn_reply = next,
                Some(KeyAnswer::Reply(reply)) => {
                    let reply = Frame::from(reply);
                    return Ok(TxnResult { reply, committed: None, published: Vec::new() });
                }
                Some(KeyAnswer::NotApplied(text) | KeyAnswer::Unknown(text)) => return Err(text),
                None => break,
            }
        }
        Err(Failure::default())
    }
}

/// Turns a single-key command into a transaction, which includes the `other` key that it needs.
fn with_more_keys(
    key: &Key,
    command: &Command,
    other: Option<Key>,
    context: Context,
    keep: bool,
) -> Result<AtomicCommand, Failure> {
    let Command::Call(call) = command else {
        return Err("ERR the command needs another key".into());
    };
    let args = call.args().ok_or("ERR the arguments cannot be read")?;
    // The coordinator reports the key without its database prefix.
    let database = Database::of(key).0;
    let mut keys = vec![key.clone()];
    keys.extend(other.map(|name| database.key(&name)));
    keys.sort_unstable();
    keys.dedup();
    Ok(AtomicCommand { args, database, keys, context, keep })
}
