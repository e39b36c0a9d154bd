//! The journal's header: the part of a run's state that only its handlers read.
//!
//! It is a row, because nodes and clients of release 0.7.0 read the entity's state during an upgrade,
//! and some of their handlers rewrite it.

use super::{RunState, input::InputDigest, legacy, messages::Await};
use crate::entity::{Cx, Entity, Loaded, Table};
use serde::{Deserialize, Serialize};
use simpledynamo_protocol::time::WallMillis;

/// Has one row, with the key 0.
pub(super) const HEADER: Table<u8, Header> = Table::with_fixed_layout("run");

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Header {
    /// A hash of all changes of the journal, which identifies its cached execution.
    pub(super) token: u64,
    /// The time of the latest event. It never decreases, although the nodes' clocks differ.
    pub(super) clock: WallMillis,
    /// The number of the latest result or signal.
    pub(super) last_arrival: u64,
    /// It outlasts restarts. `None` if release 0.7.0 has started the run, which accepts any start.
    pub(super) first_input: Option<InputDigest>,
    pub(super) ownership: Ownership,
    /// Whether a further cancellation has arrived before the function took the first one's error.
    pub(super) is_cancelled_again: bool,
    /// Whether a program or a handler has cancelled the run, and not only a leaving step.
    pub(super) is_cancelled_directly: bool,
    pub(super) generation: Generation,
    /// When a node first left the run to another program. A committed replay clears it.
    pub(super) passed_on_at: Option<WallMillis>,
    /// Since when unsent steps have waited for room in the outbox.
    pub(super) full_since: Option<WallMillis>,
    pub(super) told: Told,
    /// How often the run was retried.
    pub(super) retries: u64,
    /// JSON.
    pub(super) progress: Option<String>,
}

/// The waiters that have got the run's end. A retry must not contradict them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Told {
    #[default]
    Nobody,
    One(Await),
    Several,
}

/// Whether a run ends with its last waiter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Ownership {
    /// A program, a handler or a detached step has started the run.
    #[default]
    Independent,
    /// Only steps have started it.
    Child,
    /// Its last waiter has left, and is the first in the list until it has its answer.
    Abandoned,
}

/// The time from a start or a restart to the next one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Generation {
    /// That of the state, unless release 0.7.0 has restarted the run since.
    pub(super) id: u64,
    /// The version of the workflow that has written the input, or 0 for release 0.7.0.
    pub(super) input_version: u64,
    /// The function's first `cx.now()`. `None` until a replay commits.
    pub(super) first_now: Option<WallMillis>,
    /// The number of the first call of `cx.should_restart()` that has returned true.
    pub(super) restart_hint: Option<u64>,
    /// Whether the function has returned or restarted, and the run only waits for its steps.
    pub(super) is_ending: bool,
}

impl Generation {
    pub(super) fn is_legacy(&self) -> bool {
        self.input_version == 0
    }
}

impl Header {
    pub(super) fn load<E: Entity>(state: &RunState, cx: &Cx<E>) -> Loaded<Header> {
        let mut header = cx.table(HEADER).get(&0)?.unwrap_or_default();
        if header.generation.id != state.generation {
            header.generation = Generation { id: state.generation, ..Generation::default() };
        }
        if header.generation.first_now.is_none() && state.first_unseen > 0 {
            // Release 0.7.0 has committed the first replay.
            header.generation.input_version = 0;
        }
        header.clock = header.clock.max(cx.now).max(legacy::SIGNAL_TIME + 1);
        Ok(header)
    }

    pub(super) fn store<E: Entity>(&self, cx: &Cx<E>) {
        cx.table(HEADER).put(0, self.clone());
    }
}
