//! A workflow's context: it starts the steps.

use super::{
    Run, Signal, Step, Workflow, WorkflowError,
    journal::{STEP_NAME_BYTES_MAX, STEPS_MAX, StepKind, StepRecord, from_json, to_json},
    matching::Claim,
    messages::Start,
    replay::{HeldStep, Launch, Replay, SignalCheck},
};
use crate::entity::{self, Handle, Job, Takes, Unwritable, encode_job_value};
use futures::future::{Either, select};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use simpledynamo_data::common::splitmix;
use simpledynamo_protocol::time::WallMillis;
use std::{cell::RefCell, fmt::Display, future::pending, pin::pin, rc::Rc, time::Duration};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The context of a [`Workflow`]. Its methods start the durable steps.
///
/// Each step has a name, by which a replay finds its result. A loop may use one name many times. A
/// step begins when its method is called, and not at its `await`.
#[derive(Clone)]
pub struct WorkflowCx {
    /// The run's key, without the workflow's name.
    pub key: String,
    /// The [version](Workflow::VERSION) that has begun this run. New code can tell old runs by it.
    pub first_version: u64,
    pub(super) generation: u64,
    pub(super) is_shielded: bool,
    pub(super) replay: Rc<RefCell<Replay>>,
}

/// A step as the function starts it.
struct StepRequest<'a> {
    name: &'a str,
    kind: StepKind,
    target: &'a str,
    input_digest: u64,
    /// Encodes the message of a new step.
    launch: &'a dyn Fn() -> Result<Option<Launch>, Unwritable>,
}

/// A hash of a value that is the same for each order of a hash map or a hash set.
fn digest_of(value: &impl Serialize) -> u64 {
    unordered_hash(&serde_json::to_value(value).unwrap_or_default())
}

fn unordered_hash(value: &Value) -> u64 {
    let sum =
        |parts: &mut dyn Iterator<Item = u64>| splitmix::nth(parts.fold(0, u64::wrapping_add), 1);
    match value {
        Value::Array(items) => sum(&mut items.iter().map(unordered_hash)),
        Value::Object(fields) => sum(&mut fields
            .iter()
            .map(|(name, value)| xxh3_64_with_seed(name.as_bytes(), unordered_hash(value)))),
        Value::String(text) => xxh3_64(text.as_bytes()),
        scalar => xxh3_64_with_seed(scalar.to_string().as_bytes(), 1),
    }
}

fn launch(
    name: &'static str,
    body: Result<Vec<u8>, Unwritable>,
) -> Result<Option<Launch>, Unwritable> {
    Ok(Some(Launch { name, body: body?.into() }))
}

impl WorkflowCx {
    /// Runs a [`Job`]. It runs at least once, and the step has exactly one result.
    pub fn job<I, O>(&self, name: &str, job: Job<I, O>, input: &I) -> Step<O>
    where
        I: Serialize + DeserializeOwned,
        O: DeserializeOwned,
    {
        let request = StepRequest {
            name,
            kind: StepKind::Job,
            target: job.name(),
            input_digest: digest_of(input),
            launch: &|| launch(job.name(), encode_job_value(input)),
        };
        self.step(&request, HeldStep::default(), entity::exact_reply)
    }

    /// Asks an entity, which handles the message exactly once. Neither a cancellation of the run
    /// nor dropping the future withdraws the message.
    pub fn ask<E: Handle<M> + Takes<M>, M: Serialize>(
        &self,
        name: &str,
        key: &str,
        message: M,
    ) -> impl Future<Output = Result<E::Reply, WorkflowError>> + Unpin + use<E, M> {
        let index = self.message::<E, M>(name, StepKind::Ask, key, &message);
        self.held(index, HeldStep::default(), entity::exact_reply)
    }

    /// Sends a message to an entity, which handles it exactly once. The run does not wait for that.
    pub fn send<E: Handle<M> + Takes<M>, M: Serialize>(&self, name: &str, key: &str, message: M) {
        self.message::<E, M>(name, StepKind::Send, key, &message);
    }

