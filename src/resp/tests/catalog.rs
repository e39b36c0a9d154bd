//! The catalog at one node: interrupted changes, and peers that know more.

use super::{TestServer, settings, until};
use crate::{
    catalog::{Catalog, decode, encode, keys},
    users::Users,
};
use simpledynamo_data::types::KeyData;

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

    let copies = keys::copies(&settings().ring);
    let version = |key| decode::<u64>(server.state.borrow().reserved.get(key)?.value()?);
    until(|| copies.iter().all(|copy| version(&copy.version) == Some(1))).await;
    server.connect().await.expect("GET k", "-NOAUTH Authentication required.\r\n").await;
}

#[actix::test]
async fn a_node_that_cannot_fetch_the_users_of_its_peers_serves_nobody() {
    let (mut node, state) = super::FakeNode::start(settings().ring);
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
