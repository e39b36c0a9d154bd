//! The journal: the stored steps of a run, its waiting signals, and their limits.

use super::{
    WorkflowError, WorkflowErrorKind,
    header::Header,
    legacy,
    step_record::{Arrival, StepEnd, StepRecord, StopReason},
};
use crate::entity::{Cx, Entity, Loaded, Rows, Table, encoding};
use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use simpledynamo_protocol::time::WallMillis;
use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{Hash, Hasher},
    mem::take,
};
use xxhash_rust::xxh3::Xxh3Default;

/// The steps by their numbers, which count from 1 in the order of their starts. Each write of
/// a short run replicates them all, so they are stored without field names.
pub(super) const STEPS: Table<u64, StepRecord> =
    Table::with_fixed_layout("steps").version(2, legacy::step);
/// The signals that no step has taken yet, by the numbers of their arrivals.
pub(super) const SIGNALS: Table<u64, WaitingSignal> =
    Table::with_fixed_layout("signals").version(2, legacy::signal);

/// A replay of all steps must end within a handler's second.
pub(super) const STEPS_MAX: usize = 2_500;
pub(super) const STEP_NAME_BYTES_MAX: usize = 256;
/// A handler reads at most 16 MiB of rows, which must also hold the signals and later errors.
pub(super) const JOURNAL_BYTES_MAX: usize = 10 << 20;
const RESULTS_BYTES_MAX: usize = 8 << 20;
/// A result must fit into a row.
const RESULT_BYTES_MAX: usize = 512 << 10;
/// The limit of an input, an output or a signal.
pub(super) const JSON_BYTES_MAX: usize = 256 << 10;
pub(super) const SIGNALS_MAX: usize = 1_000;
/// A dropped wait can return a signal to a full queue.
const SIGNALS_READ_MAX: usize = SIGNALS_MAX + STEPS_MAX;
pub(super) const SIGNALS_BYTES_MAX: usize = 2 << 20;

#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub(super) struct WaitingSignal {
    pub(super) name: String,
    pub(super) json: String,
    pub(super) at: WallMillis,
    /// The version of the workflow that has stored the signal, or 0 for release 0.7.0.
    pub(super) version: u64,
    /// Whether a wait has found that it cannot read the signal, and has logged that.
    pub(super) is_skipped: bool,
}

/// The rows of a run, and the changes that a message makes to them.
#[derive(Default)]
pub(super) struct Journal {
    pub(super) header: Header,
    pub(super) steps: Vec<StepRecord>,
    pub(super) signals: BTreeMap<u64, WaitingSignal>,
    changed_steps: BTreeSet<usize>,
    changed_signals: BTreeSet<u64>,
    /// The size of all steps, and that of their results.
    bytes: usize,
    result_bytes: usize,
}

impl Journal {
    /// The header is read by the caller, which may then have no use for the other rows.
    pub(super) fn load<E: Entity>(header: Loaded<Header>, cx: &Cx<E>) -> Loaded<Journal> {
        Journal::read(header, &cx.table(STEPS), &cx.table(SIGNALS))
    }

    /// A function without type parameters is compiled with this library, and not with the program.
    fn read(
        header: Loaded<Header>,
        steps: &Rows<u64, StepRecord>,
        signals: &Rows<u64, WaitingSignal>,
    ) -> Loaded<Journal> {
        // All reads precede the first `?`, so that one further run of the handler has all rows.
        let steps = steps.range(.., STEPS_MAX);
        let signals = signals.range(.., SIGNALS_READ_MAX);
        let steps = Vec::from_iter(steps?.into_iter().map(|(_, step)| step));
        let signals = BTreeMap::from_iter(signals?);
        let mut header = header?;
        // Release 0.7.0 stores no header.
        for Arrival { at, number } in steps.iter().filter_map(|it| Some(it.end.as_ref()?.arrival)) {
            header.clock = header.clock.max(at);
            header.last_arrival = header.last_arrival.max(number);
        }
        let last_signal = signals.last_key_value().map_or(0, |(number, _)| *number);
        header.last_arrival = header.last_arrival.max(last_signal);
        Ok(Journal {
            header,
            bytes: steps.iter().map(StepRecord::bytes).sum(),
            result_bytes: steps.iter().map(StepRecord::result_bytes).sum(),
            steps,
            signals,
            ..Journal::default()
        })
    }

    pub(super) fn store<E: Entity>(&mut self, cx: &Cx<E>) {
        self.write(&cx.table(STEPS), &cx.table(SIGNALS));
        self.header.store(cx);
    }