    fn message<E: Takes<M>, M: Serialize>(
        &self,
        name: &str,
        kind: StepKind,
        key: &str,
        message: &M,
    ) -> Option<usize> {
        self.begin(&StepRequest {
            name,
            kind,
            target: &format!("{}/{key}", E::NAME),
            input_digest: digest_of(message),
            launch: &|| launch(E::MESSAGE, entity::body::<E, M>(message)),
        })
    }

    /// Waits for `span`. The only error is a cancellation.
    pub fn sleep(
        &self,
        name: &str,
        span: Duration,
    ) -> impl Future<Output = Result<(), WorkflowError>> + Unpin + use<> {
        let held = HeldStep { time_limit: Some(span), ..HeldStep::default() };
        self.wait(name, StepKind::Sleep, "", held, |_| Ok(()))
    }

    /// Waits for a [`Signal`], which may have arrived before. Each signal ends one such step.
    pub fn signal<T: DeserializeOwned>(&self, name: &str, signal: Signal<T>) -> Step<T> {
        let check: SignalCheck = |json| from_json::<T>(json).map(drop);
        let held = HeldStep { signal: Some((signal.name, check)), ..HeldStep::default() };
        self.wait(name, StepKind::Signal, signal.name, held, from_json)
    }

    fn wait<T>(
        &self,
        name: &str,
        kind: StepKind,
        target: &str,
        held: HeldStep,
        decode: fn(&[u8]) -> Result<T, String>,
    ) -> Step<T> {
        let request = StepRequest { name, kind, target, input_digest: 0, launch: &|| Ok(None) };
        self.step(&request, held, decode)
    }

    /// Starts the run of a workflow with this key, unless it exists, and waits for its output.
    pub fn workflow<W: Workflow>(&self, name: &str, key: &str, input: W::Input) -> Step<W::Output> {
        let start = Start(input);
        let request = StepRequest {
            name,
            kind: StepKind::Workflow,
            target: &format!("{}/{key}", W::NAME),
            input_digest: digest_of(&start),
            launch: &|| {
                let message = <Run<W> as Takes<Start<W::Input>>>::MESSAGE;
                launch(message, entity::body::<Run<W>, _>(&start))
            },
        };
        self.step(&request, HeldStep::default(), from_json)
    }

    /// Waits for the first of two futures, and drops the other, which cancels its steps. Every
    /// replay has the same winner. To keep a loser, pass `&mut step`.
    pub async fn race<A: Future, B: Future>(&self, a: A, b: B) -> Either<A::Output, B::Output> {
        match select(pin!(a), pin!(b)).await {
            Either::Left((first, _)) => Either::Left(first),
            Either::Right((second, _)) => Either::Right(second),
        }
    }

    /// Waits for both futures. `join!` and `join_all` of the crate `futures` work too.
    pub async fn join<A: Future, B: Future>(&self, a: A, b: B) -> (A::Output, B::Output) {
        futures::future::join(a, b).await
    }

    /// Returns a context whose steps a cancellation of the run does not affect. Use it for
    /// compensation, which a late cancellation would otherwise interrupt.
    #[must_use]
    pub fn shielded(&self) -> WorkflowCx {
        WorkflowCx { is_shielded: true, ..self.clone() }
    }

    /// Starts this run again, with an empty journal and a new input. Its waiting signals stay, and
    /// its open steps are cancelled. `W` must be `Self`. The future never completes.
    pub async fn restart<W: Workflow>(&self, input: W::Input) -> Result<W::Output, WorkflowError> {
        match to_json(&input) {
            Ok(_) if self.replay.borrow().is_over() => {}
            Ok(input) => self.replay.borrow_mut().next_input = Some(input),
            Err(why) => self.fail(format!("the input of the restart cannot be stored: {why}")),
        }
        pending().await
    }

    /// The time of the latest result that the function has got, or else of the run's start, in Unix
    /// milliseconds. It is the same in every replay, unless a deploy adds a step before it.
    #[must_use]
    pub fn now(&self) -> WallMillis {
        self.replay.borrow().now
    }

