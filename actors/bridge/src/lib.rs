//! Peer transport (the bridge): messages between nodes, as frames on TCP.
//!
//! ```text
//! node 5554                                                     node 5556
//!   actors ─ send ─▸ link to 5556 ══ connection dialed by 5554 ══▸ reader ─ deliver ─▸ actors
//!   actors ◂─ deliver ─ reader ◂══ connection dialed by 5556 ══ link to 5554 ◂─ send ─ actors
//! ```
//!
//! Guarantees: a delivered message is intact and comes from the current incarnation of its sender.
//! Messages of one connection arrive in order. Sending never blocks, and memory is bounded whatever
//! the other end does. Delivery is not guaranteed: the protocols retry.
//!
//! **Connection state does not indicate liveness.** A hung process keeps its connections, and a
//! healthy one may lose them. The failure detector uses only answers and timeouts
//! ([`simpledynamo_protocol::node::suspicion`]).
//!
//! One thread serves all connections, inside a `LocalSet` (an actix `System` has one). Each thread
//! sends through its own [`BridgeSender`].
//!
//! See [`hello`] for the limits of authentication, and [`link`] for when messages are dropped. [`flow`]
//! records the messages.
//!
//! This package is internal: any release may change it. Programs depend on `simpledynamo`.

#![allow(missing_docs, reason = "only the other packages of the workspace use this one")]

pub mod codec;
mod dial_back;
pub mod flow;
pub mod handshake;
pub mod hello;
pub mod link;
pub mod listen;
pub mod net;
mod peer_addresses;
mod release_check;
mod saturation;
pub mod send_queue;
mod silence;
#[cfg(test)]
mod tests;

pub use link::Sent;

use crate::flow::{Cause, Origin, Recorder};
use dial_back::DialBack;
use hello::{Claims, Credentials, Refusal};
use link::{Link, LinkConfig};
use listen::PeerListener;
use net::Net;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use peer_addresses::PeerAddresses;
use send_queue::FrameNumber;
use simpledynamo_base::common::memory::MemoryMeters;
use simpledynamo_base::{
    common::metrics::HistogramSnapshot,
    settings::{Peer, Settings, address::Address, secret::Secret},
};
use simpledynamo_protocol::{
    message::{Message, MessageClass},
    node::{founding::FoundingClaim, incarnation::PeerRecollection, release::ReleaseVerdict},
    ring::{NodeId, Ring},
    time::WallMillis,
};
use std::{cell::RefCell, collections::BTreeMap, io, net::SocketAddr, rc::Rc, sync::Arc};
use tokio::task::{AbortHandle, spawn_local};

/// One incarnation of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    pub id: NodeId,
    /// The store's id. An empty data directory gets a new one.
    pub store: u64,
    /// Derived from the start time, and larger at each start.
    pub incarnation: u64,
}

/// The receiver of peers' messages. It runs on the bridge's thread and may block only on the store.
pub trait Inbound: 'static {
    /// `epoch` is the message's stamp, or 0.
    fn deliver(&self, from: NodeId, message: Message, epoch: u64, cause: Cause);

    /// Called for each read from a peer's connection, before its messages are delivered.
    fn heard(&self, peer: NodeId);

    /// Called after each completed handshake, in either direction. It identifies the peer's
    /// incarnation, but does not mean that the peer is healthy.
    fn met(&self, peer: PeerIdentity);

    /// Called once an inbound peer is authenticated and dialed back, before any of its messages is
    /// delivered.
    fn admitted(&self, peer: PeerIdentity);

    /// Returns what this node has recorded about the peer's earlier incarnations with this store.
    fn past(&self, peer: NodeId, store: u64) -> PeerRecollection;

    /// Whether `peer` remembers a newer state of this node than this node has. If so, the
    /// connection is refused.
    fn has_forgotten(&self, peer: PeerIdentity, past: PeerRecollection) -> bool;

    /// Returns the peer's durably recorded incarnation if it is newer than `peer.incarnation`. The
    /// peer has then restarted from an outdated directory and lost acknowledged writes, so it is
    /// refused.
    fn newer_incarnation(&self, peer: PeerIdentity) -> Option<u64>;

    /// Returns this node's claim for a handshake with `peer`.
    fn claim(&self, peer: PeerIdentity) -> FoundingClaim;

    /// Decides on an authenticated peer by its claim, before any message is exchanged.
    fn check_claims(&self, peer: PeerIdentity, claims: Claims) -> Result<(), Refusal>;

    /// Records that `peer` reads this data format.
    fn record_format(&self, peer: PeerIdentity, data_format: u32);

    /// Decides on a peer whose handshake does not tell its release.
    fn judge_release(&self, peer: PeerIdentity) -> ReleaseVerdict;

    /// Returns this node's ring map.
    fn ring(&self) -> Ring;

    /// Called if this node is the only one of a ring that has never changed, and yet an
    /// authenticated node of a changed ring has dialed it.
    fn lacks_ring_map(&self, peer: NodeId);
}

