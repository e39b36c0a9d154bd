//! Failure detector: suspects a node when a request to it times out, and trusts it again on any
//! answer.
//!
//! This actor wraps the state machine [`Suspicion`]. Routers report timeouts, and answers from
//! suspected nodes. The detector probes suspected nodes and those that are late, and reports
//! changes to its listeners. Connection state plays no part.
//!
//! A node that answers again is sent [`Missed`], so that it starts anti-entropy immediately. It
//! cannot otherwise know that it missed messages. If none was lost, it gets [`Suspected`] instead.

mod checks;
mod log_filter;
mod queues;
mod subscribers;

use self::log_filter::LivenessLog;
use crate::{
    bridge::BridgeSender,
    broken::{Rule, is_broken},
    common::context::NodeContext,
    flow::{Actor as FlowActor, Cause, Event, RecordRef, Recorder, Route},
    messages::{Heard, Liveness, LivenessChanged, ProbeAnswered, Probed, TimedOut},
};
use actix::{Actor, AsyncContext, Context, Handler, Recipient};
use simpledynamo_protocol::{
    message::{Alive, Missed, Probe, RpcId, Suspected},
    node::suspicion::{LivenessChange, Suspicion},
    record::dedup::OpId,
    ring::{NodeId, Ring},
    time::Time,
};
use std::{collections::HashMap, mem, time::Duration};

/// How often to check for due probes, which are sent every
/// [`PROBE_EVERY`](simpledynamo_protocol::node::suspicion::PROBE_EVERY).
const TICK: Duration = Duration::from_millis(25);

const FROM_ROUTER: Route<'_> = Route::new(FlowActor::Router, FlowActor::Detector);

pub struct DetectorDeps {
    pub node: NodeContext,
    pub bridge: BridgeSender,
    pub has_chains: bool,
    /// Runs before the listeners hear of a change.
    pub on_change: Box<dyn Fn(NodeId, Liveness)>,
    pub listeners: Vec<Recipient<LivenessChanged>>,
    pub recorder: Recorder,
}

pub struct Detector {
    deps: DetectorDeps,
    ring: Ring,
    suspicion: Suspicion,
    rpc: RpcId,
    logs: HashMap<NodeId, LivenessLog>,
    /// Each link's count of losses at its last [`Missed`].
    reported_losses: HashMap<NodeId, u64>,
    subscribers: subscribers::Subscribers,
    checks: checks::Checks,
    last_tick: Time,
}

impl Detector {
    /// Initially trusts all peers. `rpc` is the id of its probes.
    #[must_use]
    pub fn new(deps: DetectorDeps, rpc: RpcId) -> Detector {
        let ring = deps.node.ring.get();
        let suspicion = Suspicion::new(ring.nodes().filter(|node| *node != deps.node.me));
        Detector {
            deps,
            ring,
            suspicion,
            rpc,
            logs: HashMap::new(),
            reported_losses: HashMap::new(),
            subscribers: Default::default(),
            checks: Default::default(),
            last_tick: Time::default(),
        }
    }

    /// Follows the nodes of the ring map. A removed node is no longer suspected.
    fn refresh_ring(&mut self) {
        if !self.deps.node.ring.refresh(&mut self.ring) {
            return;
        }
        self.logs.retain(|node, _| self.ring.node(*node).is_some());
        self.reported_losses.retain(|node, _| self.ring.node(*node).is_some());
        for node in
            self.suspicion.set_peers(self.ring.nodes().filter(|it| *it != self.deps.node.me))
        {
            for listener in &self.deps.listeners {
                listener.do_send(LivenessChanged { node, liveness: Liveness::Trusted });
            }
        }
    }

    /// Sends a probe numbered with the time, so that its answer gives the round trip.
    fn probe(&self, now: Time, node: NodeId) {
        let probe = Probe { rpc: RpcId { n: now.0, ..self.rpc } };
        self.deps.bridge.send(node, &probe.into(), Cause::NONE);
    }

    fn note_answer(&mut self, node: NodeId) {
        if let Some(change) = self.suspicion.heard(self.deps.node.clock.mono(), node) {
            self.publish(change, None);
        }
    }

    fn report_suspicion(&mut self, node: NodeId) {
        let losses = self.deps.bridge.losses(node);
        let has_lost = self.reported_losses.insert(node, losses).unwrap_or(0) != losses;
        let has_lost = has_lost && !is_broken(Rule::LossesVoidChecks);
        let is_missed = has_lost || is_broken(Rule::SuspicionKeepsChecks);
        let message = if is_missed { Missed {}.into() } else { Suspected {}.into() };
        self.deps.bridge.send(node, &message, Cause::NONE);
    }

