//! In a ring of more than eight nodes, messages and wake-ups go only to the nodes that need them.

use crate::{nodes::LocalNodes, one_node::until, resp_connection::RespConnection};

const IDS: [&str; 12] = ["1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12"];
const ROUNDS: usize = 200;

fn started() -> LocalNodes {
    let mut nodes = LocalNodes::new(&IDS, "quorum");
    IDS.iter().for_each(|id| nodes.start(id));
    nodes.run("status --wait 120s").unwrap();
    nodes
}

fn connect(nodes: &LocalNodes, id: &str) -> RespConnection {
    RespConnection::to(nodes.client_port(id))
}

/// Repeats `round` until the nodes `ids` send fewer than `frames` per round. The count includes the
/// status exchange, whose share is small unless the host is slow.
fn until_cheap(nodes: &LocalNodes, ids: &[&str], frames: usize, mut round: impl FnMut(usize)) {
    let sent = |id: &&str| nodes.metric(id, "dynamo_bridge_sent_frames_total");
    let mut rounds = 0..;
    until("a round needs few frames", || {
        let before: usize = ids.iter().map(sent).sum();
        rounds.by_ref().take(ROUNDS).for_each(&mut round);
        ids.iter().map(sent).sum::<usize>() - before < frames * ROUNDS
    });
}

#[test]
fn a_message_goes_only_to_nodes_with_subscribers_and_misses_no_new_one() {
    let mut nodes = started();
    let mut publisher = connect(&nodes, "1");
    for _ in 0..2 {
        let mut subscriber = connect(&nodes, "7");
        subscriber.ok("SUBSCRIBE first");
        until("the nodes answer each other", || publisher.ask("PUBSUB CHANNELS") != "*0");
        until_cheap(&nodes, &["1"], 1, |_| assert_eq!(publisher.ask("PUBLISH other m"), ":0"));
        until_cheap(&nodes, &["1"], 4, |round| {
            subscriber.ok(&format!("SUBSCRIBE channel{round}"));
            publisher.ok(&format!("PUBLISH channel{round} {round}"));
            assert_eq!(subscriber.receive().unwrap().pop().unwrap(), round.to_string().as_bytes());
        });
        subscriber.ok("PSUBSCRIBE o*");
        publisher.ok("PUBLISH other matched");
        assert_eq!(subscriber.receive().unwrap().pop().unwrap(), b"matched");
        nodes.kill("7");
        nodes.start("7");
        nodes.run("status --wait 120s").unwrap();
    }
}

#[test]
fn a_blocked_client_is_woken_by_the_replicas_of_its_key() {
    let nodes = started();
    let (mut pusher, mut popper) = (connect(&nodes, "1"), connect(&nodes, "7"));
    // Without a wake-up, a round takes a second, in which the status exchange sends 400 frames.
    until_cheap(&nodes, &IDS, 70, |round| {
        let queue = format!("queue{round}");
        popper.send(&[b"BLPOP", queue.as_bytes(), b"0"]).unwrap();
        let mut observer = connect(&nodes, "7");
        while !observer.ask("INFO clients").contains("blocked_clients:1") {}
        pusher.ok(&format!("RPUSH {queue} {round}"));
        assert_eq!(popper.receive().unwrap().pop().unwrap(), round.to_string().as_bytes());
    });
}
