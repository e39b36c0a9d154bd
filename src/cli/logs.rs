//! `logs`: prints the logs of the nodes in the data directory, merged by time and filtered.

use super::{ClusterPaths, Failure, keys::InDatabase, out};
use crate::{
    common::{log_line::LogLine, program_name},
    config::Cluster,
    local::merged_log::{LogMerger, POLL_INTERVAL, print},
};
use clap::Args;
use simpledynamo_actors::flow::{ActorKey, ShortKey, request_id, stored_key};
use simpledynamo_data::value::key_groups::display_name;
use simpledynamo_protocol::{record::dedup::OpId, ring::NodeId};

pub(super) const EXAMPLES: &str = "\
Examples:
  dynamo logs --follow                  all lines, and new ones until Ctrl-C
  dynamo logs --node 5558               a node's lines, and the messages from and to it
  dynamo logs --actor detector          the failure detectors of all nodes
  dynamo logs --request 5554-17-203     the messages of one request

A line must match all filters. Messages are logged only by nodes that run with RUST_LOG=flow=debug.";

const MESSAGES_HINT: &str = "nodes log their messages only with RUST_LOG=flow=debug";

#[derive(Args, Debug)]
pub(super) struct LogsArguments {
    /// Also print new lines as they are written, until Ctrl-C.
    #[arg(long, short)]
    follow: bool,
    /// Only lines of this node, and messages from or to it.
    #[arg(long, value_name = "ID")]
    node: Option<NodeId>,
    /// Only lines of this actor, and messages from or to it: router, 5554/router, a remote actor or
    /// an entity.
    #[arg(long, value_name = "NAME")]
    actor: Option<String>,
    /// Only messages that name this key or its key group, or are from or to this entity.
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    #[command(flatten)]
    database: InDatabase,
    /// Only lines about this request. IDs come from DYNAMO LAST and from error replies.
    #[arg(long, value_name = "ID", value_parser = request_id)]
    request: Option<OpId>,
}

pub(super) fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    arguments: &LogsArguments,
) -> Result<(), Failure> {
    let nodes: Vec<_> = paths.nodes_with_logs().collect();
    // A removed node is not in the cluster, but may still have its log.
    if let Some(node) = arguments.node.filter(|node| !nodes.contains(node)) {
        cluster.node(node)?;
    }
    if nodes.is_empty() {
        return Err(Failure::new(program_name::in_hints(&format!(
            "no log can be read in {}: name the data directory with --data-dir DIR. A node that \
             runs as a service or with `dynamo node` logs to standard error instead",
            paths.data_dir.display()
        ))));
    }
    let mut merger = LogMerger::at_start(paths);
    let mut lines = poll(&mut merger, cluster, paths, arguments)?;
    lines.extend(merger.flush());
    match (lines.is_empty(), arguments.follow) {
        (true, false) => return Err(Failure::new(format!("no line matches; {MESSAGES_HINT}"))),
        (true, true) => out::note(format!("no line matches yet; {MESSAGES_HINT}")),
        (false, _) => {}
    }
    loop {
        print(&Vec::from_iter(lines.into_iter().map(|it| with_readable_key(&it).unwrap_or(it))))?;
        if !arguments.follow {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
        lines = poll(&mut merger, cluster, paths, arguments)?;
    }
}

/// The log files keep a register's stored key, which the filters cannot confuse with a client key.
fn with_readable_key(line: &str) -> Option<String> {
    let logged = LogLine::parse(line).message()?.key?;
    let key: ShortKey = logged.strip_prefix('"')?.strip_suffix('"')?.parse().ok()?;
    Some(line.replacen(logged, &format!("\"{}\"", display_name(key.start())?), 1))
}

fn poll(
    merger: &mut LogMerger,
    cluster: &Cluster,
    paths: &ClusterPaths,
    arguments: &LogsArguments,
) -> Result<Vec<String>, Failure> {
    let mut failure = None;
    let lines = merger.poll(
        |logger, line| arguments.selects(cluster, logger, line),
        |id, error| failure = Some(format!("cannot read {}: {error}", paths.log(id).display())),
    );
    failure.map_or(Ok(lines), |text| Err(Failure::new(text)))
}

impl LogsArguments {
    /// Whether a line in the log of node `logger` passes the filters.
    fn selects(&self, cluster: &Cluster, logger: NodeId, line: &LogLine<'_>) -> bool {
        let message = line.message();
        let endpoints = || message.iter().flat_map(|message| message.endpoints);
        let has_entity = |key: &str| {
            endpoints().any(|it| it.starts_with('"') && it == format!("{:?}", stored_key(key)))
        };
        let has_node =
            |node| node == logger || endpoints().any(|it| split_address(it).0 == Some(node));
        let has_actor = |actor: &str| {
            let (node, name) = split_address(actor);
            let module = line.target.split("::").nth(1).map(|module| (Some(logger), module));
            let mut actors = endpoints().map(split_address).chain(module);
            let quoted = format!("{actor:?}");
            let mut remote = endpoints().filter_map(|it| ActorKey::parse(unquoted(it)));
            let supervised = line.text.strip_prefix("the remote actor ");
            let event = supervised.and_then(|text| text.strip_prefix(name));
            has_entity(actor)
                || remote.any(|it| it.matches(unquoted(&quoted)))
                || event.is_some_and(|it| it.starts_with(' ')) && node.is_none_or(|it| it == logger)
                || actors.any(|it| it.1 == name && (node.is_none() || it.0 == node))
        };
        let has_key = |key: &str| {
            let stored = self.database.db.key(key.as_bytes());
            // Commands and replies name the member of a key group, other messages its register.
            let keys = [cluster.groups.register_of(&stored), stored];
            let logged = keys.map(|key| format!("{:?}", ShortKey::of(&key)));
            let named = message.as_ref().and_then(|message| message.key);
            has_entity(key) || logged.iter().any(|key| named == Some(key.as_str()))
        };
        let has_request = |request: OpId| {
            let id = request.to_string();
            let text = message.as_ref().map_or(line.text, |message| message.requests);
            text.split(|c: char| !c.is_ascii_digit() && c != '-').any(|word| word == id)
        };
        self.node.is_none_or(has_node)
            && self.actor.as_deref().is_none_or(has_actor)
            && self.key.as_deref().is_none_or(has_key)
            && self.request.is_none_or(has_request)
    }
}

/// Removes the quotes, but keeps the escapes.
fn unquoted(text: &str) -> &str {
    text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text)
}

/// Splits `5554/router` into node and actor. Any other text is an actor without a node.
fn split_address(text: &str) -> (Option<NodeId>, &str) {
    let split = text.split_once('/').and_then(|(node, name)| Some((node.parse().ok()?, name)));
    split.map_or((None, text), |(node, name)| (Some(node), name))
}
