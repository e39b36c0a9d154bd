//! Delegation: a command on entities that this node's program declines runs at another node.
//!
//! A transaction can run at any node, so that node need not be a replica of any key. The nodes are
//! asked one after the other, and a write whose outcome is unknown goes to no further one.

use super::{
    Outbox, Turn,
    calls::{CallEnd, RepeatedCalls},
    tickets::{RUNNING_MAX, Redemption, Tickets},
};
use crate::{
    bridge::BridgeSender,
    broken::{Rule, is_broken},
    execution::Executor,
    flow::Cause,
    messages::{DelegationRequest, Origin},
    transaction::RecentKeys,
};
use simpledynamo_data::{
    entity::{Decline, EntityTypes, invocations},
    frame::Frame,
    value::Key,
};
use simpledynamo_protocol::{
    message::{
        RpcId,
        delegations::{Delegate, Delegated, DelegationResult, EntityCommand, Ticket},
    },
    outcome::{CommandError, Outcome},
    ring::NodeId,
};
use std::{cell::RefCell, collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};
use tokio::{
    sync::{Semaphore, mpsc},
    time::{Instant, sleep},
};

/// A node that has been silent for this long does not count as running.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How often a client's command goes to the silent nodes that may have its program.
const PASSES_MAX: u32 = 3;
/// The commands on an entity have dry runs for this long after one has stayed unanswered.
const SUSPECT_FOR: Duration = Duration::from_secs(60);
/// For this long after a delegated command, the work of its entities is delegated at once.
const RECENT_FOR: Duration = Duration::from_secs(5);

const UNANSWERED: CommandError = CommandError::unknown(
    "UNKNOWN - the outcome is not known: a node with another program got the message, and did not answer",
);

pub(crate) struct Delegation {
    pub(super) calls: RepeatedCalls<DelegationResult>,
    tickets: RefCell<Tickets>,
    started: Instant,
    /// When each node last ran a command that this node had declined.
    last_run: RefCell<BTreeMap<NodeId, Instant>>,
    /// The incarnations whose programs have no entity type.
    without_entities: RefCell<BTreeMap<NodeId, u64>>,
    unanswered: RefCell<RecentKeys>,
    recent: RefCell<RecentKeys>,
}

impl Delegation {
    pub(crate) fn new(bridge: BridgeSender, first: RpcId) -> Delegation {
        Delegation {
            calls: RepeatedCalls::new(bridge, first),
            tickets: RefCell::new(Tickets::new(first.incarnation)),
            started: Instant::now(),
            last_run: RefCell::default(),
            without_entities: RefCell::default(),
            unanswered: RefCell::new(RecentKeys::new(SUSPECT_FOR)),
            recent: RefCell::new(RecentKeys::new(RECENT_FOR)),
        }
    }

    /// Whether a command on the entity has just needed another node, so that its replicas would
    /// probably decline the next one.
    pub(super) fn is_recent(&self, key: &Key) -> bool {
        self.recent.borrow().contains(key, Instant::now())
    }
}

/// One node's answer to a command.
enum PeerAnswer {
    Ended(Outcome),
    Declined(Decline),
    /// The node could not run the transaction, whatever its program.
    Unavailable(CommandError),
    /// The command has had no effect there.
    Silent,
}

impl Outbox {
    /// Delegates the commands of this node's executors.
    pub(super) async fn serve_executors(
        self: Rc<Self>,
        mut requests: mpsc::Receiver<DelegationRequest>,
    ) {
        let capacity = Arc::new(Semaphore::new(RUNNING_MAX));
        while let Ok(permit) = capacity.clone().acquire_owned().await
            && let Some(DelegationRequest { origin, command, decline, reply }) =
                requests.recv().await
        {
            let outbox = self.clone();
            tokio::task::spawn_local(async move {
                if !reply.is_closed() {
                    let _ = reply.send(outbox.ask_all_peers(&command, origin, decline).await);
                }
                drop(permit);
            });
        }
    }

    /// If all nodes decline, the reply is the decline of the one that got furthest.
    async fn ask_all_peers(
        &self,
        command: &EntityCommand,
        origin: Origin,
        mut decline: Decline,
    ) -> Outcome {
        let mut nodes = self.peers_with_entities();
        let mut unavailable = None;
        // A stored message would keep its turn from other entities while it waits here.
        let passes = if origin == Origin::Client { PASSES_MAX } else { 1 };
        for pass in 0..passes {
            if pass > 0 {
                sleep(self.replicas.stagger() * pass).await;
            }
            let mut silent = Vec::new();
            for node in nodes {
                match self.ask_peer(node, command).await {
                    PeerAnswer::Ended(outcome) => return outcome,
                    PeerAnswer::Declined(other) => decline = decline.max(other),
                    PeerAnswer::Unavailable(error) => unavailable = Some(error),
                    PeerAnswer::Silent => silent.push(node),
                }
            }
            silent.retain(|node| self.may_have_program(*node, origin, &decline));
            nodes = silent;
            if nodes.is_empty() {
                return unavailable.map_or(Ok(Frame::Error(decline.into_error())), Err);
            }
        }
        let node = nodes.first().copied().unwrap_or(self.me);
        let reason = decline.into_reason().map(|text| format!(": {text}")).or_else(|| {
            let first = invocations(&command.command).into_iter().next()?;
            Some(format!(" {}", Key::from(&first.message[..])))
        });
        Err(format!(
            "NOQUORUM - not applied: node {node} does not answer, and no other node can handle the \
             message{}",
            reason.unwrap_or_default()
        )
        .into())
    }

