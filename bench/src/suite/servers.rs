//! Server processes under test: start, fault injection and shutdown.
//!
//! Dropping [`Servers`] kills the processes and removes their data. If this process dies first, the
//! kernel kills them (`PR_SET_PDEATHSIG`).

use super::{Interrupt, run_interruptible};
use crate::{
    etcd, fill,
    launcher::{NodePorts, Port, Process},
    plan::Protocol,
};
use nix::sys::signal::Signal;
use std::{
    fmt::Write as _,
    fs,
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

pub const IDS: [u32; 5] = [5554, 5556, 5558, 5560, 5562];
pub const LEADER: &str = "leader";
pub const PRIMARY: &str = "primary";
/// The settings of `dynamo init` that differ from those of a file that omits them.
const INIT_SETTINGS: &str = "placement = \"slots\"\ngroups = [\"bull:*:\", \"{bull}:*:\"]\n";
const TIMEOUT: Duration = Duration::from_secs(60);
const SYNC_TIMEOUT: Duration = Duration::from_mins(5);
/// Time between SIGTERM and SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const SEGMENT_BYTES: u64 = 64 << 20;
const POLL_EVERY: Duration = Duration::from_millis(10);

/// A system and configuration whose servers are started together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    Etcd,
    /// No persistence.
    Redis,
    /// `appendfsync always`.
    RedisAof,
    /// Like `Redis`, with Valkey.
    Valkey,
    ValkeyAof,
    Dynamo {
        chain: bool,
        sync: bool,
    },
    /// Three nodes with quorums, to match the server count of etcd and Redis.
    DynamoOfThree {
        sync: bool,
    },
    /// Five nodes with quorums, whose clients are cluster-aware.
    Slots {
        sync: bool,
    },
    /// Five nodes with quorums and SHA-1 placement, of the release b195911.
    Released {
        sync: bool,
    },
    /// One server that syncs every write.
    Kvrocks,
}

impl Group {
    /// The cluster that `dynamo init` configures.
    pub const DEFAULT: Group = Group::Dynamo { chain: false, sync: true };

    pub const ALL: [Group; 7] = [
        Group::Etcd,
        Group::Redis,
        Group::RedisAof,
        Group::Dynamo { chain: false, sync: true },
        Group::Dynamo { chain: false, sync: false },
        Group::Dynamo { chain: true, sync: true },
        Group::Dynamo { chain: true, sync: false },
    ];

    pub fn name(self) -> &'static str {
        match self {
            Group::Etcd => "etcd",
            Group::Redis => "redis",
            Group::RedisAof => "redis-aof",
            Group::Valkey => "valkey",
            Group::ValkeyAof => "valkey-aof",
            Group::Dynamo { chain: false, sync: true } => "ring-sync",
            Group::Dynamo { chain: false, sync: false } => "ring-os",
            Group::Dynamo { chain: true, sync: true } => "chain-sync",
            Group::Dynamo { chain: true, sync: false } => "chain-os",
            Group::DynamoOfThree { sync: true } => "ring3-sync",
            Group::DynamoOfThree { sync: false } => "ring3-os",
            Group::Slots { sync: true } => "slots-sync",
            Group::Slots { sync: false } => "slots-os",
            Group::Released { sync: true } => "b195911-sync",
            Group::Released { sync: false } => "b195911-os",
            Group::Kvrocks => "kvrocks",
        }
    }

    pub fn is_dynamo(self) -> bool {
        self.chain_and_sync().is_some()
    }

    /// For SimpleDynamo: whether it uses chains, and whether it syncs.
    fn chain_and_sync(self) -> Option<(bool, bool)> {
        match self {
            Group::Dynamo { chain, sync } => Some((chain, sync)),
            Group::DynamoOfThree { sync } | Group::Slots { sync } | Group::Released { sync } => {
                Some((false, sync))
            }
            _ => None,
        }
    }

    pub fn is_cluster_aware(self) -> bool {
        matches!(self, Group::Slots { .. })
    }

    pub fn has_redis_replicas(self) -> bool {
        matches!(self, Group::Redis | Group::RedisAof | Group::Valkey | Group::ValkeyAof)
    }

    /// Whether the group is measured only with 64 clients.
    pub fn is_secondary(self) -> bool {
        matches!(self, Group::Valkey | Group::ValkeyAof | Group::DynamoOfThree { .. })
    }

    /// The server executable of a group other than SimpleDynamo.
    pub fn program(self) -> &'static str {
        match self {
            Group::Etcd => "etcd",
            Group::Valkey | Group::ValkeyAof => "valkey-server",
            Group::Kvrocks => "kvrocks",
            _ => "redis-server",
        }
    }

    /// Whether the server program exists. `bench/run` installs those that are not checked.
    pub fn is_installed(self) -> bool {
        !matches!(self, Group::Valkey | Group::ValkeyAof | Group::Kvrocks)
            || Command::new(self.program()).arg("--version").output().is_ok()
    }

    fn protocol(self) -> Protocol {
        if self == Group::Etcd { Protocol::Etcd } else { Protocol::Redis }
    }

    fn servers(self) -> usize {
        match self {
            Group::Dynamo { .. } | Group::Slots { .. } | Group::Released { .. } => IDS.len(),
            Group::Kvrocks => 1,
            _ => 3,
        }
    }
}

