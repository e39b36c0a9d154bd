//! `node ID`: runs one node in the foreground.
//!
//! The node restarts itself after a full disk, or when its data directory turns out to be an
//! outdated copy. It restarts with `exec`, so no state of the previous incarnation survives. After
//! a full disk it first waits for free space.

use super::{
    ClusterPaths, Failure, file_edits, host_name::HostName, in_runtime, join::JoinArguments, out,
};
use crate::{
    api::{Registrations, user_code},
    common::{logger, pidfile::PidFile},
    config::Cluster,
    server::{
        self, ServeError,
        startup::{JoinOptions, Startup},
    },
};
use clap::Args;
use nix::unistd;
use simpledynamo_actors::{entity::EntityTypes, platform};
use simpledynamo_protocol::ring::NodeId;
use std::{
    env, os::unix::process::CommandExt, path::Path, process::Command, thread, time::Duration,
};

#[derive(Args, Debug)]
pub(super) struct NodeArguments {
    /// The node's id, such as 5554. The default is the node whose peer address has this host's
    /// name, as db-1.example.org has on the host db-1.
    id: Option<NodeId>,
    /// Exit when this process exits. Used by `up`, so that it never leaves nodes behind.
    #[arg(long, hide = true, value_name = "PID")]
    owner: Option<i32>,
    /// Start a new session. Used by `start`, so that the node outlives the terminal.
    #[arg(long, hide = true)]
    detached: bool,
    /// Wait until this many bytes are free. Used when a node restarts after a full disk.
    #[arg(long, hide = true, value_name = "BYTES")]
    await_room: Option<u64>,
    #[command(flatten)]
    join: JoinArguments,
    /// Join if the running cluster lacks this node, which needs a [[node]] table. Unlike --join,
    /// this option also suits the first nodes of a cluster.
    #[arg(long, conflicts_with = "join", help_heading = "Joining a running cluster")]
    join_if_new: bool,
}

/// The option that a restart after a full disk passes to the new process.
const AWAIT_ROOM: &str = "--await-room";
/// How often free space is checked. The node waits at least one interval, so that it does not
/// restart in a tight loop when `statvfs` shows space but a quota is exhausted.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The warning about a full disk is repeated after this many checks of the free space.
const WARN_EVERY: u32 = 300;

pub(super) fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    arguments: &NodeArguments,
    registrations: Registrations,
) -> Result<(), Failure> {
    let id = arguments.id.map_or_else(|| HostName::of_this_host()?.node(cluster), Ok)?;
    let if_new = || JoinOptions { only_if_new: true, ..JoinOptions::default() };
    let join = arguments.join.options().or(arguments.join_if_new.then(if_new));
    let plan = Startup::plan(cluster, id, &paths.data_dir, join.as_ref());
    let startup = match in_runtime(async { Ok(plan.await) })? {
        // A service manager must not start the node again.
        Err(removed @ ServeError::Removed { dir: Some(_), .. }) => {
            out::note(removed);
            return Ok(());
        }
        planned => planned?,
    };
    file_edits::check_directories(&startup.cluster, paths, &[id])?;
    let notice = paths.check_data_dir(&[id])?.filter(|_| !startup.is_new());
    logger::init(cluster.level, id, &paths.log(id));
    if let Some(notice) = notice {
        log::warn!("{notice}");
    }
    file_edits::ineffective(&startup.cluster, paths).iter().for_each(|it| log::warn!("{it}"));
    // After a restart with `exec`, the process is already the session leader.
    if arguments.detached && unistd::getsid(None) != Ok(unistd::getpid()) {
        unistd::setsid().map_err(|error| Failure::new(format!("cannot detach: {error}")))?;
    }
    if let Some(owner) = arguments.owner {
        exit_with_parent(owner)?;
    }
    if let Some(bytes) = arguments.await_room {
        // The pid file lets `stop` and `status` find the waiting node, if the disk has room for it.
        let _pid_file = PidFile::claim(&paths.pid_file(id));
        wait_for_space(&paths.node_dir(id), bytes);
    }
    server::raise_file_limit(registrations.has_code());
    let entities = registrations.entities;
    let main = move || {
        server::block_on(async move {
            let start_program = |node: &_| {
                let started = registrations.serve(node, &startup.cluster, startup.id);
                started.map_err(|error| ServeError::Other(error.to_string()))
            };
            server::run(&startup, entities, start_program).await
        })
    };
    let end = if entities == EntityTypes::NONE { main() } else { with_handler_stack(main) };
    match end.unwrap_or_else(|broken| Err(ServeError::Other(broken))) {
        Err(ServeError::DiskFull { what, bytes }) => {
            log::error!("{what}");
            Err(restart(Some(bytes)))
        }
        Err(ServeError::NeedsRestart(_)) => Err(restart(None)),
        end => Ok(end?),
    }
}

/// The stack of the main thread is too small for handlers, and the program cannot set it.
fn with_handler_stack<T: Send + 'static>(
    main: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let thread = user_code::spawn("node", main).map_err(|error| error.to_string())?;
    thread.join().unwrap_or_else(|_| Err("the node panicked".to_owned()))
}

/// Blocks until `bytes` are free. SIGTERM ends the process meanwhile.
fn wait_for_space(dir: &Path, bytes: u64) {
    for check in 0_u32.. {
        let free = server::free_bytes(dir);
        if check > 0 && free.is_none_or(|free| free >= bytes) {
            return;
        }
        if check.is_multiple_of(WARN_EVERY) {
            let mib = |bytes: u64| bytes >> 20;
            log::warn!(
                "the disk is full: {} MiB are free and this node needs {} MiB to start; free \
                 space on the disk of {}, and the node will start automatically",
                mib(free.unwrap_or(0)),
                mib(bytes),
                dir.display()
            );
        }
        thread::sleep(SPACE_CHECK_INTERVAL);
    }
}

/// Re-executes the same command line. With `bytes`, the new process first waits for that much free
/// space. Returns only on failure.
fn restart(bytes: Option<u64>) -> Failure {
    let mut arguments = env::args_os();
    let name = arguments.next().unwrap_or_default();
    let mut kept = Vec::new();
    while let Some(argument) = arguments.next() {
        if argument == AWAIT_ROOM {
            arguments.next();
        } else {
            kept.push(argument);
        }
    }
    let mut again = Command::new(platform::own_executable());
    again.arg0(name).args(kept);
    if let Some(bytes) = bytes {
        again.arg(AWAIT_ROOM).arg(bytes.to_string());
    }
    platform::signals::prepare_exec();
    Failure::new(format!("the node cannot restart itself: {}", again.exec()))
}

/// Makes this process get SIGTERM when the parent process `owner` exits.
fn exit_with_parent(owner: i32) -> Result<(), Failure> {
    platform::terminate_with_parent()
        .map_err(|error| Failure::new(format!("cannot watch parent process {owner}: {error}")))?;
    // If the parent exited before that call, the signal never comes.
    if unistd::getppid().as_raw() != owner {
        return Err(Failure::new(format!("process {owner}, which started this node, has ended")));
    }
    Ok(())
}