/// Bridge statistics since the start. No decision depends on them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Frames written completely.
    pub frames_out: u64,
    pub bytes_out: u64,
    pub writes: u64,
    pub frames_in: u64,
    /// Bytes received, excluding handshakes.
    pub bytes_in: u64,
    /// Frames that did not fit into their queue, or waited there for too long.
    pub dropped_full: u64,
    pub dropped_unconnected: u64,
    pub dropped_large: u64,
    /// Frames that were being written when their connection ended.
    pub lost: u64,
    /// Outbound connections established.
    pub connects: u64,
    /// Outbound connections that ended.
    pub disconnects: u64,
    pub dial_failures: u64,
    /// Inbound connections admitted.
    pub accepts: u64,
    /// Inbound connections replaced by a newer one of the same peer.
    pub superseded: u64,
    /// Inbound handshakes refused by either side.
    pub refused: u64,
    /// Inbound connections that sent no valid hello.
    pub unauthenticated: u64,
    /// Unauthenticated connections closed because there were too many.
    pub crowded_out: u64,
    /// Inbound connections closed because of a corrupt frame.
    pub damaged: u64,
    /// Frames skipped because this version cannot read them.
    pub unknown_tags: u64,
}

impl Counters {
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped_full + self.dropped_unconnected + self.dropped_large
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkStats {
    pub peer: NodeId,
    pub connected: bool,
    /// Bytes that are queued or being written.
    pub waiting: usize,
    /// Messages queued so far, in the order of [`MessageClass::ALL`].
    pub sent: [u64; MessageClass::ALL.len()],
}

/// A bridge that has not started. Actors can already be given senders.
#[derive(Default)]
pub struct Bridge {
    links: Links,
    counters: Arc<Mutex<Counters>>,
}

impl Bridge {
    #[must_use]
    pub fn sender(&self, recorder: &Recorder) -> BridgeSender {
        self.links.clone().sender(recorder.clone())
    }

    /// Listens at `settings.listen` and keeps connections to the nodes of `ring`. Must be called inside a
    /// `LocalSet`. Fails if the address cannot be bound.
    pub async fn start<N: Net>(
        self,
        net: N,
        (settings, ring): (&Settings, &Ring),
        me: PeerIdentity,
        recorder: &Recorder,
        inbound: impl Inbound,
    ) -> io::Result<BridgeHandle> {
        let at = net::bind_address(settings.own_address());
        let (socket, local) = net.bind(at).await.map_err(|error| {
            io::Error::new(error.kind(), format!("cannot listen for peers at {at}: {error}"))
        })?;
        let inbound: Rc<dyn Inbound> = Rc::new(inbound);
        let credentials = Rc::new(Credentials {
            me,
            cluster_id: settings.cluster_id,
            secrets: RefCell::new(keys(&settings.secrets)),
            version_max: hello::VERSION_MAX,
        });
        let Bridge { links, counters } = self;
        let addresses = Rc::new(PeerAddresses::default());
        let dial_back = Rc::new(DialBack::new(credentials.clone(), addresses.clone()));
        let redialing = Rc::new(Redialing { inbound: inbound.clone(), links: links.clone() });
        let peer_bytes = settings.limits.peer_bytes;
        let dialing = (credentials.clone(), dial_back.clone(), addresses.clone());
        let parts = (net.clone(), redialing.clone(), recorder.clone(), counters.clone());
        let start_link = Box::new(move |peer| {
            let (net, inbound, recorder, counters) = parts.clone();
            let link = Link::new(LinkConfig { peer, peer_bytes }, counters);
            let run = link.clone().run(net, dialing.clone(), inbound, recorder);
            (link, spawn_local(run).abort_handle())
        });
        let announce = announcer(net.clone(), &credentials, &addresses, &inbound);
        let listener = PeerListener::new(
            credentials.clone(),
            dial_back,
            (settings.limits.frame_bytes, settings.request_lifetime()),
            redialing,
            links.clone(),
            counters.clone(),
            recorder.clone(),
        );
        let bridge = BridgeHandle(Rc::new(RunningBridge {
            local,
            sender: links.sender(recorder.clone()),
            listener: listener.clone(),
            configured: RefCell::new(settings.peers.clone()),
            start_link,
            announce,
            tasks: RefCell::default(),
            counters,
            reloadable: (credentials, addresses),
        }));
        bridge.add_peers(ring);
        let listening = spawn_local(listener.run(net, socket)).abort_handle();
        bridge.0.tasks.borrow_mut().insert(me.id, listening);
        Ok(bridge)
    }
}

/// Returns the function behind [`BridgeHandle::announce_founding`].
fn announcer<N: Net>(
    net: N,
    credentials: &Rc<Credentials>,
    addresses: &Rc<PeerAddresses>,
    inbound: &Rc<dyn Inbound>,
) -> Box<dyn Fn(NodeId)> {
    let parts = (net, credentials.clone(), addresses.clone(), inbound.clone());
    Box::new(move |peer| {
        let (net, credentials, addresses, inbound) = parts.clone();
        spawn_local(handshake::with_timeout(async move {
            let (socket, host) = addresses.next(&net, peer).await?;
            let mut stream = net.connect(socket, host).await?;
            handshake::dial(&mut stream, &credentials, peer, handshake::IDENTIFY_ONLY, &*inbound)
                .await
        }));
    })
}

fn keys(secrets: &[Secret]) -> Vec<Vec<u8>> {
    secrets.iter().map(|secret| secret.0.clone().into_bytes()).collect()
}

/// Wraps an [`Inbound`], and cuts backoffs short when a peer connects. A partitioned node regains
/// all its peers at the same moment, so one new connection triggers redials to the others too.
struct Redialing {
    inbound: Rc<dyn Inbound>,
    links: Links,
}

impl Inbound for Redialing {
    fn deliver(&self, from: NodeId, message: Message, epoch: u64, cause: Cause) {
        self.inbound.deliver(from, message, epoch, cause);
    }

