//! Rolling deploys: the two versions of a program, and the order of the nodes' restarts.

use super::{Rng, schedule::DEPLOY_STREAM};
use crate::api::{JobFunctions, remote::ActorRegistry};
use simpledynamo_actors::entity::EntityTypes;
use simpledynamo_protocol::ring::NodeId;
use std::{fmt, time::Duration};

/// A version of the simulated program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// The version with which all nodes start.
    Old,
    /// The argument of [`Simulation::upgrade_to`](super::Simulation::upgrade_to).
    New,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Version::Old => "the old version",
            Version::New => "the new version",
        })
    }
}

#[derive(Clone)]
pub(super) struct Program {
    pub(super) entities: EntityTypes,
    pub(super) jobs: JobFunctions,
    pub(super) actors: ActorRegistry,
}

#[derive(Clone, Copy)]
pub(super) struct DeployStep {
    pub(super) stop: Duration,
    pub(super) restart: Duration,
    pub(super) node: NodeId,
    pub(super) version: Version,
}

/// Gives each step an equal interval of `window`. One interval before and after each roll is free.
pub(super) fn draw(
    seed: u64,
    nodes: &[u32],
    window: Duration,
    rolls_back: bool,
) -> Vec<DeployStep> {
    let mut rng = Rng::new(seed, DEPLOY_STREAM);
    let mut nodes = nodes.to_vec();
    let versions: &[Version] =
        if rolls_back { &[Version::New, Version::Old] } else { &[Version::New] };
    if rolls_back && seed.is_multiple_of(4) {
        // A canary release, which is abandoned before it reaches all nodes.
        let others = rng.below(nodes.len().saturating_sub(1) as u64);
        nodes.sort_by_cached_key(|_| rng.any());
        nodes.truncate(1 + usize::try_from(others).unwrap_or(0));
    }
    let intervals = versions.len() * (nodes.len() + 1) + 1;
    let interval = window / u32::try_from(intervals).unwrap_or(u32::MAX);
    let jitter = Duration::ZERO..interval / 4;
    let mut start = Duration::ZERO;
    let mut steps = Vec::new();
    for &version in versions {
        nodes.sort_by_cached_key(|_| rng.any());
        for &node in &nodes {
            start += interval;
            let stop = start + rng.span(&jitter);
            let restart = stop + rng.span(&jitter);
            steps.push(DeployStep { stop, restart, node: NodeId(node), version });
        }
        start += interval;
    }
    steps
}
