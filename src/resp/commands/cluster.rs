//! `CLUSTER` and the other commands of Redis Cluster clients, on the cluster port.
//!
//! Every node appears as a primary without replicas. Any node serves any key, so no reply is
//! ever `ASK` or `CROSSSLOT`. `MOVED` only updates a stale slot map: see [`super::redirect`].

use super::{Action, Call, Failure, Frame, Spec, args, help_reply, reply, spec};
use crate::state::{
    Session, Shared,
    topology::{needs_listed_nodes, slots::SLOTS},
};
use simpledynamo_config::Address;
use simpledynamo_data::frame::Protocol;
use simpledynamo_data::value::placement::hash_slot;
use simpledynamo_protocol::ring::NodeId;
use std::{ops::Range, rc::Rc};

/// The group also selects the ACL category, `@connection`: applications need these commands.
const GROUP: &str = "connection";

/// Redis's text, by which some clients recognize a standalone server.
const DISABLED: Failure = Failure::Borrowed("ERR This instance has cluster support disabled");
const CUT_OFF: &str = "CLUSTERDOWN this node is cut off from a majority of the nodes; use another";
const LEAVING: &str = "CLUSTERDOWN this node is leaving the cluster; use another";

/// Without `loading`: a starting node refuses.
const FLAGS: &[&str] = &["noscript", "stale"];

pub(super) const COMMANDS: &[Spec] = &[
    spec::container("cluster", SUBCOMMANDS).about(GROUP, "3.0.0", "Describes the cluster."),
    spec::keyless("readonly", 1, accept).about(GROUP, "3.0.0", "Has no effect."),
    spec::keyless("readwrite", 1, accept).about(GROUP, "3.0.0", "Has no effect."),
    spec::keyless("asking", 1, accept).about(GROUP, "3.0.0", "Has no effect."),
];

const SUBCOMMANDS: &[Spec] = &[
    spec::keyless("cluster|slots", 2, describe_slots).flags(FLAGS).about(
        GROUP,
        "3.0.0",
        "Lists the slots with their nodes.",
    ),
    spec::keyless("cluster|shards", 2, |call| describe(call, shards)).flags(FLAGS).about(
        GROUP,
        "7.0.0",
        "Lists the nodes with their slots.",
    ),
    spec::keyless("cluster|nodes", 2, |call| describe(call, nodes)).flags(FLAGS).about(
        GROUP,
        "3.0.0",
        "Lists the nodes with their slots, as text.",
    ),
    spec::keyless("cluster|info", 2, |call| describe(call, info)).flags(FLAGS).about(
        GROUP,
        "3.0.0",
        "Returns the cluster's state.",
    ),
    spec::noscript("cluster|myid", 2, my_id).about(GROUP, "3.0.0", "Returns this node's id."),
    spec::noscript("cluster|keyslot", 3, key_slot).about(GROUP, "3.0.0", "Returns a key's slot."),
    spec::query("cluster|help", 2, help).about(GROUP, "5.0.0", "Lists the subcommands."),
];

/// A node as cluster clients see it.
struct SlotOwner {
    id: NodeId,
    is_me: bool,
    is_live: bool,
    address: Address,
    slots: Vec<Range<usize>>,
}

fn require_cluster_port(call: &Call<'_>) -> Result<(), Failure> {
    if call.session.endpoints.is_cluster_port() { Ok(()) } else { Err(DISABLED) }
}

fn accept(call: &mut Call<'_>) -> Result<Action, Failure> {
    require_cluster_port(call)?;
    reply(Frame::Ok)
}

/// `CLUSTER SLOTS` cannot list a node without slots. A later redirection to that node crashes phpredis
/// unless the slot has a replica, so each primary is then also listed as its own replica.
fn describe_slots(call: &mut Call<'_>) -> Result<Action, Failure> {
    if !needs_listed_nodes(&call.session.lib_name) {
        return describe(call, |owners| slots(owners, 1));
    }
    describe(call, |owners| {
        slots(owners, 1 + usize::from(owners.iter().any(|it| it.slots.is_empty())))
    })
}

/// Replies with a description of the current primaries.
fn describe(call: &Call<'_>, frame: fn(&[SlotOwner]) -> Frame) -> Result<Action, Failure> {
    require_cluster_port(call)?;
    let (shared, session) = (Rc::clone(call.shared), call.session.clone());
    let has_slots = call.spec.name != "cluster|info";
    Ok(Action::query(async move {
        shared.topology.probe_peers().await;
        if shared.topology.is_drained() {
            Frame::error(LEAVING)
        } else if shared.topology.is_in_minority() {
            Frame::error(CUT_OFF)
        } else {
            if has_slots {
                shared.topology.note_map_read(&session, &shared.clients);
            }
            frame(&owners(&shared, &session))
        }
    }))
}

