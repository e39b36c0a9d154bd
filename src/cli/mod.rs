//! The command line, with one file per subcommand.
//!
//! Results go to standard output, everything else to standard error. The exit code is 0 on success,
//! 1 on failure, and 2 for a usage or configuration error, in which case nothing was started.
//! `status --check` has exit codes of its own.
//!
//! Code shared with the process harness is in `local`.

mod accept_loss;
mod backlogs;
mod backup;
mod check;
mod check_config;
mod convert;
mod dead_letters;
mod entities;
mod entity_faults;
mod entity_report;
mod file_edits;
mod flow;
mod foreign;
mod help;
mod host_name;
mod import;
mod init;
mod join;
mod keys;
mod links;
mod logs;
mod manual;
mod missing_types;
mod new;
mod node;
mod overwrite;
mod owner;
mod pending_settings;
mod probe;
mod restart;
mod restore_offline;
mod restore_online;
mod restore_store;
mod ring;
mod safe_to_stop;
mod signal;
mod simulate;
mod start;
mod status;
mod status_timeout;
mod stop;
#[cfg(feature = "tui")]
mod top;
mod torture;
mod up;
mod view_client;
mod workflows;

use crate::{
    api::{Joining, Registrations},
    common::{out, permissions, program_name},
    config::{Cluster, Placement},
    local::{CONFIG, ClusterPaths, DATA_DIR, client, failure::Failure, launch, quoted},
};
use clap::{Args, FromArgMatches, Parser, Subcommand, ValueEnum};
use simpledynamo_actors::entity::supervision::Policy;
use simpledynamo_actors::settings::Replication;
use simpledynamo_protocol::ring::NodeId;
use std::{ffi::OsStr, path::PathBuf, process::ExitCode};

/// The values of `--replication`.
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

/// The values of `--placement`.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum PlacementOption {
    /// By the SHA-1 of the key, as in the built-in configuration.
    Sha1,
    /// By the key's hash slot, as in a file that `init` writes.
    Slots,
}

impl From<PlacementOption> for Placement {
    fn from(option: PlacementOption) -> Placement {
        match option {
            PlacementOption::Sha1 => Placement::Sha1,
            PlacementOption::Slots => Placement::Slots,
        }
    }
}

const EXAMPLES: &str = "\
Examples:
  dynamo up                          start the five nodes of cluster.toml, Ctrl-C stops them
  redis-cli -p 11108 set greeting hello
  dynamo get greeting
  dynamo status                      healthy, degraded or unavailable, and the next step
  dynamo flow                        the newest requests; --key, --slow, --failed draw diagrams
  dynamo logs --follow               the logs of all nodes, merged by time
  dynamo kill 5558                   simulate a crash; every key stays readable and writable
  dynamo start 5558                  restart it; it copies what it missed
  dynamo ring status                 the nodes' shares; `ring add` and `ring remove` change them
  dynamo stop                        shut all nodes down

Environment:
  DYNAMO_SECRET, DYNAMO_PASSWORD     override `secret` and `password` in the configuration
  RUST_LOG                           overrides `level` in the configuration
  NO_COLOR                           disables colors

Exit codes: 0 success, 1 failure, 2 usage or configuration error.";

/// A fault-tolerant actor runtime, with a linearizable store that speaks the Redis protocol.
#[derive(Debug, Parser)]
#[command(name = "dynamo", version, after_help = EXAMPLES)]
#[command(subcommand_required = true, arg_required_else_help = true)]
struct Arguments {
    #[command(flatten)]
    paths: PathArguments,
    #[command(subcommand)]
    command: Command,
}

