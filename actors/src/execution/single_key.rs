//! Single-key commands: one request to the router. A command that meets a locked key waits, and one
//! that its coordinator cannot execute continues as a transaction.

use super::{Executor, batch::GroupOptions, certain, delegation::has_handler, listing_request};
use crate::{
    flow::{ClientSpans, CommandTrace, delivery::observer},
    messages::{Completed, Origin, Verdict, errors},
    transaction::{ABANDONED, CANCELLED, Doubt, key_answer},
};
use futures::future::LocalBoxFuture;
use simpledynamo_data::{
    common::args::Failure,
    entity::{self, Decline, fencing::FencingToken, is_for_entity},
    frame::Frame,
    operation::{Command, Context, Reply, TxnReply},
    value::{
        Key,
        database::{Database, is_client_key},
    },
};
use simpledynamo_protocol::{
    execution::{Body, DataCommand, Route},
    message::delegations::EntityCommand,
    outcome::{CommandError, Outcome, Refusal, RefusalCause},
    transaction::{Conflict, ConflictTracker, KeyAnswer, Registers},
};
use std::collections::BTreeSet;

/// A write that has found its key locked this many times queues as a transaction, which cannot
/// starve. A transaction locks the key in turn, so queuing earlier could keep a hot key locked.
const TRIES_BEFORE_QUEUING: u32 = 5;

const LOCKED: Refusal = Refusal::new(
    RefusalCause::Busy,
    "BUSY - not applied: transactions at this key did not end in time, try again",
);

