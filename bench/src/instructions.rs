//! `load instructions`: how many instructions a read and a write take, by the part that a node has in them.
//!
//! Callgrind counts what the processes execute in user space, so a busy machine does not change the figures: repeats
//! differ by a few per cent. All keys have the same three replicas and all clients are at one of the two other nodes. So one
//! node takes the requests, one coordinates them, two are replicas, and the fifth has no part in them: what it does
//! meanwhile is background, and is taken off the others.
//!
//! Caveats: callgrind knows no SHA instructions, so hashing weighs more than it does on most processors. The system's own
//! work is not counted. Ring and clients are some fifty times slower, so more batches hold a single write.

use crate::suite::servers::{IDS, free_ports, local};
use clap::Args;
use std::{
    fmt::Write as _,
    fs::{self, File},
    io::{self, BufRead, BufReader, Write},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    thread,
    time::{Duration, Instant},
};

/// Clients at a time.
const CLIENTS: usize = 64;
/// Keys that are read and written.
const KEYS: usize = 500;
/// How long the nodes may take to come up.
const PATIENCE: Duration = Duration::from_secs(180);

/// `load instructions`
#[derive(Args)]
pub struct Instructions {
    /// The programs; each is compared with the first
    #[arg(required = true)]
    programs: Vec<PathBuf>,
    /// Operations that are counted, of each kind
    #[arg(long, default_value_t = 8_000)]
    operations: u32,
    /// Fail where a program takes more than so many times the instructions of the first
    #[arg(long, value_name = "RATIO")]
    at_most: Option<f64>,
}

/// What one operation takes.
struct Cost {
    front: f64,
    coordinator: f64,
    /// Each of the two.
    replica: f64,
}

impl Cost {
    fn all(&self) -> f64 {
        self.front + self.coordinator + 2.0 * self.replica
    }
}

