//! Remote service: carries calls and replies between programs and their remote actors.
//!
//! The service runs on the main thread, and runs no code of the program, not even a decoder. It
//! never repeats a call, and one channel, one link and one inbox keep a sender's calls in order.

use crate::{
    bridge::{BridgeSender, Sent},
    common::{
        busy_poll::BusyPoll, context::NodeContext, log_limit::LogLimiter, peer_status::PeerStatuses,
    },
    flow::{Cause, OpenSpan, Recorder, RemoteSpans, delivery::is_observed},
    messages::{
        CallReceivers, FromNode, IncomingCall, OutgoingCall, RemoteLink, RemoteRequest,
        RemoteResult, SubscribeLiveness,
    },
};
use actix::Recipient;
use simpledynamo_data::entity::{DeliveryKind, SpanId};
use simpledynamo_protocol::{
    clients::remote_calls::PendingCalls,
    message::{Actor, CallContext, Message, RemoteCall, RemoteErrorKind, RemoteReply},
    record::Key,
    ring::NodeId,
    time::Time,
};
use std::{
    cell::{Cell, RefCell},
    pin::pin,
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc, oneshot},
    time::sleep,
};

/// Requests that the service handles before other actors may run.
const BATCH_MAX: usize = 256;
/// How long a node's first call waits for peers that have never answered.
const STARTUP_WAIT: Duration = Duration::from_secs(1);
const STARTUP_CHECK_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) struct RemoteDeps {
    pub(crate) node: NodeContext,
    pub(crate) bridge: BridgeSender,
    pub(crate) recorder: Recorder,
    pub(crate) peers: PeerStatuses,
    pub(crate) detector: Recipient<SubscribeLiveness>,
    pub(crate) peer_bytes: usize,
}

struct Caller {
    reply: oneshot::Sender<RemoteResult>,
    permit: Option<OwnedSemaphorePermit>,
    span: Option<OpenSpan>,
}

impl Caller {
    fn answer(self, result: RemoteResult) {
        finish_span(self.span, result.as_ref().err());
        // The caller's next message may need the capacity.
        drop(self.permit);
        // The caller may have stopped waiting.
        let _ = self.reply.send(result);
    }
}

fn finish_span(span: Option<OpenSpan>, error: Option<&RemoteErrorKind>) {
    if let Some(span) = span {
        span.finish(error);
    }
}

pub(crate) struct RemoteService {
    deps: RemoteDeps,
    pub(crate) link: RemoteLink,
    requests: Cell<Option<mpsc::UnboundedReceiver<RemoteRequest>>>,
    pending: RefCell<PendingCalls<Caller>>,
    failures: LogLimiter,
    spans: Arc<RemoteSpans>,
}

impl RemoteService {
    pub(crate) fn new(deps: RemoteDeps) -> Rc<RemoteService> {
        let (requests, incoming) = mpsc::unbounded_channel();
        Rc::new(RemoteService {
            link: RemoteLink { requests, inboxes: Arc::default() },
            requests: Cell::new(Some(incoming)),
            pending: RefCell::new(PendingCalls::new(deps.node.incarnation)),
            failures: LogLimiter::of(8),
            spans: Arc::new(RemoteSpans {
                log: deps.recorder.spans().clone(),
                clock: deps.node.clock.clone(),
                me: deps.node.me,
            }),
            deps,
        })
    }

    /// Serves the program's requests. An unused service sets no timer.
    pub(crate) async fn run(self: Rc<Self>) {
        let Some(mut requests) = self.requests.take() else { return };
        let clock = &self.deps.node.clock;
        let mut batch = Vec::new();
        let mut timer = pin!(sleep(Duration::MAX));
        let mut timer_due = None;
        let mut has_sent = false;
        let mut busy_poll = BusyPoll::new(self.deps.node.has_threads);
        loop {
            tokio::select! {
                biased;
                () = &mut timer, if timer_due.is_some() => {
                    timer_due = None;
                    for caller in self.pending.borrow_mut().expire(clock.mono()) {
                        caller.answer(Err(RemoteErrorKind::TimedOut));
                    }
                }
                _ = requests.recv_many(&mut batch, BATCH_MAX) => {}
            }
            if !has_sent && batch.iter().any(|it| matches!(it, RemoteRequest::Send(..))) {
                has_sent = true;
                self.await_peers().await;
            }
            let now = clock.mono();
            self.deps.recorder.turn_at(now);
            let is_full = batch.len() == BATCH_MAX;
            batch.drain(..).for_each(|request| self.handle(now, request));
            let due = self.pending.borrow().due();
            if let Some(due) = due.filter(|due| timer_due != Some(*due)) {
                timer_due = Some(due);
                timer.set(sleep(due.since(now)));
            }
            if is_full {
                tokio::task::yield_now().await;
            }
            busy_poll.note_message();
            // The node's other tasks run first, so that the bridge sends the call.
            while busy_poll.is_polling() && requests.is_empty() {
                tokio::task::yield_now().await;
                busy_poll.yield_core();
            }
        }
    }

