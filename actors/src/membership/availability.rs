//! Availability: whether this node's ranges have a quorum, judged by the peers' status reports.
//!
//! A peer counts if its last [`Condition`] shows that it votes and is newer than [`SILENCE`]. A
//! partitioned or refused node thus notices without any client traffic. If a peer is silent that
//! long and returns with the same incarnation, there was a partition, and anti-entropy starts.

use super::Membership;
use crate::{
    broken::{Rule, is_broken},
    common::peer_status::{PeerStatus, STATUS_INTERVAL},
    flow::Cause,
    messages::{Phase, WasDisconnected},
    replica::anti_entropy::HadNoQuorum,
    settings::Replication,
};
use simpledynamo_protocol::{
    message::{Missed, status::Condition},
    ring::{
        NodeId,
        availability::{Unserved, unserved},
    },
};
use std::time::Duration;
use tokio::time::Instant;

/// A peer that has not reported for this long (several polls) does not count toward a quorum.
const SILENCE: Duration = Duration::from_secs(5);
/// If no poll was sent for this long, this process was stalled.
const STALL_THRESHOLD: Duration = Duration::from_secs(STATUS_INTERVAL.as_secs() * 2);

#[derive(Debug)]
pub(super) struct PollTimes {
    last: Instant,
}

impl PollTimes {
    pub(super) fn new() -> PollTimes {
        PollTimes { last: Instant::now() }
    }
}

impl Membership {
    pub(super) fn poll_peers(&mut self) {
        if self.is_stalled() {
            self.note_absence();
        }
        // After a pause of this node, the missed polls come at once. They are no silence.
        if self.polls.last.elapsed() >= STATUS_INTERVAL / 2 {
            self.peers().for_each(|peer| self.check_link(peer));
        }
        self.polls.last = Instant::now();
        self.request_all_statuses();
        self.peers().for_each(|peer| self.send_epoch(peer));
        self.ask_for_incarnations();
        self.announce_founding();
        self.choose_founding();
    }

    /// Replaces a silent connection, and reports dropped accepts once their link has room again.
    fn check_link(&self, peer: NodeId) {
        let bridge = &self.deps.bridge;
        if !is_broken(Rule::SilentLinksRedial) {
            bridge.count_poll(peer);
        }
        if bridge.take_drops(peer) {
            bridge.send(peer, &Missed {}.into(), Cause::NONE);
        }
    }

    pub(super) fn unserved(&self) -> Vec<Unserved> {
        let settings = &self.settings;
        let quorum = (settings.read_quorum.max(settings.write_quorum), settings.ring.replicas());
        unserved(&self.ring, settings.me, quorum, |node| {
            if node == settings.me { self.phase == Phase::Serving } else { self.votes(node) }
        })
    }

    /// Whether this node is in sync. That requires a quorum in every range, and no current stall.
    pub(super) fn is_in_sync(&self, unserved: &[Unserved]) -> bool {
        self.progress.in_sync && unserved.is_empty() && !self.is_stalled()
    }

    /// Starts anti-entropy if a running peer was silent for long. Call it before storing the
    /// status.
    pub(super) fn detect_partition(&mut self, from: NodeId, condition: &Condition) {
        let last = self.exchange.peers().of(from);
        let same_incarnation = |it: &PeerStatus| it.status.incarnation == condition.incarnation;
        if last.filter(same_incarnation).is_some_and(|last| last.heard.elapsed() >= SILENCE) {
            if !self.unserved().is_empty() {
                self.deps.anti_entropy.do_send(HadNoQuorum);
            }
            self.note_absence();
        }
    }

    /// Polls a peer that has just polled this node, because it may have started to vote.
    pub(super) fn poll_back(&mut self, peer: NodeId) {
        // Poll back only if this node votes: two non-voters would poll each other in a tight loop.
        if self.phase == Phase::Serving && !self.votes(peer) {
            self.request_status(peer);
        }
    }

    fn votes(&self, peer: NodeId) -> bool {
        let incarnation = self.met.get(&peer).map(|met| met.incarnation);
        self.exchange.peers().of(peer).is_some_and(|PeerStatus { status, heard, .. }| {
            let is_current = incarnation.is_none_or(|met| status.incarnation == met);
            is_current && status.ready && heard.elapsed() < SILENCE
        })
    }

    fn is_stalled(&self) -> bool {
        self.polls.last.elapsed() >= STALL_THRESHOLD
    }

    fn note_absence(&mut self) {
        // Only quorum replication clears `in_sync` here. Chains detect lagging members themselves.
        self.progress.in_sync &= self.settings.replication == Replication::Chain;
        self.deps.anti_entropy.do_send(WasDisconnected);
    }
}
