//! Which errors the faults explain.
//!
//! A disturbed node may fail in any way. Every other node must succeed, with one exception. A slow node that
//! answers within the time-out keeps its keys, and each step of a transaction at these keys waits for that node.
//! Transactions at the same keys go one after the other, so their time can run out at any node.

use super::faults::Fault;

/// How the error begins that a transaction gets when other transactions were in its way.
const CONTENDED: &str = "BUSY not applied: other transactions ";
/// What is counted for a transaction whose reply took longer than a command on one key may take.
pub(super) const LATE_REPLY: &str = "the reply to a transaction came late";

/// The faults of a run in their order, each with its node. A fault ends before the next one begins.
#[derive(Default)]
pub(super) struct FaultLog {
    chains: bool,
    begun: Vec<(usize, Fault)>,
    ended: usize,
}

/// A moment of the run: the number of faults that had ended.
#[derive(Clone, Copy)]
pub(super) struct FaultMark(usize);

impl FaultLog {
    pub(super) fn new(chains: bool) -> FaultLog {
        FaultLog { chains, ..FaultLog::default() }
    }

    /// A fault begins at a node.
    pub(super) fn begin(&mut self, node: usize, fault: Fault) {
        self.begun.push((node, fault));
    }

    /// The disturbed node is level again.
    pub(super) fn end(&mut self) {
        self.ended = self.begun.len();
    }

    /// The present moment.
    pub(super) fn mark(&self) -> FaultMark {
        FaultMark(self.ended)
    }

    fn since(&self, mark: FaultMark) -> &[(usize, Fault)] {
        self.begun.get(mark.0..).unwrap_or_default()
    }

    /// Whether the node was disturbed at some time since `mark`.
    pub(super) fn disturbed(&self, node: usize, mark: FaultMark) -> bool {
        self.since(mark).iter().any(|(at, _)| *at == node)
    }

    /// Whether a nearly full disk has blocked writes since `mark`. A chain needs all its members.
    pub(super) fn blocks_writes(&self, mark: FaultMark) -> bool {
        self.chains && self.since(mark).iter().any(|(_, fault)| *fault == Fault::Disk)
    }

    /// Whether the faults since `mark` explain this error of a node.
    pub(super) fn explains(&self, error: &str, node: usize, mark: FaultMark) -> bool {
        let was_slow = self.since(mark).iter().any(|(_, fault)| *fault == Fault::Delay);
        let has_waited = error.starts_with(CONTENDED) || error == LATE_REPLY;
        self.disturbed(node, mark) || (was_slow && has_waited)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::faults::Ways, *};

    #[test]
    fn fault_explains_only_operations_that_overlap_it() {
        let mut log = FaultLog::default();
        let before = log.mark();
        assert!(!log.explains(CONTENDED, 0, before));
        log.begin(0, Fault::Delay);
        let during = log.mark();
        log.end();
        for (error, node) in [("NOQUORUM", 0), (CONTENDED, 1), (LATE_REPLY, 1)] {
            assert!(log.explains(error, node, before) && log.explains(error, node, during));
            assert!(!log.explains(error, node, log.mark()), "{error}");
        }
    }

    #[test]
    fn slow_node_explains_no_other_error_of_its_peers() {
        let mut log = FaultLog::default();
        log.begin(0, Fault::Delay);
        for error in ["NOQUORUM", "UNKNOWN", "BUSY not applied", "connection: no answer in time"] {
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
    fn silent_node_must_not_hold_up_transactions_of_its_peers() {
        for fault in [Fault::Kill, Fault::Pause, Fault::Partition(Ways::In), Fault::Cut] {
            let mut log = FaultLog::default();
            log.begin(0, fault);
            for error in [CONTENDED, LATE_REPLY] {
                assert!(!log.explains(error, 1, log.mark()), "{fault}: {error}");
            }
        }
    }
}