    fn write(&mut self, steps: &Rows<u64, StepRecord>, signals: &Rows<u64, WaitingSignal>) {
        // Two executions of one message can differ, and either may be the one that commits.
        let mut token = Xxh3Default::new();
        (self.header.token, self.header.generation.id).hash(&mut token);
        for index in take(&mut self.changed_steps) {
            let Some(step) = self.steps.get(index) else { continue };
            (index, step).hash(&mut token);
            steps.put(index as u64 + 1, step.clone());
        }
        for number in take(&mut self.changed_signals) {
            let signal = self.signals.get(&number);
            (number, signal).hash(&mut token);
            match signal {
                Some(signal) => signals.put(number, signal.clone()),
                None => signals.remove(&number),
            }
        }
        self.header.token = token.finish();
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn signal_bytes(&self) -> usize {
        self.signals.values().map(|signal| signal.json.len()).sum()
    }

    /// The size of the largest result that still fits.
    pub(super) fn result_room(&self) -> usize {
        RESULT_BYTES_MAX.min(RESULTS_BYTES_MAX.saturating_sub(self.result_bytes))
    }

    pub(super) fn push(&mut self, step: StepRecord) -> usize {
        self.changed_steps.insert(self.steps.len());
        self.bytes += step.bytes();
        self.steps.push(step);
        self.steps.len() - 1
    }

    pub(super) fn change(&mut self, index: usize, change: impl FnOnce(&mut StepRecord)) {
        let Some(step) = self.steps.get_mut(index) else { return };
        self.changed_steps.insert(index);
        self.bytes -= step.bytes();
        self.result_bytes -= step.result_bytes();
        change(step);
        self.bytes += step.bytes();
        self.result_bytes += step.result_bytes();
    }

    fn next_arrival(&mut self) -> Arrival {
        self.header.last_arrival += 1;
        Arrival { at: self.header.clock, number: self.header.last_arrival }
    }

    /// Gives a step its result. Returns false if it has one already.
    pub(super) fn complete(
        &mut self,
        index: usize,
        mut result: Result<Bytes, WorkflowError>,
        version: u64,
    ) -> bool {
        let Some(step) = self.steps.get(index).filter(|it| it.end.is_none()) else { return false };
        let bytes = result.as_ref().map_or(0, Bytes::len);
        let room = self.result_room();
        if bytes > room {
            let why = format!("its result has {bytes} bytes, and the journal has room for {room}");
            result = Err(WorkflowError { may_have_run: true, ..WorkflowError::new(why) });
        }
        if let Err(error) = &mut result {
            error.step.clone_from(&step.name);
            error.may_have_run |= step.has_run_before;
            error.kind = match (step.stop.map(|stop| stop.reason), error.kind) {
                (Some(StopReason::TimedOut), WorkflowErrorKind::Cancelled) => {
                    WorkflowErrorKind::TimedOut
                }
                // The function would otherwise miss its cancellation.
                (Some(StopReason::Cancelled), _) => WorkflowErrorKind::Cancelled,
                (_, kind) => kind,
            };
        }
        let arrival = self.next_arrival();
        self.change(index, |step| {
            step.is_unsent = false;
            step.end = Some(StepEnd { arrival, result, version, tries: None });
        });
        true
    }

    /// Returns the signal's number.
    pub(super) fn add_signal(&mut self, name: String, json: String, version: u64) -> u64 {
        let Arrival { at, number } = self.next_arrival();
        self.changed_signals.insert(number);
        self.signals.insert(number, WaitingSignal { name, json, at, version, is_skipped: false });
        number
    }

    pub(super) fn skip_signal(&mut self, number: u64) {
        if let Some(signal) = self.signals.get_mut(&number) {
            signal.is_skipped = true;
            self.changed_signals.insert(number);
        }
    }

    pub(super) fn remove_signal(&mut self, number: u64) {
        self.signals.remove(&number);
        self.changed_signals.insert(number);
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

/// Whether a value may have fields that its type lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reading {
    Exact,
    /// An older version of the workflow has had the value, so this one has removed those fields.
    Lenient,
}

impl Reading {
    pub(super) fn of_version(writer: u64, reader: u64) -> Reading {
        if writer < reader { Reading::Lenient } else { Reading::Exact }
    }
}

pub(super) fn from_json<T: Serialize + DeserializeOwned>(
    json: &[u8],
    reading: Reading,
) -> Result<T, encoding::DecodeError> {
    match reading {
        Reading::Exact => encoding::read_json_exactly(json),
        Reading::Lenient => encoding::read_json(json),
    }
}
