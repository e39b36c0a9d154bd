//! A program's own tasks, such as a web server, which run beside its node.

use super::{JoinError, Ring, user_code};
use futures::future::{FutureExt, LocalBoxFuture, Shared, join_all};
use parking_lot::Mutex;
use std::{
    cell::Cell,
    fmt,
    pin::Pin,
    process::{ExitCode, Termination},
    task::{Context, Poll},
};
use tokio::sync::oneshot;

/// A future that completes when the node begins to stop. See [`Joining::serve`](crate::Joining::serve).
///
/// It can be cloned, sent to other threads, and awaited again after it has completed.
#[derive(Clone, Debug)]
pub struct Stopping(Shared<oneshot::Receiver<()>>);

impl Stopping {
    /// Whether the stop has begun.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.clone().now_or_never().is_some()
    }
}

impl Future for Stopping {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        // A shared future panics if it is polled after its end.
        let unused = self.0.clone();
        let result = self.0.poll_unpin(context).map(drop);
        if result.is_ready() {
            self.0 = unused;
        }
        result
    }
}

type TaskFunction =
    Box<dyn FnOnce(Ring, u32, Stopping) -> LocalBoxFuture<'static, ExitCode> + Send>;

/// The lock keeps the builder `Sync`.
#[derive(Default)]
pub(super) struct TaskFunctions(Mutex<Vec<TaskFunction>>);

impl fmt::Debug for TaskFunctions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TaskFunctions").field(&self.0.lock().len()).finish()
    }
}

impl TaskFunctions {
    pub(super) fn add<F, D>(&mut self, task: F)
    where
        F: FnOnce(Ring, u32, Stopping) -> D + Send + 'static,
        D: Future<Output: Termination> + 'static,
    {
        self.0.get_mut().push(Box::new(|ring, id, stopping| {
            async move { task(ring, id, stopping).await.report() }.boxed_local()
        }));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Starts each task on its own thread. The threads are not joined, because a blocked task must
    /// not prevent a stop.
    pub(super) fn start(self, ring: &Ring, id: u32) -> Result<OwnTasks, JoinError> {
        let (stop, stopped) = oneshot::channel();
        let stopping = Stopping(stopped.shared());
        let mut results = Vec::new();
        for task in self.0.into_inner() {
            let (ring, stopping) = (ring.clone(), stopping.clone());
            let (end, result) = oneshot::channel();
            let main = move || {
                let code = actix::System::new().block_on(task(ring, id, stopping));
                // The node may have stopped.
                let _ = end.send(code);
            };
            user_code::spawn("serve", main)?;
            results.push(result.shared());
        }
        Ok(OwnTasks { stop: Cell::new(Some(stop)), results })
    }
}

pub(super) struct OwnTasks {
    /// Dropping it completes [`Stopping`].
    stop: Cell<Option<oneshot::Sender<()>>>,
    /// A channel closes if its task panics.
    results: Vec<Shared<oneshot::Receiver<ExitCode>>>,
}

impl OwnTasks {
    /// Waits until a task fails, and returns how.
    pub(super) async fn failure(&self) -> &'static str {
        let mut results = futures::stream::FuturesUnordered::from_iter(self.results.clone());
        while let Some(result) = futures::StreamExt::next(&mut results).await {
            match result {
                Ok(code) if code == ExitCode::SUCCESS => {}
                Ok(_) => return "has returned an error",
                Err(_) => return "has panicked",
            }
        }
        std::future::pending().await
    }

    pub(super) fn signal_stop(&self) {
        self.stop.take();
    }

    pub(super) async fn ended(&self) {
        join_all(self.results.clone()).await;
    }
}
