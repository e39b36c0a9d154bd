//! Listings of a group: its names for `SCAN`, and its values for a backup.

use super::{GroupContext, KeyGroup, entry::MemberEntry};
use crate::{
    types::{
        LiveKey,
        tree::{PageSource, Pager, Paging, ScanOrder, TreeError, TreeResult},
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

impl Datum {
    /// Visits the client keys in a register's contents: the members of a group, or else that key.
    pub fn each_client_key(
        &self,
        register: &Key,
        source: impl FnOnce() -> Option<Rc<dyn PageSource>>,
        mut visit: impl FnMut(Database, &[u8], &mut LiveKey) -> TreeResult<()>,
    ) -> TreeResult<()> {
        let mut visit = |key: &Key, live: Option<LiveKey>| {
            let (database, name) = Database::of(key);
            live.map_or(Ok(()), |mut live| visit(database, name, &mut live))
        };
        if self.group_root().is_none() {
            let live = LiveKey::with_pager(self, || {
                let key = register.clone();
                Rc::new(Pager { key, source: source(), paging: Paging::DEFAULT, is_foreign: false })
            });
            return visit(register, live);
        }
        let context = GroupContext { source: source(), ..GroupContext::default() };
        let group = KeyGroup::open(register, (Some(self), 0), context)?;
        // A read-ahead of many values could fill the memory.
        (0..group.members.len()).try_for_each(|rank| {
            let element = group.members.at(rank)?.ok_or(TreeError::Corrupt)?;
            let datum = group.entry(element.value)?.datum;
            let live = LiveKey::with_pager(&datum, || Rc::clone(&group.pager));
            visit(&member_key(register, &element.key), live)
        })
    }

    /// An upper bound for the logical size of the paged client keys. A group has no bound, because
    /// its size omits the zeros of its sparse strings.
    #[must_use]
    pub fn paged_bytes_max(&self) -> usize {
        let bytes = self.root().map_or(0, |_| self.logical_bytes());
        if self.group_root().is_some() { usize::MAX } else { bytes }
    }
}
