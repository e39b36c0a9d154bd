//! Availability check: an operation must succeed while at most one of its replicas is faulty.
//!
//! A reply is required if all of these hold:
//! - From [`MARGIN`] before the call until its end, the client's node was healthy and at most one
//!   voter of the key was disturbed, under all ring maps of that time. A single replica was healthy.
//! - No link drops messages throughout the run.
//! - The deadline is many request timeouts long, and link delays are well below one.
//!
//! Exempt are operations whose client vanished, writes to a chain with a nearly full disk, and
//! writes in runs with very large values, whose results are too large to record for a retry.
//! Runs with transactions require replies only while no node is disturbed.
//!
//! Only simulations shorten a request's lifetime, to collect tombstones sooner. A voter's link with
//! little bandwidth can raise the time-outs beyond that lifetime, so an operation that outlasts it
//! during such a fault is exempt.

use super::{case::Case, fault::Fault, inject::InjectorState};
use crate::harness::{
    World,
    message_faults::{LinkAction, micros},
    ms,
};
use simpledynamo_protocol::{
    checker::history::{Operation, Outcome},
    ring::NodeId,
    routing::{GRACE_MIN, request_lifetime},
};
use std::{collections::BTreeSet, time::Duration};

/// How long a node still counts as faulty after its fault has ended. Reconnecting takes up to half
/// a second, and peers suspect the node until it answers their next probe.
const MARGIN: Duration = ms(1_500);

/// Whether the case's link faults and timeouts are mild enough to require replies at all.
pub(super) fn guarantees_replies(case: &Case) -> bool {
    let tolerates = |action: &LinkAction| match action {
        LinkAction::DropFirst(_) | LinkAction::Drop(_) | LinkAction::Bandwidth(_) => false,
        LinkAction::Delay(range) => {
            Duration::from_micros(range.end) * 2 <= case.config.request_timeout
        }
        LinkAction::Duplicate(_) | LinkAction::Reorder(_) => true,
    };
    let tolerable = case.selected().all(|(_, scheduled)| match &scheduled.fault {
        Fault::Link { action, .. } if scheduled.duration.is_none() => tolerates(action),
        _ => true,
    });
    tolerable && has_time(case)
}

/// Whether the deadline leaves time for many attempts.
pub(super) fn has_time(case: &Case) -> bool {
    case.config.deadline >= case.config.request_timeout * 20
}

/// Whether the operation has ended after a lifetime that no valid configuration has.
fn has_outlasted_short_lifetime(case: &Case, operation: &Operation) -> bool {
    let grace = case.config.tombstone_grace;
    let lifetime = micros(request_lifetime(case.config.deadline, grace));
    grace < GRACE_MIN && operation.returned.is_some_and(|end| end - operation.call > lifetime)
}

