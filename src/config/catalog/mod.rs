//! The catalog: the cluster's users, settings, function libraries and loaded scripts, and their
//! encoding under reserved keys. `resp/commands/catalog/` changes and distributes it.

pub mod keys;
pub mod libraries;
pub mod scripts;

use crate::users::{FileHistory, StoredUsers};
use libraries::Libraries;
use scripts::ScriptBucket;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use simpledynamo_data::value::Key;
use simpledynamo_protocol::ring::Ring;
use std::collections::BTreeMap;

/// This is a stored format: new fields go at the end.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// Grows with each change. 0 means that the cluster has no catalog.
    pub version: u64,
    /// Zeros. Flow records show the first 48 bytes of a value, which must hold no password hash.
    pub padding: [u8; 32],
    /// The number of `SCRIPT FLUSH` commands.
    pub script_generation: u64,
    /// The values given to `CONFIG SET`, by name.
    pub settings: BTreeMap<String, String>,
    pub libraries: Libraries,
    pub users_file: FileHistory,
    /// `None` until a user is changed or a users file is read.
    pub users: Option<StoredUsers>,
}

impl Catalog {
    /// Checks that this successor of `old` may take `bytes`. New users and libraries leave an eighth
    /// of `bytes_max` free, so that a full catalog can still revoke a user.
    pub fn check_size(&self, old: &Catalog, bytes: usize, bytes_max: usize) -> Result<(), String> {
        let users = |it: &Catalog| it.users.as_ref().map_or(0, StoredUsers::count);
        let code = |it: &Catalog| it.libraries.0.values().map(|it| it.code.len()).sum::<usize>();
        let grows = users(self) > users(old) || code(self) > code(old);
        let max = if grows { bytes_max - bytes_max / 8 } else { bytes_max };
        if bytes > max {
            return Err(format!(
                "ERR the users, settings and functions would take {bytes} bytes, and the limit is \
                 {max}: delete some, or raise limits.value_bytes and limits.frame_bytes"
            ));
        }
        Ok(())
    }
}

/// A catalog with its scripts, as a backup holds it.
#[derive(Default, Serialize, Deserialize)]
pub struct CatalogBackup {
    pub scripts: BTreeMap<u8, ScriptBucket>,
    pub catalog: Catalog,
}

impl CatalogBackup {
    /// The keys and values that give a new cluster this catalog.
    pub fn into_rows(mut self, ring: &Ring) -> Vec<(Key, Vec<u8>)> {
        self.catalog.users_file.forget_nodes();
        let (catalog, version) = (encode(&self.catalog), encode(&self.catalog.version));
        let mut rows = vec![(keys::primary(), catalog.clone())];
        for copy in keys::copies(ring) {
            rows.extend([(copy.contents, catalog.clone()), (copy.version, version.clone())]);
        }
        rows.extend(self.scripts.iter().map(|(at, bucket)| (keys::bucket(*at), encode(bucket))));
        rows
    }
}

pub fn encode(value: &impl Serialize) -> Vec<u8> {
    // Encoding into a vector cannot fail.
    postcard::to_vec(value).unwrap_or_default()
}

/// Ignores trailing bytes, so a `u64` decodes the version of a [`Catalog`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Data directories and backups contain these bytes.
    #[test]
    fn the_encoding_never_changes() {
        let settings = [("a".to_owned(), "1".to_owned())].into();
        let users = Some(StoredUsers::default());
        let catalog = Catalog { version: 7, settings, users, ..Catalog::default() };
        let bytes = encode(&catalog);
        assert_eq!(bytes, [&[7][..], &[0; 33], b"\x01\x01a\x011\0\0\0\0\0\0\x01\0\0"].concat());
        assert_eq!(decode::<u64>(&bytes), Some(7));
    }

    #[test]
    fn a_catalog_that_takes_no_new_user_can_still_disable_one() {
        let with = |users: &[(&str, &str)]| {
            let rules = users.iter().map(|(name, rules)| ((*name).into(), (*rules).into()));
            Catalog { users: Some(StoredUsers::of_file(rules.collect())), ..Catalog::default() }
        };
        let old = with(&[("a", "on")]);
        assert!(with(&[("a", "on"), ("b", "on")]).check_size(&old, 701, 800).is_err());
        assert!(with(&[("a", "off")]).check_size(&old, 701, 800).is_ok());
        assert!(with(&[("a", "off")]).check_size(&old, 801, 800).is_err());
    }

    proptest! {
        #[test]
        fn any_bytes_are_decoded_or_refused(bytes in prop::collection::vec(0..3_u8, 0..256)) {
            if let Some(backup) = decode::<CatalogBackup>(&bytes) {
                prop_assert!(decode(&encode(&backup.catalog)) == Some(backup.catalog));
            }
        }
    }
}
