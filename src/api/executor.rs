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

    fn context(&self) -> Context {
        Context { entities: self.entities, ..Context::new(self.now(), self.value_bytes_max) }
    }

    /// Takes, renews or ends a job's lease, which would expire during a wait for admission. The
    /// number of workers limits these commands.
    pub(super) async fn execute_for_job(
        &self,
        key: &Key,
        command: Command,
    ) -> Result<Reply, Failure> {
        let result = self.transactions.execute_admitted(key, command, self.context());
        result.await.map(|result| result.reply.into())
    }

    pub(super) async fn execute(&self, key: &Key, command: Command) -> Result<Reply, Failure> {
        let result =
            self.transactions.execute_on_key(key, command, (self.context(), false), |_| {});
        result.await.map(|result| result.reply.into())
    }
}