#[derive(Args, Clone, Debug)]
struct PathArguments {
    /// Configuration file. Without a cluster.toml, a built-in five-node cluster is used.
    #[arg(long, global = true, value_name = "FILE", env = "DYNAMO_CONFIG", default_value = CONFIG)]
    config: PathBuf,
    /// Data directory. Each node uses DIR/ID.
    #[arg(long, global = true, value_name = "DIR", env = "DYNAMO_DATA_DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Write a commented cluster.toml to edit.
    Init(init::InitArguments),
    /// Start all nodes on this host and stay in the foreground.
    ///
    /// Waits until all nodes answer, prints their addresses, and stops them on Ctrl-C, SIGTERM or
    /// SIGHUP. A killed node is not restarted: use `dynamo start ID`. Each node appends its log
    /// to DIR/ID/log, which is rotated to DIR/ID/log.old at 4 MiB.
    Up(missing_types::TypeGuard),
    /// Run one node in the foreground until Ctrl-C or SIGTERM, logging to standard error.
    Node(node::NodeArguments),
    /// Kill a node with SIGKILL, to simulate a crash.
    Kill(OneNode),
    /// Pause a node with SIGSTOP. It looks dead to the other nodes.
    Pause(OneNode),
    /// Resume a paused node with SIGCONT.
    Resume(OneNode),
    /// Start a node in the background and wait until it answers.
    Start(start::StartArguments),
    /// Shut down the nodes on this host, and the `dynamo up` that runs them.
    ///
    /// Sends SIGTERM to the nodes that run in the data directory, and waits until they have exited.
    /// They finish their commands and sync their stores first. An error in the configuration file
    /// is only a warning if the nodes were started with that file.
    Stop(stop::StopArguments),
    /// Restart the nodes on this host one by one, each when all others are in sync.
    ///
    /// The nodes then run this program, with the current configuration file.
    Restart(restart::RestartArguments),
    /// Let a stopped node vote although it has lost data; acknowledged writes may be gone.
    ///
    /// For ranges in which two or all three replicas lost data, as after a power cut with
    /// `durability = "os"`. A replica that lost data must copy from both others before it votes. If
    /// two lost data, neither can, and the range stays unavailable.
    ///
    /// First run `dynamo restore-store ID` at each node that has set a damaged store aside. Then,
    /// one node at a time: stop it, accept its loss, start it. Repeat until two replicas of the
    /// range vote, and choose the nodes with the most data. The command is refused if both other
    /// replicas vote, if one does not answer, or if the node has a set-aside store that was never
    /// restored. `dynamo status` names the next command.
    ///
    /// The command also unblocks a ring change whose keepers have lost data. All other nodes must
    /// then answer.
    AcceptLoss(accept_loss::AcceptLossArguments),
    /// Copy the records of a set-aside damaged store back into a stopped node's store.
    ///
    /// For ranges with too few replicas left to copy from. Every record that can still be read is
    /// copied, unless the node has a newer one. The set-aside store stays unchanged. A learner
    /// stays a learner: `dynamo accept-loss ID` then lets it vote.
    RestoreStore(restore_store::RestoreStoreArguments),
    /// Show whether the cluster is healthy, degraded or unavailable, and the state of every node.
    Status(status::StatusArguments),
    /// Run one node's health check; exit code 1 and the reason if it fails.
    ///
    /// For the probes of containers. The password and the TLS files come from the configuration and
    /// the environment, as for the node itself.
    Probe(probe::ProbeArguments),
    /// Add, remove and replace nodes, and change their shares, while the cluster serves.
    #[command(after_help = ring::EXAMPLES)]
    Ring(ring::RingArguments),
    /// Show live load, latency, queues and suspicions of every node.
    ///
    /// Refreshes every second; q or Ctrl-C quits. Without a terminal, use `dynamo status --watch`.
    Top,
    /// Validate the configuration and print the cluster's layout, without starting anything.
    CheckConfig,
    /// Print the value of a key; exit code 1 if the key does not exist.
    Get(keys::GetArguments),
    /// Set a key to a value.
    Set(keys::SetArguments),
    /// Delete a key.
    Del(keys::DelArguments),
    /// Send a message to an entity and print the reply as JSON.
    Call(keys::CallArguments),
    /// List entity types with their nodes, rates, waiting messages and quarantine, or show one entity.
    Entities(entities::EntitiesArguments),
    /// Start, await, signal, cancel, list and draw the runs of workflows.
    #[command(after_help = workflows::EXAMPLES)]
    Workflows(workflows::WorkflowsArguments),
    /// List, retry or drop the messages, timers and jobs that have failed too often.
    DeadLetters(dead_letters::DeadLettersArguments),
    /// Write one moment of the running cluster to an RDB file for `dynamo restore` or Redis.
    Backup(backup::BackupArguments),
    /// Load the keys of a backup into the cluster.
    ///
    /// The file's entities and jobs are paused until all keys are restored. After a failure, repeat
    /// the command, or run `dynamo entities resume`.
    Restore(backup::RestoreArguments),
    /// Verify a backup file, and report the first damaged part.
    Verify(backup::VerifyArguments),
    /// Rewrite a backup as an RDB file for one release of Redis or Valkey.
    Convert(convert::ConvertArguments),
    /// Copy the keys of Redis or Valkey into the cluster, from a running server or an RDB file.
    Import(import::ImportArguments),
    /// Show what happened to a request: every message and decision, as a sequence diagram.
    #[command(after_help = flow::EXAMPLES)]
    Flow(flow::FlowArguments),
    /// Print the logs of the nodes on this host, merged by time.
    #[command(after_help = logs::EXAMPLES)]
    Logs(logs::LogsArguments),
    /// Check whether a recorded history is linearizable.
    #[command(after_help = check::FORMAT)]
    Check(check::CheckArguments),
    /// Run a temporary five-node cluster under load and faults, and check the clients' history.
    ///
    /// Your cluster is not touched: nodes, data and ports are temporary, and `--config` and
    /// `--data-dir` are ignored. One node at a time is killed, paused, partitioned or slowed down
    /// while clients use all five.
    #[command(after_help = torture::CAVEATS)]
    Torture(torture::TortureArguments),
    /// Run clusters in deterministic simulation with seeded faults, and check all invariants.
    ///
    /// Nodes, network, disks and clocks are simulated in this process. Nothing is started or
    /// written, and `--config` and `--data-dir` are ignored. A failure prints its seed and the
    /// command that replays it.
    #[command(after_help = simulate::EXAMPLES)]
    Simulate(simulate::SimulateArguments),
    /// Write man pages and completions for bash, zsh and fish to a directory.
    Manual(manual::ManualArguments),
}