    fn heard(&self, peer: NodeId) {
        self.inbound.heard(peer);
    }

    fn met(&self, peer: PeerIdentity) {
        for (id, link) in &*self.links.0.read() {
            if *id != peer.id {
                link.redial_soon();
            }
        }
        self.inbound.met(peer);
    }

    fn admitted(&self, peer: PeerIdentity) {
        // The release check needs a working link, and comes before `met`.
        if let Some(link) = self.links.0.read().get(&peer.id) {
            link.dialed_by(peer);
        }
        self.inbound.admitted(peer);
    }

    fn past(&self, peer: NodeId, store: u64) -> PeerRecollection {
        self.inbound.past(peer, store)
    }

    fn has_forgotten(&self, peer: PeerIdentity, past: PeerRecollection) -> bool {
        self.inbound.has_forgotten(peer, past)
    }

    fn newer_incarnation(&self, peer: PeerIdentity) -> Option<u64> {
        self.inbound.newer_incarnation(peer)
    }

    fn claim(&self, peer: PeerIdentity) -> FoundingClaim {
        self.inbound.claim(peer)
    }

    fn check_claims(&self, peer: PeerIdentity, claims: Claims) -> Result<(), Refusal> {
        self.inbound.check_claims(peer, claims)
    }

    fn record_format(&self, peer: PeerIdentity, data_format: u32) {
        self.inbound.record_format(peer, data_format);
    }

    fn judge_release(&self, peer: PeerIdentity) -> ReleaseVerdict {
        self.inbound.judge_release(peer)
    }

    fn ring(&self) -> Ring {
        self.inbound.ring()
    }

    fn lacks_ring_map(&self, peer: NodeId) {
        self.inbound.lacks_ring_map(peer);
    }
}

/// The links to all peers. Cheap to clone, and usable from any thread.
#[derive(Clone, Default)]
pub struct Links(Arc<RwLock<BTreeMap<NodeId, Link>>>);

impl Links {
    /// Meters the longest queue, because each peer has its own limit.
    pub fn meter(&self, peer_bytes: usize, meters: &MemoryMeters) {
        meters.add("peer_queue", peer_bytes, &self.0, |links| {
            links.read().values().map(|link| link.stats().waiting).max().unwrap_or(0) as u64
        });
    }

