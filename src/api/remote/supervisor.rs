//! Supervisor of a remote actor: feeds it from its inbox, and replaces it after a panic or a stop.

use super::{
    RemoteActor, RemoteHandler,
    backoff::RestartBackoff,
    handler::Responder,
    singleton::{Candidacy, Term},
};
use crate::api::user_code;
use actix::{ActorContext, ActorFuture, AsyncContext, Context, dev::ContextFut};
use futures::FutureExt;
use simpledynamo_actors::{
    common::{busy_poll::BusyPoll, log_limit::LogLimiter},
    entity::catch_panic,
    messages::{IncomingCall, RemoteActorState, RemoteActorStats, RemoteRequest},
};
use simpledynamo_data::entity::fencing::FencingToken;
use simpledynamo_protocol::{message::RemoteErrorKind, singleton::SingletonCause};
use std::{
    cell::RefCell,
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{self, Poll, ready},
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

pub(super) struct Supervisor {
    pub(super) name: String,
    /// Outlives each instance of the actor.
    pub(super) inbox: RefCell<mpsc::UnboundedReceiver<IncomingCall>>,
    /// Set for a singleton, whose instances each need a term.
    pub(super) candidacy: Option<Candidacy>,
    pub(super) service: mpsc::UnboundedSender<RemoteRequest>,
    pub(super) has_thread: bool,
    pub(super) observer: Option<super::ActorObserver>,
    pub(super) hides_panics: bool,
    pub(super) has_handled: Arc<AtomicBool>,
    /// Whether a handler has returned its result since the last restart.
    pub(super) has_completed_call: Arc<AtomicBool>,
    pub(super) stats: Arc<RemoteActorStats>,
}

impl Supervisor {
    /// Runs until the node stops.
    pub(super) async fn run<A: RemoteActor>(
        self: Rc<Self>,
        create: impl Fn(Option<FencingToken>) -> A,
    ) {
        if cfg!(panic = "abort") && self.has_thread {
            super::abort::park_on_panic(self.clone());
        }
        let limiter = LogLimiter::of(8);
        let mut backoff = RestartBackoff::default();
        while !self.service.is_closed() {
            let mut term = None;
            if let Some(candidacy) = &self.candidacy {
                self.set_state(RemoteActorState::Standby);
                let Some(next) = self.wait_for(candidacy.next_term()).await else { return };
                term = Some(next);
            }
            let token = term.as_ref().map(|term| term.token.clone());
            self.set_state(RemoteActorState::Running);
            self.has_completed_call.store(false, Ordering::Relaxed);
            let started = Instant::now();
            let panic = self.run_instance(|| create(token.clone()), term.as_mut()).await.err();
            let was_deposed = term.is_some_and(Term::end);
            let name = &self.name;
            if self.service.is_closed() {
                if let Some(why) = panic {
                    log::warn!("the remote actor {name} {why}");
                }
                return;
            }
            if was_deposed && panic.is_none() {
                continue;
            }
            if let Some(token) = token.filter(|_| !was_deposed) {
                let cause =
                    if panic.is_some() { SingletonCause::Panic } else { SingletonCause::Stop };
                self.stats.record(token.number, cause);
            }
            let why = panic.as_deref().unwrap_or("stopped");
            let delay = backoff
                .next_delay(started.elapsed(), self.has_completed_call.load(Ordering::Relaxed));
            let number = self.stats.restarts.get() + 1;
            self.set_state(RemoteActorState::Restarting);
            limiter
                .warn(|| format!("the remote actor {name} {why}; restart {number} in {delay:?}"));
            if self.wait_for(sleep(delay)).await.is_some() {
                self.stats.restarts.increment();
            }
        }
    }

    /// Waits between two instances. Returns `None` if the node stops.
    async fn wait_for<T>(&self, event: impl Future<Output = T>) -> Option<T> {
        // The next instance of a singleton may run at another node, so its calls must not wait here.
        let refuse_calls = poll_fn(|task| {
            while let Some(call) = ready!(self.inbox.borrow_mut().poll_recv(task)) {
                let refusal = RemoteRequest::Reply(call, Err(RemoteErrorKind::Unreachable));
                // The node may have stopped.
                let _ = self.service.send(refusal);
            }
            Poll::Ready(())
        });
        tokio::select! {
            biased;
            () = self.service.closed() => None,
            output = event => Some(output),
            () = refuse_calls, if self.candidacy.is_some() => None,
        }
    }

    pub(super) fn set_state(&self, state: RemoteActorState) {
        *self.stats.state.lock() = state;
    }

    async fn run_instance<A: RemoteActor>(
        self: &Rc<Self>,
        create: impl Fn() -> A,
        term: Option<&mut Term>,
    ) -> Result<(), String> {
        let mut ctx = Context::new();
        ctx.spawn(InboxReader {
            supervisor: self.clone(),
            handlers: A::handlers(),
            busy_poll: BusyPoll::new(self.has_thread),
        });
        let mut instance = Instance(ctx.into_future(self.catch(create)?));
        let running = poll_fn(|task| self.catch(|| self.poll(&mut instance, task))?.map(Ok));
        let end = tokio::select! {
            biased;
            // This comes first, or a full inbox could keep a deposed instance running.
            () = Term::until_lost(term) => None,
            end = running => Some(end),
            () = self.service.closed() => None,
        };
        let end = end.unwrap_or_else(|| {
            instance.0.ctx().stop();
            self.catch(|| _ = (&mut instance.0).now_or_never())
        });
        end.and(self.catch(|| drop(instance)))
    }

    fn poll<A: RemoteActor>(
        &self,
        instance: &mut Instance<A>,
        task: &mut task::Context<'_>,
    ) -> Poll<()> {
        let result = instance.0.poll_unpin(task);
        // Only the inbox reader can show the actor to the observer, and timers may run after it.
        if self.observer.is_some() && result.is_pending() {
            instance.0.poll_unpin(task)
        } else {
            result
        }
    }

    fn observe(&self, actor: Option<&dyn std::any::Any>) {
        if let Some(observer) = &self.observer {
            observer(&self.name, actor);
        }
    }

    /// Unwind safety: the instance is discarded after a panic.
    fn catch<T>(&self, code: impl FnOnce() -> T) -> Result<T, String> {
        if self.hides_panics {
            return catch_panic(code);
        }
        user_code::catch(code).map_err(|text| format!("panicked: {text}"))
    }
}

struct Instance<A: RemoteActor>(ContextFut<A, Context<A>>);

/// actix polls a live actor when it is dropped, which is wrong after a panic or a simulated crash.
impl<A: RemoteActor> Drop for Instance<A> {
    fn drop(&mut self) {
        self.0.ctx().terminate();
    }
}

/// Calls the handlers directly: the actix mailbox would cost allocations, and die with the actor.
struct InboxReader<A: RemoteActor> {
    supervisor: Rc<Supervisor>,
    handlers: Vec<RemoteHandler<A>>,
    busy_poll: BusyPoll,
}

impl<A: RemoteActor> Drop for InboxReader<A> {
    fn drop(&mut self) {
        self.supervisor.observe(None);
    }
}

impl<A: RemoteActor> ActorFuture<A> for InboxReader<A> {
    type Output = ();

    fn poll(
        self: Pin<&mut Self>,
        actor: &mut A,
        ctx: &mut Context<A>,
        task: &mut task::Context<'_>,
    ) -> Poll<()> {
        let InboxReader { supervisor, handlers, busy_poll } = self.get_mut();
        let Supervisor { inbox, service, has_handled, has_completed_call, .. } = &**supervisor;
        // The context polls all its futures again after a wait.
        while !ctx.waiting() {
            supervisor.observe(Some(&*actor));
            let next = inbox.borrow_mut().poll_recv(task);
            if next.is_pending() && busy_poll.is_polling() {
                busy_poll.yield_core();
                task.waker().wake_by_ref();
            }
            let Some(incoming) = ready!(next) else { break };
            busy_poll.note_message();
            let handler = handlers.get(incoming.handler);
            let responder = Responder {
                incoming: Some(incoming),
                service: service.clone(),
                has_completed_call: has_completed_call.clone(),
            };
            let is_handled = handler.is_some_and(|it| (it.handle)(actor, ctx, responder));
            if is_handled && !has_handled.load(Ordering::Relaxed) {
                has_handled.store(true, Ordering::Relaxed);
            }
        }
        supervisor.observe(Some(&*actor));
        Poll::Pending
    }
}
