//! Tests of the whole RESP server over real sockets, against a fake node.

mod acl;
mod blocking;
mod catalog;
mod client_control;
mod connection;
mod databases;
mod fake_node;
mod functions;
mod idle_timeout;
mod key_batches;
mod light_clients;
mod limits;
mod nested;
mod notifications;
mod observability;
mod order;
mod peers;
mod replies;
mod sentinel;
mod sort;
mod start_guards;
mod swarm;
mod tls;
mod tracking;
mod transaction_limits;
mod transactions;

use super::{ClientSettings, FailoverSettings, serve};
use fake_node::{FakeNode, FakeState};
use simpledynamo_actors::{
    common::admission::{AdmissionControl, Permit},
    messages::NodeHandle,
    settings::Limits,
};
use simpledynamo_config::{BUILT_IN, Cluster, Environment, users::Users};
use simpledynamo_protocol::{
    message::{Envelope, Message},
    ring::{NodeId, Ring},
};
use std::{cell::RefCell, net::SocketAddr, rc::Rc, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinHandle,
    time::timeout,
};

fn ring() -> Ring {
    Ring::new([5554, 5556, 5558, 5560, 5562].map(NodeId), 3)
}

/// The settings of the default five-node cluster, without a password.
fn settings() -> ClientSettings {
    let Cluster { name, nodes, .. } =
        Cluster::parse("cluster.toml".as_ref(), BUILT_IN, &Environment::default()).unwrap();
    ClientSettings {
        tls: None,
        internal: Default::default(),
        entities: simpledynamo_data::entity::EntityTypes::NONE,
        limits: Limits::default(),
        users: Users::new(Vec::new()),
        dir: std::path::PathBuf::new(),
        replicas: 3,
        me: NodeId(5554),
        write_quorum: 2,
        patient_libraries: vec!["redis-py".to_owned()],
        patient_keys: vec!["[^~]*".to_owned()],
        hello_as_redis: false,
        failover: FailoverSettings { name, own: nodes[0], nodes: watch::channel(nodes).1 },
    }
}

struct TestServer {
    address: SocketAddr,
    state: Rc<RefCell<FakeState>>,
    admission: AdmissionControl,
    stop: watch::Sender<bool>,
    task: JoinHandle<std::io::Result<()>>,
}

impl TestServer {
    async fn start(settings: ClientSettings) -> TestServer {
        TestServer::in_ring(ring(), settings).await
    }

    async fn in_ring(ring: Ring, settings: ClientSettings) -> TestServer {
        let (node, state) = FakeNode::start(ring);
        TestServer::of(node, state, settings).await
    }

    async fn of(
        node: NodeHandle,
        state: Rc<RefCell<FakeState>>,
        settings: ClientSettings,
    ) -> TestServer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = watch::channel(false);
        let admission = node.admission.clone();
        let task =
            tokio::task::spawn_local(serve(listener, Default::default(), node, settings, stopped));
        TestServer { address, state, admission, stop, task }
    }

    async fn connect(&self) -> TestClient {
        TestClient::connect(self.address).await
    }

    /// Connects a client whose commands on different keys start at once.
    async fn connect_concurrent(&self) -> TestClient {
        let mut client = self.connect().await;
        client.expect("DYNAMO PIPELINE CONCURRENT", "+OK\r\n").await;
        client
    }

    /// Fills the admission window and its reserve, until the result is dropped.
    fn shut_admission(&self) -> ([Permit; 2], Permit) {
        (self.fill_window(), self.admission.occupy_reserve())
    }

    fn fill_window(&self) -> [Permit; 2] {
        [(); 2].map(|()| self.admission.occupy(usize::MAX))
    }

    async fn until_waiting_for_admission(&self) {
        until(|| self.admission.has_waiters()).await;
    }

    /// Delivers a message from a node.
    fn receive(&self, from: u32, message: impl Into<Message>) {
        let envelope = Envelope { from: NodeId(from), to: NodeId(5554), message: message.into() };
        self.state.borrow().inbound.as_ref().unwrap().send(envelope.into()).unwrap();
    }
}

struct TestClient {
    stream: TcpStream,
    unread: Vec<u8>,
}

impl TestClient {
    async fn connect(address: SocketAddr) -> TestClient {
        TestClient { stream: TcpStream::connect(address).await.unwrap(), unread: Vec::new() }
    }

    async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).await.unwrap();
    }

    async fn reply(&mut self) -> String {
        loop {
            if let Some(length) = frame_length(&self.unread) {
                let rest = self.unread.split_off(length);
                let frame = std::mem::replace(&mut self.unread, rest);
                return String::from_utf8_lossy(&frame).into_owned();
            }
            let read = timeout(Duration::from_secs(60), self.stream.read_buf(&mut self.unread));
            let count = read.await.expect("no reply arrived").unwrap();
            assert!(count > 0, "closed with {:?}", String::from_utf8_lossy(&self.unread));
        }
    }

    /// Sends an inline command and returns its reply.
    async fn ask(&mut self, line: &str) -> String {
        self.send(format!("{line}\r\n")).await;
        self.reply().await
    }

    async fn expect(&mut self, line: &str, reply: &str) {
        assert_eq!(self.ask(line).await, reply, "{line}");
    }

    async fn id(&mut self) -> String {
        self.ask("CLIENT ID").await.trim_matches([':', '\r', '\n']).to_owned()
    }

    async fn read_to_close(&mut self) -> String {
        // A reset after the last byte also counts as a close.
        let _ = self.stream.read_to_end(&mut self.unread).await;
        String::from_utf8_lossy(&self.unread).into_owned()
    }
}

/// Waits until `done` returns true. Panics after 20 seconds.
async fn until(mut done: impl FnMut() -> bool) {
    let waited = async {
        while !done() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(20), waited).await.expect("the condition did not become true");
}

fn request(args: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        bytes.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        bytes.extend_from_slice(arg);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// Returns the length of the reply at the start of `bytes`, or `None` if it is incomplete.
fn frame_length(bytes: &[u8]) -> Option<usize> {
    let end = bytes.windows(2).position(|pair| pair == b"\r\n")? + 2;
    let number = || std::str::from_utf8(&bytes[1..end - 2]).unwrap().parse::<i64>().unwrap();
    let many =
        |count: i64| (0..count).try_fold(end, |at, _| Some(at + frame_length(bytes.get(at..)?)?));
    match bytes[0] {
        b'$' | b'=' if number() >= 0 => {
            let length = end + usize::try_from(number()).unwrap() + 2;
            (bytes.len() >= length).then_some(length)
        }
        b'*' | b'~' | b'>' => many(number()),
        b'%' => many(number() * 2),
        _ => Some(end),
    }
}

/// Returns a numeric field of a `CLIENT LIST` line.
fn field(line: &str, name: &str) -> usize {
    let value = line.split_whitespace().find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    value.unwrap_or_else(|| panic!("no {name} in {line}")).parse().unwrap()
}