    /// Logs a change and notifies the listeners. `because` is the operation that timed out.
    fn publish(&mut self, change: LivenessChange, because: Option<(OpId, RecordRef)>) {
        let (node, liveness) = match change {
            LivenessChange::Suspected(node) => {
                self.deps.node.metrics.suspicions.increment();
                self.deps.node.peer_times.suspect(node);
                let now = self.deps.node.clock.mono();
                if let Some(left_out) = self.logs.entry(node).or_default().suspected(now) {
                    warn(node, because.map(|(op, _)| op), left_out);
                }
                self.deps.recorder.node_event(Event::Suspect, node, |record| {
                    record.from(NodeId(0), FlowActor::Detector);
                    if let Some((op, cause)) = because {
                        record.request(op, 0);
                        record.cause(cause);
                    }
                });
                (node, Liveness::Suspected)
            }
            LivenessChange::Trusted(node, after) => {
                let now = self.deps.node.clock.mono();
                if self.logs.entry(node).or_default().trusted(now) {
                    log::info!("node {node} answers again after {} ms", after.as_millis());
                }
                self.deps.recorder.node_event(Event::Trust, node, |record| {
                    record.from(NodeId(0), FlowActor::Detector);
                    record.handling(u64::try_from(after.as_micros()).unwrap_or(u64::MAX));
                });
                self.report_suspicion(node);
                (node, Liveness::Trusted)
            }
        };
        (self.deps.on_change)(node, liveness);
        for listener in &self.deps.listeners {
            listener.do_send(LivenessChanged { node, liveness });
        }
    }
}

fn warn(node: NodeId, op: Option<OpId>, left_out: u64) {
    let op = op.map_or_else(String::new, |op| format!(" ({op})"));
    let left_out = match left_out {
        0 => String::new(),
        n => format!(" ({n} similar lines suppressed)"),
    };
    log::warn!("node {node} does not answer: its keys go to their next replica{op}{left_out}");
}

impl Actor for Detector {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.run_interval(TICK, |detector, _| {
            detector.refresh_ring();
            let now = detector.deps.node.clock.mono();
            // After a pause of this node, the missed ticks come at once. They are no silence.
            if now.since(mem::replace(&mut detector.last_tick, now)) >= TICK / 2 {
                detector.serve_subscribers(now);
                detector.advance_checks(now);
                detector.measure_queues(now);
            }
            for (node, logs) in &mut detector.logs {
                if let Some(left_out) = logs.due(now) {
                    warn(*node, None, left_out);
                }
            }
            let peer_times = &detector.deps.node.peer_times;
            peer_times.expire(now, |node| detector.ring.node(node).is_some());
            let mut due = peer_times.take_probe_requests();
            due.retain(|node| {
                !detector.suspicion.is_suspected(*node) && !is_broken(Rule::ProbeBeforeSuspicion)
            });
            due.extend(detector.suspicion.due(now));
            due.into_iter().for_each(|node| detector.probe(now, node));
        });
    }
}

impl Handler<TimedOut> for Detector {
    type Result = ();

    fn handle(&mut self, report: TimedOut, ctx: &mut Context<Self>) {
        if self.deps.recorder.intercept(FROM_ROUTER, &report, ctx) {
            return;
        }
        // With equal times, the node's last response has caused the request that timed out.
        if report.heard.is_some_and(|heard| heard > report.sent) {
            return;
        }
        if let Some(change) =
            self.suspicion.timed_out(self.deps.node.clock.mono(), report.node, report.sent)
        {
            self.publish(change, Some((report.op, report.cause)));
        }
    }
}

impl Handler<Heard> for Detector {
    type Result = ();

    fn handle(&mut self, heard: Heard, ctx: &mut Context<Self>) {
        if self.deps.recorder.intercept(FROM_ROUTER, &heard, ctx) {
            return;
        }
        self.note_answer(heard.node);
    }
}

impl Handler<ProbeAnswered> for Detector {
    type Result = ();

    fn handle(&mut self, ProbeAnswered(node, rpc): ProbeAnswered, _: &mut Context<Self>) {
        if rpc.incarnation == self.rpc.incarnation {
            let now = self.deps.node.clock.mono();
            let sent = if is_broken(Rule::TimesFollowRoundTrip) { now } else { Time(rpc.n) };
            self.deps.node.peer_times.probed(now, node, now.since(sent));
        }
        self.note_answer(node);
    }
}

impl Handler<Probed> for Detector {
    type Result = ();

    fn handle(&mut self, Probed { node, probe, cause }: Probed, _: &mut Context<Self>) {
        self.deps.bridge.send(node, &Alive { rpc: probe.rpc }.into(), cause);
    }
}
