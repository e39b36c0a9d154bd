//! Tests of the HTTP server on real sockets, with a fake node.

use super::*;
use crate::config::{self, Secret};
use actix::{Actor, Addr, Context, Handler, MessageResult};
use base64::{Engine, engine::general_purpose::STANDARD};
use simpledynamo_actors::{
    messages::{Liveness, Member, Phase},
    settings::{Replication, address::Address},
};
use simpledynamo_protocol::record::{
    Datum, Record,
    ballot::{Ballot, Stamp},
    dedup::DedupTable,
};
use simpledynamo_protocol::{overload::admission::Demand, ring::Ring};
use std::net::SocketAddr;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

struct Node(Phase);

impl Actor for Node {
    type Context = Context<Self>;
}

impl Handler<AskStatus> for Node {
    type Result = MessageResult<AskStatus>;
    fn handle(&mut self, _: AskStatus, _: &mut Context<Self>) -> Self::Result {
        MessageResult(Status { phase: self.0, live: 3, store: u64::MAX, ..Status::default() })
    }
}

impl Handler<AskTable> for Node {
    type Result = MessageResult<AskTable>;
    fn handle(&mut self, _: AskTable, _: &mut Context<Self>) -> Self::Result {
        let member = Member {
            id: NodeId(7),
            peer: Address::read("127.0.0.1:1207").unwrap(),
            position: "00".repeat(20),
            share: 0.25,
            liveness: Liveness::Suspected,
        };
        MessageResult(Table { me: NodeId(5), nodes: vec![member] })
    }
}

impl Handler<AskTraffic> for Node {
    type Result = MessageResult<AskTraffic>;
    fn handle(&mut self, _: AskTraffic, _: &mut Context<Self>) -> Self::Result {
        MessageResult(Traffic { queued: 4, ..Traffic::default() })
    }
}

impl Handler<AskRingProgress> for Node {
    type Result = MessageResult<AskRingProgress>;
    fn handle(&mut self, _: AskRingProgress, _: &mut Context<Self>) -> Self::Result {
        panic!("a ring at rest needs no poll")
    }
}

/// The fake node has a record for every key except `none`.
impl Handler<LocalGet> for Node {
    type Result = Option<Record>;
    fn handle(&mut self, LocalGet { key }: LocalGet, _: &mut Context<Self>) -> Self::Result {
        let stamp = Stamp { ballot: Ballot { round: 3, node: NodeId(5) }, version: 8 };
        let datum = Datum::Live { value: key.to_vec().into(), expires_at: None };
        (*key != *b"none").then(|| Record {
            stamp,
            datum,
            dedup: DedupTable::default(),
            pages: None,
        })
    }
}

fn deps(node: &Addr<Node>) -> HttpDeps {
    HttpDeps {
        status: node.clone().recipient(),
        table: node.clone().recipient(),
        traffic: node.clone().recipient(),
        inboxes: Default::default(),
        local_get: node.clone().recipient(),
        metrics: Arc::default(),
        admission: AdmissionControl::idle(),
        peers: PeerStatuses::default(),
        ring: CurrentRing::new(Ring::new([5, 6, 7].map(NodeId), 3)),
        progress: node.clone().recipient(),
        flow: Reader::default(),
        spans: SpanLog::default(),
        waiting: Arc::new(Default::default),
        oldest_jobs: Arc::new(Default::default),
    }
}

/// A cluster of three nodes. Node 6 is down, and the address of node 7 wrongly leads to this node.
fn settings(me: SocketAddr, password: Option<&str>) -> HttpSettings {
    let gone = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let at = Address::from;
    let node = |id, http| config::Node {
        id: NodeId(id),
        client: at(me),
        peer: at(me),
        http: at(http),
        cluster: None,
        sentinel: None,
        tls: None,
    };
    let nodes = vec![node(5, me), node(6, gone), node(7, me)];
    HttpSettings {
        start_settings: Default::default(),
        is_stopping: watch::channel(false).1,
        me: NodeId(5),
        dir: std::path::PathBuf::new(),
        quorums: QuorumRules {
            ring: Ring::new([5, 6, 7].map(NodeId), 3),
            replication: Replication::Quorum,
            replicas: 3,
            read_quorum: 2,
            write_quorum: 2,
        },
        commands: InternalClient::default(),
        nodes: watch::channel(nodes).1,
        users: Users::new(password.map(Secret::from).into_iter().collect()),
        entities: EntityTypes::NONE,
        tls: None,
    }
}

