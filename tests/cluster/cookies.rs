//! Cookie authentication: where the tools send a cookie, and where a node accepts it.

use crate::support::LocalNodes;
use simpledynamo_config::{Cluster, Environment, client::ring::connect_within};
use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    sync::mpsc::{Receiver, channel},
    thread,
    time::Duration,
};

const COOKIE: &str = "0123456789abcdef0123456789abcdef";

/// A RESP server that records each command before it replies as a starting node.
struct FakeNode {
    port: u16,
    commands: Receiver<String>,
}

impl FakeNode {
    fn start() -> FakeNode {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let (record, commands) = channel();
        thread::spawn(move || {
            for stream in listener.incoming().map(Result::unwrap) {
                let record = record.clone();
                thread::spawn(move || {
                    let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
                    while let Some(header) = lines.next() {
                        let count: usize = header[1..].parse().unwrap();
                        let words = lines.by_ref().take(2 * count).skip(1).step_by(2);
                        let command = Vec::from_iter(words).join(" ");
                        let reply = if command.starts_with("AUTH") { "+OK" } else { "-LOADING x" };
                        let _ = record.send(command);
                        let _ = (&stream).write_all(format!("{reply}\r\n").as_bytes());
                    }
                });
            }
        });
        FakeNode { port, commands }
    }
}

fn cookie_of(node: &LocalNodes) -> String {
    node.client("1").ok("SET k v");
    node.read("data/1/cookie").split(' ').next().unwrap().to_owned()
}

#[test]
fn a_cookie_is_not_sent_to_another_address_with_the_same_node_id() {
    let node = LocalNodes::single("");
    let cookie = cookie_of(&node);
    let impostor = FakeNode::start();
    let [own, other] = [node.client_port("1"), impostor.port].map(|it| format!("127.0.0.1:{it}"));
    fs::write(node.path("other.toml"), node.read("cluster.toml").replace(&own, &other)).unwrap();
    node.output("ring status --config other.toml");
    let commands = Vec::from_iter(impostor.commands.try_iter());
    assert!(!commands.is_empty() && !commands.concat().contains(&cookie), "{commands:?}");
}

#[tokio::test]
async fn a_login_with_a_cookie_asks_whether_the_node_is_starting() {
    let FakeNode { port, commands } = FakeNode::start();
    let data = tempfile::tempdir().unwrap();
    fs::create_dir(data.path().join("1")).unwrap();
    fs::write(data.path().join("1/cookie"), format!("{COOKIE} 127.0.0.1:{port}")).unwrap();
    let text = format!(
        "replicas = 1\n[[node]]\nid = 1\nclient = \"127.0.0.1:{port}\"\npeer = \"127.0.0.1:1\"\n\
         http = \"127.0.0.1:2\"\n"
    );
    let cluster = Cluster::parse("cluster.toml".as_ref(), &text, &Environment::default());
    let cluster = cluster.unwrap().with_cookies(data.path());
    connect_within(&cluster, &cluster.nodes[0], Duration::from_secs(60)).await.unwrap();
    let commands = Vec::from_iter(commands.try_iter());
    assert_eq!(commands, [format!("AUTH (ring) {COOKIE}"), "PING".to_owned()]);
}

#[test]
fn the_http_port_accepts_no_cookie() {
    use base64::{Engine, engine::general_purpose::STANDARD};
    use std::{io::read_to_string, net::TcpStream};
    let node = LocalNodes::single("");
    let credentials = STANDARD.encode(format!("(ring):{}", cookie_of(&node)));
    let file = node.read("cluster.toml");
    let cluster = Cluster::parse("cluster.toml".as_ref(), &file, &Environment::default()).unwrap();
    crate::support::until("the node serves the page", || {
        let mut stream = TcpStream::connect(cluster.nodes[0].http.to_string()).unwrap();
        let request = format!(
            "GET /view/user HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             Authorization: Basic {credentials}\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).unwrap();
        let response = read_to_string(stream).unwrap();
        assert!(!response.contains("(ring)"), "{response}");
        response.contains("\"default\"")
    });
}

#[test]
fn a_node_accepts_its_cookie_only_from_its_own_host() {
    use simpledynamo_config::{
        Address,
        cookie::renew,
        users::{SocketEnds, Users},
    };
    let dir = tempfile::tempdir().unwrap();
    let users = Users::new(Vec::new());
    renew(dir.path(), Address::read("10.0.0.1:1").unwrap(), &users, [7; 16]).unwrap();
    let file = fs::read_to_string(dir.path().join("cookie")).unwrap();
    let cookie = file.split(' ').next().unwrap();
    for (local, peer, is_accepted) in [
        ("10.0.0.1:1", "10.0.0.1:2", true),
        ("10.0.0.1:1", "[::ffff:10.0.0.1]:2", true),
        ("127.0.0.2:1", "127.0.0.1:2", true),
        ("[::1]:1", "[::1]:2", true),
        ("10.0.0.1:1", "10.0.0.2:2", false),
        ("127.0.0.1:1", "10.0.0.2:2", false),
    ] {
        let ends = SocketEnds { local: local.parse().unwrap(), peer: peer.parse().unwrap() };
        let user = users.log_in_over(ends, b"(ring)", cookie.as_bytes());
        assert_eq!(user.is_some(), is_accepted, "{ends:?}");
    }
}
