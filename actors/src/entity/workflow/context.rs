//! A workflow's context: it starts the steps.

use super::{
    Signal, Step, Workflow, WorkflowError,
    input::{Encodable, Input, InputValue},
    journal::{from_json, to_json},
    replay::{Replay, TimeLimit},
    step::Decode,
    step_record::StepKind,
    step_start::{StepRequest, unencodable},
};
use crate::entity::{
    self, Handle, Job, Look, Takes, Unwritable,
    context::millis,
    encoding::{decode_exactly, decode_with, reencode},
};
use bytes::Bytes;
use futures::future::{Either, select};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::common::splitmix;
use simpledynamo_protocol::time::WallMillis;
use std::{cell::RefCell, fmt::Display, future::pending, pin::pin, rc::Rc, time::Duration};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// `should_restart` is true from this many steps, or from this many bytes of them.
const RESTART_STEPS: usize = 500;
const RESTART_BYTES: usize = 4 << 20;
/// Each write of the run has its progress.
const PROGRESS_BYTES_MAX: usize = 4 << 10;

/// The context of a [`Workflow`]. Its methods start the durable steps.
///
/// A replay finds a step's result by its name and its input. A loop may use one name many times. A
/// step begins when its method is called, and not at its `await`.
#[derive(Clone)]
pub struct WorkflowCx {
    /// The run's key, without the workflow's name.
    pub key: String,
    /// The [version](Workflow::VERSION) that has begun this run. New code can tell old runs by it.
    pub first_version: u64,
    pub(super) is_shielded: bool,
    pub(super) replay: Rc<RefCell<Replay>>,
}

/// A step that has a receiver.
struct Call<'a> {
    name: &'a str,
    kind: StepKind,
    target: &'a str,
    message: &'static str,
    value: &'a dyn InputValue,
    /// Encodes the input of a child. Other receivers get the encoding of entities.
    json: Option<&'a dyn Fn() -> Result<String, String>>,
}

impl WorkflowCx {
    /// Runs a [`Job`]. It runs at least once, and the step has exactly one result.
    pub fn job<I, O>(&self, name: &str, job: Job<I, O>, input: &I) -> Step<O>
    where
        I: Serialize + DeserializeOwned,
        O: DeserializeOwned,
    {
        let value = &Encodable::new(input);
        let call =
            Call { name, kind: StepKind::Job, target: job.name(), message: "", value, json: None };
        self.step(self.call(&call), |bytes, _| decode_exactly(bytes))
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
        self.step(index, |bytes, _| decode_with(bytes, reencode))
    }

    /// Reads an entity with a [`Look`] handler, and writes nothing there. The read follows this
    /// run's earlier messages to that entity, and every replay has the same reply.
    pub fn look<E: Look<M> + Takes<M>, M: Serialize>(
        &self,
        name: &str,
        key: &str,
        message: M,
    ) -> impl Future<Output = Result<E::Reply, WorkflowError>> + Unpin + use<E, M> {
        let index = self.message::<E, M>(name, StepKind::Look, key, &message);
        self.step(index, |bytes, _| decode_with(bytes, reencode))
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
        let target = &format!("{}/{key}", E::NAME);
        let value = &Encodable(message, entity::repeatable_body::<E, M>);
        self.call(&Call { name, kind, target, message: E::MESSAGE, value, json: None })
    }

    /// Waits for `span`, counted from [`now`](WorkflowCx::now). The only error is a cancellation.
    pub fn sleep(
        &self,
        name: &str,
        span: Duration,
    ) -> impl Future<Output = Result<(), WorkflowError>> + Unpin + use<> {
        let limit = Some(TimeLimit::After(millis(span)));
        self.step(self.wait(name, StepKind::Sleep, "", limit), |_, _| Ok(()))
    }

    /// Waits until `time`, in Unix milliseconds. Even a past time loses a race to an earlier event,
    /// and wins against a later one. The only error is a cancellation.
    pub fn sleep_until(
        &self,
        name: &str,
        time: WallMillis,
    ) -> impl Future<Output = Result<(), WorkflowError>> + Unpin + use<> {
        self.step(self.wait(name, StepKind::Sleep, "", Some(TimeLimit::At(time))), |_, _| Ok(()))
    }

