//! `CLIENT TRACKING`. The test plays the change feeds of the replicas.

use super::{ClientSettings, Limits, TestClient, TestServer, peers::PEER, settings, until};
use simpledynamo_actors::messages::Verdict;
use simpledynamo_protocol::{
    message::{Changes, ClientQuery, FeedPosition, KeyChange},
    record::{ballot::Stamp, dedup::OpId},
    ring::{NodeId, Ring},
};
use std::{cell::Cell, rc::Rc, time::Duration};

const OK: &str = "+OK\r\n";
const FLUSH: &str = ">2\r\n$10\r\ninvalidate\r\n_\r\n";

fn invalidation(key: &str) -> String {
    format!(">2\r\n$10\r\ninvalidate\r\n*1\r\n${}\r\n{key}\r\n", key.len())
}

/// A server in a cluster of two replicas, whose feeds never fall silent.
struct Feeds {
    server: TestServer,
    sequence: Cell<u64>,
}

impl Feeds {
    async fn start(limits: Limits) -> Rc<Feeds> {
        let ring = Ring::new([5554, PEER].map(NodeId), 2);
        let server =
            TestServer::in_ring(ring, ClientSettings { replicas: 2, limits, ..settings() }).await;
        let feeds = Rc::new(Feeds { server, sequence: Cell::new(0) });
        feeds.server.meet_peer().await;
        let running = Rc::downgrade(&feeds);
        tokio::task::spawn_local(async move {
            let mut renewals = tokio::time::interval(Duration::from_millis(20));
            while running.upgrade().map(|feeds| feeds.report(&[], None)).is_some() {
                renewals.tick().await;
            }
        });
        feeds
    }

    fn report(&self, keys: &[&str], op: Option<OpId>) {
        self.sequence.update(|sequence| sequence + 1);
        let sequence = self.sequence.get();
        let stamp = Stamp { version: sequence, ..Stamp::default() };
        let change = |key: &&str| KeyChange { key: (*key).into(), stamp, op, expiry: None };
        let position = FeedPosition { incarnation: 1, subscription: 1, sequence };
        for node in [5554, PEER] {
            let changes = keys.iter().map(change).collect();
            self.server.receive(node, Changes { position, changes });
        }
    }

    /// Reports writes, and waits until the server has handled them.
    async fn write(&self, keys: &[&str]) {
        self.report(keys, None);
        self.server.meet_peer().await;
    }

    async fn client(&self, options: &str) -> TestClient {
        let mut client = self.server.connect().await;
        client.ask("HELLO 3").await;
        client.expect(&format!("CLIENT TRACKING ON {options}"), OK).await;
        client
    }
}

impl TestClient {
    /// Returns the messages that the server has queued so far.
    async fn pushes(&mut self) -> Vec<String> {
        self.send("ECHO end\r\n").await;
        let mut pushes = Vec::new();
        loop {
            match self.reply().await {
                reply if reply == "$3\r\nend\r\n" => return pushes,
                push => pushes.push(push),
            }
        }
    }
}

#[actix::test]
async fn a_read_is_invalidated_once() {
    let feeds = Feeds::start(Limits::default()).await;
    let mut client = feeds.client("").await;
    for command in ["GET a", "MULTI", "MGET b c", "EXEC", "EVAL_RO return 1 d", "SET e 1"] {
        client.ask(command).await;
    }
    feeds.write(&["a", "c", "d", "e"]).await;
    feeds.write(&["a"]).await;
    assert_eq!(client.pushes().await, ["a", "c", "d"].map(invalidation));
    client.ask("RESET").await;
    let info = client.ask("INFO").await;
    assert!(info.contains("tracking_total_items:0") && info.contains("tracking_clients:0"));
}

#[actix::test]
async fn an_invalidation_does_not_overtake_the_reply_to_a_read() {
    let feeds = Feeds::start(Limits::default()).await;
    let mut client = feeds.client("").await;
    feeds.server.state.borrow_mut().hold = true;
    client.send("GET a\r\n").await;
    // The second request looks up the expiry.
    until(|| feeds.server.state.borrow().waiting.len() == 2).await;
    feeds.write(&["a"]).await;
    feeds.server.state.borrow_mut().release(2);
    assert_eq!([client.reply().await, client.reply().await], ["_\r\n".into(), invalidation("a")]);
}