    /// Creates a sender for the thread that owns `recorder`.
    #[must_use]
    pub fn sender(self, recorder: Recorder) -> BridgeSender {
        BridgeSender { links: self, recorder }
    }
}

/// One thread's handle for sending to peers. Cheap to clone.
#[derive(Clone)]
pub struct BridgeSender {
    links: Links,
    recorder: Recorder,
}

impl BridgeSender {
    /// Encodes and queues `message`, or drops it. Never blocks. `origin` is for flow records.
    pub fn send(&self, to: NodeId, message: &Message, origin: impl Into<Origin>) -> Sent {
        self.send_stamped(to, message, 0, origin)
    }

    /// Like [`BridgeSender::send`], for a message that was decided under the ring map of `epoch`.
    pub fn send_stamped(
        &self,
        to: NodeId,
        message: &Message,
        epoch: u64,
        origin: impl Into<Origin>,
    ) -> Sent {
        let (origin, links) = (origin.into(), self.links.0.read());
        let send = |link: &Link| link.send(message, epoch, origin, &self.recorder).0;
        links.get(&to).map_or(Sent::NoSuchPeer, send)
    }

    /// Like [`BridgeSender::send_stamped`], for a message whose answer may become unnecessary.
    /// Returns a number for [`BridgeSender::withdraw`] if the message may have to wait.
    #[doc(hidden)]
    pub fn send_withdrawable(
        &self,
        to: NodeId,
        message: &Message,
        epoch: u64,
        origin: Origin,
    ) -> Option<FrameNumber> {
        self.links.0.read().get(&to)?.send(message, epoch, origin, &self.recorder).1
    }

    /// Lets a slow link drop a message early. A link that keeps up still delivers it.
    #[doc(hidden)]
    pub fn withdraw(&self, to: NodeId, number: FrameNumber) {
        if let Some(link) = self.links.0.read().get(&to) {
            link.withdraw(number);
        }
    }

    /// Whether `peer` is connected and its clock is known, as a conditional accept requires.
    #[doc(hidden)]
    pub fn supports_conditional_accepts(&self, peer: NodeId) -> bool {
        self.links.0.read().get(&peer).is_some_and(Link::supports_conditional_accepts)
    }

    /// The bytes that are queued for `peer` or being written.
    #[doc(hidden)]
    pub fn waiting(&self, peer: NodeId) -> usize {
        self.links.0.read().get(&peer).map_or(0, Link::waiting)
    }

    /// A number that grows whenever a message to `peer` may have been lost.
    #[doc(hidden)]
    pub fn losses(&self, peer: NodeId) -> u64 {
        self.links.0.read().get(&peer).map_or(0, Link::losses)
    }

    /// The peers whose link, in either direction, was saturated and has moved bytes since the last
    /// call.
    #[doc(hidden)]
    pub fn take_saturated(&self) -> Vec<NodeId> {
        let links = self.links.0.read();
        links.iter().filter(|(_, link)| link.take_saturated()).map(|(peer, _)| *peer).collect()
    }

    #[must_use]
    pub fn links(&self) -> Links {
        self.links.clone()
    }
}

/// A running bridge; cheap to clone. It stops when the last clone is dropped.
#[derive(Clone)]
pub struct BridgeHandle(Rc<RunningBridge>);

struct RunningBridge {
    local: SocketAddr,
    sender: BridgeSender,
    listener: PeerListener,
    /// The peers of the configuration, which may include nodes that join later.
    configured: RefCell<Vec<Peer>>,
    start_link: Box<dyn Fn(NodeId) -> (Link, AbortHandle)>,
    announce: Box<dyn Fn(NodeId)>,
    /// The task of each peer's link, and the listener's under this node's id.
    tasks: RefCell<BTreeMap<NodeId, AbortHandle>>,
    counters: Arc<Mutex<Counters>>,
    /// The settings that a reload can change.
    reloadable: (Rc<Credentials>, Rc<PeerAddresses>),
}

impl BridgeHandle {
    /// Connects to the nodes of `ring` that have no link yet, and updates the others' addresses.
    pub fn add_peers(&self, ring: &Ring) {
        let RunningBridge { configured, reloadable: (credentials, addresses), .. } = &*self.0;
        for node in ring.map().nodes.iter().filter(|node| node.id != credentials.me.id) {
            let own = configured.borrow().iter().find(|it| it.id == node.id).map(|it| it.address);
            let announced = Address::read(&node.addresses.peer).filter(|it| !it.is_unspecified());
            // The map of epoch 0 only repeats a configuration.
            let announced = announced.filter(|_| ring.epoch() > 0 || own.is_none());
            if addresses.add(node.id, own, announced) {
                let (link, task) = (self.0.start_link)(node.id);
                self.0.sender.links.0.write().insert(node.id, link);
                self.0.tasks.borrow_mut().insert(node.id, task);
            }
        }
    }

