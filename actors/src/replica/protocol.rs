//! What decides in the writer thread, whatever the strategy: the acceptor of every key's register, or the chains.
//!
//! The writer has one step for both. It hands in the rows as the present batch has them, and carries out the effects.

use super::overlay::BatchRows;
use crate::messages::Part;
use simpledynamo_protocol::{
    effect::{Effect, Effects},
    message::{Ask, Message},
    node::headroom::Headroom,
    record::{Key, Record},
    register::acceptor::{Acceptor, VoterState},
    ring::{NodeId, RangeId},
    time::Now,
};

/// The state machine that decides what this node stores and answers.
///
/// Time-outs, new connections and forgotten peers concern chains only: with quorums the coordinators see to them.
pub trait ReplicaProtocol: Send {
    /// A message of another actor, of this node or of a peer.
    fn message(
        &mut self,
        now: Now,
        from: NodeId,
        message: Message,
        rows: &mut BatchRows<'_>,
        out: &mut Effects,
    );

    /// The node's own coordinator wants a ballot above this round.
    fn begin(&mut self, _key: &Key, _above: u64, _rows: &mut BatchRows<'_>, _out: &mut Effects) {}

    /// A chosen record is to be stored.
    fn install(
        &mut self,
        _key: Key,
        _record: Record,
        _rows: &mut BatchRows<'_>,
        _out: &mut Effects,
    ) {
    }

    /// The node's part changes.
    fn part(&mut self, now: Now, part: Part, out: &mut Effects);

    /// Looks for time-outs.
    fn tick(&mut self, _now: Now, _rows: &mut BatchRows<'_>, _out: &mut Effects) {}

    /// A connection with `node` is new: what was on the one before may be lost.
    fn repeat(&mut self, _now: Now, _node: NodeId, _rows: &mut BatchRows<'_>, _out: &mut Effects) {}

    /// What `node` has said before counts no more.
    fn forget(&mut self, _node: NodeId) {}

    /// The batch is complete.
    fn flush(&mut self, _now: Now, _rows: &mut BatchRows<'_>, _out: &mut Effects) {}

    /// Whether decisions need the time at which work was handed in.
    fn needs_time(&self) -> bool {
        false
    }

    /// How much headroom the disk has from now on.
    fn set_headroom(&mut self, headroom: Headroom);

    /// The node's part.
    fn standing(&self) -> VoterState;

    /// No round above it was promised or used.
    fn ceiling(&self) -> u64;

    /// Tombstones up to this round may have been removed.
    fn absent_floor(&self) -> u64;

    /// Whether this node's answer to a question about a range counts.
    fn votes(&self, range: RangeId, ask: Ask) -> bool;

    /// Whether the node holds all that is committed. `None` where catch-up finds that out.
    fn is_level(&self) -> Option<bool> {
        None
    }
}

impl ReplicaProtocol for Acceptor {
    fn message(
        &mut self,
        _: Now,
        from: NodeId,
        message: Message,
        rows: &mut BatchRows<'_>,
        out: &mut Effects,
    ) {
        match message {
            Message::Prepare(ask) => {
                let held = rows.read(&ask.key);
                self.prepare(from, &ask, held, out);
            }
            Message::Accept(ask) => {
                let held = rows.read(&ask.key);
                self.accept(from, ask, held, out);
            }
            Message::Collect(ask) => {
                let held = rows.read(&ask.key);
                self.collect(&ask, held, out);
            }
            question => out.push(Effect::List { to: from, question }),
        }
    }

    fn begin(&mut self, key: &Key, above: u64, rows: &mut BatchRows<'_>, out: &mut Effects) {
        let held = rows.read(key);
        Acceptor::begin(self, key, above, held, out);
    }

    fn install(&mut self, key: Key, record: Record, rows: &mut BatchRows<'_>, out: &mut Effects) {
        let held = rows.read(&key);
        Acceptor::install(self, key, record, held, out);
    }

    fn part(&mut self, _: Now, part: Part, out: &mut Effects) {
        match part {
            Part::Learn { ceiling, .. } => self.learn(ceiling, out),
            Part::Vote => self.vote(),
        }
    }

    fn set_headroom(&mut self, headroom: Headroom) {
        Acceptor::set_headroom(self, headroom);
    }

    fn standing(&self) -> VoterState {
        Acceptor::standing(self)
    }

    fn ceiling(&self) -> u64 {
        Acceptor::ceiling(self)
    }

    fn absent_floor(&self) -> u64 {
        Acceptor::absent_floor(self)
    }

    fn votes(&self, _: RangeId, _: Ask) -> bool {
        Acceptor::standing(self) == VoterState::Voter
    }
}