/// Starts a server for a fake node in `phase`. Returns its address and its stop signal.
async fn site(phase: Phase, password: Option<&str>) -> (std::net::SocketAddr, watch::Sender<bool>) {
    site_of(phase, |address| settings(address, password)).await
}

async fn site_of(
    phase: Phase,
    settings: impl FnOnce(SocketAddr) -> HttpSettings,
) -> (SocketAddr, watch::Sender<bool>) {
    site_with(deps(&Node(phase).start()), settings).await
}

async fn site_with(
    deps: HttpDeps,
    settings: impl FnOnce(SocketAddr) -> HttpSettings,
) -> (SocketAddr, watch::Sender<bool>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = watch::channel(false);
    actix::spawn(serve(listener, deps, settings(address), stopped));
    (address, stop)
}

/// Sends a GET with these extra header lines, and returns the status code and body.
async fn fetch(address: std::net::SocketAddr, path: &str, headers: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.0\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

#[actix::test]
async fn ready_distinguishes_starting_from_serving() {
    let (starting, _stop) = site(Phase::Starting, None).await;
    assert_eq!(fetch(starting, "/health", "").await, (200, "ok\n".into()));
    let (code, why) = fetch(starting, "/ready", "").await;
    assert!(code == 503 && why.starts_with("starting: "), "{code} {why}");
    let (learning, _stop) = site(Phase::Learning, None).await;
    assert_eq!(fetch(learning, "/ready", "").await, (200, "ready\n".into()));
}

#[actix::test]
async fn status_round_trips() {
    let (address, _stop) = site(Phase::Serving, None).await;
    let (code, body) = fetch(address, "/status", "").await;
    assert_eq!(code, 200);
    let page: StatusPage = serde_json::from_str(&body).unwrap();
    assert_eq!((page.id, page.phase.as_str(), page.live), (5, "serving", 3));
    assert_eq!(page.store, "ffffffffffffffff");
    let [row] = page.nodes.as_slice() else { panic!("{page:?}") };
    assert_eq!((row.id, row.standing.as_str(), row.share), (7, "suspected", 0.25));
    assert_eq!((page.queued, page.load), (4, load::Load::default()));
}

#[actix::test]
async fn a_status_of_an_older_release_is_refused_with_its_version() {
    let mut page = serde_json::to_value(StatusPage::default()).unwrap();
    page["version"] = "0.6.0".into();
    page.as_object_mut().unwrap().remove("caught_up_with_quorum").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut node = crate::fake_server::cluster_of(&[([127, 0, 0, 1], 1).into()]).nodes[0];
    node.http = listener.local_addr().unwrap().into();
    let site = axum::Router::new().fallback(async move || page.to_string());
    tokio::spawn(async { axum::serve(listener, site).await });
    let error = client::status(&node, &[]).await.unwrap_err().to_string();
    assert!(error.starts_with("it runs release 0.6.0; use the program"), "{error}");
}

async fn head_and_body(address: SocketAddr, path: &str) -> (String, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.to_ascii_lowercase(), body.to_owned())
}

#[actix::test]
async fn page_and_its_assets_are_served_with_security_headers() {
    let (address, _stop) = site(Phase::Serving, None).await;
    let mut open = vec!["/".to_owned()];
    let mut seen = Vec::new();
    while let Some(path) = open.pop() {
        let (head, body) = head_and_body(address, &path).await;
        assert!(head.starts_with("http/1.0 200"), "{path}: {head}");
        for header in [
            "content-security-policy: default-src 'none'; script-src 'self'; style-src 'self'",
            "x-content-type-options: nosniff",
            "cross-origin-resource-policy: same-origin",
        ] {
            assert!(head.contains(header), "{path}: {header} is not in\n{head}");
        }
        assert!(!head.contains("unsafe"), "{head}");
        // The page must not build markup or styles from strings.
        for forbidden in ["innerHTML", "outerHTML", "insertAdjacentHTML", " style=", " onclick="] {
            assert!(!body.contains(forbidden), "{path} has {forbidden}");
        }
        let named = body.split('"').filter(|word| word.starts_with("/site/")).map(str::to_owned);
        let imported = body.split('"').filter_map(|word| word.strip_prefix("./"));
        // Only the type checker reads declarations.
        let imported = imported.filter(|name| !name.ends_with(".d.ts"));
        let imported = imported.map(|name| format!("/site/{name}"));
        seen.push(path);
        for next in named.chain(imported) {
            if !seen.contains(&next) && !open.contains(&next) {
                open.push(next);
            }
        }
    }
    assert_eq!(seen.len(), site::FILES.len(), "{seen:?}");
}

