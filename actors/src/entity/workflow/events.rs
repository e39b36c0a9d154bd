//! Events: the one order of a run's results, signals and deadlines, and its cancellation.
//!
//! The earliest event of an awaited step is *offered*. If the function polls that step, the result is
//! *taken*, and gets the next place. Otherwise the offer is withdrawn, and the event stays.

use super::{
    WorkflowError, WorkflowErrorKind,
    replay::{Mismatch, Phase, Replay, TimeLimit},
    step_record::{Arrival, StepKind, StepRecord, Stop, StopReason, Taken},
};
use crate::{
    broken::{Rule, is_broken},
    entity::encoding::DecodeError,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use simpledynamo_protocol::time::WallMillis;
use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    task::Waker,
};

/// One message takes at most this many new results, so that no backlog exceeds a handler's time.
const TAKES_PER_MESSAGE: usize = 256;
/// The same for the bytes of its log lines, which enter the outbox together.
const LINE_BYTES_PER_MESSAGE: usize = 64 << 10;

pub(super) const FOREIGN_FUTURE: &str = "the function awaits a future that is no step, such as a \
    timer, a channel or I/O of Tokio: use `cx.sleep`, `cx.signal` or `cx.job`";
pub(super) const RESTART_CURE: &str = "call `cx.restart` once `cx.should_restart()` is true";

/// A run's cancellation as its state has it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum CancellationState {
    #[default]
    None,
    /// It fails the open steps, or else the next ones.
    Requested,
    /// The function has taken the error, and its later steps can compensate.
    Delivered,
    /// Like `Delivered`, with a further cancellation.
    Repeated,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cancellation {
    pub(super) is_requested: bool,
    /// Whether the function has yet to take the error of the first cancellation.
    pub(super) is_pending: bool,
    /// A further cancellation lasts until a wait fails. It spares other steps, which may compensate.
    pub(super) is_repeated: bool,
}

impl Cancellation {
    pub(super) fn of(state: CancellationState, is_cancelled_again: bool) -> Cancellation {
        Cancellation {
            is_requested: state != CancellationState::None,
            is_pending: state == CancellationState::Requested,
            is_repeated: state == CancellationState::Repeated || is_cancelled_again,
        }
    }

    /// The inverse of [`Cancellation::of`].
    pub(super) fn stored(self) -> (CancellationState, bool) {
        match self {
            Cancellation { is_pending: true, .. } => {
                (CancellationState::Requested, self.is_repeated)
            }
            Cancellation { is_repeated: true, .. } => (CancellationState::Repeated, false),
            Cancellation { is_requested: true, .. } => (CancellationState::Delivered, false),
            _ => (CancellationState::None, false),
        }
    }

    /// A step that outlives the cancellation renews it, or only another branch would have its error.
    fn note_taken(&mut self, step: &StepRecord) {
        if step.is_stopped_as(StopReason::Cancelled) && step.error().is_some() {
            self.is_pending = false;
            self.is_repeated &= !step.kind.is_wait();
        } else if step.meets_cancellation {
            self.is_pending = true;
        }
    }

    pub(super) fn request(&mut self) {
        self.is_repeated = self.is_requested;
        self.is_pending |= !self.is_requested;
        self.is_requested = true;
    }
}

#[derive(Clone, Copy)]
pub(super) struct Offer {
    pub(super) index: usize,
    pub(super) event: OfferedEvent,
}

#[derive(Clone, Copy)]
pub(super) enum OfferedEvent {
    /// The result in the step's row.
    Result,
    Deadline,
    /// The waiting signal with this number.
    Signal(u64),
}

/// The events of the awaited steps. An entry may be outdated, and is checked when it is first.
#[derive(Default)]
pub(super) struct EventQueue {
    /// The steps whose results, deadlines or wakers have changed since the last offer.
    touched: BTreeSet<usize>,
    /// The results, and the deadlines of waits.
    due: BTreeSet<(Arrival, usize)>,
    /// The waits for each signal.
    waits: BTreeMap<String, BTreeSet<usize>>,
    /// The results of steps that release 0.7.0 has dropped, and that the function still holds.
    dropped: BTreeSet<(Arrival, usize)>,
    message: MessageProgress,
}

/// What has happened while the current message is handled.
#[derive(Default)]
struct MessageProgress {
    takes: usize,
    has_checked_time_limits: bool,
    unreadable_signals: BTreeSet<u64>,
    /// The signal that the message has brought, and whether any other program has had its chance.
    new_signal: Option<u64>,
    is_last_program: bool,
    /// The step that was woken to see whether the function still awaits it.
    probed: Option<usize>,
    is_paused: bool,
}

