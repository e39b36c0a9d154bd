//! Admission of operations: a new one waits until the node's window has room.

use super::Router;
use crate::{
    broken::{Rule, is_broken},
    flow::delivery::{is_observed, observer, on_release},
    messages::{Entry, Submission},
};
use simpledynamo_data::value::database::is_reserved;
use simpledynamo_protocol::{
    overload::admission::{Decision, Demand, Permits},
    record::Key,
    ring::{NodeId, quorum::quorum_size},
};
use std::time::Duration;

/// The decision for an operation that needs no permit.
const EXEMPT: Decision = Decision { permits: Some(Permits::NONE), waited: Duration::ZERO };

impl Router {
    /// Starts an operation, refuses it, or queues it for admission.
    pub(super) fn submit(&mut self, submission: Submission) {
        let Submission { ref execute, entry, .. } = submission;
        if is_observed() && !matches!(entry, Entry::Decided(_)) {
            if let Some(release) = observer().and_then(|it| it.submitting(&execute.command)) {
                let router = self.submissions.clone();
                return on_release(release, move || router.put(submission));
            }
            if self.crashes_at(execute) {
                return;
            }
        }
        let decided = match entry {
            Entry::Decided(decision) => {
                self.waiting -= 1;
                Some(decision)
            }
            Entry::Awaited(decision) => Some(decision),
            Entry::Admitted | Entry::AdmittedAfter(_) if is_broken(Rule::StepsNeverWait) => None,
            Entry::New if is_broken(Rule::WindowLimits) => Some(EXEMPT),
            Entry::Admitted | Entry::Draining => Some(EXEMPT),
            Entry::AdmittedAfter(waited) => Some(Decision { waited, ..EXEMPT }),
            // The catalog and the ring map must stay available under any load.
            Entry::New => is_reserved(&execute.key).then_some(EXEMPT),
        };
        if let Some(decision) = decided {
            return self.execute(submission, decision);
        }
        let demand = Demand { keys: 1, is_write: !execute.command.is_read() };
        let admission = &self.deps.node.admission;
        // An operation must not overtake one whose decision is on its way to this router.
        if self.waiting == 0
            && let permits @ Some(_) = admission.try_admit(demand)
        {
            return self.execute(submission, Decision { permits, ..EXEMPT });
        }
        self.waiting += 1;
        let router = self.submissions.clone();
        admission.enqueue(self.now.mono, demand, move |decision| {
            router.put(Submission { entry: Entry::Decided(decision), ..submission });
        });
    }

    /// Whether too many of a register's replicas are suspected. Its operations then wait for their
    /// deadlines, and must not fill the window meanwhile.
    pub(super) fn lacks_quorum(&self, register: &Key) -> bool {
        if self.suspected.is_empty() {
            return false;
        }
        let replicas = &self.routing.ring().locate(register).replicas;
        let is_trusted = |node: &&NodeId| !self.suspected.contains(node);
        let configured_for = self.settings.ring.replicas();
        let quorum = quorum_size(self.settings.write_quorum, configured_for, replicas.len());
        replicas.iter().filter(is_trusted).count() < quorum
    }

    /// Notes whether keys may have no quorum. If so, a new suspicion frees the window.
    pub(super) fn note_outage(&self, is_new_suspicion: bool) {
        let tolerated = self.settings.ring.replicas().saturating_sub(self.settings.write_quorum);
        let is_outage = self.suspected.len() > tolerated;
        self.deps.node.admission.set_outage(is_outage);
        if is_outage && is_new_suspicion {
            self.deps.node.admission.expire_permits();
        }
    }
}