impl Instructions {
    pub fn run(self) -> io::Result<()> {
        println!("instructions an operation, in user space; quorums, durability = \"os\", 100 B");
        println!(
            "{:24} {:>9} {:>12} {:>13} {:>9}",
            "", "front", "coordinator", "other replica", "all nodes"
        );
        let mut worst: f64 = 0.0;
        for kind in ["SET", "GET"] {
            let mut first = None;
            for program in &self.programs {
                let cost = measure(program, kind, self.operations)?;
                let ratio = cost.all() / *first.get_or_insert(cost.all());
                worst = worst.max(ratio);
                let name = program.file_name().unwrap_or_default().to_string_lossy();
                println!(
                    "{:24} {:9.0} {:12.0} {:13.0} {:9.0}  × {ratio:.3}",
                    format!("{kind} {name}"),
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

/// A ring under callgrind; its processes and files go with it.
struct Ring {
    dir: PathBuf,
    clients: Vec<SocketAddr>,
    nodes: Vec<Child>,
}

impl Drop for Ring {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            // Err: it has ended.
            let _ = node.kill();
            let _ = node.wait();
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}

fn measure(program: &Path, kind: &str, operations: u32) -> io::Result<Cost> {
    let ring = Ring::start(program)?;
    let front = ring.front()?;
    let keys = ring.keys(front)?;
    if kind == "GET" {
        drive(ring.clients[front], "SET", &keys, KEYS as u32)?;
    }
    drive(ring.clients[front], kind, &keys, operations / 2)?;
    ring.count("on")?;
    drive(ring.clients[front], kind, &keys, operations)?;
    ring.count("off")?;
    let [coordinator, second, third] = ring.replicas(&keys[0])?;
    let counted = ring.end()?;
    let idle = (0..IDS.len()).find(|at| ![front, coordinator, second, third].contains(at));
    let idle = counted[idle.unwrap_or(front)];
    let each = |at: usize| (counted[at] - idle) / f64::from(operations);
    let replica = f64::midpoint(each(second), each(third));
    Ok(Cost { front: each(front), coordinator: each(coordinator), replica })
}

impl Ring {
    fn start(program: &Path) -> io::Result<Ring> {
        let dir = std::env::temp_dir().join(format!("dynamo-instructions-{}", std::process::id()));
        fs::create_dir_all(&dir)?;
        let ports = free_ports(3 * IDS.len())?;
        // Nobody is to be taken for dead for being slow.
        let mut text = String::from(
            "durability = \"os\"\nrequest_timeout = \"30s\"\nhedge_after = \"60s\"\ndeadline = \"60s\"\n",
        );
        for (id, ports) in IDS.iter().zip(ports.chunks(3)) {
            let [client, peer, http] = [0, 1, 2].map(|at| local(ports[at]));
            let _ = writeln!(
                text,
                "[[node]]\nid = {id}\nclient = \"{client}\"\npeer = \"{peer}\"\nhttp = \"{http}\""
            );
        }
        fs::write(dir.join("cluster.toml"), text)?;
        let clients = ports.chunks(3).map(|ports| local(ports[0])).collect();
        let mut ring = Ring { dir, clients, nodes: Vec::new() };
        for id in IDS {
            let log = File::create(ring.log(id))?;
            let mut command = Command::new("valgrind");
            command.args([
                "--tool=callgrind",
                "--instr-atstart=no",
                "--callgrind-out-file=/dev/null",
            ]);
            command.arg(fs::canonicalize(program)?).arg("node").arg(id.to_string());
            command.current_dir(&ring.dir).stdin(Stdio::null());
            command.stdout(log.try_clone()?).stderr(log);
            let node = command.spawn();
            ring.nodes.push(node.map_err(|error| io::Error::other(format!("valgrind: {error}")))?);
        }
        let until = Instant::now() + PATIENCE;
        for (at, id) in IDS.iter().enumerate() {
            while !ring.ask(at, "SET ready 1").is_ok_and(|reply| reply == ["+OK"]) {
                if Instant::now() > until || ring.nodes[at].try_wait()?.is_some() {
                    let log = fs::read_to_string(ring.log(*id))?;
                    return Err(io::Error::other(format!("node {id} does not serve:\n{log}")));
                }
                thread::sleep(Duration::from_millis(200));
            }
            // Every command is slow here, and would be noted as such. Err: an older version has no such setting.
            let _ = ring.ask(at, "CONFIG SET slowlog-log-slower-than 1000000000");
        }
        Ok(ring)
    }

    fn log(&self, id: u32) -> PathBuf {
        self.dir.join(format!("{id}.log"))
    }

    fn ask(&self, at: usize, line: &str) -> io::Result<Vec<String>> {
        Connection::open(self.clients[at])?.ask(line)
    }

    /// The places of a key's replicas, the coordinator first.
    fn replicas(&self, key: &str) -> io::Result<[usize; 3]> {
        let told = self.ask(0, &format!("DYNAMO WHERE {key}"))?;
        let place = |word: &String| IDS.iter().position(|id| word.ends_with(&id.to_string()));
        let places: Vec<_> = told.iter().filter_map(place).collect();
        places.try_into().map_err(|_| io::Error::other(format!("DYNAMO WHERE says {told:?}")))
    }

    /// A node that has no part in the first key.
    fn front(&self) -> io::Result<usize> {
        let replicas = self.replicas("key:0")?;
        Ok((0..IDS.len()).find(|at| !replicas.contains(at)).unwrap_or_default())
    }

    /// Keys with the replicas of the first.
    fn keys(&self, front: usize) -> io::Result<Vec<String>> {
        let wanted = self.replicas("key:0")?;
        let (mut keys, mut asked) = (Vec::new(), Connection::open(self.clients[front])?);
        for number in 0.. {
            let key = format!("key:{number}");
            let told = asked.ask(&format!("DYNAMO WHERE {key}"))?;
            let first = IDS[wanted[0]].to_string();
            let same =
                told.iter().find(|word| IDS.iter().any(|id| word.ends_with(&id.to_string())));
            if same.is_some_and(|word| word.ends_with(&first)) {
                keys.push(key);
            }
            if keys.len() == KEYS {
                break;
            }
        }
        Ok(keys)
    }

    /// Counts from now on, or no longer.
    fn count(&self, switch: &str) -> io::Result<()> {
        for node in &self.nodes {
            let mut command = Command::new("callgrind_control");
            command.args(["-i", switch, &node.id().to_string()]).stdout(Stdio::null());
            if !command.stderr(Stdio::null()).status()?.success() {
                return Err(io::Error::other("callgrind_control failed"));
            }
        }
        Ok(())
    }

    /// Ends all nodes; what each has counted.
    fn end(mut self) -> io::Result<Vec<f64>> {
        for node in &self.nodes {
            let pid = rustix::process::Pid::from_child(node);
            rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
        }
        for node in &mut self.nodes {
            node.wait()?;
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

/// So many operations by all clients together.
fn drive(front: SocketAddr, kind: &str, keys: &[String], operations: u32) -> io::Result<()> {
    let (begun, value) = (AtomicU32::new(0), "v".repeat(100));
    let client = || -> io::Result<()> {
        let mut connection = Connection::open(front)?;
        loop {
            let number = begun.fetch_add(1, Ordering::Relaxed);
            if number >= operations {
                return Ok(());
            }
            let key = &keys[number as usize % keys.len()];
            let told = match kind {
                "SET" => connection.ask(&format!("SET {key} {value}"))?,
                _ => connection.ask(&format!("GET {key}"))?,
            };
            if told.first().is_none_or(|reply| reply.starts_with('-')) {
                return Err(io::Error::other(format!("{kind} {key}: {told:?}")));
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

/// Commands as lines, which are sent as client libraries send them; replies as their lines.
struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(to: SocketAddr) -> io::Result<Connection> {
        let stream = TcpStream::connect(to)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        Ok(Connection(BufReader::new(stream)))
    }

    /// The reply's lines; those of an array without the lines that only say how long something is.
    fn ask(&mut self, line: &str) -> io::Result<Vec<String>> {
        let words: Vec<_> =
            line.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        self.0.get_mut().write_all(format!("*{}\r\n{}", words.len(), words.concat()).as_bytes())?;
        let (mut left, mut told) = (1, Vec::new());
        while left > 0 {
            let mut line = String::new();
            if self.0.read_line(&mut line)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let line = line.trim_end().to_owned();
            let number = || line.get(1..).and_then(|number| number.parse::<usize>().ok());
            match line.as_bytes().first() {
                Some(b'*') => left += number().unwrap_or(0),
                // Its text is the next line.
                Some(b'$') if line != "$-1" => left += 1,
                _ => told.push(line),
            }
            left -= 1;
        }
        Ok(told)
    }
}
