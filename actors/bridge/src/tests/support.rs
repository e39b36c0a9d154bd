//! Test support: an in-memory network with faults, loopback TCP, and a recording [`Inbound`].

use super::super::{
    Bridge, BridgeHandle, Inbound, PeerIdentity,
    handshake::{self, HandshakeError},
    hello::{Claims, Credentials, Hello, Refusal, VERSION_MAX},
    net::{Net, Tcp},
};
use crate::flow::{Cause, Recorder};
use simpledynamo_base::{
    common::clock::Clock,
    settings::{
        Durability, Flow, Limits, Peer, Settings, SyncMethod,
        address::{Address, Host},
    },
};
use simpledynamo_protocol::{
    command::Command,
    message::{Alive, Message, Probe, Request, RpcId},
    node::{
        founding::FoundingClaim,
        incarnation::PeerRecollection,
        release::{ReleaseTable, ReleaseVerdict},
    },
    record::dedup::OpId,
    ring::{NodeId, Ring},
    time::WallMillis,
};
use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeMap,
    future::Future,
    io,
    net::{IpAddr, SocketAddr},
    rc::Rc,
    time::Duration,
};
use tokio::{
    io::{
        AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf,
        duplex, split,
    },
    sync::mpsc,
    task::{AbortHandle, LocalSet, spawn_local},
};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The buffer of each direction of an in-memory connection.
const WIRE_BYTES: usize = 16 * 1024;

/// Runs a test on one thread, as a node runs.
pub(super) fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let tasks = LocalSet::new();
    let test = tasks.run_until(async { tokio::time::timeout(TIMEOUT, test).await });
    runtime.block_on(test).expect("the test timed out");
}

