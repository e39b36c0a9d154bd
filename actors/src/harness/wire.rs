//! Simulated network: TCP-like connections that carry messages.
//!
//! The bridge's codec splits the written bytes into hello packets and frames, and each travels
//! separately. Faults can therefore select message types. Each direction of a connection keeps its
//! order unless a rule reorders it.
//!
//! Failures behave as with a real kernel:
//! - A cut link retransmits. If it is restored within [`UNACKNOWLEDGED_TIME_MAX`], everything
//!   arrives. Otherwise the sender's end times out, and the other end is not notified.
//! - A crashed node sends neither FIN nor RST, and connection attempts to it hang. After its
//!   restart it answers segments of old connections with RST.
//! - A paused node still accepts connections and acknowledges bytes.
//!
//! A writer blocks only on a link with a limited bandwidth, while [`UNSENT_BYTES_MAX`] wait there.
//! Only such a link delivers [partial frames](super::partial_frames).
//! Receive buffers are unlimited. Bytes are never corrupted; the codec's tests cover that.

#![allow(clippy::indexing_slicing, reason = "pairs of two ends, indexed by 0 and 1 only")]

use super::{
    disk::SimDisk,
    invariants::Invariants,
    message_faults::{self, Delivery, LinkRule, Step, Trigger, default_delay},
    message_log::MessageLog,
    partial_frames::{FramePart, Reassembly, Segmentation},
    planned_faults::Fired,
    rng::Rng,
};
use crate::{
    bridge::{
        codec::{Decoded, Decoder, FRAME_BYTES_MAX, front_bytes},
        hello::{MAGIC, PACKET_HEADER_BYTES},
        net::{UNACKNOWLEDGED_TIME_MAX, UNSENT_BYTES_MAX},
    },
    storage::MemoryIdentity,
};
use bytes::{Bytes, BytesMut};
use simpledynamo_data::operation::TxnReply;
use simpledynamo_protocol::{
    command::Reply,
    message::{Answer, Message, Outcome},
    record::dedup::OpId,
    ring::{NodeId, Ring},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    net::SocketAddr,
    ops::Range,
    rc::Rc,
    task::{Poll, Waker},
};
use tokio::time::Instant;

/// Indexes of the two ends of a connection.
pub(super) const DIALER: usize = 0;
pub(super) const LISTENER: usize = 1;

/// The most bytes that a link with a limited bandwidth transmits in one event.
const BURST_BYTES: usize = 4_096;

#[derive(Clone, Debug)]
enum Segment {
    Syn,
    SynAck,
    Packet(Bytes),
    Part(FramePart),
    /// A frame with its number.
    Frame(u64, Frame),
    Fin,
    Reset,
}

#[derive(Clone, Debug)]
struct Frame {
    bytes: Bytes,
    message: Rc<Message>,
    /// The message's stamp.
    epoch: u64,
}

/// A complete piece of the written bytes.
enum Written {
    Packet(Bytes),
    Frame(Frame),
}

#[derive(Debug)]
enum Event {
    Arrive {
        connection: u64,
        from: usize,
        segment: Segment,
    },
    /// The sender times out if its segments have been unacknowledged since `since`.
    GiveUp {
        connection: u64,
        from: usize,
        since: u64,
    },
    /// The first `bytes` of the unsent ones have passed a link with a limited bandwidth.
    Transmit {
        connection: u64,
        from: usize,
        bytes: usize,
    },
    Wake(Waker),
}

#[derive(Default)]
pub(super) struct Endpoint {
    pub(super) inbox: BytesMut,
    pub(super) open: bool,
    pub(super) eof: bool,
    pub(super) error: Option<io::ErrorKind>,
    pub(super) waker: Option<Waker>,
    dropped: bool,
    reassembly: Reassembly,
    /// The reordered frames that have arrived inside another one.
    blocked: Vec<Segment>,
}

