//! `stop`: shuts down the nodes that run in the data directory, and the `up` that supervises them.
//!
//! A process gets a signal only if it holds its pid file, runs the subcommand `node` or `up`, and
//! belongs to this cluster. Each process gets one SIGTERM, because a second one would cut its
//! shutdown short. `up` passes the signal on to its nodes, so it is stopped before the others.

use super::{CONFIG, ClusterPaths, Failure, out, quoted, status};
use crate::{
    common::{
        pidfile::{gone, holder},
        plural::plural,
    },
    config::{Cluster, stored_maps},
    server::LOST_TELLS,
};
use clap::Args;
use nix::{
    errno::Errno,
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use simpledynamo_actors::platform;
use simpledynamo_protocol::ring::{NodeId, Ring};
use std::{
    ffi::OsStr,
    fmt,
    fs::{self, File},
    io::{BufRead, BufReader, Seek, SeekFrom},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How long a process may take to sync its store, after its program has stopped.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// The [`Cluster::stop_time`] of the longest `stop_timeout` that a file can have.
const STOP_TIME_MAX: Duration = Duration::from_secs(3610);
/// A longer wait is announced.
const NOTICE_DELAY: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Args, Debug)]
pub(super) struct StopArguments {
    /// Stop only these nodes, and leave `dynamo up` running.
    #[arg(value_name = "ID")]
    pub(super) ids: Vec<NodeId>,
}

/// A process that holds a pid file.
struct PidHolder {
    /// `None` for `up`.
    node: Option<NodeId>,
    pid: Pid,
    pid_file: PathBuf,
    arguments: Vec<Vec<u8>>,
}

impl fmt::Display for PidHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node {
            Some(id) => write!(f, "node {id} (pid {})", self.pid),
            None => write!(f, "`up` (pid {})", self.pid),
        }
    }
}

impl PidHolder {
    fn find(paths: &ClusterPaths, node: Option<NodeId>) -> Option<PidHolder> {
        let pid_file = node.map_or_else(|| paths.up_pid_file(), |id| paths.pid_file(id));
        let pid = holder(&pid_file)?;
        let arguments = platform::command_line(pid).split_first()?.1.to_vec();
        Some(PidHolder { node, pid, pid_file, arguments })
    }

    /// Whether the process runs `node ID` or `up`. A program that has joined the cluster does not,
    /// and would not shut its node down on SIGTERM.
    fn is_subcommand(&self) -> bool {
        let has = |word: &str| self.arguments.iter().any(|argument| argument == word.as_bytes());
        self.node.map_or_else(|| has("up"), |id| has("node") && has(&id.to_string()))
    }

    /// The configuration file of the process. `None` if it does not exist.
    fn config(&self) -> Option<PathBuf> {
        let mut rest = self.arguments.iter().skip_while(|it| !it.starts_with(b"--config"));
        let given = rest.next().and_then(|option| {
            option.strip_prefix(b"--config=").or_else(|| rest.next().map(Vec::as_slice))
        });
        // The process is taken to have the same environment.
        let default = std::env::var_os("DYNAMO_CONFIG").unwrap_or_else(|| CONFIG.into());
        let file = given.map_or(Path::new(&default), |given| Path::new(OsStr::from_bytes(given)));
        platform::working_directory(self.pid)?.join(file).canonicalize().ok()
    }

    fn terminate(&self) -> Result<(), Failure> {
        // A paused process handles SIGTERM only after SIGCONT.
        for signal in [Signal::SIGTERM, Signal::SIGCONT] {
            if holder(&self.pid_file) != Some(self.pid) {
                break;
            }
            match kill(self.pid, signal) {
                Ok(()) | Err(Errno::ESRCH) => {}
                Err(error) => {
                    return Err(Failure::new(format!("cannot send {signal} to {self}: {error}")));
                }
            }
        }
        Ok(())
    }