pub(super) async fn until(mut holds: impl FnMut() -> bool) {
    while !holds() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// One host's view of an in-memory network.
#[derive(Clone)]
pub(super) struct MemoryNet(Rc<NetState>, IpAddr);

/// An unaccepted connection and its source address.
type Waiting = (DuplexStream, SocketAddr);

#[derive(Default)]
struct NetState {
    listeners: RefCell<BTreeMap<SocketAddr, mpsc::UnboundedSender<Waiting>>>,
    /// DNS entries.
    names: RefCell<BTreeMap<Host, Vec<SocketAddr>>>,
    pumps: RefCell<Vec<AbortHandle>>,
    flip: Cell<bool>,
    round_trip: Cell<Duration>,
}

impl Default for MemoryNet {
    fn default() -> MemoryNet {
        MemoryNet(Rc::default(), address(0).ip())
    }
}

impl MemoryNet {
    /// The same network, seen from another host.
    pub(super) fn from(&self, ip: [u8; 4]) -> MemoryNet {
        MemoryNet(self.0.clone(), ip.into())
    }

    /// Sets a DNS entry.
    pub(super) fn name(&self, named: Address, at: SocketAddr) {
        self.0.names.borrow_mut().insert(named.host, vec![at]);
    }

    pub(super) fn cut(&self) {
        self.0.pumps.take().iter().for_each(AbortHandle::abort);
    }

    /// Delays all bytes. Connecting then takes two round trips, as with TCP and TLS.
    pub(super) fn set_round_trip(&self, round_trip: Duration) {
        self.0.round_trip.set(round_trip);
    }

    async fn delay(&self, half_trips: u32) {
        if !self.0.round_trip.get().is_zero() {
            tokio::time::sleep(self.0.round_trip.get() * half_trips / 2).await;
        }
    }

    /// Flips a bit in the next bytes from a dialer to a listener.
    pub(super) fn flip(&self) {
        self.0.flip.set(true);
    }

    async fn pump(
        self,
        mut from: ReadHalf<DuplexStream>,
        mut to: WriteHalf<DuplexStream>,
        dialer: bool,
    ) {
        let mut chunk = [0; 4096];
        while let Ok(read) = from.read(&mut chunk).await {
            if read > 0 && dialer && self.0.flip.take() {
                chunk[read / 2] ^= 1;
            }
            self.delay(1).await;
            if read == 0 || to.write_all(&chunk[..read]).await.is_err() {
                break;
            }
        }
        to.shutdown().await.ok();
    }
}

impl Net for MemoryNet {
    type Stream = DuplexStream;
    type Listener = mpsc::UnboundedReceiver<Waiting>;

    async fn bind(&self, at: SocketAddr) -> io::Result<(Self::Listener, SocketAddr)> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.0.listeners.borrow_mut().insert(at, sender);
        Ok((receiver, at))
    }

    async fn accept(
        &self,
        listener: &mut Self::Listener,
    ) -> io::Result<(DuplexStream, SocketAddr)> {
        Ok(listener.recv().await.ok_or(io::ErrorKind::NotConnected)?)
    }

    async fn connect(&self, to: SocketAddr, _: Host) -> io::Result<DuplexStream> {
        let (dialer, near) = duplex(WIRE_BYTES);
        let (far, listener) = duplex(WIRE_BYTES);
        let waiting = (listener, SocketAddr::new(self.1, 0));
        let open = self.0.listeners.borrow().get(&to).is_some_and(|at| at.send(waiting).is_ok());
        if !open {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let (near_read, near_write) = split(near);
        let (far_read, far_write) = split(far);
        let there = spawn_local(self.clone().pump(near_read, far_write, true));
        let back = spawn_local(self.clone().pump(far_read, near_write, false));
        self.0.pumps.borrow_mut().extend([there.abort_handle(), back.abort_handle()]);
        self.delay(4).await;
        Ok(dialer)
    }

    async fn look_up(&self, address: Address) -> io::Result<Vec<SocketAddr>> {
        let found = self.0.names.borrow().get(&address.host).cloned();
        found.ok_or_else(|| io::Error::other("no such name"))
    }
}

/// TCP on the loopback: each address stands for a port that the system chooses.
#[derive(Clone, Default)]
pub(super) struct Loopback(Rc<RefCell<BTreeMap<SocketAddr, SocketAddr>>>);

impl Net for Loopback {
    type Stream = <Tcp as Net>::Stream;
    type Listener = <Tcp as Net>::Listener;

    async fn bind(&self, at: SocketAddr) -> io::Result<(Self::Listener, SocketAddr)> {
        let (listener, local) = Tcp.bind("127.0.0.1:0".parse().unwrap()).await?;
        self.0.borrow_mut().insert(at, local);
        Ok((listener, local))
    }

    async fn accept(
        &self,
        listener: &mut Self::Listener,
    ) -> io::Result<(Self::Stream, SocketAddr)> {
        Tcp.accept(listener).await
    }

    async fn connect(&self, to: SocketAddr, host: Host) -> io::Result<Self::Stream> {
        let to = self.0.borrow().get(&to).copied();
        Tcp.connect(to.ok_or(io::ErrorKind::ConnectionRefused)?, host).await
    }
}

pub(super) fn address(id: u16) -> SocketAddr {
    ([127, 0, 0, 1], id).into()
}

/// The settings of one node of the cluster 1, 2, 3.
pub(super) fn settings(me: u16) -> Settings {
    let ids = [1, 2, 3];
    let others = ids.into_iter().filter(|id| *id != me);
    let peers = others.map(|id| Peer { id: NodeId(id.into()), address: address(id).into() });
    Settings {
        strategy: String::new(),
        me: NodeId(me.into()),
        listen: address(me),
        peers: peers.collect(),
        nodes: Vec::new(),
        seed_ring: None,
        ring: Ring::new(ids.map(|id| NodeId(id.into())), 3),
        replication: simpledynamo_base::settings::Replication::Quorum,
        read_quorum: 2,
        write_quorum: 2,
        request_timeout: Duration::from_millis(100),
        reads: Default::default(),
        hedge_after: Duration::from_millis(10),
        deadline: Duration::from_secs(2),
        tombstone_grace: Duration::from_secs(3600),
        workers: 0,
        durability: Durability::Os,
        sync_method: SyncMethod::Direct,
        limits: Limits::default(),
        flow: Flow::default(),
        cluster_id: 7,
        secrets: vec!["the secret".into()],
        data_dir: "unused".into(),
        entities: simpledynamo_data::entity::EntityTypes::NONE,
        memory: Default::default(),
        paging: &simpledynamo_protocol::pages::Paging::DEFAULT,
    }
}

pub(super) fn identity(me: u16, incarnation: u64) -> PeerIdentity {
    PeerIdentity { id: NodeId(me.into()), store: 100 + u64::from(me), incarnation }
}

/// A receiver that stores delivered messages, and optionally answers probes.
#[derive(Clone, Default)]
pub(super) struct Inbox(Rc<InboxState>);

#[derive(Default)]
struct InboxState {
    received: RefCell<Vec<(NodeId, Message)>>,
    met: RefCell<Vec<PeerIdentity>>,
    answers: OnceCell<BridgeHandle>,
    later: Cell<Option<u64>>,
    admitted: RefCell<Vec<PeerIdentity>>,
    past: Cell<PeerRecollection>,
    forgetful: Cell<bool>,
    releases: RefCell<ReleaseTable>,
    stored_format: Cell<u32>,
}

impl Inbox {
    /// Returns the numbers of the probes and probe answers received from node `id`, in order.
    pub(super) fn from(&self, id: u32) -> Vec<u64> {
        let received = self.0.received.borrow();
        let numbers = received.iter().filter(|(from, _)| from.0 == id).filter_map(
            |(_, message)| match message {
                Message::Probe(probe) => Some(probe.rpc.n),
                Message::Alive(alive) => Some(alive.rpc.n),
                _ => None,
            },
        );
        numbers.collect()
    }

    pub(super) fn received(&self) -> Vec<(NodeId, Message)> {
        self.0.received.borrow().clone()
    }

    /// Makes this node refuse peers whose incarnation is below `incarnation`.
    pub(super) fn set_newer_incarnation(&self, incarnation: u64) {
        self.0.later.set(Some(incarnation));
    }

    /// Sets what this node claims to remember about the earlier incarnations of any peer.
    pub(super) fn remembers(&self, past: PeerRecollection) {
        self.0.past.set(past);
    }

    /// Makes this node act as if it had lost the state that its peers remember.
    pub(super) fn set_forgetful(&self) {
        self.0.forgetful.set(true);
    }

    /// Sets the data format that all nodes have reached according to this node's directory.
    pub(super) fn set_stored_format(&self, data_format: u32) {
        self.0.stored_format.set(data_format);
    }

    pub(super) fn refusals(&self) -> Vec<String> {
        self.0.releases.borrow().refusals().iter().map(ToString::to_string).collect()
    }

    pub(super) fn admitted(&self) -> Vec<PeerIdentity> {
        self.0.admitted.borrow().clone()
    }

    pub(super) fn met(&self) -> Vec<PeerIdentity> {
        self.0.met.borrow().clone()
    }

    pub(super) fn answer_through(&self, bridge: &BridgeHandle) {
        assert!(self.0.answers.set(bridge.clone()).is_ok());
    }
}

impl Inbound for Inbox {
    fn deliver(&self, from: NodeId, message: Message, _: u64, cause: Cause) {
        if let (Some(bridge), Message::Probe(probe)) = (self.0.answers.get(), &message) {
            bridge.send(from, &Alive { rpc: probe.rpc }.into(), cause);
        }
        self.0.received.borrow_mut().push((from, message));
    }

    fn heard(&self, _: NodeId) {}

    fn met(&self, peer: PeerIdentity) {
        self.0.met.borrow_mut().push(peer);
    }

    fn admitted(&self, peer: PeerIdentity) {
        self.0.admitted.borrow_mut().push(peer);
    }

    fn past(&self, _: NodeId, _: u64) -> PeerRecollection {
        self.0.past.get()
    }

    fn has_forgotten(&self, _: PeerIdentity, past: PeerRecollection) -> bool {
        past != PeerRecollection::default() && self.0.forgetful.get()
    }

    fn newer_incarnation(&self, peer: PeerIdentity) -> Option<u64> {
        self.0.later.get().filter(|later| *later > peer.incarnation)
    }

    fn claim(&self, _: PeerIdentity) -> FoundingClaim {
        FoundingClaim::default()
    }

    fn check_claims(&self, _: PeerIdentity, _: Claims) -> Result<(), Refusal> {
        Ok(())
    }

    fn record_format(&self, peer: PeerIdentity, data_format: u32) {
        self.0.releases.borrow_mut().record(peer.id, peer.incarnation, data_format);
    }

    /// Decides as node 1.
    fn judge_release(&self, peer: PeerIdentity) -> ReleaseVerdict {
        let Settings { me, ring, .. } = settings(1);
        let stored_format = self.0.stored_format.get();
        self.0.releases.borrow_mut().judge(peer.id, peer.incarnation, me, &ring, stored_format)
    }

    fn ring(&self) -> Ring {
        Ring::new([NodeId(1), NodeId(2)], 1)
    }

    fn lacks_ring_map(&self, _: NodeId) {
        panic!("the ring has two nodes");
    }
}

/// Answers handshakes at a node's address, without running a bridge.
pub(super) async fn answer_dial_backs<N: Net>(net: &N, credentials: &Credentials) {
    let (net, credentials) = (net.clone(), credentials.clone());
    let u16_of = |id: NodeId| u16::try_from(id.0).unwrap();
    let (mut listener, _) = net.bind(address(u16_of(credentials.me.id))).await.unwrap();
    spawn_local(async move {
        while let Ok((mut stream, _)) = net.accept(&mut listener).await {
            let remembers = async |_: &Hello| Some(Default::default());
            handshake::accept_hello(&mut stream, &credentials, remembers).await.ok();
        }
    });
}

pub(super) fn credentials(settings: &Settings, incarnation: u64) -> Credentials {
    let secrets = settings.secrets.iter().map(|secret| secret.0.clone().into_bytes());
    let me = identity(u16::try_from(settings.me.0).unwrap(), incarnation);
    Credentials {
        me,
        cluster_id: settings.cluster_id,
        secrets: RefCell::new(secrets.collect()),
        version_max: VERSION_MAX,
    }
}

pub(super) async fn reach<N: Net>(net: &N, id: u16) -> io::Result<N::Stream> {
    net.connect(address(id), Host::Ip(address(id).ip())).await
}

/// Dials as a node that has lost no state.
pub(super) async fn dial<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    credentials: &Credentials,
    to: NodeId,
    connection: u64,
) -> Result<(PeerIdentity, u16), HandshakeError> {
    handshake::dial(stream, credentials, to, connection, &Inbox::default()).await
}

pub(super) fn probe(n: u64) -> Message {
    Probe { rpc: RpcId { incarnation: 1, caller: 1, n } }.into()
}

pub(super) async fn start<N: Net>(net: &N, settings: &Settings) -> (BridgeHandle, Inbox) {
    let me = u16::try_from(settings.me.0).unwrap();
    start_as(net, settings, identity(me, 1)).await
}

pub(super) async fn start_as<N: Net>(
    net: &N,
    settings: &Settings,
    identity: PeerIdentity,
) -> (BridgeHandle, Inbox) {
    let inbox = Inbox::default();
    let recorder = Recorder::off(Clock::system());
    let bridge = Bridge::default();
    let bridge =
        bridge.start(net.clone(), (settings, &settings.ring), identity, &recorder, inbox.clone());
    let bridge = bridge.await.unwrap();
    (bridge, inbox)
}

/// A request of node 1.
pub(super) fn request(expires: WallMillis) -> Message {
    Message::from(Request {
        op: OpId { router: NodeId(1), incarnation: 1, seq: 1 },
        attempt: 1,
        done_below: 1,
        record: false,
        key: "k".into(),
        command: Command::Get,
        timeout_ms: 1_000,
        expires,
    })
}
