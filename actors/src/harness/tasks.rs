//! Client tasks: futures that run in simulated time outside the nodes, and survive their crashes.

use super::{Failure, Sim, World, node::WakeFlag};
use std::{
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};
use tokio::{runtime::Handle, task::LocalSet, time::Instant};

#[derive(Default)]
pub(super) struct ClientTasks {
    local: LocalSet,
    pub(super) woken: Arc<WakeFlag>,
}

impl ClientTasks {
    /// Runs the ready tasks. Returns whether there were any.
    pub(super) fn poll(&mut self) -> bool {
        if !self.woken.take() {
            return false;
        }
        let waker = Waker::from(self.woken.clone());
        let _ = Pin::new(&mut self.local).poll(&mut Context::from_waker(&waker));
        true
    }
}

impl World {
    /// Starts a task outside the nodes. It runs while time passes, and its panic fails the run.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + 'static) {
        self.tasks.local.spawn_local(task);
        self.tasks.woken.set();
    }

    /// The start of the run on tokio's simulated clock.
    #[doc(hidden)]
    #[must_use]
    pub fn origin(&self) -> Instant {
        self.origin
    }
}

impl Sim {
    #[doc(hidden)]
    #[must_use]
    pub fn runtime_handle(&self) -> Handle {
        self.runtime.handle().clone()
    }

    /// Lets the cluster run until `done` returns true, for at most `span`. Returns whether it did.
    ///
    /// # Errors
    /// An actor has panicked, or an invariant was violated.
    pub fn run_until(
        &mut self,
        span: Duration,
        mut done: impl FnMut() -> bool,
    ) -> Result<bool, Failure> {
        self.run(span, |_| done())
    }

    /// Lets the cluster run until `future` is ready, and returns its output.
    ///
    /// # Errors
    /// That takes longer than `limit`, or the run has failed.
    pub fn block_on<T>(
        &mut self,
        limit: Duration,
        future: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        self.poll_for(limit, future)?.ok_or_else(|| self.not_ready(limit))
    }

    #[doc(hidden)]
    #[must_use]
    pub fn not_ready(&self, limit: Duration) -> Failure {
        self.failure(&format!("a future is not ready after {limit:?}"))
    }

    /// Like [`Sim::block_on`], and returns `None` after `limit`.
    #[doc(hidden)]
    pub fn poll_for<T>(
        &mut self,
        limit: Duration,
        future: impl Future<Output = T>,
    ) -> Result<Option<T>, Failure> {
        let (mut future, mut output) = (pin!(future), None);
        // The future shares the tasks' waker, and is polled after every step.
        let waker = Waker::from(self.world.tasks.woken.clone());
        self.run(limit, |_| {
            if let Poll::Ready(ready) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                output = Some(ready);
            }
            output.is_some()
        })?;
        Ok(output)
    }
}
