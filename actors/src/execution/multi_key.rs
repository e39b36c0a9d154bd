//! `MGET`, `EXISTS`, `MSET` and `DEL`.
//!
//! A call is atomic if its keys fit into a transaction, and otherwise runs in atomic chunks.

use super::{Executor, guard::is_withdrawn};
use crate::{
    flow::CommandTrace,
    transaction::{CANCELLED, RequestWindow, WindowProbe},
};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream, stream::FuturesOrdered};
use simpledynamo_data::{
    commands::notifications::KeyspaceEvent,
    common::args::Failure,
    frame::Frame,
    operation::{Command, Condition, Expiry, KeySummary},
    value::{Key, Value, database::Database},
};
use simpledynamo_protocol::{
    execution::{Body, DataCommand, Route},
    outcome::{CommandError, Outcome, RefusalCause},
    transaction::{self, SnapshotError, limits},
};
use std::{iter, pin::pin};

pub const KEYS_IN_FLIGHT: usize = 64;

#[must_use]
pub fn too_long(max: usize, advice: &str) -> Failure {
    format!("ERR the reply would be larger than {max} bytes: {advice}").into()
}

fn value_bytes(reply: &Frame) -> usize {
    if let Frame::Bulk(value) = reply { value.len() } else { 0 }
}

fn count(reply: &Frame) -> i64 {
    if let Frame::Int(count) = reply { *count } else { 0 }
}

/// The error of a part of a command ends the command.
fn successful(outcome: Outcome) -> Outcome {
    if let Ok(Frame::Error(text)) = outcome { Err(text.into()) } else { outcome }
}

