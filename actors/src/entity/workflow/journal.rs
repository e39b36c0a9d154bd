//! The journal: the stored steps of a run, its waiting signals, and their limits.

use super::{WorkflowError, WorkflowErrorKind};
use crate::entity::{Cx, Entity, Loaded, Rows, Table, encoding};
use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use simpledynamo_protocol::time::WallMillis;

/// The steps by their numbers, which count from 1 in the order of their starts. Each write of
/// a short run replicates them all, so they are stored without field names.
pub(super) const STEPS: Table<u64, StepRecord> = Table::with_fixed_layout("steps");
/// The signals that no step has taken yet, in the order of their arrival.
pub(super) const SIGNALS: Table<u64, WaitingSignal> = Table::new("signals");

/// Each message replays all steps, and must do so within a handler's second.
pub(super) const STEPS_MAX: usize = 2_500;
/// An open job takes space in the entity's record.
pub(super) const OPEN_STEPS_MAX: usize = 1_000;
pub(super) const STEP_NAME_BYTES_MAX: usize = 256;
/// A handler reads at most 16 MiB of rows, which must also hold the signals and the errors.
pub(super) const RESULTS_BYTES_MAX: usize = 8 << 20;
/// A result must fit into a row.
pub(super) const RESULT_BYTES_MAX: usize = 512 << 10;
/// The part of the entity's record for the input, the open jobs and the messages of one replay.
pub(super) const RECORD_BYTES_MAX: usize = 768 << 10;
/// The limit of an input, an output or a signal.
pub(super) const JSON_BYTES_MAX: usize = 256 << 10;
pub(super) const SIGNALS_MAX: usize = 1_000;
pub(super) const SIGNALS_BYTES_MAX: usize = 2 << 20;

/// What a step does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "each is named like its method of `WorkflowCx`")]
pub enum StepKind {
    Job,
    Ask,
    Send,
    Sleep,
    Signal,
    Workflow,
}

