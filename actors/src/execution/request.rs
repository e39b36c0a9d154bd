//! Requests to the router, including their wait for admission, and for a result that is in doubt.
//!
//! A guarded request takes its permit here, because a router cannot ask a guard: it may run on
//! another thread.

use super::Executor;
use crate::{
    flow::BatchTrace,
    messages::{Completed, Entry, Execute, Submission, Verdict, errors},
    transaction::{CANCELLED, while_wanted},
};
use futures::{FutureExt, future::LocalBoxFuture};
use simpledynamo_data::{
    operation::Command,
    value::{Key, database::is_reserved},
};
use simpledynamo_protocol::{
    outcome::Outcome,
    overload::admission::{Decision, Demand, Permits},
};
use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};
use tokio::sync::oneshot;

/// The end of a request. It is `None` if a stopping node has dropped the request, and an error if
/// the request was withdrawn.
pub(super) type RequestEnd = Outcome<Option<Completed>>;

pub(super) enum Request {
    Sent(oneshot::Receiver<Completed>),
    /// Waits for admission or follows its request, and so must be polled.
    Waiting(LocalBoxFuture<'static, RequestEnd>),
}

impl Future for Request {
    type Output = RequestEnd;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<RequestEnd> {
        match self.get_mut() {
            Request::Sent(completed) => completed.poll_unpin(cx).map(|it| Ok(it.ok())),
            Request::Waiting(end) => end.poll_unpin(cx),
        }
    }
}

impl Executor {
    #[inline]
    pub(super) fn request(
        &self,
        key: &Key,
        command: &Command,
        keep: bool,
        batch: Option<BatchTrace>,
    ) -> Outcome<Request> {
        errors::check_key(key)?;
        let (reply, completed) = oneshot::channel();
        let execute = Execute { key: key.clone(), command: command.clone(), keep, reply };
        let batch = batch.unwrap_or_default();
        let demand = Demand { keys: 1, is_write: !command.is_read() };
        let follows = demand.is_write && self.follower().is_some();
        let (late, late_end) = follows.then(oneshot::channel).unzip();
        let entry = if self.is_admitted {
            Entry::Admitted
        } else if self.guard.is_none() || is_reserved(key) {
            Entry::New
        } else if let permits @ Some(_) = self.try_admit(demand, key) {
            Entry::Awaited(Decision { permits, waited: Duration::ZERO })
        } else {
            let executor = self.clone();
            let since = self.node.admission.now();
            return Ok(Request::Waiting(Box::pin(async move {
                let node = &executor.node;
                let permit = node.admit(demand, since, true).await;
                if executor.is_cancelled() {
                    return Err(CANCELLED.into());
                }
                let waited = node.admission.now().since(since);
                let decision = Decision { permits: permit.map(|it| it.hand_over()), waited };
                let entry = Entry::Awaited(decision);
                node.routers.put(Submission { execute, entry, batch, late });
                executor.end_of(completed, late_end).await
            })));
        };
        self.node.routers.put(Submission { execute, entry, batch, late });
        Ok(match late_end {
            None => Request::Sent(completed),
            late_end => Request::Waiting(Box::pin(self.clone().end_of(completed, late_end))),
        })
    }

    #[inline]
    fn try_admit(&self, demand: Demand, key: &Key) -> Option<Permits> {
        let register = || self.node.groups.register_of(key);
        self.node.admission.try_admit_client(demand, self.caller.allowance(), register)
    }

    async fn end_of(
        self,
        completed: oneshot::Receiver<Completed>,
        late_end: Option<oneshot::Receiver<Completed>>,
    ) -> RequestEnd {
        let first = completed.await.ok();
        let is_in_doubt = first.as_ref().is_some_and(|it| it.verdict == Verdict::Unknown);
        Ok(match late_end.filter(|_| is_in_doubt) {
            Some(late_end) => self.follow(late_end).await.or(first),
            None => first,
        })
    }

    /// Waits for the final verdict of a request in doubt, while the command is followed.
    pub(super) async fn follow(&self, late_end: oneshot::Receiver<Completed>) -> Option<Completed> {
        let guard = self.guard.as_ref()?;
        while_wanted(|| guard.is_followed(), late_end).await?.ok()
    }
}