impl EventQueue {
    pub(super) fn touch(&mut self, index: usize) {
        self.touched.insert(index);
    }

    pub(super) fn begin_message(&mut self, new_signal: Option<u64>, is_last_program: bool) {
        self.message =
            MessageProgress { new_signal, is_last_program, ..MessageProgress::default() };
    }
}

/// An offered result, before the step's type has decoded it.
pub(super) struct OfferedResult {
    pub(super) offer: Offer,
    pub(super) result: Result<Bytes, WorkflowError>,
    /// The version of the workflow that has stored the result, or 0 for release 0.7.0.
    pub(super) version: u64,
}

impl Replay {
    /// Returns the result that a polled step can take. Without one, the function awaits the step.
    pub(super) fn poll(&mut self, index: usize, waker: &Waker) -> Option<OfferedResult> {
        let step = self.journal.steps.get(index)?;
        let is_ready = match (self.held.get(&index), &self.phase) {
            // Like a finished future of release 0.7.0, a taken step repeats its result.
            (None, _) => true,
            (Some(_), Phase::Repeating(reproduction)) => {
                reproduction.next() == Some(index) && step.taken.is_some_and(|it| it.is_immediate)
            }
            (Some(held), Phase::Migrating { .. }) => held.is_revealed,
            (Some(_), Phase::Live) => false,
        };
        let ready = is_ready.then_some(Offer { index, event: OfferedEvent::Result });
        let Some(offer) = self.offer.filter(|offer| offer.index == index).or(ready) else {
            if self.held.get_mut(&index)?.waker.replace(waker.clone()).is_none() {
                self.events.touch(index);
            }
            return None;
        };
        let (result, version) = match offer.event {
            OfferedEvent::Result => {
                step.end.as_ref().map(|end| (end.result.clone(), end.version))?
            }
            OfferedEvent::Deadline if step.kind == StepKind::Sleep => (Ok(Bytes::new()), 0),
            OfferedEvent::Deadline => {
                let error = WorkflowError::of_kind(WorkflowErrorKind::TimedOut, "");
                (Err(WorkflowError { step: step.name.clone(), ..error }), 0)
            }
            OfferedEvent::Signal(number) => {
                let signal = self.journal.signals.get(&number)?;
                (Ok(signal.json.clone().into()), signal.version)
            }
        };
        Some(OfferedResult { offer, result, version })
    }

    /// The function gets the offered result. Returns false if the journal has no room for it.
    pub(super) fn take(&mut self, OfferedResult { offer, result, version }: OfferedResult) -> bool {
        let Offer { index, event } = offer;
        let is_immediate = self.offer.take_if(|it| it.index == index).is_none();
        if self.held.remove(&index).is_none() {
            return true;
        }
        if let OfferedEvent::Signal(number) = event {
            if result.as_ref().map_or(0, Bytes::len) > self.journal.result_room() {
                self.fail(format!("the journal has no room for a signal: {RESTART_CURE}"));
                return false;
            }
            self.remove_signal(number);
        }
        self.journal.complete(index, result, version);
        let Some(step) = self.journal.steps.get(index) else { return true };
        if let Phase::Repeating(reproduction) = &mut self.phase {
            debug_assert!(step.taken.is_some());
            reproduction.note_taken(index);
            self.now = self.now.max(step.taken.map_or(0, |taken| taken.at));
            self.place = self.place.max(step.taken.map_or(0, |taken| taken.place));
            self.cause = index as u64 + 1;
            return true;
        }
        if self.is_live() {
            self.cancellation.note_taken(step);
        }
        if matches!(self.phase, Phase::Live) {
            self.now = self.now.max(self.journal.header.clock);
            self.cause = index as u64 + 1;
            self.events.message.takes += 1;
        }
        self.last_place += 1;
        self.place = self.last_place;
        let taken = Taken { place: self.place, at: self.now, is_immediate };
        self.journal.change(index, |step| step.taken = Some(taken));
        true
    }

    /// Also removes the earlier signals of that name, which no wait could read.
    fn remove_signal(&mut self, number: u64) {
        let signals = &self.journal.signals;
        let name = signals.get(&number).map(|signal| &signal.name);
        let same = signals.range(..=number).filter(|(_, signal)| Some(&signal.name) == name);
        for number in Vec::from_iter(same.map(|(number, _)| *number)) {
            self.journal.remove_signal(number);
        }
    }