    /// Tries once to exchange claims with `peer` again, beside the open connections.
    pub fn announce_founding(&self, peer: NodeId) {
        (self.0.announce)(peer);
    }

    /// Closes both connections with a node that has left the ring, and refuses new ones.
    pub fn remove_peer(&self, peer: NodeId) {
        self.0.reloadable.1.remove(peer);
        self.0.sender.links.0.write().remove(&peer);
        self.0.tasks.borrow_mut().remove(&peer).iter().for_each(AbortHandle::abort);
        self.0.listener.disconnect(peer);
    }

    /// Sets the addresses and secrets for new connections. Open connections stay.
    pub fn renew(&self, peers: &[Peer], secrets: &[Secret]) {
        let (credentials, addresses) = &self.0.reloadable;
        credentials.secrets.replace(keys(secrets));
        addresses.renew(peers);
        self.0.configured.replace(peers.to_vec());
        self.links_by_peer().values().for_each(Link::redial);
    }

    /// The configured address of `peer`.
    #[must_use]
    pub fn address(&self, peer: NodeId) -> Option<Address> {
        self.0.reloadable.1.address(peer)
    }

    pub fn send(&self, to: NodeId, message: &Message, origin: impl Into<Origin>) -> Sent {
        self.0.sender.send(to, message, origin)
    }

    #[must_use]
    pub fn sender(&self) -> BridgeSender {
        self.0.sender.clone()
    }

    fn links_by_peer(&self) -> RwLockReadGuard<'_, BTreeMap<NodeId, Link>> {
        self.0.sender.links.0.read()
    }

    /// Stores `shown`, a reading of the peer's steady clock, for converting request deadlines.
    /// `exact` means that the reading is fresh.
    ///
    /// Returns whether the local clock must have been suspended, as in a paused virtual machine.
    /// Operations in flight are then older than they appear.
    #[must_use]
    pub fn update_peer_clock(
        &self,
        peer: NodeId,
        incarnation: u64,
        shown: WallMillis,
        exact: bool,
    ) -> bool {
        let own = self.0.sender.recorder.clock().steady();
        let ahead = i64::try_from(i128::from(shown) - i128::from(own)).unwrap_or_default();
        self.links_by_peer()
            .get(&peer)
            .is_some_and(|link| link.update_peer_clock(incarnation, ahead, exact))
    }

    /// Counts a status poll of `peer`, whose answer goes to [`BridgeHandle::update_peer_clock`].
    /// Call it once a second. A connection without answers is replaced.
    #[doc(hidden)]
    pub fn count_poll(&self, peer: NodeId) {
        if let Some(link) = self.links_by_peer().get(&peer) {
            link.count_poll();
        }
    }

    /// Returns true once after the queue for `peer` has dropped accepts, when it has dropped none
    /// since the last call.
    #[doc(hidden)]
    #[must_use]
    pub fn take_drops(&self, peer: NodeId) -> bool {
        self.links_by_peer().get(&peer).is_some_and(Link::take_drops)
    }

    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.0.local
    }

    /// The incarnation at the other end of the link to `peer`, if it is connected.
    #[must_use]
    pub fn identity(&self, peer: NodeId) -> Option<PeerIdentity> {
        self.links_by_peer().get(&peer)?.identity()
    }

    #[must_use]
    #[doc(hidden)]
    pub fn waiting(&self, peer: NodeId) -> usize {
        self.0.sender.waiting(peer)
    }

    #[must_use]
    pub fn links(&self) -> Vec<LinkStats> {
        self.links_by_peer().values().map(Link::stats).collect()
    }

    #[must_use]
    pub fn frames_per_write(&self) -> HistogramSnapshot {
        let mut all = HistogramSnapshot::default();
        self.links_by_peer().values().for_each(|link| all.add(&link.frames_per_write()));
        all
    }

    #[must_use]
    pub fn counters(&self) -> Counters {
        *self.0.counters.lock()
    }

    /// Closes all connections and drops queued messages.
    pub fn stop(&self) {
        self.0.stop();
    }
}

impl RunningBridge {
    fn stop(&self) {
        self.tasks.borrow().values().for_each(AbortHandle::abort);
        self.listener.close();
    }
}

impl Drop for RunningBridge {
    fn drop(&mut self) {
        self.stop();
    }
}
