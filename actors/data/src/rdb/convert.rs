//! Conversion of a file's records to the format that one release of Redis or Valkey reads.

use super::{
    FILE_VERSION, FIRST_VALKEY_VERSION, FileEntry, FileItem, FragmentWriter, VERSION, field_expiry,
    put_library, write,
};
use crate::{
    types::{
        KeyData,
        tree::{TreeError, TreeResult},
    },
    value::{WallMillis, database::Database},
};
use std::{rc::Rc, str::FromStr};

const STREAM_VERSION: u16 = 9;

/// A format version. It is parsed from a release, such as `redis-6.2` or `valkey-9`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileVersion(u16);

/// Data that a format cannot hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Omission {
    Entity,
    FieldExpiries,
    Library,
    Stream,
}

impl FromStr for FileVersion {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<FileVersion, &'static str> {
        let (server, release) = text.split_once('-').unwrap_or_default();
        let numbers: Result<Vec<u16>, _> = release.split('.').map(str::parse).collect();
        let mut numbers = numbers.unwrap_or_default().into_iter();
        Ok(FileVersion(match (server, numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) {
            ("valkey", 9.., _) => FIRST_VALKEY_VERSION,
            ("redis", 8.., _) | ("redis", 7, 4..) => field_expiry::VERSION,
            ("valkey", 7.., _) | ("redis", 7, 2..) => VERSION,
            ("redis", 7, _) => FILE_VERSION,
            ("redis", 5.., _) => STREAM_VERSION,
            ("redis", 3.., _) | ("redis", 2, 6..) => 6,
            _ => return Err("name a release from redis-2.6 or valkey-7.2 on, such as valkey-9.1"),
        }))
    }
}

impl FileVersion {
    /// The first bytes of a file.
    #[must_use]
    pub fn header(self) -> String {
        match self.0 {
            version @ FIRST_VALKEY_VERSION.. => format!("VALKEY{version:03}"),
            version => format!("REDIS{version:04}"),
        }
    }

    /// Appends a key or a function library, and returns what was left out. Fields that lose their
    /// expiries stay, unless these have passed by `now`.
    pub fn convert(
        self,
        item: FileItem,
        now: WallMillis,
        out: &mut Vec<u8>,
    ) -> TreeResult<Option<Omission>> {
        let FileEntry { database, key, expires_at, mut content } = match item {
            FileItem::Key(entry) => entry,
            FileItem::Functions(_) if self.0 < FILE_VERSION => return Ok(Some(Omission::Library)),
            FileItem::Functions(code) => {
                put_library(out, &code);
                return Ok(None);
            }
            _ => return Ok(None),
        };
        let omission = match &content {
            KeyData::Entity(_) => return Ok(Some(Omission::Entity)),
            KeyData::Stream(_) if self.0 < STREAM_VERSION => return Ok(Some(Omission::Stream)),
            KeyData::Hash(hash) if self.0 < field_expiry::VERSION && hash.has_expiries() => {
                let fields = hash.all_with_expiries()?.into_iter();
                let live = fields.filter(|(.., at)| at.is_none_or(|at| at > now));
                content =
                    KeyData::Hash(Rc::new(live.map(|(name, value, _)| (name, value)).collect()));
                Some(Omission::FieldExpiries)
            }
            _ => None,
        };
        if !content.is_empty_collection() {
            let database = usize::try_from(database).ok().and_then(Database::new);
            let (mut body, mut fragment) = (Vec::new(), FragmentWriter::default());
            write(&mut content, self.0, &mut body)?;
            fragment.put(database.ok_or(TreeError::Corrupt)?, &key, expires_at, &body);
            out.extend(fragment.end().0);
        }
        Ok(omission)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        rdb::{File, dump},
        types::Hash,
    };

    /// The dump of the value after its conversion, if it remains.
    fn converted(release: &str, content: KeyData) -> (Option<Vec<u8>>, Option<Omission>) {
        let version: FileVersion = release.parse().unwrap();
        let entry = FileEntry { database: 3, key: "k".into(), expires_at: None, content };
        let mut out = version.header().into_bytes();
        let omission = version.convert(FileItem::Key(entry), 10, &mut out).unwrap();
        out.extend(b"\xff\0\0\0\0\0\0\0\0");
        let read = File::open(out.into()).unwrap().next_entry().unwrap();
        (read.map(|mut it| dump(&mut it.content).unwrap()), omission)
    }

    #[test]
    fn each_format_keeps_what_it_can_hold_and_names_the_rest() {
        let hash = |fields: &[(&'static str, Option<u64>)]| {
            let fields = fields.iter().map(|(name, at)| ((*name).into(), "v".into(), *at));
            KeyData::Hash(Rc::new(Hash::with_expiries(Vec::from_iter(fields)).unwrap()))
        };
        let expiring = hash(&[("a", None), ("b", Some(5)), ("c", Some(50))]);
        let scores = [("a".into(), 0.1), ("b".into(), f64::NEG_INFINITY)];
        let stream = KeyData::Stream(Rc::default());
        for (release, mut content) in [
            ("valkey-9.1", expiring.clone()),
            ("redis-7.4", expiring.clone()),
            ("redis-2.6", KeyData::SortedSet(Rc::new(scores.into_iter().collect()))),
            ("redis-5", stream.clone()),
        ] {
            assert_eq!(converted(release, content.clone()), (dump(&mut content).ok(), None));
        }
        let plain = dump(&mut hash(&[("a", None), ("c", None)])).ok();
        assert_eq!(converted("valkey-8", expiring), (plain, Some(Omission::FieldExpiries)));
        assert_eq!(converted("redis-4.0.14", stream), (None, Some(Omission::Stream)));
    }

    proptest::proptest! {
        #[test]
        fn any_name_is_refused_or_has_a_header(name in "(redis|valkey|)-?[0-9.x]{0,8}") {
            assert!(name.parse::<FileVersion>().ok().is_none_or(|it| it.header().len() == 9));
        }
    }
}
