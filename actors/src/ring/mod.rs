//! Ring service: the actor that spreads the ring map, and decides and drives its changes.
//!
//! A node stores a newer map durably, and only then publishes it to its actors. The
//! node that decides a map sends it to all nodes. A node that has missed it gets it from the first
//! peer that notices an old epoch, in a stamp or in the status exchange.
//!
//! | file | job |
//! |---|---|
//! | `register` | reads and replaces the map in its register |
//! | `poll` | collects the nodes' reports, and makes this node's |
//! | `requests` | serves an operator's requests |
//! | `driver` | takes the next steps of a change |

mod driver;
mod poll;
mod register;
mod requests;

use crate::{
    bridge::BridgeHandle,
    broken::{Rule, is_broken},
    common::{context::NodeContext, log_limit::LogLimiter, peer_status::PeerStatuses},
    flow::Cause,
    messages::{AdoptRing, FromNode, Routers},
    replica::{Mover, Replica},
    settings::Settings,
    storage::{Identity, fatal::Fatal, space::DiskSpace},
};
use actix::{Actor, Addr, AsyncContext, Context, Handler, WrapFuture};
use poll::Polls;
use simpledynamo_protocol::{
    message::{Message, NewRing, RingEpoch, RpcId},
    ring::{NodeId, Ring},
};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    rc::Rc,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::time::Instant;

/// A peer is sent the same map at most this often. Each of its refused messages asks for it.
const RESEND_AFTER: Duration = Duration::from_millis(100);

pub struct RingDeps {
    pub node: NodeContext,
    pub settings: Settings,
    pub identity: Arc<Mutex<Identity>>,
    pub bridge: BridgeHandle,
    pub routers: Routers,
    pub replica: Addr<Replica>,
    pub mover: Addr<Mover>,
    pub peers: PeerStatuses,
    pub space: Arc<DiskSpace>,
    pub fatal: Fatal,
    /// The binary logarithm of the most slots. Only a simulation lowers it.
    pub slot_bits: u32,
}

pub struct RingService(Rc<RingState>);

struct RingState {
    deps: RingDeps,
    polls: Polls,
    /// Held while a map is stored, so that maps take effect in order.
    adopting: tokio::sync::Mutex<()>,
    /// The last map that each peer was sent, and when.
    sent: RefCell<BTreeMap<NodeId, (u64, Instant)>>,
    foreign_maps: LogLimiter,
}

impl RingService {
    /// `rpc` is the first RPC id.
    #[must_use]
    pub fn new(deps: RingDeps, rpc: RpcId) -> RingService {
        let (adopting, sent, foreign_maps) = Default::default();
        RingService(Rc::new(RingState {
            deps,
            polls: Polls::new(rpc),
            adopting,
            sent,
            foreign_maps,
        }))
    }
}

impl RingState {
    fn identity(&self) -> MutexGuard<'_, Identity> {
        self.deps.identity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn send(&self, to: NodeId, message: impl Into<Message>) {
        self.deps.bridge.send(to, &message.into(), Cause::NONE);
    }

    fn send_map(&self, to: NodeId, ring: &Ring) {
        let is_recent =
            |(epoch, at): &(u64, Instant)| *epoch >= ring.epoch() && at.elapsed() < RESEND_AFTER;
        if !self.sent.borrow().get(&to).is_some_and(is_recent) {
            self.sent.borrow_mut().insert(to, (ring.epoch(), Instant::now()));
            self.send(to, NewRing { ring: ring.clone() });
        }
    }

    /// Sends the map to a peer that is behind, or has a peer that is ahead send its map.
    fn compare_epochs(&self, peer: NodeId, theirs: u64) {
        self.deps.node.ring.note_peer_epoch(peer, theirs);
        let ring = self.deps.node.ring.get();
        match theirs.cmp(&ring.epoch()) {
            std::cmp::Ordering::Less => self.send_map(peer, &ring),
            std::cmp::Ordering::Equal => {}
            // A map that is being stored may be the missing one.
            std::cmp::Ordering::Greater if self.adopting.try_lock().is_err() => {}
            std::cmp::Ordering::Greater => self.send(peer, RingEpoch { epoch: ring.epoch() }),
        }
    }

