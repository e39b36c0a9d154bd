//! A voter does not wait for learners, which copy from it; a learner needs both others to vote.

use simpledynamo_protocol::{
    message::{AskDigests, Digests, Message},
    register::catchup::{ASK_TIMEOUT, CatchUp, Step},
    ring::{NodeId, Ring},
    time::Time,
};

const ME: NodeId = NodeId(5554);
const LEARNER: NodeId = NodeId(5558);

/// Answers every question for digests, all alike, and gives the last steps.
fn pass(learner: bool, votes: impl Fn(NodeId) -> bool) -> Vec<Step> {
    let ring = Ring::new([5554, 5556, 5558].map(NodeId), 3);
    let mut catch_up = CatchUp::new(ME, ring, learner, Default::default());
    let (now, mut steps) = (Time(0), Vec::new());
    catch_up.start(now, &mut steps);
    loop {
        let mut next = Vec::new();
        for step in &steps {
            if let Step::Send { to, message: Message::AskDigests(AskDigests { ask, range }) } = step
            {
                let answer = Digests {
                    ask: *ask,
                    range: *range,
                    buckets: Vec::new(),
                    votes: votes(*to),
                    live: 0,
                };
                catch_up.message(now, *to, answer.into(), &mut next);
            }
        }
        if next.is_empty() {
            return steps;
        }
        steps = next;
    }
}

#[test]
fn a_voter_is_level_with_those_who_vote() {
    let level = Some(&Step::Level { copied: 0, repaired: 0 });
    assert_eq!(pass(false, |_| true).last(), level);
    assert_eq!(pass(false, |node| node != LEARNER).last(), level);
    assert_eq!(pass(false, |node| node == ME).last(), level);
}

#[test]
fn a_learner_needs_all_to_vote() {
    assert!(pass(true, |node| node != ME).last().is_some_and(is_level));
    assert!(!pass(true, |node| node == NodeId(5556)).iter().any(is_level));
}

#[test]
fn silence_is_no_word_of_a_learner() {
    let ring = Ring::new([5554, 5556, 5558].map(NodeId), 3);
    let mut catch_up = CatchUp::new(ME, ring, false, Default::default());
    let mut steps = Vec::new();
    catch_up.start(Time(0), &mut steps);
    let mut now = Time(0);
    for _ in 0..10 {
        now = now + ASK_TIMEOUT;
        catch_up.wake(now, &mut steps);
    }
    assert!(!steps.iter().any(is_level));
}

fn is_level(step: &Step) -> bool {
    matches!(step, Step::Level { .. })
}
