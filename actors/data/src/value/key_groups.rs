//! Key groups: the patterns that assign keys to a shared register, and the names of those registers.
//!
//! A key with the prefix `bull:mail:` in database 3 is a *member* of the register `group:3:bull:mail:`.
//! That name is stored like a [reserved key](super::database), so no client can address it.

use super::{
    Key,
    database::{Database, GROUP_MARKER},
};
use std::{borrow::Cow, fmt, sync::Arc};

/// The error for a write of an entity whose key matches the pattern of a group.
pub const ENTITY_IN_GROUP: &str = "ERR an entity cannot be a member of a key group";

/// A longer key is no member, which keeps a group's pages and listings small.
const NAME_BYTES_MAX: usize = 1_024;
const PATTERNS_MAX: usize = 64;
const PATTERN_BYTES_MAX: usize = 128;

/// The sorted patterns of a cluster. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyGroups(Option<Arc<[String]>>);

impl KeyGroups {
    /// # Errors
    /// The reason why a pattern is invalid.
    pub fn new(mut patterns: Vec<String>) -> Result<KeyGroups, String> {
        patterns.sort();
        patterns.dedup();
        if patterns.len() > PATTERNS_MAX {
            return Err(format!("there are more than {PATTERNS_MAX} patterns"));
        }
        for pattern in &patterns {
            check(pattern).map_err(|why| format!("the pattern {pattern:?} {why}"))?;
        }
        Ok(KeyGroups((!patterns.is_empty()).then(|| patterns.into())))
    }

    /// # Errors
    /// The difference between these patterns of a cluster and those of a node's file.
    pub fn check_same(&self, configured: &KeyGroups) -> Result<(), String> {
        if self == configured {
            return Ok(());
        }
        Err(format!(
            "its cluster has groups = {self}, and its cluster.toml has {configured}; other groups \
             need a new cluster, into which you restore a backup"
        ))
    }

    #[must_use]
    pub fn patterns(&self) -> &[String] {
        self.0.as_deref().unwrap_or_default()
    }

    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The register of a stored key's group, if the key is a member.
    #[must_use]
    #[inline]
    pub fn group_of(&self, stored: &[u8]) -> Option<Key> {
        find_group(self.0.as_deref()?, stored).map(Key::from)
    }

    /// The register that holds a stored key: that of its group, or else its own.
    #[must_use]
    #[inline]
    pub fn register_of(&self, key: &Key) -> Key {
        self.resolve(key).into_owned()
    }

    /// Like [`KeyGroups::register_of`], but borrows a key that has its own register.
    #[inline]
    pub fn resolve<'a, K>(&self, key: &'a K) -> Cow<'a, K>
    where
        K: AsRef<[u8]> + ToOwned + ?Sized,
        K::Owned: From<Vec<u8>>,
    {
        let group = self.0.as_deref().and_then(|patterns| find_group(patterns, key.as_ref()));
        group.map_or(Cow::Borrowed(key), |register| Cow::Owned(register.into()))
    }

    /// The register of the group that has all these keys. Scripts declare the empty key in place of
    /// one that they do not use.
    pub fn only_group(&self, keys: &[Key]) -> Option<Key> {
        let mut keys = keys.iter().filter(|key| !Database::of(key).1.is_empty());
        let register = self.group_of(keys.next()?)?;
        keys.all(|key| member_name(&register, key).is_some()).then_some(register)
    }

    /// A name from which a value of any size can be renamed to `stored`. It must be in that group.
    pub fn temporary_name(&self, stored: &[u8], suffix: &[u8]) -> Vec<u8> {
        let register = self.resolve(stored);
        [split_register(&register).unwrap_or_default().1, suffix].concat()
    }

    /// Fails if an entity of this type could be a member.
    pub fn check_entity_type(&self, name: &str) -> Result<(), String> {
        let error = |_| format!("the entity type {name} matches a pattern of `groups`: rename it");
        self.group_of(format!("{name}/:").as_bytes()).map(error).map_or(Ok(()), Err)
    }
}

/// As in `cluster.toml`.
impl fmt::Display for KeyGroups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.patterns())
    }
}

fn check(pattern: &str) -> Result<(), &'static str> {
    if !(1..=PATTERN_BYTES_MAX).contains(&pattern.len()) {
        Err("must have 1 to 128 bytes")
    } else if pattern
        .contains(|it: char| it.is_whitespace() || it.is_control() || ",?[\\\"".contains(it))
    {
        Err("must have no space, comma, ?, [, backslash or quote: it is a prefix, and not a glob")
    } else if pattern.split('*').skip(1).any(|rest| !rest.starts_with(':')) {
        Err("needs a colon after each *: it is a prefix, such as \"bull:*:\" or \"rq:\"")
    } else if !may_be_member(pattern.as_bytes()) {
        Err("must have no slash before its first colon, because such keys may be entities")
    } else {
        Ok(())
    }
}

