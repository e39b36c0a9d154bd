//! `dynamo accept-loss`: an operator lets a node that is recovering lost data (a learner) vote,
//! although it may lack acknowledged writes.
//!
//! The command also raises the ceiling, the stored upper bound on the rounds that the node has
//! used. Its last increase may have been lost with the writes, and a reused round would give two
//! different values the same ballot and version. It therefore jumps by more rounds than any cluster
//! uses.
//!
//! With chain replication the node also resets its state in each chain. It may then restart a
//! range's chain from its own data, if no other node of the range has more.

use super::{
    DataDir, EngineStore, IdentityLocation, MarkState, Store, StoreError, end_mark::EndMark,
    open::STORE,
};
use simpledynamo_base::settings::{Durability, SyncMethod};
use simpledynamo_protocol::{
    effect::Write,
    ring::{chain_config::MemberState, loss::LossAcceptance},
};
use std::path::Path;

/// Rounds that may have been used and forgotten: about two weeks at a million prepares per second.
const LOST_ROUNDS: u64 = 1 << 40;

/// Lets the stopped node at `path` vote with its current data, without catching up. Use this only
/// if **all** replicas of a range have lost data, so that none can be copied from. Acknowledged
/// writes may be lost permanently.
///
/// Returns the reason why the node was a learner, or `None` if it was not one.
///
/// # Errors
/// [`StoreError::InUse`] while the node runs, a corrupt store, or an I/O error.
pub fn accept_loss(path: &Path, plan: &LossAcceptance) -> Result<Option<String>, StoreError> {
    let dir = DataDir::open(path)?;
    let location = IdentityLocation::Disk(dir.clone());
    if location.load()?.is_none_or(|it| it.member && it.learner.is_none()) {
        return Ok(None);
    }
    let rows = path.join(STORE);
    // Every file system supports `fdatasync`.
    let store = EngineStore::open_log(&rows, true, SyncMethod::Fdatasync)?.with_lock(dir);
    if let MarkState::At(number) = MarkState::read(path)? {
        store.skip_commit_numbers(number);
    }
    accept_loss_in(&location, &store, plan, || {
        store.settle()?;
        // Reset the end mark, so that the next start does not detect the same loss again.
        EndMark::begin(path, store.last_commit()).map(drop)
    })
}

/// Like [`accept_loss`], for a learner's open store. `settle` runs between the change of the store
/// and the node's return to voting.
pub fn accept_loss_in(
    location: &IdentityLocation,
    store: &dyn Store,
    plan: &LossAcceptance,
    settle: impl FnOnce() -> Result<(), StoreError>,
) -> Result<Option<String>, StoreError> {
    let Some(mut file) = location.load()? else { return Ok(None) };
    let latest = file.losses.issued.first().map_or(0, |(_, notice)| notice.0);
    let notice = file.incarnation.max(latest.saturating_add(1));
    plan.at_risk.iter().for_each(|node| file.losses.issue(*node, notice));
    // The commit alone lets a chain restart, so the notices come first.
    location.save(&file)?;
    // The new bound on used rounds must also exceed that of a lost store, which may already have
    // been raised by `LOST_ROUNDS`. So it is at least the incarnation: a time in microseconds,
    // which grows faster than rounds do.
    let ceiling = store.meta()?.ceiling.saturating_add(LOST_ROUNDS).max(file.incarnation);
    let states = plan.chains.iter().map(|(range, is_forced)| {
        Write::MemberState(*range, MemberState::loss_accepted(*is_forced))
    });
    let writes: Vec<_> = states.chain([Write::Ceiling(ceiling)]).collect();
    store.commit(&writes, Durability::Sync)?;
    settle()?;
    let why = file.learner.take().unwrap_or_else(|| "its store was new".to_owned());
    file.member = true;
    location.save(&file)?;
    Ok(Some(why))
}
