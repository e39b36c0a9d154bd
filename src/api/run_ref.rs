//! Typed references to the runs of workflows.

use super::{EntityRef, EntityWatch, Failed, Ring};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::entity::workflow::{
    Run, RunStatus, Signal, Workflow, WorkflowError,
    messages::{Cancel, ReadProgress, Retry, Start, Terminate},
};
use simpledynamo_actors::entity::{Handle, Takes};
use std::{cell::Cell, time::Duration};
use tokio::time::timeout;

/// How long a call waits for a run's start, which may still be in the outbox of a handler.
pub(crate) const START_WAIT: Duration = Duration::from_secs(10);

thread_local! {
    /// The calls of [`RunRef::output`] that are being polled to their end on this thread. A simulation
    /// skips idle time while all of its sessions wait in one.
    static AWAITED_OUTPUTS: Cell<usize> = const { Cell::new(0) };
}

pub(crate) fn awaited_outputs() -> usize {
    AWAITED_OUTPUTS.get()
}

/// A reference to one run of a workflow, returned by [`Ring::workflow`]. It works from any node or
/// client.
pub struct RunRef<W> {
    ring: Ring,
    entity: EntityRef<Run<W>>,
    key: String,
}

impl Ring {
    /// Returns a reference to the run with this key. The run need not exist yet.
    #[must_use]
    pub fn workflow<W: Workflow>(&self, key: impl Into<String>) -> RunRef<W> {
        let key = key.into();
        RunRef { ring: self.clone(), entity: self.get(key.clone()), key }
    }
}

impl<W> Clone for RunRef<W> {
    fn clone(&self) -> RunRef<W> {
        RunRef { ring: self.ring.clone(), entity: self.entity.clone(), key: self.key.clone() }
    }
}

impl<W: Workflow> RunRef<W> {
    /// Sets the idempotency key of a signal, like [`EntityRef::once`]. All other calls can be
    /// repeated without one.
    #[must_use]
    pub fn once(self, id: impl Into<String>) -> RunRef<W> {
        RunRef { entity: self.entity.once(id), ..self }
    }

    /// Limits how long a message to the run waits, like [`EntityRef::within`]. It does not limit
    /// [`output`](RunRef::output).
    #[must_use]
    pub fn within(self, span: Duration) -> RunRef<W> {
        RunRef { entity: self.entity.within(span), ..self }
    }

    /// Starts the run. Returns false if a run with this key and this input exists.
    ///
    /// # Errors
    /// The run was not started, or the outcome is unknown. The kind is `IdempotencyKeyReused` if the
    /// key's run has another input.
    pub async fn start(&self, input: W::Input) -> Result<bool, Failed> {
        self.entity.ask(Start(input)).await
    }

    /// Waits for the end of the run, and returns what its function has returned. The call also waits
    /// while the run is stuck, or has no quorum.
    ///
    /// # Errors
    /// The run has not started within ten seconds or has expired, or the node has stopped.
    pub async fn output(&self) -> Result<Result<W::Output, WorkflowError>, Failed> {
        // A future that moves to another thread is not part of a simulation.
        AWAITED_OUTPUTS.set(AWAITED_OUTPUTS.get().wrapping_add(1));
        scopeguard::defer!(AWAITED_OUTPUTS.set(AWAITED_OUTPUTS.get().wrapping_sub(1)));
        let mut states = self.entity.watch();
        let mut run = self.started(&mut states).await?;
        while run.status() != RunStatus::NotStarted {
            if let Some(output) = run.try_output() {
                return output.map_err(Failed::other);
            }
            let next = states.changed().await?;
            if next.replaces(&run) {
                break;
            }
            run = next;
        }
        Err(Failed::other(format!("{}/{} has not started, or has expired", W::NAME, self.key)))
    }

    /// Returns the state once the run has started, or after [`START_WAIT`].
    async fn started(&self, states: &mut EntityWatch<Run<W>>) -> Result<Run<W>, Failed> {
        let mut run = states.changed().await?;
        let wait = async {
            while run.status() == RunStatus::NotStarted {
                run = states.changed().await?;
            }
            Ok::<_, Failed>(())
        };
        let wait = {
            let _timers = self.ring.link.runtime.enter();
            timeout(START_WAIT, wait)
        };
        wait.await.unwrap_or(Ok(()))?;
        Ok(run)
    }

    /// Sends a message that only an open run takes, and repeats it if the run starts soon.
    async fn order<M: Serialize + Copy>(&self, message: M) -> Result<bool, Failed>
    where
        Run<W>: Handle<M, Reply = bool> + Takes<M>,
    {
        if self.entity.ask(message).await? {
            return Ok(true);
        }
        match self.started(&mut self.entity.watch()).await?.status() {
            // With an idempotency key, the entity would repeat its first reply.
            RunStatus::Running | RunStatus::Stuck => self.entity.without_once().ask(message).await,
            _ => Ok(false),
        }
    }

    /// Returns the value that the function has last given to `cx.set_progress`.
    ///
    /// # Errors
    /// No quorum answered in time, or the value is no `T`.
    pub async fn progress<T: DeserializeOwned>(&self) -> Result<Option<T>, Failed> {
        let json = self.entity.look(ReadProgress).await?;
        let progress = json.map(|json| serde_json::from_str(&json)).transpose();
        progress.map_err(|why| Failed::other(format!("the progress cannot be read: {why}")))
    }

    /// Returns where the run stands. The call waits while the run has no quorum.
    ///
    /// # Errors
    /// The node has stopped.
    pub async fn status(&self) -> Result<RunStatus, Failed> {
        Ok(self.entity.watch().changed().await?.status())
    }

    /// Sends a signal, which is kept until the run waits for it. The run need not have started.
    /// Returns false if it has ended.
    ///
    /// # Errors
    /// The signal was not taken, or the outcome is unknown.
    pub async fn signal<T>(&self, signal: Signal<T>, value: T) -> Result<bool, Failed>
    where
        T: Serialize + DeserializeOwned,
    {
        self.entity.ask(signal.message(&value)?).await
    }

    /// Fails the run's open steps, so that its function can compensate. A further cancellation fails
    /// only sleeps and waits for signals. Returns false unless the run is open, or starts within ten
    /// seconds.
    ///
    /// # Errors
    /// The run was not cancelled, or the outcome is unknown.
    pub async fn cancel(&self) -> Result<bool, Failed> {
        self.order(Cancel).await
    }

    /// Ends the run at once, without compensation, even if it is stuck. Returns false unless the
    /// run was open.
    ///
    /// # Errors
    /// The run was not terminated, or the outcome is unknown.
    pub async fn terminate(&self) -> Result<bool, Failed> {
        self.order(Terminate).await
    }

    /// Reopens a run that has failed with a step's error. That step begins again, and successful
    /// ones keep their results. Returns false unless the run has failed.
    ///
    /// # Errors
    /// The outcome is unknown, or the retry is refused, for example because the function has
    /// started a compensation after the error.
    pub async fn retry(&self) -> Result<bool, Failed> {
        self.entity.ask(Retry).await
    }
}
