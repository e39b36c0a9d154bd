//! Key-by-key comparison of a Redis server without writers and a snapshot of the cluster.

use super::{
    CopyCounts, DumpedKey, database, digest::KeyDigest, key_queue, redis::RedisServer,
    tokens::is_token_key, visit::visit_cluster,
};
use crate::{
    catalog::libraries::split_header,
    common::{out, plural::plural, printable::quoted},
    config::Cluster,
    local::failure::Failure,
};
use bytes::Bytes;
use simpledynamo_actors::common::clock::Clock;
use simpledynamo_data::{
    rdb::{self, FileEntry, FileItem},
    types::{
        KeyData,
        tree::{Pager, Paging},
    },
    value::{Datum, database::Database},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

/// Further differences are only counted.
const SHOWN_MAX: u64 = 100;
/// A key that expires within this time may be missing on one side.
const CLOCK_SKEW_MILLIS: u64 = 1_000;

fn expired_until() -> u64 {
    Clock::system().now().wall + CLOCK_SKEW_MILLIS
}

#[derive(Default)]
struct Comparison {
    /// The cluster's keys. A compared key has `None`, because `SCAN` may return it again.
    keys: BTreeMap<(Database, Box<[u8]>), Option<KeyDigest>>,
    libraries: BTreeSet<Bytes>,
    differences: u64,
}

/// Calls `after_cut` once clients may write to the cluster. Fails if the two sides differ.
pub(crate) async fn compare(
    cluster: &Cluster,
    server: &RedisServer<'_>,
    after_cut: impl FnOnce() -> io::Result<()>,
) -> Result<(), Failure> {
    let incomplete = |why| Failure::new(format!("the comparison is incomplete: {why}"));
    let mut comparison = Comparison::default();
    visit_cluster(cluster, after_cut, |item| comparison.add(item)).await.map_err(incomplete)?;
    let counts = CopyCounts::default();
    let (keys, receiver) = key_queue(&cluster.limits);
    let fetch = async {
        // Moved here, so that the queue closes when this block ends.
        let keys = keys;
        server.fetch(&keys, &counts).await
    };
    let check = async {
        let mut taken = Vec::new();
        while receiver.take(&mut taken).await {
            taken.drain(..).try_for_each(|(dumped, _permit)| comparison.check(dumped))?;
        }
        Ok(())
    };
    let (libraries, ()) = tokio::try_join!(fetch, check).map_err(incomplete)?;
    comparison.differences += counts.failed.into_inner();
    comparison.conclude(&BTreeSet::from_iter(libraries))
}

impl Comparison {
    fn add(&mut self, item: FileItem) -> Result<(), String> {
        match item {
            FileItem::Key(entry) if is_token_key(database(entry.database)?, &entry.key) => {}
            FileItem::Key(FileEntry { database: number, key, expires_at, content }) => {
                let digest = KeyDigest::of(content, expires_at).map_err(|it| it.to_string())?;
                self.keys.insert((database(number)?, key[..].into()), Some(digest));
            }
            FileItem::Functions(code) => drop(self.libraries.insert(code)),
            _ => {}
        }
        Ok(())
    }

    fn check(&mut self, dumped: DumpedKey) -> Result<(), Failure> {
        let DumpedKey { database, key, expires_at, dump, paged } = dumped;
        if is_token_key(database, &key) {
            return Ok(());
        }
        let content = match paged {
            Some(Datum::Paged { kind, root, .. }) => {
                Some(KeyData::Paged(kind, root, Pager::detached(Paging::DEFAULT)))
            }
            _ => rdb::restore(&dump).ok(),
        };
        let source = content.and_then(|content| KeyDigest::of(content, expires_at).ok());
        let source = source.ok_or_else(|| Failure::new(format!("{} is invalid", quoted(&key))))?;
        let difference = match self.keys.insert((database, key[..].into()), None) {
            Some(Some(digest)) => digest.difference(&source, expired_until()),
            Some(None) => None,
            None => source.is_live(expired_until()).then_some("is only in the source"),
        };
        match difference {
            Some(how) => self.report(format!("{} in database {database} {how}", quoted(&key))),
            None => Ok(()),
        }
    }

    fn report(&mut self, difference: String) -> Result<(), Failure> {
        self.differences += 1;
        if self.differences <= SHOWN_MAX {
            out::line(difference)?;
        }
        Ok(())
    }

    fn conclude(mut self, libraries: &BTreeSet<Bytes>) -> Result<(), Failure> {
        let keys = plural(self.keys.len(), "key");
        let now = expired_until();
        for ((database, key), digest) in std::mem::take(&mut self.keys) {
            if digest.is_some_and(|it| it.is_live(now)) {
                let key = quoted(&key);
                self.report(format!("{key} in database {database} is only in the cluster"))?;
            }
        }
        for code in libraries ^ &self.libraries {
            let side = if libraries.contains(&code) { "source" } else { "cluster" };
            let header = quoted(split_header(&code).0);
            self.report(format!("the code of the library {header} is only in the {side}"))?;
        }
        match self.differences {
            0 => Ok(out::line(format!("{keys} compared: no difference"))?),
            count => Err(Failure::new(format!("{keys} compared: {}", plural(count, "difference")))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fencing_tokens_are_not_compared() {
        let mut comparison = Comparison::default();
        let mut content = KeyData::Text("1".into());
        let dump = rdb::dump(&mut content).unwrap().into();
        let entry =
            FileEntry { database: 0, key: "@singleton:a".into(), expires_at: None, content };
        comparison.add(FileItem::Key(entry)).unwrap();
        let key = "@singleton:b".into();
        let dumped =
            DumpedKey { database: Database::ZERO, key, expires_at: None, dump, paged: None };
        comparison.check(dumped).unwrap();
        assert!(comparison.keys.is_empty() && comparison.differences == 0);
    }
}
