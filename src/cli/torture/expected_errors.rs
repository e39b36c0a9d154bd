//! Expected errors: which errors the injected faults explain.
//!
//! A node that a fault hits (a disturbed node) may fail in any way. Every other node must succeed,
//! with two exceptions.
//!
//! A slow node that answers within the timeout remains the coordinator of its keys, and delays each
//! step of a transaction on them. Transactions on the same keys wait for each other, so their replies
//! can be late at any node.
//!
//! With chain replication, a nearly full disk blocks writes at every node.

use super::faults::Fault;

/// The error text recorded when a transaction exceeds the reply timeout of a single-key command.
pub(super) const LATE_REPLY: &str = "the reply to a transaction came late";

/// The faults of a run in order, each with its node. Faults never overlap.
#[derive(Default)]
pub(super) struct FaultLog {
    chains: bool,
    begun: Vec<(usize, Fault)>,
    ended: usize,
}

/// A point in the run, given as the number of faults that had ended by then.
#[derive(Clone, Copy)]
pub(super) struct FaultMark(usize);

impl FaultLog {
    pub(super) fn new(chains: bool) -> FaultLog {
        FaultLog { chains, ..FaultLog::default() }
    }

    pub(super) fn begin(&mut self, node: usize, fault: Fault) {
        self.begun.push((node, fault));
    }

    /// Marks the current fault as ended, once its node is in sync again.
    pub(super) fn end(&mut self) {
        self.ended = self.begun.len();
    }

    pub(super) fn mark(&self) -> FaultMark {
        FaultMark(self.ended)
    }

    fn since(&self, mark: FaultMark) -> &[(usize, Fault)] {
        self.begun.get(mark.0..).unwrap_or_default()
    }

    /// Whether the node was disturbed at any time since `mark`.
    pub(super) fn disturbed(&self, node: usize, mark: FaultMark) -> bool {
        self.since(mark).iter().any(|(at, _)| *at == node)
    }

    /// Whether a nearly full disk has blocked writes since `mark`. This happens only with chain
    /// replication, where a write needs every replica.
    pub(super) fn blocks_writes(&self, mark: FaultMark) -> bool {
        self.chains && self.since(mark).iter().any(|(_, fault)| *fault == Fault::Disk)
    }

    /// Whether the faults since `mark` explain this error from `node`.
    pub(super) fn explains(&self, error: &str, node: usize, mark: FaultMark) -> bool {
        let was_slow = self.since(mark).iter().any(|(_, fault)| *fault == Fault::Delay);
        self.disturbed(node, mark) || (was_slow && error == LATE_REPLY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::torture::faults::Directions;

    const CONTENDED: &str = "BUSY not applied: other transactions ";

    #[test]
    fn fault_explains_only_operations_that_overlap_it() {
        let mut log = FaultLog::default();
        let before = log.mark();
        assert!(!log.explains(CONTENDED, 0, before));
        log.begin(0, Fault::Delay);
        let during = log.mark();
        log.end();
        for (error, node) in [("NOQUORUM", 0), (LATE_REPLY, 1)] {
            assert!(log.explains(error, node, before) && log.explains(error, node, during));
            assert!(!log.explains(error, node, log.mark()), "{error}");
        }
    }

    #[test]
    fn slow_node_explains_no_other_error_of_its_peers() {
        let mut log = FaultLog::default();
        log.begin(0, Fault::Delay);
        for error in ["NOQUORUM", "UNKNOWN", CONTENDED, "connection: no answer in time"] {
            assert!(!log.explains(error, 1, log.mark()), "{error}");
        }
    }

    #[test]
    fn a_nearly_full_disk_blocks_writes_only_in_chains() {
        for chains in [false, true] {
            let mut log = FaultLog::new(chains);
            log.begin(0, Fault::Disk);
            assert_eq!(log.blocks_writes(log.mark()), chains);
            log.end();
            assert!(!log.blocks_writes(log.mark()));
        }
    }

    #[test]
    fn silent_node_must_not_delay_transactions_of_its_peers() {
        for fault in [Fault::Kill, Fault::Pause, Fault::Partition(Directions::In), Fault::Cut] {
            let mut log = FaultLog::default();
            log.begin(0, fault);
            for error in [CONTENDED, LATE_REPLY] {
                assert!(!log.explains(error, 1, log.mark()), "{fault}: {error}");
            }
        }
    }
}