/// The shortest prefix wins, so all keys that start with a group's prefix have that group.
#[inline(never)]
fn find_group(patterns: &[String], stored: &[u8]) -> Option<Vec<u8>> {
    let (database, name) = Database::of(stored);
    let length = patterns.iter().filter_map(|pattern| prefix_length(pattern, name)).min()?;
    let is_escaped = database == Database::ZERO && name.len() < stored.len();
    if is_escaped || !may_be_member(name) {
        return None;
    }
    let digit = char::from_digit(database.number() as u32, 16)? as u8;
    Some([GROUP_MARKER, &[digit, b':'], name.get(..length)?].concat())
}

#[inline]
fn prefix_length(pattern: &str, name: &[u8]) -> Option<usize> {
    pattern.bytes().try_fold(0, |at, wanted| match wanted {
        b'*' => Some(at + name.get(at..)?.iter().position(|byte| *byte == b':')?),
        _ => (name.get(at) == Some(&wanted)).then_some(at + 1),
    })
}

/// Excludes the keys of entities, which are `TYPE/NAME`, and those that resemble a database prefix.
fn may_be_member(name: &[u8]) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.first() != Some(&0xff)
        && name.iter().find(|byte| matches!(byte, b':' | b'/')) != Some(&b'/')
}

/// The database and the prefix of a group's register. `None` for any other stored key.
#[must_use]
#[inline]
pub fn split_register(stored: &[u8]) -> Option<(Database, &[u8])> {
    let [digit, b':', prefix @ ..] = stored.strip_prefix(GROUP_MARKER)? else { return None };
    Some((Database::new(char::from(*digit).to_digit(16)? as usize)?, prefix))
}

#[must_use]
#[inline]
pub fn is_group(stored: &[u8]) -> bool {
    stored.starts_with(GROUP_MARKER)
}

/// The database of a register's client keys, and their name or common prefix.
#[inline]
pub fn client_name(register: &[u8]) -> (Database, &[u8]) {
    split_register(register).unwrap_or_else(|| Database::of(register))
}

/// The escaped name of a group's register in logs and diagrams: `bull:mail:* (db 3)`.
pub fn display_name(register: &[u8]) -> Option<String> {
    Some(match split_register(register)? {
        (Database::ZERO, prefix) => format!("{}*", prefix.escape_ascii()),
        (database, prefix) => format!("{}* (db {database})", prefix.escape_ascii()),
    })
}

/// Names all client keys of a register in a sentence.
pub fn describe(register: &[u8], quote: fn(&[u8]) -> String) -> String {
    let name = quote(client_name(register).1);
    if is_group(register) { format!("the whole key group {name}") } else { name }
}

/// The two arguments that name a register in `DYNAMO ROOT` and `DYNAMO PAGES`.
pub fn dump_arguments(register: &[u8]) -> (&[u8], String) {
    let (database, name) = Database::of(register);
    if is_group(register) { (register, "GROUP".into()) } else { (name, database.to_string()) }
}

/// The part of a stored key after the prefix of a group, if the key is a member of that group.
#[must_use]
pub fn member_name<'a>(register: &[u8], stored: &'a [u8]) -> Option<&'a [u8]> {
    let (database, prefix) = split_register(register)?;
    let name = match Database::of(stored) {
        _ if database == Database::ZERO => stored,
        (of, name) if of == database => name,
        _ => return None,
    };
    name.strip_prefix(prefix).filter(|_| may_be_member(name))
}

/// The inverse of [`member_name`].
pub(crate) fn member_key(register: &[u8], name: &[u8]) -> Key {
    let (database, prefix) = split_register(register).unwrap_or_default();
    database.key(&[prefix, name].concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::database::reserved_key;
    use proptest::prelude::*;

    #[test]
    fn entities_long_keys_and_reserved_keys_are_no_members() {
        let groups = KeyGroups::new(vec!["bull:*:".into(), "c".into()]).unwrap();
        let group = |name: &str| groups.group_of(&Database::new(11).unwrap().key(name.as_bytes()));
        assert_eq!(group("bull:a/b:1:lock"), Some(reserved_key("group:b:bull:a/b:")));
        for name in ["bull:a", "cart/1", &"c".repeat(1_025)] {
            assert_eq!(group(name), None, "{name}");
        }
        assert_eq!(groups.group_of(&reserved_key("catalog")), None);
        for pattern in ["", "bull:*", "a,b", "a b", "cart/", "job:[0-9]:"] {
            assert!(KeyGroups::new(vec![pattern.into()]).is_err(), "{pattern}");
        }
    }

    proptest! {
        #[test]
        fn a_register_knows_its_members_without_the_patterns(
            patterns in ["(a|:|\\*:){1,3}", "[a:*/]{0,3}"],
            keys in [(0..2_usize, "[a:/]{0,4}"), (0..2, "[a:/]{0,5}")],
        ) {
            let groups = KeyGroups::new(patterns.into()).unwrap_or_default();
            let [one, other] = keys.map(|(number, name)| Database::new(number).unwrap().key(name.as_bytes()));
            if let Some(register) = groups.group_of(&one) {
                prop_assert_eq!(&member_key(&register, member_name(&register, &one).unwrap()), &one);
                prop_assert_eq!(member_name(&register, &other).is_some(), groups.group_of(&other) == Some(register));
            }
        }
    }
}
