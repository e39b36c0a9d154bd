//! The future of a step.

use super::{
    WorkflowError,
    journal::Reading,
    replay::{Replay, TimeLimit},
    step_record::ReleaseKind,
};
use crate::entity::{context::millis, encoding::DecodeError};
use std::{
    cell::RefCell,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

pub(super) type Decode<T> = fn(&[u8], Reading) -> Result<T, DecodeError>;

/// A step that a [`WorkflowCx`](super::WorkflowCx) has started. Dropping it cancels it.
#[must_use = "a dropped step is cancelled: await it, or call `detach`"]
pub struct Step<T> {
    pub(super) replay: Rc<RefCell<Replay>>,
    /// `None` if the replay was over at the step's start.
    pub(super) index: Option<usize>,
    pub(super) decode: Decode<T>,
}

impl<T> Step<T> {
    /// Limits the time from the step's start. A job or a workflow is then cancelled. The step ends
    /// with its answer, which may still be a result.
    pub fn within(self, limit: Duration) -> Step<T> {
        if let Some(index) = self.index {
            let replay = &mut *self.replay.borrow_mut();
            if let Some(held) = replay.held.get_mut(&index) {
                held.time_limit = Some(TimeLimit::After(millis(limit)));
                replay.events.touch(index);
            }
        }
        self
    }

    /// Lets a job or a workflow go on without this run, also after its end or its cancellation.
    pub fn detach(mut self) {
        self.release(ReleaseKind::Detached);
    }

    fn release(&mut self, kind: ReleaseKind) {
        let mut replay = self.replay.borrow_mut();
        if let Some(index) = self.index.take()
            && !replay.is_over()
        {
            replay.release(index, kind);
        }
    }
}

impl<T> Future for Step<T> {
    type Output = Result<T, WorkflowError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(index) = self.index else { return Poll::Pending };
        let mut replay = self.replay.borrow_mut();
        let Some(offered) = replay.poll(index, context.waker()) else { return Poll::Pending };
        let reading = Reading::of_version(offered.version, replay.version);
        let output = match offered.result.as_ref().map(|bytes| (self.decode)(bytes, reading)) {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(why)) => {
                replay.reject(offered.offer, &why, context.waker());
                return Poll::Pending;
            }
            Err(error) => Err(error.clone()),
        };
        if replay.take(offered) { Poll::Ready(output) } else { Poll::Pending }
    }
}

impl<T> Drop for Step<T> {
    fn drop(&mut self) {
        self.release(ReleaseKind::Dropped);
    }
}
