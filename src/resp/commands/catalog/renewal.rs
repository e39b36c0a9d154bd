//! Lease renewal: exchanges reports with the peers, reads the catalog if they do not suffice, and
//! applies newer versions.

use super::{repair, store};
use crate::state::Shared;
use futures::future::select_ok;
use simpledynamo_actors::messages::{Broadcast, LocalGet, SendToPeers};
use simpledynamo_config::catalog::{Catalog, decode, encode};
use simpledynamo_protocol::outcome::Outcome;
use simpledynamo_protocol::{
    message::{News, Topic},
    node::catalog_lease::{CatalogReport, LEASE_MILLIS, REPORT_MILLIS},
    ring::NodeId,
};
use std::{rc::Rc, time::Duration};
use tokio::{
    sync::broadcast::error::RecvError,
    time::{Instant, sleep, timeout},
};

pub(super) const INTERVAL: Duration = Duration::from_millis(REPORT_MILLIS);
/// The interval while clients wait for a lease.
const RETRY: Duration = Duration::from_millis(50);
/// How long the node waits for one copy before it asks all, or for reports before it reads.
const HEDGE: Duration = Duration::from_millis(50);

/// Applies the newest copy in this node's own store. Copies hold only committed versions.
pub(crate) async fn load_local(shared: &Rc<Shared>) {
    for copy in &shared.catalog.copies {
        let record = shared.node.local_get.send(LocalGet { key: copy.contents.clone() }).await;
        if let Some(catalog) = record.ok().flatten().and_then(|it| decode(it.datum.value()?)) {
            apply(shared, catalog, None);
        }
    }
}

/// Runs until the node stops.
pub(crate) async fn run(shared: Rc<Shared>) {
    tokio::join!(
        receive_reports(&shared),
        send_reports(&shared),
        renew(&shared),
        repair::share_local_state(&shared),
        repair::complete_changes(&shared),
        repair::mark_users(&shared),
    );
}

/// Whether each periodic report goes to one random peer. Leases then come from reads.
fn gossips(shared: &Shared) -> bool {
    let ring = shared.ring();
    !ring.is_classic() && ring.is_large()
}

/// A report is sent as the notification that the primary copy was written.
fn report(shared: &Shared, is_urgent: bool) -> News {
    let report = shared.catalog.observed_lease().report(shared.clock.steady(), is_urgent);
    let (name, body) = (shared.catalog.primary[..].into(), encode(&report).into());
    News { topic: Topic::Written, name, body }
}

pub(super) fn send_report(shared: &Shared, is_urgent: bool) {
    shared.node.broadcast.do_send(Broadcast(report(shared, is_urgent)));
}

/// Sends a report to all peers, or in a large cluster to only those that `choose` returns.
fn spread_report<Peers>(shared: &Shared, is_urgent: bool, choose: impl FnOnce() -> Peers)
where
    Peers: IntoIterator<Item = NodeId>,
{
    if !gossips(shared) {
        return send_report(shared, is_urgent);
    }
    let message = report(shared, is_urgent).into();
    shared.node.clients.send.do_send(SendToPeers(Vec::from_iter(choose()), message));
}

async fn send_reports(shared: &Shared) {
    let random_peer = || {
        let peers: Vec<_> = shared.topology.peer_ids().collect();
        peers.get(usize::try_from(shared.random().checked_rem(peers.len() as u64)?).ok()?).copied()
    };
    loop {
        shared.catalog.lease().tick(shared.clock.steady());
        spread_report(shared, !shared.catalog.has_lease(), random_peer);
        renew_by_reports(shared);
        sleep(INTERVAL).await;
    }
}

async fn receive_reports(shared: &Shared) {
    let (cache, mut notifications) = (&shared.catalog, shared.node.notifications.subscribe());
    loop {
        let report: CatalogReport = match notifications.recv().await {
            Ok(News { topic: Topic::Written, name, body }) if name[..] == cache.primary[..] => {
                let Some(report) = decode(&body) else { continue };
                report
            }
            Ok(_) | Err(RecvError::Lagged(_)) => continue,
            Err(RecvError::Closed) => return,
        };
        let (from, is_urgent) = (report.node, report.is_urgent);
        shared.catalog.lease().receive(report);
        renew_by_reports(shared);
        if shared.catalog.lease().is_behind() {
            cache.owed_reports.borrow_mut().extend(is_urgent.then_some(from));
            cache.renewal.notify_one();
        } else if is_urgent {
            spread_report(shared, false, || Some(from));
        }
    }
}

fn renew_by_reports(shared: &Shared) {
    shared.catalog.lease().renew_by_reports(shared.clock.steady());
    publish_lease(shared);
}

