//! What decides in the writer if the ring has chains: the state machine of all chains of this node.
//!
//! The state machine sees the store and the writes of the present batch. Its writes are in the commit of the batch, and
//! its answers leave after that.
//!
//! Time-outs come as work, too, every [`TICK`]. All work carries the time at which it was handed
//! in. After a standstill of the process or of the disk, time-outs wait until the messages that lie
//! here unread have been read: such a silence says nothing about the other nodes.

use super::{overlay::BatchRows, protocol::ReplicaProtocol};
use simpledynamo_protocol::{
    chain::{Chain, Rows},
    effect::{Effect, Effects},
    message::{Actor, Ask, AskDigests, AskList, Message, askers},
    node::headroom::Headroom,
    record::Key,
    register::acceptor::VoterState,
    ring::{NodeId, RangeId},
    time::{Now, Time},
};
use std::time::Duration;

use crate::messages::Part;

/// How often time-outs are checked.
pub(super) const TICK: Duration = Duration::from_millis(10);

/// A tick that is late by more than this means a standstill.
const STOOD_STILL: Duration = Duration::from_millis(50);

/// Ticks after a standstill in which nothing times out.
const UNREAD: u32 = 3;

/// The chains of a node, in its writer.
pub struct Chains {
    chain: Chain,
    started: bool,
    last_tick: Time,
    unread: u32,
    #[cfg(feature = "broken-rules")]
    tamper: crate::broken::ChainTamper,
}

impl Chains {
    /// Around the state machine.
    #[must_use]
    pub fn new(chain: Chain) -> Chains {
        Chains {
            chain,
            started: false,
            last_tick: Time::default(),
            unread: 0,
            #[cfg(feature = "broken-rules")]
            tamper: Default::default(),
        }
    }

    /// Comes before the first message, which may be a write.
    fn start(&mut self, now: Now, rows: Rows<'_>, out: &mut Effects) {
        if !std::mem::replace(&mut self.started, true) {
            self.act(now, rows, out, Chain::start);
        }
    }

    /// One step of the state machine.
    fn act(
        &mut self,
        now: Now,
        rows: Rows<'_>,
        out: &mut Effects,
        act: impl FnOnce(&mut Chain, Now, Rows<'_>, &mut Effects),
    ) {
        #[cfg(feature = "broken-rules")]
        self.tamper.act(&mut self.chain, now, rows, out, |chain, rows, out| {
            act(chain, now, rows, out);
        });
        #[cfg(not(feature = "broken-rules"))]
        act(&mut self.chain, now, rows, out);
    }
}

impl ReplicaProtocol for Chains {
    fn message(
        &mut self,
        now: Now,
        from: NodeId,
        message: Message,
        rows: &mut BatchRows<'_>,
        out: &mut Effects,
    ) {
        let is_question =
            matches!(message, Message::AskDigests(_) | Message::AskList(_) | Message::Fetch(_));
        if is_question && !waits_for_the_epoch(&message) {
            return out.push(Effect::List { to: from, question: message });
        }
        let rows: Rows<'_> = &mut |key: &Key| rows.read(key).cloned();
        self.start(now, &mut *rows, out);
        #[cfg(feature = "broken-rules")]
        self.tamper.message(&mut self.chain, now, from, message, rows, out);
        #[cfg(not(feature = "broken-rules"))]
        self.chain.message(now, from, message, rows, out);
    }

    fn part(&mut self, now: Now, part: Part, out: &mut Effects) {
        match part {
            Part::Learn { ceiling, again } => self.chain.learn(now.mono, ceiling, again, out),
            Part::Vote => self.chain.vote(out),
        }
    }

    fn tick(&mut self, now: Now, rows: &mut BatchRows<'_>, out: &mut Effects) {
        let rows: Rows<'_> = &mut |key: &Key| rows.read(key).cloned();
        let gap = now.mono.since(self.last_tick);
        self.last_tick = now.mono;
        self.start(now, &mut *rows, out);
        if gap > STOOD_STILL {
            self.unread = UNREAD;
        } else if self.unread > 0 {
            self.unread -= 1;
        }
        if self.unread == 0 && self.chain.next_wake().is_some_and(|at| at <= now.mono) {
            self.act(now, &mut *rows, out, Chain::wake);
        }
        #[cfg(feature = "broken-rules")]
        self.tamper.tick(&mut self.chain, now, rows, out);
    }

