//! Numbered databases: name spaces on one ring.
//!
//! The nodes of a ring know one set of keys. A key of database 0 is stored under the name that clients use. A key of
//! another database is stored under a mark, the database's number and its name:
//!
//! | database | a client's key | stored |
//! |---|---|---|
//! | 0 | `greeting` | `greeting` |
//! | 3 | `greeting` | `\xff\0db:\x03greeting` |
//! | 0 | `\xff\0db:\x03greeting` | `\xff\0db:\0\xff\0db:\x03greeting` |
//!
//! So no two keys meet, and database 0 is stored as it was before there were others. No text in UTF-8 begins with the
//! mark; a key of random bytes does once in 2⁴⁴ times.

use crate::{
    common::args::{self, Failure},
    value::Key,
};
use std::{borrow::Cow, fmt, str::FromStr};

/// So many databases there are.
pub const DATABASES: usize = 16;

/// What the stored names of numbered databases begin with.
const MARK: [u8; 5] = *b"\xff\0db:";
/// Bytes that a stored key has more than the client's.
pub const PREFIX_BYTES: usize = MARK.len() + 1;

/// The error for a number that no database has.
pub const OUT_OF_RANGE: Failure = Cow::Borrowed("ERR DB index is out of range");

/// A database by its number, 0 to 15.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Database(u8);

impl Database {
    /// The one in which a connection begins.
    pub const ZERO: Database = Database(0);

    /// The database of this number.
    #[must_use]
    pub fn new(number: usize) -> Option<Database> {
        u8::try_from(number).ok().filter(|_| number < DATABASES).map(Database)
    }

    /// All of them, in order.
    pub fn all() -> impl Iterator<Item = Database> {
        (0..DATABASES).filter_map(Database::new)
    }

    /// An argument as a database.
    ///
    /// # Errors
    /// Where it is no number, or none of a database.
    pub fn parse(typed: &[u8]) -> Result<Database, Failure> {
        let number = args::need_integer(typed)?;
        if i32::try_from(number).is_err() {
            let (least, most) = (i32::MIN, i32::MAX);
            let text = format!("ERR value is out of range, value must between {least} and {most}");
            return Err(text.into());
        }
        usize::try_from(number).ok().and_then(Database::new).ok_or(OUT_OF_RANGE)
    }

    /// Its number.
    #[must_use]
    pub fn number(self) -> usize {
        usize::from(self.0)
    }

    /// The name under which a client's key is stored.
    #[must_use]
    pub fn stored(self, name: &[u8]) -> Cow<'_, [u8]> {
        if self == Database::ZERO && marked(name).is_none() {
            return Cow::Borrowed(name);
        }
        Cow::Owned([&MARK[..], &[self.0], name].concat())
    }

    /// The same as a key.
    #[must_use]
    pub fn key(self, name: &[u8]) -> Key {
        Key::from(&*self.stored(name))
    }

    /// The database of a stored key, and its name there.
    #[must_use]
    pub fn of(stored: &[u8]) -> (Database, &[u8]) {
        marked(stored).unwrap_or((Database::ZERO, stored))
    }
}

/// What stands behind a mark; none where there is none.
fn marked(stored: &[u8]) -> Option<(Database, &[u8])> {
    let (number, name) = stored.strip_prefix(&MARK)?.split_first()?;
    Some((Database::new(usize::from(*number))?, name))
}

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Database {
    type Err = String;

    fn from_str(typed: &str) -> Result<Database, String> {
        let number = typed.parse().ok().and_then(Database::new);
        number.ok_or_else(|| format!("a database has a number from 0 to {}", DATABASES - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Keys of which many begin as stored ones do.
    fn name() -> impl Strategy<Value = Vec<u8>> {
        let piece = prop_oneof![
            Just(MARK.to_vec()),
            Just(MARK[..3].to_vec()),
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
        fn a_stored_key_tells_whose_it_is(database in database(), name in name()) {
            let stored = database.stored(&name);
            prop_assert_eq!(Database::of(&stored), (database, &name[..]));
            prop_assert!(stored.len() <= name.len() + PREFIX_BYTES);
        }

        #[test]
        fn no_two_keys_meet(one in (database(), name()), other in (database(), name())) {
            let stored = |(database, name): &(Database, Vec<u8>)| database.stored(name).into_owned();
            prop_assert_eq!(stored(&one) == stored(&other), one == other);
        }

        #[test]
        fn text_of_database_0_is_stored_as_it_is(name in ".+") {
            prop_assert_eq!(&*Database::ZERO.stored(name.as_bytes()), name.as_bytes());
        }
    }

    /// Data directories hold these names.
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