/// One direction of a connection. `pipes[i]` carries the bytes that `ends[i]` writes.
#[derive(Default)]
struct Pipe {
    /// Written bytes that wait for bandwidth. An [`Event::Transmit`] is due while there are any.
    unsent: BytesMut,
    blocked_writer: Option<Waker>,
    /// Transmitted bytes that do not yet form a whole segment.
    partial: BytesMut,
    segmentation: Segmentation,
    /// The arrival time of the latest in-order segment.
    last_due: u64,
    /// Segments that wait because the link is cut or the receiving host is down.
    held: VecDeque<Segment>,
    held_since: Option<u64>,
}

struct Connection {
    nodes: [NodeId; 2],
    incarnations: [u64; 2],
    ends: [Endpoint; 2],
    pipes: [Pipe; 2],
    /// Whether a proxy acknowledges all segments and discards them.
    is_black_hole: bool,
}

#[derive(Default)]
struct HostState {
    incarnation: u64,
    up: bool,
    bound: bool,
    backlog: VecDeque<u64>,
    waker: Option<Waker>,
}

/// Counters of the simulated network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Messages sent.
    pub sent: u64,
    /// Messages dropped by a link fault.
    pub lost: u64,
    /// Messages duplicated by a link fault.
    pub doubled: u64,
    /// Messages that a link fault allowed to overtake others.
    pub reordered: u64,
    /// Segments held back by a cut link or a dead host.
    pub held: u64,
    /// Connections that timed out.
    pub timed_out: u64,
}

pub(super) struct Wire {
    origin: Instant,
    now: u64,
    rng: Rng,
    sequence: u64,
    queue: BTreeMap<(u64, u64), Event>,
    connections: BTreeMap<u64, Connection>,
    hosts: BTreeMap<NodeId, HostState>,
    pub(super) addresses: BTreeMap<SocketAddr, NodeId>,
    pub(super) cut: BTreeSet<(NodeId, NodeId)>,
    pub(super) delays: BTreeMap<(NodeId, NodeId), Range<u64>>,
    pub(super) rules: Vec<LinkRule>,
    pub(super) triggers: Vec<(Trigger, Fired)>,
    /// Nodes that have crashed and whose tasks are not yet dropped.
    pub(super) crashed: BTreeSet<NodeId>,
    pub(super) disks: BTreeMap<NodeId, SimDisk>,
    pub(super) identities: BTreeMap<NodeId, MemoryIdentity>,
    pub(super) invariants: Invariants,
    /// The number of records sent for catch-up.
    pub(super) copied: u64,
    /// When each attempt of an operation was answered with "the script exceeded its budget".
    pub(super) over_budget: BTreeMap<(OpId, u32), u64>,
    pub(super) log: MessageLog,
    pub(super) traffic: Traffic,
    /// By tag: the name of a message type, and the messages and bytes sent.
    pub(super) by_type: BTreeMap<u16, (&'static str, (u64, u64))>,
}

impl Wire {
    pub(super) fn new(
        origin: Instant,
        rng: Rng,
        addresses: BTreeMap<SocketAddr, NodeId>,
        log: MessageLog,
        ring: Ring,
    ) -> Wire {
        let hosts = addresses.values().map(|id| (*id, HostState::default())).collect();
        Wire {
            origin,
            now: 0,
            rng,
            sequence: 0,
            queue: BTreeMap::new(),
            connections: BTreeMap::new(),
            hosts,
            addresses,
            cut: BTreeSet::new(),
            delays: BTreeMap::new(),
            rules: Vec::new(),
            triggers: Vec::new(),
            crashed: BTreeSet::new(),
            disks: BTreeMap::new(),
            identities: BTreeMap::new(),
            invariants: Invariants::new(ring),
            copied: 0,
            over_budget: BTreeMap::new(),
            log,
            traffic: Traffic::default(),
            by_type: BTreeMap::new(),
        }
    }

