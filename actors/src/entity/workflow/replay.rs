//! A replay: the state of one execution of the function against the journal.
//!
//! The function sees one result at a time, in the order in which the results arrived. Each replay
//! thus takes the same path as the earlier ones, also through a race. Only after the last stored
//! result does the replay end steps itself, by a cancellation, a signal or a deadline.

use super::{
    WorkflowError, WorkflowErrorKind,
    journal::{Journal, StepKind, StepRecord, StopReason},
    matching::Unclaimed,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use simpledynamo_protocol::time::WallMillis;
use std::{
    collections::{BTreeMap, BTreeSet},
    task::Waker,
    time::Duration,
};

/// A run's cancellation fails its open steps, or else its next one. Later steps can compensate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Cancellation {
    #[default]
    None,
    Requested,
    /// The function has got the error.
    Delivered,
    /// A further request fails only steps that could wait for ever, and so spares compensation.
    Repeated,
}

/// The outgoing message of a new step.
pub(super) struct Launch {
    /// The name of the job or of the message.
    pub(super) name: &'static str,
    pub(super) body: Bytes,
}

/// Tells whether the JSON of a signal has the type that a step expects.
pub(super) type SignalCheck = fn(&[u8]) -> Result<(), String>;

/// A step whose future exists, and has not got its result.
#[derive(Default)]
pub(super) struct HeldStep {
    pub(super) waker: Option<Waker>,
    pub(super) time_limit: Option<Duration>,
    pub(super) is_shielded: bool,
    pub(super) signal: Option<(&'static str, SignalCheck)>,
}

/// Why a replay cannot go on. Its run is then stuck.
pub(super) struct Mismatch {
    pub(super) cause: String,
    /// The number of the waiting signal that cannot be read.
    pub(super) signal: Option<u64>,
}

impl From<String> for Mismatch {
    fn from(cause: String) -> Mismatch {
        Mismatch { cause, signal: None }
    }
}

pub(super) struct Replay {
    pub(super) journal: Journal,
    pub(super) cancellation: Cancellation,
    /// The clock of the handling node.
    pub(super) wall: WallMillis,
    /// The time of the latest revealed result, or of the run's start.
    pub(super) now: WallMillis,
    /// The number of the step whose result was revealed last, or 0.
    pub(super) cause: u64,
    /// The order of the first result that no earlier replay has revealed. The start has order 0.
    first_unseen: u64,
    /// Whether the function is at code that no earlier replay has reached.
    pub(super) is_live: bool,
    pub(super) unclaimed: Unclaimed,
    pub(super) held: BTreeMap<usize, HeldStep>,
    /// The held steps that have results, by the order of these.
    ready: BTreeSet<(u64, usize)>,
    pub(super) launches: BTreeMap<usize, Launch>,
    /// The started jobs and runs that must be cancelled.
    pub(super) stopped: Vec<usize>,
    pub(super) lines: Vec<String>,
    /// How many random numbers of each name the function has drawn.
    pub(super) draws: BTreeMap<String, u64>,
    pub(super) mismatch: Option<Mismatch>,
    /// The input with which the run starts again.
    pub(super) next_input: Option<String>,
    /// Whether the function's future is being dropped, so that its steps and their ends do not count.
    pub(super) is_closed: bool,
}

/// The part of a run's state from which a replay starts.
pub(super) struct ReplayStart {
    pub(super) began: WallMillis,
    pub(super) first_unseen: u64,
    pub(super) cancellation: Cancellation,
}

impl Replay {
    pub(super) fn new(journal: Journal, start: &ReplayStart, wall: WallMillis) -> Replay {
        Replay {
            unclaimed: Unclaimed::new(&journal.steps),
            journal,
            cancellation: start.cancellation,
            wall,
            now: start.began,
            cause: 0,
            first_unseen: start.first_unseen,
            is_live: start.first_unseen == 0,
            held: BTreeMap::new(),
            ready: BTreeSet::new(),
            launches: BTreeMap::new(),
            stopped: Vec::new(),
            lines: Vec::new(),
            draws: BTreeMap::new(),
            mismatch: None,
            next_input: None,
            is_closed: false,
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_closed || self.mismatch.is_some() || self.next_input.is_some()
    }

    pub(super) fn fail(&mut self, cause: String) {
        if !self.is_over() {
            self.mismatch = Some(cause.into());
        }
    }

    fn order_of(&self, index: usize) -> Option<u64> {
        Some(self.journal.steps.get(index)?.end.as_ref()?.order)
    }

    pub(super) fn hold(&mut self, index: usize, step: HeldStep) {
        self.held.insert(index, step);
        let is_dropped = self.journal.steps.get(index).is_some_and(StepRecord::is_dropped);
        self.ready.extend(self.order_of(index).filter(|_| !is_dropped).map(|order| (order, index)));
    }

    /// Forgets a held step, which goes on without the function. Returns whether it was held.
    pub(super) fn release(&mut self, index: usize) -> bool {
        self.order_of(index).map(|order| self.ready.remove(&(order, index)));
        self.held.remove(&index).is_some()
    }

    fn complete(&mut self, index: usize, result: Result<Bytes, WorkflowError>) {
        self.journal.complete(index, self.wall, result);
        let order = self.order_of(index).filter(|_| self.held.contains_key(&index));
        self.ready.extend(order.map(|order| (order, index)));
    }

    /// Withdraws a step. A job or a run that has begun is cancelled, and ends with its answer.
    pub(super) fn stop(&mut self, index: usize, reason: StopReason) {
        let Some(step) = self.journal.steps.get(index).filter(|it| it.stop.is_none()) else {
            return;
        };
        let (kind, is_open) = (step.kind, step.end.is_none());
        if is_open || reason == StopReason::Dropped {
            self.journal.change(index, |step| step.stop = Some(reason));
        }
        if !is_open || kind == StepKind::Ask || reason == StopReason::Detached {
            return;
        }
        if self.launches.remove(&index).is_some() || kind.is_wait() {
            return self.abandon(index, false);
        }
        self.stopped.push(index);
        // A stuck run would not answer.
        if kind == StepKind::Workflow && reason == StopReason::TimedOut {
            self.abandon(index, true);
        }
    }

    fn abandon(&mut self, index: usize, may_have_run: bool) {
        let error = WorkflowError::of_kind(WorkflowErrorKind::Cancelled, "");
        self.complete(index, Err(WorkflowError { may_have_run, ..error }));
    }

    /// Lets the function see its next result. Returns the waker of that step, or `None` if the
    /// function must wait for a message.
    pub(super) fn advance(&mut self) -> Option<Option<Waker>> {
        let ways: [fn(&mut Replay); 4] =
            [Self::cancel, Self::take_signal, Self::pass_deadlines, Self::admit_dropped];
        for find_result in ways {
            if self.ready.is_empty() && !self.is_over() {
                find_result(self);
            }
        }
        let (order, index) = self.ready.pop_first().filter(|_| !self.is_over())?;
        self.now = self.now.max(self.journal.steps.get(index)?.end.as_ref()?.at);
        self.cause = index as u64 + 1;
        self.is_live = order >= self.first_unseen;
        Some(self.held.remove(&index)?.waker)
    }

    /// The loser of a race must not win it while the winner's branch waits for an added step. Its
    /// result counts only if the function has nothing else to wait for.
    fn admit_dropped(&mut self) {
        if self.held_steps().all(|(_, held, step)| step.is_dropped() || held.waker.is_none()) {
            let ended = self.held.keys().filter_map(|index| Some((self.order_of(*index)?, *index)));
            self.ready.extend(ended.min());
        }
    }

    fn cancel(&mut self) {
        let is_repeated = match self.cancellation {
            Cancellation::None | Cancellation::Delivered => return,
            Cancellation::Requested => false,
            Cancellation::Repeated => true,
        };
        let exposed = self.held_steps().filter(|(_, held, step)| {
            // An ask is often a compensation, and ends by itself.
            let can_fail = step.kind.is_wait() || (step.kind != StepKind::Ask && !is_repeated);
            can_fail && !held.is_shielded
        });
        for index in Vec::from_iter(exposed.map(|(index, ..)| index)) {
            self.stop(index, StopReason::Cancelled);
        }
        if is_repeated {
            self.cancellation = Cancellation::Delivered;
        }
    }

    /// Gives the earliest awaited signal to the first step that waits for its name. A readable
    /// signal replaces the unreadable ones before it.
    fn take_signal(&mut self) {
        let signals = &self.journal.signals;
        let mut waits = BTreeMap::new();
        for (index, held, step) in self.held_steps().filter(|_| !signals.is_empty()) {
            if let Some((name, check)) = held.signal.filter(|_| step.end.is_none()) {
                waits.entry(name).or_insert((index, name, check));
            }
        }
        let wait = signals.iter().find_map(|(_, signal)| waits.get(signal.name.as_str()));
        let Some((index, name, check)) = wait.copied() else { return };
        let mut unreadable = None;
        let readable = signals.iter().position(|(number, signal)| {
            let result = (signal.name == name).then(|| check(signal.json.as_bytes()));
            result.is_some_and(|it| it.map_err(|why| unreadable = Some((*number, why))).is_ok())
        });
        let problem = unreadable.map(|(number, why)| Mismatch {
            cause: format!("the signal {name:?} cannot be read: {why}"),
            signal: Some(number),
        });
        let Some(position) = readable else { return self.mismatch = problem };
        self.lines.extend(problem.map(|it| format!("{}; a later one replaces it", it.cause)));
        let json = self.journal.take_signals(name, position);
        self.complete(index, Ok(json.into()));
    }

    /// Ends the steps whose deadlines have passed, up to the first that has a result then.
    fn pass_deadlines(&mut self) {
        for (_, index) in self.deadlines().range(..=(self.wall, usize::MAX)) {
            match self.journal.steps.get(*index).map(|step| step.kind) {
                Some(StepKind::Sleep) => self.complete(*index, Ok(Bytes::new())),
                _ => self.stop(*index, StopReason::TimedOut),
            }
            if !self.ready.is_empty() {
                return;
            }
        }
    }

    fn held_steps(&self) -> impl Iterator<Item = (usize, &HeldStep, &StepRecord)> {
        let steps = &self.journal.steps;
        self.held.iter().filter_map(|(index, held)| Some((*index, held, steps.get(*index)?)))
    }

    /// The deadlines of the held steps that are not stopped, with their indices.
    pub(super) fn deadlines(&self) -> BTreeSet<(WallMillis, usize)> {
        let open = self.held_steps().filter(|(_, _, step)| step.stop.is_none());
        let deadlines = open.filter_map(|(index, held, step)| {
            let millis = u64::try_from(held.time_limit?.as_millis()).unwrap_or(u64::MAX);
            Some((step.deadline.unwrap_or(step.began.saturating_add(millis)), index))
        });
        deadlines.collect()
    }
}
