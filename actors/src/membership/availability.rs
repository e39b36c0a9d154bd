//! Whether this node can serve the ranges that it keeps, by what its peers say of themselves.
//!
//! A peer counts while its last [`Condition`] says that it votes and is not older than [`SILENCE`]. So a node that is
//! cut off, or that its peers refuse, finds out without a client. A peer that fell silent for that long and
//! comes back in the same life was cut off from this node, or this node from it: then messages were missed, and
//! sync looks for them.
//!
//! Caveat: peers of earlier releases never say how they are. They count while they are connected.

use super::Membership;
use crate::{
    common::peer_status::{ASK_EVERY, PeerStatus},
    messages::{Phase, WasAway},
    settings::Replication,
};
use simpledynamo_protocol::{
    message::status::Condition,
    ring::{
        NodeId,
        availability::{Unserved, unserved},
    },
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// A peer that has not said how it is for so long does not count: it has been asked several times.
const SILENCE: Duration = Duration::from_secs(5);
/// Where questions were not even asked for so long, this process stood still.
const STOOD_STILL: Duration = Duration::from_secs(ASK_EVERY.as_secs() * 2);

/// When this node last looked around.
#[derive(Debug)]
pub(super) struct Looks {
    first: Instant,
    last: Instant,
}

impl Looks {
    pub(super) fn new() -> Looks {
        let now = Instant::now();
        Looks { first: now, last: now }
    }
}

impl Membership {
    /// Asks every peer how it is.
    pub(super) fn look_around(&mut self) {
        if self.stood_still() {
            self.note_absence();
        }
        self.looks.last = Instant::now();
        self.ask_conditions();
    }

    /// The ranges that this node keeps and that have no quorum.
    pub(super) fn unserved(&self) -> Vec<Unserved> {
        let settings = &self.settings;
        let links = self.ways.bridge.links().into_iter();
        let connected: BTreeSet<_> =
            links.filter(|link| link.connected).map(|link| link.peer).collect();
        let quorum = settings.read_quorum.max(settings.write_quorum);
        unserved(&settings.ring, settings.me, quorum, |node| {
            if node == settings.me {
                self.phase == Phase::Serving
            } else {
                self.votes(node, connected.contains(&node))
            }
        })
    }

    /// Whether all that this node knows of is here, and it is in a position to know.
    pub(super) fn is_level(&self, unserved: &[Unserved]) -> bool {
        self.progress.level && unserved.is_empty() && !self.stood_still()
    }

    /// To be called before a peer's new condition takes the place of its last one.
    pub(super) fn hear(&mut self, from: NodeId, condition: &Condition) {
        let last = self.exchange.peers().of(from);
        let same_life = |it: &PeerStatus| it.condition.incarnation == condition.incarnation;
        if last.filter(same_life).is_some_and(|last| last.heard.elapsed() >= SILENCE) {
            self.note_absence();
        }
    }

    /// A peer that asks may have begun to vote since it last said how it is.
    pub(super) fn ask_back(&mut self, peer: NodeId) {
        // Not before this node votes: two that wait would ask each other without a pause.
        if self.phase == Phase::Serving && !self.votes(peer, false) {
            self.ask_condition(peer);
        }
    }

    fn votes(&self, peer: NodeId, connected: bool) -> bool {
        let life = self.met.get(&peer).map(|met| met.incarnation);
        let known = self.exchange.peers().of(peer);
        match known.filter(|known| life.is_none_or(|life| known.condition.incarnation == life)) {
            Some(known) => known.condition.ready && known.heard.elapsed() < SILENCE,
            None => connected && self.looks.first.elapsed() >= SILENCE,
        }
    }

    fn stood_still(&self) -> bool {
        self.looks.last.elapsed() >= STOOD_STILL
    }

    fn note_absence(&mut self) {
        // Chains know by themselves who has fallen behind.
        self.progress.level &= self.settings.replication == Replication::Chain;
        self.ways.sync.do_send(WasAway);
    }
}