impl Command {
    /// Whether the running nodes are asked for the ring map first. The other subcommands need any
    /// one node or only the local ones, or follow the map by themselves.
    fn needs_all_nodes(&self) -> bool {
        matches!(
            self,
            Command::AcceptLoss(_)
                | Command::Status(_)
                | Command::Entities(_)
                | Command::Workflows(_)
                | Command::DeadLetters(_)
                | Command::Backup(_)
                | Command::Restore(_)
                | Command::Import(_)
                | Command::Flow(_)
        )
    }

    /// Whether the subcommand only reads, and must work at a node without a quorum.
    fn uses_cookies(&self) -> bool {
        matches!(self, Command::Backup(it) if it.partial)
            || matches!(self, Command::Ring(it) if it.only_reads())
    }

    fn needs_one_node(&self) -> bool {
        matches!(self, Command::Call(_) | Command::Del(_) | Command::Get(_) | Command::Set(_))
    }

    /// Whether the subcommand checks the identity of each node that it asks.
    fn ignores_foreign_nodes(&self) -> bool {
        matches!(self, Command::Restart(_) | Command::Ring(_) | Command::Status(_) | Command::Top)
    }
}

#[derive(Args, Debug)]
struct OneNode {
    /// The node's id, such as 5554.
    id: NodeId,
}

/// Begins a program that has the subcommands of `dynamo`, with its own entity types and jobs.
///
/// ```no_run
/// fn main() -> std::process::ExitCode {
///     // Register entity types and job functions before `main`, with `with` and `jobs`.
///     simpledynamo::program().main()
/// }
/// ```
#[must_use]
pub fn program() -> Joining {
    Joining::new(ClusterPaths { config: CONFIG.into(), data_dir: DATA_DIR.into() })
}

