//! A replay: the state of one execution of the function against the journal.
//!
//! The function gets one result at a time. It first gets those that earlier replays have taken, in
//! their order, and must do what those did (`reproduction`). Only then does it get new events
//! (`events`), and only then may it start or drop a step, restart or return.

use super::{
    WorkflowError, WorkflowErrorKind,
    dispatch::Launches,
    events::{Cancellation, EventQueue, Offer, OfferedEvent},
    journal::Journal,
    matching::Unclaimed,
    reproduction::Reproduction,
    step_record::{Place, Release, ReleaseKind, StepEnd, StepKind, StepRecord, Stop, StopReason},
};
use crate::{
    broken::{Rule, is_broken},
    entity::encoding::{DecodeError, Fault},
};
use bytes::Bytes;
use simpledynamo_protocol::time::WallMillis;
use std::{collections::BTreeMap, task::Waker};

/// When a step ends without a result.
#[derive(Clone, Copy)]
pub(super) enum TimeLimit {
    /// Milliseconds from the step's start.
    After(u64),
    At(WallMillis),
}

/// A step whose future exists, and has not got its result.
#[derive(Default)]
pub(super) struct HeldStep {
    /// `None` unless the function has polled the step since its last offer, and so may await it.
    pub(super) waker: Option<Waker>,
    pub(super) time_limit: Option<TimeLimit>,
    pub(super) is_shielded: bool,
    /// Whether release 0.7.0 would have the result ready for the next poll.
    pub(super) is_revealed: bool,
}

/// Why a replay cannot go on. It then has no effect.
pub(super) struct Mismatch {
    pub(super) cause: String,
    /// What this program lacks, if another one may be able to continue the run.
    pub(super) lacked: Option<String>,
    /// The number of the waiting signal that cannot be read.
    pub(super) signal: Option<u64>,
}

impl Mismatch {
    pub(super) fn unreadable(what: &str, error: &DecodeError) -> Mismatch {
        let lacked = match &error.fault {
            Fault::NeedsOtherProgram(lacked) => Some(lacked.clone()),
            _ => None,
        };
        Mismatch { cause: format!("{what} cannot be read: {error}"), lacked, signal: None }
    }
}

impl From<String> for Mismatch {
    fn from(cause: String) -> Mismatch {
        Mismatch { cause, lacked: None, signal: None }
    }
}

pub(super) enum Phase {
    Repeating(Reproduction),
    /// The first replay of a journal of release 0.7.0 reveals the results as that release did.
    Migrating {
        /// The number of the first arrival that no replay of that release has revealed.
        first_unseen: u64,
        is_beyond: bool,
    },
    /// The function is beyond the journal's end.
    Live,
}

/// The facts about the run and its workflow from which a replay starts.
pub(super) struct ReplayStart {
    /// `WORKFLOW/KEY`.
    pub(super) run: String,
    pub(super) version: u64,
    /// Empty unless an older version has begun the generation.
    pub(super) edited: &'static [&'static str],
    pub(super) began: WallMillis,
    pub(super) first_unseen: Place,
}

pub(super) struct Replay {
    pub(super) journal: Journal,
    pub(super) run: String,
    pub(super) version: u64,
    pub(super) phase: Phase,
    pub(super) cancellation: Cancellation,
    /// The function's first `cx.now()`.
    pub(super) first_now: WallMillis,
    /// When the latest result was taken.
    pub(super) now: WallMillis,
    /// The place of that result, and the highest place in the journal.
    pub(super) place: Place,
    pub(super) last_place: Place,
    /// The number of the step whose result was taken or revealed last, or 0.
    pub(super) cause: u64,
    pub(super) unclaimed: Unclaimed,
    pub(super) held: BTreeMap<usize, HeldStep>,
    /// The one result that the function can take at its next poll.
    pub(super) offer: Option<Offer>,
    pub(super) events: EventQueue,
    pub(super) launches: Launches,
    /// The jobs and children that were sent, and must now be told of their stop.
    pub(super) stopped: Vec<usize>,
    pub(super) lines: Vec<String>,
    /// How many random numbers of each name the function has drawn.
    pub(super) draws: BTreeMap<String, u64>,
    /// How often the function has called `cx.should_restart()`.
    pub(super) hint_calls: u64,
    pub(super) mismatch: Option<Mismatch>,
    /// The input with which the run starts again.
    pub(super) next_input: Option<String>,
    /// Whether the function's future is being dropped, so that its steps and their ends do not count.
    pub(super) is_closed: bool,
}

