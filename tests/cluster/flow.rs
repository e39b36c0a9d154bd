//! Tests of request tracing on five real processes.
//!
//! With everything recorded, every trace must be complete, even under kills and pauses: each
//! receive has its send, each record its cause, and each reply leads back to its command. Only
//! records that a killed node had not written yet may be missing.

use crate::support::{LONG_DEADLINE, WAIT_TIMEOUT, free_ports};
use simpledynamo::{
    config::{Cluster, Environment},
    flow::{FlowLine, RequestTrace, TraceIndex, diagram, diagram::Row, gather, text},
    processes::host_is_busy,
};
use simpledynamo_actors::flow::{Event, RecordId, request_id};
use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};
use tempfile::TempDir;

const IDS: [u32; 5] = [5554, 5556, 5558, 5560, 5562];
const REQUESTS: u64 = 1_000;
const CLIENTS: u64 = 6;
const KEYS: u64 = 12;
/// Settings that keep a busy host from causing retries or hedges.
const NO_RETRIES: &str = "request_timeout = \"30s\"\nhedge_after = \"30s\"\n";
/// A client abandons a node after this long without a reply.
const SILENCE: Duration = Duration::from_secs(5);

fn wait(what: &str, mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + WAIT_TIMEOUT;
    while !holds() {
        assert!(Instant::now() < end, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Five nodes under `dynamo up`.
struct FiveNodes {
    dir: TempDir,
    clients: Vec<SocketAddr>,
    up: Child,
}

/// Writes the cluster.toml of five nodes, with `settings`, to a new directory. Returns the
/// directory and the nodes' client addresses.
fn configure(settings: &str) -> (TempDir, Vec<SocketAddr>) {
    let ports = free_ports(15).into_iter();
    let addresses: Vec<_> = ports.map(|port| SocketAddr::from(([127, 0, 0, 1], port))).collect();
    let mut file = format!("{LONG_DEADLINE}{settings}");
    for (id, [client, peer, http]) in IDS.iter().zip(addresses.as_chunks().0) {
        file.push_str(&format!(
            "[[node]]\nid = {id}\nclient = \"{client}\"\npeer = \"{peer}\"\nhttp = \"{http}\"\n"
        ));
    }
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("cluster.toml"), file).unwrap();
    (dir, addresses.as_chunks().0.iter().map(|[client, _, _]| *client).collect())
}

impl FiveNodes {
    /// Starts the nodes with these extra lines in cluster.toml.
    fn start(settings: &str) -> FiveNodes {
        let (dir, clients) = configure(settings);
        let mut up = command(dir.path(), &["up"]).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(up.stdout.take().unwrap()).lines();
        let mut lines = lines.map_while(Result::ok);
        assert!(lines.any(|line| line.starts_with("redis-cli")), "the cluster did not start");
        FiveNodes { dir, clients, up }
    }

    fn run(&self, arguments: &[&str]) {
        let output = command(self.dir.path(), arguments).output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    }

    /// Shuts every node down cleanly, so that all its trace records are written.
    fn stop(&self) {
        for id in IDS {
            let file = self.dir.path().join(format!("data/{id}/pid"));
            let pid = fs::read_to_string(file).unwrap().trim().parse().unwrap();
            let node = nix::unistd::Pid::from_raw(pid);
            nix::sys::signal::kill(node, nix::sys::signal::Signal::SIGTERM).unwrap();
            wait("a node has ended", || nix::sys::signal::kill(node, None).is_err());
        }
    }

    fn cluster(&self) -> Cluster {
        let file = self.dir.path().join("cluster.toml");
        Cluster::load(&file, &Environment::default()).unwrap()
    }

    /// Fetches the trace records in the nodes' memory. Returns `None` if a node times out.
    fn in_memory(&self) -> Option<TraceIndex> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (mut index, wanted) = (TraceIndex::default(), gather::RecordFilter::default());
        let silent =
            runtime.block_on(gather::fetch_from_nodes(&self.cluster(), &wanted, &mut index));
        silent.is_empty().then_some(index)
    }

    fn index(&self) -> TraceIndex {
        let (path, cluster) = (self.dir.path(), self.cluster());
        let mut index = TraceIndex::default();
        let wanted = gather::RecordFilter::default();
        gather::read_files(&cluster, &path.join("data"), &wanted, false, &mut index).unwrap();
        index
    }
}

impl Drop for FiveNodes {
    fn drop(&mut self) {
        for id in IDS {
            // Nodes restarted with `start` would outlive `up`.
            let _ = command(self.dir.path(), &["kill", &id.to_string()]).output();
        }
        let _ = self.up.kill();
        let _ = self.up.wait();
    }
}

fn command(nodes: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_dynamo"));
    for variable in ["DYNAMO_SECRET", "DYNAMO_PASSWORD", "RUST_LOG"] {
        command.env_remove(variable);
    }
    command.current_dir(nodes).args(arguments).stderr(Stdio::null());
    command
}

/// Sends a command. Returns a bulk reply's contents, or else the reply's first line.
fn ask(stream: &mut BufReader<TcpStream>, args: &[&str]) -> std::io::Result<String> {
    let mut request = format!("*{}\r\n", args.len());
    for arg in args {
        request.push_str(&format!("${}\r\n{arg}\r\n", arg.len()));
    }
    stream.get_mut().write_all(request.as_bytes())?;
    let mut line = String::new();
    if stream.read_line(&mut line)? == 0 {
        return Err(std::io::ErrorKind::UnexpectedEof.into());
    }
    if let Some(length) = line.strip_prefix('$').and_then(|rest| rest.trim().parse::<usize>().ok())
    {
        let mut value = vec![0; length + 2];
        stream.read_exact(&mut value)?;
        return Ok(String::from_utf8_lossy(&value[..length]).into_owned());
    }
    Ok(line)
}

/// Sends random commands to random nodes until `stop` is set.
fn work(me: u64, clients: &[SocketAddr], stop: &AtomicBool, done: &AtomicU64) {
    let mut rng = 0x9e37_79b9_7f4a_7c15 ^ me;
    let mut below = move |end: u64| {
        rng ^= rng << 13;
        rng ^= rng >> 7;
        rng ^= rng << 17;
        rng % end
    };
    let mut connection: Option<BufReader<TcpStream>> = None;
    while !stop.load(Ordering::SeqCst) {
        if connection.is_none() || below(10) == 0 {
            let node = clients[below(clients.len() as u64) as usize];
            connection = TcpStream::connect(node).ok().map(BufReader::new);
            if let Some(stream) = &connection {
                stream.get_ref().set_read_timeout(Some(SILENCE)).unwrap();
            }
        }
        let Some(stream) = &mut connection else { continue };
        let key = format!("key {}", below(KEYS));
        let args: &[&str] = match below(5) {
            0 | 1 => &["GET", &key],
            2 => &["SET", &key, "7"],
            3 => &["INCR", &key],
            _ => &["DEL", &key],
        };
        match ask(stream, args) {
            Ok(_) => {
                done.fetch_add(1, Ordering::SeqCst);
            }
            Err(_) => connection = None,
        }
    }
}

/// Whether a reply's chain of causes leads back to its command, or to a trace record that a killed
/// node had not written yet.
fn leads_to_its_command(index: &TraceIndex, trace: &RequestTrace, reply: RecordId) -> bool {
    let mut next = vec![reply];
    let mut seen = BTreeSet::new();
    while let Some(id) = next.pop() {
        if !seen.insert(id) {
            continue;
        }
        let Some(line) = index.get(id) else {
            if index.died_before(id) {
                return true;
            }
            continue;
        };
        if line.event == Event::Command && line.request == Some(trace.request) {
            return true;
        }
        // The cause of a consensus round may be the completion of another request. The search
        // therefore also continues from this request's own messages.
        let joins = |own: &&FlowLine| own.event == Event::Join && own.cause == Some(id);
        let leads = line.request == Some(trace.request);
        if line.event == Event::Round && (leads || trace.lines.iter().any(|own| joins(&own))) {
            let is_request = |own: &&FlowLine| own.event == Event::Send && own.kind == "Request";
            next.extend(trace.lines.iter().filter(is_request).map(FlowLine::id));
        }
        next.extend(line.cause);
        next.extend(line.message);
    }
    false
}

/// Lists the defects of a trace. Messages to and from `disturbed` nodes may be lost.
fn faults(index: &TraceIndex, trace: &RequestTrace, disturbed: &[u32]) -> Vec<String> {
    let mut faults = trace.missing.clone();
    let reply = trace.lines.iter().find(|line| line.event == Event::Reply);
    match reply {
        Some(reply) if !leads_to_its_command(index, trace, reply.id()) => {
            faults.push("the answer does not lead back to the command".to_owned());
        }
        Some(_) => {}
        None => {
            let (router, incarnation) = (trace.request.router, trace.request.incarnation);
            let next = RecordId { node: router, incarnation, seq: u64::MAX };
            if !index.died_before(next) {
                faults.push("no answer, and its router did not die".to_owned());
            }
        }
    }
    let drawn = diagram(trace);
    for row in &drawn.rows {
        let Row::Arrow(arrow) = row else { continue };
        let ends = [arrow.from, arrow.to].map(|column| drawn.columns[column].node);
        if arrow.travel.is_none() && !ends.iter().any(|node| disturbed.contains(node)) {
            faults.push(format!("lost between {ends:?}: {}", arrow.label));
        }
    }
    faults
}

#[test]
fn every_diagram_of_a_thousand_requests_is_complete_under_kills_and_pauses() {
    let nodes = FiveNodes::start("[logging]\nflow = \"all\"\n");
    let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let workers: Vec<_> = (0..CLIENTS)
        .map(|me| {
            let (clients, stop, done) = (nodes.clients.clone(), stop.clone(), done.clone());
            thread::spawn(move || work(me, &clients, &stop, &done))
        })
        .collect();
    let goal = |requests: u64| {
        let from = done.load(Ordering::SeqCst);
        wait("the clients make progress", || done.load(Ordering::SeqCst) >= from + requests);
    };
    goal(100);
    for (killed, paused) in [("5558", "5560"), ("5562", "5554")] {
        nodes.run(&["kill", killed]);
        goal(80);
        nodes.run(&["start", killed]);
        goal(80);
        nodes.run(&["pause", paused]);
        goal(60);
        nodes.run(&["resume", paused]);
        goal(80);
    }
    wait("a thousand requests are done", || done.load(Ordering::SeqCst) >= REQUESTS);
    stop.store(true, Ordering::SeqCst);
    workers.into_iter().for_each(|worker| worker.join().unwrap());
    nodes.stop();

    let index = nodes.index();
    assert_eq!(index.skipped(), 0);
    let requests = index.summaries();
    let commands = index.lines().filter(|line| line.event == Event::Command).count();
    assert!(commands as u64 >= REQUESTS, "{commands} requests");
    let disturbed = [5558, 5560, 5562, 5554];
    for summary in &requests {
        let trace = index.trace(summary.request).unwrap();
        let faults = faults(&index, &trace, &disturbed);
        let drawn = text::draw(&diagram(&trace));
        assert!(faults.is_empty(), "{faults:#?}\n{drawn}");
        assert!(
            drawn.lines().all(|line| line.chars().count() <= text::WIDTH || !line.contains('│'))
        );
    }
    control(&index);
}

/// By default a node traces the receipt of a message only if no other trace record implies it.
/// Diagrams built from the nodes' memory must still be complete.
#[test]
fn inferred_receives_complete_the_diagrams() {
    let nodes = FiveNodes::start(NO_RETRIES);
    let was_busy = host_is_busy();
    let mut connections: Vec<_> = nodes
        .clients
        .iter()
        .map(|node| BufReader::new(TcpStream::connect(node).unwrap()))
        .collect();
    // Collect the request ids to select traces by, because on a busy host the nodes also make
    // repair requests for these keys.
    let mut requests = Vec::new();
    for turn in 0..40 {
        for (at, connection) in connections.iter_mut().enumerate() {
            let key = format!("key {}", (turn + at) % 7);
            let args: &[&str] = if turn % 2 == 0 { &["SET", &key, "7"] } else { &["GET", &key] };
            ask(connection, args).unwrap();
            requests.push(request_id(&ask(connection, &["DYNAMO", "LAST"]).unwrap()).unwrap());
        }
    }
    let mut traces = Vec::new();
    wait("every sent message is received", || {
        let Some(index) = nodes.in_memory() else { return false };
        traces = requests.iter().filter_map(|request| index.trace(*request)).collect();
        let gap = traces.iter().find(|trace| !gaps(trace).is_empty());
        if let Some(trace) = gap {
            eprintln!("{:#?}\n{}", gaps(trace), text::draw(&diagram(trace)));
        }
        traces.len() == 200 && gap.is_none()
    });
    let (mut recorded, mut inferred) = (0, 0);
    for trace in traces {
        let receipts = trace.lines.iter().filter(|line| line.event == Event::Receive);
        let (guessed, taken): (Vec<_>, Vec<_>) = receipts.partition(|line| line.inferred);
        (recorded, inferred) = (recorded + taken.len(), inferred + guessed.len());
    }
    // Most receives should be inferred. The bound is relaxed on a busy host, where replicas reply
    // late: no later trace record implies the receipt of a late reply, so it is recorded.
    let least = if was_busy || host_is_busy() { requests.len() } else { recorded };
    assert!(inferred > least, "{recorded} receives were recorded, {inferred} inferred");
}

/// Runs one `SET` with `RUST_LOG=flow=debug`. Returns the lines that `up` logs, without prefixes.
fn logged_messages_of_a_write(settings: &str) -> Vec<String> {
    let (dir, clients) = configure(settings);
    let mut up = command(dir.path(), &["up"]);
    let mut up = up.env("RUST_LOG", "flow=debug").stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(up.stdout.take().unwrap()).lines().map_while(Result::ok);
    let nodes = FiveNodes { dir, clients, up };
    assert!(lines.any(|line| line.starts_with("redis-cli")), "the cluster did not start");
    let mut client = BufReader::new(TcpStream::connect(nodes.clients[0]).unwrap());
    assert_eq!(ask(&mut client, &["SET", "greeting", "hello"]).unwrap(), "+OK\r\n");
    let up = nix::unistd::Pid::from_raw(nodes.up.id().try_into().unwrap());
    let mut logged = Vec::new();
    for line in lines {
        let Some((_, message)) = line.split_once(" flow: ") else { continue };
        if message.contains("client Reply \"greeting\"") {
            // The nodes write their last lines as they stop.
            nix::sys::signal::kill(up, nix::sys::signal::Signal::SIGTERM).unwrap();
        }
        logged.push(message.to_owned());
    }
    let command = logged.iter().find(|line| line.ends_with("SET \"greeting\"")).unwrap();
    let request = format!("{} ", command.split(' ').next().unwrap());
    logged.iter().filter_map(|line| line.strip_prefix(&request).map(str::to_owned)).collect()
}

#[test]
fn log_shows_the_messages_of_a_request_by_its_id() {
    let both = [
        "client → 5554/router SET \"greeting\"",
        "5554/router → 5558/coordinator Request \"greeting\" (SET)",
        "/coordinator → 5554/router Answer (done)",
        "5554/router → client Reply \"greeting\"",
    ];
    let of_quorums =
        ["5558/coordinator → 5558/replica Accept ", "/replica → 5558/coordinator Accepted "];
    let of_chains =
        ["5558/replica → 5560/replica Forward ", "5560/replica → 5562/replica Forward "];
    for (settings, own) in
        [("[logging]\nflow = \"off\"\n", of_quorums), ("replication = \"chain\"\n", of_chains)]
    {
        let trace = logged_messages_of_a_write(&format!("{NO_RETRIES}{settings}"));
        let count = |part: &str| trace.iter().filter(|line| line.contains(part)).count();
        assert!(both.iter().all(|part| count(part) == 1), "{trace:#?}");
        assert!(own.iter().all(|part| count(part) > 0), "{trace:#?}");
    }
}

/// Lists a trace's missing records, and its messages that have neither a receive nor a drop record.
fn gaps(trace: &RequestTrace) -> Vec<String> {
    let mut gaps = trace.missing.clone();
    for row in diagram(trace).rows {
        let Row::Arrow(arrow) = row else { continue };
        if arrow.lost == "never received" {
            gaps.push(format!("{} was not received", arrow.label));
        }
    }
    gaps
}

/// Negative control: the check must fail if one record is removed.
fn control(index: &TraceIndex) {
    let received: BTreeSet<_> = index
        .lines()
        .filter(|line| line.event == Event::Receive)
        .filter_map(|line| line.message)
        .collect();
    let gone = index.lines().find(|line| {
        line.event == Event::Send && line.request.is_some() && received.contains(&line.id())
    });
    let gone = gone.unwrap().clone();
    let mut less = TraceIndex::default();
    index.lines().filter(|line| line.id() != gone.id()).for_each(|line| less.add(line.clone()));
    let trace = less.trace(gone.request.unwrap()).unwrap();
    assert!(
        !faults(&less, &trace, &IDS).is_empty(),
        "the missing send {} is not reported",
        gone.id()
    );
}
