//! Execution of `MGET`, `EXISTS`, `MSET` and `DEL`.
//!
//! A call is atomic if its keys fit into a transaction, and otherwise runs in atomic chunks. Until
//! every node supports that, a call runs key by key.

use super::{Executor, each, partly_applied, too_long, write_each};
use bytes::Bytes;
use futures::StreamExt;
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_data::{
    common::args::Failure,
    frame::Frame,
    operation::{Command, Condition, Expiry, KeySummary},
    value::{Key, Value, database::Database},
};
use simpledynamo_protocol::transaction::{SnapshotError, TxnBody, limits};

fn set(value: Value) -> Command {
    Command::Set { value, condition: Condition::Always, expiry: Expiry::Clear, get: false }
}

fn on_each(keys: &[Key], command: &Command) -> Vec<(Key, Command)> {
    keys.iter().map(|key| (key.clone(), command.clone())).collect()
}

fn value_bytes(reply: &Frame) -> usize {
    if let Frame::Bulk(value) = reply { value.len() } else { 0 }
}

fn sum(replies: &[Frame]) -> i64 {
    replies.iter().map(|reply| if let Frame::Int(count) = reply { *count } else { 0 }).sum()
}

impl Executor {
    /// Whether a call with these keys runs key by key.
    fn is_key_by_key(&self, keys: &[Key]) -> bool {
        keys.len() < 2 || !self.shared.transactions.is_upgraded()
    }

    pub(crate) async fn get_all(&self, keys: &[Key]) -> Frame {
        self.read_all(keys, &Command::Get).await.map_or_else(|error| error, Frame::Array)
    }

    pub(crate) async fn count_existing(&self, keys: &[Key]) -> Frame {
        let replies = self.read_all(keys, &Command::Exists).await;
        replies.map_or_else(|error| error, |replies| Frame::Int(sum(&replies)))
    }

    /// Executes `GET` or `EXISTS`. The counts of `EXISTS` may come already added up.
    async fn read_all(&self, keys: &[Key], command: &Command) -> Result<Vec<Frame>, Frame> {
        let (mut replies, mut budget) = (Vec::new(), self.output_bytes_max());
        for keys in limits::chunks(keys) {
            let chunk = match self.read_atomically(keys, command, budget).await? {
                Some(chunk) => chunk,
                None => self.read_key_by_key(keys, command, budget).await?,
            };
            let bytes = chunk.iter().map(value_bytes).sum();
            budget = budget.checked_sub(bytes).ok_or_else(|| self.reply_too_long())?;
            replies.extend(chunk);
        }
        Ok(replies)
    }

    /// Returns `None` if the keys must be read one by one.
    async fn read_atomically(
        &self,
        keys: &[Key],
        command: &Command,
        budget: usize,
    ) -> Result<Option<Vec<Frame>>, Frame> {
        if self.is_key_by_key(keys) {
            return Ok(None);
        }
        let (is_get, keep) = (*command == Command::Get, self.router.tracker.keep.get());
        let to_reply = |KeySummary { exists, value, .. }| {
            let reply = if is_get {
                value.map_or(Frame::Nil, Frame::Bulk)
            } else {
                Frame::Int(exists.into())
            };
            self.shared.stats.record_lookup(command, &reply);
            reply
        };
        match self.shared.transactions.snapshot(keys, is_get.then_some(budget), keep).await {
            Ok(summaries) => return Ok(Some(summaries.into_iter().map(to_reply).collect())),
            Err(SnapshotError::TooLong) => return Err(self.reply_too_long()),
            Err(SnapshotError::Failed(text)) => return Err(Frame::Error(text)),
            Err(SnapshotError::Contended) => {}
        }
        let names = keys.iter().map(|key| Bytes::copy_from_slice(Database::of(key).1));
        let name = Bytes::from(if is_get { "MGET" } else { "EXISTS" });
        let args: Vec<_> = std::iter::once(name).chain(names).collect();
        match self.execute_atomically(&args, keys.to_vec()).await {
            Ok(Frame::Array(values)) => Ok(Some(values)),
            Ok(count @ Frame::Int(_)) => Ok(Some(vec![count])),
            // The reply exceeds the limit for a transaction, which may be below the client's.
            Ok(_) => Ok(None),
            Err(text) if limits::is_exceeded(&text) => Ok(None),
            Err(text) => Err(Frame::Error(text)),
        }
    }

