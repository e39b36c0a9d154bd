//! The start of a step: it claims its row in the journal, or gets a new one.

use super::{
    dispatch::Launch,
    events::RESTART_CURE,
    input::Input,
    journal::{JOURNAL_BYTES_MAX, STEP_NAME_BYTES_MAX, STEPS_MAX},
    matching::{Claim, Claimant},
    replay::{HeldStep, Phase, Replay, TimeLimit},
    reproduction::other_kind,
    step_record::{Matching, StepKind, StepRecord},
};
use crate::{
    broken::{Rule, is_broken},
    entity::{JobId, Unwritable},
};
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

pub(super) struct StepRequest<'a> {
    pub(super) name: &'a str,
    pub(super) kind: StepKind,
    /// The name of the job or the signal, or the key of the entity or the other run.
    pub(super) target: &'a str,
    /// The name of the message to an entity.
    pub(super) message: &'static str,
    pub(super) input: &'a Input<'a>,
    /// Encodes the input for the receiver.
    pub(super) body: &'a dyn Fn() -> Result<Bytes, Unwritable>,
    pub(super) time_limit: Option<TimeLimit>,
    pub(super) is_shielded: bool,
}

impl Replay {
    /// Returns the index of the step's row. `None` if the replay is over.
    pub(super) fn begin(&mut self, request: &StepRequest<'_>) -> Option<usize> {
        let StepRequest { name, kind, time_limit, is_shielded, .. } = *request;
        let index = self.find_or_add(request).map_err(|cause| self.fail(cause)).ok()?;
        if self.step(index)?.is_unsent && self.launches.has_room_for(index) {
            let body = (request.body)().map_err(|why| self.fail(unencodable(name, why))).ok()?;
            self.launches.insert(index, Launch { message: request.message, body, is_shielded });
        }
        if kind != StepKind::Send {
            self.held.insert(index, HeldStep { time_limit, is_shielded, ..HeldStep::default() });
            self.events.touch(index);
        }
        Some(index)
    }

    fn find_or_add(&mut self, request: &StepRequest<'_>) -> Result<usize, String> {
        let StepRequest { name, input, .. } = *request;
        let is_alone = self.held.is_empty();
        let claimant = Claimant { name, input, after: self.place, cause: self.cause, is_alone };
        match self.unclaimed.claim(&self.journal.steps, &claimant) {
            Claim::Same(index) => self.adopt(index, request, false).map(|()| index),
            Claim::Changed(index) => self.adopt(index, request, true).map(|()| index),
            Claim::New => self.add(request),
            Claim::Ambiguous => Err(format!(
                "the step {name:?} has another input and follows another step than in the journal, \
                 so the stored one may be that of a concurrent branch: keep the earlier steps for \
                 runs with an older `cx.first_version`"
            )),
            Claim::Displaced => Err(format!(
                "the step {name:?} finds its stored result taken by an earlier step of that name: \
                 keep the earlier order for runs with an older `cx.first_version`"
            )),
        }
    }

    /// Makes a loose row that of this step, so that later replays match it strictly.
    fn adopt(
        &mut self,
        index: usize,
        request: &StepRequest<'_>,
        is_changed: bool,
    ) -> Result<(), String> {
        let StepRequest { name, kind, input, .. } = *request;
        let Some(stored) = self.step(index) else { return Ok(()) };
        if stored.kind != kind {
            return Err(other_kind(name, kind, stored.kind));
        }
        if stored.matching == Matching::Strict && !is_changed {
            return Ok(());
        }
        let is_legacy = self.journal.header.generation.is_legacy();
        let digest = input.digest(is_legacy).map_err(|why| unencodable(name, why))?;
        let is_retargeted = is_changed && (stored.is_unsent || kind.is_wait());
        let target = is_retargeted.then(|| self.target_of(index, request));
        let is_repeating = matches!(self.phase, Phase::Repeating(_));
        let after = self.place;
        self.journal.change(index, |step| {
            let former = std::mem::replace(&mut step.input, digest);
            if is_changed {
                step.former_input.get_or_insert(former);
            }
            if let Some(target) = target {
                step.target = target;
            }
            if !is_repeating {
                step.after = after;
                step.release = None;
                step.taken = None;
            }
            step.matching = Matching::Strict;
        });
        Ok(())
    }

    fn add(&mut self, request: &StepRequest<'_>) -> Result<usize, String> {
        let StepRequest { name, kind, input, .. } = *request;
        self.check_new(request).map_err(|why| format!("the step {name:.80?} {why}"))?;
        self.note_new_step(name, kind);
        let is_legacy = self.journal.header.generation.is_legacy();
        // Release 0.7.0 counts a sleep from the replay, and its `cx.now()` may be much earlier.
        let counts_from_now =
            kind == StepKind::Sleep && !matches!(self.phase, Phase::Migrating { .. });
        let step = StepRecord {
            name: name.to_owned(),
            kind,
            target: self.target_of(self.journal.steps.len(), request),
            input: input.digest(is_legacy).map_err(|why| unencodable(name, why))?,
            former_input: None,
            after: self.place,
            matching: Matching::Strict,
            began: if counts_from_now { self.now } else { self.journal.header.clock },
            deadline: None,
            is_unsent: !kind.is_wait(),
            has_run_before: false,
            meets_cancellation: false,
            stop: None,
            release: None,
            end: None,
            taken: None,
        };
        Ok(self.journal.push(step))
    }

    /// The error continues a sentence whose subject is the step.
    fn check_new(&self, request: &StepRequest<'_>) -> Result<(), String> {
        let StepRequest { name, kind, target, input, .. } = *request;
        if name.is_empty() || name.len() > STEP_NAME_BYTES_MAX {
            return Err(format!("needs a name of 1 to {STEP_NAME_BYTES_MAX} bytes"));
        }
        if self.journal.steps.len() >= STEPS_MAX {
            return Err(format!("exceeds the limit of {STEPS_MAX} steps: {RESTART_CURE}"));
        }
        if self.journal.bytes() >= JOURNAL_BYTES_MAX {
            let mebibytes = JOURNAL_BYTES_MAX >> 20;
            return Err(format!("exceeds the journal's {mebibytes} MiB: {RESTART_CURE}"));
        }
        if kind == StepKind::Workflow && target == self.run {
            return Err("would wait for this run itself".to_owned());
        }
        if self.is_live() || kind.is_wait() || is_broken(Rule::JournalReproduced) {
            return Ok(());
        }
        let mut unclaimed = self.unclaimed.iter(&self.journal.steps).map(|(_, step)| step);
        match unclaimed.find(|step| step.name != name && input.matches(&step.input)) {
            Some(renamed) => Err(format!(
                "would repeat the effect of the step {:?} in the journal: keep that name for runs \
                 with an older `cx.first_version`",
                renamed.name
            )),
            None => Ok(()),
        }
    }

    /// A job's target is its id, which has three numbers after the run's key.
    fn target_of(&self, index: usize, request: &StepRequest<'_>) -> String {
        if request.kind != StepKind::Job {
            return request.target.to_owned();
        }
        let header = &self.journal.header;
        // The generation itself determines the run's random numbers.
        let generation = xxh3_64(&header.generation.id.to_le_bytes());
        let id = format_args!("{}-{}-{generation:x}-{index}", self.run, header.clock);
        JobId::new(request.target, id).0
    }
}

pub(super) fn unencodable(step: &str, Unwritable(why): Unwritable) -> String {
    format!("the step {step:.80?} cannot be encoded: {why}")
}
