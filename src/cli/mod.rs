//! The command line: one subcommand a file.
//!
//! Results go to standard output, all else to standard error. Exit codes: 0, 1 where something
//! failed, 2 where the command line or the configuration is wrong; with 2 nothing was started.
//! clap, because it checks, completes and documents arguments as people expect it.
//!
//! What they share with other users of processes is in `local`.

mod accept_loss;
mod backup;
mod check;
mod check_config;
mod data;
mod flow;
mod import;
mod init;
mod manual;
mod node;
mod offline;
mod restore_store;
mod signal;
mod simulate;
mod start;
mod status;
mod top;
mod torture;
mod up;

use crate::{
    common::{out, permissions},
    config::Cluster,
    local::{CONFIG, DATA_DIR, Place, client, failure::Failure, launch, quoted},
};
use clap::{Args, Parser, Subcommand, ValueEnum};
use simpledynamo_actors::settings::Replication;
use simpledynamo_protocol::ring::NodeId;
use std::path::PathBuf;

/// What may be asked for with `--replication`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Strategy {
    /// Any replica coordinates, a majority decides.
    Quorum,
    /// Writes enter at the head of a chain, reads go to its tail.
    Chain,
}

impl From<Strategy> for Replication {
    fn from(strategy: Strategy) -> Replication {
        match strategy {
            Strategy::Quorum => Replication::Quorum,
            Strategy::Chain => Replication::Chain,
        }
    }
}

const EXAMPLES: &str = "\
Examples:
  dynamo up                          start the five nodes of cluster.toml, Ctrl-C stops them
  redis-cli -p 11108 set greeting hello
  dynamo get greeting
  dynamo status
  dynamo flow                        the newest requests; --key, --slow, --failed draw them
  dynamo kill 5558                   as a crash: SIGKILL; every key stays readable and writable
  dynamo start 5558                  bring it back; it copies what it missed

Environment:
  DYNAMO_SECRET, DYNAMO_PASSWORD     win over `secret` and `password` of the configuration
  RUST_LOG                           wins over `level` of the configuration
  NO_COLOR                           no colours

Exit codes: 0 done, 1 failed, 2 usage or configuration.";

/// A linearizable, always available key-value store that speaks the Redis protocol.
#[derive(Debug, Parser)]
#[command(name = "dynamo", version, after_help = EXAMPLES)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub struct Arguments {
    #[command(flatten)]
    place: PlaceArguments,
    #[command(subcommand)]
    command: Command,
}

/// Where the cluster is described and kept.
#[derive(Args, Clone, Debug)]
struct PlaceArguments {
    /// The cluster's description; where there is no cluster.toml, the built-in ring of five.
    #[arg(long, global = true, value_name = "FILE", default_value = CONFIG)]
    config: PathBuf,
    /// Where the nodes keep their data: DIR/ID each.
    #[arg(long, global = true, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Write a cluster.toml, every field explained, to edit it.
    Init(init::InitArguments),
    /// Start every node of the cluster on this machine and stay in the foreground.
    ///
    /// Waits until all answer, prints where they are, and stops them all on Ctrl-C or SIGTERM. A
    /// node that is killed is not started again: `dynamo start ID` does. The nodes write their logs
    /// to DIR/ID/log, appended; above 4 MiB a log becomes DIR/ID/log.old and a new one begins.
    Up,
    /// Run one node in the foreground, log on standard error, until Ctrl-C or SIGTERM.
    Node(node::NodeArguments),
    /// Kill a node as a crash would: SIGKILL.
    Kill(OneNode),
    /// Stop a node without ending it: SIGSTOP. It looks dead to the others.
    Pause(OneNode),
    /// Let a paused node go on: SIGCONT.
    Resume(OneNode),
    /// Start a node in the background and wait until it answers.
    Start(OneNode),
    /// Let a stopped node vote although it has lost what it stored; acknowledged writes may be gone.
    ///
    /// For ranges of which two replicas or all three lost something, as after a power cut with
    /// `durability = "os"`. A replica that lost data must copy from both others before it votes. If
    /// two lost data, neither can, and the range stays unavailable.
    ///
    /// First run `dynamo restore-store ID` at each node that has set a damaged store aside. Then,
    /// one node at a time: stop it, accept its loss, start it. Do so until two replicas of the range
    /// vote, and choose the nodes with the most data. Refused where both others vote.
    AcceptLoss(accept_loss::AcceptLossArguments),
    /// Copy the records of a damaged store that a stopped node has set aside back into its store.
    ///
    /// For ranges with too few replicas left to copy from. Every record that can still be read is
    /// copied, unless the node has a newer one. The set-aside store stays unchanged. A learner stays
    /// a learner: `dynamo accept-loss ID` then lets it vote.
    RestoreStore(restore_store::RestoreStoreArguments),
    /// Show how every node is, as each says itself.
    Status(status::StatusArguments),
    /// Watch the ring in the terminal: load, latency, queues, suspicion of every node.
    ///
    /// Redrawn every second; q or Ctrl-C ends it. Where the output is no terminal use
    /// `dynamo status --watch`.
    Top,
    /// Check the configuration and show the ring it describes; start nothing.
    CheckConfig,
    /// Print the value of a key; exit code 1 if there is none.
    Get(data::GetArguments),
    /// Set a key to a value.
    Set(data::SetArguments),
    /// Delete a key.
    Del(data::DelArguments),
    /// Have an entity handle a message, and print the reply as JSON.
    Call(data::CallArguments),
    /// Write all keys of the running ring to a file, which `dynamo restore` and a Redis read.
    Backup(backup::BackupArguments),
    /// Put the keys of a backup into the ring.
    Restore(backup::RestoreArguments),
    /// Check whether a backup is whole; name the first part that is damaged.
    Verify(backup::VerifyArguments),
    /// Copy the keys of a Redis into the ring: from the running server, or from its RDB file.
    Import(import::ImportArguments),
    /// Show what happened to a request: every message and decision, as a sequence diagram.
    #[command(after_help = flow::EXAMPLES)]
    Flow(flow::FlowArguments),
    /// Decide whether a recorded history is linearizable.
    #[command(after_help = check::FORMAT)]
    Check(check::CheckArguments),
    /// Run a ring of five of its own under load and faults, and check what clients saw.
    ///
    /// Nothing of your cluster is touched: nodes, data and ports are temporary, `--config` and
    /// `--data-dir` are not used. One node at a time is killed, paused, cut off or slowed down while
    /// clients work at all five.
    #[command(after_help = torture::CAVEATS)]
    Torture(torture::TortureArguments),
    /// Run whole rings on simulated time, with faults drawn from seeds, and check all that must hold.
    ///
    /// Nothing is started and nothing is written: nodes, network, disks and clocks are simulated in
    /// this process, `--config` and `--data-dir` are not used. A failure names its seed and the
    /// command that replays it.
    #[command(after_help = simulate::EXAMPLES)]
    Simulate(simulate::SimulateArguments),
    /// Write man pages, and completions for bash, zsh and fish, to a folder.
    Manual(manual::ManualArguments),
}