    /// Microseconds since the start of the run, as of the last [`Wire::tick`].
    pub(super) fn now(&self) -> u64 {
        self.now
    }

    /// Reads the clock. Call only inside a poll: outside the runtime tokio's clock shows real time.
    pub(super) fn tick(&mut self) {
        self.now = message_faults::micros(self.origin.elapsed());
    }

    pub(super) fn next_due(&self) -> Option<u64> {
        self.queue.first_key_value().map(|((at, _), _)| *at)
    }

    fn at(&mut self, at: u64, event: Event) {
        self.sequence += 1;
        self.queue.insert((at, self.sequence), event);
    }

    /// Wakes `waker` at the time `at`, in microseconds. Tokio's timers resolve only milliseconds.
    pub(super) fn wake_at(&mut self, at: u64, waker: Waker) {
        self.at(at, Event::Wake(waker));
    }

    pub(super) fn is_up(&self, node: NodeId, incarnation: u64) -> bool {
        self.hosts.get(&node).is_some_and(|host| host.up && host.incarnation == incarnation)
    }

    /// Starts the node's next incarnation and returns its number.
    pub(super) fn boot(&mut self, node: NodeId) -> u64 {
        let host = self.hosts.entry(node).or_default();
        *host = HostState { incarnation: host.incarnation + 1, up: true, ..HostState::default() };
        let incarnation = host.incarnation;
        self.release(|_, to| to == node);
        incarnation
    }

    /// Disconnects a crashed node from the network and its disk.
    pub(super) fn disconnect(&mut self, node: NodeId) {
        if let Some(host) = self.hosts.get_mut(&node).filter(|host| host.up) {
            host.up = false;
            self.crashed.insert(node);
            self.invariants.crashed(node);
            if let Some(disk) = self.disks.get(&node) {
                disk.die();
            }
            if let Some(identity) = self.identities.get_mut(&node) {
                // The crashed node's tasks keep the old identity, so their writes are lost.
                *identity = identity.copy();
            }
        }
    }

    pub(super) fn bind(&mut self, node: NodeId) {
        if let Some(host) = self.hosts.get_mut(&node) {
            host.bound = true;
        }
    }

    /// Returns the next incoming connection, or registers `waker`.
    pub(super) fn accept(&mut self, node: NodeId, waker: &Waker) -> Option<(u64, NodeId)> {
        let host = self.hosts.get_mut(&node)?;
        while let Some(connection) = host.backlog.pop_front() {
            if let Some(conn) = self.connections.get(&connection) {
                return Some((connection, conn.nodes[DIALER]));
            }
        }
        host.waker = Some(waker.clone());
        None
    }

    /// Opens a connection. Returns `None` if no node has the address.
    pub(super) fn dial(&mut self, from: NodeId, incarnation: u64, to: SocketAddr) -> Option<u64> {
        let target = *self.addresses.get(&to)?;
        self.sequence += 1;
        let number = self.sequence;
        let connection = Connection {
            nodes: [from, target],
            incarnations: [incarnation, 0],
            ends: Default::default(),
            pipes: Default::default(),
            is_black_hole: false,
        };
        self.connections.insert(number, connection);
        self.send(number, DIALER, Segment::Syn, Delivery::default());
        Some(number)
    }

    pub(super) fn end(&mut self, connection: u64, side: usize) -> Option<&mut Endpoint> {
        self.connections.get_mut(&connection)?.ends.get_mut(side)
    }

    /// Closes one end. A live node sends FIN; a dead node sends nothing.
    pub(super) fn close(&mut self, connection: u64, side: usize) {
        let Some(conn) = self.connections.get_mut(&connection) else { return };
        conn.ends[side].dropped = true;
        conn.pipes[side].unsent.clear();
        let (node, incarnation) = (conn.nodes[side], conn.incarnations[side]);
        if conn.ends.iter().all(|end| end.dropped) {
            self.connections.remove(&connection);
        } else if self.is_up(node, incarnation) {
            self.send(connection, side, Segment::Fin, Delivery::default());
        }
    }