pub struct Servers {
    pub group: Group,
    /// The client addresses.
    pub addresses: Vec<SocketAddr>,
    pub protocol: Protocol,
    /// Redis Sentinels, after [`Servers::start_sentinels`].
    pub sentinels: Vec<SocketAddr>,
    dynamo: PathBuf,
    dir: PathBuf,
    /// Redis has no peer ports, so its Sentinels use them.
    ports: Vec<NodePorts>,
    cluster_ports: Vec<Port>,
    children: Vec<Option<Process>>,
    interrupt: Interrupt,
}

impl Servers {
    /// Starts a group's servers on an empty directory, and waits until they accept writes. `limits`
    /// holds lines for the `[limits]` section of cluster.toml.
    pub fn start(
        group: Group,
        dynamo: &Path,
        dir: &Path,
        limits: &str,
        interrupt: &Interrupt,
    ) -> io::Result<Servers> {
        if dir.exists() {
            fs::remove_dir_all(dir)?;
        }
        fs::create_dir_all(dir)?;
        let ports = IDS.iter().map(|_| NodePorts::reserve()).collect::<io::Result<Vec<_>>>()?;
        let cluster_ports = IDS.iter().map(|_| Port::reserve()).collect::<io::Result<_>>()?;
        let client_ports = if group.protocol() == Protocol::Etcd || group.is_dynamo() {
            group.servers()
        } else {
            1
        };
        let mut servers = Servers {
            group,
            addresses: ports.iter().take(client_ports).map(|it| it.client.address).collect(),
            protocol: group.protocol(),
            sentinels: Vec::new(),
            dynamo: dynamo.to_owned(),
            dir: dir.to_owned(),
            ports,
            cluster_ports,
            children: Vec::new(),
            interrupt: interrupt.clone(),
        };
        if let Some((chain, sync)) = group.chain_and_sync() {
            fs::write(dir.join("cluster.toml"), servers.cluster(chain, sync, limits))?;
        }
        servers.launch_all()?;
        Ok(servers)
    }

    /// Starts all servers on their existing data.
    pub fn launch_all(&mut self) -> io::Result<()> {
        self.children = (0..self.group.servers()).map(|_| None).collect();
        for at in 0..self.group.servers() {
            self.launch(at)?;
        }
        self.ready()
    }

    pub fn launch(&mut self, at: usize) -> io::Result<()> {
        let command = match self.group {
            Group::Etcd => self.etcd(at),
            Group::Redis | Group::RedisAof | Group::Valkey | Group::ValkeyAof => self.redis(at)?,
            Group::Kvrocks => self.kvrocks(),
            _ => {
                let mut command = Command::new(&self.dynamo);
                command.arg("node").arg(IDS[at].to_string());
                command.arg("--config").arg(self.dir.join("cluster.toml"));
                command.arg("--data-dir").arg(self.dir.join("data"));
                command
            }
        };
        self.children[at] = Some(self.spawn(command, &at.to_string())?);
        Ok(())
    }