/// A subcommand's node.
#[derive(Args, Debug)]
struct OneNode {
    /// The node's id, such as 5554.
    id: NodeId,
}

/// Does what the arguments say.
///
/// # Errors
/// It failed, or the configuration is wrong.
pub fn run(arguments: Arguments) -> Result<(), Failure> {
    let Arguments { place: PlaceArguments { config, data_dir }, command } = arguments;
    let place = Place { config, data_dir };
    match command {
        Command::Init(arguments) => init::run(&place, &arguments),
        Command::Check(arguments) => check::run(&arguments),
        Command::Verify(arguments) => backup::verify(&arguments),
        Command::Torture(arguments) => in_runtime(torture::run(&arguments)),
        Command::Simulate(arguments) => simulate::run(&arguments),
        Command::Manual(arguments) => manual::run(&arguments),
        command => with_cluster(&place.cluster()?, &place, command),
    }
}

/// The commands that need the configuration.
fn with_cluster(cluster: &Cluster, place: &Place, command: Command) -> Result<(), Failure> {
    // All that these write are the nodes' directories.
    permissions::files_are_private();
    match command {
        Command::Init(_)
        | Command::Check(_)
        | Command::Verify(_)
        | Command::Torture(_)
        | Command::Simulate(_)
        | Command::Manual(_) => Ok(()),
        Command::Up => in_runtime(up::run(cluster, place)),
        Command::Node(arguments) => node::run(cluster, place, &arguments),
        Command::Kill(node) => signal::kill(cluster, place, node.id),
        Command::Pause(node) => signal::pause(cluster, place, node.id),
        Command::Resume(node) => signal::resume(cluster, place, node.id),
        Command::Start(node) => in_runtime(start::run(cluster, place, node.id)),
        Command::AcceptLoss(arguments) => in_runtime(accept_loss::run(cluster, place, &arguments)),
        Command::RestoreStore(arguments) => restore_store::run(cluster, place, &arguments),
        Command::Top => in_runtime(top::run(cluster, place)),
        Command::Status(arguments) => in_runtime(status::run(cluster, place, &arguments)),
        Command::CheckConfig => check_config::run(cluster),
        Command::Get(arguments) => in_runtime(data::get(cluster, &arguments)),
        Command::Set(arguments) => in_runtime(data::set(cluster, &arguments)),
        Command::Import(arguments) => in_runtime(import::run(cluster, &arguments)),
        Command::Backup(arguments) => in_runtime(backup::back_up(cluster, &arguments)),
        Command::Restore(arguments) => in_runtime(backup::restore(cluster, place, &arguments)),
        Command::Flow(arguments) => in_runtime(flow::run(cluster, place, &arguments)),
        Command::Call(arguments) => in_runtime(data::call(cluster, &arguments)),
        Command::Del(arguments) => in_runtime(data::del(cluster, &arguments)),
    }
}

/// Runs a subcommand that waits for sockets or processes.
fn in_runtime(work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn arguments_are_consistent() {
        Arguments::command().debug_assert();
    }
}