    /// Takes as many of the bytes as the connection's buffer has room for, or registers `waker`.
    pub(super) fn write(
        &mut self,
        connection: u64,
        side: usize,
        bytes: &[u8],
        waker: &Waker,
    ) -> Poll<io::Result<usize>> {
        let conn = self.connections.get_mut(&connection).ok_or(io::ErrorKind::NotConnected)?;
        if let Some(error) = conn.ends[side].error {
            return Poll::Ready(Err(error.into()));
        }
        let limit = message_faults::bandwidth(&self.rules, conn.nodes[side], conn.nodes[1 - side]);
        let pipe = &mut conn.pipes[side];
        let was_idle = pipe.unsent.is_empty();
        if was_idle && limit.is_none() {
            return Poll::Ready(self.transmit(connection, side, bytes).map(|()| bytes.len()));
        }
        let room = UNSENT_BYTES_MAX as usize - pipe.unsent.len();
        if room == 0 {
            pipe.blocked_writer = Some(waker.clone());
            return Poll::Pending;
        }
        let taken = bytes.len().min(room);
        pipe.unsent.extend_from_slice(&bytes[..taken]);
        if was_idle {
            self.schedule_transmission(connection, side);
        }
        Poll::Ready(Ok(taken))
    }

    fn schedule_transmission(&mut self, connection: u64, from: usize) {
        let Some(conn) = self.connections.get(&connection) else { return };
        let bytes = conn.pipes[from].unsent.len().min(BURST_BYTES);
        let limit = message_faults::bandwidth(&self.rules, conn.nodes[from], conn.nodes[1 - from]);
        if bytes > 0 {
            let micros = limit.map_or(0, |limit| (bytes as u64 * 1_000_000).div_ceil(limit));
            self.at(self.now() + micros, Event::Transmit { connection, from, bytes });
        }
    }

    /// As in Linux, a blocked writer wakes once half of the buffer is free.
    fn transmit_unsent(&mut self, connection: u64, side: usize, bytes: usize) {
        let Some(conn) = self.connections.get_mut(&connection) else { return };
        let pipe = &mut conn.pipes[side];
        let burst = pipe.unsent.split_to(bytes.min(pipe.unsent.len()));
        if pipe.unsent.len() <= UNSENT_BYTES_MAX as usize / 2 {
            wake(&mut pipe.blocked_writer);
        }
        if let Err(error) = self.transmit(connection, side, &burst) {
            self.break_end(connection, side, error.kind());
        }
        self.send_part(connection, side);
        self.schedule_transmission(connection, side);
    }

    /// Sends the transmitted bytes of an incomplete frame, unless a rule may drop that frame.
    fn send_part(&mut self, connection: u64, side: usize) {
        let Some(conn) = self.connections.get(&connection) else { return };
        let (from, to) = (conn.nodes[side], conn.nodes[1 - side]);
        let is_frame = conn.pipes[side].partial.first_chunk().is_some_and(|first| *first != MAGIC);
        if is_frame
            && self.is_up(from, conn.incarnations[side])
            && !message_faults::may_drop(&self.rules, from, to)
            && let Some(pipe) = self.connections.get_mut(&connection).map(|it| &mut it.pipes[side])
            && let Some(part) = pipe.segmentation.part(&pipe.partial)
        {
            self.send(connection, side, Segment::Part(part), Delivery::default());
        }
    }

