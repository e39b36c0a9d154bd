//! The future of a step.

use super::{
    WorkflowError,
    journal::StopReason,
    replay::{Cancellation, Replay},
};
use std::{
    cell::RefCell,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

/// A step that a [`WorkflowCx`](super::WorkflowCx) has started. Dropping it cancels it.
#[must_use = "a dropped step is cancelled: await it, or call `detach`"]
pub struct Step<T> {
    pub(super) replay: Rc<RefCell<Replay>>,
    /// `None` if the replay was over at the step's start.
    pub(super) index: Option<usize>,
    pub(super) decode: fn(&[u8]) -> Result<T, String>,
}

impl<T> Step<T> {
    /// Limits the time from the step's start. A job or a workflow is then cancelled. The step of a
    /// job ends with its answer, which may still be a result.
    pub fn within(self, limit: Duration) -> Step<T> {
        if let Some(index) = self.index
            && let Some(held) = self.replay.borrow_mut().held.get_mut(&index)
        {
            held.time_limit = Some(limit);
        }
        self
    }

    /// Lets a job or a workflow go on without this run, also after its end or its cancellation.
    pub fn detach(mut self) {
        self.leave(StopReason::Detached);
    }

    fn leave(&mut self, reason: StopReason) {
        let mut replay = self.replay.borrow_mut();
        if let Some(index) = self.index.take().filter(|_| !replay.is_over())
            && replay.release(index)
        {
            replay.stop(index, reason);
        }
    }
}

impl<T> Future for Step<T> {
    type Output = Result<T, WorkflowError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(index) = self.index else { return Poll::Pending };
        let mut replay = self.replay.borrow_mut();
        if let Some(held) = replay.held.get_mut(&index) {
            held.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        let Some(end) = replay.journal.steps.get(index).and_then(|step| step.end.clone()) else {
            return Poll::Pending;
        };
        let stop = replay.journal.steps.get(index).and_then(|step| step.stop);
        if stop == Some(StopReason::Cancelled)
            && end.result.is_err()
            && replay.cancellation == Cancellation::Requested
        {
            replay.cancellation = Cancellation::Delivered;
        }
        // Decoding runs the program's code.
        drop(replay);
        let why = match (self.decode)(&end.result?) {
            Ok(value) => return Poll::Ready(Ok(value)),
            Err(why) => why,
        };
        let mut replay = self.replay.borrow_mut();
        let name = replay.journal.steps.get(index).map(|it| it.name.clone()).unwrap_or_default();
        replay.fail(format!("the result of the step {name:?} cannot be read: {why}"));
        Poll::Pending
    }
}

impl<T> Drop for Step<T> {
    fn drop(&mut self) {
        self.leave(StopReason::Dropped);
    }
}
