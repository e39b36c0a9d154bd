//! The way of a node's own program to the keys: whole commands, whatever transactions are there.

use simpledynamo_actors::{common::clock::Clock, entity::EntityTypes, transaction::Transactions};
use simpledynamo_data::{common::args::Failure, operation::Context};
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
};

/// On the node's thread only; cheap to clone.
#[derive(Clone)]
pub(super) struct KeyAsker {
    pub(super) transactions: Transactions,
    pub(super) clock: Clock,
    pub(super) entities: EntityTypes,
    pub(super) value_bytes_max: usize,
}

impl KeyAsker {
    /// The node's wall clock, Unix milliseconds.
    pub(super) fn now(&self) -> u64 {
        self.clock.now().wall
    }

    /// Executes a command on one key.
    pub(super) async fn ask(&self, key: &Key, command: Command) -> Result<Reply, Failure> {
        let context = Context::new(self.now(), self.value_bytes_max);
        let context = Context { entities: self.entities, ..context };
        let whole = self.transactions.ask(key, command, (context, false), |_| {});
        whole.await.map(|whole| whole.reply.into())
    }
}
