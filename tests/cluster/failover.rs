//! Client failover on real nodes. `tests/external/failover/run` tests it with real clients.

use crate::{nodes::LocalNodes, one_node::until, support::WAIT_TIMEOUT};
use socket2::{Domain, Socket, Type};
use std::{
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant},
};

const IDS: [&str; 3] = ["1", "2", "3"];
const ASK: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster";

pub(crate) struct RespClient(BufReader<TcpStream>);

impl RespClient {
    /// Connects from the address 127.0.0.`host`.
    pub(crate) fn connect(host: u8, port: u16) -> Option<RespClient> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, host], 0)).into()).unwrap();
        socket.connect(&SocketAddr::from(([127, 0, 0, 1], port)).into()).ok()?;
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        Some(RespClient(BufReader::new(socket.into())))
    }

    pub(crate) fn ask(&mut self, command: &str) -> Vec<String> {
        let _ = self.0.get_mut().write_all(format!("{command}\r\n").as_bytes());
        self.reply()
    }

    /// Returns the leaves of the next reply. They are empty if the connection is closed.
    pub(crate) fn reply(&mut self) -> Vec<String> {
        let mut line = String::new();
        let _ = self.0.read_line(&mut line);
        let Some((kind, rest)) = line.trim_end().split_at_checked(1) else { return Vec::new() };
        match (kind, rest.parse::<usize>()) {
            ("*" | ">", Ok(count)) => (0..count).flat_map(|_| self.reply()).collect(),
            ("%", Ok(count)) => (0..2 * count).flat_map(|_| self.reply()).collect(),
            ("$", Ok(length)) => {
                let mut text = String::new();
                while text.len() < length + 2 && self.0.read_line(&mut text).unwrap() > 0 {}
                vec![text[..length].to_owned()]
            }
            _ => vec![rest.to_owned()],
        }
    }
}

fn ask(port: u16, command: &str) -> Vec<String> {
    RespClient::connect(1, port).map(|mut client| client.ask(command)).unwrap_or_default()
}

fn await_master(port: u16) {
    until("the node to name itself", || ask(port, ASK) == ["127.0.0.1", &port.to_string()]);
}

#[test]
fn cut_off_node_disconnects_only_the_clients_that_can_fail_over() {
    let mut nodes = LocalNodes::new(&IDS, "quorum");
    IDS.into_iter().for_each(|id| nodes.start(id));
    let ports = IDS.map(|id| nodes.client_port(id));
    ports.into_iter().for_each(await_master);
    let sentinels = || ask(ports[0], "SENTINEL SENTINELS mymaster");
    let listed = ports.map(|port| sentinels().contains(&port.to_string()));
    assert_eq!(listed, [false, true, true]);

    nodes.kill("2");
    until("the peer to be down", || sentinels().contains(&"s_down,sentinel".to_owned()));
    await_master(ports[0]);

    let [mut same_host, mut asked_role, mut other] =
        [1, 2, 2].map(|host| RespClient::connect(host, ports[0]).unwrap());
    assert_eq!(asked_role.ask("ROLE"), ["master", "0"]);
    nodes.kill("3");
    until("a Sentinel client's host to be disconnected", || same_host.ask("PING").is_empty());
    until("a client that sent ROLE to be disconnected", || asked_role.ask("PING").is_empty());
    assert_eq!(other.ask("PING"), ["PONG"]);
    assert!(other.ask(ASK)[0].starts_with("NOQUORUM"));

    nodes.start("2");
    await_master(ports[0]);
}

/// Returns the sorted keys that `KEYS` lists at these ports, if `SCAN` and `DBSIZE` agree.
fn listed_keys(ports: &[u16]) -> Option<Vec<String>> {
    let (mut keys, mut scanned, mut count) = (Vec::new(), Vec::new(), 0);
    for port in ports {
        keys.extend(ask(*port, "KEYS *"));
        count += ask(*port, "DBSIZE").first()?.parse::<usize>().ok()?;
        let mut cursor = "0".to_owned();
        loop {
            let reply = ask(*port, &format!("SCAN {cursor}"));
            let (next, page) = reply.split_first()?;
            scanned.extend_from_slice(page);
            cursor = next.parse::<u64>().ok()?.to_string();
            if cursor == "0" {
                break;
            }
        }
    }
    keys.sort();
    scanned.sort();
    (keys == scanned && keys.len() == count).then_some(keys)
}

#[test]
fn cluster_port_divides_slots_and_listings_among_the_live_nodes() {
    let mut nodes = LocalNodes::new(&IDS, "quorum");
    let ports = IDS.map(|id| nodes.add_cluster_port(id));
    IDS.into_iter().for_each(|id| nodes.start(id));
    let named = || {
        let slots = ask(ports[0], "CLUSTER SLOTS");
        ports.map(|port| slots.chunks(5).any(|run| run.get(3) == Some(&port.to_string())))
    };
    until("three primaries", || named() == [true; 3]);
    let client_port = nodes.client_port("1");
    assert!(ask(client_port, "CLUSTER SLOTS")[0].contains("cluster support disabled"));
    assert!(ask(client_port, "INFO")[0].contains("cluster_enabled:0"));
    assert!(ask(ports[0], "INFO")[0].contains("cluster_enabled:1"));

    let keys: Vec<_> = (100..200).map(|number| number.to_string()).collect();
    let mset = format!("MSET {} x", keys.join(" x "));
    until("a write to all slots at one node", || ask(ports[1], &mset) == ["OK"]);
    until("each key to be listed once", || listed_keys(&ports).as_ref() == Some(&keys));
    assert_eq!(ask(client_port, "KEYS *").len(), keys.len());

    let mut client = RespClient::connect(2, ports[0]).unwrap();
    assert!(client.ask("HELLO 3").contains(&"cluster".to_owned()));
    assert_eq!(client.ask("CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type none"), ["OK"]);
    nodes.kill("3");
    let killed = Instant::now();
    until("the last report to be stale", || killed.elapsed() > Duration::from_millis(300));
    assert!(!named()[2], "the probe must notice the death before the periodic polls do");
    until("two primaries", || named() == [true, true, false]);
    let dead = format!("127.0.0.1:{}", ports[2]);
    until("a notification", || {
        let push = client.reply();
        push[0] == "SMIGRATED" && push[2..].chunks(3).any(|moved| moved[0] == dead)
    });
    until("the survivors to list each key", || listed_keys(&ports[..2]).as_ref() == Some(&keys));

    nodes.kill("2");
    until("the cut-off node to disconnect", || client.ask("PING").is_empty());
    assert!(ask(ports[0], "PING").is_empty(), "a new connection must fail too");
}
