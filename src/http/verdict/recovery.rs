//! Recovery advice: the commands that lead on if nodes have lost data and cannot copy it back.

use super::{NodeCondition, Witness};
use simpledynamo_protocol::ring::{
    NodeId, Ring,
    loss::{OtherReplicas, classify_others},
};
use std::cmp::Reverse;

pub(super) struct RecoveryAdvice<'a> {
    pub(super) ring: &'a Ring,
    pub(super) nodes: &'a [Witness<'a>],
    pub(super) command: &'a dyn Fn(&str) -> String,
}

impl RecoveryAdvice<'_> {
    /// The next step if all nodes answer. `None` if the learners only need time.
    pub(super) fn for_learners(&self) -> Option<String> {
        let is_blocked = |node: &&Witness<'_>| {
            node.condition == NodeCondition::Learning
                && node.page.is_some_and(|page| page.learner_blocked.is_some())
        };
        let blocked = || self.nodes.iter().filter(is_blocked);
        if let Some(node) = blocked().find(|it| it.page.is_some_and(|it| it.has_unrestored_store)) {
            return Some(self.while_stopped(node.id, &format!("restore-store {}", node.id)));
        }
        let safe = blocked().filter(|node| self.others(node.id) == OtherReplicas::SafeToAccept);
        let Some(node) = safe.min_by_key(|node| Reverse(node.page.map(|page| page.rows))) else {
            // A loss may have to be accepted later, when another node has caught up or reported.
            let status = (self.command)("status");
            let learners = self.nodes.iter().filter(|it| it.condition == NodeCondition::Learning);
            let may_block = learners.count() > 1 || blocked().next().is_some();
            return may_block.then(|| format!("wait, and run `{status}` again"));
        };
        let steps = self.while_stopped(node.id, &format!("accept-loss {}", node.id));
        Some(format!("to continue with the remaining data, {steps}"))
    }

    /// Extends the remedy for an absent node, if a node without data waits for it.
    pub(super) fn without(&self, absent: NodeId) -> Option<String> {
        self.nodes.iter().find(|node| node.votes())?;
        let waiting = self.nodes.iter().find(|node| {
            matches!(node.condition, NodeCondition::Starting | NodeCondition::Learning)
        })?;
        let steps = match self.others(waiting.id) {
            OtherReplicas::Silent(_) => {
                let accept = format!("accept-loss {} --force", waiting.id);
                format!(
                    "recent writes may be lost too: {}",
                    self.while_stopped(waiting.id, &accept)
                )
            }
            _ => format!("run `{}`", (self.command)(&format!("ring remove {absent}"))),
        };
        Some(format!("; if its host is lost for good, {steps}"))
    }

    /// The command that starts a node. It would wait in vain if another node does not vote either.
    pub(super) fn start(&self, id: NodeId) -> String {
        let has_peers = self.nodes.iter().all(|node| node.id == id || node.votes());
        (self.command)(&format!("start {id}{}", if has_peers { "" } else { " --no-wait" }))
    }

    fn while_stopped(&self, id: NodeId, step: &str) -> String {
        let [stop, step] = [&format!("stop {id}"), step].map(self.command);
        format!("run `{stop}`, `{step}` and `{}` on the host of node {id}", self.start(id))
    }

    fn others(&self, id: NodeId) -> OtherReplicas {
        let state_of = |id| self.nodes.iter().find(|node| node.id == id)?.page?.replica_state();
        classify_others(self.ring, id, state_of)
    }
}