impl Joining {
    /// Runs the subcommand on this process's command line, such as `up`, `node` or `status`, and
    /// returns its exit code. The nodes have the registered entity types and job functions.
    ///
    /// The builder's configuration file and data directory are the defaults of `--config` and
    /// `--data-dir`. A usage error or `--help` ends the process.
    ///
    /// # Panics
    /// If it is called inside an async runtime.
    pub fn main(self) -> ExitCode {
        program_name::adopt();
        match run(self) {
            Ok(()) => ExitCode::SUCCESS,
            Err(failure) => {
                failure.print();
                failure.code()
            }
        }
    }
}

/// clap takes only static default values.
fn leaked(path: PathBuf) -> &'static OsStr {
    Box::leak(path.into_boxed_path()).as_os_str()
}

fn run(program: Joining) -> Result<(), Failure> {
    let (defaults, registrations) =
        program.validate(Policy::STANDALONE).map_err(|error| Failure::usage(error.to_string()))?;
    let definition = help::command()
        .mut_arg("config", |option| option.default_value(leaked(defaults.config)))
        .mut_arg("data_dir", |option| option.default_value(leaked(defaults.data_dir)));
    // On a usage error, clap prints it and exits with 2.
    let matches = definition.get_matches();
    if let Some((new::NAME, matches)) = matches.subcommand() {
        let arguments = new::NewArguments::from_arg_matches(matches);
        return new::run(&arguments.unwrap_or_else(|error| error.exit()));
    }
    let arguments = Arguments::from_arg_matches(&matches);
    let arguments = arguments.unwrap_or_else(|error| error.exit());
    let Arguments { paths: PathArguments { config, data_dir }, command } = arguments;
    let paths = ClusterPaths { config, data_dir };
    if matches!(command, Command::Node(_)) {
        simpledynamo_actors::platform::signals::exit_on_termination()?;
    }
    match command {
        Command::Init(arguments) => init::run(&paths, &arguments),
        Command::Check(arguments) => check::run(&arguments),
        Command::Verify(arguments) => backup::verify(&arguments),
        Command::Convert(arguments) => convert::run(&arguments),
        // Their workloads include scripts.
        Command::Torture(_) | Command::Simulate(_) if !cfg!(feature = "lua") => {
            Err(needs_feature("lua"))
        }
        Command::Torture(arguments) => in_runtime(torture::run(&arguments)),
        Command::Simulate(arguments) => simulate::run(&arguments),
        Command::Manual(arguments) => manual::run(&arguments),
        Command::Status(arguments) if arguments.check => status::check(&paths, &arguments),
        command => {
            let mut cluster = match (paths.cluster(), &command) {
                (Err(invalid), Command::Stop(arguments)) => {
                    return in_runtime(stop::run_without_config(&paths, arguments, invalid.into()));
                }
                (cluster, _) => cluster?,
            };
            if command.uses_cookies() {
                cluster = cluster.with_cookies(&paths.data_dir);
            }
            let tolerates_some = command.needs_one_node() || command.ignores_foreign_nodes();
            if tolerates_some || command.needs_all_nodes() {
                let current = async {
                    match command {
                        Command::Backup(_) => client::ring::confirmed(&cluster).await,
                        Command::Import(ref it) if it.reads_cluster() => {
                            client::ring::confirmed(&cluster).await
                        }
                        Command::Status(_) => client::ring::checked(&cluster).await,
                        _ if command.needs_all_nodes() => Ok(client::ring::current(&cluster).await),
                        _ => Ok(cluster.clone()),
                    }
                };
                let own = foreign::check(&cluster, &paths, tolerates_some);
                let (own, current) = in_runtime(async { Ok(tokio::join!(own, current)) })?;
                let own = own?;
                cluster = current.map_err(Failure::new)?;
                if command.needs_one_node() {
                    cluster.nodes = own;
                }
            }
            with_cluster(&cluster, &paths, command, registrations)
        }
    }
}

