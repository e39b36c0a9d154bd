//! The fields of a hash that have an expiry, in two trees: one by name, and one by expiry.
//!
//! Any number of fields can expire at once, so expiry has two steps. [`ExpiringFields::expire`]
//! advances a watermark, which hides the fields in logarithmic time and whatever a reader's clock
//! says. [`ExpiringFields::purge`] then removes them a few at a time.

use crate::{
    types::{
        name_tree::NameTree,
        packed::{Packer, Unpacker},
        scan::{ScanStep, scan_hash},
        tree::{Element, Pager, Tree, TreeError, TreeResult, try_each, try_map},
    },
    value::{WallMillis, field_expiry::FieldExpiries},
};
use bytes::Bytes;
use std::rc::Rc;

/// The bytes of an index key before the field's name.
const PREFIX_BYTES: usize = 16;
/// The ratio of expired to live fields above which a lookup of each live field beats a full scan.
const LOOKUP_RATIO: usize = 8;

/// A field's name, value and expiry.
type ExpiringField = (Bytes, Bytes, WallMillis);

#[derive(Clone, Debug)]
pub(super) struct ExpiringFields {
    /// A value is the expiry as a varint, followed by the field's value.
    by_name: NameTree,
    /// The keys are [index keys](index_key), and the values are empty. Expired fields come first.
    by_expiry: Tree,
    summary: FieldExpiries,
}

/// The expiry, the name's hash and the name. Fields that expire together are thus purged in the
/// order of the name tree, and share its pages.
fn index_key(field: &[u8], at: WallMillis) -> Bytes {
    [&at.to_be_bytes(), &scan_hash(field).to_be_bytes(), field].concat().into()
}

fn decode_index(element: &Element) -> TreeResult<(Bytes, WallMillis)> {
    let at = element.key.first_chunk().filter(|_| element.key.len() >= PREFIX_BYTES);
    let at = WallMillis::from_be_bytes(*at.ok_or(TreeError::Corrupt)?);
    Ok((element.key.slice(PREFIX_BYTES..), at))
}

fn encode_value(value: &[u8], at: WallMillis) -> Bytes {
    let mut expiry = Packer::default();
    expiry.number(at);
    [&expiry.into_bytes(), value].concat().into()
}

fn decode_value(stored: &Bytes) -> TreeResult<(Bytes, WallMillis)> {
    let mut from = Unpacker::from(stored.clone());
    let at = from.number().filter(|at| *at > 0).ok_or(TreeError::Corrupt)?;
    Ok((from.rest(), at))
}

impl ExpiringFields {
    /// `None` if the parts contradict each other.
    pub(super) fn open(summary: FieldExpiries, by_name: Tree, by_expiry: Tree) -> Option<Self> {
        let is_valid = by_name.len() == by_expiry.len() && summary.expired <= by_name.len();
        let by_expiry = by_expiry.with_short_separators(PREFIX_BYTES);
        is_valid.then(|| ExpiringFields { by_name: NameTree::open(by_name), by_expiry, summary })
    }

    /// Builds the trees from distinct fields.
    pub(super) fn load(fields: &[ExpiringField], pager: &Rc<Pager>) -> TreeResult<Self> {
        let (mut named, mut index) = (Vec::new(), Vec::new());
        for (field, value, at) in fields {
            named.push(NameTree::element(field, encode_value(value, *at)));
            index.push(Element { key: index_key(field, *at), value: Bytes::new() });
        }
        index.sort_unstable_by(|left, right| left.key.cmp(&right.key));
        let mut by_expiry = Tree::empty(pager).with_short_separators(PREFIX_BYTES);
        by_expiry.splice(0..0, index)?;
        let by_name = NameTree::load(named, pager)?;
        let mut loaded = ExpiringFields { by_name, by_expiry, summary: FieldExpiries::NONE };
        loaded.update_bounds()?;
        Ok(loaded)
    }

    pub(super) fn trees(&self) -> [&Tree; 2] {
        [self.by_name.tree(), &self.by_expiry]
    }

    /// The summary, except for `has_persistent`, which only the hash knows.
    pub(super) fn summary(&self) -> FieldExpiries {
        self.summary
    }

    /// The number of live fields.
    pub(super) fn len(&self) -> usize {
        self.by_expiry.len().saturating_sub(self.summary.expired)
    }

    /// The time up to which expiries are hidden. It is 0 once all expired fields are purged, so a
    /// clock that was far ahead has no lasting effect.
    pub(super) fn hidden_until(&self) -> WallMillis {
        if self.summary.expired > 0 { self.summary.watermark } else { 0 }
    }

    fn decode_live(&self, stored: &Bytes) -> TreeResult<Option<(Bytes, WallMillis)>> {
        Ok(Some(decode_value(stored)?).filter(|(_, at)| *at > self.hidden_until()))
    }

    /// The value and the expiry of a live field.
    pub(super) fn get(&self, field: &[u8]) -> TreeResult<Option<(Bytes, WallMillis)>> {
        self.by_name.get(field)?.map_or(Ok(None), |stored| self.decode_live(&stored))
    }