    async fn exited(&self, stop_time: Duration) -> Result<(), Failure> {
        let limit = stop_time + SYNC_TIMEOUT;
        let began = Instant::now();
        let mut is_announced = false;
        while !gone(self.pid) {
            if began.elapsed() > NOTICE_DELAY && !std::mem::replace(&mut is_announced, true) {
                let seconds = stop_time.as_secs();
                out::note(format!("waiting: {self} finishes its work, for up to {seconds} s"));
            }
            if began.elapsed() > limit {
                return Err(Failure::new(format!(
                    "{self} still runs {} s after SIGTERM: see its log; `dynamo kill ID` ends a \
                     node at once",
                    limit.as_secs()
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Whether the node runs, and `up` or `start` has started it.
pub(super) fn was_launched(paths: &ClusterPaths, id: NodeId) -> bool {
    let is_launcher_option = |word: &Vec<u8>| word == b"--owner" || word == b"--detached";
    PidHolder::find(paths, Some(id)).is_some_and(|it| it.arguments.iter().any(is_launcher_option))
}

pub(super) async fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    arguments: &StopArguments,
) -> Result<(), Failure> {
    // The nodes of a changed ring may run with any file that names one of them.
    let is_same_ring = cluster.map.is_some();
    let stored = stored_maps(&paths.data_dir).max_by_key(Ring::epoch);
    let cluster = &cluster.clone().with_newer_map(stored);
    arguments.ids.iter().try_for_each(|id| cluster.node(*id).map(drop))?;
    let is_all = arguments.ids.is_empty();
    let ids = cluster.nodes.iter().map(|node| node.id);
    let mut ids: Vec<_> = ids.filter(|id| is_all || arguments.ids.contains(id)).collect();
    if is_all {
        // A node may still run although it has not joined yet, or has been removed.
        ids.extend(cluster.not_joined());
        ids.extend(&cluster.ring().map().removed);
    }
    let find_nodes = || ids.iter().filter_map(|id| PidHolder::find(paths, Some(*id)));
    let (nodes, embedded): (Vec<_>, Vec<_>) = find_nodes().partition(PidHolder::is_subcommand);
    let up = PidHolder::find(paths, None).filter(|up| is_all && up.is_subcommand());
    if !is_same_ring {
        up.iter().chain(&nodes).try_for_each(|process| check_config(paths, process))?;
    }

    shut_down(paths, up.as_ref(), &nodes, &ids, cluster.stop_time()).await?;
    check_not_embedded(&embedded)?;
    let has_stopped_any = up.is_some() || !nodes.is_empty();
    let polled = status::all(cluster, paths).await?;
    let asked = polled.iter().filter(|node| ids.contains(&NodeId(node.id)));
    let running = asked.filter(|node| node.status.is_some() || node.rejects_password());
    let running: Vec<_> = running.map(|node| node.id.to_string()).collect();
    let dir = std::path::absolute(&paths.data_dir)?;
    if running.is_empty() {
        if !has_stopped_any {
            let _ = out::line(format!("nothing to stop in {}", dir.display()));
        }
        return Ok(());
    }
    let elsewhere = format!(
        "{} still running ({}), on another host, as another user, or with another data directory \
         than {}: run `dynamo stop` there, or add --data-dir DIR",
        plural(running.len(), "node"),
        running.join(", "),
        dir.display()
    );
    // On one of several hosts, the other hosts' nodes are expected to keep running.
    if is_all && has_stopped_any {
        out::hint(&elsewhere);
        return Ok(());
    }
    Err(Failure::new(elsewhere))
}

/// Stops the processes that were started with the configuration file, although it is now invalid.
/// Fails with `invalid` if there are none.
pub(super) async fn run_without_config(
    paths: &ClusterPaths,
    arguments: &StopArguments,
    invalid: Failure,
) -> Result<(), Failure> {
    let Ok(file) = paths.config.canonicalize() else { return Err(invalid) };
    let is_all = arguments.ids.is_empty();
    let dirs = fs::read_dir(&paths.data_dir).into_iter().flatten().flatten();
    let ids = dirs.filter_map(|dir| dir.file_name().to_str()?.parse().ok().map(NodeId));
    let mut ids: Vec<_> = ids.filter(|id| is_all || arguments.ids.contains(id)).collect();
    ids.sort_unstable();
    let holders = ids.iter().filter_map(|id| PidHolder::find(paths, Some(*id)));
    let (nodes, embedded): (Vec<_>, Vec<_>) = holders.partition(PidHolder::is_subcommand);
    let up = PidHolder::find(paths, None).filter(|up| is_all && up.is_subcommand());
    let has_file = |process: &PidHolder| process.config().as_ref() == Some(&file);
    // Without the file's list of nodes, an id that has no process may be mistyped.
    let has_process = |id: &NodeId| nodes.iter().any(|process| process.node == Some(*id));
    if (up.is_none() && nodes.is_empty())
        || !up.iter().chain(&nodes).all(has_file)
        || !arguments.ids.iter().all(has_process)
    {
        return Err(invalid);
    }
    out::note(format!("warning: correct the configuration before the next start: {invalid}"));
    shut_down(paths, up.as_ref(), &nodes, &ids, STOP_TIME_MAX).await?;
    check_not_embedded(&embedded)
}

/// Ends the processes, and reports them and the lost tells in the logs of the nodes `ids`.
async fn shut_down(
    paths: &ClusterPaths,
    up: Option<&PidHolder>,
    nodes: &[PidHolder],
    ids: &[NodeId],
    stop_time: Duration,
) -> Result<(), Failure> {
    let log_length = |id: &NodeId| fs::metadata(paths.log(*id)).map_or(0, |file| file.len());
    let logs = Vec::from_iter(ids.iter().map(|id| (*id, log_length(id))));
    if let Some(up) = up {
        up.terminate()?;
        up.exited(stop_time).await?;
    }
    nodes.iter().try_for_each(PidHolder::terminate)?;
    for node in nodes {
        node.exited(stop_time).await?;
    }
    // A closed output pipe must not change the exit code.
    for process in nodes.iter().chain(up) {
        let _ = out::line(format!("{process} stopped"));
    }
    for (id, start) in logs {
        if let Some(line) = report_of_lost_tells(&paths.log(id), start) {
            out::note(line);
        }
    }
    Ok(())
}

fn check_not_embedded(embedded: &[PidHolder]) -> Result<(), Failure> {
    if let Some(process) = embedded.first() {
        return Err(Failure::new(format!(
            "{process} got no signal, because that process is not `dynamo node`: if it is a program \
             that has joined the cluster, stop that program"
        )));
    }
    Ok(())
}

/// Searches a log from the position `start`. Only a node's parent process sees its exit code.
fn report_of_lost_tells(log: &Path, start: u64) -> Option<String> {
    let mut file = File::open(log).ok()?;
    // A shorter file has been rotated.
    if file.metadata().ok()?.len() >= start {
        file.seek(SeekFrom::Start(start)).ok()?;
    }
    BufReader::new(file).lines().map_while(Result::ok).find(|line| line.ends_with(LOST_TELLS))
}

/// Fails if the process belongs to another cluster that uses this data directory.
fn check_config(paths: &ClusterPaths, process: &PidHolder) -> Result<(), Failure> {
    match process.config() {
        Some(file) if paths.config.canonicalize().ok().as_ref() != Some(&file) => {
            Err(Failure::new(format!(
                "nothing was stopped, because {process} runs with another configuration file: to \
                 stop that cluster, add --config {}",
                quoted(&file.to_string_lossy())
            )))
        }
        _ => Ok(()),
    }
}
