//! `load instructions`: instructions per read and write, by the node's role.
//!
//! Callgrind counts user-space instructions, so load on the host has little effect; repeats differ
//! by a few percent. All keys share three replicas, and all clients connect to one of the other two
//! nodes. One node thus receives the requests, one coordinates, two are further replicas, and the
//! fifth is idle. Its count is background work, and is subtracted from the others.
//!
//! Callgrind lacks the SHA instructions, so hashing is overweighted. Kernel work is not counted.
//! Everything runs about fifty times slower, so more batches hold only one write.

use crate::{
    launcher::{NodePorts, Process},
    suite::servers::IDS,
};
use clap::{Args, ValueEnum};
use nix::sys::signal::Signal;
use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    thread,
    time::{Duration, Instant},
};

const CLIENTS: usize = 64;
/// More than the operations in flight, so that those rarely share a key.
const KEYS: usize = 2_000;
/// Timeout for the nodes' startup and for each reply.
const TIMEOUT: Duration = Duration::from_mins(3);

/// `load instructions`
#[derive(Args)]
pub struct Instructions {
    /// The executables to measure; each is compared with the first
    #[arg(required = true)]
    programs: Vec<PathBuf>,
    /// Number of measured operations of each kind
    #[arg(long, default_value_t = 8_000)]
    operations: u32,
    /// Operations in flight per client
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pipeline: u32,
    /// Fail if an executable needs more than this multiple of the first one's instructions
    #[arg(long, value_name = "RATIO")]
    at_most: Option<f64>,
    /// Measure only these operations
    #[arg(long, value_enum, value_delimiter = ',', default_value = "set,new,get")]
    only: Vec<Kind>,
    /// Keep callgrind's profiles in this directory, for callgrind_annotate
    #[arg(long, value_name = "DIR")]
    profiles: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// SET of a key that its coordinator owns
    Set,
    /// SET of a new key
    New,
    /// GET of a cached key
    Get,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Set => "SET",
            Kind::New => "NEW",
            Kind::Get => "GET",
        }
    }
}

/// Instructions per operation.
struct Cost {
    front: f64,
    coordinator: f64,
    /// The mean of the two other replicas.
    replica: f64,
}

impl Cost {
    fn all(&self) -> f64 {
        self.front + self.coordinator + 2.0 * self.replica
    }
}

impl Instructions {
    pub fn run(self) -> io::Result<()> {
        println!("instructions per operation, in user space; quorums, durability = \"os\", 100 B");
        println!(
            "{:24} {:>9} {:>12} {:>13} {:>9}",
            "", "front", "coordinator", "other replica", "all nodes"
        );
        let mut worst: f64 = 0.0;
        for &kind in &self.only {
            let mut first = None;
            for program in &self.programs {
                let cost = measure(program, kind, &self)?;
                let ratio = cost.all() / *first.get_or_insert(cost.all());
                worst = worst.max(ratio);
                let name = program.file_name().unwrap_or_default().to_string_lossy();
                println!(
                    "{:24} {:9.0} {:12.0} {:13.0} {:9.0}  × {ratio:.3}",
                    format!("{} {name}", kind.name()),
                    cost.front,
                    cost.coordinator,
                    cost.replica,
                    cost.all()
                );
            }
        }
        match self.at_most {
            Some(most) if worst > most => {
                Err(io::Error::other(format!("{worst:.3} times the instructions of the first")))
            }
            _ => Ok(()),
        }
    }
}