    /// Stores a decided map and puts it in effect, unless this node has a newer one.
    async fn adopt(&self, ring: Ring) {
        let _adopting = self.adopting.lock().await;
        let old = self.deps.node.ring.get();
        if ring.epoch() <= old.epoch() {
            return;
        }
        if self.is_foreign(&old, &ring) {
            return self.foreign_maps.warn(|| {
                "a peer has the ring map of another cluster with the same cluster.toml, such as \
                 the one that this cluster was restored from; stop the nodes that kept their old \
                 data directories. If there is no other cluster, stop this node, move its data \
                 directory away, and start it again"
                    .to_owned()
            });
        }
        if is_broken(Rule::DurableMap) {
            return self.deps.node.ring.publish(ring);
        }
        let (identity, stored) = (self.deps.identity.clone(), ring.clone());
        let store =
            move || identity.lock().unwrap_or_else(PoisonError::into_inner).store_ring(&stored);
        let Some(result) = self.deps.node.offload(store).await else { return };
        match result {
            Ok(()) => {
                log_change(&old, &ring);
                self.deps.node.ring.publish(ring);
            }
            Err(error) => self.deps.fatal.store(&error),
        }
    }

    /// Whether the map belongs to another ring. A voter would delete its data by such a map.
    fn is_foreign(&self, own: &Ring, other: &Ring) -> bool {
        let identity = self.identity();
        let is_founder = own.epoch() == 0 && identity.is_member() && identity.learner().is_none();
        let stores = identity.cluster_stores();
        #[cfg(feature = "broken-rules")]
        let stores = crate::broken::ring::cluster_stores(stores, identity.store(), other);
        other.map().birth != own.map().birth
            || (own.map().contradicts(other.map()) && !is_broken(Rule::MapStoresCompared))
            || (is_founder && other.map().is_foreign_to(self.deps.settings.me, &stores))
    }
}

fn log_change(old: &Ring, new: &Ring) {
    let epoch = new.epoch();
    for node in new.nodes().filter(|node| old.node(*node).is_none()) {
        log::info!("ring epoch {epoch}: node {node} has joined");
    }
    for node in old.nodes().filter(|node| new.node(*node).is_none()) {
        log::info!("ring epoch {epoch}: node {node} was removed");
    }
    match (&old.map().change, &new.map().change) {
        (old, Some(new)) if old.as_ref().is_none_or(|old| old.title != new.title) => {
            log::info!(
                "ring epoch {epoch}: {}; copies of ranges to make: {}",
                new.title,
                new.copies
            );
        }
        (Some(old), None) => log::info!("ring epoch {epoch}: {} has ended", old.title),
        _ => log::debug!("ring epoch {epoch}"),
    }
}

impl Actor for RingService {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.spawn(Rc::clone(&self.0).drive().into_actor(self));
    }
}

impl Handler<AdoptRing> for RingService {
    type Result = ();

    fn handle(&mut self, AdoptRing(ring): AdoptRing, ctx: &mut Context<Self>) {
        let state = Rc::clone(&self.0);
        ctx.spawn(async move { state.adopt(ring).await }.into_actor(self));
    }
}

impl Handler<FromNode> for RingService {
    type Result = ();

    fn handle(&mut self, FromNode { from, message, .. }: FromNode, ctx: &mut Context<Self>) {
        let state = Rc::clone(&self.0);
        match message {
            Message::RingEpoch(RingEpoch { epoch }) => state.compare_epochs(from, epoch),
            Message::NewRing(NewRing { ring }) => {
                ctx.spawn(async move { state.adopt(ring).await }.into_actor(self));
            }
            Message::AskRingReport(request) => {
                ctx.spawn(async move { state.answer_poll(from, request).await }.into_actor(self));
            }
            Message::RingReport(report) => state.polls.receive(from, report),
            other => log::debug!("from {from}: not for the ring service: {other}"),
        }
    }
}