#[actix::test]
async fn foreign_host_headers_see_no_keys() {
    let (address, _stop) = site(Phase::Serving, None).await;
    for path in [
        "/",
        "/flow",
        "/view/key/61",
        "/view/stored/61",
        "/view/ring",
        "/view/keys",
        "/view/value?key=61",
        "/view/entity?key=61",
        "/view/runs?workflow=61",
        "/view/run?key=61",
        "/view/history",
    ] {
        assert_eq!(fetch(address, path, "Host: evil.example\r\n").await.0, 421, "{path}");
    }
    assert_eq!(fetch(address, "/view/stored/61", "Host: localhost:1\r\n").await.0, 200);
    let (named, _stop) = site(Phase::Serving, Some("x")).await;
    let proof = "Host: node.example\r\nAuthorization: Bearer x\r\n";
    assert_eq!(fetch(named, "/view/stored/61", proof).await.0, 200);
}

#[actix::test]
async fn a_key_is_shown_as_its_nodes_store_it() {
    let (address, _stop) = site(Phase::Serving, None).await;
    let (code, body) = fetch(address, "/view/key/3c696d673e", "").await;
    assert_eq!(code, 200);
    let found: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(found["agree"], serde_json::Value::Null, "one replica is down");
    let replicas = found["replicas"].as_array().unwrap();
    assert_eq!(replicas.len(), 3);
    for replica in replicas {
        if replica["node"] == 6 {
            assert!(replica["error"].as_str().unwrap().contains("refused"), "{replica}");
        } else {
            assert_eq!(replica["stored"]["value"], "3c696d673e");
            assert_eq!(replica["stored"]["version"], 8);
        }
    }
    assert_eq!(fetch(address, "/view/stored/6e6f6e65", "").await, (200, "null".to_owned()));
    let (_, body) = fetch(address, "/view/key/61?db=3", "").await;
    assert!(
        body.contains("\"hex\":\"61\"") && body.contains("\"value\":\"ff0064623a0361\""),
        "{body}"
    );
    for wrong in
        ["/view/key/61?db=16", "/view/key/", "/view/key/abc", "/view/key/zz", "/view/stored/%3c"]
    {
        assert!((400..405).contains(&fetch(address, wrong, "").await.0), "{wrong}");
    }
}

/// Reads the stream until an event contains `part`, and returns that event.
async fn event(stream: &mut TcpStream, part: &str) -> serde_json::Value {
    let mut text = String::new();
    loop {
        let mut bytes = [0; 4096];
        let count = stream.read(&mut bytes).await.unwrap();
        assert_ne!(count, 0, "the stream ended after\n{text}");
        text.push_str(std::str::from_utf8(&bytes[..count]).unwrap());
        let complete = &text[..text.rfind("\n\n").unwrap_or(0)];
        let mut events = complete.lines().filter_map(|line| line.strip_prefix("data: "));
        if let Some(event) = events.find(|event| event.contains(part)) {
            return serde_json::from_str(event).unwrap();
        }
    }
}

async fn watch_ring(address: SocketAddr) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"GET /view/ring HTTP/1.0\r\n\r\n").await.unwrap();
    stream
}

