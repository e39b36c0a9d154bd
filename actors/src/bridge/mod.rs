//! The bridge: messages between nodes, as frames on TCP.
//!
//! ```text
//! node 5554                                                     node 5556
//!   actors ─ send ─▸ link to 5556 ══ connection dialed by 5554 ══▸ reader ─ deliver ─▸ actors
//!   actors ◂─ deliver ─ reader ◂══ connection dialed by 5556 ══ link to 5554 ◂─ send ─ actors
//! ```
//!
//! | module | what it does |
//! |---|---|
//! | [`codec`] | bytes ↔ messages; no input or output |
//! | [`hello`] | who is there, and its proof; no input or output |
//! | `dial_back` | whether who dials is who answers at that node's address |
//! | [`handshake`] | the hello on a stream, in bounded time and memory |
//! | [`link`] | this node's messages to one peer: gathered, bounded, dialed again |
//! | [`listen`] | peers' messages to this node: admitted, decoded, handed in |
//! | [`net`] | the network as a parameter |
//! | `whereabouts` | where the peers are |
//!
//! What the bridge promises: a message that arrives is the one that was sent, from the node it says
//! and not from a former life of it; messages of one connection arrive in order; sending never
//! waits, and memory is bounded, whatever a peer or a stranger does. What it does not promise is
//! delivery: the protocols ask again.
//!
//! **A connection is no sign of life.** Whether one opens, breaks or refuses to open is counted and
//! logged and reaches no decision: a process that hangs keeps its connections, and one that works may
//! lose them. Only answers and their absence count ([`simpledynamo_protocol::node::suspicion`]).
//!
//! Connections are served by one thread, inside a `LocalSet` (an actix `System` has one). Any thread
//! sends, through an [`BridgeSender`] of its own.
//!
//! Caveats: see [`hello`] for what the proof does not cover and [`link`] for what is dropped when.

pub mod codec;
mod dial_back;
pub mod handshake;
pub mod hello;
pub mod link;
pub mod listen;
pub mod net;
mod peer_addresses;
#[cfg(test)]
mod tests;

pub use link::Sent;

use crate::{
    common::metrics::Reading,
    flow::{Cause, Origin, Recorder},
    settings::{Peer, Settings, address::Address, secret::Secret},
};
use dial_back::DialBack;
use hello::Credentials;
use link::{Link, Route};
use listen::Listening;
use net::Net;
use parking_lot::Mutex;
use peer_addresses::PeerAddresses;
use simpledynamo_protocol::{
    message::{Family, Message},
    node::incarnation::Past,
    ring::NodeId,
    time::WallMillis,
};
use std::{cell::RefCell, collections::BTreeMap, io, net::SocketAddr, rc::Rc, sync::Arc};
use tokio::task::{AbortHandle, spawn_local};

/// Which life of which node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The node.
    pub id: NodeId,
    /// Its store; a new one where its data directory was empty.
    pub store: u64,
    /// Its start count, durable with the store.
    pub incarnation: u64,
}

/// What takes in what peers send. Called on the bridge's thread; it must wait for nothing but the store.
pub trait Inbound: 'static {
    /// A message of `from`, whose hello was proved, and what flow records name as its cause.
    fn deliver(&self, from: NodeId, message: Message, cause: Cause);

    /// A hello was completed, on a connection of either direction, once for each. It says which
    /// life of the peer this is, not that the peer is well.
    fn met(&self, peer: PeerIdentity);

    /// A life of this peer is let in: it has proved itself and answers at the peer's address. Called before any message of
    /// it is delivered.
    fn admitted(&self, peer: PeerIdentity);

    /// What is remembered of a peer's former lives under this store.
    fn past(&self, peer: NodeId, store: u64) -> Past;

    /// Whether this node has forgotten what `peer` remembers of it; then this node does not talk to the peer.
    fn has_forgotten(&self, peer: PeerIdentity, past: Past) -> bool;

    /// The incarnation of a later life of this peer that is known here, durably. Then this one came
    /// back from an older data directory, has forgotten what it acknowledged since, and is not
    /// listened to.
    fn later_life(&self, peer: PeerIdentity) -> Option<u64>;
}

/// What the bridge has done since its start. All of it for people and metrics, none for decisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Frames given to the network whole.
    pub frames_out: u64,
    /// Bytes given to the network.
    pub bytes_out: u64,
    /// Writes it took for that.
    pub writes: u64,
    /// Messages handed in.
    pub frames_in: u64,
    /// Bytes read, hellos not counted.
    pub bytes_in: u64,
    /// Messages dropped because too much waited for their peer.
    pub dropped_full: u64,
    /// Messages dropped because there was no connection.
    pub dropped_unconnected: u64,
    /// Messages dropped because they exceed a frame.
    pub dropped_large: u64,
    /// Frames that were being written when their connection ended.
    pub lost: u64,
    /// Outbound connections made, the first to each peer included.
    pub connects: u64,
    /// Outbound connections that ended.
    pub disconnects: u64,
    /// Attempts to make one that failed.
    pub dial_failures: u64,
    /// Inbound connections admitted.
    pub accepts: u64,
    /// Inbound connections closed because a newer one of the same peer came.
    pub superseded: u64,
    /// Inbound connections refused, by either side, in the hello.
    pub refused: u64,
    /// Inbound connections that spoke no hello.
    pub strangers: u64,
    /// Inbound connections closed before their hello because too many others came.
    pub crowded_out: u64,
    /// Inbound connections closed because of a frame that is none.
    pub damaged: u64,
    /// Frames skipped because this version cannot read them.
    pub unknown_tags: u64,
}