impl StepKind {
    /// The name in messages for users.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            StepKind::Job => "job",
            StepKind::Ask => "ask",
            StepKind::Send => "send",
            StepKind::Sleep => "sleep",
            StepKind::Signal => "signal",
            StepKind::Workflow => "workflow",
        }
    }

    /// Whether the run ends the step itself, and awaits no answer.
    pub(super) fn is_wait(self) -> bool {
        matches!(self, StepKind::Sleep | StepKind::Signal)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StepRecord {
    pub(super) name: String,
    pub(super) kind: StepKind,
    /// The key of the job, the entity or the other run, or the name of the signal.
    pub(super) target: String,
    /// The number of the step whose result has led to this one, or 0.
    pub(super) cause: u64,
    /// A hash of the target and the input.
    pub(super) digest: u64,
    pub(super) began: WallMillis,
    pub(super) deadline: Option<WallMillis>,
    pub(super) stop: Option<StopReason>,
    pub(super) end: Option<StepEnd>,
}

impl StepRecord {
    pub(super) fn is_dropped(&self) -> bool {
        self.stop == Some(StopReason::Dropped)
    }
}

/// Why the function no longer waits for a step's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StopReason {
    Dropped,
    TimedOut,
    Cancelled,
    Detached,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StepEnd {
    /// The position among the run's results, from 1. A replay reveals them in this order.
    pub(super) order: u64,
    pub(super) at: WallMillis,
    /// JSON for a signal or a workflow, and otherwise the encoding of entities.
    pub(super) result: Result<Bytes, WorkflowError>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct WaitingSignal {
    pub(super) name: String,
    pub(super) json: String,
}

/// The rows of a run, and the changes that a message makes to them.
#[derive(Clone, Default)]
pub(super) struct Journal {
    pub(super) steps: Vec<StepRecord>,
    pub(super) signals: Vec<(u64, WaitingSignal)>,
    /// The indices of the changed steps, with repetitions.
    changed: Vec<usize>,
    taken_signals: Vec<u64>,
    last_order: u64,
    result_bytes: usize,
}

impl Journal {
    pub(super) fn load<E: Entity>(cx: &Cx<E>) -> Loaded<Journal> {
        Journal::read(&cx.table(STEPS), &cx.table(SIGNALS))
    }

    /// A function without type parameters is compiled with this library, and not with the program.
    fn read(steps: &Rows<u64, StepRecord>, signals: &Rows<u64, WaitingSignal>) -> Loaded<Journal> {
        // Both reads precede the first `?`, so that one further run of the handler has all rows.
        let steps = steps.range(.., STEPS_MAX);
        let signals = signals.range(.., SIGNALS_MAX);
        let steps = Vec::from_iter(steps?.into_iter().map(|(_, step)| step));
        let ends = || steps.iter().filter_map(|step| step.end.as_ref());
        Ok(Journal {
            last_order: ends().map(|end| end.order).max().unwrap_or(0),
            result_bytes: ends().map(|end| end.result.as_ref().map_or(0, Bytes::len)).sum(),
            steps,
            signals: signals?,
            ..Journal::default()
        })
    }

    pub(super) fn store<E: Entity>(&mut self, cx: &Cx<E>) {
        self.changed.sort_unstable();
        self.changed.dedup();
        for index in self.changed.drain(..) {
            let Some(step) = self.steps.get(index) else { continue };
            cx.table(STEPS).put(index as u64 + 1, step.clone());
        }
        self.taken_signals.drain(..).for_each(|number| cx.table(SIGNALS).remove(&number));
    }

    pub(super) fn push(&mut self, step: StepRecord) -> usize {
        self.changed.push(self.steps.len());
        self.steps.push(step);
        self.steps.len() - 1
    }

    pub(super) fn change(&mut self, index: usize, change: impl FnOnce(&mut StepRecord)) {
        self.changed.push(index);
        self.steps.get_mut(index).map(change);
    }

    pub(super) fn last_order(&self) -> u64 {
        self.last_order
    }

    /// Gives a step its result, unless it has one.
    pub(super) fn complete(
        &mut self,
        index: usize,
        at: WallMillis,
        mut result: Result<Bytes, WorkflowError>,
    ) {
        let Some(step) = self.steps.get_mut(index).filter(|it| it.end.is_none()) else { return };
        let bytes = result.as_ref().map_or(0, Bytes::len);
        let room = RESULT_BYTES_MAX.min(RESULTS_BYTES_MAX.saturating_sub(self.result_bytes));
        if bytes > room {
            let why = format!("its result has {bytes} bytes, and the journal has room for {room}");
            result = Err(WorkflowError { may_have_run: true, ..WorkflowError::new(why) });
        } else {
            self.result_bytes += bytes;
        }
        if let Err(error) = &mut result {
            error.step.clone_from(&step.name);
            error.kind = match (step.stop, error.kind) {
                (Some(StopReason::TimedOut), WorkflowErrorKind::Cancelled) => {
                    WorkflowErrorKind::TimedOut
                }
                // The function would otherwise miss its cancellation.
                (Some(StopReason::Cancelled), _) => WorkflowErrorKind::Cancelled,
                (_, kind) => kind,
            };
        }
        self.last_order += 1;
        step.end = Some(StepEnd { order: self.last_order, at, result });
        self.changed.push(index);
    }

    /// Removes the signals of this name up to `position`, and returns the last one's value.
    pub(super) fn take_signals(&mut self, name: &str, position: usize) -> String {
        let taken = self.signals.extract_if(..=position, |(_, signal)| signal.name == name);
        let (numbers, mut signals): (Vec<_>, Vec<_>) = taken.unzip();
        self.taken_signals.extend(numbers);
        signals.pop().map(|signal| signal.json).unwrap_or_default()
    }
}

/// Encodes an input, an output or a signal.
pub(super) fn to_json<T: Serialize + DeserializeOwned>(value: &T) -> Result<String, String> {
    let json = encoding::checked_json(value)?;
    if json.len() > JSON_BYTES_MAX {
        return Err(format!("its JSON has {} bytes, of at most {JSON_BYTES_MAX}", json.len()));
    }
    Ok(json)
}

pub(super) fn from_json<T: DeserializeOwned>(json: &[u8]) -> Result<T, String> {
    encoding::read_json(json).map_err(|why| why.text)
}
