//! `ring apply`: changes the cluster until it is as `cluster.toml` describes it.
//!
//! Each edit is an ordinary request. An interrupted run can be repeated, because the
//! edits are always derived from the current map.

use super::{
    Failure, RemoteRing,
    change::{self, ChangeOptions},
    out,
};
use crate::{
    cli::{
        file_edits::{self, FileEdit},
        join::JoinArguments,
        start::{self, StartArguments},
    },
    config::{Cluster, Node},
};
use clap::Args;
use simpledynamo_actors::entity::EntityTypes;
use simpledynamo_protocol::ring::{NodeId, Ring, change::RingChange};
use std::net::{ToSocketAddrs, UdpSocket};

#[derive(Args, Debug)]
pub(super) struct ApplyArguments {
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
    /// Only show the differences.
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(
    remote: &mut RemoteRing<'_>,
    entities: EntityTypes,
    arguments: &ApplyArguments,
) -> Result<(), Failure> {
    let (ring, contact) = remote.contact().await?;
    let file = remote.cluster.clone().without_map();
    let name = file.file.display();
    note_other_edits(&ring, &file);
    let mut edits = file_edits::of_quorums(&file, remote.paths);
    edits.extend(file_edits::between(&ring, &file));
    if edits.is_empty() {
        if !ring.map().is_at_rest() && !arguments.dry_run {
            let running = remote.progress().await?;
            change::wait(remote, &running).await?;
        }
        return Ok(out::line(format!(
            "the ring has the nodes, zones, weights and replicas of {name}"
        ))?);
    }
    out::line(format!("{name} asks for:"))?;
    edits.iter().try_for_each(|edit| out::line(format!("  {edit}")))?;
    let Some(requests) = requests(&edits) else {
        return Err(Failure::new("nothing was changed: undo the edits that need a new cluster"));
    };
    let is_new =
        |node: &&Node| edits.contains(&FileEdit::Added(node.id)) && ring.node(node.id).is_none();
    let new_nodes = Vec::from_iter(file.nodes.iter().filter(is_new));
    if let Some(Node { id, peer, .. }) = new_nodes.iter().find(|node| !is_local(node)) {
        let join = remote.paths.command(&format!("start {id} --join"));
        return Err(Failure::new(format!(
            "nothing was changed: first run `{join}` on {}, with this file",
            peer.host
        )));
    }
    new_nodes
        .iter()
        .try_for_each(|it| out::line(format!("node {} will start on this host", it.id)))?;
    // The plan of a later step depends on the result of the earlier ones.
    if let Some(first) = requests.first().filter(|_| new_nodes.is_empty() && !arguments.yes) {
        change::run(remote, first.clone(), &ChangeOptions::DRY_RUN).await?;
    }
    if arguments.dry_run {
        return Ok(());
    }
    if !arguments.yes {
        change::confirm()?;
    }
    for node in new_nodes {
        let join = JoinArguments::at(contact.client);
        let arguments = StartArguments { id: node.id, join, ..StartArguments::default() };
        start::start(&file, remote.paths, entities, &arguments).await?;
    }
    let mut requests = requests.into_iter().peekable();
    while let Some(request) = requests.next() {
        // A zone or weight is merged into the running plan, so that fewer keys move twice.
        let is_merged =
            matches!(requests.peek(), Some(RingChange::Zone(..) | RingChange::Weight(..)));
        let result = change::run(remote, request, &ChangeOptions::confirmed(!is_merged)).await;
        result.inspect_err(|_| {
            out::note("this step has failed, and the earlier ones stay in effect")
        })?;
    }
    Ok(out::line(format!("the ring is as {name} describes it; copy that file to the other hosts"))?)
}

/// All additions are one request, and so are all removals, so that fewer keys move twice. `None` if
/// an edit is impossible.
fn requests(edits: &[FileEdit]) -> Option<Vec<RingChange>> {
    if let [FileEdit::Added(new), FileEdit::Dropped(old)] = edits {
        return Some(vec![RingChange::Replace { old: *old, new: *new, is_forced: false }]);
    }
    let mut requests = Vec::new();
    for edit in edits {
        let request = match (edit, requests.last_mut()) {
            (FileEdit::Added(id), Some(RingChange::Add { nodes, .. }))
            | (FileEdit::Dropped(id), Some(RingChange::Remove { nodes, .. })) => {
                nodes.push(*id);
                continue;
            }
            (FileEdit::Added(id), _) => RingChange::Add { nodes: vec![*id], is_forced: false },
            (FileEdit::Dropped(id), _) => {
                RingChange::Remove { nodes: vec![*id], is_immediate: false }
            }
            (FileEdit::Replicas { to, .. }, _) => RingChange::Replicas(*to),
            (FileEdit::Weight { id, to, .. }, _) => RingChange::Weight(*id, *to),
            (FileEdit::Zone { id, to, .. }, _) => RingChange::Zone(*id, to.clone()),
            (FileEdit::Fixed { .. }, _) => return None,
        };
        requests.push(request);
    }
    Some(requests)
}

/// Reports the edits of `[[node]]` tables that are no change of the ring.
fn note_other_edits(ring: &Ring, file: &Cluster) {
    let note = |id: NodeId, what| out::note(format!("node {id} {what}"));
    for table in file.tables() {
        if ring.map().removed.contains(&table.id) {
            note(table.id, "was removed, and an id is never reused: delete its table");
        } else if ring.node(table.id).is_some_and(|node| node.addresses != table.addresses) {
            note(
                table.id,
                "has other addresses in the file: see \"Addresses\" in docs/deployment.md",
            );
        }
    }
}

/// Whether the node's peer address belongs to this host.
fn is_local(node: &Node) -> bool {
    let mut addresses = node.peer.to_string().to_socket_addrs().into_iter().flatten();
    addresses.any(|address| UdpSocket::bind((address.ip(), 0)).is_ok())
}
