//! Status exchange: polls every peer for its status, and answers the peers' polls.

use super::Membership;
use crate::{
    broken::{Rule, is_broken},
    common::{clock::Clock, log_limit::LogLimiter, peer_status::PeerStatuses},
    flow::Cause,
    messages::{Phase, ProbePeers},
    settings::Settings,
};
use actix::{Context, Handler};
use simpledynamo_protocol::{
    message::{
        RpcId,
        status::{
            AskCondition, ClockOffset, Condition, DATA_FORMAT, JOB_LEASES_FORMAT, ROUND_TRIP_MAX,
        },
    },
    node::mismatch::NodeLimits,
    ring::NodeId,
};
use std::{sync::atomic::Ordering, time::Duration};

pub struct StatusExchange {
    clock: Clock,
    rpc: RpcId,
    peers: PeerStatuses,
    own: NodeLimits,
    /// Rate limit, so that drifting clocks cannot fill the log.
    differences: LogLimiter,
}

impl StatusExchange {
    /// `rpc` is the id of the polls. The answers are stored in `peers`.
    #[must_use]
    pub fn new(
        settings: &Settings,
        clock: Clock,
        rpc: RpcId,
        peers: PeerStatuses,
    ) -> StatusExchange {
        let grace = settings.tombstone_grace.as_millis();
        let own = NodeLimits {
            value_bytes: settings.limits.value_bytes as u64,
            key_bytes: settings.limits.key_bytes as u64,
            frame_bytes: settings.limits.frame_bytes as u64,
            tombstone_grace: u64::try_from(grace).unwrap_or(u64::MAX),
        };
        let lines = u32::try_from(2 * settings.peers.len()).unwrap_or(u32::MAX);
        StatusExchange { clock, rpc, peers, own, differences: LogLimiter::of(lines) }
    }

    pub(super) fn peers(&self) -> &PeerStatuses {
        &self.peers
    }

    /// Creates a poll numbered with the steady clock's time, so the answer gives the round-trip
    /// time.
    fn poll(&mut self) -> AskCondition {
        self.rpc.n = self.clock.steady();
        AskCondition { rpc: self.rpc }
    }

    /// Stores an answer, unless it answers an earlier incarnation of this node.
    fn answered(&self, from: NodeId, condition: Condition) {
        if (condition.rpc.incarnation, condition.rpc.caller)
            != (self.rpc.incarnation, self.rpc.caller)
        {
            return;
        }
        let trip = (condition.rpc.n, self.clock.steady());
        let clock = ClockOffset::measure(trip, self.clock.now().wall, condition.wall);
        let mismatches = self.peers.note(from, condition, clock, self.own);
        mismatches.iter().for_each(|what| self.differences.warn(|| what.to_owned()));
    }
}

impl Handler<ProbePeers> for Membership {
    type Result = ();

    fn handle(&mut self, _: ProbePeers, _: &mut Context<Self>) {
        self.request_all_statuses();
    }
}

impl Membership {
    pub(super) fn request_all_statuses(&mut self) {
        let poll = self.exchange.poll().into();
        for peer in self.peers() {
            self.deps.bridge.send(peer, &poll, Cause::NONE);
        }
    }

    pub(super) fn request_status(&mut self, peer: NodeId) {
        let poll = self.exchange.poll();
        self.deps.bridge.send(peer, &poll.into(), Cause::NONE);
    }

    pub(super) fn receive_status(&mut self, from: NodeId, condition: Condition) {
        self.detect_partition(from, &condition);
        let trip = self.exchange.clock.steady().saturating_sub(condition.rpc.n);
        if condition.rpc.incarnation == self.own.incarnation
            && !is_broken(Rule::TimesFollowRoundTrip)
        {
            let now = self.exchange.clock.mono();
            self.deps.node.peer_times.polled(now, from, Duration::from_millis(trip));
        }
        let exact = u128::from(trip) <= ROUND_TRIP_MAX.as_millis();
        let Condition { incarnation, steady, .. } = condition;
        if self.deps.bridge.update_peer_clock(from, incarnation, steady, exact) {
            return self
                .fatal
                .restart("this host's clocks were suspended while its peers kept running");
        }
        self.exchange.answered(from, condition);
        self.allow_data_format();
    }

    /// Enables the newest data format that every peer can read, or that the ring map has. The result
    /// is durable, so it holds even if a peer is down at the next start.
    pub(super) fn allow_data_format(&mut self) {
        let peers = self.exchange.peers();
        let version = peers.reported_format(self.peers()).max(self.ring.map().data_format);
        let version = version.max(self.identity().data_format());
        if peers.all_support(version) {
            return;
        }
        let noted = self.identity().allow_data_format(version);
        if let Err(error) = noted {
            return self.fatal.store(&error);
        }
        if version >= JOB_LEASES_FORMAT {
            self.deps.node.claims.claimer().allow_leases();
        }
        peers.allow(version);
    }

    pub(super) fn send_status(&self, to: NodeId, poll: AskCondition) {
        let (store, incarnation) = (self.own.store, self.own.incarnation);
        let clock = &self.exchange.clock;
        let own = self.exchange.own;
        let disk = self.deps.space.measure();
        let condition = Condition {
            rpc: poll.rpc,
            wall: clock.now().wall,
            steady: clock.steady(),
            store,
            incarnation,
            commits: self.deps.shared.last_commit.load(Ordering::SeqCst),
            disk: disk.headroom.disk_state(),
            disk_free: disk.usage.free,
            value_bytes: own.value_bytes,
            key_bytes: own.key_bytes,
            frame_bytes: own.frame_bytes,
            tombstone_grace: own.tombstone_grace,
            ready: self.phase == Phase::Serving,
            in_sync: self.progress.in_sync,
            data_format: DATA_FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        };
        self.deps.bridge.send(to, &condition.into(), Cause::NONE);
    }
}
