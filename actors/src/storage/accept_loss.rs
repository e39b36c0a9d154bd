//! Going on with what is left, where nobody has more: a person's decision.
//!
//! Beside the mark of the learner, the ceiling must change: with the writes, a raise of it may have
//! been lost, and a round used twice would give one stamp to two contents. So it jumps by more
//! rounds than any cluster uses.
//!
//! With chains a node also gives up its places in them: it may begin a range's chain anew, from what
//! it has, where the range's other nodes have no more.

use super::{
    DataDir, EngineStore, Mark, Place, Store, StoreError, end_mark::EndMark, open::STORE, renew,
};
use crate::settings::{Durability, SyncMethod};
use simpledynamo_protocol::{
    effect::Write,
    ring::{RangeId, chain_config::MemberState},
};
use std::path::Path;

/// Rounds that may have been used and forgotten: at a million prepares a second, two weeks' worth.
const LOST_ROUNDS: u64 = 1 << 40;

/// Lets the stopped node of this directory vote with what it has, without copying first: for a range
/// whose replicas have **all** lost something, since then nobody is left to copy from. Writes that
/// were acknowledged may be gone for good. `chains` are the ranges that it has a part in where chains
/// keep them. Returns why it was a learner; none where it was not.
///
/// # Errors
/// [`StoreError::InUse`] while the node runs, a corrupt store, or the operating system's.
pub fn accept_loss(path: &Path, chains: &[RangeId]) -> Result<Option<String>, StoreError> {
    let dir = DataDir::open(path)?;
    let place = Place::Disk(dir.clone());
    let Some(mut content) = place.load()? else { return Ok(None) };
    if content.member && content.learner.is_none() {
        return Ok(None);
    }
    let why = content.learner.take().unwrap_or_else(|| "its store was new".to_owned());
    let rows = path.join(STORE);
    if !content.clean && rows.is_dir() {
        renew::renew(&rows)?;
    }
    // Every file system has this method.
    let store = EngineStore::open_log(&rows, true, SyncMethod::Fdatasync)?.holding(dir);
    // A lost store may have jumped before. The incarnation follows the clock in microseconds, and so
    // grows faster than rounds do.
    let ceiling = store.meta()?.ceiling.saturating_add(LOST_ROUNDS).max(content.incarnation);
    let seats = chains.iter().map(|range| Write::MemberState(*range, MemberState::loss_accepted()));
    let writes: Vec<_> = seats.chain([Write::Ceiling(ceiling)]).collect();
    if let Mark::At(number) = Mark::read(path)? {
        store.number_above(number);
    }
    store.commit(&writes, Durability::Sync)?;
    store.settle()?;
    // What is there now is what there was.
    EndMark::begin(path, store.last_commit())?;
    content.member = true;
    place.save(&content)?;
    Ok(Some(why))
}
