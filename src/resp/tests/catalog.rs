//! The catalog at one node: interrupted changes, and peers that know more.

use super::{TestServer, settings, until};
use simpledynamo_config::{
    catalog::{Catalog, decode, encode, keys},
    users::Users,
};
use simpledynamo_data::types::KeyData;
use simpledynamo_protocol::ring::{NodeId, Ring, map::NodeState};

#[actix::test]
async fn a_change_whose_writer_crashed_is_completed() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    client.expect("GET k", "$-1\r\n").await;
    let users = Users::new(Vec::new());
    users.set(b"default", &[">pw".into()]).unwrap();
    let catalog = Catalog { version: 1, users: Some(users.to_stored()), ..Catalog::default() };
    let datum = KeyData::Text(encode(&catalog).into()).store(None);
    server.state.borrow_mut().reserved.insert(keys::primary(), datum);

    let copies = keys::copies(&super::ring());
    let version = |key| decode::<u64>(server.state.borrow().reserved.get(key)?.value()?);
    until(|| copies.iter().all(|copy| version(&copy.version) == Some(1))).await;
    server.connect().await.expect("GET k", "-NOAUTH Authentication required.\r\n").await;
}

#[actix::test]
async fn a_node_that_cannot_fetch_the_users_of_its_peers_serves_nobody() {
    let (mut node, state) = super::FakeNode::start(super::ring());
    node.transactions.deadline = std::time::Duration::from_millis(100);
    state.borrow_mut().peers_have_other_users = true;
    let server = TestServer::of(node, state, settings()).await;
    for line in ["INFO", "DYNAMO LOCAL", "SUBSCRIBE news", "AUTH default any", "MULTI", "SELECT 3"]
    {
        let mut client = server.connect().await;
        client.send(format!("{line}\r\nPING\r\n")).await;
        let replies = client.read_to_close().await;
        assert!(replies.lines().all(|it| it.starts_with("-NOQUORUM")), "{line}: {replies}");
        assert!(!replies.is_empty());
    }
}

#[actix::test]
async fn a_node_that_may_lack_the_users_serves_nobody_until_it_has_read_them() {
    let mut map = super::ring().map().successor();
    let restarted = Ring::of(map.clone()).unwrap();
    map.nodes.iter_mut().for_each(|node| node.state = NodeState::Joined);
    for (ring, has_marker) in [(Ring::of(map).unwrap(), false), (restarted, true)] {
        let dir = tempfile::tempdir().unwrap();
        if has_marker {
            std::fs::write(dir.path().join("has-users"), "").unwrap();
        }
        let (mut node, state) = super::FakeNode::start(ring.clone());
        node.transactions.deadline = std::time::Duration::from_millis(100);
        let unreadable = KeyData::Text(vec![0xff].into()).store(None);
        let keys =
            keys::copies(&ring).into_iter().map(|copy| copy.version).chain([keys::primary()]);
        state.borrow_mut().reserved.extend(keys.map(|key| (key, unreadable.clone())));
        let settings = super::ClientSettings { dir: dir.path().into(), ..settings() };
        let server = TestServer::of(node, state, settings).await;
        let mut client = server.connect().await;
        client.send("DYNAMO LOCAL\r\nQUIT\r\n").await;
        assert!(client.read_to_close().await.starts_with("-NOQUORUM"));
    }
}

/// Reports renew no lease in the first seconds. A command that only waited would run after a second,
/// on the assumption that there are no users.
#[actix::test]
async fn a_local_command_has_the_catalog_read_after_a_start_in_a_ring_that_has_shrunk() {
    let mut map = super::ring().map().successor();
    map.removed.push(NodeId(99));
    let ring = Ring::of(map).unwrap();
    let users = Users::new(Vec::new());
    users.set(b"default", &[">pw".into()]).unwrap();
    let catalog = Catalog { version: 1, users: Some(users.to_stored()), ..Catalog::default() };
    let [version, contents] =
        [encode(&catalog.version), encode(&catalog)].map(|it| KeyData::Text(it.into()).store(None));
    // A stalled host may let that second pass before the command is sent.
    for _ in 0..5 {
        let (node, state) = super::FakeNode::start(ring.clone());
        let server = TestServer::of(node, state, settings()).await;
        let mut client = server.connect().await;
        client.expect("PING", "+PONG\r\n").await;
        for copy in keys::copies(&ring) {
            let rows = [(copy.version, version.clone()), (copy.contents, contents.clone())];
            server.state.borrow_mut().reserved.extend(rows);
        }
        client.send("MULTI\r\nQUIT\r\n").await;
        if client.read_to_close().await.starts_with("-NOAUTH") {
            return;
        }
    }
    panic!("MULTI ran without a read of the catalog");
}