impl Counters {
    /// Messages that never left.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped_full + self.dropped_unconnected + self.dropped_large
    }
}

/// The link to one peer, for people and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkFigures {
    /// To whom.
    pub peer: NodeId,
    /// Whether there is a connection.
    pub connected: bool,
    /// Bytes that wait or are being written.
    pub waiting: usize,
    /// Messages taken for it, in the order of [`Family::ALL`].
    pub sent: [u64; Family::ALL.len()],
}

/// A bridge that is not yet built: its links are there, for those who will send, and lead nowhere.
pub struct Bridge {
    links: Links,
    counters: Arc<Mutex<Counters>>,
}

impl Bridge {
    /// One to every peer of `settings.peers`.
    #[must_use]
    pub fn new(settings: &Settings) -> Bridge {
        let counters = Arc::new(Mutex::new(Counters::default()));
        let peers = settings.peers.iter().filter(|peer| peer.id != settings.me);
        let link = |peer: &Peer| {
            let route = Route {
                peer: peer.id,
                peer_bytes: settings.limits.peer_bytes,
                tombstone_grace: settings.tombstone_grace,
            };
            (peer.id, Link::new(route, counters.clone()))
        };
        Bridge { links: Links(Arc::new(peers.map(link).collect())), counters }
    }

    /// What sends through it from this thread, once it has started.
    #[must_use]
    pub fn outlet(&self, recorder: &Recorder) -> BridgeSender {
        self.links.clone().outlet(recorder.clone())
    }

    /// Listens at `settings.listen`, dials every peer, and keeps at it. `me` is
    /// this life of this node. `recorder` takes down what is sent and received. Must be called inside a `LocalSet`.
    ///
    /// # Errors
    /// The network's, where the address cannot be listened at.
    pub async fn start<N: Net>(
        self,
        net: N,
        settings: &Settings,
        me: PeerIdentity,
        recorder: &Recorder,
        inbound: impl Inbound,
    ) -> io::Result<BridgeHandle> {
        let (listener, local) = net.bind(settings.listen).await.map_err(|error| {
            let at = settings.listen;
            io::Error::new(error.kind(), format!("cannot listen for peers at {at}: {error}"))
        })?;
        let inbound: Rc<dyn Inbound> = Rc::new(inbound);
        let credentials = Rc::new(Credentials {
            me,
            cluster_id: settings.cluster_id,
            secrets: RefCell::new(keys(&settings.secrets)),
        });
        let Bridge { links, counters } = self;
        let mut tasks = Vec::new();
        let places = Rc::new(PeerAddresses::new(&settings.peers));
        let homes = Rc::new(DialBack::new(credentials.clone(), places.clone()));
        let meeting = |dialed_us| {
            Rc::new(Redialing { inbound: inbound.clone(), links: links.clone(), dialed_us })
        };
        for link in links.0.values() {
            let known = (credentials.clone(), homes.clone(), places.clone());
            let inbound = meeting(false);
            let run = link.clone().run(net.clone(), known, inbound, recorder.clone());
            tasks.push(spawn_local(run).abort_handle());
        }
        let listening = Listening::new(
            credentials.clone(),
            settings.peers.iter().map(|peer| peer.id).collect(),
            homes,
            (settings.limits.frame_bytes, settings.request_lifetime()),
            meeting(true),
            counters.clone(),
            recorder.clone(),
        );
        tasks.push(spawn_local(listening.clone().run(net, listener)).abort_handle());
        let outlet = links.outlet(recorder.clone());
        let known = (credentials, places);
        Ok(BridgeHandle(Rc::new(RunningBridge {
            local,
            outlet,
            listening,
            tasks,
            counters,
            known,
        })))
    }
}

/// Secrets as keys of proofs.
fn keys(secrets: &[Secret]) -> Vec<Vec<u8>> {
    secrets.iter().map(|secret| secret.0.clone().into_bytes()).collect()
}

/// Hands on what comes in, and lets a peer that connects be dialed without delay. A node that was cut
/// off has lost all its connections, and comes back to all its peers at one moment: so the first that is
/// reached, or dials, has the others dialed soon, too.
struct Redialing {
    inbound: Rc<dyn Inbound>,
    links: Links,
    /// Peers are met here because they have dialed this node; else it has dialed them.
    dialed_us: bool,
}

impl Inbound for Redialing {
    fn deliver(&self, from: NodeId, message: Message, cause: Cause) {
        self.inbound.deliver(from, message, cause);
    }

    fn met(&self, peer: PeerIdentity) {
        for (id, link) in &*self.links.0 {
            if *id != peer.id {
                link.redial_soon();
            } else if self.dialed_us {
                link.redial();
            }
        }
        self.inbound.met(peer);
    }