/// Returns all nodes. One that is down has no slots, but clients must know it to be redirected to it.
fn owners(shared: &Shared, session: &Session) -> Vec<SlotOwner> {
    let (map, live) = (shared.topology.slot_map(), shared.topology.primaries());
    let owner = |id| {
        let address = shared.topology.cluster_address(id, session)?;
        let (is_me, slots) = (id == shared.settings.me, map.slots_of(id).cloned().collect());
        Some(SlotOwner { id, is_me, is_live: is_me || live.contains(&id), address, slots })
    };
    shared.topology.cluster_nodes().into_iter().filter_map(owner).collect()
}

/// Formats a node's id with the 40 characters that Redis's ids have.
pub(super) fn long_id(id: NodeId) -> String {
    format!("{:040}", id.0)
}

fn bounds(slots: &Range<usize>) -> [Frame; 2] {
    [slots.start, slots.end - 1].map(Frame::length)
}

fn slots(owners: &[SlotOwner], copies: usize) -> Frame {
    let mut runs: Vec<_> =
        owners.iter().flat_map(|owner| owner.slots.iter().map(move |run| (run, owner))).collect();
    runs.sort_by_key(|(run, _)| run.start);
    let entry = |(run, owner): (&Range<usize>, &SlotOwner)| {
        let node = Frame::Array(vec![
            Frame::text(owner.address.host.to_string()),
            Frame::Int(owner.address.port.into()),
            Frame::text(long_id(owner.id)),
            Frame::Map(Vec::new()),
        ]);
        Frame::Array(bounds(run).into_iter().chain(vec![node; copies]).collect())
    };
    Frame::Array(runs.into_iter().map(entry).collect())
}

fn shards(owners: &[SlotOwner]) -> Frame {
    let shard = |owner: &SlotOwner| {
        let host = Frame::text(owner.address.host.to_string());
        let node = Frame::map([
            ("id", Frame::text(long_id(owner.id))),
            ("port", Frame::Int(owner.address.port.into())),
            ("ip", host.clone()),
            ("endpoint", host),
            ("role", Frame::text("master")),
            ("replication-offset", Frame::Int(0)),
            ("health", Frame::text(if owner.is_live { "online" } else { "fail" })),
        ]);
        let slots = Frame::Array(owner.slots.iter().flat_map(bounds).collect());
        Frame::map([("slots", slots), ("nodes", Frame::Array(vec![node]))])
    };
    Frame::Array(owners.iter().map(shard).collect())
}

fn nodes(owners: &[SlotOwner]) -> Frame {
    let line = |owner: &SlotOwner| {
        let (id, Address { host, port }) = (long_id(owner.id), owner.address);
        let (flags, link) = match (owner.is_me, owner.is_live) {
            (true, _) => ("myself,master", "connected"),
            (false, true) => ("master", "connected"),
            (false, false) => ("master,fail", "disconnected"),
        };
        let runs = owner.slots.iter().map(|run| format!(" {}-{}", run.start, run.end - 1));
        format!("{id} {host}:{port}@0 {flags} - 0 0 0 {link}{}\n", runs.collect::<String>())
    };
    Frame::Verbatim(owners.iter().map(line).collect())
}

fn info(owners: &[SlotOwner]) -> Frame {
    Frame::Verbatim(format!(
        "cluster_state:ok\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{SLOTS}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{}\r\n\
         cluster_size:{}\r\ncluster_current_epoch:0\r\ncluster_my_epoch:0\r\n",
        owners.len(),
        owners.iter().filter(|owner| !owner.slots.is_empty()).count(),
    ))
}

fn my_id(call: &mut Call<'_>) -> Result<Action, Failure> {
    require_cluster_port(call)?;
    reply(Frame::text(long_id(call.shared.settings.me)))
}

fn key_slot(call: &mut Call<'_>) -> Result<Action, Failure> {
    require_cluster_port(call)?;
    let [_, _, key] = call.args else { return Err(call.wrong_arguments()) };
    reply(Frame::length(usize::from(hash_slot(key))))
}

/// Handles `CLIENT MAINT_NOTIFICATIONS ON|OFF [option value]...`. The options concern notifications
/// that this server never sends.
pub(super) fn maintenance_notifications(call: &mut Call<'_>) -> Result<Action, Failure> {
    require_cluster_port(call)?;
    let [_, _, switch, options @ ..] = call.args else { return Err(call.wrong_arguments()) };
    let is_on = args::is(switch, "ON");
    if !(is_on || args::is(switch, "OFF")) || !options.len().is_multiple_of(2) {
        return Err(args::SYNTAX);
    }
    if is_on && call.session.protocol != Protocol::Resp3 {
        return Err("ERR maintenance notifications need RESP3: send HELLO 3 first".into());
    }
    call.session.wants_slot_moves = is_on;
    call.shared.update_session(call.session);
    reply(Frame::Ok)
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    let lines = [
        "INFO",
        "    Return the cluster's state.",
        "KEYSLOT <key>",
        "    Return the key's hash slot.",
        "MYID",
        "    Return this node's id.",
        "NODES | SHARDS | SLOTS",
        "    List the nodes and their slots. Every node serves every slot.",
        "HELP",
        "    Print this help. The other subcommands need the node's `cluster` port.",
    ];
    help_reply("CLUSTER", &lines)
}
