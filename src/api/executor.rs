//! Executes commands on the embedded node, after any transactions that lock their keys.

use simpledynamo_actors::{common::clock::Clock, entity::EntityTypes, transaction::Transactions};
use simpledynamo_data::{common::args::Failure, operation::Context};
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
    ring::NodeId,
};

/// Cheap to clone. Must stay on the node's thread.
#[derive(Clone)]
pub(super) struct KeyExecutor {
    pub(super) me: NodeId,
    pub(super) transactions: Transactions,
    pub(super) clock: Clock,
    pub(super) entities: EntityTypes,
    pub(super) value_bytes_max: usize,
}

impl KeyExecutor {
    /// The node's wall clock in Unix milliseconds.
    pub(super) fn now(&self) -> u64 {
        self.clock.now().wall
    }

    pub(super) async fn execute(&self, key: &Key, command: Command) -> Result<Reply, Failure> {
        let context = Context::new(self.now(), self.value_bytes_max);
        let context = Context { entities: self.entities, ..context };
        let result = self.transactions.execute_on_key(key, command, (context, false), |_| {});
        result.await.map(|result| result.reply.into())
    }
}