#[actix::test]
async fn the_ring_is_shown_as_this_node_sees_it() {
    let (address, _stop) = site(Phase::Serving, None).await;
    let mut stream = watch_ring(address).await;
    let seen = event(&mut stream, "answers at the http address").await;
    assert_eq!(seen["me"], 5);
    let nodes = seen["nodes"].as_array().unwrap();
    let state = |id| nodes.iter().find(|node| node["id"] == id).unwrap()["state"].clone();
    assert_eq!(
        (state(5), state(6), state(7)),
        ("serving".into(), "down".into(), "no answer".into())
    );
}

#[actix::test]
async fn streams_are_limited_and_end_with_the_node() {
    let (address, stop) = site(Phase::Serving, None).await;
    let mut streams = Vec::new();
    for _ in 0..view::STREAMS_MAX {
        let mut stream = watch_ring(address).await;
        event(&mut stream, "serving").await;
        streams.push(stream);
    }
    let (head, _) = head_and_body(address, "/view/ring").await;
    assert!(head.starts_with("http/1.0 503") && head.contains("retry-after"), "{head}");
    let (_, text) = head_and_body(address, "/metrics").await;
    assert!(text.contains(&format!("dynamo_http_streams {}\n", view::STREAMS_MAX)), "{text}");
    stop.send_replace(true);
    for mut stream in streams {
        stream.read_to_end(&mut Vec::new()).await.unwrap();
    }
}

#[actix::test]
async fn unknown_paths_and_writes_are_rejected() {
    let (address, _stop) = site(Phase::Serving, None).await;
    assert_eq!(fetch(address, "/keys", "").await.0, 404);
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"POST /status HTTP/1.0\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.0 405"), "{answer}");
}

#[actix::test]
async fn all_routes_except_health_need_the_password() {
    let (address, _stop) = site(Phase::Serving, Some("open:sesame")).await;
    let code = async |path: &str, headers: &str| fetch(address, path, headers).await.0;
    let basic = |pair: &str| format!("Authorization: Basic {}\r\n", STANDARD.encode(pair));
    assert_eq!(code("/health", "").await, 200);
    for path in ["/ready", "/status", "/metrics", "/", "/site/page.js", "/view/stored/61"] {
        assert_eq!(code(path, "").await, 401);
        assert_eq!(code(path, &basic("any:open:sesame")).await, 200);
        assert_eq!(code(path, "authorization: bearer open:sesame\r\n").await, 200);
        for wrong in ["any:open:sesam", "any:open:sesame ", "open:sesame", "any:", "any"] {
            assert_eq!(code(path, &basic(wrong)).await, 401, "{wrong}");
        }
        assert_eq!(code(path, "Authorization: Basic ???\r\n").await, 401);
        assert_eq!(code(path, "Authorization: open:sesame\r\n").await, 401);
    }
}

#[actix::test]
async fn permissions_decide_what_a_user_sees() {
    let users = Users::new(vec!["ring".into()]);
    for (name, rules) in [
        ("reader", "on >pw %R~* +@read +info"),
        ("watcher", "on >pw +info"),
        ("app", "on >pw ~app:* +@all -info"),
        ("off", "off >pw ~* +@all"),
    ] {
        let rules: Vec<_> = rules.split(' ').map(Into::into).collect();
        users.set(name.as_bytes(), &rules).unwrap();
    }
    let all = users.clone();
    let with_users = |address| HttpSettings { users: all, ..settings(address, Some("ring")) };
    let (address, _stop) = site_of(Phase::Serving, with_users).await;
    let code = async |path: &str, pair: &str| {
        let header = format!("Authorization: Basic {}\r\n", STANDARD.encode(pair));
        fetch(address, path, if pair.is_empty() { "" } else { &header }).await.0
    };
    for (pair, ready, metrics, stored) in [
        ("reader:pw", 200, 200, 200),
        ("watcher:pw", 200, 200, 403),
        ("app:pw", 200, 403, 403),
        ("off:pw", 401, 401, 401),
        ("reader:wrong", 401, 401, 401),
        ("anybody:ring", 200, 200, 200),
        ("", 401, 401, 401),
    ] {
        assert_eq!(code("/ready", pair).await, ready, "{pair}");
        assert_eq!(code("/", pair).await, ready, "{pair}");
        assert_eq!(code("/metrics", pair).await, metrics, "{pair}");
        assert_eq!(code("/view/history/own", pair).await, metrics, "{pair}");
        assert_eq!(code("/view/stored/61", pair).await, stored, "{pair}");
        for path in ["/flow", "/flow/spans", "/view/entities", "/view/key/61", "/view/requests"] {
            assert_eq!(code(path, pair).await, stored, "{path} {pair}");
        }
    }
    // Requests without credentials act as the default user, if that user has no password.
    users.set(b"default", &["nopass".into(), "resetkeys".into()]).unwrap();
    assert_eq!((code("/metrics", "").await, code("/flow", "").await), (200, 401));
    for (pair, login) in [("", 401), ("reader:wrong", 401), ("reader:pw", 303)] {
        assert_eq!(code("/login", pair).await, login, "{pair}");
    }
}