impl Replay {
    pub(super) fn new(journal: Journal, start: ReplayStart) -> Replay {
        let ReplayStart { run, version, edited, began, first_unseen } = start;
        let clock = journal.header.clock;
        let (phase, now) = match journal.header.generation.first_now {
            Some(now) => (Phase::Repeating(Reproduction::new(&journal.steps)), now),
            None if first_unseen == 0 => (Phase::Live, clock),
            None => (Phase::Migrating { first_unseen, is_beyond: false }, began),
        };
        let places = journal.steps.iter().filter_map(|step| Some(step.taken?.place));
        Replay {
            last_place: places.max().unwrap_or(0),
            unclaimed: Unclaimed::new(&journal.steps, edited),
            events: EventQueue::default(),
            journal,
            run,
            version,
            phase,
            cancellation: Cancellation::default(),
            first_now: now,
            now,
            place: 0,
            cause: 0,
            held: BTreeMap::new(),
            offer: None,
            launches: Launches::default(),
            stopped: Vec::new(),
            lines: Vec::new(),
            draws: BTreeMap::new(),
            hint_calls: 0,
            mismatch: None,
            next_input: None,
            is_closed: false,
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_closed || self.mismatch.is_some() || self.next_input.is_some()
    }

    /// Whether the function is at code that no committed replay has reached.
    pub(super) fn is_live(&self) -> bool {
        let is_beyond = match self.phase {
            Phase::Repeating(_) => false,
            Phase::Migrating { is_beyond, .. } => is_beyond,
            Phase::Live => true,
        };
        is_beyond && !self.is_over()
    }

    /// The first mismatch counts.
    pub(super) fn fail(&mut self, mismatch: impl Into<Mismatch>) {
        self.mismatch.get_or_insert_with(|| mismatch.into());
    }

    pub(super) fn step(&self, index: usize) -> Option<&StepRecord> {
        self.journal.steps.get(index)
    }

    pub(super) fn held_steps(&self) -> impl Iterator<Item = (usize, &HeldStep, &StepRecord)> {
        self.held.iter().filter_map(|(index, held)| Some((*index, held, self.step(*index)?)))
    }

    /// Gives a step its result, unless it has one.
    pub(super) fn complete(&mut self, index: usize, result: Result<Bytes, WorkflowError>) -> bool {
        self.launches.remove(index);
        self.events.touch(index);
        self.journal.complete(index, result, self.version)
    }

    /// The function has let go of a step. Nothing happens if it has taken the result.
    pub(super) fn release(&mut self, index: usize, kind: ReleaseKind) {
        if self.held.remove(&index).is_none() {
            return;
        }
        let Some(step) = self.step(index) else { return };
        let name = step.name.clone();
        match step.release {
            Some(stored) if stored.kind == kind => return,
            Some(stored) => {
                let (verb, earlier) = (kind.verb(), stored.kind.verb());
                return self
                    .differ(format!("{verb} the step {name:?}, which the journal {earlier}"));
            }
            None => {}
        }
        self.note_difference(|| format!("{} the step {name:?}", kind.verb()));
        let after = self.place;
        self.journal.change(index, |step| {
            step.release = Some(Release { kind, after });
            step.taken = None;
        });
        if kind == ReleaseKind::Dropped {
            self.return_signal(index);
            self.stop(index, StopReason::Dropped);
        }
    }

    /// A wait has a signal that the function has not taken only after a migration or a retry.
    fn return_signal(&mut self, index: usize) {
        let Some(step) = self.step(index).filter(|it| it.kind == StepKind::Signal) else { return };
        if let Some(StepEnd { result: Ok(json), version, .. }) = &step.end
            && (self.is_live() || self.next_input.is_some())
        {
            let json = String::from_utf8_lossy(json).into_owned();
            self.journal.add_signal(step.target.clone(), json, *version);
            self.journal.change(index, |step| step.end = None);
        }
    }

    /// Withdraws a step. A job or a child that was sent is cancelled, and ends with its answer.
    pub(super) fn stop(&mut self, index: usize, reason: StopReason) {
        let Some(step) = self.step(index).filter(|it| it.end.is_none()) else { return };
        let earlier = step.stop.map(|stop| stop.reason);
        // A drop starts the time after which a cancelled child is given up.
        let is_new = earlier.is_none()
            || (earlier == Some(StopReason::Cancelled) && reason == StopReason::Dropped);
        // A message is never withdrawn. Compensation must still wait for a dropped ask.
        let is_ask = step.kind == StepKind::Ask;
        let is_stoppable = match step.kind {
            StepKind::Ask => reason == StopReason::Dropped,
            StepKind::Send | StepKind::Look => false,
            StepKind::Job | StepKind::Workflow | StepKind::Sleep | StepKind::Signal => true,
        };
        if !is_new || !is_stoppable {
            return;
        }
        let is_in_flight = step.is_in_flight();
        let after = step.stop.map_or(self.place, |stop| stop.after);
        let stop = Stop { reason, after, at: self.journal.header.clock, is_given_up: false };
        self.journal.change(index, |step| step.stop = Some(stop));
        if is_ask {
            return;
        }
        if !is_in_flight {
            self.abandon(index, false);
        } else if earlier.is_none() {
            self.stopped.push(index);
        }
    }

    /// Ends a step without an answer.
    pub(super) fn abandon(&mut self, index: usize, may_have_run: bool) {
        let error = WorkflowError::of_kind(WorkflowErrorKind::Cancelled, "");
        self.complete(index, Err(WorkflowError { may_have_run, ..error }));
    }

    /// Called when the function is idle. Returns the waker of the step for which it must be polled
    /// again, or `None` if it must wait for a message.
    pub(super) fn advance(&mut self) -> Option<Waker> {
        if let Some(Offer { event: OfferedEvent::Signal(number), .. }) = self.offer.take()
            && is_broken(Rule::OnlyAwaitedTaken)
        {
            self.journal.remove_signal(number);
        }
        let waker = match self.phase {
            _ if self.is_over() => return None,
            Phase::Repeating(_) => self.repeat_next(),
            Phase::Migrating { .. } => self.reveal_next(),
            Phase::Live => None,
        };
        if waker.is_some() || self.is_over() {
            return waker;
        }
        self.phase = Phase::Live;
        self.offer_next()
    }

    /// The function has returned or restarts, as `verb` says.
    pub(super) fn end(&mut self, verb: &str) {
        if self.next_input.is_some() {
            for index in Vec::from_iter(self.held.keys().copied()) {
                self.release(index, ReleaseKind::Dropped);
            }
        }
        if !self.journal.header.generation.is_ending {
            self.note_difference(|| verb.to_owned());
        }
        self.check_reproduction();
        self.phase = Phase::Live;
    }
}