    fn spawn(&self, mut command: Command, name: &str) -> io::Result<Process> {
        command.stdin(std::process::Stdio::null());
        // Use a separate process group, so that Ctrl-C reaches only this process.
        command.process_group(0);
        // SAFETY: one system call, which allocates nothing and takes no lock.
        unsafe {
            command.pre_exec(|| {
                let signal = Some(rustix::process::Signal::KILL);
                Ok(rustix::process::set_parent_process_death_signal(signal)?)
            });
        }
        Process::spawn_with_log(&mut command, &self.dir.join(format!("{name}.log")))
    }

    fn client_port(&self, at: usize) -> String {
        self.ports[at].client.address.port().to_string()
    }

    fn etcd(&self, at: usize) -> Command {
        let url = |port: &Port| format!("http://{}", port.address);
        let members: Vec<_> =
            (0..3).map(|i| format!("n{i}={}", url(&self.ports[i].peer))).collect();
        let (client, peer) = (url(&self.ports[at].client), url(&self.ports[at].peer));
        let mut command = Command::new(self.group.program());
        command.args(["--name", &format!("n{at}"), "--log-level", "error"]);
        command.arg("--data-dir").arg(self.dir.join(at.to_string()));
        // Raise the size limit, because long runs exceed the default of 2 GiB.
        command.args(["--quota-backend-bytes", "8589934592"]);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &members.join(","), "--initial-cluster-state", "new"]);
        command
    }

    fn redis(&self, at: usize) -> io::Result<Command> {
        let dir = self.dir.join(at.to_string());
        fs::create_dir_all(&dir)?;
        let mut command = Command::new(self.group.program());
        command.args(["--port", &self.client_port(at), "--bind", "127.0.0.1"]);
        command.arg("--dir").arg(dir).args(["--save", "", "--maxclients", "10000"]);
        command.args(["--repl-diskless-sync-delay", "0"]);
        if matches!(self.group, Group::RedisAof | Group::ValkeyAof) {
            command.args(["--appendonly", "yes", "--appendfsync", "always"]);
        }
        if at > 0 {
            command.args(["--replicaof", "127.0.0.1", &self.client_port(0)]);
        }
        Ok(command)
    }

    fn kvrocks(&self) -> Command {
        let mut command = Command::new(self.group.program());
        command.args(["--port", &self.client_port(0), "--bind", "127.0.0.1"]);
        command.arg("--dir").arg(&self.dir).args(["--rocksdb.write_options.sync", "yes"]);
        // As much cache as a node of SimpleDynamo has, in MiB.
        command.args(["--rocksdb.block_cache_size", "96"]);
        command
    }

    fn cluster(&self, chain: bool, sync: bool, limits: &str) -> String {
        let mut text = format!(
            "replication = \"{}\"\ndurability = \"{}\"\n",
            if chain { "chain" } else { "quorum" },
            if sync { "sync" } else { "os" }
        );
        if !matches!(self.group, Group::Released { .. }) {
            text += INIT_SETTINGS;
        }
        if !limits.is_empty() {
            let _ = writeln!(text, "[limits]\n{limits}");
        }
        for (at, id) in IDS.iter().enumerate().take(self.group.servers()) {
            text += &self.ports[at].table(*id);
            if self.group.is_cluster_aware() {
                let _ = writeln!(text, "cluster = \"{}\"", self.cluster_ports[at].address);
            }
        }
        text
    }

    /// Waits until every address accepts a write, and Redis's replicas are online.
    pub fn ready(&mut self) -> io::Result<()> {
        let (protocol, addresses) = (self.protocol, self.addresses.clone());
        self.wait_for(TIMEOUT, "a successful write", |_, interrupt| {
            addresses
                .iter()
                .try_for_each(|at| run_interruptible(interrupt, fill::probe_write(protocol, *at)))
        })?;
        if !self.group.has_redis_replicas() {
            return Ok(());
        }
        let master = self.addresses[0];
        self.wait_for(TIMEOUT, "two replicas", |_, _| {
            let response = query(master, "INFO replication\r\nQUIT\r\n")?;
            let online = response.matches("state=online").count();
            if online == 2 { Ok(()) } else { Err(io::Error::other(format!("{online} replicas"))) }
        })
    }

    /// Polls until `probe` succeeds. Fails at the timeout, or immediately if a server has died.
    fn wait_for<T>(
        &mut self,
        timeout: Duration,
        what: &str,
        mut probe: impl FnMut(&Servers, &Interrupt) -> io::Result<T>,
    ) -> io::Result<T> {
        let until = Instant::now() + timeout;
        let interrupt = self.interrupt.clone();
        loop {
            let why = match probe(self, &interrupt) {
                Ok(found) => return Ok(found),
                Err(error) => error,
            };
            interrupt.check()?;
            self.check()?;
            if Instant::now() > until {
                let name = self.group.name();
                return Err(io::Error::other(format!(
                    "{name}: waited {timeout:?} for {what}: {why}"
                )));
            }
            std::thread::sleep(POLL_EVERY);
        }
    }

    /// Fails if a server has exited. The error quotes the last lines of its log.
    pub fn check(&mut self) -> io::Result<()> {
        for (at, child) in self.children.iter_mut().enumerate() {
            let Some(ended) = child.as_mut().map(|it| it.0.try_wait()).transpose()?.flatten()
            else {
                continue;
            };
            let log = fs::read_to_string(self.dir.join(format!("{at}.log"))).unwrap_or_default();
            let lines: Vec<_> = log.lines().rev().take(5).collect();
            let lines: Vec<_> = lines.into_iter().rev().collect();
            return Err(io::Error::other(format!(
                "server {at} of {} exited unexpectedly ({ended}):\n{}",
                self.group.name(),
                lines.join("\n")
            )));
        }
        Ok(())
    }

    /// The addresses of the measured clients.
    pub fn load_addresses(&self) -> Vec<SocketAddr> {
        match self.group.is_cluster_aware() {
            true => self.cluster_ports.iter().map(|port| port.address).collect(),
            false => self.addresses.clone(),
        }
    }

    pub fn directory(&self) -> &Path {
        &self.dir
    }

    /// Whether every SimpleDynamo node has preallocated both segments of its commit log.
    pub fn has_log_segments(&self) -> io::Result<bool> {
        let is_preallocated = |entry: &fs::DirEntry| {
            entry.path().extension().is_some_and(|extension| extension == "segment")
                && entry.metadata().is_ok_and(|file| file.len() >= SEGMENT_BYTES)
        };
        for id in IDS.iter().take(self.group.servers()).filter(|_| self.group.is_dynamo()) {
            let log = fs::read_dir(self.dir.join(format!("data/{id}/store.log")))?;
            if log.flatten().filter(is_preallocated).count() < 2 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The ids of the running server processes, without Sentinels.
    pub fn pids(&self) -> Vec<u32> {
        self.children.iter().take(self.group.servers()).flatten().map(|it| it.0.id()).collect()
    }

    pub fn pid(&self, at: usize) -> Option<u32> {
        self.children.get(at)?.as_ref().map(|it| it.0.id())
    }

    /// A server's name in the report.
    pub fn title(&self, at: usize) -> String {
        match self.group {
            group if group.is_dynamo() => format!("node {}", IDS[at]),
            Group::Etcd => format!("server {at}"),
            _ if at == 0 => PRIMARY.to_owned(),
            _ => format!("replica {at}"),
        }
    }

    /// The titles of all servers, with etcd's current roles.
    pub fn roles(&self) -> io::Result<Vec<String>> {
        let leader = self.leader()?;
        let role = |at| match self.group {
            Group::Etcd if at == leader => LEADER.to_owned(),
            Group::Etcd => "follower".to_owned(),
            _ => self.title(at),
        };
        Ok((0..self.group.servers()).map(role).collect())
    }

    /// The index of etcd's leader or Redis's master. SimpleDynamo has no leader.
    pub fn leader(&self) -> io::Result<usize> {
        match self.group {
            Group::Etcd => run_interruptible(&self.interrupt, etcd::leader(&self.addresses)),
            _ => Ok(0),
        }
    }

    /// Kills a server if it is running, and waits for it to exit.
    pub fn kill(&mut self, at: usize) -> io::Result<()> {
        if let Some(mut child) = self.children.get_mut(at).and_then(Option::take) {
            child.0.kill()?;
            child.0.wait()?;
        }
        Ok(())
    }

    /// Resumes a stopped server with SIGCONT.
    pub fn resume(&mut self, at: usize) -> io::Result<()> {
        match self.children.get_mut(at) {
            Some(Some(child)) => child.signal(Signal::SIGCONT),
            _ => Ok(()),
        }
    }

    /// Removes the data of a killed SimpleDynamo node.
    pub fn wipe(&self, at: usize) -> io::Result<()> {
        fs::remove_dir_all(self.dir.join("data").join(IDS[at].to_string()))
    }

    /// Shuts all servers down with SIGTERM, and keeps their data.
    pub fn stop(&mut self) -> io::Result<()> {
        for child in self.children.iter_mut().flatten() {
            child.signal(Signal::SIGTERM)?;
        }
        let until = Instant::now() + STOP_TIMEOUT;
        for child in self.children.iter_mut().flatten() {
            while child.is_running() && Instant::now() < until {
                std::thread::sleep(POLL_EVERY);
            }
        }
        self.children.clear();
        Ok(())
    }

    /// A server's resident memory in bytes.
    pub fn resident(&self, at: usize) -> io::Result<u64> {
        let gone = || io::Error::other("a server has exited");
        let status =
            fs::read_to_string(format!("/proc/{}/status", self.pid(at).ok_or_else(gone)?))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
        Ok(kilobytes.ok_or_else(gone)? * 1024)
    }

    /// Fetches a SimpleDynamo node's `/status`.
    pub fn status(&self, at: usize) -> io::Result<serde_json::Value> {
        let response = query(self.ports[at].http.address, "GET /status HTTP/1.0\r\n\r\n")?;
        let (_, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        Ok(serde_json::from_str(body)?)
    }

    /// Waits until all nodes serve, are in sync and suspect no peer. Returns node `at`'s status.
    pub fn wait_in_sync(&mut self, at: usize) -> io::Result<serde_json::Value> {
        self.wait_for(SYNC_TIMEOUT, "all nodes to be in sync", |servers, _| {
            for (other, id) in IDS.iter().enumerate().take(servers.group.servers()) {
                let status = servers.status(other)?;
                let rows = status["nodes"].as_array().map(Vec::as_slice).unwrap_or_default();
                let suspects = rows.iter().any(|row| row["standing"] == "suspected");
                if suspects || status["phase"] != "serving" || status["level"] != true {
                    return Err(io::Error::other(format!("node {id} is not in sync")));
                }
            }
            servers.status(at)
        })
    }

    /// Starts three Sentinels, which fail over after one second of silence.
    pub fn start_sentinels(&mut self) -> io::Result<()> {
        self.sentinels = self.ports[..3].iter().map(|it| it.peer.address).collect();
        for at in 3..6 {
            let conf = self.dir.join(format!("sentinel{at}.conf"));
            let text = format!(
                "port {}\nbind 127.0.0.1\ndir {}\nsentinel monitor bench 127.0.0.1 {} 2\n\
                 sentinel down-after-milliseconds bench 1000\nsentinel failover-timeout bench 5000\n",
                self.sentinels[at - 3].port(),
                self.dir.display(),
                self.client_port(0)
            );
            fs::write(&conf, text)?;
            let mut command = Command::new("redis-server");
            command.arg(conf).arg("--sentinel");
            let child = self.spawn(command, &at.to_string())?;
            self.children.push(Some(child));
        }
        self.wait_for(TIMEOUT, "Sentinel discovery", |servers, _| {
            for sentinel in &servers.sentinels {
                let response =
                    query(*sentinel, "SENTINEL MASTER bench\r\nQUIT\r\n")?.replace("\r\n", " ");
                if !response.contains("num-slaves $1 2")
                    || !response.contains("num-other-sentinels $1 2")
                {
                    return Err(io::Error::other("a Sentinel has not found all servers"));
                }
            }
            Ok(())
        })
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        self.children.clear();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Sends a request, and reads until the server closes the connection or falls silent.
fn query(address: SocketAddr, request: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_millis(500))?;
    stream.set_read_timeout(Some(Duration::from_millis(200)))?;
    stream.write_all(request.as_bytes())?;
    let mut response = Vec::new();
    let ended = stream.read_to_end(&mut response);
    match ended {
        // A timeout after some data is a normal end.
        Err(error) if response.is_empty() => Err(error),
        _ => Ok(String::from_utf8_lossy(&response).into_owned()),
    }
}
