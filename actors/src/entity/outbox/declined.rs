//! Declined work: the stored messages that the nodes which usually run them cannot handle.
//!
//! Each node gets them in turn. A message fails for its type only after all have just declined it.

use super::{DeliveryProgress, Outbox, Turn, declared, waits::Queue};
use crate::{execution::Executor, messages::Origin};
use bytes::Bytes;
use simpledynamo_data::{
    entity::{
        Decline, FINAL, FORCE,
        heads::{self, Head},
    },
    operation::{Command, TypedCommand},
    value::Key,
};
use simpledynamo_protocol::{message::delegations::EntityCommand, outcome::Outcome};
use std::collections::BTreeSet;
use tokio::time::Instant;

pub(super) struct DeclinedWork<'a> {
    pub(super) entity: &'a Key,
    pub(super) queue: Queue,
    pub(super) heads: Vec<Head>,
    /// The command, and the further keys that its transaction declares.
    pub(super) args: Vec<Bytes>,
    pub(super) others: &'a [Key],
}

impl Outbox {
    pub(super) async fn run_declined(
        &self,
        work: DeclinedWork<'_>,
        turn: Turn,
    ) -> DeliveryProgress {
        let steps = async {
            let reply = self.run_anywhere(&work, None, turn).await?;
            match Decline::of(&reply) {
                None => Ok(reply),
                Some(Decline::WouldFail(_)) => self.run_anywhere(&work, Some(FINAL), turn).await,
                Some(_) if self.note_wait(&work) => {
                    self.transact(work.entity, work.others, work.args(Some(FORCE)), turn).await
                }
                Some(_) => Ok(reply),
            }
        };
        self.run_step(work.entity, steps).await.0
    }

    /// Returns whether the wait for a program is over.
    fn note_wait(&self, DeclinedWork { entity, queue, heads, .. }: &DeclinedWork<'_>) -> bool {
        let types = BTreeSet::from_iter(heads.iter().filter_map(|head| head.message_type.clone()));
        self.log_limiter.warn(|| {
            format!("entity {entity}: no running node can handle its stored messages {types:?}")
        });
        self.metrics.awaited_messages.note(entity, types);
        heads.first().is_some_and(|head| {
            self.waits.borrow_mut().decline(Instant::now(), entity, queue.clone(), head.span.0)
        })
    }

    /// Runs the command at the first node that does not decline it, beginning with this one.
    async fn run_anywhere(
        &self,
        work: &DeclinedWork<'_>,
        mode: Option<Bytes>,
        turn: Turn,
    ) -> Outcome {
        let args = work.args(mode);
        let command = EntityCommand {
            keys: declared(work.entity, work.others).collect(),
            command: Command::Call(TypedCommand::new(&args, 0)),
            is_suspect: turn.is_suspect,
        };
        let outcome = self.transact(work.entity, work.others, args, turn).await;
        let executor = Executor::new(&self.transactions, self.context(turn));
        executor.or_delegate(outcome, command, Origin::Stored).await
    }
}

impl DeclinedWork<'_> {
    fn args(&self, mode: Option<Bytes>) -> Vec<Bytes> {
        self.args.iter().cloned().chain([heads::option(&self.heads)]).chain(mode).collect()
    }
}