/// Runs a subcommand that needs the configuration.
fn with_cluster(
    cluster: &Cluster,
    paths: &ClusterPaths,
    command: Command,
    registrations: Registrations,
) -> Result<(), Failure> {
    let entities = registrations.entities;
    // The files that these commands write hold keys and values, so they are private.
    permissions::set_private_umask();
    // A node activates the placement itself, once it has compared it with its cluster's.
    if !matches!(command, Command::Node(_)) {
        let placement = cluster.map.as_ref().map_or(cluster.placement, |it| it.map().placement);
        placement.activate().map_err(Failure::new)?;
    }
    match command {
        Command::Init(_)
        | Command::Check(_)
        | Command::Verify(_)
        | Command::Convert(_)
        | Command::Torture(_)
        | Command::Simulate(_)
        | Command::Manual(_) => Ok(()),
        Command::Up(guard) => in_runtime(up::run(cluster, paths, entities, &guard)),
        Command::Node(arguments) => {
            backup::register_for_sync(cluster, paths);
            node::run(cluster, paths, &arguments, registrations)
        }
        Command::Kill(node) => signal::kill(cluster, paths, node.id),
        Command::Pause(node) => signal::pause(cluster, paths, node.id),
        Command::Resume(node) => signal::resume(cluster, paths, node.id),
        Command::Start(arguments) => in_runtime(start::run(cluster, paths, entities, &arguments)),
        Command::Stop(arguments) => in_runtime(stop::run(cluster, paths, &arguments)),
        Command::Restart(arguments) => {
            in_runtime(restart::run(cluster, paths, entities, &arguments))
        }
        Command::AcceptLoss(arguments) => in_runtime(accept_loss::run(cluster, paths, &arguments)),
        Command::RestoreStore(arguments) => restore_store::run(cluster, paths, &arguments),
        #[cfg(feature = "tui")]
        Command::Top => in_runtime(top::run(cluster, paths)),
        #[cfg(not(feature = "tui"))]
        Command::Top => Err(needs_feature("tui")),
        Command::Status(arguments) => in_runtime(status::run(cluster, paths, &arguments)),
        Command::Probe(arguments) => in_runtime(probe::run(cluster, &arguments)),
        Command::Ring(arguments) => in_runtime(ring::run(cluster, paths, entities, arguments)),
        Command::CheckConfig => check_config::run(cluster, paths),
        Command::Get(arguments) => in_runtime(keys::get(cluster, &arguments)),
        Command::Set(arguments) => in_runtime(keys::set(cluster, &arguments)),
        Command::Import(arguments) => in_runtime(import::run(cluster, &arguments)),
        Command::Backup(arguments) => in_runtime(backup::back_up(cluster, &arguments)),
        Command::Restore(arguments) => in_runtime(backup::restore(cluster, paths, &arguments)),
        Command::Flow(mut arguments) => {
            arguments.groups = cluster.groups.clone();
            in_runtime(flow::run(cluster, paths, &arguments))
        }
        Command::Logs(arguments) => logs::run(cluster, paths, &arguments),
        Command::Call(arguments) => in_runtime(keys::call(cluster, &arguments)),
        Command::Entities(arguments) => in_runtime(entities::run(cluster, paths, &arguments)),
        Command::Workflows(arguments) => in_runtime(workflows::run(cluster, paths, &arguments)),
        Command::DeadLetters(arguments) => in_runtime(dead_letters::run(cluster, &arguments)),
        Command::Del(arguments) => in_runtime(keys::del(cluster, &arguments)),
    }
}

fn needs_feature(name: &str) -> Failure {
    Failure::usage(format!(
        "this subcommand needs the Cargo feature `{name}` of simpledynamo, and this program was \
         built without it"
    ))
}

fn in_runtime<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_consistent() {
        help::command().debug_assert();
    }
}
