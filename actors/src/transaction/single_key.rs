//! Single-key commands that meet a locked key, or turn out to need a transaction.

use super::{ABANDONED, CANCELLED, Cancellation, Transactions};
use crate::{
    flow::ClientSpans,
    messages::{Entry, Execute, errors},
};
use simpledynamo_data::value::key_groups::is_group;
use simpledynamo_data::{
    common::args::Failure,
    entity,
    frame::Frame,
    operation::{Command, Context, Reply, TxnReply},
    value::{Key, database::Database},
};
use simpledynamo_protocol::transaction::{
    Conflict, ConflictTracker, KeyAnswer, Registers, TxnBody, TxnRequest, TxnResult,
};
use std::sync::Arc;
use tokio::sync::oneshot;

/// A write that has found its key locked this many times queues as a transaction, which cannot
/// starve. A transaction locks the key in turn, so queuing earlier could keep a hot key locked.
const TRIES_BEFORE_QUEUING: u32 = 5;

impl Transactions {
    /// Executes a single-key command, and waits for transactions that have locked the key.
    pub async fn execute_on_key(
        &self,
        key: &Key,
        command: Command,
        (context, keep): (Context, bool),
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        self.enter_on_key(key, command, Entry::New, (context, keep), on_applied).await
    }

    /// Like [`Transactions::execute_on_key`], for a command that continues admitted work.
    pub async fn execute_admitted(
        &self,
        key: &Key,
        command: Command,
        context: Context,
    ) -> Result<TxnResult, Failure> {
        self.enter_on_key(key, command, Entry::Admitted, (context, false), |_| {}).await
    }

    async fn enter_on_key(
        &self,
        key: &Key,
        command: Command,
        entry: Entry,
        (context, keep): (Context, bool),
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let read = command.is_read();
        let (reply, end) = oneshot::channel();
        self.0
            .routers
            .submit(Execute { key: key.clone(), command: command.clone(), keep, reply }, entry);
        match errors::into_reply(end.await.ok(), read)? {
            Reply::Txn(txn_reply) => {
                self.resume(key, &command, *txn_reply, (context, keep), on_applied).await
            }
            reply => Ok(without_transaction(reply)),
        }
    }

    /// Continues a single-key command whose coordinator answered with a [`TxnReply`] instead of a
    /// result.
    pub async fn resume(
        &self,
        key: &Key,
        command: &Command,
        txn_reply: TxnReply,
        options: (Context, bool),
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        self.resume_unless(key, command, txn_reply, options, None, on_applied).await
    }

    /// Like [`Transactions::resume`], with the cancellation of [`Transactions::execute_unless`].
    pub async fn resume_unless(
        &self,
        key: &Key,
        command: &Command,
        txn_reply: TxnReply,
        (context, keep): (Context, bool),
        is_cancelled: Option<Cancellation>,
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let driver = self.0.driver(keep, self.0.deadline());
        // The command has been admitted. It keeps a permit, so that few wait for locks at a time.
        let permit = self.0.admission.occupy(1);
        let (mut txn_reply, mut tracker, mut tries) = (txn_reply, ConflictTracker::default(), 0);
        let other = loop {
            tries += 1;
            let conflict = match txn_reply {
                TxnReply::Busy { txn, primary } => {
                    Conflict { key: self.0.groups.register_of(key), txn, primary }
                }
                TxnReply::Needs(other) => break Some(other),
                TxnReply::Standalone => break None,
                // The transaction fails with the cause.
                TxnReply::Unsupported if is_unreadable(&driver, key, context).await => break None,
                TxnReply::Unsupported => {
                    return self.record_spans(command, Err(unknown_message(key, command, context)));
                }
                _ => return Err("ERR a node sent an unexpected reply".into()),
            };
            if tries >= TRIES_BEFORE_QUEUING && may_queue(key, command, context) {
                break None;
            }
            if !tracker.wait(&driver, tries, vec![conflict]).await {
                let busy =
                    "BUSY - not applied: transactions at this key did not end in time, try again";
                return self.record_spans(command, Err(busy.into()));
            }
            if is_cancelled.as_ref().is_some_and(|is_cancelled| is_cancelled()) {
                return Err(CANCELLED);
            }
            match driver.execute_all(vec![(key.clone(), command.clone())]).await.pop() {
                Some(KeyAnswer::Txn(next)) => txn_reply = next,
                Some(KeyAnswer::Reply(reply)) => return Ok(without_transaction(reply)),
                Some(KeyAnswer::NotApplied(text) | KeyAnswer::Unknown(text)) => return Err(text),
                None => return Err(ABANDONED),
            }
        };
        let body = match command {
            Command::Call(call) => {
                TxnBody::Args(call.args().ok_or("ERR the arguments cannot be read")?)
            }
            _ => TxnBody::Operation(key.clone(), command.clone()),
        };
        // The coordinator reports the other key without its database prefix.
        let database = Database::of(key).0;
        let keys = std::iter::once(key.clone()).chain(other.map(|it| database.key(&it))).collect();
        let context = self.0.with_paging(context);
        let seed = match command {
            // The seed is the message's span id.
            Command::Call(call) if is_for_entity(command) => call.seed(),
            _ => self.0.random(),
        };
        let request =
            TxnRequest { body, database, keys, context, seed, groups: self.0.groups.clone() };
        drop(permit);
        let result = self.submit_admitted(Arc::new(request), keep, is_cancelled, on_applied).await;
        self.record_spans(command, result)
    }