    fn look_up(&self, field: Bytes) -> TreeResult<ExpiringField> {
        let (value, at) = self.get(&field)?.ok_or(TreeError::Corrupt)?;
        Ok((field, value, at))
    }

    /// The live field at an index of the order by expiry.
    pub(super) fn at(&self, index: usize) -> TreeResult<Option<ExpiringField>> {
        let element = self.by_expiry.at(self.summary.expired.saturating_add(index))?;
        element.map(|element| self.look_up(decode_index(&element)?.0)).transpose()
    }

    /// All live fields in scan order. The work is proportional to their number.
    pub(super) fn all(&self) -> TreeResult<Vec<ExpiringField>> {
        let (expired, stored) = (self.summary.expired, self.by_expiry.len());
        if expired / LOOKUP_RATIO > self.len() {
            let mut live = self.by_expiry.map_range(expired..stored, decode_index)?;
            live.sort_by_cached_key(|(field, _)| (scan_hash(field), field.clone()));
            return try_map(live, |(field, _)| self.look_up(field));
        }
        let all = self.by_name.map_range(0..stored, |field, stored| {
            Ok(self.decode_live(stored)?.map(|(value, at)| (field.clone(), value, at)))
        })?;
        Ok(all.into_iter().flatten().collect())
    }

    /// Visits the live fields of one step of a scan. Expired fields count towards the step's size.
    pub(super) fn scan(
        &self,
        step: ScanStep,
        mut visitor: impl FnMut(&Bytes, &Bytes),
    ) -> TreeResult<u64> {
        self.by_name.scan(step, |field, stored| {
            if let Some((value, _)) = self.decode_live(stored)? {
                visitor(field, &value);
            }
            Ok(())
        })
    }

    /// Sets a field. `at` must be after [`Self::hidden_until`]. Returns whether the field was live.
    pub(super) fn insert(
        &mut self,
        field: &[u8],
        value: &[u8],
        at: WallMillis,
    ) -> TreeResult<bool> {
        let old = self.by_name.insert(field, encode_value(value, at))?;
        let old = old.as_ref().map(decode_value).transpose()?.map(|(_, at)| at);
        if old == Some(at) {
            return Ok(true);
        }
        self.by_expiry.insert(index_key(field, at), Bytes::new())?;
        self.summary.earliest = self.summary.earliest.min(at);
        self.summary.latest = self.summary.latest.max(at);
        old.map_or(Ok(false), |old| self.remove_from_index(field, old))
    }

    /// Returns whether the field was live.
    pub(super) fn remove(&mut self, field: &[u8]) -> TreeResult<bool> {
        let Some(stored) = self.by_name.remove(field)? else { return Ok(false) };
        self.remove_from_index(field, decode_value(&stored)?.1)
    }

    /// Returns whether the field was live.
    fn remove_from_index(&mut self, field: &[u8], at: WallMillis) -> TreeResult<bool> {
        self.by_expiry.remove(&index_key(field, at))?.ok_or(TreeError::Corrupt)?;
        let was_live = at > self.hidden_until();
        if !was_live {
            self.summary.expired = self.summary.expired.saturating_sub(1);
        } else if at == self.summary.earliest || at == self.summary.latest {
            self.update_bounds()?;
        }
        Ok(was_live)
    }

    fn expiry_at(&self, rank: usize) -> TreeResult<WallMillis> {
        Ok(decode_index(&self.by_expiry.at(rank)?.ok_or(TreeError::Corrupt)?)?.1)
    }

    /// Finds the earliest and the latest expiry. Without a live field, it drops both trees unread.
    fn update_bounds(&mut self) -> TreeResult<()> {
        let stored = self.by_expiry.len();
        if self.len() == 0 {
            self.by_name.remove_range(0..stored)?;
            self.by_expiry.remove_range(0..stored)?;
            self.summary =
                FieldExpiries { watermark: self.summary.watermark, ..FieldExpiries::NONE };
        } else {
            self.summary.earliest = self.expiry_at(self.summary.expired)?;
            self.summary.latest = self.expiry_at(stored - 1)?;
        }
        Ok(())
    }

    /// Marks the fields that have expired at `wall`. A slower clock never takes a mark back.
    pub(super) fn expire(&mut self, wall: WallMillis) -> TreeResult<()> {
        if wall < self.summary.earliest {
            return Ok(());
        }
        let expired = self.by_expiry.rank(&wall.saturating_add(1).to_be_bytes())?;
        self.summary.watermark = self.expiry_at(expired.saturating_sub(1))?;
        self.summary.expired = expired;
        self.update_bounds()
    }

    /// Removes up to `count` of the fields that are marked as expired.
    pub(super) fn purge(&mut self, count: usize) -> TreeResult<()> {
        let count = count.min(self.summary.expired);
        try_each(self.by_expiry.map_range(0..count, decode_index)?, |(field, _)| {
            self.by_name.remove(&field)?.map(drop).ok_or(TreeError::Corrupt)
        })?;
        self.by_expiry.remove_range(0..count)?;
        self.summary.expired -= count;
        Ok(())
    }
}