    /// The step's type cannot decode the offered result.
    pub(super) fn reject(&mut self, offer: Offer, error: &DecodeError, waker: &Waker) {
        self.offer = None;
        let Some(step) = self.journal.steps.get(offer.index) else { return };
        let OfferedEvent::Signal(number) = offer.event else {
            let what = format!("the result of the step {:?}", step.name);
            return self.fail(Mismatch::unreadable(&what, error));
        };
        let mismatch = Mismatch::unreadable(&format!("the signal {:?}", step.target), error);
        let is_skipped = self.journal.signals.get(&number).is_some_and(|it| it.is_skipped);
        let message = &mut self.events.message;
        let may_pass_on = mismatch.lacked.is_some() && !is_skipped && !message.is_last_program;
        if may_pass_on || message.new_signal == Some(number) {
            return self.fail(Mismatch { signal: Some(number), ..mismatch });
        }
        message.unreadable_signals.insert(number);
        if !is_skipped {
            self.lines.push(format!("{}; the wait skips it", mismatch.cause));
            self.journal.skip_signal(number);
        }
        self.poll(offer.index, waker);
    }

    /// Offers the earliest event of an awaited step, after any cancellation and time-outs.
    pub(super) fn offer_next(&mut self) -> Option<Waker> {
        self.stop_cancelled();
        self.stop_overdue();
        self.enqueue_touched();
        let due = self.first_due();
        let signal = match due {
            Some(_) if is_broken(Rule::EventsOrdered) => None,
            _ => self.first_signal(),
        };
        let earliest = due.into_iter().chain(signal).min_by_key(|(arrival, _)| *arrival);
        let Some(offer) = earliest.map(|(_, offer)| offer).or_else(|| self.first_dropped()) else {
            return self.probe();
        };
        let line_bytes: usize = self.lines.iter().map(String::len).sum();
        if self.events.message.takes >= TAKES_PER_MESSAGE || line_bytes >= LINE_BYTES_PER_MESSAGE {
            self.events.message.is_paused = true;
            return None;
        }
        self.offer = Some(offer);
        self.held.get_mut(&offer.index)?.waker.take()
    }

    /// Wakes one awaited step after another, until the function polls one again. A waker alone may
    /// be that of a kept step, and the run would then have nothing to wait for.
    fn probe(&mut self) -> Option<Waker> {
        if self.events.message.probed.is_some_and(|index| self.is_awaited(index)) {
            return None;
        }
        let awaited = self.held.iter_mut().find_map(|(at, held)| Some((*at, held.waker.take()?)));
        let Some((index, waker)) = awaited else {
            self.fail(FOREIGN_FUTURE.to_owned());
            return None;
        };
        self.events.message.probed = Some(index);
        Some(waker)
    }

    fn is_awaited(&self, index: usize) -> bool {
        self.held.get(&index).is_some_and(|held| held.waker.is_some())
    }

    fn stop_cancelled(&mut self) {
        let Cancellation { is_pending, is_repeated, .. } = self.cancellation;
        if !is_pending && !is_repeated {
            return;
        }
        let exposed = self
            .held_steps()
            .filter(|(_, held, step)| !held.is_shielded && (is_pending || step.kind.is_wait()));
        for index in Vec::from_iter(exposed.map(|(index, ..)| index)) {
            if is_pending && self.step(index).is_some_and(|step| !step.meets_cancellation) {
                self.journal.change(index, |step| step.meets_cancellation = true);
            }
            self.stop(index, StopReason::Cancelled);
        }
    }

    /// Checks the time limits of all steps, once for each message.
    pub(super) fn stop_overdue(&mut self) {
        if std::mem::replace(&mut self.events.message.has_checked_time_limits, true) {
            return;
        }
        let clock = self.journal.header.clock;
        let overdue = self.held_steps().filter(|(_, held, step)| {
            held.time_limit.is_some() && step.deadline.is_some_and(|at| at <= clock)
        });
        let overdue = Vec::from_iter(overdue.map(|(index, ..)| index));
        self.events.touched.extend(overdue);
        let steps = self.journal.steps.iter().enumerate();
        let silent = steps.filter(|(_, step)| step.given_up_at().is_some_and(|at| at <= clock));
        for index in Vec::from_iter(silent.map(|(index, _)| index)) {
            self.abandon(index, true);
            self.journal.change(index, |step| {
                step.stop = step.stop.map(|stop| Stop { is_given_up: true, ..stop });
            });
        }
    }

    /// Stores the deadline of a held step, unless it has one, and returns it. The time of a shielded
    /// step starts when it is sent, so that it does not pass while the step waits for others.
    pub(super) fn fix_deadline(&mut self, index: usize) -> Option<WallMillis> {
        let held = self.held.get(&index)?;
        let step = self.journal.steps.get(index).filter(|step| step.end.is_none())?;
        let deadline = match (held.time_limit?, step.deadline) {
            (_, Some(stored)) => return Some(stored),
            _ if held.is_shielded && step.is_unsent => return None,
            (TimeLimit::After(span), None) => step.began.saturating_add(span),
            (TimeLimit::At(time), None) => time,
        };
        self.journal.change(index, |step| step.deadline = Some(deadline));
        Some(deadline)
    }

