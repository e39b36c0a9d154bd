//! Atomic execution: multi-key commands and `EXEC` as transactions, and the reads of `WATCH`.

use super::Executor;
use bytes::Bytes;
use simpledynamo_actors::transaction::AtomicCommand;
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_data::{
    WatchedKey,
    commands::{execution::Publication, spec::ReplyShape},
    common::args::Failure,
    frame::Frame,
    operation::{Command, Reply, TxnReply, TypedCommand},
    value::{Key, database::Database, intent},
};
use simpledynamo_protocol::{message::Topic, transaction::TxnResult};
use std::rc::Rc;

impl Executor {
    /// Executes a data command on several keys as one transaction.
    pub(crate) async fn execute_atomically(
        &self,
        args: &[Bytes],
        keys: Vec<Key>,
    ) -> Result<Frame, Failure> {
        let (database, context, keep) =
            (self.database, self.context(), self.router.tracker.keep.get());
        let command = AtomicCommand { args: args.to_vec(), database, keys, context, keep };
        let (transactions, on_applied) = (&self.shared.transactions, self.waiter_callback());
        let result = match self.unblocker.clone() {
            Some(it) => {
                transactions.execute_unless(command, move || it.is_closed(), on_applied).await
            }
            None => transactions.execute(command, on_applied).await,
        };
        result.map(|result| self.publish(result))
    }

    /// Executes transactions in order. Returns the replies to the first ones, at least one. The
    /// others were not executed.
    pub(crate) async fn execute_group(self, commands: Vec<AtomicCommand>) -> Vec<Frame> {
        let results = self.shared.transactions.execute_group(commands, self.waiter_callback());
        let results = results.await.into_iter();
        results.map(|result| result.map_or_else(Frame::Error, |it| self.publish(it))).collect()
    }

    /// Reads the current versions of keys, which `EXEC` later compares.
    pub(crate) async fn read_for_watch(&self, names: &[Bytes]) -> Result<Vec<WatchedKey>, Failure> {
        let (transactions, keep) = (&self.shared.transactions, self.router.tracker.keep.get());
        let keys: Vec<Key> = names.iter().map(|name| self.database.key(name)).collect();
        let mut read = transactions.read(keys.clone(), keep).await?;
        // Delete expired values and fields first, or their later deletion would count as a change.
        let wall = self.context().wall;
        let mut expired = Vec::new();
        for (key, (datum, _)) in &read {
            let command = match datum {
                Some(datum) if datum.expired(wall) => Command::Exists,
                Some(datum) if datum.has_due_fields(wall) => {
                    let args = ["HLEN".into(), Bytes::copy_from_slice(Database::of(key).1)];
                    Command::Call(TypedCommand::new(&args, 0))
                }
                _ => continue,
            };
            // `HLEN` finds another type if the key has been replaced meanwhile.
            if let Frame::Error(text) =
                self.execute_on_key(key.clone(), command, ReplyShape::Plain).await
                && !ErrorCode::WrongType.matches(&text)
            {
                return Err(text);
            }
            expired.push(key.clone());
        }
        read.extend(transactions.read(expired, keep).await?);
        let watched = |(name, key): (&Bytes, Key)| {
            let (datum, version) = read.remove(&key).unwrap_or_default();
            let version = intent::fingerprint(datum.as_ref(), version);
            WatchedKey { database: Some(self.database), key: name.clone(), version }
        };
        Ok(names.iter().zip(keys).map(watched).collect())
    }

    /// Hands a single-key command to the transaction layer, because its coordinator could not
    /// execute it alone. `txn_reply` gives the reason, such as a locked key.
    pub(crate) async fn continue_as_transaction(
        &self,
        key: &Key,
        command: Command,
        txn_reply: TxnReply,
    ) -> Result<Reply, Failure> {
        let options = (self.context(), self.router.tracker.keep.get());
        let is_closed = self.unblocker.clone().map(|it| Rc::new(move || it.is_closed()) as _);
        let result = self
            .shared
            .transactions
            .resume_unless(key, &command, txn_reply, options, is_closed, self.waiter_callback())
            .await;
        result.map(|result| self.publish(result).into())
    }

    /// Returns a callback that wakes the clients blocked on the written keys.
    pub(crate) fn waiter_callback(&self) -> impl FnOnce(&[Key]) + 'static {
        let shared = self.shared.clone();
        move |keys| keys.iter().for_each(|key| shared.wake_waiters(key))
    }

    pub(crate) fn publish(&self, result: TxnResult) -> Frame {
        self.publish_all(&result.published);
        result.reply
    }

    pub(crate) fn publish_all(&self, publications: &[Publication]) {
        for Publication { is_sharded, channel, message } in publications {
            let topic = if *is_sharded { Topic::Shard } else { Topic::Channel };
            self.shared.publish(topic, channel, message);
        }
    }
}