    /// Sends the segments that `bytes` complete.
    fn transmit(&mut self, connection: u64, side: usize, bytes: &[u8]) -> io::Result<()> {
        let Some(conn) = self.connections.get_mut(&connection) else { return Ok(()) };
        let (node, incarnation) = (conn.nodes[side], conn.incarnations[side]);
        conn.pipes[side].partial.extend_from_slice(bytes);
        loop {
            // An injected fault may have crashed the node when it sent the previous message.
            if !self.is_up(node, incarnation) {
                return Ok(());
            }
            let Some(conn) = self.connections.get_mut(&connection) else { return Ok(()) };
            match next_written(&mut conn.pipes[side].partial)? {
                Some(Written::Frame(frame)) => self.message(connection, side, frame),
                Some(Written::Packet(bytes)) => {
                    self.send(connection, side, Segment::Packet(bytes), Delivery::default())
                }
                None => return Ok(()),
            }
        }
    }

    /// Logs and checks a message, applies the link rules, and sends it.
    fn message(&mut self, number: u64, side: usize, frame: Frame) {
        let Some(conn) = self.connections.get_mut(&number) else { return };
        let (from, to) = (conn.nodes[side], conn.nodes[1 - side]);
        let (position, has_begun) = conn.pipes[side].segmentation.complete();
        let Frame { bytes, message, epoch } = frame.clone();
        let now = self.now();
        self.traffic.sent += 1;
        let (_, sent) = self.by_type.entry(message.tag()).or_insert((message.name(), (0, 0)));
        *sent = (sent.0 + 1, sent.1 + bytes.len() as u64);
        if let Message::Records(records) = &*message {
            self.copied += records.records.len() as u64;
        }
        if let Message::Answer(Answer { op, attempt, outcome }) = &*message
            && matches!(outcome, Outcome::Done { reply, .. } if is_over_budget(reply))
        {
            self.over_budget.entry((*op, *attempt)).or_insert(now);
        }
        self.log.message(now, "", from, to, &message, &bytes);
        self.invariants.sent(now, (from, to), (&message, epoch), &self.disks);
        let delivery = message_faults::delivery(&mut self.rules, &mut self.rng, from, to, &message);
        // A rule that starts inside a frame cannot take its first bytes back.
        if delivery.lost && !has_begun {
            self.traffic.lost += 1;
            self.log.event(now, || format!("lost: {from} → {to} {}", message.name()));
        } else {
            if delivery.twice {
                self.traffic.doubled += 1;
                let twin = Delivery { overtakes: true, twice: false, ..delivery };
                self.send(number, side, Segment::Frame(position, frame.clone()), twin);
            }
            self.traffic.reordered += u64::from(delivery.overtakes);
            self.send(number, side, Segment::Frame(position, frame), delivery);
        }
        self.trigger(Step::Sent, from, to, &message);
    }

    /// Crashes node `at` if a crash was scheduled for this message. Returns whether the node
    /// crashed.
    fn trigger(&mut self, step: Step, at: NodeId, peer: NodeId, message: &Message) -> bool {
        let mut fired = false;
        self.triggers.retain_mut(|(trigger, planned)| {
            let fires = trigger.fires(step, at, peer, message);
            fired |= fires;
            if fires {
                planned.set();
            }
            !fires
        });
        if fired {
            self.disconnect(at);
        }
        fired
    }

    fn send(&mut self, connection: u64, side: usize, segment: Segment, delivery: Delivery) {
        let now = self.now();
        let Some(conn) = self.connections.get_mut(&connection) else { return };
        let link = (conn.nodes[side], conn.nodes[1 - side]);
        let range = self.delays.get(&link).cloned().unwrap_or_else(default_delay);
        let due = now + self.rng.within(&range) + delivery.late;
        let pipe = &mut conn.pipes[side];
        let due = if delivery.overtakes { due } else { due.max(pipe.last_due) };
        if !delivery.overtakes {
            pipe.last_due = due;
        }
        self.at(due, Event::Arrive { connection, from: side, segment });
    }

