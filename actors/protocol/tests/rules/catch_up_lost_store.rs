//! Catch-up when a peer loses its store: the peer's earlier answers are discarded, the pass ends
//! incomplete, and the next pass compares the range again.

use simpledynamo_protocol::{
    message::{Message, RpcId},
    register::catchup::{CatchUp, Step},
    ring::{NodeId, RangeId, Ring},
    time::Time,
};

const ME: NodeId = NodeId(5554);

fn requested_ranges(steps: &[Step]) -> Vec<RangeId> {
    let mut ranges: Vec<_> = steps
        .iter()
        .filter_map(|step| match step {
            Step::Send { message: Message::AskDigests(request), .. } => Some(request.range),
            _ => None,
        })
        .collect();
    ranges.dedup();
    ranges
}

#[test]
fn a_range_of_the_wiped_peer_is_skipped_and_retried() {
    let ring = Ring::new([5554, 5556, 5558].map(NodeId), 3);
    let ranges = ring.ranges_of(ME);
    let rpc = RpcId { incarnation: 1, caller: 1, n: 0 };
    let mut catch_up = CatchUp::new(ME, ring, false, rpc);
    let (mut steps, now) = (Vec::new(), Time(0));
    catch_up.start(now, &mut steps);
    assert_eq!(requested_ranges(&steps), ranges[..1]);
    for range in &ranges[1..] {
        steps.clear();
        catch_up.forget(now, NodeId(5558), &mut steps);
        assert_eq!(requested_ranges(&steps), [*range]);
    }
    steps.clear();
    catch_up.forget(now, NodeId(5558), &mut steps);
    assert!(steps.is_empty(), "the pass is over, and not complete: {steps:?}");
    catch_up.wake(catch_up.next_wake().expect("another pass"), &mut steps);
    assert_eq!(requested_ranges(&steps), ranges[..1]);
}

#[test]
fn a_range_without_the_wiped_peer_continues() {
    let ids = [5554, 5556, 5558, 5560, 5562].map(NodeId);
    let ring = Ring::new(ids, 3);
    let range = ring.ranges_of(ME)[0];
    let other = ids.into_iter().find(|id| !ring.preference_list(range).contains(id));
    let mut catch_up = CatchUp::new(ME, ring, false, RpcId::default());
    let mut steps = Vec::new();
    catch_up.start(Time(0), &mut steps);
    steps.clear();
    catch_up.forget(Time(0), other.expect("five nodes, three replicas"), &mut steps);
    assert!(steps.is_empty());
}