    /// The next random number of this name, which is the same in every replay. It is predictable, so
    /// it is not suitable for secrets.
    #[must_use]
    pub fn random(&self, name: &str) -> u64 {
        let mut replay = self.replay.borrow_mut();
        let draws = replay.draws.entry(name.to_owned()).or_default();
        *draws += 1;
        splitmix::nth(xxh3_64_with_seed(name.as_bytes(), self.generation), *draws)
    }

    /// Logs a line at the level `info`, once. `println!` and the `log` macros would repeat it in
    /// every replay.
    pub fn log(&self, line: impl Display) {
        let is_live = |replay: &Replay| replay.is_live && !replay.is_over();
        if is_live(&self.replay.borrow()) {
            let line = line.to_string();
            self.replay.borrow_mut().lines.push(line);
        }
    }

    fn fail(&self, cause: String) {
        self.replay.borrow_mut().fail(cause);
    }

    fn step<T>(
        &self,
        request: &StepRequest<'_>,
        held: HeldStep,
        decode: fn(&[u8]) -> Result<T, String>,
    ) -> Step<T> {
        self.held(self.begin(request), held, decode)
    }

    fn held<T>(
        &self,
        index: Option<usize>,
        held: HeldStep,
        decode: fn(&[u8]) -> Result<T, String>,
    ) -> Step<T> {
        if let Some(index) = index {
            self.replay
                .borrow_mut()
                .hold(index, HeldStep { is_shielded: self.is_shielded, ..held });
        }
        Step { replay: self.replay.clone(), index, decode }
    }

    /// Returns the index of the step's record. `None` if the replay is over.
    fn begin(&self, request: &StepRequest<'_>) -> Option<usize> {
        if self.replay.borrow().is_over() {
            return None;
        }
        let failure = |why| self.fail(format!("the step {:.80?} {why}", request.name));
        let index = self.find_or_add(request).map_err(failure).ok()?;
        let stored = self.replay.borrow().journal.steps.get(index)?.kind;
        if stored != request.kind {
            let (stored, kind) = (stored.name(), request.kind.name());
            failure(format!("is of the kind {kind}, but the journal has the kind {stored}"));
            return None;
        }
        Some(index)
    }

    /// Encoding runs the program's code, so no borrow may span it.
    fn find_or_add(&self, request: &StepRequest<'_>) -> Result<usize, String> {
        let StepRequest { name, kind, target, input_digest, .. } = *request;
        let cause = self.replay.borrow().cause;
        let digest = xxh3_64_with_seed(target.as_bytes(), input_digest);
        let is_alone = self.replay.borrow().held.is_empty();
        match self.replay.borrow_mut().unclaimed.claim(name, cause, digest, is_alone) {
            Claim::Record(index) => return Ok(index),
            Claim::Ambiguous => {
                return Err("has another input and follows another step than in the journal, so \
                            the stored one may be that of a concurrent branch: keep the earlier \
                            steps for runs with an older `cx.first_version`"
                    .to_owned());
            }
            Claim::Displaced => {
                return Err(
                    "finds its stored result taken by an earlier step of that name: iterate \
                            in a fixed order, and give an added step a name of its own"
                        .to_owned(),
                );
            }
            Claim::New => {}
        }
        if name.is_empty() || name.len() > STEP_NAME_BYTES_MAX {
            return Err(format!("needs a name of 1 to {STEP_NAME_BYTES_MAX} bytes"));
        }
        if self.replay.borrow().journal.steps.len() >= STEPS_MAX {
            return Err(format!(
                "exceeds the limit of {STEPS_MAX} steps: call `cx.restart` earlier"
            ));
        }
        let launch = (request.launch)();
        let launch = launch.map_err(|Unwritable(why)| format!("cannot be encoded: {why}"))?;
        let mut replay = self.replay.borrow_mut();
        let (name, target, began) = (name.to_owned(), target.to_owned(), replay.wall);
        let (deadline, stop, end) = (None, None, None);
        let step = StepRecord { name, kind, target, cause, digest, began, deadline, stop, end };
        let index = replay.journal.push(step);
        replay.launches.extend(launch.map(|launch| (index, launch)));
        Ok(index)
    }
}