impl Executor {
    /// Concludes a command whose id is that of its request, or returns the work that continues it.
    #[inline(always)]
    pub(super) fn complete(
        &self,
        command: &DataCommand,
        completed: Option<Completed>,
    ) -> Result<Outcome, LocalBoxFuture<'static, Outcome>> {
        let Body::OnKey(key, operation) = &command.body else { return Ok(Err(ABANDONED)) };
        self.node.metrics.routes.add(Route::Single, 1);
        let op = completed.as_ref().map(|it| it.op).unwrap_or_default();
        let outcome = match self.outcome_of(key, command.is_read(), completed) {
            Ok(outcome) if listing_request(&outcome).is_none() => {
                return Ok(self.conclude(command, outcome));
            }
            other => other,
        };
        let (executor, command, key, operation) =
            (self.clone(), command.clone(), key.clone(), operation.clone());
        Err(Box::pin(async move {
            let trace = CommandTrace::of_request(op, command.keep);
            let outcome = match outcome {
                Ok(outcome) => outcome,
                Err(reason) => executor.resume(&key, &operation, *reason, &[trace]).await,
            };
            executor.conclude(&command, executor.supply_listings(&command, trace, outcome).await)
        }))
    }

    /// Executes a request as a step of other commands.
    pub(super) async fn step(
        &self,
        key: &Key,
        command: &Command,
        traces: &[CommandTrace],
    ) -> Outcome {
        let batch = self.node.log.batch(traces.iter().copied());
        let completed = self.request(key, command, batch.keep, Some(batch))?.await?;
        match self.outcome_of(key, command.is_read(), completed) {
            Ok(outcome) => outcome,
            Err(reason) => Box::pin(self.resume(key, command, *reason, traces)).await,
        }
    }

    /// Returns the outcome of a request, or the reason why its coordinator has not executed it.
    #[inline]
    fn outcome_of(
        &self,
        key: &Key,
        is_read: bool,
        completed: Option<Completed>,
    ) -> Result<Outcome, Box<TxnReply>> {
        if let Some(Completed { op, verdict, .. }) = &completed {
            self.caller.request_ended(*op, matches!(verdict, Verdict::Reply(_)));
        }
        let outcome = match errors::into_outcome(completed, is_read) {
            Ok(Reply::Txn(reason)) => return Err(reason),
            outcome => outcome.map(Frame::from),
        };
        if !is_read {
            self.caller.written(key);
        }
        Ok(outcome)
    }

    /// Continues a command whose coordinator has answered with a [`TxnReply`] instead of a result.
    pub async fn resume(
        &self,
        key: &Key,
        command: &Command,
        txn_reply: TxnReply,
        traces: &[CommandTrace],
    ) -> Outcome {
        let context = self.context();
        let mut driver = self.node.traced_driver(1, self.node.log.batch(traces.iter().copied()));
        driver.members.may_follow = self.follower().is_some();
        // The command has been admitted. It keeps a permit, so that few wait for locks at a time.
        let permit = self.node.admission.occupy(1);
        let (mut txn_reply, mut tracker, mut tries) = (txn_reply, ConflictTracker::default(), 0);
        let messages = entity::invocations(command).into_iter();
        let entities = BTreeSet::from_iter(messages.map(|it| Database::of(key).0.key(&it.key)));
        let mut is_suspect = false;
        let other = loop {
            tries += 1;
            let conflict = match txn_reply {
                TxnReply::Busy { txn, primary } => Conflict { key: key.clone(), txn, primary },
                TxnReply::Needs(other) => break Some(other),
                TxnReply::Standalone => break None,
                TxnReply::STANDALONE_AFTER_RETRY => {
                    is_suspect = true;
                    break None;
                }
                // No replica can handle the message, but this node or another one may.
                TxnReply::Unsupported if !entities.is_empty() => break None,
                TxnReply::Unsupported => return Err(unknown_message(key, command, context).into()),
                _ => return Err("ERR a node sent an unexpected reply".into()),
            };
            let is_starving = match command.is_read() {
                true => tracker.has_met_several(),
                // A call to several entities becomes a transaction in any case.
                false => tries >= TRIES_BEFORE_QUEUING || entities.len() > 1,
            };
            if is_starving && may_queue(key, command, context) {
                break None;
            }
            if !tracker.wait(&driver, tries, vec![conflict]).await {
                return self.record_spans(command, Err(LOCKED.into()));
            }
            if self.is_cancelled() {
                return Err(CANCELLED.into());
            }
            let mut answer = driver.execute_for_clients(key.clone(), command.clone()).await;
            if let Some(Doubt::Request(late_end)) = driver.doubt.take()
                && let completed @ Some(_) = self.follow(late_end).await
            {
                answer = Some(key_answer(completed, false));
            }
            match answer {
                Some(KeyAnswer::Txn(next)) => txn_reply = next,
                Some(KeyAnswer::Reply(reply)) => {
                    if !command.is_read() {
                        self.caller.written(key);
                    }
                    return Ok(reply.into());
                }
                Some(KeyAnswer::NotApplied(text)) => return Err(text.into()),
                Some(KeyAnswer::Unknown(text)) => {
                    self.caller.written(key);
                    return Err(CommandError::Unknown(text));
                }
                None => return Err(ABANDONED),
            }
        };
        let continued = Body::OnKey(key.clone(), command.clone()).into();
        let mut request = self.transaction_of(&continued, false);
        if is_suspect {
            request.context.entities = request.context.entities.in_doubt();
        }
        // The coordinator reports the other key without its database prefix.
        let other = other.map(|name| request.database.key(&name));
        let has_messages = !entities.is_empty();
        let others = BTreeSet::from_iter(entities.into_iter().chain(other));
        request.keys.extend(others.into_iter().filter(|other| other != key));
        if let Command::Call(call) = command
            && is_for_entity(command)
        {
            // The seed is the message's span id.
            request.seed = call.seed();
        }
        drop(permit);
        let keys = has_messages.then(|| request.keys.clone());
        // An optional read does not queue, and overtakes the intents that are stored after it began.
        let is_optional = command.is_read() && tracker.has_met_several();
        let options = GroupOptions { is_optional, is_run: false };
        let result = self.clone().admitted().submit(vec![request], traces, options).await.pop();
        let result = result.unwrap_or(Err(if is_optional { LOCKED.into() } else { ABANDONED }));
        let outcome = certain(command.is_read(), result).map(|it| self.committed(&continued, it));
        let Some(keys) = keys else { return self.record_spans(command, outcome) };
        let transaction = EntityCommand { keys, command: command.clone(), is_suspect };
        self.end_messages(
            key,
            command,
            self.or_delegate(outcome, transaction, Origin::Client).await,
        )
    }

    /// Executes a write to entities or a topic in one transaction with the check of a token. The
    /// token key votes too, so it cannot change until the write's outcome is decided.
    pub async fn execute_fenced(
        &self,
        key: &Key,
        command: &Command,
        token: &FencingToken,
    ) -> Outcome {
        errors::check_key(key)?;
        // No router sees the command, so a test's hold applies here.
        while let Some(release) = observer().and_then(|it| it.submitting(command)) {
            release.await.map_err(|_| errors::STOPPING)?;
        }
        let guarded = token.guard(command).ok_or("ERR the command cannot be fenced")?;
        let span = guarded.seed();
        let fenced = Command::Call(guarded);
        let guarded = DataCommand::from(Body::OnKey(key.clone(), fenced.clone()));
        let mut request = self.transaction_of(&guarded, false);
        let messages = entity::invocations(command).into_iter();
        let others = messages.map(|it| Database::of(key).0.key(&it.key)).filter(|it| it != key);
        request.keys.extend(others.chain([token.key.clone()]));
        request.seed = span;
        let transaction =
            EntityCommand { keys: request.keys.clone(), command: fenced, is_suspect: false };
        let result = self
            .submit(vec![request], &[CommandTrace::default()], GroupOptions::default())
            .await
            .pop();
        let outcome = result.unwrap_or(Err(ABANDONED)).map(|it| self.committed(&guarded, it));
        self.end_messages(
            key,
            command,
            self.or_delegate(outcome, transaction, Origin::Client).await,
        )
    }

    /// Ends a client's messages. A decline that is left is that of all nodes, and so a refusal.
    fn end_messages(&self, key: &Key, command: &Command, outcome: Outcome) -> Outcome {
        let decline = outcome.as_ref().ok().and_then(Decline::of);
        let outcome = match decline.map(Decline::into_reason) {
            None => outcome,
            Some(Some(reason)) => Ok(Frame::Error(reason)),
            Some(None) => Err(unknown_message(key, command, self.context()).into()),
        };
        self.record_spans(command, outcome)
    }

    /// Records the spans of a client's messages to entities, whose outcome no router has seen.
    fn record_spans(&self, command: &Command, result: Outcome) -> Outcome {
        let log = &self.node.deps.spans;
        if let Some(spans) = ClientSpans::of(log, command) {
            let error = match &result {
                Ok(Frame::Error(text)) => Some(&**text),
                Err(error) => Some(&**error.text()),
                Ok(_) => None,
            };
            let now = self.node.clock.wall_micros();
            spans.record(log, self.node.me, None, now..now, error);
        }
        result
    }
}

/// Whether a command that finds its key locked can continue as a transaction. This node may not
/// know an entity's type.
fn may_queue(key: &Key, command: &Command, context: Context) -> bool {
    let is_known = match command {
        Command::Call(_) if entity::topics::is_topic(key) => true,
        Command::Call(_) if is_for_entity(command) => entity::names(Database::of(key).1)
            .is_some_and(|(name, _)| context.entities.find(name).is_some()),
        Command::Call(call) => call.spec().is_some(),
        Command::Step(_) | Command::Rewrite => false,
        _ => true,
    };
    is_known && is_client_key(key)
}

/// The error for the first message that this program lacks, or else for the command's first one.
fn unknown_message(key: &Key, command: &Command, context: Context) -> Failure {
    let messages = entity::invocations(command);
    let unknown =
        messages.iter().find(|it| !has_handler(context.entities, it)).or(messages.first());
    let (key, message) = match unknown {
        Some(it) => (&it.key[..], &it.message[..]),
        None => (Database::of(key).1, &b"for its timer"[..]),
    };
    entity::unknown_message(key, message, context.entities).to_string().into()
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