    /// Nodes that start together are not connected yet when their programs begin to send.
    async fn await_peers(&self) {
        let NodeContext { me, clock, ring, .. } = &self.deps.node;
        let end = clock.mono() + STARTUP_WAIT;
        let is_silent = |node| node != *me && self.deps.peers.of(node).is_none();
        while clock.mono() < end && ring.get().nodes().any(is_silent) {
            sleep(STARTUP_CHECK_INTERVAL).await;
        }
    }

    fn handle(self: &Rc<Self>, now: Time, request: RemoteRequest) {
        match request {
            RemoteRequest::Send(outgoing, receivers) => self.send(now, outgoing, receivers),
            RemoteRequest::Reply(IncomingCall { from, call, cause, span, _permit, .. }, result) => {
                finish_span(span.map(|boxed| *boxed), result.as_ref().err());
                self.reply(from, call, cause, result);
            }
            RemoteRequest::Subscribe(subscription) => self.deps.detector.do_send(subscription),
        }
    }

    fn send(self: &Rc<Self>, now: Time, outgoing: OutgoingCall, receivers: CallReceivers) {
        let OutgoingCall { target, body, timeout, origin, mut permit } = outgoing;
        let call = RemoteCall { rpc: None, target, body, context: None };
        let deadline = now + timeout;
        match receivers {
            CallReceivers::One(node, reply) => {
                let caller = reply.map(|reply| Caller { reply, permit: Some(permit), span: None });
                self.call(node, call, &origin, deadline, caller);
            }
            CallReceivers::All(None) => {
                let ring = self.deps.node.ring.get();
                ring.nodes()
                    .for_each(|node| self.call(node, call.clone(), &origin, deadline, None));
            }
            CallReceivers::All(Some(replies)) => {
                let ring = self.deps.node.ring.get();
                let share = permit.num_permits() / ring.nodes().count().max(1);
                let results = ring.nodes().map(|node| {
                    let (reply, result) = oneshot::channel();
                    let caller = Caller { reply, permit: permit.split(share), span: None };
                    self.call(node, call.clone(), &origin, deadline, Some(caller));
                    (node, result)
                });
                // The caller may have stopped waiting.
                let _ = replies.send(results.collect());
            }
        }
    }

    fn call(
        self: &Rc<Self>,
        to: NodeId,
        call: RemoteCall,
        origin: &CallContext,
        deadline: Time,
        caller: Option<Caller>,
    ) {
        let context = self.spans.new_context(origin);
        let rpc = caller.map(|mut caller| {
            caller.span = self.spans.open(&context, DeliveryKind::Ask, &call.target, to);
            self.pending.borrow_mut().begin(to, deadline, caller)
        });
        let target = call.target.clone();
        let sent = if self.is_congested(to) {
            Err(RemoteErrorKind::QueueFull)
        } else {
            let call = RemoteCall { rpc, context: Some(context.clone()), ..call };
            self.transmit(to, call.into(), Cause::NONE)
        };
        match (sent, rpc) {
            (Ok(()), _) => {}
            (Err(error), Some(rpc)) => {
                self.finish(to, RemoteReply { rpc, target, result: Err(error) });
            }
            (Err(error), None) => {
                finish_span(
                    self.spans.open(&context, DeliveryKind::Send, &target, to),
                    Some(&error),
                );
                self.warn(&target, to, &error);
            }
        }
    }

