//! Listings of a group: its names for `SCAN`, and its values for a backup.

use super::{GroupContext, KeyGroup, entry::MemberEntry};
use crate::{
    types::{
        LiveKey,
        tree::{Pager, ScanOrder, TreeError, TreeResult},
    },
    value::{Datum, Key, database::Database, key_groups::member_key},
};
use serde::{Deserialize, Serialize};
use std::{ops::ControlFlow, rc::Rc};

/// A member's *scan position* is its number of creation modulo this. The position never changes, and
/// fits into a cursor, which a name does not.
pub const SCAN_POSITIONS: u32 = 1 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberPage {
    /// Stored keys, each after its scan position.
    pub keys: Vec<(u32, Key)>,
    pub next: Option<u32>,
}

impl KeyGroup {
    /// Examines about `rows` members from a scan position on, and returns those that have not expired.
    pub fn list(&self, from: u32, rows: u32) -> TreeResult<MemberPage> {
        let first = self.scan_order.rank(&from.to_be_bytes())?;
        let (mut page, mut last, mut bytes) = (MemberPage::default(), None, 0);
        self.scan_order.scan(first..usize::MAX, ScanOrder::Ascending, |rank, element| {
            let (position, name) = element.key.split_first_chunk().ok_or(TreeError::Corrupt)?;
            let position = u32::from_be_bytes(*position);
            if last.replace(position).is_some_and(|last| last < position)
                && (rank - first >= rows as usize || bytes > self.pager.paging.piece_bytes)
            {
                page.next = Some(position);
                return Ok(ControlFlow::Break(()));
            }
            let entry = || MemberEntry::decode(self.members.get(name)?.ok_or(TreeError::Corrupt)?);
            let entry = self.is_due().then(entry).transpose()?;
            bytes += entry.as_ref().map_or(0, |it| it.datum.size());
            if entry.is_none_or(|it| !it.datum.expired(self.wall)) {
                page.keys.push((position, member_key(self.register(), name)));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(page)
    }
}

/// Visits the keys in the contents of the pager's register: the members of a group, or else that key.
pub fn each_client_key(
    datum: &Datum,
    pager: &Rc<Pager>,
    mut visit: impl FnMut(Database, &[u8], &mut LiveKey) -> TreeResult<()>,
) -> TreeResult<()> {
    let mut visit = |key: &Key, datum: &Datum| {
        let (database, name) = Database::of(key);
        let live = LiveKey::with_pager(datum, || Rc::clone(pager));
        live.map_or(Ok(()), |mut live| visit(database, name, &mut live))
    };
    if datum.group_root().is_none() {
        return visit(&pager.key, datum);
    }
    let context = GroupContext { source: pager.source.clone(), ..GroupContext::default() };
    let group = KeyGroup::open(&pager.key, (Some(datum), 0), context)?;
    // A read-ahead of many values could fill the memory.
    (0..group.members.len()).try_for_each(|rank| {
        let element = group.members.at(rank)?.ok_or(TreeError::Corrupt)?;
        visit(&member_key(&pager.key, &element.key), &group.entry(element.value)?.datum)
    })
}