    /// Waits for a [`Signal`], which may have arrived before. Each signal ends one such step, and
    /// stays in the run until the function gets it.
    pub fn signal<T: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        signal: Signal<T>,
    ) -> Step<T> {
        self.step(self.wait(name, StepKind::Signal, signal.name, None), from_json)
    }

    /// Starts or joins the run of a workflow with this key, and waits for its output. The step fails
    /// if that run has another input.
    pub fn workflow<W: Workflow>(&self, name: &str, key: &str, input: W::Input) -> Step<W::Output> {
        let call = Call {
            name,
            kind: StepKind::Workflow,
            target: &format!("{}/{key}", W::NAME),
            message: "",
            value: &Encodable::new(&input),
            json: Some(&|| to_json(&input)),
        };
        self.step(self.call(&call), from_json)
    }

    /// Waits for the earlier of two futures, and drops the other, which cancels its steps. Every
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

    /// Returns a context for compensation. A cancellation of the run does not affect its steps, and
    /// they start only after the jobs and workflows that were dropped or cancelled before have ended.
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

    /// Whether the journal is long enough for a [`restart`](WorkflowCx::restart): 500 steps or 4 MiB.
    /// Every replay gets the same answers, so a deploy can add this call to open runs.
    #[must_use]
    pub fn should_restart(&self) -> bool {
        let mut replay = self.replay.borrow_mut();
        replay.hint_calls += 1;
        let call = replay.hint_calls;
        let journal = &replay.journal;
        if replay.is_live()
            && (journal.steps.len() >= RESTART_STEPS || journal.bytes() >= RESTART_BYTES)
        {
            replay.journal.header.generation.restart_hint.get_or_insert(call);
        }
        replay.journal.header.generation.restart_hint.is_some_and(|first| call >= first)
    }

    /// Sets the run's progress, which `RunRef::progress`, `workflows show` and the page read. It is
    /// no step, and has up to 4 KiB of JSON.
    pub fn set_progress(&self, progress: &impl Serialize) {
        if !self.replay.borrow().is_live() {
            return;
        }
        match serde_json::to_string(progress) {
            Ok(json) if json.len() <= PROGRESS_BYTES_MAX => {
                self.replay.borrow_mut().journal.header.progress = Some(json);
            }
            Ok(json) => self.fail(format!(
                "the progress has {} bytes of JSON, of at most {PROGRESS_BYTES_MAX}",
                json.len()
            )),
            Err(why) => self.fail(format!("the progress cannot be stored: {why}")),
        }
    }

    /// When the function got its latest result, or else when it first ran, in Unix milliseconds. It
    /// is the same in every replay, and never decreases.
    #[must_use]
    pub fn now(&self) -> WallMillis {
        self.replay.borrow().now
    }

    /// The next random number of this name, which is the same in every replay. It is predictable, so
    /// it is not suitable for secrets.
    #[must_use]
    pub fn random(&self, name: &str) -> u64 {
        let mut replay = self.replay.borrow_mut();
        let generation = replay.journal.header.generation.id;
        let draws = replay.draws.entry(name.to_owned()).or_default();
        *draws += 1;
        splitmix::nth(xxh3_64_with_seed(name.as_bytes(), generation), *draws)
    }

    /// Logs a line at the level `info`, once. `println!` and the `log` macros would repeat it in
    /// every replay.
    pub fn log(&self, line: impl Display) {
        if self.replay.borrow().is_live() {
            let line = line.to_string();
            self.replay.borrow_mut().lines.push(line);
        }
    }

    fn fail(&self, cause: String) {
        let mut replay = self.replay.borrow_mut();
        if !replay.is_over() {
            replay.fail(cause);
        }
    }

    fn step<T>(&self, index: Option<usize>, decode: Decode<T>) -> Step<T> {
        Step { replay: self.replay.clone(), index, decode }
    }

    fn call(&self, call: &Call<'_>) -> Option<usize> {
        if self.replay.borrow().is_over() {
            return None;
        }
        let Call { name, kind, target, message, value, json } = *call;
        let input = Input::of_value([kind.name(), target, message], value);
        let input = &input.map_err(|why| self.fail(unencodable(name, why))).ok()?;
        let body = &|| match json {
            Some(json) => json().map(Bytes::from).map_err(Unwritable),
            None => input.body(),
        };
        let is_shielded = self.is_shielded;
        let request =
            StepRequest { name, kind, target, message, input, body, time_limit: None, is_shielded };
        self.replay.borrow_mut().begin(&request)
    }

    fn wait(
        &self,
        name: &str,
        kind: StepKind,
        target: &str,
        time_limit: Option<TimeLimit>,
    ) -> Option<usize> {
        if self.replay.borrow().is_over() {
            return None;
        }
        let time = time_limit.map_or(0, |(TimeLimit::After(time) | TimeLimit::At(time))| time);
        let input = &Input::of_wait([kind.name(), target, ""], time);
        let body = &|| input.body();
        let is_shielded = self.is_shielded;
        let request =
            StepRequest { name, kind, target, message: "", input, body, time_limit, is_shielded };
        self.replay.borrow_mut().begin(&request)
    }
}