#[actix::test]
async fn idle_connection_does_not_delay_shutdown() {
    let node = Node(Phase::Serving).start();
    let deps = deps(&node);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = watch::channel(false);
    let site = actix::spawn(serve(listener, deps, settings(address, None), stopped));
    let _idle = TcpStream::connect(address).await.unwrap();
    assert_eq!(fetch(address, "/health", "").await.0, 200);
    stop.send_replace(true);
    site.await.unwrap().unwrap();
}

#[actix::test]
async fn idle_connections_do_not_block_new_ones() {
    let (address, _stop) = site(Phase::Serving, None).await;
    let mut inside = Vec::new();
    for _ in 0..2 * CONNECTIONS_MAX {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        // Read the first response byte, so that the connection is known to hold a slot.
        stream.read_u8().await.unwrap();
        inside.push(stream);
    }
    assert_eq!(fetch(address, "/metrics", "").await.0, 200);
    // The oldest connections were evicted.
    for mut closed in inside.drain(..CONNECTIONS_MAX) {
        closed.read_to_end(&mut Vec::new()).await.unwrap();
    }
    let mut latest = inside.pop().unwrap();
    latest.write_all(b"GET /health HTTP/1.0\r\n\r\n").await.unwrap();
    let mut answers = String::new();
    latest.read_to_string(&mut answers).await.unwrap();
    assert_eq!(answers.matches("ok\n").count(), 2, "{answers}");
}

#[actix::test]
async fn an_overloaded_node_says_so_and_stays_ready() {
    let deps = deps(&Node(Phase::Serving).start());
    let admission = deps.admission.clone();
    let _permits = [(); 3].map(|()| admission.occupy(usize::MAX));
    let waiter = admission.clone();
    let demand = Demand { keys: 1, is_write: false };
    actix::spawn(async move { drop(waiter.acquire(demand, Default::default()).await) });
    let (address, _stop) = site_with(deps, |address| settings(address, None)).await;
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"GET /view/ring HTTP/1.0\r\n\r\n").await.unwrap();
    let view =
        event(&mut stream, "node 5 is overloaded; insufficient capacity at node 5: 1 command ");
    let view = timeout(Duration::from_secs(60), view).await.unwrap();
    assert_eq!(view["verdict"]["overloaded_nodes"], serde_json::json!([5]));

    let page: StatusPage = serde_json::from_str(&fetch(address, "/status", "").await.1).unwrap();
    assert!(
        page.warnings().any(|it| it.starts_with("overloaded: insufficient capacity: ")),
        "{page:?}"
    );
    assert_eq!((page.state(), page.admission.waiting), ("serving", 1));
    assert_eq!(fetch(address, "/ready", "").await, (200, "ready\n".into()));
    let survivor = StatusPage { caught_up_with_quorum: true, ..page.clone() };
    assert!(survivor.unfit_for_clients().is_none() && survivor.out_of_sync().is_some());
    assert!(StatusPage { phase: "learning".into(), ..survivor }.unfit_for_clients().is_some());
    assert_eq!(StatusPage { caught_up: true, ..page }.out_of_sync(), None);
    let (_, metrics) = fetch(address, "/metrics", "").await;
    for sample in [
        "dynamo_overloaded{cause=\"capacity\"} 1\n",
        "dynamo_overloaded{cause=\"expiry\"} 0\n",
        "dynamo_admission_waiting 1\n",
    ] {
        assert!(metrics.contains(sample), "{sample} is not in {metrics}");
    }
}