    fn reply(
        self: &Rc<Self>,
        to: NodeId,
        call: RemoteCall,
        cause: Cause,
        mut result: RemoteResult,
    ) {
        let RemoteCall { rpc, target, .. } = call;
        let Some(rpc) = rpc else {
            if let Err(error) = result {
                self.warn(&target, self.deps.node.me, &error);
            }
            return;
        };
        const CONGESTED: &str = "the queue of the connection is full";
        if result.as_ref().is_ok_and(|body| body.len() > CONGESTED.len()) && self.is_congested(to) {
            result = Err(RemoteErrorKind::ReplyFailed(CONGESTED.to_owned()));
        }
        // The caller times out if the reply is dropped.
        let _ = self.transmit(to, RemoteReply { rpc, target, result }.into(), cause);
    }

    /// Most of a link's buffer is reserved for the store.
    fn is_congested(&self, peer: NodeId) -> bool {
        self.deps.bridge.waiting(peer) > self.deps.peer_bytes / 4
    }

    fn transmit(
        self: &Rc<Self>,
        to: NodeId,
        message: Message,
        cause: Cause,
    ) -> Result<(), RemoteErrorKind> {
        if to == self.deps.node.me {
            let cause = self.deps.recorder.local(&message, cause.into());
            self.deliver_locally(FromNode { from: to, message, cause, epoch: 0 });
            return Ok(());
        }
        match self.deps.bridge.send(to, &message, cause) {
            Sent::Queued => Ok(()),
            Sent::Full | Sent::TooLarge => Err(RemoteErrorKind::QueueFull),
            Sent::Unconnected | Sent::TooLate => Err(RemoteErrorKind::Unreachable),
            Sent::NoSuchPeer => Err(RemoteErrorKind::UnknownNode),
        }
    }

    fn deliver_locally(self: &Rc<Self>, local: FromNode) {
        let recorder = &self.deps.recorder;
        if !(is_observed() && local.intercept(recorder, Actor::Client, self, Self::deliver_locally))
        {
            self.receive(local.from, local.message, local.cause);
        }
    }

    /// The dispatcher calls this directly, so a peer's calls wait only in bounded inboxes.
    #[inline(never)]
    pub(crate) fn receive(self: &Rc<Self>, from: NodeId, message: Message, cause: Cause) {
        match message {
            Message::RemoteReply(reply) => self.finish(from, reply),
            Message::RemoteCall(mut call) => {
                let context = call.context.take().unwrap_or_default();
                if let Err(error) = self.enqueue(from, &call, &context, cause) {
                    finish_span(self.receiver_span(&call, &context), Some(&error));
                    self.reply(from, call, cause, Err(error));
                }
            }
            _ => {}
        }
    }

    fn enqueue(
        &self,
        from: NodeId,
        call: &RemoteCall,
        context: &CallContext,
        cause: Cause,
    ) -> Result<(), RemoteErrorKind> {
        let inboxes = self.link.inboxes.get().ok_or(RemoteErrorKind::Unreachable)?;
        let mut names = call.target.rsplitn(2, |byte| *byte == b'/');
        let message = names.next().unwrap_or_default();
        let inbox = names.next().and_then(|actor| inboxes.get(actor));
        let inbox = inbox.ok_or(RemoteErrorKind::UnknownActor)?;
        let handler = inbox.messages.iter().position(|name| name.as_bytes() == message);
        let handler = handler.ok_or(RemoteErrorKind::UnknownMessage)?;
        let queued = inbox.capacity.reserve(call.body.len()).and_then(|_permit| {
            let incoming = IncomingCall {
                call: call.clone(),
                handler,
                from,
                cause,
                span_id: SpanId(context.span),
                span: self.receiver_span(call, context).map(Box::new),
                _permit,
            };
            inbox.queue.send(incoming).map_err(|_| RemoteErrorKind::Unreachable)
        });
        let counter = if queued.is_ok() { &inbox.stats.received } else { &inbox.stats.rejected };
        counter.increment();
        queued
    }

    fn receiver_span(&self, call: &RemoteCall, context: &CallContext) -> Option<OpenSpan> {
        if call.rpc.is_some() {
            return None;
        }
        self.spans.open(context, DeliveryKind::Send, &call.target, self.deps.node.me)
    }

    fn finish(&self, from: NodeId, reply: RemoteReply) {
        if let Some(caller) = self.pending.borrow_mut().finish(from, reply.rpc) {
            caller.answer(reply.result);
        }
    }

    fn warn(&self, target: &Key, node: NodeId, error: &RemoteErrorKind) {
        self.failures.warn(|| format!("do_send of {target} to node {node} failed: {error}"));
    }
}
