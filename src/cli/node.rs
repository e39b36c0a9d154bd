//! `node ID`: one node in the foreground.
//!
//! A node begins again by itself where its disk was full, and where its data directory turned out to be an older copy. The
//! process starts this program anew in its own place, with nothing left of the life before. After a full disk it waits for
//! room first.

use super::{Failure, Place};
use crate::{
    common::logger,
    config::Cluster,
    server::{self, ServeError},
};
use clap::Args;
use nix::{
    sys::{prctl, signal::Signal},
    unistd,
};
use simpledynamo_protocol::ring::NodeId;
use std::{
    env, os::unix::process::CommandExt, path::Path, process::Command, thread, time::Duration,
};

/// `node`
#[derive(Args, Debug)]
pub(super) struct NodeArguments {
    /// The node's id, such as 5554.
    id: NodeId,
    /// End when this process ends: how `up` leaves no nodes behind, however it dies.
    #[arg(long, hide = true, value_name = "PID")]
    owner: Option<i32>,
    /// Leave the terminal's session: how `start` starts a node that outlives the terminal.
    #[arg(long, hide = true)]
    detached: bool,
    /// Wait until so many bytes are free on the disk: how a node begins again that found it full.
    #[arg(long, hide = true, value_name = "BYTES")]
    await_room: Option<u64>,
}

/// What the process passes to its next life.
const AWAIT_ROOM: &str = "--await-room";
/// How often it is looked whether there is room; the first look comes as late, so that a disk that is full in another way
/// than `statvfs` shows is not written to without a pause.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How often a person is told of it.
const TELL_EVERY: u32 = 300;

/// Runs the node until a signal.
pub(super) fn run(
    cluster: &Cluster,
    place: &Place,
    arguments: &NodeArguments,
) -> Result<(), Failure> {
    let cluster = cluster.clone().for_node(arguments.id)?;
    let notice = place.check_data_dir(&[arguments.id])?;
    logger::init(cluster.level, arguments.id, &place.log(arguments.id));
    if let Some(notice) = notice {
        log::warn!("{notice}");
    }
    // A process that begins again leads its session already.
    if arguments.detached && unistd::getsid(None) != Ok(unistd::getpid()) {
        unistd::setsid().map_err(|error| Failure::new(format!("cannot detach: {error}")))?;
    }
    if let Some(owner) = arguments.owner {
        follow(owner)?;
    }
    if let Some(bytes) = arguments.await_room {
        await_room(&place.of(arguments.id), bytes);
    }
    let (id, data_dir) = (arguments.id, place.data_dir.clone());
    let life = async move { server::run(&cluster, id, &data_dir).await };
    match server::block_on(life).unwrap_or_else(|broken| Err(ServeError::Other(broken))) {
        Err(ServeError::NoRoom { what, bytes }) => {
            log::error!("{what}");
            Err(begin_again(Some(bytes)))
        }
        Err(ServeError::StartAgain(_)) => Err(begin_again(None)),
        end => Ok(end?),
    }
}

/// Returns when the disk has room. A signal ends the process as it ends any other.
fn await_room(dir: &Path, bytes: u64) {
    for look in 0_u32.. {
        let free = server::free_bytes(dir);
        if look > 0 && free.is_none_or(|free| free >= bytes) {
            return;
        }
        if look.is_multiple_of(TELL_EVERY) {
            let mib = |bytes: u64| bytes >> 20;
            log::warn!(
                "the disk is full: {} MiB are free and this node needs {} MiB to start; free room on the disk of {}, \
                 and the node starts by itself",
                mib(free.unwrap_or(0)),
                mib(bytes),
                dir.display()
            );
        }
        thread::sleep(LOOK_EVERY);
    }
}

/// The process becomes the same command once more, and waits first until so many bytes are free. Returns only where that
/// fails.
fn begin_again(bytes: Option<u64>) -> Failure {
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
    // Found under its own name where it has not been replaced meanwhile.
    let program = env::current_exe().ok().filter(|path| path.exists());
    let program = program.unwrap_or_else(|| "/proc/self/exe".into());
    let mut again = Command::new(program);
    again.arg0(name).args(kept);
    if let Some(bytes) = bytes {
        again.arg(AWAIT_ROOM).arg(bytes.to_string());
    }
    Failure::new(format!("the node cannot begin again: {}", again.exec()))
}

/// Asks the kernel for a SIGTERM when `owner`, the parent, ends.
fn follow(owner: i32) -> Result<(), Failure> {
    prctl::set_pdeathsig(Signal::SIGTERM)
        .map_err(|error| Failure::new(format!("cannot follow process {owner}: {error}")))?;
    // It may have ended before the call: then the kernel has nothing to tell any more.
    if unistd::getppid().as_raw() != owner {
        return Err(Failure::new(format!("process {owner}, which started this node, has ended")));
    }
    Ok(())
}
