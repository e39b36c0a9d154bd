//! A model of the runtime around runs: their outboxes, timers and jobs, in any order of delivery.

use super::{
    RunState, RunStatus,
    programs::{Effect, TOOK},
};
use crate::{
    entity::{
        EntityType, decode, encode_job_value,
        supervision::IS_SUPERVISED,
        testing::Tables,
        workflow::journal::{SIGNALS, STEPS},
    },
    harness::Rng,
};
use bytes::Bytes;
use simpledynamo_data::{
    entity::{
        BodyForm, DeliveryKind, Handled, Handling, HandlingError, LOG, OutgoingMessage,
        RefusalCause, Room, SpanId, Waiter, handler_name,
        jobs::{self, JobEnd, JobRequest},
        names,
    },
    types::tables::LoadedRows,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A small record makes steps wait.
const RECORD_BYTES: [usize; 2] = [24 << 10, 1 << 20];

#[derive(Clone, Default)]
pub(super) struct Stored {
    state: Option<Bytes>,
    tables: Tables,
    outbox: Vec<OutgoingMessage>,
    timer: Option<(u64, Bytes)>,
}

impl Stored {
    pub(super) fn run(&self) -> RunState {
        self.state.as_ref().map(|state| decode(state).unwrap()).unwrap_or_default()
    }

    pub(super) fn waiting_signals(&self) -> Vec<u64> {
        self.tables.rows(SIGNALS).into_values().map(|it| it.json.parse().unwrap()).collect()
    }
}

struct OpenJob {
    run: String,
    effect: Effect,
    is_cancelled: bool,
}

pub(super) struct World {
    pub(super) rng: Rng,
    /// The entity type of the runs, which a deploy replaces.
    pub(super) program: EntityType,
    /// Whether a cached execution must have the same effects as a replay.
    pub(super) is_deterministic: bool,
    pub(super) runs: BTreeMap<String, Stored>,
    /// The id of each step's job, or nothing for a message.
    effects: BTreeMap<u64, String>,
    jobs: BTreeMap<String, OpenJob>,
    pub(super) taken_signals: Vec<u64>,
    /// The kinds of events that have happened.
    pub(super) seen: BTreeSet<&'static str>,
    record_bytes: usize,
    now: u64,
}

impl World {
    pub(super) fn new(mut rng: Rng, program: EntityType) -> World {
        World {
            record_bytes: *rng.pick(&RECORD_BYTES).unwrap(),
            rng,
            program,
            is_deterministic: true,
            runs: BTreeMap::new(),
            effects: BTreeMap::new(),
            jobs: BTreeMap::new(),
            taken_signals: Vec::new(),
            seen: BTreeSet::new(),
            now: 1_000_000,
        }
    }

    /// Calls a handler until it has its rows. `handling` has no state and no rows.
    fn execute(stored: &Stored, handling: Handling<'_>) -> Result<Handled, HandlingError> {
        let directory = Arc::new(stored.tables.0.directory());
        let mut rows = Arc::new(LoadedRows { directory, ..LoadedRows::default() });
        loop {
            let state = stored.state.as_ref().map(|state| (1, state));
            match (handling.message.handle)(&Handling { state, rows: Some(&rows), ..handling }) {
                Err(HandlingError::NeedsRows(queries)) => {
                    let answers =
                        queries.into_iter().map(|it| (it.clone(), stored.tables.0.answer(&it)));
                    Arc::make_mut(&mut rows).answers.extend(answers);
                }
                result => return result,
            }
        }
    }

    /// Gives a run a message. Returns the reply, or why it was refused.
    pub(super) fn handle(
        &mut self,
        run: &str,
        name: &[u8],
        body: &[u8],
    ) -> Result<Vec<u8>, RefusalCause> {
        let mut stored = self.runs.get(run).cloned().unwrap_or_default();
        let used: usize = stored.outbox.iter().map(|it| it.body.len() + Room::ENTRY_BYTES).sum();
        let empty = Room::of_empty(self.record_bytes);
        // Other messages fill the outbox at times.
        let is_full = self.rng.chance(100);
        let room = Room {
            bytes: if is_full { 0 } else { empty.bytes.saturating_sub(used) },
            outbox: stored.outbox.len() + usize::from(is_full),
            ..empty
        };
        let handling = Handling {
            name: names(run.as_bytes()).unwrap().1,
            // The clocks of the nodes differ.
            now: self.now - self.rng.below(20),
            state: None,
            body,
            form: BodyForm::Binary,
            message: self.program.message(name).unwrap(),
            waiter: Waiter::Unlimited,
            is_suspect: false,
            tries_left: None,
            span: SpanId(self.rng.any() | 1),
            rows: None,
            room,
            failure: None,
            is_dry_run_incomplete: false,
        };
        IS_SUPERVISED.set(true);
        if self.rng.chance(50) {
            // A discarded execution leaves its future in the cache.
            drop(World::execute(&stored, Handling { now: handling.now + 30, ..handling }));
        }
        IS_SUPERVISED.set(self.rng.chance(900));
        let result = World::execute(&stored, handling);
        IS_SUPERVISED.set(false);
        let handled = match result {
            Ok(handled) => handled,
            Err(HandlingError::Refused(refusal)) if refusal.is_fault_of_program() => {
                panic!("{refusal:?}")
            }
            Err(HandlingError::Refused(refusal)) => return Err(refusal.cause),
            Err(other) => panic!("{other:?}"),
        };
        if self.is_deterministic {
            let replayed = World::execute(&stored, handling).unwrap();
            // The order in which a combinator drops its futures depends on its earlier polls.
            let effects = |handled: &Handled| {
                let mut tables = stored.tables.clone();
                tables.0.apply(&handled.rows);
                let steps = tables.rows(STEPS).into_values().map(|step| {
                    let result = step.end.map(|end| end.result);
                    let progress = (step.is_unsent, step.stop, step.release, step.taken);
                    format!("{} {:?} {result:?} {progress:?}", step.name, step.deadline)
                });
                let messages = handled.outbox.iter().map(|message| format!("{message:?}"));
                let timers = handled.timers.iter().map(|timer| timer.at);
                (Vec::from_iter(steps), BTreeSet::from_iter(messages), Vec::from_iter(timers))
            };
            assert_eq!(effects(&handled), effects(&replayed));
            assert!(handled.state == replayed.state, "the cache changes the state");
        }
        stored.state = handled.state.map(Bytes::from);
        stored.tables.0.apply(&handled.rows);
        if !handled.cancelled_timers.is_empty() {
            stored.timer = handled.timers.first().map(|timer| (timer.at, timer.body.clone()));
        }
        if handled.ends {
            stored = Stored { outbox: stored.outbox, ..Stored::default() };
        }
        for message in handled.outbox {
            self.note(run, &message);
            let has_receiver = message.to != LOG && !jobs::is_job(&message.to);
            stored.outbox.extend(has_receiver.then_some(message));
        }
        if stored.run().status() == RunStatus::Stuck {
            self.seen.insert("a stuck run");
        }
        self.runs.insert(run.to_owned(), stored);
        Ok(handled.reply)
    }

    /// Checks a message at its commit. A job may start at once.
    fn note(&mut self, run: &str, message: &OutgoingMessage) {
        let key = String::from_utf8_lossy(&message.to).into_owned();
        match JobRequest::of(message) {
            Some(JobRequest::Cancel) => {
                self.seen.insert("a cancelled job");
                self.jobs.get_mut(&key).unwrap().is_cancelled = true;
            }
            Some(JobRequest::Start { .. }) => {
                let effect: Effect = decode(&message.body).unwrap();
                let id = jobs::without_retry(&key).to_owned();
                let earlier = self.effects.insert(effect.step, id.clone());
                assert!(earlier.is_none_or(|it| it == id && id != key), "{effect:?} is repeated");
                let mut running = self.jobs.values().map(|job| &job.effect);
                let undone = running.find(|it| effect.undoes.contains(&it.step) && !it.is_detached);
                assert!(undone.is_none(), "{effect:?} overtakes {undone:?}");
                self.seen.insert(if effect.undoes.is_empty() { "a job" } else { "a compensation" });
                let job = OpenJob { run: run.to_owned(), effect, is_cancelled: false };
                assert!(self.jobs.insert(key, job).is_none());
            }
            None if message.message == "Effect" => {
                let effect: Effect = decode(&message.body).unwrap();
                let is_new =
                    effect.fails || self.effects.insert(effect.step, String::new()).is_none();
                assert!(is_new, "{effect:?} is repeated");
            }
            None if message.message == "Leave" => drop(self.seen.insert("a left child")),
            None => {
                let line =
                    std::str::from_utf8(&message.body).ok().and_then(|it| it.strip_prefix(TOOK));
                self.taken_signals.extend(line.map(|value| value.parse::<u64>().unwrap()));
            }
        }
    }

    fn deliver(&mut self, run: &str) {
        let outbox = &mut self.runs.get_mut(run).unwrap().outbox;
        let receiver = self.rng.pick(outbox).unwrap().to.clone();
        let message = outbox.remove(outbox.iter().position(|it| it.to == receiver).unwrap());
        let receiver = String::from_utf8_lossy(&receiver);
        if receiver.starts_with(self.program.name) {
            self.handle(&receiver, &message.message, &message.body).unwrap();
        } else if message.kind == DeliveryKind::Ask {
            let is_look = handler_name(&message.message) != message.message;
            let reply = match is_look || !decode::<Effect>(&message.body).unwrap().fails {
                true => Ok(encode_job_value(&self.rng.any()).unwrap()),
                false => Err("REFUSED ledger/a: its handler refuses: no"),
            };
            let tag = std::str::from_utf8(&message.answer["Replied".len() + 1..]).unwrap();
            self.handle(run, b"Replied", &postcard::to_vec(&("", tag, reply)).unwrap()).unwrap();
        }
    }

    fn end_job(&mut self, key: &str) {
        let OpenJob { run, effect, is_cancelled } = self.jobs.remove(key).unwrap();
        let is_retry = jobs::without_retry(key) != key;
        let (end, payload) = match () {
            () if is_cancelled && self.rng.chance(700) => (JobEnd::Cancelled, Vec::new()),
            () if effect.fails && !is_retry => (JobEnd::Exhausted, b"down".to_vec()),
            () => (JobEnd::Succeeded, encode_job_value(&self.rng.any()).unwrap()),
        };
        self.handle(&run, b"JobEnded", &jobs::answer_body(key.as_bytes(), end, &payload, 1))
            .unwrap();
    }

    /// Lets one thing happen. Returns false if only stuck runs have anything left to do.
    pub(super) fn advance(&mut self) -> bool {
        self.now += self.rng.below(60);
        let senders = self.runs.iter().filter(|(_, it)| !it.outbox.is_empty());
        let senders = Vec::from_iter(senders.map(|(run, _)| run.clone()));
        let timers = self.runs.iter().filter(|(_, it)| it.run().status() != RunStatus::Stuck);
        let timers = timers.filter_map(|(run, it)| Some((it.timer.clone()?, run.clone())));
        let timer = timers.min();
        let is_idle = senders.is_empty() && self.jobs.is_empty();
        if let Some(((at, body), run)) = timer
            && (is_idle || (at <= self.now && self.rng.chance(500)))
        {
            self.now = self.now.max(at + 20);
            self.runs.get_mut(&run).unwrap().timer = None;
            self.handle(&run, b"Resume", &body).unwrap();
            return true;
        }
        if is_idle {
            return false;
        }
        let choice = self.rng.below((senders.len() + self.jobs.len()) as u64) as usize;
        match senders.get(choice) {
            Some(sender) => self.deliver(sender),
            None => self.end_job(&self.jobs.keys().nth(choice - senders.len()).unwrap().clone()),
        }
        true
    }
}
