//! Candidate: executes the election of one singleton, and grants terms to the actor's supervisor.

use super::Singletons;
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use simpledynamo_actors::messages::{RemoteActorState, RemoteActorStats};
use simpledynamo_data::entity::fencing::{FencingToken, token_key};
use simpledynamo_protocol::singleton::{Election, SingletonCause};
use std::{rc::Rc, sync::Arc, time::Duration};
use tokio::{
    sync::{mpsc, oneshot},
    task::spawn_local,
    time::sleep,
};

const TICK: Duration = Duration::from_millis(50);
/// A node whose admission queue is this old counts as overloaded.
const OVERLOAD_WAIT: Duration = Duration::from_millis(100);

/// The right to run one instance. Dropping it releases the lease.
pub(crate) struct Term {
    pub(crate) token: FencingToken,
    /// Closes when the node has lost the lease.
    lost: oneshot::Receiver<()>,
}

impl Term {
    /// Never resolves without a term.
    pub(crate) async fn until_lost(term: Option<&mut Term>) {
        match term {
            Some(term) => _ = (&mut term.lost).await,
            None => std::future::pending().await,
        }
    }

    /// Ends the term, and returns whether it was lost before.
    pub(crate) fn end(mut self) -> bool {
        self.lost.try_recv() == Err(oneshot::error::TryRecvError::Closed)
    }
}

/// A supervisor's handle to its candidate.
pub(crate) struct Candidacy(mpsc::UnboundedSender<oneshot::Sender<Term>>);

impl Candidacy {
    pub(crate) fn start(
        singletons: &Rc<Singletons>,
        name: &str,
        stats: Arc<RemoteActorStats>,
    ) -> Candidacy {
        let (sender, requests) = mpsc::unbounded_channel();
        stats.singleton.lock().get_or_insert_default();
        let candidate = Candidate {
            name: name.to_owned(),
            election: Election::new(singletons.executor.me()),
            stats,
            requests,
            waiting: None,
            granted: None,
        };
        singletons.candidates.borrow_mut().push(spawn_local(candidate.run(singletons.clone())));
        Candidacy(sender)
    }

    /// Waits until this node is elected, which never happens once it shuts down.
    pub(crate) async fn next_term(&self) -> Term {
        let (sender, term) = oneshot::channel();
        let _ = self.0.send(sender);
        match term.await {
            Ok(term) => term,
            Err(_) => std::future::pending().await,
        }
    }
}

struct GrantedTerm {
    token: u64,
    lost: oneshot::Sender<()>,
}

struct Candidate {
    name: String,
    election: Election,
    stats: Arc<RemoteActorStats>,
    /// Has at most one request, because the supervisor waits for each answer.
    requests: mpsc::UnboundedReceiver<oneshot::Sender<Term>>,
    waiting: Option<oneshot::Sender<Term>>,
    granted: Option<GrantedTerm>,
}

impl Candidate {
    async fn run(mut self, singletons: Rc<Singletons>) {
        let clock = singletons.executor.clock();
        let mut in_flight = FuturesUnordered::new();
        loop {
            let is_stopping = singletons.is_stopping.get();
            self.follow_supervisor(is_stopping);
            if is_stopping && in_flight.is_empty() && !self.election.has_lease() {
                return;
            }
            if singletons.node.admission.status().longest_wait >= OVERLOAD_WAIT {
                self.election.note_overload(clock.mono());
            }
            while let Some(request) = self.election.poll(clock.mono()) {
                let reply = singletons.execute(request.command(&self.name));
                in_flight.push(reply.map(move |reply| (request, reply)));
            }
            self.follow_election();
            tokio::select! {
                biased;
                Some((request, reply)) = in_flight.next() => {
                    self.election.answered(clock.mono(), request, reply);
                }
                () = sleep(TICK) => {}
            }
        }
    }

    fn follow_supervisor(&mut self, is_stopping: bool) {
        // After a panic with `panic = "abort"`, the actor's thread never drops its term.
        let can_run = !is_stopping && *self.stats.state.lock() != RemoteActorState::Stopped;
        if let Some(GrantedTerm { token, lost }) =
            self.granted.take_if(|term| !can_run || term.lost.is_closed())
        {
            // The supervisor records the end of an instance that has dropped its term.
            if !lost.is_closed() {
                let cause =
                    if is_stopping { SingletonCause::Shutdown } else { SingletonCause::Panic };
                self.stats.record(token, cause);
            }
            log::info!("this node releases the singleton {} with token {token}", self.name);
            // The next instance needs its own token, even if the supervisor already waits.
            self.election.set_candidate(false);
        }
        if self.granted.is_none() && self.waiting.is_none() {
            self.waiting = self.requests.try_recv().ok();
        }
        self.election.set_candidate(can_run && (self.waiting.is_some() || self.granted.is_some()));
    }

    fn follow_election(&mut self) {
        let name = &self.name;
        let current = self.election.token();
        if let Some(GrantedTerm { token, .. }) =
            self.granted.take_if(|term| current != Some(term.token))
        {
            let cause = self.election.stop_cause();
            self.stats.record(token, cause);
            log::warn!(
                "the singleton {name} stops at this node, which has lost token {token}: {}",
                cause.name()
            );
        }
        if let Some(token) = current
            && let Some(supervisor) = self.waiting.take()
        {
            let cause = self.election.start_cause();
            self.stats.record(token, cause);
            log::info!(
                "the singleton {name} starts at this node with token {token}: {}",
                cause.name()
            );
            let (sender, lost) = oneshot::channel();
            let term = Term { token: FencingToken { key: token_key(name), number: token }, lost };
            // If the supervisor has ended, the term is dropped, and so released.
            let _ = supervisor.send(term);
            self.granted = Some(GrantedTerm { token, lost: sender });
        }
    }
}