/// Passes the state of the lease to the HTTP server and to waiting clients.
fn publish_lease(shared: &Shared) {
    // In this order, a pause between the two readings of a clock shortens the confirmation.
    let now = Instant::now();
    shared
        .settings
        .users
        .confirm_until(now + Duration::from_millis(shared.catalog.users_confirmed_for()));
    if shared.catalog.has_lease() {
        shared.catalog.is_wanted.set(false);
        shared.catalog.has_had_lease.set(true);
    }
    shared.catalog.progress.notify_waiters();
}

/// Whether the status exchange has heard from a peer within `period`.
fn is_heard(shared: &Shared, peer: NodeId, period: Duration) -> bool {
    shared.node.peers.of(peer).is_some_and(|status| status.heard.elapsed() < period)
}

async fn renew(shared: &Rc<Shared>) {
    let cache = &shared.catalog;
    let is_ending = || shared.catalog.lease().remaining(shared.clock.steady()) < LEASE_MILLIS / 2;
    let is_behind = || shared.catalog.lease().is_behind();
    let may_report = |node| {
        node == shared.settings.me || is_heard(shared, node, Duration::from_millis(LEASE_MILLIS))
    };
    let mut commands = 0;
    loop {
        // An idle node reads nothing, so that its statistics show only the work for its clients.
        let was_wanted = cache.is_wanted.take();
        let has_clients = std::mem::replace(&mut commands, shared.commands.get()) != commands;
        let is_in_use = was_wanted
            || (has_clients && shared.catalog.has_lease())
            || shared.catalog.has_replicated_users();
        if is_in_use && is_ending() && !is_behind() && !gossips(shared) {
            send_report(shared, true);
            renew_by_reports(shared);
            let reported = async {
                while is_ending() && shared.ring().nodes().all(may_report) {
                    cache.progressed().await;
                }
            };
            let _ = timeout(HEDGE, reported).await;
        }
        let is_required = shared.catalog.lease().is_read_due(shared.clock.steady());
        if is_required || is_behind() || (is_in_use && is_ending()) {
            // A read whose lease has already expired is useless, so a new one replaces it.
            let _ = timeout(Duration::from_millis(LEASE_MILLIS), renew_by_read(shared)).await;
        }
        renew_by_reports(shared);
        let waiting = cache.owed_reports.take();
        if !waiting.is_empty() {
            spread_report(shared, false, || waiting);
        }
        if !shared.catalog.has_lease() && was_wanted {
            sleep(RETRY).await;
        }
        let _ = timeout(INTERVAL, cache.renewal.notified()).await;
    }
}

/// Reads any one copy. A random one is asked first, so that an old copy is not read for ever.
pub(super) async fn renew_by_read(shared: &Rc<Shared>) -> Outcome<()> {
    let (cache, began) = (&shared.catalog, shared.clock.steady());
    let first = shared.random().checked_rem(cache.copies.len() as u64).ok_or("ERR no ranges")?;
    // Once ranges have moved, the copies may all lie on a few nodes. The primary copy is one more.
    let primary = (!shared.ring().is_classic()).then_some((&cache.primary, &cache.primary));
    let copies = cache.copies.iter().map(|copy| (&copy.version, &copy.contents)).chain(primary);
    let reads = copies.zip(0..).map(|((version, contents), index)| {
        Box::pin(async move {
            if index != first {
                sleep(HEDGE).await;
            }
            let version: u64 = store::read(shared, version).await?;
            if version > cache.get().version {
                apply(shared, store::read(shared, contents).await?, None);
            }
            Outcome::Ok(version)
        })
    });
    let version = select_ok(reads).await?.0;
    shared.catalog.lease().renew_by_read(began, version);
    publish_lease(shared);
    Ok(())
}

/// Puts a catalog in effect if it is newer. The connection `spared` stays open in any case.
pub(super) fn apply(shared: &Rc<Shared>, new: Catalog, spared: Option<u64>) {
    let old = shared.catalog.get();
    if new.version <= old.version {
        return;
    }
    if let Some(users) = new.users.as_ref().filter(|_| new.users != old.users) {
        shared.settings.users.install(users);
        shared.enforce_acl(spared);
    }
    for (name, value) in &new.settings {
        if old.settings.get(name) != Some(value) {
            shared.apply_setting(name, value);
        }
    }
    if new.script_generation != old.script_generation {
        shared.scripts.clear();
    }
    shared.catalog.lease().applied(new.version, new.users.is_some());
    shared.catalog.current.replace(Rc::new(new));
}