    /// The nodes to ask, beginning with the one that has run a command last.
    fn peers_with_entities(&self) -> Vec<NodeId> {
        let Delegation { last_run, without_entities, .. } = &self.delegation;
        let may_run = |node: &NodeId| {
            let incarnation = self.peers.of(*node).map(|peer| peer.status.incarnation);
            incarnation.is_none_or(|it| without_entities.borrow().get(node) != Some(&it))
        };
        let ring = self.replicas.ring.get();
        let mut nodes = Vec::from_iter(ring.nodes().filter(|it| *it != self.me).filter(may_run));
        nodes.sort_by_key(|node| std::cmp::Reverse(last_run.borrow().get(node).copied()));
        nodes
    }

    /// Whether a failure must wait for a silent node. Without a sign of another program, a client's
    /// message is probably a mistake, and a dead node must not hide that.
    fn may_have_program(&self, node: NodeId, origin: Origin, decline: &Decline) -> bool {
        let heard = self.peers.of(node).map_or(self.delegation.started, |peer| peer.heard);
        let has_sign = origin == Origin::Stored
            || matches!(decline, Decline::NewerValue(_))
            || self.delegation.last_run.borrow().contains_key(&node);
        heard.elapsed() < SILENCE_MAX
            && (has_sign || !self.replicas.suspected.borrow().contains(&node))
    }

    async fn ask_peer(&self, node: NodeId, command: &EntityCommand) -> PeerAnswer {
        let Delegation { last_run, without_entities, unanswered, recent, .. } = &self.delegation;
        let Some(key) = command.keys.first() else { return PeerAnswer::Silent };
        // A node that has never sent its status is probably down.
        if self.replicas.suspected.borrow().contains(&node) || self.peers.of(node).is_none() {
            self.replicas.check(node);
            return PeerAnswer::Silent;
        }
        let ticket = match self.call_peer(node, key, None).await.response {
            Some(DelegationResult::Ticket(ticket)) => ticket,
            Some(DelegationResult::NoEntities(incarnation)) => {
                without_entities.borrow_mut().insert(node, incarnation);
                return PeerAnswer::Declined(Decline::UnknownMessage);
            }
            _ => return PeerAnswer::Silent,
        };
        let is_suspect = command.is_suspect || unanswered.borrow().contains(key, Instant::now());
        let request = (ticket, EntityCommand { is_suspect, ..command.clone() });
        let CallEnd { response, has_timed_out } = self.call_peer(node, key, Some(request)).await;
        match response {
            Some(DelegationResult::Reply(reply)) => {
                let reply = Frame::from(reply);
                Decline::of(&reply).map(PeerAnswer::Declined).unwrap_or_else(|| {
                    last_run.borrow_mut().insert(node, Instant::now());
                    recent.borrow_mut().insert(&command.keys, Instant::now());
                    PeerAnswer::Ended(Ok(reply))
                })
            }
            Some(DelegationResult::NotApplied(text)) => match CommandError::from(text) {
                error if error.is_unavailable() => PeerAnswer::Unavailable(error),
                error => PeerAnswer::Ended(Err(error)),
            },
            None if !has_timed_out => PeerAnswer::Silent,
            _ => {
                // The message may have stopped that node, and must not stop a second one.
                unanswered.borrow_mut().insert(std::slice::from_ref(key), Instant::now());
                match command.command.is_read() {
                    true => PeerAnswer::Silent,
                    false => PeerAnswer::Ended(Err(UNANSWERED)),
                }
            }
        }
    }

    async fn call_peer(
        &self,
        node: NodeId,
        key: &Key,
        command: Option<(Ticket, EntityCommand)>,
    ) -> CallEnd<DelegationResult> {
        let request = |rpc, _| Delegate { key: key.clone(), rpc, command: command.clone() }.into();
        self.delegation.calls.call(&self.replicas, node, request).await
    }

    /// Issues a ticket to a peer, or runs its command.
    pub(super) fn serve_delegation(self: &Rc<Self>, from: NodeId, request: Delegate, cause: Cause) {
        let Delegate { key, rpc, command } = request;
        let outbox = self.clone();
        let respond = move |result| {
            let response = Delegated { key, rpc, result };
            outbox.delegation.calls.bridge.send(from, &response.into(), cause);
        };
        let mut tickets = self.delegation.tickets.borrow_mut();
        let Some((mut ticket, command)) = command else {
            return respond(match self.entities == EntityTypes::NONE {
                true => DelegationResult::NoEntities(tickets.incarnation()),
                false => DelegationResult::Ticket(tickets.issue()),
            });
        };
        if is_broken(Rule::TicketRunsOnce) {
            ticket = tickets.issue();
        }
        match tickets.redeem(ticket) {
            Redemption::Wait => {}
            Redemption::Respond(result) => respond(result),
            Redemption::Run => {
                let outbox = self.clone();
                tokio::task::spawn_local(async move {
                    respond(outbox.run_for_peer(ticket, &command).await)
                });
            }
        }
    }

    async fn run_for_peer(&self, ticket: Ticket, command: &EntityCommand) -> DelegationResult {
        let context = self.context(Turn { is_suspect: command.is_suspect, ..Turn::default() });
        let outcome = Executor::new(&self.transactions, context).transact_here(command).await;
        let bytes = outcome.as_ref().map_or_else(|error| error.text().len(), Frame::size);
        let result = match outcome {
            Ok(reply) => DelegationResult::Reply(reply.into()),
            Err(CommandError::NotApplied(it)) => DelegationResult::NotApplied(it.text.into_owned()),
            Err(CommandError::Unknown(_)) => DelegationResult::Unknown,
        };
        self.delegation.tickets.borrow_mut().finish(ticket, &result, bytes);
        result
    }
}
