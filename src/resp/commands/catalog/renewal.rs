//! Lease renewal: exchanges reports with the peers, reads the catalog if they do not suffice, and
//! applies newer versions.

use super::{repair, store};
use crate::{
    catalog::{Catalog, decode, encode},
    resp::state::Shared,
};
use futures::future::select_ok;
use simpledynamo_actors::messages::{Broadcast, LocalGet};
use simpledynamo_data::common::args::Failure;
use simpledynamo_protocol::{
    message::{News, Topic, status::FORMAT_CATALOG},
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
    );
}

/// Broadcasts a report as the notification that the primary copy was written, which older versions
/// ignore.
pub(super) fn send_report(shared: &Shared, is_urgent: bool) {
    let report = shared.catalog.lease.borrow().report(shared.clock.steady(), is_urgent);
    let (name, body) = (shared.catalog.primary[..].into(), encode(&report).into());
    shared.node.broadcast.do_send(Broadcast(News { topic: Topic::Written, name, body }));
}

async fn send_reports(shared: &Shared) {
    loop {
        shared.catalog.lease.borrow_mut().tick(shared.clock.steady());
        send_report(shared, !shared.has_lease());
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
        let is_urgent = report.is_urgent;
        cache.lease.borrow_mut().receive(report);
        renew_by_reports(shared);
        if cache.lease.borrow().is_behind() {
            cache.owes_report.set(cache.owes_report.get() || is_urgent);
            cache.renewal.notify_one();
        } else if is_urgent {
            send_report(shared, false);
        }
    }
}

fn renew_by_reports(shared: &Shared) {
    shared.catalog.lease.borrow_mut().renew_by_reports(shared.clock.steady());
    publish_lease(shared);
}

/// Passes the state of the lease to the HTTP server and to waiting clients.
fn publish_lease(shared: &Shared) {
    // In this order, a pause between the two readings of a clock shortens the confirmation.
    let now = Instant::now();
    shared.settings.users.confirm_until(now + Duration::from_millis(shared.users_confirmed_for()));
    if shared.has_lease() {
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
    let is_ending = || cache.lease.borrow().remaining(shared.clock.steady()) < LEASE_MILLIS / 2;
    let is_behind = || cache.lease.borrow().is_behind();
    let may_report = |node| {
        node == shared.settings.me
            || (shared.node.peers.reads(node, FORMAT_CATALOG)
                && is_heard(shared, node, Duration::from_millis(LEASE_MILLIS)))
    };
    let mut commands = 0;
    loop {
        // An idle node reads nothing, so that its statistics show only the work for its clients.
        let was_wanted = cache.is_wanted.take();
        let has_clients = std::mem::replace(&mut commands, shared.commands.get()) != commands;
        let is_in_use =
            was_wanted || (has_clients && shared.has_lease()) || shared.has_replicated_users();
        if is_in_use && is_ending() && !is_behind() {
            send_report(shared, true);
            renew_by_reports(shared);
            let reported = async {
                while is_ending() && shared.settings.ring.nodes().all(may_report) {
                    cache.progressed().await;
                }
            };
            let _ = timeout(HEDGE, reported).await;
        }
        if is_behind() || (is_in_use && is_ending()) {
            // A read whose lease has already expired is useless, so a new one replaces it.
            let _ = timeout(Duration::from_millis(LEASE_MILLIS), renew_by_read(shared)).await;
        }
        renew_by_reports(shared);
        if cache.owes_report.take() {
            send_report(shared, false);
        }
        if !shared.has_lease() && was_wanted {
            sleep(RETRY).await;
        }
        let _ = timeout(INTERVAL, cache.renewal.notified()).await;
    }
}

/// Reads any one copy. A random one is asked first, so that an old copy is not read for ever.
pub(super) async fn renew_by_read(shared: &Rc<Shared>) -> Result<(), Failure> {
    let (cache, began) = (&shared.catalog, shared.clock.steady());
    let first = shared.random().checked_rem(cache.copies.len() as u64).ok_or("ERR no ranges")?;
    let reads = cache.copies.iter().zip(0..).map(|(copy, index)| {
        Box::pin(async move {
            if index != first {
                sleep(HEDGE).await;
            }
            let version: u64 = store::read(shared, &copy.version).await?;
            if version > cache.get().version {
                apply(shared, store::read(shared, &copy.contents).await?, None);
            }
            Ok::<_, Failure>(version)
        })
    });
    let version = select_ok(reads).await?.0;
    cache.lease.borrow_mut().renew_by_read(began, version);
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
    shared.catalog.lease.borrow_mut().applied(new.version, new.users.is_some());
    shared.catalog.current.replace(Rc::new(new));
}
