//! The failure detector notices dead nodes: a request that times out makes a node suspected, and
//! any answer clears it.
//!
//! This is an actor around [`Suspicion`], which decides. The router reports time-outs and, for
//! suspected nodes, signs of life. The detector probes suspected nodes, and tells the router and
//! the membership table what changes. Connections that open or break play no part. A node that
//! comes back is told that it missed messages, so that it compares digests at once: a node that was
//! merely paused could not know.

mod log_filter;

use self::log_filter::Lines;
use crate::{
    bridge::BridgeSender,
    common::{clock::Clock, metrics::Metrics},
    flow::{Actor as Part, Cause, Event, Name, Recorder},
    messages::{Heard, Probed, StandingChanged, TimedOut, VoterState},
};
use actix::{Actor, AsyncContext, Context, Handler, Recipient};
use simpledynamo_protocol::{
    message::{Alive, Ask, Missed, Probe},
    node::suspicion::{Change, Suspicion},
    record::dedup::OpId,
    ring::NodeId,
};
use std::{collections::HashMap, sync::Arc, time::Duration};

/// How often due probes are looked for; probes themselves go out every
/// [`PROBE_EVERY`](simpledynamo_protocol::node::suspicion::PROBE_EVERY).
const TICK: Duration = Duration::from_millis(25);

/// To whom the detector speaks.
pub struct DetectorDeps {
    /// The node's clocks.
    pub clock: Clock,
    /// The peers.
    pub bridge: BridgeSender,
    /// The own routers and the membership table: told of every change.
    pub listeners: Vec<Recipient<StandingChanged>>,
    /// What the node counts.
    pub metrics: Arc<Metrics>,
    /// Takes down what is done.
    pub recorder: Recorder,
}

/// The failure detector of one node.
pub struct Detector {
    ways: DetectorDeps,
    suspicion: Suspicion,
    ask: Ask,
    lines: HashMap<NodeId, Lines>,
}

impl Detector {
    /// A detector that trusts all `peers`. `ask` names its probes.
    #[must_use]
    pub fn new(peers: impl IntoIterator<Item = NodeId>, ways: DetectorDeps, ask: Ask) -> Detector {
        Detector { ways, suspicion: Suspicion::new(peers), ask, lines: HashMap::new() }
    }

    /// Tells of a change; `because` of an operation that found nobody.
    fn publish(&mut self, change: Change, because: Option<(OpId, Name)>) {
        let (node, standing) = match change {
            Change::Suspected(node) => {
                self.ways.metrics.suspicions.increment();
                let now = self.ways.clock.mono();
                if let Some(left_out) = self.lines.entry(node).or_default().suspected(now) {
                    warn(node, because.map(|(op, _)| op), left_out);
                }
                self.ways.recorder.node_fact(Event::Suspect, node, |record| {
                    record.from(NodeId(0), Part::Detector);
                    if let Some((op, cause)) = because {
                        record.request(op, 0);
                        record.cause(cause);
                    }
                });
                (node, VoterState::Suspected)
            }
            Change::Trusted(node, after) => {
                let now = self.ways.clock.mono();
                if self.lines.entry(node).or_default().trusted(now) {
                    log::info!("node {node} answers again after {} ms", after.as_millis());
                }
                self.ways.recorder.node_fact(Event::Trust, node, |record| {
                    record.from(NodeId(0), Part::Detector);
                    record.handling(u64::try_from(after.as_micros()).unwrap_or(u64::MAX));
                });
                self.ways.bridge.send(node, &Missed {}.into(), Cause::NONE);
                (node, VoterState::Trusted)
            }
        };
        for listener in &self.ways.listeners {
            listener.do_send(StandingChanged { node, standing });
        }
    }
}

fn warn(node: NodeId, op: Option<OpId>, left_out: u64) {
    let op = op.map_or_else(String::new, |op| format!(" ({op})"));
    let left_out = match left_out {
        0 => String::new(),
        n => format!(" ({n} lines like it left out)"),
    };
    log::warn!("node {node} does not answer: its keys go to their next replica{op}{left_out}");
}

impl Actor for Detector {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.run_interval(TICK, |detector, _| {
            let now = detector.ways.clock.mono();
            for (node, lines) in &mut detector.lines {
                if let Some(left_out) = lines.due(now) {
                    warn(*node, None, left_out);
                }
            }
            for node in detector.suspicion.due(now) {
                detector.ask.n += 1;
                let probe = Probe { ask: detector.ask };
                detector.ways.bridge.send(node, &probe.into(), Cause::NONE);
            }
        });
    }
}

impl Handler<TimedOut> for Detector {
    type Result = ();

    fn handle(&mut self, report: TimedOut, _: &mut Context<Self>) {
        if report.heard.is_some_and(|heard| heard >= report.sent) {
            return;
        }
        if let Some(change) =
            self.suspicion.timed_out(self.ways.clock.mono(), report.node, report.sent)
        {
            self.publish(change, Some((report.op, report.cause)));
        }
    }
}

impl Handler<Heard> for Detector {
    type Result = ();

    fn handle(&mut self, heard: Heard, _: &mut Context<Self>) {
        if let Some(change) = self.suspicion.heard(self.ways.clock.mono(), heard.node) {
            self.publish(change, None);
        }
    }
}

impl Handler<Probed> for Detector {
    type Result = ();

    fn handle(&mut self, Probed { node, probe, cause }: Probed, _: &mut Context<Self>) {
        self.ways.bridge.send(node, &Alive { ask: probe.ask }.into(), cause);
    }
}
