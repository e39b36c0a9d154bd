//! Queries between the front ends of nodes. The test plays the other nodes.

use super::{TestServer, settings, until};
use simpledynamo_protocol::message::{
    AskClients, ClientQuery, ClientsAnswer, Message, QueryId, QueryResult, Subscription,
};

pub(super) const PEER: u32 = 5556;

impl TestServer {
    /// Makes [`PEER`] responsive.
    pub(super) async fn meet_peer(&self) {
        self.answer(ClientQuery::Ping).await;
    }

    /// Returns the server's result of a query from [`PEER`].
    pub(super) async fn answer(&self, query: ClientQuery) -> QueryResult {
        until(|| self.state.borrow().inbound.as_ref().unwrap().receiver_count() > 0).await;
        self.receive(PEER, AskClients { id: QueryId { incarnation: 9, n: 1 }, query });
        self.take_sent(|message| match message {
            Message::ClientsAnswer(answer) => Some(answer.result.clone()),
            _ => None,
        })
        .await
    }

    /// Waits for the first message to [`PEER`] that `pick` accepts, and removes it.
    async fn take_sent<T>(&self, pick: impl Fn(&Message) -> Option<T>) -> T {
        let find = || {
            let state = self.state.borrow();
            state.sent.iter().position(|(to, message)| to.0 == PEER && pick(message).is_some())
        };
        until(|| find().is_some()).await;
        let at = find().unwrap();
        pick(&self.state.borrow_mut().sent.remove(at).1).unwrap()
    }

    /// Waits for a query to [`PEER`] whose answer is awaited.
    pub(super) async fn asked(&self) -> AskClients {
        self.take_sent(|message| match message {
            Message::AskClients(ask) if ask.id.n > 0 => Some(ask.clone()),
            _ => None,
        })
        .await
    }

    pub(super) fn reply_count(&self, ask: &AskClients, count: u64) {
        let result = QueryResult { count, ..QueryResult::default() };
        self.receive(PEER, ClientsAnswer { id: ask.id, result });
    }

    fn news_for(&self, node: u32) -> usize {
        let state = self.state.borrow();
        state.sent.iter().filter(|(to, it)| to.0 == node && matches!(it, Message::News(_))).count()
    }
}

#[actix::test]
async fn pipelined_messages_are_sent_in_order_without_waiting_for_counts() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    server.meet_peer().await;
    client.send("PUBLISH c 1\r\nPUBLISH c 2\r\n").await;
    let asks = [server.asked().await, server.asked().await];
    for (ask, (body, count)) in asks.iter().zip([("1", 5), ("2", 7)]) {
        let (channel, body) = ("c".into(), Some(body.into()));
        assert_eq!(ask.query, ClientQuery::Publish { is_sharded: false, channel, body });
        server.reply_count(ask, count);
    }
    assert_eq!([client.reply().await, client.reply().await], [":5\r\n", ":7\r\n"]);
    // A peer that has never answered is not awaited.
    assert_eq!([PEER, 5558].map(|node| server.news_for(node)), [0, 2]);
}

#[actix::test]
async fn a_silent_peer_is_awaited_once() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    server.meet_peer().await;
    client.expect("PUBLISH c 1", ":0\r\n").await;
    server.asked().await;
    client.expect("PUBLISH c 2", ":0\r\n").await;
    until(|| server.news_for(PEER) == 1).await;
}

#[actix::test]
async fn a_message_waits_for_the_writes_before_it() {
    let server = TestServer::start(settings()).await;
    let (mut client, mut other) = (server.connect().await, server.connect().await);
    server.state.borrow_mut().hold = true;
    client.send("SET k v\r\nPUBLISH c k\r\n").await;
    until(|| server.state.borrow().waiting.len() == 1).await;
    other.ask("PUBLISH c first").await;
    until(|| server.news_for(PEER) > 0).await;
    assert_eq!(server.news_for(PEER), 1);
    server.state.borrow_mut().release(1);
    until(|| server.news_for(PEER) == 2).await;
}

#[actix::test]
async fn a_subscriber_gets_its_own_message_after_the_count() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    client.ask("HELLO 3").await;
    client.ask("SUBSCRIBE c").await;
    server.meet_peer().await;
    client.send("PUBLISH c m\r\n").await;
    server.reply_count(&server.asked().await, 1);
    assert_eq!(client.reply().await, ":2\r\n");
    assert!(client.reply().await.ends_with("$1\r\nm\r\n"));
}

#[actix::test]
async fn subscriptions_are_confirmed_while_replies_are_off() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let confirmation = "*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n";
    client.expect("CLIENT REPLY OFF\r\nSUBSCRIBE c", confirmation).await;
}

#[actix::test]
async fn a_long_listing_comes_in_pages() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let names: Vec<_> = (100..200).map(|number| number.to_string().repeat(500)).collect();
    for name in &names {
        client.ask(&format!("SUBSCRIBE {name}")).await;
    }
    let (mut listed, mut pages) = (Vec::new(), 0);
    loop {
        let (kind, after) = (Subscription::Channel, listed.last().cloned());
        let page = server.answer(ClientQuery::ListSubscribed { kind, pattern: None, after }).await;
        listed.extend(page.rows.into_iter().map(|(name, _)| name));
        pages += 1;
        if !page.has_more {
            break;
        }
    }
    assert!(listed.iter().map(|name| &name[..]).eq(names.iter().map(String::as_bytes)));
    assert_eq!(pages, 3);
}
