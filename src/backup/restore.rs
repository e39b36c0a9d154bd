//! Writes copied keys to the cluster with pipelined `RESTORE` commands.

use super::{
    ATTEMPTS_MAX, BUSY_PATIENCE, CopyCounts, DumpedKey, KeyReceiver, REPLY_TIMEOUT, RETRY_DELAY,
    Servers, is_transient,
    load::store_large,
    reply_timeout,
    tokens::{raise_token, token_of},
};
use crate::{
    client::busy::{Backoff, is_busy},
    config::Cluster,
    local::{
        client::{Client, Reply},
        failure::Failure,
    },
};
use futures::future::join_all;
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_data::value::database::Database;
use std::{io, sync::atomic::Ordering::Relaxed, time::Duration};
use tokio::time::sleep;

/// The number of connections that restore keys concurrently.
const WORKERS: usize = 16;

/// Stores keys until the queue closes. With `replace`, existing keys are overwritten. A fencing
/// token is raised in either case, and never lowered.
pub(crate) async fn store_all(
    cluster: &Cluster,
    receiver: KeyReceiver,
    counts: &CopyCounts,
    replace: bool,
) -> Result<(), Failure> {
    let stored = (0..WORKERS).map(|index| store(cluster, index, &receiver, counts, replace));
    join_all(stored).await.into_iter().collect()
}

async fn store(
    cluster: &Cluster,
    mut index: usize,
    receiver: &KeyReceiver,
    counts: &CopyCounts,
    replace: bool,
) -> Result<(), Failure> {
    let connect = async |index| {
        let mut client = Servers::Cluster(cluster).connect(index).await?;
        // An older node refuses this, and is concurrent anyway. After a time-out, a late reply would be
        // mistaken for that of a key.
        match client.call(&[b"DYNAMO", b"PIPELINE", b"CONCURRENT"], REPLY_TIMEOUT).await {
            Ok(_) => Ok(client),
            Err(_) => Servers::Cluster(cluster).connect(index + 1).await,
        }
    };
    let (mut client, mut selected) = (connect(index).await?, Database::ZERO);
    let mut taken = Vec::new();
    while receiver.take(&mut taken).await {
        let is_unbatched = |it: &DumpedKey| it.paged.is_some() || token_of(it).is_some();
        for (dumped, _permit) in taken.extract_if(.., |(dumped, _)| is_unbatched(dumped)) {
            if let Some(paged) = &dumped.paged {
                store_large((cluster, index), (&dumped, paged), counts, replace).await?;
            } else if let Some(token) = token_of(&dumped) {
                raise_token(cluster, &dumped.key, token, counts).await?;
            }
        }
        for batch in taken.chunk_by(|(one, _), (next, _)| one.database == next.database) {
            let Some((DumpedKey { database, .. }, _)) = batch.first() else { continue };
            let mut left: Vec<&DumpedKey> = batch.iter().map(|(dumped, _)| dumped).collect();
            let mut tries = 0;
            let mut backoff = Backoff::new(BUSY_PATIENCE);
            while !left.is_empty() {
                let keys_before = left.len();
                let stored = async {
                    if *database != selected {
                        client.select(*database, REPLY_TIMEOUT).await?;
                        selected = *database;
                    }
                    restore(
                        &mut client,
                        &mut left,
                        counts,
                        replace,
                        tries > 0,
                        reply_timeout(cluster),
                    )
                    .await
                };
                let ended = stored.await;
                if left.len() < keys_before {
                    backoff = Backoff::new(BUSY_PATIENCE);
                }
                if matches!(&ended, Ok(Some(why)) if is_busy(why)) && backoff.pause().await {
                    continue;
                }
                tries += 1;
                match ended {
                    Ok(None) => {}
                    Ok(Some(why)) if tries == ATTEMPTS_MAX => {
                        left.drain(..).for_each(|dumped| counts.fail(&dumped.key, &why));
                    }
                    // A transient error: the cluster briefly lacks a quorum.
                    Ok(Some(_)) => sleep(RETRY_DELAY).await,
                    Err(error) if tries == ATTEMPTS_MAX => {
                        return Err(Failure::new(format!("the cluster does not answer: {error}")));
                    }
                    Err(_) => {
                        index += 1;
                        sleep(RETRY_DELAY).await;
                        (client, selected) = (connect(index).await?, Database::ZERO);
                    }
                }
            }
        }
        taken.clear();
    }
    Ok(())
}

/// Restores keys into the selected database. Keys that got no reply or a transient error stay in
/// `left`; retrying them is idempotent. Returns a transient error, which is `-BUSY` only if all are.
/// `again` is set if an earlier attempt may have been applied.
async fn restore(
    client: &mut Client,
    left: &mut Vec<&DumpedKey>,
    counts: &CopyCounts,
    replace: bool,
    again: bool,
    limit: Duration,
) -> io::Result<Option<String>> {
    let expiries: Vec<String> =
        left.iter().map(|dumped| dumped.expires_at.unwrap_or(0).to_string()).collect();
    let commands = left.iter().zip(&expiries).map(|(DumpedKey { key, dump, .. }, expiry_arg)| {
        let mut command: Vec<&[u8]> = vec![b"RESTORE", key, expiry_arg.as_bytes(), dump, b"ABSTTL"];
        if replace {
            command.push(b"REPLACE");
        }
        command
    });
    client.send_all(commands, limit).await?;
    let (mut answered, mut later, mut why) = (0, Vec::new(), None);
    let end = loop {
        let Some(dumped) = left.get(answered) else { break Ok(()) };
        match client.read_reply(limit).await {
            Err(error) => break Err(error),
            Ok(Reply::Simple(_)) => counts.stored(dumped.expires_at),
            Ok(Reply::Error(text)) if ErrorCode::BusyKey.matches(&text) => {
                // On a retry, the earlier attempt has stored the key.
                let count = if again { &counts.copied } else { &counts.existing };
                count.fetch_add(1, Relaxed);
            }
            Ok(Reply::Error(text)) if is_transient(&text) => {
                later.push(*dumped);
                why = why.filter(|why: &String| !is_busy(why)).or(Some(text));
            }
            Ok(Reply::Error(text)) => counts.fail(&dumped.key, &text),
            Ok(other) => counts.fail(&dumped.key, &format!("unexpected reply {other:?}")),
        }
        answered += 1;
    };
    left.splice(..answered, later);
    end.map(|()| why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        backup::key_queue,
        fake_server::{cluster_of, serve},
    };
    use std::sync::{Arc, atomic::AtomicUsize};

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
        assert!(store(&cluster, 0, &receiver, &counts, false).await.is_ok());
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
