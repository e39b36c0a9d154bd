//! Coordinator reads (`reads = "coordinator"`): the messages of a read, and its result.

use simpledynamo_actors::{
    harness::{
        Cluster, Config, Failure, Sim,
        message::{Accept, Request},
    },
    settings::ReadMode,
};
use simpledynamo_protocol::ring::NodeId;

const KEY: &str = "greeting";

/// Starts a cluster in which [`KEY`] is `old`. Also returns its replicas, the coordinator first.
fn cluster(reads: ReadMode) -> Result<(Sim, [NodeId; 3]), Failure> {
    let mut t = Config { keep_log: true, ..Config::new(1) }.with_reads(reads).start().strict();
    let replicas: [NodeId; 3] = t.holders(KEY)?.try_into().unwrap();
    t.client(replicas[0]).set(KEY, "old")?;
    t.heal_and_settle()?;
    Ok((t, replicas))
}

/// Reads [`KEY`] through `node`. Returns the links that carried a `Query`, sorted.
fn queries(t: &mut Sim, node: NodeId, value: &str) -> Result<Vec<(NodeId, NodeId)>, Failure> {
    let before = t.messages().len();
    assert_eq!(t.client(node).get(KEY)?.to_string(), format!("{value:?}"));
    let link = |line: &String| match Vec::from_iter(line.trim_start().split(' '))[..] {
        [_, from, "→", to, "Query", ..] => Some((from.parse().unwrap(), to.parse().unwrap())),
        _ => None,
    };
    let mut links = Vec::from_iter(t.messages()[before..].iter().filter_map(link));
    links.sort();
    Ok(links)
}

#[test]
fn the_coordinator_asks_both_other_replicas_for_a_read_at_any_node() -> Result<(), Failure> {
    let (mut t, [first, second, third]) = cluster(ReadMode::Coordinator)?;
    for node in t.ids() {
        let both = [(first, second.min(third)), (first, second.max(third))];
        assert_eq!(queries(&mut t, node, "old")?, both, "a read at {node}");
    }
    Ok(())
}

#[test]
fn by_default_the_router_asks_only_a_quorum() -> Result<(), Failure> {
    let (mut t, [first, _, third]) = cluster(ReadMode::default())?;
    assert_eq!(queries(&mut t, third, "old")?, [(third, first)]);
    Ok(())
}

#[test]
fn a_coordinator_that_missed_a_write_returns_the_newest_version() -> Result<(), Failure> {
    for is_one_down in [false, true] {
        let (mut t, [first, second, third]) = cluster(ReadMode::Coordinator)?;
        t.link(second, first).only::<Request>().drop_first(1);
        t.link(second, first).only::<Accept>().drop_first(1);
        assert_eq!(t.client(second).set(KEY, "new")?.to_string(), "OK");
        if is_one_down {
            t.crash(second);
        }
        assert_eq!(t.held(first, KEY)?.unwrap().value, Some("old".into()));
        assert!(queries(&mut t, first, "new")?.contains(&(first, third)));
    }
    Ok(())
}

#[test]
fn the_successor_coordinates_a_read_after_a_crash() -> Result<(), Failure> {
    let (mut t, [first, second, third]) = cluster(ReadMode::Coordinator)?;
    t.crash(first);
    assert!(queries(&mut t, third, "old")?.contains(&(second, third)));
    Ok(())
}
