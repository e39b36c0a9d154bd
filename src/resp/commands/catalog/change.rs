//! Catalog changes: a compare-and-set of the primary copy, the copies, and the wait for all nodes.

use super::{renewal, store};
use crate::state::{Action, Shared};
use simpledynamo_actors::messages::errors;
use simpledynamo_config::catalog::{Catalog, encode};
use simpledynamo_data::{common::args::Failure, frame::Frame};
use simpledynamo_protocol::outcome::{CommandError, Outcome};
use std::{rc::Rc, time::Duration};
use tokio::time::{sleep, timeout};

/// How often a change asks the peers again for their confirmation.
const ASK_INTERVAL: Duration = Duration::from_millis(100);
/// The longest backoff of a change that has lost a conflict, in milliseconds.
const BACKOFF_MILLIS: u64 = 50;

/// Decides which change yields in a conflict, so that no flood of other changes delays a revocation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    /// A change of users. The client's connection stays open even if its user is revoked.
    Users { client: Option<u64> },
    /// A change of settings or functions, or `SCRIPT FLUSH`.
    Other,
}

/// Returns the action for a command that changes the catalog. The work runs as a task of its own,
/// so that a client that disconnects does not leave the change incomplete.
pub(crate) fn detached(work: impl Future<Output = Outcome> + 'static) -> Action {
    Action::Task(Box::pin(async move {
        let done = tokio::task::spawn_local(work).await;
        done.unwrap_or_else(|_| errors::into_outcome(None, false).map(Frame::from))
    }))
}

/// Commits an edit, and puts it in effect at all nodes. `edit` runs again after a conflict.
pub(crate) async fn change<T>(
    shared: &Rc<Shared>,
    kind: ChangeKind,
    mut edit: impl FnMut(&mut Catalog) -> Result<T, Failure>,
) -> Outcome<T> {
    // Applications repeat `CONFIG SET` and `FUNCTION LOAD` at each start. A repetition needs no
    // quorum, because a node with a lease has every change that has returned.
    let cached = shared.catalog.get();
    if kind == ChangeKind::Other
        && shared.catalog.has_lease()
        && shared.catalog.lease().is_settled(cached.version)
    {
        let mut new = (*cached).clone();
        if let Some(result) = edit(&mut new).ok().filter(|_| new == *cached) {
            return Ok(result);
        }
    }
    let (version, result) = commit(shared, kind, edit).await?;
    // An edit without effect is settled too: it may be the retry of an incomplete change.
    settle(shared, version).await?;
    Ok(result)
}

/// Commits an edit to the primary copy, and puts it in effect at this node. Returns its version.
pub(super) async fn commit<T>(
    shared: &Rc<Shared>,
    kind: ChangeKind,
    mut edit: impl FnMut(&mut Catalog) -> Result<T, Failure>,
) -> Outcome<(u64, T)> {
    let cache = &shared.catalog;
    if cache.writing.try_lock().is_err() {
        // Without a quorum, the queued changes would otherwise time out one after the other.
        store::read::<u64>(shared, &cache.primary).await?;
    }
    let (client, low_priority) = match kind {
        ChangeKind::Users { client } => (client, None),
        ChangeKind::Other => (None, Some(cache.low_priority.lock().await)),
    };
    let (new, result) = loop {
        let writing = cache.writing.lock().await;
        let (raw, stored) = store::read_raw::<Catalog>(shared, &cache.primary).await?;
        // The primary copy is older than the cache only if all its replicas have lost their data.
        let cached = cache.get();
        let old = if stored.version < cached.version { &*cached } else { &stored };
        let mut new = Catalog { version: old.version + 1, ..old.clone() };
        let result = edit(&mut new)?;
        if new == (Catalog { version: stored.version + 1, ..stored.clone() }) {
            break (stored, result);
        }
        let bytes = encode(&new);
        new.check_size(old, bytes.len(), store::bytes_max(shared))?;
        if store::compare_and_set(shared, &cache.primary, raw, bytes).await? {
            break (new, result);
        }
        drop(writing);
        if kind == ChangeKind::Other {
            sleep(Duration::from_millis(shared.random() % BACKOFF_MILLIS)).await;
        }
    };
    drop(low_priority);
    let version = new.version;
    renewal::apply(shared, new, client);
    Ok((version, result))
}

/// Puts a version that this node has applied in effect at all nodes.
pub(super) async fn settle(shared: &Shared, version: u64) -> Outcome<()> {
    let incomplete = |why: &str| {
        let text = "UNKNOWN - the change is stored, but may not be in effect at every node yet";
        CommandError::Unknown(format!("{text}: {why}").into())
    };
    if !shared.catalog.lease().is_settled(version) {
        let no_quorum = "a part of the ring has no quorum; the change takes effect when it returns";
        store::write_copies(shared).await.map_err(|_| incomplete(no_quorum))?;
        let stored = shared.clock.steady();
        // A peer's silence counts only in the response to a report of a later millisecond.
        sleep(Duration::from_millis(1)).await;
        let is_settled =
            || shared.catalog.observed_lease().try_settle(shared.clock.steady(), version, stored);
        ask_peers_until(shared, is_settled).await;
    }
    Ok(())
}

/// Requests the peers' reports until `is_done` holds.
async fn ask_peers_until(shared: &Shared, is_done: impl Fn() -> bool) {
    loop {
        renewal::send_report(shared, true);
        let done = async {
            while !is_done() {
                shared.catalog.progressed().await;
            }
        };
        if timeout(ASK_INTERVAL, done).await.is_ok() {
            return;
        }
    }
}