    /// Processes the first event that is due. Returns whether there was one.
    pub(super) fn step(&mut self) -> bool {
        let now = self.now();
        let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= now) else {
            return false;
        };
        match entry.remove() {
            Event::Arrive { connection, from, segment } => self.arrive(connection, from, segment),
            Event::GiveUp { connection, from, since } => self.give_up(connection, from, since),
            Event::Transmit { connection, from, bytes } => {
                self.transmit_unsent(connection, from, bytes)
            }
            Event::Wake(waker) => waker.wake(),
        }
        true
    }

    fn give_up(&mut self, connection: u64, side: usize, since: u64) {
        let Some(conn) = self.connections.get_mut(&connection) else { return };
        let pipe = &mut conn.pipes[side];
        if pipe.held_since != Some(since) {
            return;
        }
        pipe.held.clear();
        pipe.held_since = None;
        self.traffic.timed_out += 1;
        self.break_end(connection, side, io::ErrorKind::TimedOut);
    }

    fn break_end(&mut self, connection: u64, side: usize, error: io::ErrorKind) {
        if let Some(end) = self.end(connection, side) {
            end.error.get_or_insert(error);
            wake(&mut end.waker);
        }
    }

    /// Resets the connections between two nodes. Their messages are lost.
    pub(super) fn reset(&mut self, one: NodeId, other: NodeId) {
        self.connections.retain(|_, connection| {
            let between = connection.nodes == [one, other] || connection.nodes == [other, one];
            if between {
                connection.ends.iter_mut().for_each(|end| wake(&mut end.waker));
                connection.pipes.iter_mut().for_each(|pipe| wake(&mut pipe.blocked_writer));
            }
            !between
        });
    }

    /// Discards all further segments of the connections that `from` has dialed to `to`.
    pub(super) fn black_hole(&mut self, from: NodeId, to: NodeId) {
        let dialed = self.connections.values_mut().filter(|it| it.nodes == [from, to]);
        dialed.for_each(|connection| connection.is_black_hole = true);
    }

    /// Retransmits the held segments of each link for which `selects(from, to)` is true.
    pub(super) fn release(&mut self, selects: impl Fn(NodeId, NodeId) -> bool) {
        let mut released = Vec::new();
        for (number, connection) in &mut self.connections {
            for side in [DIALER, LISTENER] {
                let (from, to) = (connection.nodes[side], connection.nodes[1 - side]);
                if selects(from, to) {
                    let pipe = &mut connection.pipes[side];
                    pipe.held_since = None;
                    released.extend(
                        std::mem::take(&mut pipe.held).into_iter().map(|it| (*number, side, it)),
                    );
                }
            }
        }
        for (connection, side, segment) in released {
            self.send(connection, side, segment, Delivery::default());
        }
    }

    fn arrive(&mut self, number: u64, side: usize, segment: Segment) {
        let now = self.now();
        let connection = self.connections.get_mut(&number);
        let Some(conn) = connection.filter(|conn| !conn.is_black_hole) else { return };
        let (from, to) = (conn.nodes[side], conn.nodes[1 - side]);
        let to_incarnation = conn.incarnations[1 - side];
        let up = self.hosts.get(&to).is_some_and(|host| host.up);
        let pipe = &mut conn.pipes[side];
        if !up || self.cut.contains(&(from, to)) || !pipe.held.is_empty() {
            self.traffic.held += 1;
            pipe.held.push_back(segment);
            if pipe.held_since.is_none() {
                pipe.held_since = Some(now);
                let at = now + message_faults::micros(UNACKNOWLEDGED_TIME_MAX);
                self.at(at, Event::GiveUp { connection: number, from: side, since: now });
            }
            return;
        }
        match segment {
            Segment::Syn => return self.arrive_syn(number, to),
            Segment::Reset => {
                return self.break_end(number, 1 - side, io::ErrorKind::ConnectionReset);
            }
            _ if !self.is_up(to, to_incarnation) => return self.refuse(number, 1 - side),
            _ => {}
        }
        if let Segment::Frame(position, Frame { bytes, message, epoch }) = &segment {
            if let Some(end) = self.end(number, 1 - side)
                && end.reassembly.blocks(*position)
            {
                return end.blocked.push(segment);
            }
            if self.trigger(Step::Received, to, from, message) {
                return;
            }
            self.log.message(now, "  ", from, to, message, bytes);
            self.invariants.arrived((from, to), (message, *epoch));
        }
        let Some(end) = self.end(number, 1 - side) else { return };
        if end.dropped {
            return match segment {
                Segment::Fin => {}
                _ => self.refuse(number, 1 - side),
            };
        }
        let mut unblocked = Vec::new();
        match segment {
            Segment::SynAck => end.open = true,
            Segment::Fin => end.eof = true,
            Segment::Packet(bytes) => end.inbox.extend_from_slice(&bytes),
            Segment::Part(part) => end.inbox.extend_from_slice(&end.reassembly.part(part)),
            Segment::Frame(position, frame) => {
                end.inbox.extend_from_slice(&end.reassembly.complete(position, &frame.bytes));
                unblocked = std::mem::take(&mut end.blocked);
            }
            Segment::Syn | Segment::Reset => {}
        }
        wake(&mut end.waker);
        unblocked.into_iter().for_each(|segment| self.arrive(number, side, segment));
    }