/// A cluster under callgrind. Dropping it kills the processes and removes the files.
struct Cluster {
    dir: PathBuf,
    clients: Vec<SocketAddr>,
    nodes: Vec<Process>,
    _ports: Vec<NodePorts>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.clear();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

fn measure(program: &Path, kind: Kind, options: &Instructions) -> io::Result<Cost> {
    let Instructions { operations, pipeline, .. } = *options;
    let mut cluster = Cluster::start(program)?;
    let front = cluster.front()?;
    let keys =
        cluster.keys(front, KEYS + if kind == Kind::New { operations as usize } else { 0 })?;
    let (warm, new) = keys.split_at(KEYS);
    let command = if kind == Kind::Get { "GET" } else { "SET" };
    drive(cluster.clients[front], "SET", warm, (KEYS as u32, pipeline))?;
    drive(cluster.clients[front], command, warm, (operations / 2, pipeline))?;
    cluster.count("on")?;
    let measured = if kind == Kind::New { new } else { warm };
    drive(cluster.clients[front], command, measured, (operations, pipeline))?;
    cluster.count("off")?;
    let [coordinator, second, third] = cluster.replicas(&keys[0])?;
    let counted = cluster.end()?;
    if let Some(dir) = &options.profiles {
        fs::create_dir_all(dir)?;
        let program = program.file_name().unwrap_or_default().to_string_lossy();
        for (role, at) in [("front", front), ("coordinator", coordinator), ("replica", second)] {
            let name = format!("{program}.{}.{role}", kind.name());
            fs::copy(cluster.dir.join(format!("{}.profile", IDS[at])), dir.join(name))?;
        }
    }
    let idle = (0..IDS.len()).find(|at| ![front, coordinator, second, third].contains(at));
    let idle = counted[idle.unwrap_or(front)];
    let each = |at: usize| (counted[at] - idle) / f64::from(operations);
    let replica = f64::midpoint(each(second), each(third));
    Ok(Cost { front: each(front), coordinator: each(coordinator), replica })
}

impl Cluster {
    fn start(program: &Path) -> io::Result<Cluster> {
        let dir = std::env::temp_dir().join(format!("dynamo-instructions-{}", std::process::id()));
        fs::create_dir_all(&dir)?;
        let ports = IDS.iter().map(|_| NodePorts::reserve()).collect::<io::Result<Vec<_>>>()?;
        // Long timeouts, so that no slow node is suspected, and no request is recorded as slow.
        let mut text = String::from(
            "durability = \"os\"\nrequest_timeout = \"30s\"\nhedge_after = \"60s\"\ndeadline = \"60s\"\n\
             [logging]\nflow_slow = \"60s\"\n",
        );
        text.extend(IDS.iter().zip(&ports).map(|(id, ports)| ports.table(*id)));
        fs::write(dir.join("cluster.toml"), text)?;
        let clients = ports.iter().map(|ports| ports.client.address).collect();
        let mut cluster = Cluster { dir, clients, nodes: Vec::new(), _ports: ports };
        for id in IDS {
            let mut command = Command::new("valgrind");
            command.args(["--tool=callgrind", "--instr-atstart=no"]);
            command.arg(format!("--callgrind-out-file={id}.profile"));
            command.arg(fs::canonicalize(program)?).arg("node").arg(id.to_string());
            command.current_dir(&cluster.dir).stdin(Stdio::null());
            let node = Process::spawn_with_log(&mut command, &cluster.log(id))?;
            cluster.nodes.push(node);
        }
        let until = Instant::now() + TIMEOUT;
        for (at, id) in IDS.iter().enumerate() {
            while !cluster.request(at, "SET ready 1").is_ok_and(|reply| reply == ["+OK"]) {
                if Instant::now() > until || !cluster.nodes[at].is_running() {
                    let log = fs::read_to_string(cluster.log(*id))?;
                    return Err(io::Error::other(format!("node {id} does not serve:\n{log}")));
                }
                thread::sleep(Duration::from_millis(200));
            }
            // Callgrind makes every command slow, so keep them out of the slow log. Older versions
            // lack this setting.
            let _ = cluster.request(at, "CONFIG SET slowlog-log-slower-than 1000000000");
        }
        Ok(cluster)
    }

    fn log(&self, id: u32) -> PathBuf {
        self.dir.join(format!("{id}.log"))
    }

    fn request(&self, at: usize, line: &str) -> io::Result<Vec<String>> {
        Connection::open(self.clients[at])?.request(line)
    }

    /// The node indexes of a key's replicas, coordinator first.
    fn replicas(&self, key: &str) -> io::Result<[usize; 3]> {
        let response = self.request(0, &format!("DYNAMO WHERE {key}"))?;
        let index = |word: &String| IDS.iter().position(|id| word.ends_with(&id.to_string()));
        let indexes: Vec<_> = response.iter().filter_map(index).collect();
        indexes
            .try_into()
            .map_err(|_| io::Error::other(format!("DYNAMO WHERE returned {response:?}")))
    }

    /// Returns the index of a node that is not a replica of `key:0`.
    fn front(&self) -> io::Result<usize> {
        let replicas = self.replicas("key:0")?;
        Ok((0..IDS.len()).find(|at| !replicas.contains(at)).unwrap_or_default())
    }