    fn admitted(&self, peer: PeerIdentity) {
        self.inbound.admitted(peer);
    }

    fn past(&self, peer: NodeId, store: u64) -> Past {
        self.inbound.past(peer, store)
    }

    fn has_forgotten(&self, peer: PeerIdentity, past: Past) -> bool {
        self.inbound.has_forgotten(peer, past)
    }

    fn later_life(&self, peer: PeerIdentity) -> Option<u64> {
        self.inbound.later_life(peer)
    }
}

/// The links to all peers; cheap to clone, for any thread.
#[derive(Clone)]
pub struct Links(Arc<BTreeMap<NodeId, Link>>);

impl Links {
    /// What sends through them from one thread: `recorder` is that thread's.
    #[must_use]
    pub fn outlet(self, recorder: Recorder) -> BridgeSender {
        BridgeSender { links: self, recorder }
    }
}

/// What an actor sends to other nodes with; cheap to clone.
#[derive(Clone)]
pub struct BridgeSender {
    links: Links,
    recorder: Recorder,
}

impl BridgeSender {
    /// Sends `message` to another node, or drops it; never waits. The message is encoded before this
    /// returns. `origin` is for flow records.
    pub fn send(&self, to: NodeId, message: &Message, origin: impl Into<Origin>) -> Sent {
        let origin = origin.into();
        let link = self.links.0.get(&to);
        link.map_or(Sent::NoSuchPeer, |link| link.send(message, origin, &self.recorder))
    }

    /// The links, for another thread.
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
    outlet: BridgeSender,
    listening: Listening,
    tasks: Vec<AbortHandle>,
    counters: Arc<Mutex<Counters>>,
    /// What the configuration says of the peers, and may say otherwise later.
    known: (Rc<Credentials>, Rc<PeerAddresses>),
}

impl BridgeHandle {
    /// Takes other addresses and secrets for the connections that are made from now on. Those that are open stay.
    pub fn renew(&self, peers: &[Peer], secrets: &[Secret]) {
        let (credentials, places) = &self.0.known;
        credentials.secrets.replace(keys(secrets));
        places.renew(peers);
        self.links_by_peer().values().for_each(Link::redial);
    }

    /// Where the configuration says that `peer` is.
    #[must_use]
    pub fn address(&self, peer: NodeId) -> Option<Address> {
        self.0.known.1.address(peer)
    }

    /// Sends as [`BridgeSender::send`] does.
    pub fn send(&self, to: NodeId, message: &Message, origin: impl Into<Origin>) -> Sent {
        self.0.outlet.send(to, message, origin)
    }

    /// What sends through it from this thread.
    #[must_use]
    pub fn outlet(&self) -> BridgeSender {
        self.0.outlet.clone()
    }

    fn links_by_peer(&self) -> &BTreeMap<NodeId, Link> {
        &self.0.outlet.links.0
    }

    /// This life of a peer has just shown the time `shown` of its steady clock: from now on requests say in that time when
    /// they end. `exact`: it showed it a moment ago. Returns whether the own clock must have stood still meanwhile, as that
    /// of a virtual machine does while it is suspended: operations in flight are older than they look.
    #[must_use]
    pub fn shown_clock(
        &self,
        peer: NodeId,
        incarnation: u64,
        shown: WallMillis,
        exact: bool,
    ) -> bool {
        let own = self.0.outlet.recorder.clock().steady();
        let ahead = i64::try_from(i128::from(shown) - i128::from(own)).unwrap_or_default();
        let link = self.links_by_peer().get(&peer);
        link.is_some_and(|link| link.shown_clock(incarnation, ahead, exact))
    }

    /// Where it listens.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.0.local
    }

    /// Who answers at the other end of the link to `peer`; none without a connection.
    #[must_use]
    pub fn identity(&self, peer: NodeId) -> Option<PeerIdentity> {
        self.links_by_peer().get(&peer)?.identity()
    }

    /// Bytes that wait for `peer`.
    #[must_use]
    pub fn waiting(&self, peer: NodeId) -> usize {
        self.links_by_peer().get(&peer).map_or(0, Link::waiting)
    }

    /// Every link.
    #[must_use]
    pub fn links(&self) -> Vec<LinkFigures> {
        self.links_by_peer().values().map(Link::figures).collect()
    }

    /// How many frames went with one write, all links together.
    #[must_use]
    pub fn frames_per_write(&self) -> Reading {
        let mut all = Reading::default();
        self.links_by_peer().values().for_each(|link| all.add(&link.frames_per_write()));
        all
    }

    /// What happened so far.
    #[must_use]
    pub fn counters(&self) -> Counters {
        *self.0.counters.lock()
    }

    /// Closes everything, and drops what waits.
    pub fn stop(&self) {
        self.0.stop();
    }
}

impl RunningBridge {
    fn stop(&self) {
        self.tasks.iter().for_each(AbortHandle::abort);
        self.listening.close();
    }
}

impl Drop for RunningBridge {
    fn drop(&mut self) {
        self.stop();
    }
}