    fn arrive_syn(&mut self, number: u64, to: NodeId) {
        let Some(host) = self.hosts.get_mut(&to) else { return };
        if !host.bound {
            return self.refuse(number, LISTENER);
        }
        host.backlog.push_back(number);
        wake(&mut host.waker);
        let incarnation = host.incarnation;
        if let Some(conn) = self.connections.get_mut(&number) {
            conn.incarnations[LISTENER] = incarnation;
            conn.ends[LISTENER].open = true;
        }
        self.send(number, LISTENER, Segment::SynAck, Delivery::default());
    }

    /// Answers a segment of an unknown connection with RST.
    fn refuse(&mut self, number: u64, side: usize) {
        self.send(number, side, Segment::Reset, Delivery::default());
    }

    /// Drops the endpoints of a crashed node without notifying its peers.
    pub(super) fn reap(&mut self, node: NodeId) {
        self.crashed.remove(&node);
        self.connections.retain(|_, connection| {
            for side in [DIALER, LISTENER] {
                if connection.nodes[side] == node {
                    connection.ends[side].dropped = true;
                    connection.pipes[side] = Pipe::default();
                }
            }
            !connection.ends.iter().all(|end| end.dropped)
        });
    }
}

/// Whether the reply says that the coordinator stopped a script for exceeding its budget.
pub(super) fn is_over_budget(reply: &Reply) -> bool {
    matches!(reply, Reply::Txn(txn) if **txn == TxnReply::Standalone)
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

/// Splits off the first hello packet or frame, if it is complete.
fn next_written(written: &mut BytesMut) -> io::Result<Option<Written>> {
    let Some(first) = written.first_chunk::<4>() else { return Ok(None) };
    if *first == MAGIC {
        let Some([low, high]) = written.get(4..6) else { return Ok(None) };
        let size = PACKET_HEADER_BYTES + usize::from(u16::from_le_bytes([*low, *high]));
        let complete = written.len() >= size;
        return Ok(complete.then(|| Written::Packet(written.split_to(size).freeze())));
    }
    let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
    let Some(size) = front_bytes(written).map_err(invalid)? else { return Ok(None) };
    let bytes = written.split_to(size).freeze();
    let decoder = Decoder::new(FRAME_BYTES_MAX);
    let (message, epoch) = match decoder.decode(&mut BytesMut::from(bytes.as_ref())) {
        Ok(Some(Decoded::Message(message) | Decoded::Traced(message, _))) => (message, 0),
        Ok(Some(Decoded::Stamped(message, _, epoch))) => (message, epoch),
        other => return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{other:?}"))),
    };
    Ok(Some(Written::Frame(Frame { bytes, message: Rc::new(message), epoch })))
}
