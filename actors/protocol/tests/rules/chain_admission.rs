//! Admission of a chain node: how its stored member states are treated before it votes, and when it
//! becomes a voter.

use crate::fixtures::chain_settings;
use simpledynamo_protocol::{
    chain::{Chain, Kept},
    effect::{Effect, Effects, Write},
    register::acceptor::{Durable, VoterState},
    ring::{NodeId, Ring},
    time::Time,
};

const ME: NodeId = NodeId(5554);

fn ring() -> Ring {
    Ring::new([ME, NodeId(5556), NodeId(5558)], 3)
}

fn chain(stored: &Kept, state: VoterState) -> Chain {
    Chain::new(chain_settings(ME, ring()), 2, Durable::default(), stored, state, Time::default())
}

fn persisted_members(effects: &Effects) -> usize {
    let is_member = |effect: &&Effect| matches!(effect, Effect::Persist(Write::MemberState(..)));
    effects.iter().filter(is_member).count()
}

#[test]
fn only_a_voter_is_in_sync() {
    let stored = Kept::first(&ring(), ME);
    assert!(chain(&stored, VoterState::Voter).is_level());
    let mut learner = chain(&stored, VoterState::Outside);
    assert!(!learner.is_level());
    // A later incarnation keeps the member states of an earlier one.
    learner.learn(Time::default(), 0, true, &mut Effects::new());
    assert!(!learner.is_level());
}

#[test]
fn admission_does_not_make_a_learner_a_voter() {
    let mut learner = chain(&Kept::default(), VoterState::Outside);
    learner.learn(Time::default(), 0, false, &mut Effects::new());
    let mut effects = Effects::new();
    learner.vote(&mut effects);
    assert_eq!((learner.standing(), persisted_members(&effects)), (VoterState::Learner, 0));
}

#[test]
fn admission_adds_missing_member_states_and_keeps_newer_ones() {
    let mut stored = Kept::first(&ring(), ME);
    let mut ranges = stored.seats.keys().copied().collect::<Vec<_>>().into_iter();
    let (Some(later), Some(missing)) = (ranges.next(), ranges.next()) else {
        panic!("three ranges");
    };
    stored.seats.remove(&missing);
    let moved = stored.seats.get_mut(&later).map(|member| {
        member.config = member.config.keeping(|node| node != NodeId(5556));
        member.clone()
    });
    let mut node = chain(&stored, VoterState::Outside);
    let mut effects = Effects::new();
    node.vote(&mut effects);
    assert_eq!((node.standing(), persisted_members(&effects)), (VoterState::Voter, 1));
    assert_eq!(node.seat(later), moved.as_ref());
    assert_eq!(node.seat(missing), Kept::first(&ring(), ME).seats.get(&missing));
}
