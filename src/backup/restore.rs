//! Writes copied keys to the cluster with pipelined `RESTORE` commands.

use super::{
    CopyCounts, DumpedKey, KeyReceiver, QueuedKey,
    existing::{ExistingKeys, RefusedKey},
    load::store_large,
    pipeline::{CommandOutcome, Pipeline},
    tokens::{raise_token, token_of},
};
use crate::{
    config::Cluster,
    local::{client::Reply, failure::Failure},
};
use futures::future::try_join_all;
use simpledynamo_data::common::error_code::ErrorCode;

/// The number of connections that restore keys concurrently.
const WORKERS: usize = 16;

/// Stores keys until the queue closes. A fencing token is raised whatever `existing` says, and
/// never lowered.
pub(crate) async fn store_all(
    cluster: &Cluster,
    receiver: KeyReceiver,
    counts: &CopyCounts,
    existing: ExistingKeys,
) -> Result<(), Failure> {
    let stored = (0..WORKERS).map(|index| store(cluster, index, &receiver, counts, existing));
    try_join_all(stored).await.map(drop)
}

async fn store(
    cluster: &Cluster,
    index: usize,
    receiver: &KeyReceiver,
    counts: &CopyCounts,
    existing: ExistingKeys,
) -> Result<(), Failure> {
    let mut pipeline = Pipeline::connect(cluster, index).await?;
    let replace = existing == ExistingKeys::Replace;
    let mut taken = Vec::new();
    while receiver.take(&mut taken).await {
        let is_unbatched = |it: &DumpedKey| it.paged.is_some() || token_of(it).is_some();
        for (dumped, _permit) in taken.extract_if(.., |(dumped, _)| is_unbatched(dumped)) {
            if let Some(paged) = &dumped.paged {
                let refused =
                    store_large((cluster, index), (&dumped, paged), counts, replace).await?;
                existing.count(&mut pipeline, refused.as_slice(), counts).await?;
            } else if let Some(token) = token_of(&dumped) {
                raise_token(cluster, &dumped.key, token, counts).await?;
            }
        }
        for batch in taken.chunk_by(|(one, _), (next, _)| one.database == next.database) {
            let refused = restore(&mut pipeline, batch, counts, replace).await?;
            existing.count(&mut pipeline, &refused, counts).await?;
        }
        taken.clear();
    }
    Ok(())
}

/// Restores keys of one database. Returns those that exist, and counts the outcomes of the others.
async fn restore<'a>(
    pipeline: &mut Pipeline<'_>,
    batch: &'a [QueuedKey],
    counts: &CopyCounts,
    replace: bool,
) -> Result<Vec<RefusedKey<'a>>, Failure> {
    let Some((first, _)) = batch.first() else { return Ok(Vec::new()) };
    let keys = batch.iter().map(|(dumped, _)| dumped);
    let expiries = Vec::from_iter(keys.clone().map(|it| it.expires_at.unwrap_or(0).to_string()));
    let commands = keys.clone().zip(&expiries).map(|(DumpedKey { key, dump, .. }, expiry)| {
        let mut command: Vec<&[u8]> = vec![b"RESTORE", key, expiry.as_bytes(), dump, b"ABSTTL"];
        command.extend(replace.then_some(&b"REPLACE"[..]));
        command
    });
    let outcomes = pipeline.call_all(first.database, &Vec::from_iter(commands)).await?;
    let mut refused = Vec::new();
    for (dumped, CommandOutcome { reply, is_repeated }) in keys.zip(outcomes) {
        match reply {
            Reply::Simple(_) => counts.stored(dumped.expires_at),
            Reply::Error(text) if ErrorCode::BusyKey.matches(&text) => {
                refused.push(RefusedKey { dumped, is_repeated });
            }
            Reply::Error(text) => counts.fail(&dumped.key, &text),
            other => counts.fail(&dumped.key, &format!("unexpected reply {other:?}")),
        }
    }
    Ok(refused)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        backup::{ATTEMPTS_MAX, key_queue},
        fake_server::{cluster_of, serve},
    };
    use simpledynamo_data::value::database::Database;
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    };

    /// Restores one key at a node that is busy `refusals` times, and then gives `reply`.
    async fn restore_one(refusals: usize, reply: &'static str) -> CopyCounts {
        let restores = Arc::new(AtomicUsize::new(0));
        let node = serve(move |words| {
            std::future::ready(match words[0].as_str() {
                "RESTORE" if restores.fetch_add(1, Relaxed) < refusals => "-BUSY - not applied\r\n",
                "RESTORE" => reply,
                _ => "+PONG\r\n",
            })
        });
        let cluster = cluster_of(&[node.await]);
        let (sender, receiver) = key_queue(&cluster.limits);
        let (key, dump) = ("k".into(), "v".into());
        let database = Database::ZERO;
        sender.put(DumpedKey { database, key, expires_at: None, dump, paged: None }).await;
        drop(sender);
        let counts = CopyCounts::default();
        assert!(store(&cluster, 0, &receiver, &counts, ExistingKeys::Keep).await.is_ok());
        counts
    }

    #[tokio::test]
    async fn busy_replies_use_up_no_attempts() {
        assert_eq!(restore_one(ATTEMPTS_MAX, "+OK\r\n").await.copied.into_inner(), 1);
    }

    #[tokio::test]
    async fn a_key_that_exists_after_a_busy_reply_was_not_copied() {
        assert_eq!(restore_one(1, "-BUSYKEY it exists\r\n").await.existing.into_inner(), 1);
    }
}
