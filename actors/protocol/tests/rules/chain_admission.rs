//! Admission of a chain node: how its stored member states are treated before it votes, and when it
//! becomes a voter.

use crate::fixtures::chain_settings;
use simpledynamo_protocol::{
    chain::{Chain, StoredChains},
    effect::{Effect, Effects, Write},
    register::acceptor::{AcceptorState, VoterState},
    ring::{NodeId, Ring},
    time::Time,
};

const ME: NodeId = NodeId(5554);

fn ring() -> Ring {
    Ring::new([ME, NodeId(5556), NodeId(5558)], 3)
}

fn chain(stored: &StoredChains, state: VoterState) -> Chain {
    Chain::new(
        chain_settings(ME, ring()),
        2,
        AcceptorState::default(),
        stored,
        state,
        Time::default(),
    )
}

fn persisted_members(effects: &Effects) -> usize {
    let is_member = |effect: &&Effect| matches!(effect, Effect::Persist(Write::MemberState(..)));
    effects.iter().filter(is_member).count()
}

#[test]
fn only_a_voter_is_in_sync() {
    let stored = StoredChains::first(&ring(), ME);
    assert!(chain(&stored, VoterState::Voter).is_in_sync());
    let mut learner = chain(&stored, VoterState::Unconfirmed);
    assert!(!learner.is_in_sync());
    // A learner that resumes after a restart keeps its stored chain states, but is not in sync.
    learner.learn(Time::default(), 0, true, &mut Effects::new());
    assert!(!learner.is_in_sync());
}

#[test]
fn admission_does_not_make_a_learner_a_voter() {
    let mut learner = chain(&StoredChains::default(), VoterState::Unconfirmed);
    learner.learn(Time::default(), 0, false, &mut Effects::new());
    let mut effects = Effects::new();
    learner.vote(&mut effects);
    assert_eq!((learner.voter_state(), persisted_members(&effects)), (VoterState::Learner, 0));
}

#[test]
fn admission_adds_missing_member_states_and_keeps_newer_ones() {
    let mut stored = StoredChains::first(&ring(), ME);
    let mut ranges = stored.member_states.keys().copied().collect::<Vec<_>>().into_iter();
    let (Some(later), Some(missing)) = (ranges.next(), ranges.next()) else {
        panic!("three ranges");
    };
    stored.member_states.remove(&missing);
    let moved = stored.member_states.get_mut(&later).map(|member| {
        member.config = member.config.keeping(|node| node != NodeId(5556));
        member.clone()
    });
    let mut node = chain(&stored, VoterState::Unconfirmed);
    let mut effects = Effects::new();
    node.vote(&mut effects);
    assert_eq!((node.voter_state(), persisted_members(&effects)), (VoterState::Voter, 1));
    assert_eq!(node.member_state(later), moved.as_ref());
    assert_eq!(
        node.member_state(missing),
        StoredChains::first(&ring(), ME).member_states.get(&missing)
    );
}
