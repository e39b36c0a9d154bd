//! The checks of one run: linearizability, invariants, panics, dead letters and registrations.

use super::{
    Entities, Failure,
    journals::check_journals,
    observations::{Observation, Observations},
};
use crate::api::user_code;
use simpledynamo_actors::flow::{Span, SpanOutcome};
use simpledynamo_data::entity::topics::is_topic;
use simpledynamo_data::entity::{
    BodyForm, DeadLetter, DeliveryKind, EntityTypes, FailureKind, HandlerInput, HandlerRefusal,
    Handling, HandlingError, Refusal, RefusalCause, Room, SpanId, Waiter, jobs, names,
};
use simpledynamo_protocol::{
    checker::{
        entities::{EntityFinding, SerialStep, serialize},
        entity_trace::{EntityTrace, VersionedState},
        history::{History, Outcome},
    },
    command::Reply,
    record::Key,
};
use std::{collections::BTreeSet, fmt::Display, rc::Rc};

type NamedCondition = (String, Rc<dyn Fn(&Entities) -> bool>);

/// A span keeps at least this many characters of an error.
const REPORTED_CHARS: usize = 120;
/// A report lists this many messages and jobs that have not ended.
const LEFTOVERS_MAX: usize = 10;

/// Whether `error` is the text of this refusal, which may have been cut.
fn reports(error: &str, refusal: &Refusal) -> bool {
    error.starts_with(&format!("{:.REPORTED_CHARS$}", refusal.to_string()))
}

#[derive(Clone, Default)]
pub(super) struct Checks {
    pub(super) invariants: Vec<NamedCondition>,
    pub(super) at_end: Vec<NamedCondition>,
    /// The end of the setup in microseconds, from which the invariants must hold.
    pub(super) since: u64,
    pub(super) job_names: Vec<String>,
    pub(super) allows_panics: bool,
    pub(super) allows_dead_letters: bool,
    /// The work that waited for a program at the end of the run.
    pub(super) awaited: Vec<String>,
    /// The messages and jobs that have not ended within the time limit.
    pub(super) leftovers: BTreeSet<String>,
}

/// Why a run has failed.
pub(super) struct RunFinding {
    /// Shrinking keeps a smaller run only if it fails with the same title.
    pub(super) title: String,
    pub(super) detail: String,
    /// The number of serial steps that lead to the failure, if not all do.
    pub(super) steps: Option<usize>,
    /// The time of the failure in microseconds, if it is known.
    pub(super) at: Option<u64>,
}

impl RunFinding {
    pub(super) fn new(title: impl Display, detail: impl Display) -> RunFinding {
        RunFinding { title: title.to_string(), detail: detail.to_string(), steps: None, at: None }
    }
}

/// The simulator's failure: a panic in a session, a job or a node, or a violation of the protocol.
impl From<Failure> for RunFinding {
    fn from(Failure { text }: Failure) -> RunFinding {
        let text = text.rsplit_once("\nreplay: ").map_or(&text[..], |(text, _)| text);
        let (title, detail) = text.split_once('\n').unwrap_or((text, ""));
        RunFinding::new(title, detail)
    }
}

impl From<EntityFinding> for RunFinding {
    fn from(finding: EntityFinding) -> RunFinding {
        match finding {
            EntityFinding::Wrong(_, text) => RunFinding::new("an entity is not linearizable", text),
            EntityFinding::Nondeterministic(_, text) => {
                RunFinding::new("a handler is not deterministic", text)
            }
            EntityFinding::Undecided(key) => {
                RunFinding::new("the linearizability checker has reached its limit", key)
            }
        }
    }
}