    /// Finds keys with the same replicas as `key:0`.
    fn keys(&self, front: usize, count: usize) -> io::Result<Vec<String>> {
        let wanted = self.replicas("key:0")?;
        let (mut keys, mut connection) = (Vec::new(), Connection::open(self.clients[front])?);
        for number in 0.. {
            let key = format!("key:{number}");
            let response = connection.request(&format!("DYNAMO WHERE {key}"))?;
            let first = IDS[wanted[0]].to_string();
            let same =
                response.iter().find(|word| IDS.iter().any(|id| word.ends_with(&id.to_string())));
            if same.is_some_and(|word| word.ends_with(&first)) {
                keys.push(key);
            }
            if keys.len() == count {
                break;
            }
        }
        Ok(keys)
    }

    /// Switches callgrind's instrumentation "on" or "off".
    fn count(&self, switch: &str) -> io::Result<()> {
        for node in &self.nodes {
            let mut command = Command::new("callgrind_control");
            command.args(["-i", switch, &node.0.id().to_string()]).stdout(Stdio::null());
            if !command.stderr(Stdio::null()).status()?.success() {
                return Err(io::Error::other("callgrind_control failed"));
            }
        }
        Ok(())
    }

    /// Stops all nodes, and returns their instruction counts.
    fn end(&mut self) -> io::Result<Vec<f64>> {
        for node in &mut self.nodes {
            node.signal(Signal::SIGTERM)?;
        }
        for node in &mut self.nodes {
            node.0.wait()?;
        }
        let counted = |id: &u32| {
            let log = fs::read_to_string(self.log(*id))?;
            let line = log.lines().rev().find_map(|line| line.split("Collected : ").nth(1));
            let count = line.and_then(|count| count.trim().parse().ok());
            count.ok_or_else(|| io::Error::other(format!("callgrind counted nothing:\n{log}")))
        };
        IDS.iter().map(counted).collect()
    }
}

fn drive(
    front: SocketAddr,
    kind: &str,
    keys: &[String],
    (operations, pipeline): (u32, u32),
) -> io::Result<()> {
    let begun = AtomicU32::new(0);
    let value = if kind == "SET" { format!(" {}", "v".repeat(100)) } else { String::new() };
    let client = || -> io::Result<()> {
        let mut connection = Connection::open(front)?;
        // The counts are those of single-key operations.
        connection.request("DYNAMO PIPELINE CONCURRENT")?;
        loop {
            let first = begun.fetch_add(pipeline, Ordering::Relaxed);
            let line = |number| format!("{kind} {}{value}", keys[number as usize % keys.len()]);
            let lines: Vec<_> = (first..operations.min(first + pipeline)).map(line).collect();
            if lines.is_empty() {
                return Ok(());
            }
            let replies = connection.request(&lines.join("\n"))?;
            if replies.len() < lines.len() || replies.iter().any(|reply| reply.starts_with('-')) {
                return Err(io::Error::other(format!("{}: {replies:?}", lines[0])));
            }
        }
    };
    thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(client)).collect();
        clients.into_iter().try_for_each(|client| {
            client.join().unwrap_or_else(|_| Err(io::Error::other("a client panicked")))
        })
    })
}

/// A minimal blocking RESP client.
struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(to: SocketAddr) -> io::Result<Connection> {
        let stream = TcpStream::connect(to)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Connection(BufReader::new(stream)))
    }

    /// Sends a command per line, and returns the lines of their replies without the length prefixes.
    fn request(&mut self, lines: &str) -> io::Result<Vec<String>> {
        let command = |line: &str| {
            let words: Vec<_> =
                line.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
            format!("*{}\r\n{}", words.len(), words.concat())
        };
        self.0.get_mut().write_all(lines.lines().map(command).collect::<String>().as_bytes())?;
        let (mut left, mut response) = (lines.lines().count(), Vec::new());
        while left > 0 {
            let mut line = String::new();
            if self.0.read_line(&mut line)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let line = line.trim_end().to_owned();
            let number = || line.get(1..).and_then(|number| number.parse::<usize>().ok());
            match line.as_bytes().first() {
                Some(b'*') => left += number().unwrap_or(0),
                // The string's content is on the next line.
                Some(b'$') if line != "$-1" => left += 1,
                _ => response.push(line),
            }
            left -= 1;
        }
        Ok(response)
    }
}
