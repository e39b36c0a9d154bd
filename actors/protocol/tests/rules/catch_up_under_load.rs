//! A pass under load lists the buckets in which something is missing, and hardly any others.
//!
//! The model: one replica is ahead in some buckets for good. Each answer also differs in a random tenth of the buckets.

use simpledynamo_data::common::splitmix;
use simpledynamo_protocol::{
    message::{Digests, Listed, Message},
    register::{
        catchup::{CatchUp, Step},
        digest::{BUCKETS, bucket_of},
    },
    ring::{NodeId, RangeId, Ring},
    time::Time,
};
use std::collections::BTreeSet;

const ME: NodeId = NodeId(5554);
const AHEAD: NodeId = NodeId(5558);
const MISSING: [usize; 3] = [0, 77, 255];

/// The buckets that a pass lists in the ranges in which it has heard a vote of [`AHEAD`]. That node
/// withholds its vote from its first `unvoted` answers.
fn listed(mut seed: u64, learner: bool, mut unvoted: u32) -> Vec<BTreeSet<usize>> {
    let ring = Ring::new([5554, 5556, 5558].map(NodeId), 3);
    let mut catch_up = CatchUp::new(ME, ring.clone(), learner, Default::default());
    let (mut steps, mut heard, mut listed) = (Vec::new(), BTreeSet::new(), Vec::new());
    catch_up.start(Time(0), &mut steps);
    while let Some(Step::Send { to, message }) = steps.pop() {
        let answer = match message {
            Message::AskDigests(asked) => {
                let votes = to != AHEAD || unvoted == 0;
                unvoted -= u32::from(!votes);
                heard.extend((to == AHEAD && votes).then_some(asked.range));
                let digest = |bucket| match splitmix::next(&mut seed) {
                    noise if noise % 10 == 0 => noise,
                    _ => u64::from(to == AHEAD && MISSING.contains(&bucket)),
                };
                let buckets = (0..BUCKETS).map(digest).collect();
                Digests { ask: asked.ask, range: asked.range, buckets, votes, live: 1 << 20 }.into()
            }
            Message::AskList(asked) => {
                listed.push((asked.range, bucket_of(&ring, asked.range, asked.from)));
                Listed {
                    ask: asked.ask,
                    rows: Vec::new(),
                    next: None,
                    votes: true,
                    absent_floor: 0,
                }
                .into()
            }
            other => panic!("nothing was listed that could be copied: {other}"),
        };
        catch_up.message(Time(0), to, answer, &mut steps);
    }
    assert!(!catch_up.is_busy() && !heard.is_empty());
    let of =
        |range: RangeId| listed.iter().filter(|(of, _)| *of == range).map(|(_, at)| *at).collect();
    heard.into_iter().map(of).collect()
}

#[test]
fn what_is_missing_is_listed_and_little_else() {
    for (seed, unvoted) in (0..200).zip([0, 1].into_iter().cycle()) {
        for buckets in listed(seed, false, unvoted) {
            assert!(
                buckets.is_superset(&MISSING.into()) && buckets.len() < 8,
                "seed {seed}: {buckets:?}"
            );
        }
    }
}

#[test]
fn a_learner_lists_whatever_differs_once() {
    for buckets in listed(1, true, 0) {
        assert!(buckets.is_superset(&MISSING.into()) && buckets.len() > 40, "{buckets:?}");
    }
}