impl Executor {
    /// Executes a command on each key, concurrently and without atomicity. The outcomes are in order.
    pub fn on_each<'a>(
        &'a self,
        keys: &'a [Key],
        command: &'a Command,
    ) -> impl Stream<Item = Outcome> {
        stream::iter(keys)
            .map(|key| self.execute_on_key(key, command.clone()))
            .buffered(KEYS_IN_FLIGHT)
    }

    /// Deletes keys without atomicity or events, and replies with the number that existed.
    pub async fn delete_each(&self, keys: Vec<Key>) -> Outcome {
        self.write_all(
            &Body::DeleteAll(keys.into()).into(),
            Route::KeyByKey,
            CommandTrace::default(),
        )
        .await
    }

    pub(super) async fn read_all(
        &self,
        command: &DataCommand,
        route: Route,
        trace: CommandTrace,
    ) -> Outcome {
        let is_get = matches!(command.body, Body::GetAll(_));
        let read = if is_get { Command::Get } else { Command::Exists };
        let mut replies = Vec::new();
        let mut budget = self.caller.reply_bytes_max();
        for keys in limits::chunks(command.keys()) {
            let snapshot = match route {
                Route::Snapshot(_) => self.snapshot(keys, is_get.then_some(budget), trace).await?,
                _ => None,
            };
            let unread =
                stream::iter(keys.iter().filter(|_| snapshot.is_none()).collect::<Vec<_>>());
            let traces = [trace];
            let single = unread.map(|key| self.step(key, &read, &traces)).buffered(KEYS_IN_FLIGHT);
            let mut outcomes =
                pin!(stream::iter(snapshot.into_iter().flatten().map(Ok)).chain(single));
            while let Some(outcome) = outcomes.next().await {
                // As in Redis, a key of another type yields nil.
                let reply =
                    successful(outcome.map(|it| if it.is_wrong_type() { Frame::Nil } else { it }))?;
                budget = budget.checked_sub(value_bytes(&reply)).ok_or_else(|| self.too_long())?;
                replies.push(reply);
            }
        }
        Ok(if is_get { Frame::Array(replies) } else { Frame::Int(replies.iter().map(count).sum()) })
    }

    /// Reads values of up to `bytes_max` bytes, or else counts. `None` if the keys must be read singly.
    async fn snapshot(
        &self,
        keys: &[Key],
        bytes_max: Option<usize>,
        trace: CommandTrace,
    ) -> Outcome<Option<Vec<Frame>>> {
        let reply = |KeySummary { exists, value, .. }| match bytes_max {
            Some(_) => value.map_or(Frame::Nil, Frame::Bulk),
            None => Frame::Int(exists.into()),
        };
        let batch = self.node.log.batch([trace].into_iter());
        let (driver, permit) = self.admit_read(keys.len(), keys.first(), batch).await?;
        driver.window.set(RequestWindow::Narrow);
        // The reads may wait for locks, so the check follows them too. They have no effect.
        if self.is_cancelled() {
            return Err(CANCELLED.into());
        }
        match transaction::snapshot(&driver, keys, bytes_max).await {
            _ if self.is_cancelled() => return Err(CANCELLED.into()),
            Ok(summaries) => return Ok(Some(summaries.into_iter().map(reply).collect())),
            Err(SnapshotError::TooLong) => return Err(self.too_long()),
            Err(SnapshotError::Failed(text)) => return Err(text.into()),
            Err(SnapshotError::Contended) => drop((driver, permit)),
        }
        let body = if bytes_max.is_some() { Body::GetAll } else { Body::CountAll };
        match self.transact(&body(keys.into()).into(), trace).await {
            Ok(Frame::Array(values)) => Ok(Some(values)),
            Ok(count @ Frame::Int(_)) => Ok(Some(vec![count])),
            Err(error) if error.cause() != Some(RefusalCause::TooLarge) => Err(error),
            // The limits of a transaction may be below the client's.
            _ => Ok(None),
        }
    }

    fn too_long(&self) -> CommandError {
        too_long(self.caller.reply_bytes_max(), "ask for fewer keys at a time").into()
    }

    /// If a part fails while another may have been applied, the outcome is unknown.
    pub(super) async fn write_all(
        &self,
        command: &DataCommand,
        route: Route,
        trace: CommandTrace,
    ) -> Outcome {
        let keys = command.keys();
        let mut values =
            if let Body::SetAll(_, all) = &command.body { Some(all.iter().cloned()) } else { None };
        let is_set = values.is_some();
        let is_atomic = route != Route::KeyByKey;
        let chunks: Vec<_> =
            if is_atomic { limits::chunks(keys).collect() } else { keys.chunks(1).collect() };
        // The guard can withdraw only the first part, so the others wait for that one.
        let unguarded = self.clone().guarded(None);
        let executors = iter::once(self).chain(iter::repeat(&unguarded));
        let mut parts = chunks.into_iter().zip(executors).map(|(keys, executor)| {
            let mut part = command.clone();
            part.body = match &mut values {
                Some(values) => Body::SetAll(keys.into(), values.take(keys.len()).collect()),
                None => Body::DeleteAll(keys.into()),
            };
            executor.write_part(part, is_atomic, trace)
        });
        let first = match self.guard.as_ref().and_then(|_| parts.next()) {
            Some(part) => Some(part.await),
            None => None,
        };
        if first.as_ref().is_some_and(is_withdrawn) {
            return Err(CANCELLED.into());
        }
        let mut window = RequestWindow::Probing;
        let mut probe = WindowProbe::start();
        let mut running = FuturesOrdered::new();
        let mut ended = 0;
        let others = stream::poll_fn(|cx| {
            window = probe.adjust(window, ended, &self.node.admission);
            let limit = if is_atomic { 1 } else { window.requests() };
            running.extend(parts.by_ref().take(limit.saturating_sub(running.len())));
            let next = running.poll_next_unpin(cx);
            ended += usize::from(next.is_ready());
            next
        });
        let mut outcomes = pin!(stream::iter(first).chain(others));
        let mut deleted = 0;
        let mut may_have_written = false;
        let mut failure = None;
        while !(is_atomic && failure.is_some())
            && let Some(outcome) = outcomes.next().await
        {
            may_have_written |=
                outcome.as_ref().map_or_else(CommandError::is_unknown, |it| *it != Frame::Int(0));
            deleted += outcome.as_ref().map_or(0, count);
            failure = failure.or(outcome.err());
        }
        match failure {
            None => Ok(if is_set { Frame::Ok } else { Frame::Int(deleted) }),
            Some(error) if may_have_written => {
                Err(error.after_other_writes(&format!("the {} keys", keys.len())))
            }
            Some(error) => Err(error),
        }
    }

    async fn write_part(&self, part: DataCommand, is_atomic: bool, trace: CommandTrace) -> Outcome {
        let (false, [key]) = (is_atomic, part.keys()) else {
            return successful(Box::pin(self.transact(&part, trace)).await);
        };
        let set = |value: &Value| Command::Set {
            value: value.clone(),
            condition: Condition::Always,
            expiry: Expiry::Clear,
            get: false,
        };
        let value = if let Body::SetAll(_, values) = &part.body { values.first() } else { None };
        let reply = successful(self.step(key, &value.map_or(Command::Del, set), &[trace]).await)?;
        Ok(self.multi_key_reply(
            &part,
            if value.is_some() { reply } else { Frame::Array(vec![reply]) },
        ))
    }

    /// Publishes the events of `MSET` and `DEL`, which follow from the reply, and adds up the counts.
    pub(super) fn multi_key_reply(&self, command: &DataCommand, reply: Frame) -> Frame {
        let notify = |class, name: &'static str, key: &Key| {
            if command.has_events {
                let (database, key) = Database::of(key);
                let key = Bytes::copy_from_slice(key);
                self.caller.publish_event(
                    database,
                    &KeyspaceEvent { class, name: name.into(), key, database: None },
                );
            }
        };
        match (&command.body, reply) {
            (_, error @ Frame::Error(_)) => error,
            (Body::SetAll(keys, _), _) => {
                keys.iter().for_each(|key| notify(b'$', "set", key));
                Frame::Ok
            }
            (Body::DeleteAll(keys), reply) => {
                let counts = keys.iter().zip(reply.into_parts().unwrap_or_default());
                let deleted = counts.filter(|(_, reply)| count(reply) == 1);
                Frame::length(deleted.inspect(|(key, _)| notify(b'g', "del", key)).count())
            }
            // A key group returns its reply packed.
            (Body::GetAll(_), reply) => {
                let values = reply.into_parts().unwrap_or_default();
                let fits =
                    values.iter().map(value_bytes).sum::<usize>() <= self.caller.reply_bytes_max();
                if fits { Frame::Array(values) } else { self.too_long().into_frame() }
            }
            (_, reply) => reply,
        }
    }
}
