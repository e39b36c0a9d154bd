//! The fault schedule: a fault hits one node, and the next fault starts only when that node is in
//! sync again.
//!
//! The seed determines the node, the fault and its duration. Faults are drawn without replacement,
//! so that even a short run includes each of them.

use super::{super::Failure, TortureState, full_disk, ring_changes, startup::restart};
use crate::processes::{fleet::Fleet, proxy::Flow};
use clap::ValueEnum;
use nix::sys::signal::Signal;
use simpledynamo_actors::harness::{Rng, ms};
use std::{fmt, ops::Range, time::Duration};
use tokio::time::sleep;

const FAULT_INTERVAL: Range<Duration> = ms(200)..ms(1_000);
/// Fault durations: from shorter to longer than the nodes' deadline and reconnect time.
pub(super) const FAULT_DURATION: Range<Duration> = ms(200)..ms(3_500);
/// Delays of a slow link. Some are shorter than the request timeout, and some are longer.
const LINK_DELAY: Range<Duration> = ms(5)..ms(150);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The values of `--faults`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum FaultKind {
    /// A node is killed with SIGKILL and restarted.
    Kill,
    /// A node is paused with SIGSTOP and resumed.
    Pause,
    /// A node is cut off from its peers: in both directions, outbound only, or inbound only.
    Partition,
    /// A node's peer links are slow.
    Delay,
    /// A node's peer connections are closed repeatedly.
    Cut,
    /// A node's disk stays nearly full across a restart. Needs user namespaces.
    Disk,
    /// The ring is rebalanced, and a node is added, replaced and removed. The driver, the newcomer
    /// and the leaver of each change are killed.
    Ring,
    /// A client pipelines transactions and plain commands into each starting node.
    Pipelines,
    /// Clients close their connection while they are blocked in BLPOP.
    Vanish,
    /// A client sends scripts that exceed the limits on work and memory.
    Scripts,
}

/// The directions in which a fault affects the links between one node and all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Directions {
    Both,
    Out,
    In,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    Pause,
    Partition(Directions),
    Delay,
    Cut,
    Disk,
    Ring,
}

impl Fault {
    fn of(kinds: &[FaultKind]) -> Vec<Fault> {
        let faults = |kind: &FaultKind| match kind {
            FaultKind::Kill => vec![Fault::Kill],
            FaultKind::Pause => vec![Fault::Pause],
            FaultKind::Partition => {
                [Directions::Both, Directions::Out, Directions::In].map(Fault::Partition).to_vec()
            }
            FaultKind::Delay => vec![Fault::Delay],
            FaultKind::Cut => vec![Fault::Cut],
            FaultKind::Disk => vec![Fault::Disk],
            FaultKind::Ring => vec![Fault::Ring],
            // These kinds are misbehaving clients, which run alongside the scheduled node faults.
            FaultKind::Pipelines | FaultKind::Vanish | FaultKind::Scripts => Vec::new(),
        };
        kinds.iter().flat_map(faults).collect()
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fault::Kill => "kill",
            Fault::Pause => "pause",
            Fault::Partition(Directions::Both) => "partition, both ways",
            Fault::Partition(Directions::Out) => "partition, outward",
            Fault::Partition(Directions::In) => "partition, inward",
            Fault::Delay => "delay",
            Fault::Cut => "cut",
            Fault::Disk => "nearly full disk",
            Fault::Ring => "ring changes",
        })
    }
}

/// Injects faults until the time is over and every kind has occurred, or until the run is stopped.
pub(super) async fn run_schedule(shared: &TortureState, fleet: &mut Fleet) -> Result<(), Failure> {
    let mut rng = Rng::new(shared.seed, 0);
    let mut remaining = Vec::new();
    let mut first = true;
    while shared.running() {
        wait(shared, rng.span(&FAULT_INTERVAL)).await;
        fleet.check_alive()?;
        if remaining.is_empty() {
            remaining = Fault::of(&shared.kinds);
        }
        let over = shared.time_is_over() && (!first || remaining.is_empty());
        if over || !shared.running() {
            break;
        }
        if remaining.is_empty() {
            continue;
        }
        let fault = remaining.swap_remove(index(&mut rng, remaining.len()));
        first = first && !remaining.is_empty();
        let node = index(&mut rng, shared.cluster.nodes.len());
        if fault == Fault::Ring {
            // A change excuses no error. It records its kills as faults of their own.
            inject(shared, fleet, node, fault, &mut rng).await?;
            continue;
        }
        shared.fault_started(node, fault)?;
        inject(shared, fleet, node, fault, &mut rng).await?;
        fleet.ready(node).await?;
        shared.fault_ended(node)?;
    }
    Ok(())
}

/// Injects one fault and ends it.
async fn inject(
    shared: &TortureState,
    fleet: &mut Fleet,
    node: usize,
    fault: Fault,
    rng: &mut Rng,
) -> Result<(), Failure> {
    let duration = rng.span(&FAULT_DURATION);
    let delay = rng.span(&LINK_DELAY);
    match fault {
        Fault::Kill => {
            fleet.kill(node)?;
            wait(shared, duration).await;
            restart(shared, fleet, node).await
        }
        Fault::Disk => full_disk::inject(shared, fleet, node, duration / 2, rng.chance(500)).await,
        Fault::Ring => ring_changes::inject(shared, fleet, rng).await,
        Fault::Pause => {
            fleet.signal(node, Signal::SIGSTOP)?;
            wait(shared, duration).await;
            fleet.signal(node, Signal::SIGCONT)
        }
        Fault::Partition(_) | Fault::Delay | Fault::Cut => {
            let (directions, flow) = match fault {
                Fault::Partition(directions) => (directions, Flow::HELD),
                Fault::Delay => (Directions::Both, Flow { delay: delay..delay, ..Flow::OPEN }),
                _ => (Directions::Both, Flow::CUT),
            };
            let nodes = shared.cluster.nodes.len();
            for other in (0..nodes).filter(|other| *other != node) {
                if directions != Directions::In {
                    fleet.flow(node, other, |of| *of = flow.clone());
                }
                if directions != Directions::Out {
                    fleet.flow(other, node, |of| *of = flow.clone());
                }
            }
            wait(shared, duration).await;
            fleet.flow_all(|of| *of = Flow::OPEN);
            Ok(())
        }
    }
}

fn index(rng: &mut Rng, length: usize) -> usize {
    usize::try_from(rng.below(length as u64)).unwrap_or(0)
}

/// Sleeps for `time`, or until the run ends.
pub(super) async fn wait(shared: &TortureState, time: Duration) {
    let end = tokio::time::Instant::now() + time;
    while shared.running() && tokio::time::Instant::now() < end {
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_come_in_three_forms() {
        assert_eq!(Fault::of(&[FaultKind::Kill, FaultKind::Partition]).len(), 4);
        assert_eq!(Fault::of(&[]).len(), 0);
    }
}