    fn enqueue_touched(&mut self) {
        for index in take(&mut self.events.touched) {
            let is_overdue =
                self.fix_deadline(index).is_some_and(|at| at <= self.journal.header.clock);
            if is_overdue && self.step(index).is_some_and(|step| !step.kind.is_wait()) {
                self.stop(index, StopReason::TimedOut);
            }
            let Some(step) = self.journal.steps.get(index) else { continue };
            if step.kind == StepKind::Signal && step.end.is_none() && self.is_awaited(index) {
                self.events.waits.entry(step.target.clone()).or_default().insert(index);
            }
            let Some((arrival, _)) = self.event_of(index) else { continue };
            match step.is_stopped_as(StopReason::Dropped) {
                true => self.events.dropped.insert((arrival, index)),
                false => self.events.due.insert((arrival, index)),
            };
        }
    }

    /// The result of an awaited step, or else the deadline of such a wait.
    fn event_of(&self, index: usize) -> Option<(Arrival, Offer)> {
        let held = self.held.get(&index).filter(|held| held.waker.is_some())?;
        let step = self.step(index)?;
        let (arrival, event) = match (&step.end, step.deadline) {
            (Some(end), _) => (end.arrival, OfferedEvent::Result),
            (None, Some(at)) if step.kind.is_wait() && held.time_limit.is_some() => {
                (Arrival::of_deadline(at), OfferedEvent::Deadline)
            }
            (None, _) => return None,
        };
        Some((arrival, Offer { index, event }))
    }

    fn first_due(&mut self) -> Option<(Arrival, Offer)> {
        loop {
            let (arrival, index) = *self.events.due.first()?;
            match self.event_of(index).filter(|(current, _)| *current == arrival) {
                Some((_, Offer { event: OfferedEvent::Deadline, .. }))
                    if arrival.at > self.journal.header.clock =>
                {
                    return None;
                }
                Some(event) => return Some(event),
                None => self.events.due.pop_first(),
            };
        }
    }

    /// The earliest readable signal that has a wait, for the first such wait.
    fn first_signal(&mut self) -> Option<(Arrival, Offer)> {
        let mut waits = take(&mut self.events.waits);
        let is_open = |index: usize| self.step(index).is_some_and(|step| step.end.is_none());
        waits.retain(|_, steps| {
            while steps.first().is_some_and(|it| !self.is_awaited(*it) || !is_open(*it)) {
                steps.pop_first();
            }
            !steps.is_empty()
        });
        self.events.waits = waits;
        if self.events.waits.is_empty() {
            return None;
        }
        let unreadable = &self.events.message.unreadable_signals;
        let mut signals = self.journal.signals.iter().filter(|it| !unreadable.contains(it.0));
        signals.find_map(|(&number, signal)| {
            let index = *self.events.waits.get(&signal.name)?.first()?;
            let offer = Offer { index, event: OfferedEvent::Signal(number) };
            Some((Arrival { at: signal.at, number }, offer))
        })
    }

    /// The loser of a race in release 0.7.0 must not win it while the winner's branch waits for an
    /// added step. Its result counts only if the function has nothing else to wait for.
    pub(super) fn may_offer(&self, step: &StepRecord) -> bool {
        let is_dropped = |step: &StepRecord| step.is_stopped_as(StopReason::Dropped);
        !is_dropped(step)
            || self.held_steps().all(|(_, held, step)| held.waker.is_none() || is_dropped(step))
    }

    fn first_dropped(&self) -> Option<Offer> {
        let (_, offer) = self.events.dropped.iter().find_map(|(_, index)| self.event_of(*index))?;
        self.may_offer(self.step(offer.index)?).then_some(offer)
    }

    /// When the run must be replayed although no message arrives.
    pub(super) fn next_deadline(&self) -> Option<WallMillis> {
        if self.events.message.is_paused {
            return Some(0);
        }
        let deadlines = self.held_steps().filter_map(|(_, held, step)| {
            let is_open = step.end.is_none() && step.stop.is_none() && held.time_limit.is_some();
            step.deadline.filter(|_| is_open && (held.waker.is_some() || !step.kind.is_wait()))
        });
        deadlines.chain(self.journal.steps.iter().filter_map(StepRecord::given_up_at)).min()
    }
}
