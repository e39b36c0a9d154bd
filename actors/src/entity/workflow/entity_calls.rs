//! The calls with which an entity's handler starts, awaits, signals and cancels a run.

use super::{
    Run, Signal, Workflow, WorkflowError,
    messages::{Await, Cancel, RunEnded, Start},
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
    /// What its function has returned. It is also an error if the run has not started.
    pub result: Result<W::Output, WorkflowError>,
}

impl<'de, W: Workflow> Deserialize<'de> for RunOutput<W> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<RunOutput<W>, D::Error> {
        let RunEnded { key, result, .. } = RunEnded::deserialize(input)?;
        let result = match result {
            Ok(json) => Ok(encoding::decode_nested_json::<_, D::Error>(json.as_bytes())?),
            Err(error) => Err(error),
        };
        Ok(RunOutput { key, result })
    }
}

impl<E: Entity> Cx<E> {
    /// Starts the run of a workflow with this key, unless it exists, after the new state is
    /// committed.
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
        self.send::<Run<W>, _>(key, Await { entity, message, step: None });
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
