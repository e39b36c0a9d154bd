//! Numbered databases (`SELECT`): namespaces within the cluster's single key space.
//!
//! A key in database 0 is stored under the client's name. A key in another database gets a prefix
//! of a marker and the database number:
//!
//! | database | client's key | storage key |
//! |---|---|---|
//! | 0 | `greeting` | `greeting` |
//! | 3 | `greeting` | `\xff\0db:\x03greeting` |
//! | 0 | `\xff\0db:\x03greeting` | `\xff\0db:\0\xff\0db:\x03greeting` |
//!
//! The third row shows the escape that prevents collisions. No UTF-8 text starts with the marker,
//! and a random key needs the escape with a probability of 2⁻⁴⁴. The empty key is escaped too.
//!
//! The prefix of database 0 before a name that needs no escape is therefore no client's key. These
//! *reserved* keys hold the cluster's own state. Listings and counts leave them out.

use crate::{
    common::args::{self, Failure},
    value::Key,
};
use std::{borrow::Cow, fmt, str::FromStr};

/// The number of databases.
pub const DATABASES: usize = 16;

/// The start of a database prefix.
const MARKER: [u8; 5] = *b"\xff\0db:";
/// The start of the register of a [key group](super::key_groups), which holds clients' data.
pub(super) const GROUP_MARKER: &[u8] = b"\xff\0db:\0group:";
/// The length of a database prefix.
pub const PREFIX_BYTES: usize = MARKER.len() + 1;

/// The error for an invalid database number.
pub const OUT_OF_RANGE: Failure = Cow::Borrowed("ERR DB index is out of range");

/// A database number, from 0 to 15.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Database(u8);

impl Database {
    /// The database of a new connection.
    pub const ZERO: Database = Database(0);

    /// Returns the database with this number, or `None` if the number is out of range.
    #[must_use]
    pub fn new(number: usize) -> Option<Database> {
        u8::try_from(number).ok().filter(|_| number < DATABASES).map(Database)
    }

    /// All databases in order.
    pub fn all() -> impl Iterator<Item = Database> {
        (0..DATABASES).filter_map(Database::new)
    }

    /// Parses a command argument.
    ///
    /// # Errors
    /// If it is not an integer or is out of range.
    pub fn parse(input: &[u8]) -> Result<Database, Failure> {
        let number = args::need_integer(input)?;
        if i32::try_from(number).is_err() {
            let (min, max) = (i32::MIN, i32::MAX);
            let text = format!("ERR value is out of range, value must between {min} and {max}");
            return Err(text.into());
        }
        usize::try_from(number).ok().and_then(Database::new).ok_or(OUT_OF_RANGE)
    }

    /// The database number.
    #[must_use]
    pub fn number(self) -> usize {
        usize::from(self.0)
    }

    /// Converts a client's key to its storage key.
    #[must_use]
    pub fn stored(self, name: &[u8]) -> Cow<'_, [u8]> {
        if self == Database::ZERO && !needs_escape(name) {
            return Cow::Borrowed(name);
        }
        Cow::Owned([&MARKER[..], &[self.0], name].concat())
    }

    /// [`Database::stored`] as a [`Key`].
    #[must_use]
    pub fn key(self, name: &[u8]) -> Key {
        Key::from(&*self.stored(name))
    }

    /// Splits a storage key into its database and the client's key.
    #[must_use]
    pub fn of(stored: &[u8]) -> (Database, &[u8]) {
        split_prefix(stored).unwrap_or((Database::ZERO, stored))
    }
}

/// Returns the reserved key with this name.
#[must_use]
pub fn reserved_key(name: &str) -> Key {
    Key::from(&[&MARKER[..], &[0], name.as_bytes()].concat()[..])
}

/// Whether a storage key is reserved.
#[must_use]
#[inline]
pub fn is_reserved(stored: &[u8]) -> bool {
    !is_client_key(stored) && !stored.starts_with(GROUP_MARKER)
}

/// Whether a client's command can name a storage key.
#[inline]
pub fn is_client_key(stored: &[u8]) -> bool {
    !matches!(split_prefix(stored), Some((Database::ZERO, name)) if !needs_escape(name))
}

/// A store takes no empty key.
fn needs_escape(name: &[u8]) -> bool {
    name.is_empty() || split_prefix(name).is_some()
}

fn split_prefix(stored: &[u8]) -> Option<(Database, &[u8])> {
    let (number, name) = stored.strip_prefix(&MARKER)?.split_first()?;
    Some((Database::new(usize::from(*number))?, name))
}

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Database {
    type Err = String;

    fn from_str(input: &str) -> Result<Database, String> {
        let number = input.parse().ok().and_then(Database::new);
        number.ok_or_else(|| format!("the database number must be from 0 to {}", DATABASES - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Keys that often start like a database prefix.
    fn name() -> impl Strategy<Value = Vec<u8>> {
        let piece = prop_oneof![
            Just(MARKER.to_vec()),
            Just(MARKER[..3].to_vec()),
            (0..20_u8).prop_map(|byte| vec![byte]),
            Just(b"k".to_vec()),
        ];
        let pieces = prop::collection::vec(piece, 0..6);
        pieces.prop_map(|pieces| pieces.concat())
    }

    fn database() -> impl Strategy<Value = Database> {
        (0..DATABASES).prop_map(|number| Database::new(number).unwrap())
    }

    proptest! {
        #[test]
        fn a_storage_key_decodes_to_its_database_and_name(database in database(), name in name()) {
            let stored = database.stored(&name);
            prop_assert_eq!(Database::of(&stored), (database, &name[..]));
            prop_assert!(!is_reserved(&stored) && is_reserved(&reserved_key("k")));
            prop_assert!(stored.len() <= name.len() + PREFIX_BYTES);
        }

        #[test]
        fn storage_keys_never_collide(one in (database(), name()), other in (database(), name())) {
            let stored = |(database, name): &(Database, Vec<u8>)| database.stored(name).into_owned();
            prop_assert_eq!(stored(&one) == stored(&other), one == other);
        }

        #[test]
        fn text_of_database_0_is_stored_as_it_is(name in ".+") {
            prop_assert_eq!(&*Database::ZERO.stored(name.as_bytes()), name.as_bytes());
        }
    }

    /// Existing data directories contain these keys.
    #[test]
    fn stored_names_never_change() {
        let three = Database::new(3).unwrap();
        assert_eq!(&*three.stored(b"greeting"), b"\xff\0db:\x03greeting");
        assert_eq!(&*Database::ZERO.stored(b"\xff\0db:\x03a"), b"\xff\0db:\0\xff\0db:\x03a");
        assert_eq!(&*Database::ZERO.stored(b"\xff\0db:\x10a"), b"\xff\0db:\x10a");
    }

    #[test]
    fn numbers_are_read_as_in_redis() {
        assert_eq!(Database::parse(b"15"), Ok(Database(15)));
        assert_eq!(Database::parse(b"16"), Err(OUT_OF_RANGE));
        assert_eq!(Database::parse(b"-1"), Err(OUT_OF_RANGE));
        assert_eq!(Database::parse(b"x"), Err(args::NOT_AN_INTEGER));
        let large = Database::parse(b"99999999999").unwrap_err();
        assert!(large.starts_with("ERR value is out of range, value must between -21"), "{large}");
        assert!("16".parse::<Database>().is_err() && "1".parse() == Ok(Database(1)));
    }
}
