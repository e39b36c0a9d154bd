//! Membership's exchange of conditions: asks every peer how it is, and answers the same question.

use super::Membership;
use crate::{
    common::{clock::Clock, log_limit::LogLimiter, peer_status::PeerStatuses},
    flow::Cause,
    messages::Phase,
    settings::Settings,
};
use simpledynamo_protocol::{
    message::{
        Ask,
        status::{AskCondition, CONTENTS, ClockOffset, Condition, ROUND_TRIP_MAX},
    },
    node::mismatch::NodeLimits,
    ring::NodeId,
};
use std::sync::atomic::Ordering;

/// What asking takes: names for the questions, and the table for the answers.
pub struct Exchange {
    clock: Clock,
    ask: Ask,
    peers: PeerStatuses,
    own: NodeLimits,
    /// Clocks that wander to and fro must not fill the log.
    differences: LogLimiter,
}

impl Exchange {
    /// Asks with these names, and notes the answers in `peers`.
    #[must_use]
    pub fn new(settings: &Settings, clock: Clock, ask: Ask, peers: PeerStatuses) -> Exchange {
        let grace = settings.tombstone_grace.as_millis();
        let own = NodeLimits {
            value_bytes: settings.limits.value_bytes as u64,
            key_bytes: settings.limits.key_bytes as u64,
            frame_bytes: settings.limits.frame_bytes as u64,
            tombstone_grace: u64::try_from(grace).unwrap_or(u64::MAX),
        };
        let lines = u32::try_from(2 * settings.peers.len()).unwrap_or(u32::MAX);
        Exchange { clock, ask, peers, own, differences: LogLimiter::of(lines) }
    }

    /// The table.
    pub(super) fn peers(&self) -> &PeerStatuses {
        &self.peers
    }

    /// A new question. Its number is the steady clock's time, so that the answer says how old it is.
    fn question(&mut self) -> AskCondition {
        self.ask.n = self.clock.steady();
        AskCondition { ask: self.ask }
    }

    /// Takes an answer; one to a former life of this node counts nothing.
    fn answered(&self, from: NodeId, condition: Condition) {
        if (condition.ask.incarnation, condition.ask.asker)
            != (self.ask.incarnation, self.ask.asker)
        {
            return;
        }
        let trip = (condition.ask.n, self.clock.steady());
        let clock = ClockOffset::measure(trip, self.clock.now().wall, condition.wall);
        let news = self.peers.note(from, condition, clock, self.own);
        news.iter().for_each(|what| self.differences.warn(|| what.to_owned()));
    }
}

impl Membership {
    /// Asks every peer how it is.
    pub(super) fn ask_conditions(&mut self) {
        let question = self.exchange.question().into();
        for peer in self.peers() {
            self.ways.bridge.send(peer, &question, Cause::NONE);
        }
    }

    /// Asks one peer, with which a connection is new.
    pub(super) fn ask_condition(&mut self, peer: NodeId) {
        let question = self.exchange.question();
        self.ways.bridge.send(peer, &question.into(), Cause::NONE);
    }

    /// Takes in what a peer says of itself.
    pub(super) fn told_condition(&mut self, from: NodeId, condition: Condition) {
        self.hear(from, &condition);
        let trip = self.exchange.clock.steady().saturating_sub(condition.ask.n);
        let exact = u128::from(trip) <= ROUND_TRIP_MAX.as_millis();
        let Condition { incarnation, steady, .. } = condition;
        if self.ways.bridge.shown_clock(from, incarnation, steady, exact) {
            return self.fatal.start_again(
                "the clocks of this machine stood still while those of the others went on",
            );
        }
        self.exchange.answered(from, condition);
        self.allow_contents();
    }

    /// A form of contents may be stored once every peer has said that it reads it. This node remembers it: a peer that is
    /// away at the next start has not unlearnt it.
    pub(super) fn allow_contents(&mut self) {
        let peers = self.exchange.peers();
        let are_read = |form: &u32| self.peers().all(|peer| peers.reads(peer, *form));
        let Some(form) = (1..=CONTENTS).rev().find(are_read).filter(|form| !peers.all_read(*form))
        else {
            return;
        };
        let noted = self.identity().allow_contents(form);
        match noted {
            Ok(()) => self.exchange.peers().allow(form),
            Err(error) => self.fatal.store(&error),
        }
    }

    /// Says how this node is.
    pub(super) fn tell_condition(&self, to: NodeId, question: AskCondition) {
        let (store, incarnation) = {
            let identity = self.identity();
            (identity.store(), identity.incarnation())
        };
        let Exchange { clock, own, .. } = &self.exchange;
        let disk = self.ways.space.look();
        let condition = Condition {
            ask: question.ask,
            wall: clock.now().wall,
            steady: clock.steady(),
            store,
            incarnation,
            commits: self.ways.shared.last_commit.load(Ordering::SeqCst),
            disk: disk.headroom.told(),
            disk_free: disk.figures.free,
            value_bytes: own.value_bytes,
            key_bytes: own.key_bytes,
            frame_bytes: own.frame_bytes,
            tombstone_grace: own.tombstone_grace,
            ready: self.phase == Phase::Serving,
            level: self.progress.level,
            contents: CONTENTS,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        };
        self.ways.bridge.send(to, &condition.into(), Cause::NONE);
    }
}
