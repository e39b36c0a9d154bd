//! `SENTINEL` at one node. `tests/cluster/failover.rs` tests it with peers.

use super::{FakeNode, NodeId, Ring, TestClient, TestServer, ring, serve, settings};
use crate::OptionalPorts;
use simpledynamo_actors::{common::peer_status::PeerStatuses, messages::Phase};
use simpledynamo_protocol::{
    message::{
        RpcId,
        status::{Condition, DATA_FORMAT, Disk},
    },
    node::mismatch::NodeLimits,
};
use std::time::Duration;
use tokio::{net::TcpListener, sync::watch};

const ASK: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME any";
const ADDRESS: &str = "*2\r\n$9\r\n127.0.0.1\r\n$5\r\n11108\r\n";

async fn single_node() -> TestServer {
    TestServer::in_ring(Ring::new([NodeId(5554)], 1), settings()).await
}

#[actix::test]
async fn node_names_itself_in_both_protocols() {
    let server = single_node().await;
    let mut client = server.connect().await;
    client.expect(ASK, ADDRESS).await;
    client.expect("SENTINEL REPLICAS any", "*0\r\n").await;
    client.expect("SENTINEL SLAVES any", "*0\r\n").await;
    let masters = client.ask("SENTINEL MASTERS").await;
    assert!(masters.starts_with("*1\r\n*20\r\n$4\r\nname\r\n$8\r\nmymaster\r\n"), "{masters}");
    client.ask("HELLO 3").await;
    let master = client.ask("SENTINEL MASTER shop").await;
    assert!(master.starts_with("%10\r\n$4\r\nname\r\n$4\r\nshop\r\n"), "{master}");
    assert!(master.contains("port\r\n$5\r\n11108\r\n") && !master.contains(':'), "{master}");
}

#[actix::test]
async fn starting_node_refuses() {
    let server = single_node().await;
    server.state.borrow_mut().phase = Phase::Starting;
    let mut client = server.connect().await;
    assert!(client.ask(ASK).await.starts_with("-LOADING"));
    server.state.borrow_mut().phase = Phase::Learning;
    client.expect(ASK, ADDRESS).await;
}

#[actix::test]
async fn node_that_has_never_heard_its_peers_refuses_and_closes() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    assert!(client.ask(ASK).await.starts_with("-NOQUORUM this node is cut off"));
    assert_eq!(client.read_to_close().await, "");
}

/// Lets all peers answer the status polls, until the test ends.
async fn answer_polls(peers: PeerStatuses) {
    let status = Condition {
        rpc: RpcId { incarnation: 1, caller: 0, n: 0 },
        wall: 0,
        steady: 0,
        store: 1,
        incarnation: 1,
        commits: 0,
        disk: Disk::Ample,
        disk_free: 0,
        value_bytes: 1,
        key_bytes: 1,
        frame_bytes: 1,
        tombstone_grace: 1,
        ready: true,
        in_sync: true,
        data_format: DATA_FORMAT,
        version: String::new(),
    };
    let mut polls = tokio::time::interval(Duration::from_millis(10));
    loop {
        for peer in ring().nodes().skip(1) {
            peers.note(peer, status.clone(), None, NodeLimits::of(&status));
        }
        polls.tick().await;
    }
}

#[actix::test]
async fn settling_sentinel_answers_after_its_wait_for_reports() {
    let (node, _state) = FakeNode::start(ring());
    tokio::task::spawn_local(answer_polls(node.peers.clone()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let sentinel = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = sentinel.local_addr().unwrap();
    let ports = OptionalPorts { sentinel: Some(sentinel), cluster: None };
    let (_stop, stopped) = watch::channel(false);
    tokio::task::spawn_local(serve(listener, ports, node, settings(), stopped));
    let mut client = TestClient::connect(address).await;
    let reply = client.ask("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").await;
    assert!(reply.starts_with("*2\r\n"), "{reply}");
}

/// The usual health check of HAProxy. A backend for reads would expect `role:slave`.
#[actix::test]
async fn node_that_is_cut_off_answers_ping_but_reports_no_role() {
    let cut_off = TestServer::start(settings()).await;
    for (server, role) in [(single_node().await, "master"), (cut_off, "unknown")] {
        let mut client = server.connect().await;
        client.expect("PING", "+PONG\r\n").await;
        let info = client.ask("INFO replication").await;
        assert!(info.contains(&format!("\r\nrole:{role}\r\n")), "{info}");
    }
}

#[actix::test]
async fn discovery_needs_a_login_and_a_permission() {
    let server = single_node().await;
    let mut admin = server.connect().await;
    for user in ["default >secret", "a on >a +@connection", "b on >b +sentinel", "c on >c +@read"] {
        admin.expect(&format!("ACL SETUSER {user}"), "+OK\r\n").await;
    }
    let mut client = server.connect().await;
    assert!(client.ask(ASK).await.starts_with("-NOAUTH"));
    for (login, reply) in
        [("secret", ADDRESS), ("a a", ADDRESS), ("b b", ADDRESS), ("c c", "-NOPERM")]
    {
        client.expect(&format!("AUTH {login}"), "+OK\r\n").await;
        assert!(client.ask(ASK).await.starts_with(reply), "{login}");
    }
}
