//! The handle to a cluster, and the thread that it keeps running.

use super::{
    CommandRecorder, EntityCalls, EntityNames, EntityRef, Failed, FlushReport, OneWayReceivers,
    client,
    jobs::JobReports,
    remote::SpanOrigin,
    requests::{ApiRequest, CommandRequest},
    retries::Producers,
    tells::TellQueues,
};
use log::warn;
use simpledynamo_actors::{
    entity::Entity,
    flow::SpanLog,
    messages::{QueueCapacity, RemoteRequest, errors},
};
use simpledynamo_data::{
    common::args::Failure,
    entity::{FailureKind, fencing::FencingToken, is_delete, traced},
};
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
};
use std::{
    sync::{Arc, OnceLock},
    thread::{self, JoinHandle},
    time::Duration,
};
use tokio::{
    runtime,
    sync::{Semaphore, mpsc, oneshot, watch},
    time::timeout,
};

/// A handle to the cluster, for a program that is one of its nodes or a client.
///
/// It is cheap to clone and can be used from any thread. See the [crate documentation](crate) for
/// an example.
#[derive(Clone)]
pub struct Ring {
    pub(super) link: Arc<RingLink>,
    /// `None` for a handle that does not keep its node running, such as a job's.
    pub(super) _thread: Option<Arc<RingThread>>,
    /// Set in the handle of a job or a remote actor.
    pub(super) origin: Option<SpanOrigin>,
    pub(super) recorder: Option<Arc<dyn CommandRecorder>>,
    /// Set in the handle of a singleton's instance.
    pub(super) fence: Option<FencingToken>,
    /// Set in the handle of a job.
    pub(super) reports: Option<Arc<JobReports>>,
}

pub(super) struct RingLink {
    /// `None` in client mode.
    embedded: Option<EmbeddedNode>,
    /// Set only in a simulation.
    pub(super) one_way_receivers: OnceLock<OneWayReceivers>,
    pub(super) requests: mpsc::UnboundedSender<ApiRequest>,
    /// The background thread's runtime. It provides the timers, so callers need no Tokio runtime.
    pub(super) runtime: runtime::Handle,
    pub(super) tells: Arc<TellQueues>,
    pub(super) producers: Producers,
    /// Limits a client's asks in flight, and so its producers at one entity.
    asks: Semaphore,
    /// Limits the messages to remote actors that are unsent or await a reply.
    pub(super) remote_capacity: QueueCapacity,
}

/// The node that runs inside this program.
pub(crate) struct EmbeddedNode {
    pub(super) spans: SpanLog,
    pub(super) tells: Arc<TellQueues>,
    pub(super) remote: mpsc::UnboundedSender<RemoteRequest>,
}

/// The thread of a node or client. Dropping this stops it.
pub(super) struct RingThread {
    stop: watch::Sender<bool>,
    thread: Option<JoinHandle<()>>,
}

impl Ring {
    /// Creates a handle whose requests go to `requests`, and whose tasks run on `runtime`. No other
    /// program may use the producers that follow `first_producer`.
    pub(crate) fn new(
        requests: mpsc::UnboundedSender<ApiRequest>,
        runtime: runtime::Handle,
        embedded: Option<EmbeddedNode>,
        first_producer: u64,
    ) -> Ring {
        let remote_capacity = QueueCapacity::default();
        let tells = embedded.as_ref().map_or_else(Arc::default, |node| Arc::clone(&node.tells));
        let link = RingLink {
            embedded,
            requests,
            runtime,
            tells,
            producers: Producers::new(first_producer),
            asks: Semaphore::new(client::CONCURRENCY),
            remote_capacity,
            one_way_receivers: OnceLock::new(),
        };
        Ring {
            link: Arc::new(link),
            _thread: None,
            origin: None,
            recorder: None,
            fence: None,
            reports: None,
        }
    }

    pub(crate) fn recorded_by(self, recorder: Arc<dyn CommandRecorder>) -> Ring {
        Ring { recorder: Some(recorder), ..self }
    }

    /// Also applies to the existing clones of this handle.
    pub(crate) fn record_one_way_receivers(&self, receivers: OneWayReceivers) {
        self.link.one_way_receivers.get_or_init(|| receivers);
    }

    /// The key of the job or remote actor that has this handle.
    pub(super) fn owner(&self) -> Option<&Key> {
        self.origin.as_ref().map(|origin| &origin.sender)
    }

    /// The channel to the node or client, which closes when that stops.
    pub(crate) fn requests(&self) -> &mpsc::UnboundedSender<ApiRequest> {
        &self.link.requests
    }

    /// A real client has a thread. A simulated one has none, and sends as its node.
    pub(super) fn is_real_client(&self) -> bool {
        self.link.embedded.is_none() && self._thread.is_some()
    }

    /// Passes a request to the node's remote service. Returns false if there is no running node.
    pub(super) fn request_remote(&self, request: RemoteRequest) -> bool {
        match &self.link.embedded {
            Some(node) => node.remote.send(request).is_ok(),
            None if self.is_real_client() => false,
            None => self.link.requests.send(ApiRequest::Remote(request)).is_ok(),
        }
    }

