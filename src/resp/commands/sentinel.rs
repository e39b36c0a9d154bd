//! `SENTINEL`: the discovery commands of Redis Sentinel.
//!
//! Every node accepts every key, so any live node can be a client's master, and nothing is elected.
//! On its client port a node names itself. On the Sentinel port all nodes name the same master to
//! one client host. A node that is starting, cut off or drained refuses.

use super::{
    Action, Call, Failure, Frame, Spec, args, cluster, dynamo::task, help_reply, reply, spec,
};
use crate::state::{Session, Shared, session::Port, topology::Topology};
use simpledynamo_config::{Address, Node};
use simpledynamo_protocol::ring::NodeId;
use std::rc::Rc;

/// The group also selects the ACL category, `@connection`: applications need these commands.
const GROUP: &str = "connection";

const CUT_OFF: &str =
    "NOQUORUM this node is cut off from a majority of the nodes; use another node";
const NO_MASTER: &str = "NOQUORUM this node is waiting for its peers; retry, or use another node";
const UNKNOWN_NAME: &str = "ERR No such master with that name";
const LEAVING: &str = "ERR this node is leaving the cluster; use another node";

pub(super) const COMMANDS: &[Spec] = &[spec::container("sentinel", SUBCOMMANDS).about(
    GROUP,
    "2.8.4",
    "Lets Sentinel clients find a live node.",
)];

const SUBCOMMANDS: &[Spec] = &[
    discovery("sentinel|masters", 2, |call| answer(call, masters), "Lists the master."),
    discovery("sentinel|master", 3, |call| answer(call, master), "Describes the master."),
    discovery(
        "sentinel|get-master-addr-by-name",
        3,
        |call| answer(call, master_address),
        "Returns the master's address.",
    ),
    discovery("sentinel|sentinels", 3, |call| answer(call, sentinels), "Lists the other nodes."),
    discovery("sentinel|replicas", 3, |call| answer(call, replicas), "Returns an empty list."),
    discovery("sentinel|slaves", 3, |call| answer(call, replicas), "Returns an empty list."),
    discovery(
        "sentinel|ckquorum",
        3,
        |call| answer(call, check_quorum),
        "Counts the usable Sentinels.",
    ),
    spec::noscript("sentinel|myid", 2, my_id).about(GROUP, "6.2.0", "Returns this node's id."),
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

/// The commands of the Sentinel port, with all their subcommands.
const PORT_COMMANDS: [&str; 15] = [
    "auth",
    "client",
    "command",
    "echo",
    "hello",
    "info",
    "ping",
    "psubscribe",
    "punsubscribe",
    "quit",
    "reset",
    "role",
    "sentinel",
    "subscribe",
    "unsubscribe",
];

/// Refuses a command that the Sentinel port does not have.
#[inline(never)]
pub(crate) fn check_command(spec: &Spec) -> Result<(), Failure> {
    let name = spec.name.split('|').next().unwrap_or_default();
    if PORT_COMMANDS.contains(&name) {
        return Ok(());
    }
    Err(format!("ERR unknown command '{name}' on the Sentinel port: use a client port").into())
}

/// The master and the Sentinels, as one client sees them.
struct Deployment<'a> {
    topology: &'a Topology,
    session: &'a Session,
    name: String,
    master: Node,
}

fn answer(call: &Call<'_>, frame: fn(&Deployment<'_>) -> Frame) -> Result<Action, Failure> {
    let topology = &call.shared.topology;
    if topology.is_cut_off() {
        return Ok(Action::Close(Frame::error(CUT_OFF)));
    }
    if topology.is_drained() {
        return Ok(Action::Close(Frame::error(LEAVING)));
    }
    let settings = &call.shared.settings.failover;
    let name = call.args.get(2).map_or_else(|| settings.name.clone(), |it| args::text(it));
    if call.session.endpoints.port != Port::Sentinel {
        topology.note_sentinel_client(call.session);
        return reply(frame(&Deployment {
            topology,
            session: call.session,
            name,
            master: settings.own,
        }));
    }
    // A client with another name would ignore `+switch-master`, and never fail over.
    if call.args.get(2).is_some_and(|name| *name != settings.name) {
        let wants_address = call.spec.name == "sentinel|get-master-addr-by-name";
        return if wants_address { reply(Frame::NilArray) } else { Err(UNKNOWN_NAME.into()) };
    }
    let shared = Rc::clone(call.shared);
    let session = call.session.clone();
    let name = settings.name.clone();
    let names_master = call.spec.name.contains("master");
    Ok(task(async move {
        let topology = &shared.topology;
        topology.await_masters().await;
        let master = topology.master_for(&session).ok_or(NO_MASTER)?;
        if names_master {
            topology.note_master_named(&session, &master);
        }
        Ok(frame(&Deployment { topology, session: &session, name, master }))
    }))
}