impl Checks {
    pub(super) fn check(
        &self,
        history: &History,
        spans: &[Span],
        dead_letters: &[DeadLetter],
        observations: Observations,
        deployed_types: Option<EntityTypes>,
        has_ended: bool,
    ) -> Result<(), RunFinding> {
        let trace = history.trace.clone().unwrap_or_default();
        self.check_registrations(history, &trace)?;
        let steps = serialize(history, &trace)?;
        let observations = observations.in_order(history, &steps);
        let entities = self.check_invariants(history, &steps, observations)?;
        if let Some(types) = deployed_types {
            check_readable(types, &trace, &entities)?;
            if !self.allows_dead_letters {
                check_journals(types, &trace)?;
            }
        }
        if !self.allows_panics {
            // A run on a stale state may panic and be discarded, so only reported panics count.
            let replies = history.operations.iter().filter_map(|it| match &it.outcome {
                Outcome::Reply(Reply::Error(why)) => Some(why),
                Outcome::Reply(_) | Outcome::NotApplied | Outcome::Unknown => None,
            });
            let refusals = trace.runs.iter().filter_map(|run| run.refusal.as_ref());
            let panics = Vec::from_iter(refusals.filter(|it| it.cause == RefusalCause::Panic));
            let reasons = replies.chain(spans.iter().map(|span| &span.reason));
            let mut failures =
                reasons.filter(|why| Refusal::parse(why).kind == FailureKind::HandlerFailed);
            if let Some(why) = failures.find(|why| panics.iter().any(|it| reports(why, &it.error)))
            {
                return Err(RunFinding::new("a handler has panicked", why));
            }
        }
        if let Some(letter) = dead_letters.first().filter(|_| !self.allows_dead_letters) {
            let names = [&letter.message, &letter.from, &letter.to].map(|it| Key::from(&it[..]));
            return Err(dead_letter(letter.kind, names, &letter.reason));
        }
        // A large hash of dead letters is paged, and then only the spans show them.
        let mut dead = spans.iter().filter(|span| span.outcome == SpanOutcome::DeadLetter);
        if let Some(span) = dead.next().filter(|_| !self.allows_dead_letters) {
            return Err(dead_letter(
                span.kind,
                [&span.message, &span.from, &span.to],
                &span.reason,
            ));
        }
        if !self.awaited.is_empty() && !self.allows_dead_letters {
            return Err(RunFinding::new("work waits for another program", self.awaited.join("\n")));
        }
        if !self.leftovers.is_empty() {
            let listed =
                Vec::from_iter(self.leftovers.iter().take(LEFTOVERS_MAX).cloned()).join("\n");
            let detail = format!("{listed}\nIf it only needs more time, raise `time_limit`.");
            return Err(RunFinding::new("work is left at the end", detail));
        }
        if let Some(run) = entities.stuck_run().filter(|_| has_ended && !self.allows_dead_letters) {
            return Err(RunFinding::new("a run is stuck", run));
        }
        let mut at_end = self.at_end.iter().filter(|_| has_ended);
        at_end.try_for_each(|condition| evaluate("at the end, the condition", condition, &entities))
    }

    /// A message for an unregistered type or job would wait unnoticed.
    fn check_registrations(
        &self,
        history: &History,
        trace: &EntityTrace,
    ) -> Result<(), RunFinding> {
        let caused = trace.runs.iter().flat_map(|run| &run.caused).map(|message| &message.to);
        for key in caused.chain(history.operations.iter().map(|operation| &operation.key)) {
            let (title, method) = match (jobs::names(key), names(key)) {
                _ if is_topic(key) => continue,
                (Some((name, _)), _) if self.job_names.iter().any(|known| known == name) => {
                    continue;
                }
                (Some((name, _)), _) => match name.strip_prefix(jobs::NAME_PREFIX) {
                    Some(name) => (format!("the job \"{name}\""), "worker"),
                    None => (format!("the job \"{name}\""), "job"),
                },
                (None, Some((name, _))) if history.entities.find(name).is_none() => {
                    (format!("the entity type \"{name}\""), "with` or `workflow")
                }
                (None, _) => continue,
            };
            let detail = format!("Register it with `Simulation::{method}`.");
            return Err(RunFinding::new(format!("{title} is not registered"), detail));
        }
        Ok(())
    }

    /// Returns the last snapshot.
    pub(super) fn check_invariants(
        &self,
        history: &History,
        steps: &[SerialStep],
        observations: Vec<Observation>,
    ) -> Result<Entities, RunFinding> {
        let mut entities = Entities::after(history.entities, &[]);
        entities.declare_actors(&observations);
        let mut observations = observations.into_iter().peekable();
        let mut has_changed = false;
        let mut is_complete = true;
        for index in 0..=steps.len() {
            let step = steps.get(index);
            let until = step.map_or(u64::MAX, |step| step.at);
            while let Some(Observation { at, change }) =
                observations.next_if(|it| is_complete && it.at <= until)
            {
                entities.observe(change);
                // The actors of one instant are observed in no causal order.
                if at >= self.since && observations.peek().is_none_or(|next| next.at > at) {
                    self.check_cut(&entities, index, at)?;
                }
            }
            let Some(step) = step else { break };
            has_changed |= entities.apply(step);
            is_complete = step.is_complete;
            if step.at >= self.since && is_complete && std::mem::take(&mut has_changed) {
                self.check_cut(&entities, index + 1, step.at)?;
            }
        }
        Ok(entities)
    }

