//! The planner's view of a running node.

use super::Executor;
use simpledynamo_data::value::{Key, key_groups::KeyGroups};
use simpledynamo_protocol::execution::Conditions;

pub(super) struct NodeConditions<'a> {
    pub(super) executor: &'a Executor,
    /// Whether single-key writes may share a transaction.
    pub(super) may_lock: bool,
}

impl Conditions for NodeConditions<'_> {
    fn groups(&self) -> &KeyGroups {
        &self.executor.node.groups
    }

    fn inline_bytes(&self) -> usize {
        self.executor.caller.context().value_bytes_max
    }

    fn is_contended(&self, key: &Key) -> bool {
        self.executor.node.is_contended(key)
    }

    fn may_batch_writes(&self) -> bool {
        self.may_lock && self.executor.caller.may_batch_writes()
    }

    fn may_run(&self) -> bool {
        self.executor.run_pause.is_over() && self.executor.caller.reaches_all_peers()
    }

    fn batch_limit(&self) -> usize {
        self.executor.node.batch_limit()
    }
}
