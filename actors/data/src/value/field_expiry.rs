//! The header of a hash with field expiries: all that is known about them without reading a page.
//!
//! The encoding is four little-endian `u64` and a flag byte, in the order of the struct's fields.

use super::{CollectionType, Datum, NEVER, WallMillis, packed::Packer};

/// A summary of a hash's field expiries. A field is *live* until a write marks it as expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FieldExpiries {
    /// The earliest expiry of a live field, or [`NEVER`].
    pub(crate) earliest: WallMillis,
    /// The latest expiry of a live field, or 0.
    pub(crate) latest: WallMillis,
    /// The expiry of the field that was last marked as expired, or 0.
    pub(crate) watermark: WallMillis,
    /// The number of expired fields that are still stored. Unless it is 0, these are exactly the
    /// fields whose expiry is at most `watermark`.
    pub(crate) expired: usize,
    /// Whether the hash has a field without an expiry.
    pub(crate) has_persistent: bool,
}

impl FieldExpiries {
    pub(crate) const NONE: FieldExpiries = FieldExpiries {
        earliest: NEVER,
        latest: 0,
        watermark: 0,
        expired: 0,
        has_persistent: false,
    };

    pub(crate) fn decode(header: &[u8]) -> Option<FieldExpiries> {
        let (&[earliest, latest, watermark, expired], &[flag @ (0 | 1)]) = header.as_chunks()
        else {
            return None;
        };
        Some(FieldExpiries {
            earliest: u64::from_le_bytes(earliest),
            latest: u64::from_le_bytes(latest),
            watermark: u64::from_le_bytes(watermark),
            expired: usize::try_from(u64::from_le_bytes(expired)).ok()?,
            has_persistent: flag == 1,
        })
    }

    pub(crate) fn write_to(self, to: &mut Packer) {
        for number in [self.earliest, self.latest, self.watermark, self.expired as u64] {
            to.fixed64(number);
        }
        to.number(self.has_persistent.into());
    }

    fn of(datum: &Datum) -> Option<FieldExpiries> {
        match datum {
            Datum::Paged { kind: Some(CollectionType::Hash), root, .. } => {
                Self::decode(&root.header)
            }
            Datum::Locked(locked) => FieldExpiries::of(&locked.datum),
            _ => None,
        }
    }
}

/// When a paged collection with this header ceases to exist: at the key's expiry, or earlier if it
/// is a hash whose fields all expire.
pub(super) fn paged_expiry(
    kind: Option<CollectionType>,
    header: &[u8],
    expires_at: Option<WallMillis>,
) -> Option<WallMillis> {
    let fields = FieldExpiries::decode(header).filter(|_| kind == Some(CollectionType::Hash));
    let last_field = fields.filter(|it| !it.has_persistent).map(|it| it.latest);
    expires_at.into_iter().chain(last_field).min()
}

/// What has expired in one write of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Expiration {
    Key,
    /// Some fields of a hash.
    Fields,
    /// The last fields of a hash, which is therefore deleted.
    LastFields,
}

pub type Expirations = Vec<(super::Key, Expiration)>;

impl Expiration {
    /// Compares a key's committed contents before and after a command that has read the time `wall`.
    /// The command may also have written a new value.
    #[must_use]
    pub fn at(wall: WallMillis, old: &Datum, new: &Datum) -> Option<Expiration> {
        // The step of a run has the clock reading of its router.
        let wall = new.deleted_at().unwrap_or(wall);
        let Some(end) = old.expires_at().filter(|end| *end <= wall) else {
            let has_marked_fields = old.has_due_fields(wall) && !new.has_due_fields(wall);
            return has_marked_fields.then_some(Expiration::Fields);
        };
        let by_fields =
            FieldExpiries::of(old).is_some_and(|it| !it.has_persistent && it.latest == end);
        let expiration = if by_fields { Expiration::LastFields } else { Expiration::Key };
        (!new.expired(wall)).then_some(expiration)
    }

    /// Compares a key's contents before and after a write, at the time that the new contents show.
    /// A value that has replaced an expired one shows none.
    #[must_use]
    pub fn between(old: &Datum, new: &Datum) -> Option<Expiration> {
        let wall = FieldExpiries::of(new).map_or(0, |fields| fields.watermark);
        Expiration::at(wall, old.committed(), new.committed())
    }
}

impl Datum {
    /// When the key or the first of its live fields expires.
    #[must_use]
    pub fn next_expiry(&self) -> Option<WallMillis> {
        let field = FieldExpiries::of(self).map(|fields| fields.earliest).filter(|at| *at != NEVER);
        self.expires_at().into_iter().chain(field).min()
    }

    /// Whether this is a hash with a field that has expired at `wall`, but is not marked so yet.
    #[must_use]
    pub fn has_due_fields(&self, wall: WallMillis) -> bool {
        FieldExpiries::of(self).is_some_and(|fields| fields.earliest <= wall)
    }
}
