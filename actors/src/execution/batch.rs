//! The routes `Batch` and `Run`: commands of any kind become transactions in the node's queue.

use super::Executor;
use crate::{
    flow::CommandTrace,
    transaction::{GROUP_KEYS_MAX, TxnGroup},
};
use bytes::Bytes;
use simpledynamo_data::{
    frame::Frame,
    operation::{Command, Condition, Context, Expiry},
    value::{Key, database::Database},
};
use simpledynamo_protocol::{
    execution::{Body, DataCommand, Route},
    outcome::{CommandError, Outcome, RefusalCause},
    transaction::{TxnBody, TxnRequest, TxnResult},
};
use std::{rc::Rc, sync::Arc, time::Duration};
use tokio::time::Instant;

/// `SET`s vote without a read only this soon after a batch has committed. A vote at a primary key
/// without a quorum would leave the other keys locked, and a read finds such a key first.
const BLIND_FOR: Duration = Duration::from_millis(20);

/// See the fields of [`TxnGroup`].
#[derive(Clone, Copy, Default)]
pub(super) struct GroupOptions {
    pub(super) is_optional: bool,
    pub(super) is_run: bool,
}

impl Executor {
    /// Returns the outcomes of the first commands. The others were not executed.
    pub(super) async fn batch(
        &self,
        route: Route,
        commands: &[DataCommand],
        traces: &[CommandTrace],
    ) -> Vec<Outcome<TxnResult>> {
        let is_optional =
            commands.len() > 1 && commands.iter().any(|it| !matches!(it.body, Body::Call { .. }));
        let is_run = matches!(route, Route::Run(_));
        let may_be_blind = is_optional
            && self.node.last_commit.get().is_some_and(|at| at.elapsed() < BLIND_FOR)
            && self.caller.reaches_all_peers();
        let mut requests = Vec::with_capacity(commands.len());
        let mut keys = 0;
        for command in commands {
            requests.push(self.transaction_of(command, may_be_blind));
            keys += command.keys().len();
            if keys >= GROUP_KEYS_MAX {
                break;
            }
        }
        let outcomes = self.submit(requests, traces, GroupOptions { is_optional, is_run }).await;
        // One contended key can fail a whole batch, whose other commands would succeed alone.
        let has_lost = |error: &CommandError| {
            error.is_busy() && error.cause() != Some(RefusalCause::NotAdmitted)
        };
        let have_all_lost = outcomes.iter().all(|it| it.as_ref().is_err_and(has_lost));
        if is_optional && have_all_lost { Vec::new() } else { outcomes }
    }

    /// Publishes the messages of a committed transaction, and returns its command's reply.
    pub(super) fn committed(&self, command: &DataCommand, result: TxnResult) -> Frame {
        result.published.iter().for_each(|message| self.caller.publish(message));
        self.multi_key_reply(command, result.reply)
    }

    pub(super) fn transaction_of(&self, command: &DataCommand, may_be_blind: bool) -> TxnRequest {
        let body = match &command.body {
            Body::OnKey(
                _,
                Command::Set {
                    value,
                    condition: Condition::Always,
                    expiry: Expiry::Clear,
                    get: false,
                },
            ) if may_be_blind => TxnBody::SetAll(vec![value.clone()]),
            Body::OnKey(_, Command::Call(call)) => TxnBody::Args(call.args().unwrap_or_default()),
            Body::OnKey(key, operation) => TxnBody::Operation(key.clone(), operation.clone()),
            Body::Call { args, .. } => TxnBody::Args(args.to_vec()),
            Body::GetAll(keys) | Body::CountAll(keys) => {
                let names = keys.iter().map(|key| Bytes::copy_from_slice(Database::of(key).1));
                TxnBody::Args(std::iter::once(command.name().into()).chain(names).collect())
            }
            Body::SetAll(_, values) => TxnBody::SetAll(values.to_vec()),
            Body::DeleteAll(_) => TxnBody::DeleteAll,
        };
        let context = self.caller.context();
        let entities = context.entities.with_claimer(self.node.deps.claimer);
        TxnRequest {
            body,
            database: command.database(),
            keys: command.keys().to_vec(),
            context: self.node.with_paging(Context { entities, ..context }),
            seed: self.node.random(),
            groups: self.node.groups.clone(),
        }
    }

    pub(super) async fn submit(
        &self,
        requests: Vec<TxnRequest>,
        traces: &[CommandTrace],
        GroupOptions { is_optional, is_run }: GroupOptions,
    ) -> Vec<Outcome<TxnResult>> {
        let caller = Rc::clone(&self.caller);
        let is_light = !self.is_admitted
            && self.spend_allowance(requests.iter().map(|it| it.keys.len()).sum());
        let group = |reply| TxnGroup {
            requests: requests.into_iter().map(Arc::new).collect(),
            traces: traces.to_vec(),
            reply,
            on_applied: Box::new(move |keys: &[Key]| {
                keys.iter().for_each(|key| caller.written(key))
            }),
            is_cancelled: self.cancellation(),
            is_followed: self.follower().cloned().map(|it| Rc::new(move || it.is_followed()) as _),
            queued_at: Instant::now(),
            unadmitted_since: (!self.is_admitted).then(|| self.node.admission.now()),
            is_light,
            is_optional,
            is_run,
            run_pause: self.run_pause.clone(),
        };
        self.node.submit(group).await
    }
}
