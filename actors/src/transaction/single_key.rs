//! Single-key commands that meet a locked key, or turn out to need a transaction.

use super::{AtomicCommand, PATIENCE, Transactions};
use crate::messages::errors;
use simpledynamo_data::{
    common::args::Failure,
    frame::Frame,
    operation::{Command, Context, Reply},
    value::{Key, database::Database, intent::TxnReply},
};
use simpledynamo_protocol::transaction::{KeyAnswer, Obstacle, Patience, Registers, TxnResult};

impl Transactions {
    /// Executes a command on one key, whatever transactions are there.
    ///
    /// # Errors
    /// An error for the client.
    pub async fn ask(
        &self,
        key: &Key,
        command: Command,
        (context, keep): (Context, bool),
        known: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let read = command.is_read();
        let end = self.0.way(keep, PATIENCE).start(key.clone(), command.clone()).await.ok();
        match errors::told(end, read)? {
            Reply::Word(word) => self.go_on(key, &command, *word, (context, keep), known).await,
            reply => Ok(TxnResult { reply: reply.into(), committed: None, published: Vec::new() }),
        }
    }

    /// Goes on with a command on one key whose coordinator had a word for this node in place of a reply.
    ///
    /// # Errors
    /// An error for the client.
    pub async fn go_on(
        &self,
        key: &Key,
        command: &Command,
        word: TxnReply,
        (context, keep): (Context, bool),
        known: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let way = self.0.way(keep, PATIENCE);
        let (mut word, mut patience) = (word, Patience::default());
        for tries in 1.. {
            let other = match word {
                TxnReply::Busy { run, first } => {
                    let in_the_way = vec![Obstacle { key: key.clone(), run, first }];
                    if !patience.wait(&way, tries, in_the_way).await {
                        return Err("BUSY - not applied: transactions at this key did not end in time, try again".into());
                    }
                    None
                }
                TxnReply::Needs(other) => Some(Some(other)),
                TxnReply::Alone => Some(None),
                _ => return Err("ERR a key told something that nobody asked".into()),
            };
            if let Some(other) = other {
                let whole = with_more_keys(key, command, other, context, keep)?;
                return self.execute(whole, known).await;
            }
            let mut answers = way.ask(vec![(key.clone(), command.clone())]).await;
            match answers.pop() {
                Some(KeyAnswer::Word(next)) => word = next,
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

/// A command on one key that turned out to need others.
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
    // The coordinator knows the client's names only.
    let database = Database::of(key).0;
    let mut keys = vec![key.clone()];
    keys.extend(other.map(|name| database.key(&name)));
    keys.sort_unstable();
    keys.dedup();
    Ok(AtomicCommand { args, database, keys, context, keep })
}