impl Deployment<'_> {
    fn master_address(&self) -> Address {
        self.topology.client_address(&self.master, self.session)
    }

    /// Returns the other Sentinels, each at the kind of port that the client has asked.
    fn sentinels(&self) -> Vec<(NodeId, Address)> {
        let is_sentinel_port = self.session.endpoints.port == Port::Sentinel;
        let port = if is_sentinel_port { Port::Sentinel } else { Port::Client };
        let entry = |peer: &Node| Some((peer.id, self.topology.address(peer, port, self.session)?));
        self.topology.advertised_peers().iter().filter_map(entry).collect()
    }
}

/// Returns the fields that masters and Sentinels have in common. All values are strings.
fn instance(id: NodeId, address: Address, name: &str, flags: &str) -> Vec<(Frame, Frame)> {
    vec![
        field("name", name),
        field("ip", address.host),
        field("port", address.port),
        field("runid", cluster::long_id(id)),
        field("flags", flags),
    ]
}

fn field(name: &'static str, value: impl ToString) -> (Frame, Frame) {
    (Frame::text(name), Frame::text(value.to_string()))
}

fn masters(seen: &Deployment<'_>) -> Frame {
    Frame::Array(vec![master(seen)])
}

fn master(seen: &Deployment<'_>) -> Frame {
    let sentinels = seen.sentinels().len() + 1;
    let mut fields = instance(seen.master.id, seen.master_address(), &seen.name, "master");
    fields.extend([
        field("role-reported", "master"),
        field("config-epoch", 0),
        field("num-slaves", 0),
        field("num-other-sentinels", sentinels - 1),
        field("quorum", sentinels / 2 + 1),
    ]);
    Frame::Map(fields)
}

fn master_address(seen: &Deployment<'_>) -> Frame {
    let Address { host, port } = seen.master_address();
    Frame::Array(vec![Frame::text(host.to_string()), Frame::text(port.to_string())])
}

fn sentinels(seen: &Deployment<'_>) -> Frame {
    let describe = |(id, address): (NodeId, Address)| {
        let is_reachable = seen.topology.reachable(id).is_some();
        let flags = if is_reachable { "sentinel" } else { "s_down,sentinel" };
        Frame::Map(instance(id, address, &id.to_string(), flags))
    };
    Frame::Array(seen.sentinels().into_iter().map(describe).collect())
}

fn check_quorum(seen: &Deployment<'_>) -> Frame {
    let others = seen.sentinels();
    let usable = 1 + others.iter().filter(|(id, _)| seen.topology.reachable(*id).is_some()).count();
    if 2 * usable <= others.len() + 1 {
        return Frame::error(format!(
            "NOQUORUM {usable} usable Sentinels. Not enough available Sentinels to reach the specified \
             quorum for this master"
        ));
    }
    Frame::Status(
        format!("OK {usable} usable Sentinels. Quorum and failover authorization can be reached")
            .into(),
    )
}

fn my_id(call: &mut Call<'_>) -> Result<Action, Failure> {
    reply(Frame::text(cluster::long_id(call.shared.settings.me)))
}

/// The lines of `INFO sentinel`. A node that can name no master reports itself as down.
pub(super) fn info(shared: &Shared, session: &Session) -> String {
    let (topology, settings) = (&shared.topology, &shared.settings.failover);
    let master = match session.endpoints.port {
        _ if topology.is_cut_off() || topology.is_drained() => None,
        Port::Sentinel => topology.master_for(session),
        Port::Client | Port::Cluster => Some(settings.own),
    };
    let status = if master.is_some() { "ok" } else { "sdown" };
    let (name, master) = (settings.name.clone(), master.unwrap_or(settings.own));
    let seen = Deployment { topology, session, name, master };
    let Address { host, port } = seen.master_address();
    format!(
        "sentinel_masters:1\nsentinel_tilt:0\nsentinel_running_scripts:0\n\
         sentinel_scripts_queue_length:0\n\
         master0:name={},status={status},address={host}:{port},slaves=0,sentinels={}",
        seen.name,
        seen.sentinels().len() + 1
    )
}

fn replicas(_: &Deployment<'_>) -> Frame {
    Frame::Array(Vec::new())
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    let lines = [
        "CKQUORUM <name>",
        "    Check that a majority of the Sentinels is reachable.",
        "GET-MASTER-ADDR-BY-NAME <name>",
        "    Return the master's address.",
        "MASTER <name>",
        "    Describe the master.",
        "MASTERS",
        "    List the only master, under the `name` of cluster.toml.",
        "MYID",
        "    Return this node's id.",
        "REPLICAS <name>",
        "    Return an empty list. SLAVES is an alias.",
        "SENTINELS <name>",
        "    List the other nodes.",
        "HELP",
        "    Print this help.",
    ];
    help_reply("SENTINEL", &lines)
}