    fn repeat(&mut self, now: Now, node: NodeId, rows: &mut BatchRows<'_>, out: &mut Effects) {
        let rows = &mut |key: &Key| rows.read(key).cloned();
        self.act(now, rows, out, |chain, now, rows, out| chain.repeat(now, node, rows, out));
    }

    fn forget(&mut self, node: NodeId) {
        self.chain.forget(node);
    }

    fn flush(&mut self, now: Now, rows: &mut BatchRows<'_>, out: &mut Effects) {
        let rows = &mut |key: &Key| rows.read(key).cloned();
        self.act(now, rows, out, Chain::flush);
    }

    fn needs_time(&self) -> bool {
        true
    }

    fn set_headroom(&mut self, headroom: Headroom) {
        self.chain.set_headroom(headroom);
        #[cfg(feature = "broken-rules")]
        {
            self.tamper.short = headroom.is_short();
        }
    }

    fn standing(&self) -> VoterState {
        self.chain.standing()
    }

    fn ceiling(&self) -> u64 {
        self.chain.ceiling()
    }

    /// Every member holds a tombstone before it is old, so a missing one was removed.
    fn absent_floor(&self) -> u64 {
        u64::MAX
    }

    /// The node must vote, because before it has learned its seats they may say more than it holds. For a scan it must
    /// be the tail.
    fn votes(&self, range: RangeId, ask: Ask) -> bool {
        if self.chain.standing() != VoterState::Voter {
            return false;
        }
        let seat = self.chain.seat(range).filter(|seat| seat.is_level(self.chain.me()));
        let tail = |seat: &&simpledynamo_protocol::ring::chain_config::MemberState| {
            ask.asker != askers::SCAN || seat.config.tail() == Some(self.chain.me())
        };
        seat.filter(tail).is_some()
    }

    fn is_level(&self) -> Option<bool> {
        Some(self.chain.is_level())
    }
}

/// Whether a client waits for the answer, as for a read. Then a tail answers only after its epoch
/// was confirmed.
fn waits_for_the_epoch(message: &Message) -> bool {
    match message {
        Message::AskDigests(AskDigests { ask, .. }) | Message::AskList(AskList { ask, .. }) => {
            ask.asker == askers::SCAN
        }
        _ => false,
    }
}

/// Whether a message that this node's chains send to the node itself goes back to the writer. A request does: who sends it on
/// has found that this node decides it.
pub(super) fn is_own(message: &Message) -> bool {
    match message {
        Message::Request(_) => true,
        // The writer has said it; it is for the routers.
        Message::Announce(_) => false,
        message => message.receiver() == Actor::Replica,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::{
        chain::{Kept, Settings},
        register::acceptor::Durable,
        ring::Ring,
    };

    #[test]
    fn listings_of_kept_seats_count_once_the_node_votes() {
        let me = NodeId(5554);
        let ring = Ring::new([me, NodeId(5556), NodeId(5558)], 3);
        let kept = Kept::first(&ring, me);
        let ask = Ask { incarnation: 1, asker: askers::CHAIN, n: 1 };
        for (standing, counts) in [(VoterState::Outside, false), (VoterState::Voter, true)] {
            let request_timeout = Duration::from_millis(100);
            let settings = Settings {
                me,
                ring: ring.clone(),
                request_timeout,
                value_bytes_max: 64,
                entities: simpledynamo_data::entity::EntityTypes::NONE,
            };
            let (durable, now) = (Durable::default(), Time::default());
            let chains = Chains::new(Chain::new(settings, 2, durable, &kept, standing, now));
            assert!(kept.seats.keys().all(|range| chains.votes(*range, ask) == counts));
        }
    }
}