#[actix::test]
async fn a_blocked_client_gets_invalidations() {
    let feeds = Feeds::start(Limits::default()).await;
    let (mut client, mut other) = (feeds.client("").await, feeds.server.connect().await);
    client.ask("GET a").await;
    client.send("XREAD BLOCK 0 STREAMS s 0\r\n").await;
    while !other.ask("CLIENT LIST TYPE normal").await.contains(" flags=bt ") {}
    feeds.write(&["a", "s"]).await;
    assert_eq!([client.reply().await, client.reply().await], ["a", "s"].map(invalidation));
    other.ask("XADD s 1-1 f v").await;
    assert!(client.reply().await.contains("1-1"));
    assert_eq!(client.reply().await, invalidation("s"), "the read is no longer tracked");
}

#[actix::test]
async fn a_lost_report_flushes_the_cache() {
    let feeds = Feeds::start(Limits::default()).await;
    let mut client = feeds.client("").await;
    client.ask("GET a").await;
    feeds.sequence.update(|sequence| sequence + 1);
    feeds.report(&[], None);
    assert_eq!(client.reply().await, FLUSH);
}

#[actix::test]
async fn caching_applies_to_the_next_command_or_transaction() {
    let feeds = Feeds::start(Limits::default()).await;
    for (options, word, tracked) in [("OPTIN", "YES", ["b", "d"]), ("OPTOUT", "NO", ["a", "c"])] {
        let (mut client, caching) = (feeds.client(options).await, format!("CLIENT CACHING {word}"));
        for command in [&caching, "GET", "GET a", &caching, "GET b", "GET c", &caching, "MULTI"] {
            client.ask(command).await;
        }
        client.ask("GET d").await;
        client.ask("EXEC").await;
        feeds.write(&["a", "b", "c", "d"]).await;
        assert_eq!(client.pushes().await, tracked.map(invalidation), "{options}");
    }
}

#[actix::test]
async fn no_loop_suppresses_only_the_own_write_and_keeps_the_key() {
    let feeds = Feeds::start(Limits::default()).await;
    let (mut client, mut other) = (feeds.client("NOLOOP").await, feeds.client("NOLOOP").await);
    client.ask("GET a").await;
    other.ask("GET a").await;
    until(|| feeds.server.state.borrow().operations() == 3).await;
    client.ask("SET a 1").await;
    feeds.report(&["a"], Some(OpId { router: NodeId(5554), incarnation: 1, seq: 4 }));
    assert_eq!(other.reply().await, invalidation("a"));
    assert_eq!(client.pushes().await, [""; 0]);
    feeds.write(&["a"]).await;
    assert_eq!(client.pushes().await, [invalidation("a")]);
}

#[actix::test]
async fn no_loop_reports_an_own_write_whose_outcome_was_unknown() {
    let feeds = Feeds::start(Limits::default()).await;
    let mut client = feeds.client("BCAST NOLOOP").await;
    feeds.server.state.borrow_mut().verdicts.insert("a".into(), Verdict::Unknown);
    assert!(client.ask("SET a 1").await.starts_with("-UNKNOWN"));
    feeds.report(&["a"], Some(OpId { router: NodeId(5554), incarnation: 1, seq: 1 }));
    assert_eq!(client.reply().await, invalidation("a"));
}

#[actix::test]
async fn no_loop_reports_an_own_write_that_expires_before_it_is_stored() {
    let feeds = Feeds::start(Limits::default()).await;
    let mut client = feeds.client("BCAST NOLOOP").await;
    client.expect("SET a 1 PXAT 1", OK).await;
    assert_eq!(client.reply().await, invalidation("a"));
}

#[actix::test]
async fn broadcasts_name_only_keys_that_the_user_may_use() {
    let feeds = Feeds::start(Limits::default()).await;
    let (mut admin, mut client) = (feeds.server.connect().await, feeds.server.connect().await);
    admin.expect("ACL SETUSER app on >secret ~a:* ~b:* +@all", OK).await;
    client.ask("HELLO 3 AUTH app secret").await;
    let redirect = format!("CLIENT TRACKING ON REDIRECT {}", admin.id().await);
    assert!(client.ask(&redirect).await.contains("does not exist"), "another user's connection");
    client.expect("CLIENT TRACKING ON BCAST PREFIX a PREFIX c", OK).await;
    feeds.write(&["a:1", "a!", "b:1", "c:1"]).await;
    assert_eq!(client.pushes().await, [invalidation("a:1")]);
    admin.expect("ACL SETUSER app resetkeys", OK).await;
    feeds.write(&["a:1"]).await;
    assert_eq!(client.pushes().await, [FLUSH], "the key may be cached");
}