/// Returns the number of operations that had to succeed, or describes the first one that did not.
pub(super) fn check(
    case: &Case,
    world: &World,
    state: &InjectorState,
    operations: &[(NodeId, Operation)],
) -> Result<u64, String> {
    if !guarantees_replies(case) {
        return Ok(0);
    }
    let (mut required, wire) = (0, world.wire.borrow());
    for (index, (node, operation)) in operations.iter().enumerate() {
        let from = operation.call.saturating_sub(micros(MARGIN));
        let to = operation.returned.unwrap_or(u64::MAX);
        let disturbed = |node: &NodeId| state.disturbed.within(*node, from, to);
        let ranges = || wire.invariants.maps.during(from, to).map(|it| it.locate(&operation.key));
        let voters = BTreeSet::from_iter(ranges().flat_map(|range| range.voters()));
        let broken = voters.iter().filter(|it| disturbed(it)).count();
        let has_one_replica = ranges().any(|it| it.replicas.len() == 1 || it.joint().len() == 1);
        let full = |node: &NodeId| state.nearly_full.within(*node, from, to);
        let blocked = case.chains() && operation.command.needs_space();
        let unrecorded = case.config.uneven_limits && !operation.command.is_read();
        // A transaction of any node may lock the key, and stall because of any other node's fault.
        let may_be_locked = case.is_paged() && world.nodes.keys().any(disturbed);
        // Without a front end, a client does not wait for a delivery that has locked its entity.
        let may_be_locked =
            may_be_locked || (case.has_entities() && operation.outcome == Outcome::NotApplied);
        let has_expired = has_outlasted_short_lifetime(case, operation)
            && voters.iter().any(|node| state.narrow_links.within(*node, from, to));
        if disturbed(node)
            || has_expired
            || may_be_locked
            || world.clients.dropped.contains(&index)
            || broken > usize::from(!has_one_replica)
            || unrecorded
            || blocked && voters.iter().any(full)
        {
            continue;
        }
        required += 1;
        if !matches!(operation.outcome, Outcome::Reply(_)) {
            let at = Duration::from_micros(operation.call).as_secs_f64();
            return Err(format!(
                "an operation had to succeed: at {at:.3} s node {node} received {} of {}, outcome: {}; {broken} of the key's replicas disturbed",
                operation.command, operation.key, operation.outcome
            ));
        }
    }
    Ok(required)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        harness::{Failure, Sim, swarm::case::Intensity},
        settings::Replication,
    };
    use simpledynamo_protocol::{command::Command, record::Key};

    #[test]
    fn without_a_fault_every_operation_must_succeed() -> Result<(), Failure> {
        for replication in [Replication::Quorum, Replication::Chain] {
            let cases = (0..100).map(|seed| Case::draw(seed).replicated(replication));
            let quiet =
                |case: &Case| case.intensity == Intensity::Quiet && guarantees_replies(case);
            let mut tried = 0;
            for case in cases.filter(quiet).take(2) {
                let t = Sim::start(case.config.clone())?;
                let node = t.ids().first().copied().unwrap_or(NodeId(0));
                for outcome in [Outcome::NotApplied, Outcome::Unknown] {
                    let (key, command) = (Key::from("k0"), Command::Get);
                    let (call, returned) = (5_000_000, Some(5_100_000));
                    let ended = Operation { client: 0, key, command, call, returned, outcome };
                    let operations = [(node, ended)];
                    let mut state = InjectorState::default();
                    assert!(
                        check(&case, &t, &state, &operations).is_err(),
                        "{case}: {operations:?}"
                    );
                    // A disturbance of the client's node within the margin excuses the failure.
                    state.disturbed.record(node, call - micros(MARGIN), call - micros(MARGIN));
                    assert_eq!(check(&case, &t, &state, &operations), Ok(0));
                }
                tried += 1;
            }
            assert_eq!(tried, 2, "quiet cases of {}", replication.name());
        }
        Ok(())
    }

    #[test]
    fn a_short_lifetime_excuses_only_an_expiry_beside_a_narrow_link() -> Result<(), Failure> {
        let mut case = Case::draw(753_270_504);
        let t = Sim::start(case.config.clone())?;
        let (key, call) = (Key::from("k0"), 5_000_000);
        let voters = t.ring().replicas_of_key(&key).to_vec();
        let client = t.ids().into_iter().find(|node| *node != voters[0]).unwrap();
        let expiry =
            call + micros(request_lifetime(case.config.deadline, case.config.tombstone_grace));
        let is_excused = |case: &Case, returned: Option<u64>, narrow_at: u64| {
            let mut state = InjectorState::default();
            state.disturbed.record(voters[0], call, call);
            state.narrow_links.record(voters[0], narrow_at, narrow_at);
            let (key, command, outcome) = (key.clone(), Command::Get, Outcome::Unknown);
            let operation = Operation { client: 0, key, command, call, returned, outcome };
            check(case, &t, &state, &[(client, operation)]).is_ok()
        };
        assert!(is_excused(&case, Some(expiry + 1), call));
        assert!(!is_excused(&case, Some(expiry), call));
        assert!(!is_excused(&case, None, call));
        assert!(!is_excused(&case, Some(expiry + 1), 0));
        case.config.tombstone_grace = 60 * GRACE_MIN;
        assert!(!is_excused(&case, Some(100 * expiry), call));
        Ok(())
    }
}