    /// Records the spans of a client's messages to entities, whose outcome no router has seen.
    fn record_spans(
        &self,
        command: &Command,
        result: Result<TxnResult, Failure>,
    ) -> Result<TxnResult, Failure> {
        let log = &self.0.deps.spans;
        if let Some(spans) = ClientSpans::of(log, command) {
            let error = match &result {
                Ok(TxnResult { reply: Frame::Error(text), .. }) | Err(text) => Some(&**text),
                Ok(_) => None,
            };
            let now = self.0.clock.wall_micros();
            spans.record(log, self.0.me, None, now..now, error);
        }
        result
    }
}

/// Whether a command that finds its key locked should queue as a transaction. A read needs only a
/// gap between two commits, and this node may not know an entity's type.
fn may_queue(key: &Key, command: &Command, context: Context) -> bool {
    let is_known = match command {
        Command::Call(_) if entity::topics::is_topic(key) => true,
        Command::Call(_) if is_for_entity(command) => entity::names(Database::of(key).1)
            .is_some_and(|(name, _)| context.entities.find(name).is_some()),
        Command::Call(call) => call.spec().is_some(),
        Command::Step(_) | Command::Rewrite => false,
        _ => true,
    };
    is_known && !command.is_read() && !is_group(key)
}

/// Whether an entity's state has this program's version, but does not fit its type.
async fn is_unreadable(registers: &impl Registers, key: &Key, context: Context) -> bool {
    let name = Key::from(Database::of(key).1);
    let Some(kind) = entity::names(&name).and_then(|(name, _)| context.entities.find(name)) else {
        return false;
    };
    let answer = registers.execute_all(vec![(key.clone(), entity::state(&name, None))]).await.pop();
    let Some(KeyAnswer::Reply(Reply::Bulk(stored))) = answer else { return false };
    entity::EntitySnapshot::read(&stored).is_some_and(|it| {
        it.type_version == kind.version && (kind.show)(kind.version, &it.state).is_none()
    })
}

fn is_for_entity(command: &Command) -> bool {
    matches!(command, Command::Call(call) if call.spec().is_some_and(|it| it.group == "entity"))
}

fn unknown_message(key: &Key, command: &Command, context: Context) -> Failure {
    let messages = entity::invocations(command);
    let message = messages.first().map_or(&b"for its timer"[..], |first| &first.message);
    entity::unknown_message(Database::of(key).1, message, context.entities).into()
}

fn without_transaction(reply: Reply) -> TxnResult {
    TxnResult { reply: reply.into(), written: Vec::new(), published: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_data::value::database::reserved_key;

    #[test]
    fn a_write_to_a_whole_group_does_not_queue_as_a_transaction() {
        let context = Context::new(0, 1024);
        assert!(may_queue(&Key::from("q:a"), &Command::Del, context));
        assert!(!may_queue(&reserved_key("group:0:q:"), &Command::Del, context));
    }
}
