//! Admission: which commands a node without a catalog lease runs, defers or refuses.

use crate::{
    commands::{blocking, transactions},
    state::{Action, Session, Shared, Spec, catalog::NO_LEASE},
};
use bytes::Bytes;
use simpledynamo_config::users::CLUSTER_USER;
use simpledynamo_data::frame::Frame;
use std::time::Duration;

pub(crate) enum LeaseAdmission {
    Run,
    Defer,
    Refuse(Action),
}

/// Whether a command may change the catalog. Later commands of its connection wait for it.
pub(crate) fn changes_catalog(spec: &Spec) -> bool {
    matches!(
        spec.name,
        "acl|setuser"
            | "acl|deluser"
            | "acl|load"
            | "acl|save"
            | "config|set"
            | "script|load"
            | "script|flush"
            | "function|load"
            | "function|delete"
            | "function|flush"
            | "function|restore"
            | "dynamo|catalog"
    )
}

/// Decides on a command that has waited for a lease for the time `waited`.
pub(crate) fn without_lease(
    shared: &Shared,
    session: &Session,
    args: &[Bytes],
    waited: Duration,
) -> LeaseAdmission {
    let Some(Ok(spec)) = args.first().map(|name| shared.table.look_up(name, args)) else {
        return LeaseAdmission::Run;
    };
    let is_cluster_user = match args {
        [_, name, _] if spec.name == "auth" => *name == CLUSTER_USER,
        _ => *session.user.name() == CLUSTER_USER && !matches!(spec.name, "auth" | "hello"),
    };
    let is_local = spec.has("loading");
    let is_discovery = ["sentinel|", "cluster|"].iter().any(|it| spec.name.starts_with(it));
    let is_refused_anyway =
        !is_local && (shared.loading.get() || (is_discovery && shared.topology.is_cut_off()));
    if is_refused_anyway || matches!(spec.name, "ping" | "quit") {
        return LeaseAdmission::Run;
    }
    // `SCRIPT LOAD` and `CONFIG SET` may need only this node, and otherwise fail by themselves.
    let is_replicated = changes_catalog(spec) && !matches!(spec.name, "script|load" | "config|set");
    // A partial backup reads the snapshots of nodes without a quorum.
    let is_local = is_local || spec.name == "dynamo|snapshot";
    let needs_quorum = !is_local || spec.name == "exec" || is_replicated;
    let is_late = waited >= shared.node.transactions.deadline;
    let is_trusted = is_cluster_user
        || !shared.catalog.has_unconfirmed_users()
        || (is_late && !shared.catalog.has_replicated_users());
    if is_trusted && !needs_quorum {
        return LeaseAdmission::Run;
    }
    // A local command needs the read too: reports renew nothing while a peer is down, or soon after
    // a start in a ring that has removed a node.
    if needs_quorum || !shared.loading.get() {
        shared.catalog.want_lease();
    }
    // A client that looks for a live node must not wait at one that has lost its peers.
    let is_isolated = || {
        shared.catalog.has_replicated_users()
            && shared.catalog.has_had_lease.get()
            && shared.topology.is_cut_off()
    };
    let activity = &session.activity;
    let blocks = spec.has("blocking") && !session.in_transaction() && blocking::may_block(args);
    let outlasts_outage = (blocks && activity.is_connected()) || activity.has_patience_left();
    if (!is_late && (needs_quorum || !is_isolated())) || outlasts_outage {
        return LeaseAdmission::Defer;
    }
    if activity.is_patient() {
        return LeaseAdmission::Refuse(Action::Disconnect);
    }
    let error = Frame::Error(transactions::refused(session, spec, args, NO_LEASE));
    // After a refused `MULTI` or `SELECT`, the rest of a pipeline must not run. After a refused
    // login, only a closed connection makes a client fail over.
    LeaseAdmission::Refuse(if needs_quorum { Action::Reply(error) } else { Action::Close(error) })
}
