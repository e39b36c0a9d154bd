//! Supervision policy: when the process may fork and restart itself. It applies to all its nodes.

use parking_lot::RwLock;

/// The messages that are first tried in a forked copy of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DryRuns {
    /// Suspect and stored messages, the first ones of each type, and a sample of the others.
    Sampled,
    /// Only messages that may already have stopped a node, and types in quarantine.
    Suspect,
    /// None. A handler that crashes can then stop every node that gets its message.
    Never,
}

/// The failures of a handler or job after which the process executes itself again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SelfRestart {
    /// A crash, or a handler that blocks a node's thread for 3 s.
    Always,
    /// A crash, or a handler that computes on a node's thread for 3 s.
    UnlessWaiting,
    /// None. A crash ends the process, and a handler that never returns stops its node.
    Never,
}

#[derive(Clone, Copy, Debug)]
pub struct Policy {
    pub dry_runs: DryRuns,
    pub self_restart: SelfRestart,
}

static CURRENT: RwLock<Policy> = RwLock::new(Policy::EMBEDDED);

impl Policy {
    /// The default of a process that only runs a node.
    pub const STANDALONE: Policy =
        Policy { dry_runs: DryRuns::Sampled, self_restart: SelfRestart::Always };
    /// The default of a program that embeds a node.
    pub const EMBEDDED: Policy =
        Policy { dry_runs: DryRuns::Suspect, self_restart: SelfRestart::UnlessWaiting };

    pub fn install(self) {
        *CURRENT.write() = self;
    }

    pub(super) fn current() -> Policy {
        *CURRENT.read()
    }
}