#[actix::test]
async fn a_full_table_invalidates_what_it_evicts() {
    let limits = Limits { value_bytes: 1_024, client_output_bytes: 100_000, ..Limits::default() };
    let feeds = Feeds::start(limits).await;
    let mut client = feeds.client("").await;
    let mut evicted = 0;
    for number in 0..500 {
        client.send(format!("EXISTS {number:0>1000}\r\n")).await;
        evicted += client.pushes().await.len() - 1;
    }
    evicted += client.pushes().await.len();
    let kept = 500 - evicted;
    assert!((300..400).contains(&kept), "{kept}");
    assert!(client.ask("INFO stats").await.contains(&format!("tracking_total_keys:{kept}\r")));
}

#[actix::test]
async fn too_many_held_invalidations_become_a_flush() {
    let limits = Limits { value_bytes: 1_024, client_output_bytes: 100_000, ..Limits::default() };
    let feeds = Feeds::start(limits).await;
    let mut client = feeds.client("BCAST").await;
    feeds.server.state.borrow_mut().hold = true;
    client.send("SET a 1\r\n").await;
    until(|| feeds.server.state.borrow().waiting.len() == 1).await;
    let keys: Vec<_> = (0..1_000).map(|number| number.to_string()).collect();
    feeds.write(&keys.iter().map(String::as_str).collect::<Vec<_>>()).await;
    feeds.server.state.borrow_mut().release(1);
    assert_eq!([client.reply().await, client.reply().await], [OK, FLUSH]);
}

#[actix::test]
async fn a_redirection_that_breaks_is_reported() {
    let feeds = Feeds::start(Limits::default()).await;
    let mut target = feeds.server.connect().await;
    let id = target.id().await;
    target.ask("SUBSCRIBE __redis__:invalidate").await;
    let mut client = feeds.client(&format!("REDIRECT {id} BCAST")).await;
    feeds.write(&["a"]).await;
    let message = "*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n*1\r\n$1\r\na\r\n";
    assert_eq!(target.reply().await, message);
    client.expect(&format!("CLIENT KILL ID {id}"), ":1\r\n").await;
    feeds.write(&["a"]).await;
    assert_eq!(client.reply().await, format!(">2\r\n$21\r\ntracking-redir-broken\r\n:{id}\r\n"));
    assert!(client.ask("CLIENT INFO").await.contains(" flags=tRB "));
}

#[actix::test]
async fn an_unconfirmed_redirection_to_another_node_closes_the_connection() {
    let feeds = Feeds::start(Limits::default()).await;
    let mut client = feeds.server.connect().await;
    let id = client.id().await.parse::<u64>().unwrap() ^ 1;
    client.send(format!("CLIENT TRACKING ON BCAST REDIRECT {id}\r\n")).await;
    feeds.server.reply_count(&feeds.server.asked().await, 1);
    assert_eq!(client.reply().await, OK);
    feeds.write(&["a"]).await;
    let messages = vec![Some(vec!["a".into()])];
    let expected = ClientQuery::Invalidate { id, user: None, messages };
    assert_eq!(feeds.server.asked().await.query, expected);
    assert_eq!(client.read_to_close().await, "");
}

#[actix::test]
async fn contradicting_options_are_refused() {
    let feeds = Feeds::start(Limits::default()).await;
    let mut client = feeds.server.connect().await;
    let many = format!("BCAST{}", " PREFIX a".repeat(1_025));
    for (options, error) in [
        ("PREFIX a", "PREFIX option requires BCAST"),
        ("BCAST PREFIX", "syntax error"),
        ("BCAST OPTIN", "not compatible with BCAST"),
        ("OPTIN OPTOUT", "can't use both"),
        ("REDIRECT 1 REDIRECT 2", "a single other client"),
        ("REDIRECT -1", "does not exist"),
        ("BCAST PREFIX ab PREFIX a", "Prefix 'ab' overlaps with another provided prefix 'a'"),
        (&many, "at most 1024 prefixes"),
    ] {
        let reply = client.ask(&format!("CLIENT TRACKING ON {options}")).await;
        assert!(reply.contains(error), "{options}: {reply}");
    }
    client.expect("CLIENT TRACKING ON OPTIN", OK).await;
    for command in ["TRACKING ON BCAST", "TRACKING ON OPTOUT", "CACHING NO"] {
        assert!(client.ask(&format!("CLIENT {command}")).await.starts_with("-ERR"), "{command}");
    }
}
