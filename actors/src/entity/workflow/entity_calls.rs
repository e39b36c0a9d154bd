//! The calls with which an entity's handler starts, awaits, signals and cancels a run.

use super::{
    Run, Signal, Workflow, WorkflowError,
    journal::to_json,
    messages::{Await, Cancel, Join, RunEnded, Start},
};
use crate::entity::{Cx, Entity, Handle, Takes, encoding};
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};

/// The message that answers [`Cx::await_run`].
///
/// [`entity!`](crate::entity!) lists it under an alias: `type Ordered = RunOutput<Checkout>;`.
#[derive(Serialize)]
#[serde(bound = "")]
pub struct RunOutput<W: Workflow> {
    /// The key of the run.
    pub key: String,
    /// What its function has returned. It is also an error if the run has not started, or if this
    /// handler's start had another input.
    pub result: Result<W::Output, WorkflowError>,
}

impl<'de, W: Workflow> Deserialize<'de> for RunOutput<W> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<RunOutput<W>, D::Error> {
        let RunEnded { key, result, .. } = RunEnded::deserialize(input)?;
        let result = match result {
            Ok(json) => Ok(encoding::read_json_exactly(json.as_bytes())
                .map_err(encoding::nested_error::<D::Error>)?),
            Err(error) => Err(error),
        };
        Ok(RunOutput { key, result })
    }
}

impl<E: Entity> Cx<E> {
    /// Starts the run of a workflow with this key, unless it exists, after the new state is
    /// committed. If that run has another input, the start becomes a dead letter, or the error of an
    /// [`await_run`](Cx::await_run) that follows in this handler.
    pub fn start_run<W: Workflow>(&mut self, key: &str, input: W::Input) {
        self.send::<Run<W>, _>(key, Start(input));
    }

    /// This entity gets exactly one [`RunOutput`] once the run has ended.
    pub fn await_run<W: Workflow>(&mut self, key: &str)
    where
        E: Handle<RunOutput<W>> + Takes<RunOutput<W>>,
    {
        let entity = format!("{}/{}", E::NAME, self.key);
        let message = <E as Takes<RunOutput<W>>>::MESSAGE.to_owned();
        let waiter = Await { entity, message, step: None };
        let run = format!("{}/{key}", W::NAME);
        let start = <Run<W> as Takes<Start<W::Input>>>::MESSAGE;
        let as_join = |body: &[u8]| {
            let Start::<W::Input>(input) = encoding::decode_exactly(body).ok()?;
            let join = Join {
                input: to_json(&input).ok()?,
                waiter: Some(waiter.clone()),
                is_retry: false,
            };
            crate::entity::body::<Run<W>, _>(&join).ok()
        };
        let mut messages = self.outgoing().iter_mut().rev();
        if let Some(outgoing) = messages.find(|it| it.to == run && it.message == start)
            && let Some(body) = as_join(&outgoing.body)
        {
            outgoing.message = <Run<W> as Takes<Join>>::MESSAGE.into();
            outgoing.body = body.into();
        } else {
            self.send::<Run<W>, _>(key, waiter);
        }
    }

    /// Sends a signal to a run, which need not have started yet.
    pub fn signal_run<W: Workflow, T: Serialize + DeserializeOwned>(
        &mut self,
        key: &str,
        signal: Signal<T>,
        value: T,
    ) {
        match signal.message(&value) {
            Ok(message) => self.send::<Run<W>, _>(key, message),
            Err(why) => drop(self.encoded(Err(why))),
        }
    }

    /// Cancels a run, whose function can then compensate.
    pub fn cancel_run<W: Workflow>(&mut self, key: &str) {
        self.send::<Run<W>, _>(key, Cancel);
    }
}
