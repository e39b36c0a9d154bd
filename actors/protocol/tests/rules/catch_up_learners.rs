//! Catch-up among learners: a voter does not wait for them, because they copy from it. A learner
//! needs both other replicas to be voters.

use simpledynamo_protocol::{
    message::{AskDigests, Digests, Message},
    register::catchup::{CatchUp, Step},
    ring::{NodeId, Ring},
    time::Time,
};

const ME: NodeId = NodeId(5554);
const LEARNER: NodeId = NodeId(5558);

/// Answers every digest request with equal digests, and returns the last steps.
fn pass(learner: bool, votes: impl Fn(NodeId) -> bool) -> Vec<Step> {
    let ring = Ring::new([5554, 5556, 5558].map(NodeId), 3);
    let mut catch_up = CatchUp::new(ME, ring, learner, Default::default());
    let (now, mut steps) = (Time(0), Vec::new());
    catch_up.start(now, &mut steps);
    loop {
        let mut next = Vec::new();
        for step in &steps {
            if *step == Step::AwaitPages {
                catch_up.pages_copied(now, &mut next);
            }
            if let Step::Send { to, message: Message::AskDigests(AskDigests { rpc, range }) } = step
            {
                let answer = Digests {
                    rpc: *rpc,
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
fn a_voter_compares_only_with_voters() {
    let in_sync = Some(&Step::InSync { copied: 0, repaired: 0 });
    assert_eq!(pass(false, |_| true).last(), in_sync);
    assert_eq!(pass(false, |node| node != LEARNER).last(), in_sync);
    assert_eq!(pass(false, |node| node == ME).last(), in_sync);
}

#[test]
fn a_learner_needs_both_peers_to_be_voters() {
    assert!(pass(true, |node| node != ME).last().is_some_and(is_in_sync));
    assert!(!pass(true, |node| node == NodeId(5556)).iter().any(is_in_sync));
}

fn is_in_sync(step: &Step) -> bool {
    matches!(step, Step::InSync { .. })
}
