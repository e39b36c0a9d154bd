//! The ring with which a node starts: its stored map, or else the map that it joins with, or else
//! the ring of its configuration.

use super::StartError;
use crate::{
    settings::{Replication, Settings},
    storage::{Identity, StoreError},
};
use simpledynamo_protocol::ring::{Ring, map::RingNode};
use std::io;

/// Makes the configured placement that of the process, before the store is opened. A node must not
/// join a cluster whose placement or replication differs from that in its configuration.
pub(super) fn activate_placement(settings: &Settings) -> Result<(), StartError> {
    let refuse = |why: String| StartError::Io(io::Error::other(why));
    let placement = settings.ring.map().placement;
    settings
        .seed_ring
        .iter()
        .try_for_each(|seed| seed.groups().check_same(settings.ring.groups()))
        .map_err(refuse)?;
    if let Some(seed) = settings.seed_ring.as_ref().map(Ring::map) {
        let wanted = if seed.placement != placement {
            Some(format!("placement = \"{}\"", seed.placement.name()))
        } else if seed.has_chains != (settings.replication == Replication::Chain) {
            let theirs = if seed.has_chains { Replication::Chain } else { Replication::Quorum };
            Some(format!("replication = \"{}\"", theirs.name()))
        } else {
            None
        };
        if let Some(line) = wanted {
            return Err(refuse(format!("its cluster has {line}; write that in its cluster.toml")));
        }
    }
    for kind in settings.entities.iter() {
        settings.ring.groups().check_entity_type(kind.name).map_err(refuse)?;
    }
    placement.activate().map_err(|why| refuse(why.to_owned()))
}

pub(super) fn load(settings: &Settings, identity: &mut Identity) -> Result<Ring, StartError> {
    let ring = match (identity.ring()?, &settings.seed_ring) {
        // A node that stopped while it was joining has a map without itself.
        (Some(stored), Some(seed))
            if seed.map().birth == stored.map().birth && seed.epoch() > stored.epoch() =>
        {
            store_seed(seed, identity)?
        }
        (Some(stored), _) => stored,
        (None, Some(seed)) => store_seed(seed, identity)?,
        (None, None) => configured(settings),
    };
    ring.groups().check_same(settings.ring.groups()).map_err(io::Error::other)?;
    if ring.map().removed.contains(&settings.me) {
        return Err(StartError::Io(io::Error::other(
            "it was removed from the ring; delete its data directory, and join with a new id",
        )));
    }
    Ok(ring)
}

fn store_seed(seed: &Ring, identity: &mut Identity) -> Result<Ring, StoreError> {
    identity.store_ring(seed).map(|()| seed.clone())
}

/// The map of epoch 0, with the configuration's addresses, zones and weights.
fn configured(settings: &Settings) -> Ring {
    let mut map = settings.ring.map().clone();
    map.birth = settings.cluster_id;
    map.has_chains = settings.replication == Replication::Chain;
    for node in &mut map.nodes {
        if let Some(described) = settings.nodes.iter().find(|other| other.id == node.id) {
            *node = RingNode { index: node.index, ..described.clone() };
        }
    }
    Ring::of(map).unwrap_or_else(|_| settings.ring.clone())
}
