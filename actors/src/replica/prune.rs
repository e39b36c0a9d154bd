//! Pruning: deletes the rows of ranges that this node has left.
//!
//! The store cannot delete an interval, so the writer removes a few rows at a time, between its
//! other work. The driver gives a range back to the node only when none of them is left.

use super::Replica;
use crate::{
    broken::{Rule, is_broken},
    common::current_ring::CurrentRing,
    messages::Prune,
    storage::{ListedRow, Store, StoreError},
};
use actix::Addr;
use simpledynamo_protocol::{
    record::Key,
    register::{acceptor::VoterState, digest::Digests},
    ring::{NodeId, Ring, map::Range},
};
use std::{ops::ControlFlow, time::Duration};
use tokio::time::{sleep, timeout};

/// The rows that one commit removes, and the pause before the next.
const ROWS_PER_STEP: usize = 128;
const STEP_PAUSE: Duration = Duration::from_millis(5);
/// How often the task checks without a new map, because the node may have begun to vote.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Prunes until nothing is left to delete. Returns `None` if the node is stopping.
pub(crate) async fn prune_all(replica: &Addr<Replica>, has_learned: bool) -> Option<()> {
    while replica.send(Prune { has_learned }).await.ok()?? {
        sleep(STEP_PAUSE).await;
    }
    Some(())
}

/// Prunes after each new map, until the node stops.
pub(crate) async fn prune_after_changes(ring: CurrentRing, replica: Addr<Replica>) {
    let mut maps = ring.subscribe();
    while maps.wait_for(|ring| ring.epoch() > 0).await.is_ok()
        && prune_all(&replica, false).await.is_some()
    {
        let _ = timeout(CHECK_EVERY, maps.changed()).await;
    }
}

/// Lists the next keys to remove.
///
/// A learner may have an older copy of its directory. It removes the rows of the ranges that it is
/// copying, because they may be from an earlier membership. It removes those of the ranges that it
/// has left only once it has caught up, which shows that the map is that of its own cluster.
pub(super) fn next_keys(
    store: &dyn Store,
    digests: &Digests,
    ring: &Ring,
    (me, state): (NodeId, VoterState),
    Prune { has_learned }: Prune,
) -> Result<Vec<Key>, StoreError> {
    let is_pruned = |range: &&Range| match state {
        VoterState::Voter => !range.is_holder(me),
        VoterState::Learner => (has_learned || range.is_holder(me)) && !range.is_voter(me),
        VoterState::Unconfirmed => false,
    };
    let mut keys = Vec::new();
    // A node that was down during its removal may have the only copy of rows.
    if ring.map().removed.contains(&me) {
        return Ok(keys);
    }
    if is_broken(Rule::NewcomerEmpty) {
        return Ok(keys);
    }
    for range in ring.map().ranges.iter().filter(is_pruned).filter(|_| ring.epoch() > 0) {
        // Starting at the first cell with rows skips the engine's markers of earlier removals.
        let Some(from) = digests.first_prefix(range.id) else { continue };
        for (low, to) in ring.prefixes(range.id).into_iter().filter(|(_, to)| *to >= from) {
            store.list(from.max(low), to, &mut |ListedRow { row, .. }| {
                if ring.range_of_key(&row.key) == range.id {
                    keys.push(row.key);
                }
                if keys.len() < ROWS_PER_STEP {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            })?;
        }
        if keys.len() >= ROWS_PER_STEP {
            break;
        }
    }
    Ok(keys)
}
