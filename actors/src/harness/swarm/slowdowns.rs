//! Slowdowns: links with little bandwidth, and nodes that stall again and again.
//!
//! A case with any fault at any time gets them in addition. A case without failures gets one
//! slowdown at a single node, so that the other nodes must stay available.

use super::{
    case::{Case, Intensity},
    fault::{Fault, ScheduledFault},
};
use crate::harness::{Rng, message_faults::LinkAction, ms};
use simpledynamo_protocol::ring::NodeId;
use std::time::Duration;

/// The RNG stream of the slowdowns. With this number, the seeds that were listed anywhere before
/// slowdowns existed have none.
const STREAM: u64 = 198_875;
/// The share of the cases with slowdowns, per mille. Those with one fault at a time have none.
const SHARE: u64 = 200;

/// Bytes per second: 0.25, 1 and 10 Mbit/s.
const BANDWIDTHS: [u64; 3] = [31_250, 125_000, 1_250_000];
/// The values that fill a link: their share per mille, and their bytes.
const LARGE_VALUES: (u64, usize) = (300, 20_000);
/// The milliseconds of a stall: about one request timeout, several, and more than a status poll.
const PAUSES: [u64; 3] = [120, 450, 2_200];

pub(super) fn add_slowdowns(case: &mut Case) {
    let mut rng = Rng::new(case.config.seed, STREAM);
    if !rng.chance(SHARE) {
        return;
    }
    let count = match case.intensity {
        Intensity::Quiet => 1,
        Intensity::Wild => 1 + rng.below(3),
        Intensity::Single | Intensity::Slow(_) => return,
    };
    if case.intensity == Intensity::Quiet {
        case.intensity = Intensity::Single;
    }
    for turn in 0..count {
        let at = rng.span(&(Duration::ZERO..ms(200 + 3_000 * turn)));
        let duration = Some(rng.span(&(ms(3_000)..ms(9_000))));
        let node = NodeId(rng.pick(&case.config.nodes).copied().unwrap_or(0));
        let faults = match rng.chance(500) {
            true => limit_bandwidth(case, node, &mut rng),
            false => vec![stalls(node, &mut rng)],
        };
        case.schedule.extend(faults.into_iter().map(|fault| ScheduledFault {
            at,
            duration,
            fault,
        }));
    }
}

/// Limits the links to `node`, those from it, or both.
fn limit_bandwidth(case: &mut Case, node: NodeId, rng: &mut Rng) -> Vec<Fault> {
    if !case.config.uneven_limits {
        case.mix = case.mix.clone().large(LARGE_VALUES.0, LARGE_VALUES.1);
    }
    let action = LinkAction::Bandwidth(rng.pick(&BANDWIDTHS).copied().unwrap_or(u64::MAX));
    let link = |from, to| Fault::Link { from, to, tag: None, action: action.clone() };
    match rng.below(3) {
        0 => vec![link(None, Some(node))],
        1 => vec![link(Some(node), None)],
        _ => vec![link(None, Some(node)), link(Some(node), None)],
    }
}

fn stalls(node: NodeId, rng: &mut Rng) -> Fault {
    let pause = ms(rng.pick(&PAUSES).copied().unwrap_or(0));
    Fault::Stalls { node, pause, between: rng.span(&(ms(10)..ms(400))) }
}