    fn check_cut(&self, entities: &Entities, steps: usize, at: u64) -> Result<(), RunFinding> {
        let mut invariants = self.invariants.iter();
        invariants
            .try_for_each(|invariant| evaluate("the invariant", invariant, entities))
            .map_err(|finding| RunFinding { steps: Some(steps), at: Some(at), ..finding })
    }
}

/// An entity whose state no node can read refuses all messages, even if no session sends one.
fn check_readable(
    deployed: EntityTypes,
    trace: &EntityTrace,
    entities: &Entities,
) -> Result<(), RunFinding> {
    for (key, state) in entities.states() {
        let Some((name, _)) = names(key) else { continue };
        let reads = |types: EntityTypes| {
            types.find(name).map(|entity| (entity.show)(state.version, &state.bytes).is_some())
        };
        // JSON cannot show a map with composite keys, so the other version must succeed.
        let mut others = trace.runs.iter().filter(|run| run.key == *key && run.types != deployed);
        if reads(deployed) == Some(false)
            && others.next().and_then(|run| reads(run.types)) == Some(true)
        {
            let detail = decoding_error(deployed, key, state).unwrap_or_else(|| key.to_string());
            return Err(RunFinding::new("the deployed version cannot read a state", detail));
        }
    }
    // No registered function decodes a row, so only a handler's read shows the problem.
    let has_deploy = trace.runs.iter().any(|run| run.types != deployed);
    let own = trace.runs.iter().filter(|run| has_deploy && run.types == deployed);
    let is_of_row = |refusal: &&HandlerRefusal| refusal.unreadable() == Some(HandlerInput::Row);
    match own.filter_map(|run| run.refusal.as_ref()).find(is_of_row) {
        Some(refusal) => {
            Err(RunFinding::new("the deployed version cannot read a row", &refusal.error))
        }
        None => Ok(()),
    }
}

/// Only a refusal has the reason. The body is invalid, so the program's handler never runs.
fn decoding_error(types: EntityTypes, key: &Key, state: &VersionedState) -> Option<String> {
    let (type_name, name) = names(key)?;
    let entity = types.find(type_name)?;
    let message = entity.messages.first()?;
    let handling = Handling {
        name,
        now: 0,
        state: Some((state.version, &state.bytes)),
        body: b"?",
        form: BodyForm::Json,
        message,
        waiter: Waiter::Unlimited,
        is_suspect: false,
        tries_left: None,
        span: SpanId::NONE,
        rows: None,
        room: Room::default(),
        failure: None,
        is_dry_run_incomplete: false,
    };
    let why = match (message.handle)(&handling).err()? {
        HandlingError::Refused(it) if it.unreadable() == Some(HandlerInput::State) => {
            it.error.reason
        }
        HandlingError::Newer => {
            format!("its state has version {}, not {}", state.version, entity.version)
        }
        HandlingError::Refused(_) | HandlingError::Slow | HandlingError::NeedsRows(_) => {
            return None;
        }
    };
    Some(format!("{key}: {why}"))
}

fn dead_letter(
    kind: DeliveryKind,
    [message, from, to]: [impl Display; 3],
    why: &str,
) -> RunFinding {
    let detail = format!("{} {message} from {from} to {to}: {why}", kind.name());
    RunFinding::new("a message has become a dead letter", detail)
}

/// A condition that panics, for example in `assert!`, is violated.
fn evaluate(
    what: &str,
    (name, holds): &NamedCondition,
    entities: &Entities,
) -> Result<(), RunFinding> {
    let detail = match user_code::catch(|| holds(entities)) {
        Ok(true) => return Ok(()),
        Ok(false) => String::new(),
        Err(panic) => panic,
    };
    let detail = detail + &entities.describe_observed();
    Err(RunFinding::new(format!("{what} \"{name}\" is violated"), detail))
}
