//! The header of a key group: all that is known about the group without reading a page.
//!
//! The encoding is a varint for each field, in order. A removal is stored as its distance from
//! `version` plus 1, or as 0.

use super::{
    CollectionType, Datum, Value, WallMillis,
    packed::{Packer, Unpacker},
    root::PagedRoot,
};

/// The type of a group's [`Datum::Paged`], because a new variant would break the programs that match
/// on [`CollectionType`]. A paged entity has one tree, and a group has several.
pub const GROUP_KIND: Option<CollectionType> = Some(CollectionType::Entity);
pub(crate) const REMOVAL_BUCKETS: usize = 64;

#[derive(Clone, Debug)]
pub(crate) struct GroupHeader {
    /// When the sweep must expire a member or delete the empty group, or 0.
    pub(crate) due: WallMillis,
    /// The version of the last change of a member.
    pub(crate) version: u64,
    /// The version of an absent member whose bucket has had no removal: the fingerprint of the
    /// register before the group was created.
    pub(crate) floor: u64,
    /// The number of members that were ever created.
    pub(crate) created: u64,
    /// The number of the next tree of a large member.
    pub(crate) next_tree: u64,
    /// How often a member or its fields have expired.
    pub(crate) expirations: u64,
    /// The latest time at which that was noticed.
    pub(crate) expired_at: WallMillis,
    /// The version of the last removal, or 0, by the hash of the member's name.
    pub(crate) removals: [u64; REMOVAL_BUCKETS],
}

impl GroupHeader {
    pub(crate) fn new(version: u64, floor: u64) -> GroupHeader {
        let removals = [0; REMOVAL_BUCKETS];
        GroupHeader {
            due: 0,
            version,
            floor,
            created: 0,
            next_tree: 0,
            expirations: 0,
            expired_at: 0,
            removals,
        }
    }

    pub(crate) fn decode(header: &Value) -> Option<GroupHeader> {
        let mut from = Unpacker::new(header);
        let mut header = GroupHeader {
            due: from.number()?,
            version: from.number()?,
            floor: from.number()?,
            created: from.number()?,
            next_tree: from.number()?,
            expirations: from.number()?,
            expired_at: from.number()?,
            removals: [0; REMOVAL_BUCKETS],
        };
        for removal in &mut header.removals {
            if let Some(distance) = from.number()?.checked_sub(1) {
                *removal = header.version.checked_sub(distance)?;
            }
        }
        let counters = header.version | header.created | header.next_tree | header.expirations;
        from.end(header).filter(|_| counters >> 60 == 0)
    }

    pub(crate) fn encode(&self) -> Value {
        let GroupHeader {
            due,
            version,
            floor,
            created,
            next_tree,
            expirations,
            expired_at,
            removals,
        } = *self;
        let distances =
            removals.map(|removal| if removal == 0 { 0 } else { version - removal + 1 });
        let mut to = Packer::with_capacity(4 * REMOVAL_BUCKETS);
        let fields = [due, version, floor, created, next_tree, expirations, expired_at];
        fields.into_iter().chain(distances).for_each(|number| to.number(number));
        to.into_value()
    }
}

impl Datum {
    /// The root of the committed contents, if they are a key group.
    #[must_use]
    #[inline]
    pub fn group_root(&self) -> Option<&PagedRoot> {
        match self.committed() {
            Datum::Paged { kind: GROUP_KIND, root, .. } if !self.is_entity() => Some(root),
            _ => None,
        }
    }

    /// The number of a group's members, and of those with an expiry.
    #[must_use]
    #[inline]
    pub fn member_counts(&self) -> Option<(u64, u64)> {
        let [members, expiries, ..] = &self.group_root()?.trees[..] else { return None };
        Some((members.count() as u64, expiries.count() as u64))
    }

    /// The part of a disk's reserve that a write must leave free while it drains these contents.
    /// A group may use more, because its record also grows by a member's expiry, and by the missed
    /// writes to other members. The rest is for deletions, even if a router lets the group grow.
    pub fn draining_reserve(&self, reserve: u64) -> u64 {
        reserve / if self.group_root().is_some() { 4 } else { 2 }
    }

    /// When the sweep must visit a group. The group itself never expires.
    pub(super) fn group_due(&self) -> Option<WallMillis> {
        Unpacker::new(&self.group_root()?.header).number().filter(|due| *due > 0)
    }
}
