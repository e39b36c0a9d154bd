//! When the coordinators of whole nodes send a conditional accept, and when they prepare.

use simpledynamo_actors::harness::{Failure, Faults, Sim, ms, sim};
use simpledynamo_protocol::{checker::history::Outcome, command::Reply, record::Key, ring::NodeId};

const KEY: &str = "greeting";

/// Starts a cluster in which all nodes have recently answered each other. Also returns the first
/// replica of [`KEY`], and a node that is no replica of it.
fn busy_cluster() -> Result<(Sim, NodeId, NodeId), Failure> {
    let mut t = sim(1).strict();
    t.advance(ms(2_000))?;
    for node in t.ids() {
        for number in 0..10 {
            let key = format!("{node} {number}");
            t.client(node).set(&key, "v")?;
            t.client(node).get(&key)?;
        }
    }
    let replicas = t.ring().replicas_of_key(&Key::from(KEY)).to_vec();
    let other = t.ids().into_iter().find(|node| !replicas.contains(node)).unwrap();
    Ok((t, replicas[0], other))
}

/// Writes [`KEY`] through `node`. Returns the number of `AcceptIf` and `Prepare` messages.
fn messages_of_write(t: &mut Sim, node: NodeId) -> Result<[u64; 2], Failure> {
    let sent = |t: &Sim| {
        ["AcceptIf", "Prepare"].map(|name| t.traffic_by_type().get(name).map_or(0, |sent| sent.0))
    };
    let before = sent(t);
    assert_eq!(t.client(node).set(KEY, "hello")?, Outcome::Reply(Reply::Ok));
    let after = sent(t);
    Ok([after[0] - before[0], after[1] - before[1]])
}

#[test]
fn the_first_replica_writes_a_new_key_without_a_prepare() -> Result<(), Failure> {
    let (mut t, _, other) = busy_cluster()?;
    assert_eq!(messages_of_write(&mut t, other)?, [2, 0]);
    Ok(())
}

#[test]
fn another_replica_prepares_although_it_trusts_the_first() -> Result<(), Failure> {
    let (mut t, first, other) = busy_cluster()?;
    t.cut(other, first, true);
    t.cut(first, other, true);
    // Once the router suspects the first replica, it sends a first attempt to the second one. A retry
    // would prepare in any case.
    for number in 0..200 {
        t.client(other).set(&format!("late {number}"), "v")?;
    }
    for node in t.ids().into_iter().filter(|node| *node != other) {
        for number in 0..10 {
            t.client(node).set(&format!("{node} {number}"), "w")?;
            t.client(node).get(&format!("{node} {number}"))?;
        }
    }
    assert_eq!(messages_of_write(&mut t, other)?, [0, 2]);
    Ok(())
}
