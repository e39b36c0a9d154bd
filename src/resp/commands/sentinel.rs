//! `SENTINEL`: the discovery commands of Redis Sentinel.
//!
//! Every node accepts every key, so each node names itself as the master, lists its peers as the
//! other Sentinels, and lists no replicas. Nothing is elected: a client that loses its node asks
//! the next Sentinel, and thereby gets a live node. A node that is starting, cut off or drained
//! refuses.

use super::{Action, Call, Failure, Frame, Spec, args, cluster, help_reply, reply, spec};
use crate::config::{Address, Node};

/// The group also selects the ACL category, `@connection`: applications need these commands.
const GROUP: &str = "connection";

const CUT_OFF: &str =
    "NOQUORUM this node is cut off from a majority of the nodes; use another node";
const LEAVING: &str = "ERR this node is leaving the cluster; use another node";

pub(super) const COMMANDS: &[Spec] = &[spec::container("sentinel", SUBCOMMANDS).about(
    GROUP,
    "2.8.4",
    "Lets Sentinel clients find a live node.",
)];

const SUBCOMMANDS: &[Spec] = &[
    discovery("sentinel|masters", 2, |call| answer(call, masters), "Lists this node as master."),
    discovery("sentinel|master", 3, |call| answer(call, master), "Describes this node as master."),
    discovery(
        "sentinel|get-master-addr-by-name",
        3,
        |call| answer(call, master_address),
        "Returns this node's address.",
    ),
    discovery("sentinel|sentinels", 3, |call| answer(call, sentinels), "Lists the other nodes."),
    discovery("sentinel|replicas", 3, |call| answer(call, replicas), "Returns an empty list."),
    discovery("sentinel|slaves", 3, |call| answer(call, replicas), "Returns an empty list."),
    spec::query("sentinel|help", 2, help).about(GROUP, "6.2.0", "Lists the subcommands."),
];

/// Defines a subcommand that is refused while the node is starting.
const fn discovery(
    name: &'static str,
    arity: i64,
    run: fn(&mut Call<'_>) -> Result<Action, Failure>,
    summary: &'static str,
) -> Spec {
    spec::keyless(name, arity, run).flags(&["noscript", "stale"]).about(GROUP, "2.8.4", summary)
}

fn answer(call: &Call<'_>, frame: fn(&Call<'_>) -> Frame) -> Result<Action, Failure> {
    if call.shared.topology.is_cut_off() {
        return Ok(Action::Close(Frame::error(CUT_OFF)));
    }
    if call.shared.topology.is_drained() {
        return Ok(Action::Close(Frame::error(LEAVING)));
    }
    call.shared.topology.note_sentinel_client(call.session);
    reply(frame(call))
}

fn client_address(call: &Call<'_>, node: &Node) -> Address {
    call.shared.settings.failover.advertised(node, node.client, call.session.endpoints.local)
}

/// Returns the fields that masters and Sentinels have in common. All values are strings.
fn instance(
    call: &Call<'_>,
    node: &Node,
    name: String,
    flags: &'static str,
) -> Vec<(Frame, Frame)> {
    let Address { host, port } = client_address(call, node);
    vec![
        field("name", name),
        field("ip", host),
        field("port", port),
        field("runid", cluster::long_id(node.id)),
        field("flags", flags),
    ]
}

fn field(name: &'static str, value: impl ToString) -> (Frame, Frame) {
    (Frame::text(name), Frame::text(value.to_string()))
}

fn masters(call: &Call<'_>) -> Frame {
    Frame::Array(vec![master(call)])
}

/// Describes this node under the requested name, or else under the configured one.
fn master(call: &Call<'_>) -> Frame {
    let settings = &call.shared.settings;
    let name = call.args.get(2).map_or_else(|| settings.failover.name.clone(), |it| args::text(it));
    let nodes = call.shared.topology.advertised_peers().len() + 1;
    let mut fields = instance(call, &settings.failover.own, name, "master");
    fields.extend([
        field("role-reported", "master"),
        field("config-epoch", 0),
        field("num-slaves", 0),
        field("num-other-sentinels", nodes.saturating_sub(1)),
        field("quorum", nodes / 2 + 1),
    ]);
    Frame::Map(fields)
}

fn master_address(call: &Call<'_>) -> Frame {
    let Address { host, port } = client_address(call, &call.shared.settings.failover.own);
    Frame::Array(vec![Frame::text(host.to_string()), Frame::text(port.to_string())])
}

fn sentinels(call: &Call<'_>) -> Frame {
    let describe = |peer: &Node| {
        let is_reachable = call.shared.topology.reachable(peer.id).is_some();
        let flags = if is_reachable { "sentinel" } else { "s_down,sentinel" };
        Frame::Map(instance(call, peer, peer.id.to_string(), flags))
    };
    Frame::Array(call.shared.topology.advertised_peers().iter().map(describe).collect())
}

fn replicas(_: &Call<'_>) -> Frame {
    Frame::Array(Vec::new())
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    let lines = [
        "GET-MASTER-ADDR-BY-NAME <name>",
        "    Return this node's address, for any name.",
        "MASTER <name>",
        "    Describe this node as the master, for any name.",
        "MASTERS",
        "    List this node as the only master, under the `name` of cluster.toml.",
        "REPLICAS <name>",
        "    Return an empty list. SLAVES is an alias.",
        "SENTINELS <name>",
        "    List the other nodes.",
        "HELP",
        "    Print this help.",
    ];
    help_reply("SENTINEL", &lines)
}
