//! The entry of a member in its group's first tree. All numbers are varints:
//!
//! ```text
//! entry = type, version, scan position, expiry + 1 or 0, 0, value
//!       | type, version, scan position, expiry + 1 or 0, number of trees, first tree, salt, header
//! type  = 0 for a string | index of the collection type + 1
//! ```

use crate::{
    types::tree::{TreeError, TreeResult},
    value::{
        CollectionType::{self, Hash, List, Set, SortedSet, Stream},
        Datum, Value,
        packed::{Packer, Unpacker},
        root::PagedRoot,
    },
};
use bytes::Bytes;
use std::{ops::Range, sync::Arc};

const TYPES: [Option<CollectionType>; 6] =
    [None, Some(List), Some(Set), Some(SortedSet), Some(Hash), Some(Stream)];
const TREES_MAX: u64 = 8;

#[derive(Clone, Debug)]
pub(super) struct MemberEntry {
    /// After decoding, a paged value lacks its trees.
    pub(super) datum: Datum,
    pub(super) version: u64,
    pub(super) position: u32,
    /// The numbers of a paged value's trees.
    pub(super) trees: Range<u64>,
}

impl MemberEntry {
    /// Two proposals may give different trees one version. The salt makes their entries differ.
    pub(super) fn encode(&self, salt: u64) -> TreeResult<Bytes> {
        let (kind, value, expires_at) = match &self.datum {
            Datum::Live { value, expires_at } => (None, value, expires_at),
            Datum::Packed { kind, value, expires_at } => (Some(*kind), value, expires_at),
            Datum::Paged { kind, root, expires_at } => (*kind, &root.header, expires_at),
            Datum::Tombstone { .. } | Datum::Locked(_) => return Err(TreeError::Corrupt),
        };
        let mut to = Packer::with_capacity(value.len() + 48);
        to.number(TYPES.iter().position(|it| *it == kind).ok_or(TreeError::Corrupt)? as u64);
        to.number(self.version);
        to.number(self.position.into());
        to.number(expires_at.map_or(0, |at| at.saturating_add(1)));
        to.number(self.trees.end - self.trees.start);
        if !self.trees.is_empty() {
            to.number(self.trees.start);
            to.number(salt);
        }
        to.raw(value);
        Ok(to.into_bytes())
    }

    pub(super) fn decode(bytes: Bytes) -> TreeResult<MemberEntry> {
        MemberEntry::read(bytes.into()).ok_or(TreeError::Corrupt)
    }

    fn read(mut from: Unpacker) -> Option<MemberEntry> {
        let kind = *TYPES.get(usize::try_from(from.number()?).ok()?)?;
        let version = from.number()?;
        let position = u32::try_from(from.number()?).ok()?;
        let expires_at = from.number()?.checked_sub(1);
        let count = from.number().filter(|count| *count <= TREES_MAX)?;
        let (first, _salt) = if count > 0 { (from.number()?, from.number()?) } else { (0, 0) };
        let value = Value::from(&from.rest()[..]);
        let datum = match (kind, count) {
            (None, 0) => Datum::Live { value, expires_at },
            (Some(kind), 0) => Datum::Packed { kind, value, expires_at },
            _ => {
                let root =
                    Arc::new(PagedRoot { header: value, trees: Vec::new(), copied_from: None });
                Datum::Paged { kind, root, expires_at }
            }
        };
        Some(MemberEntry { datum, version, position, trees: first..first.checked_add(count)? })
    }
}
