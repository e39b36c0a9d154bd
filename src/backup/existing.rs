//! Keys that exist in the cluster before a copy writes them.

use super::{CopyCounts, DumpedKey, digest::KeyDigest, pipeline::Pipeline};
use crate::{client::Reply, local::failure::Failure};
use simpledynamo_actors::common::clock::Clock;
use simpledynamo_data::{
    rdb,
    types::{KeyData, LiveKey},
};
use std::sync::atomic::Ordering::Relaxed;

const CREATED: &str = "a client, a singleton or an entity has written it first";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExistingKeys {
    Keep,
    Replace,
    /// The cluster was empty, so an existing key fails unless this restore has written it.
    Fail,
}

/// A key that the cluster has refused with `-BUSYKEY`.
pub(super) struct RefusedKey<'a> {
    pub(super) dumped: &'a DumpedKey,
    /// Whether an earlier attempt of this process may have stored it.
    pub(super) is_repeated: bool,
}

impl ExistingKeys {
    /// Counts the outcomes of keys in one database.
    pub(super) async fn count(
        self,
        pipeline: &mut Pipeline<'_>,
        refused: &[RefusedKey<'_>],
        counts: &CopyCounts,
    ) -> Result<(), Failure> {
        let Some(first) = refused.first().filter(|_| self == ExistingKeys::Fail) else {
            for key in refused {
                (if key.is_repeated { &counts.copied } else { &counts.existing })
                    .fetch_add(1, Relaxed);
            }
            return Ok(());
        };
        let reads = refused.iter().flat_map(|RefusedKey { dumped, .. }| {
            [&b"DUMP"[..], b"PEXPIRETIME"].map(|name| vec![name, &dumped.key[..]])
        });
        let outcomes = pipeline.call_all(first.dumped.database, &Vec::from_iter(reads)).await?;
        let mut replies = outcomes.into_iter().map(|outcome| outcome.reply);
        for RefusedKey { dumped, .. } in refused {
            match (replies.next(), replies.next()) {
                (Some(Reply::Error(why)), _) | (_, Some(Reply::Error(why))) => {
                    counts.fail(&dumped.key, &format!("it exists, and cannot be compared: {why}"));
                }
                (Some(Reply::Bulk(Some(dump))), Some(Reply::Integer(expiry))) => {
                    match is_restored(dumped, dump, u64::try_from(expiry).ok()) {
                        Some(true) => counts.stored(dumped.expires_at),
                        Some(false) | None => counts.fail(&dumped.key, CREATED),
                    }
                }
                _ => counts.fail(&dumped.key, CREATED),
            }
        }
        Ok(())
    }
}

/// Whether a key with this `DUMP` and expiry is the copy of `dumped`. `None` if it is unreadable.
fn is_restored(dumped: &DumpedKey, dump: Vec<u8>, expires_at: Option<u64>) -> Option<bool> {
    if dump == dumped.dump && expires_at == dumped.expires_at {
        return Some(true);
    }
    let stored = rdb::restore(&dump.into()).ok()?;
    // Only a restore pauses an entity, which may have handled messages since.
    if let KeyData::Entity(entity) = &stored {
        return Some(entity.is_paused);
    }
    let wanted = match &dumped.paged {
        Some(paged) => LiveKey::of(paged)?.content,
        None => rdb::restore(&dumped.dump).ok()?,
    };
    let wanted = KeyDigest::of(wanted, dumped.expires_at).ok()?;
    let stored = KeyDigest::of(stored, expires_at).ok()?;
    Some(wanted.difference(&stored, Clock::system().now().wall).is_none())
}