    async fn read_key_by_key(
        &self,
        keys: &[Key],
        command: &Command,
        mut budget: usize,
    ) -> Result<Vec<Frame>, Frame> {
        let (mut replies, mut all) =
            (std::pin::pin!(each(self, on_each(keys, command))), Vec::new());
        while let Some(reply) = replies.next().await {
            budget =
                budget.checked_sub(value_bytes(&reply)).ok_or_else(|| self.reply_too_long())?;
            all.push(match reply {
                // As in Redis, a key of another type yields nil.
                Frame::Error(text) if ErrorCode::WrongType.matches(&text) => Frame::Nil,
                Frame::Error(_) => return Err(reply),
                reply => reply,
            });
        }
        Ok(all)
    }

    fn output_bytes_max(&self) -> usize {
        self.shared.settings.limits.reply_bytes()
    }

    fn reply_too_long(&self) -> Frame {
        too_long(self.output_bytes_max(), "ask for fewer keys at a time")
    }

    /// Sets distinct keys to their values.
    pub(crate) async fn set_all(self, keys: Vec<Key>, values: Vec<Value>) -> Result<(), Failure> {
        if self.is_key_by_key(&keys) {
            let commands = keys.into_iter().zip(values.into_iter().map(set)).collect();
            let has_events = self.shared.tracks_key_events();
            return write_each(self, commands, has_events).await.map(drop);
        }
        let (mut values, any_set) = (values.into_iter(), set(Value::from("")));
        for (number, chunk) in limits::chunks(&keys).enumerate() {
            let body = TxnBody::SetAll(values.by_ref().take(chunk.len()).collect());
            self.write_chunk(chunk, body, (number > 0).then_some(keys.len())).await?;
            self.notify_each(chunk, &any_set, std::iter::repeat(&Frame::Ok));
        }
        Ok(())
    }

    /// Deletes distinct keys, and returns how many existed.
    pub(crate) async fn delete_all(self, keys: Vec<Key>) -> Result<i64, Failure> {
        if self.is_key_by_key(&keys) {
            let has_events = self.shared.tracks_key_events();
            return write_each(self, on_each(&keys, &Command::Del), has_events).await;
        }
        let mut deleted = 0;
        for chunk in limits::chunks(&keys) {
            let total = (deleted > 0).then_some(keys.len());
            let reply = self.write_chunk(chunk, TxnBody::DeleteAll, total).await?;
            let counts = reply.into_parts().unwrap_or_default();
            deleted += sum(&counts);
            self.notify_each(chunk, &Command::Del, counts.iter());
        }
        Ok(deleted)
    }

    /// `total` is the number of the call's keys, if an earlier chunk has changed some.
    async fn write_chunk(
        &self,
        keys: &[Key],
        body: TxnBody,
        total: Option<usize>,
    ) -> Result<Frame, Failure> {
        let options = (self.context(), self.router.tracker.keep.get());
        let transactions = &self.shared.transactions;
        let result =
            transactions.write_blindly(keys.to_vec(), body, options, self.waiter_callback());
        let reply = result.await.and_then(|result| match result.reply {
            Frame::Error(text) => Err(text),
            reply => Ok(reply),
        });
        reply.map_err(|text| match total {
            Some(total) => partly_applied(text, &format!("the {total} keys")),
            None => text,
        })
    }

    fn notify_each<'a>(
        &self,
        keys: &[Key],
        command: &Command,
        replies: impl Iterator<Item = &'a Frame>,
    ) {
        if self.shared.tracks_key_events() {
            for (key, reply) in keys.iter().zip(replies) {
                self.shared.notify_simple(key, command, reply);
            }
        }
    }
}
