//! Transactions on entities that run at another node if this node's program declines them.

use super::{Executor, batch::GroupOptions, certain};
use crate::{
    broken::{Rule, is_broken},
    flow::CommandTrace,
    messages::{DelegationRequest, Origin, errors},
    transaction::{ABANDONED, CANCELLED},
};
use simpledynamo_data::{
    entity::{self, Decline, EntityTypes, Invocation},
    frame::Frame,
    operation::Command,
};
use simpledynamo_protocol::{
    execution::Body,
    message::delegations::EntityCommand,
    outcome::{CommandError, Outcome, Refusal, RefusalCause},
};
use tokio::sync::{mpsc::error::TrySendError, oneshot};

const QUEUE_FULL: Refusal = Refusal::new(
    RefusalCause::Busy,
    "BUSY - not applied: too many messages wait for a node with another program, try again",
);

impl Executor {
    /// Runs a peer's transaction. The reply may be a [`Decline`].
    pub(crate) async fn transact_here(&self, transaction: &EntityCommand) -> Outcome {
        let EntityCommand { keys, command, .. } = transaction;
        let (Some(key), Command::Call(call)) = (keys.first(), command) else {
            return Err("ERR this is not a command on entities".into());
        };
        let entities = self.caller.context().entities;
        if !entity::invocations(command).iter().all(|it| has_handler(entities, it)) {
            return Ok(Frame::Error(Decline::UnknownMessage.into_error()));
        }
        let mut request =
            self.transaction_of(&Body::OnKey(key.clone(), command.clone()).into(), false);
        request.keys.clone_from(keys);
        if call.seed() != 0 {
            request.seed = call.seed();
        }
        let traces = [CommandTrace::default()];
        let result = self.submit(vec![request], &traces, GroupOptions::default()).await.pop();
        certain(command.is_read(), result.unwrap_or(Err(ABANDONED))).map(|it| it.reply)
    }

    /// Has the other nodes try a transaction if `outcome`, which it has had here, is a [`Decline`].
    /// The reply is a decline again if no node can run it.
    pub(crate) async fn or_delegate(
        &self,
        outcome: Outcome,
        command: EntityCommand,
        origin: Origin,
    ) -> Outcome {
        let decline = outcome.as_ref().ok().and_then(Decline::of);
        let queue = self.node.delegator.0.as_ref().filter(|_| !is_broken(Rule::AnyNodeRuns));
        let Some((decline, queue)) = decline.zip(queue) else { return outcome };
        if self.is_cancelled() {
            return Err(CANCELLED.into());
        }
        let (keys, is_read) = (command.keys.clone(), command.command.is_read());
        let (reply, end) = oneshot::channel();
        queue.try_send(DelegationRequest { origin, command, decline, reply }).map_err(
            |it| match it {
                TrySendError::Full(_) => CommandError::from(QUEUE_FULL),
                TrySendError::Closed(_) => errors::STOPPING.into(),
            },
        )?;
        let outcome = certain(is_read, end.await.unwrap_or(Err(ABANDONED)));
        keys.iter().filter(|_| !is_read).for_each(|key| self.caller.written(key));
        outcome
    }
}

pub(super) fn has_handler(entities: EntityTypes, message: &Invocation) -> bool {
    let kind = entity::names(&message.key).and_then(|(name, _)| entities.find(name));
    kind.is_some_and(|kind| kind.message(&message.message).is_some())
}