    /// Makes the last clone of this handle wait for its tells, set `stop` and join `thread`.
    pub(super) fn owning(self, thread: JoinHandle<()>, stop: watch::Sender<bool>) -> Ring {
        self.link.tells.await_at_exit();
        Ring { _thread: Some(Arc::new(RingThread { stop, thread: Some(thread) })), ..self }
    }

    /// Returns a reference to the entity with this name. The entity need not exist yet.
    #[must_use]
    pub fn get<E: Entity>(&self, name: impl Into<String>) -> EntityRef<E> {
        EntityRef::new(self.clone(), name.into())
    }

    /// Sends messages to several entities. Either all take effect, at one instant, or none does.
    ///
    /// `calls` is a tuple or a vector of [`EntityRef::call`]s, and the replies have the same shape.
    /// The first call's reference gives the time limit and the idempotency id.
    ///
    /// # Errors
    /// One message was refused, for example by [`Cx::refuse`](crate::Cx::refuse), or the outcome is
    /// unknown.
    pub async fn atomically<C: EntityCalls>(&self, calls: C) -> Result<C::Replies, Failed> {
        super::atomic::execute(self, calls).await
    }

    /// Lists the names of the entities of a type, in no particular order. This reads the names of
    /// all keys in the cluster, and is not a snapshot.
    #[must_use]
    pub fn list<E: Entity>(&self) -> EntityNames {
        EntityNames::new(self.clone(), E::NAME)
    }

    /// Waits for all messages that were sent with [`EntityRef::tell`] before this call. It gives
    /// up the tells to an entity that has been unavailable for 30 s.
    ///
    /// # Errors
    /// [`Failed::Unknown`] if such a message is in doubt, or else the first failure since the last
    /// call. [`Ring::flush_report`] also identifies the messages. A tell with a singleton's
    /// fencing token is reported only to a handle with that token.
    pub async fn flush(&self) -> Result<(), Failed> {
        self.flush_report().await.failure.map_or(Ok(()), Err)
    }

    /// Like [`Ring::flush`], and lists the tells that were given up.
    pub async fn flush_report(&self) -> FlushReport {
        self.link.tells.flush(&self.fence).await
    }

    /// Executes a command after the earlier tells to `keys`, the first of which is its own.
    pub(super) async fn execute(
        &self,
        (key, others): (Key, &[Key]),
        command: Command,
        within: Option<Duration>,
    ) -> Result<Reply, Failed> {
        let read = command.is_read();
        let answer = async {
            for key in std::iter::once(&key).chain(others) {
                self.link.tells.wait_for(key).await?;
            }
            // An embedded node dies only with its program, and its router repeats the command.
            if read || self.link.embedded.is_some() || is_delete(&command) {
                return self.send(key, command).await;
            }
            // The semaphore is never closed.
            let _permit = self.link.asks.acquire().await;
            Box::pin(self.send_with_retries(&key, command)).await
        };
        let Some(span) = within else { return answer.await };
        let answer = {
            let _timers = self.link.runtime.enter();
            timeout(span, answer)
        };
        let late = || {
            if read {
                Failed::local(FailureKind::Unavailable, "no answer in time")
            } else {
                Failed::Unknown
            }
        };
        answer.await.unwrap_or_else(|_| Err(late()))
    }

    pub(super) async fn send(&self, key: Key, command: Command) -> Result<Reply, Failed> {
        match self.answer(key, command).await.map_err(Failed::of)? {
            Reply::Error(text) => Err(Failed::of(text.into())),
            reply => Ok(reply),
        }
    }

    pub(crate) async fn answer(&self, key: Key, mut command: Command) -> Result<Reply, Failure> {
        if let Some(EmbeddedNode { spans, .. }) = &self.link.embedded {
            let span = match &self.origin {
                Some(origin) => {
                    spans.new_child_id(origin.parent(), &String::from_utf8_lossy(&origin.sender))
                }
                None => spans.new_id(false),
            };
            command = traced(command, span);
        }
        let Some(recorder) = &self.recorder else { return self.submit(key, command).await };
        let number = recorder.called(&key, &command, self.owner());
        let read = command.is_read();
        // The mailboxes of a crashed simulated node keep their requests while a handle exists.
        let result = tokio::select! {
            biased;
            result = self.submit(key, command) => result,
            () = self.link.requests.closed() => errors::into_reply(None, read),
        };
        recorder.returned(number, &result);
        result
    }

    async fn submit(&self, key: Key, command: Command) -> Result<Reply, Failure> {
        let read = command.is_read();
        let fence = self.fence.as_ref().filter(|_| !read);
        let (reply, end) = oneshot::channel();
        let request = CommandRequest { key, command, reply };
        // If the node has stopped, `reply` is dropped, which is handled below.
        let _ = self.link.requests.send(match fence {
            Some(token) => ApiRequest::Fenced(request, token.clone()),
            None => ApiRequest::Command(request),
        });
        end.await.unwrap_or_else(|_| errors::into_reply(None, read))
    }
}

impl Drop for RingThread {
    fn drop(&mut self) {
        let thread = self.thread.take().filter(|it| it.thread().id() != thread::current().id());
        if thread.is_some() {
            TellQueues::wait_at_exit();
        }
        self.stop.send_replace(true);
        if thread.is_some_and(|thread| thread.join().is_err()) {
            warn!("the node panicked");
        }
    }
}
