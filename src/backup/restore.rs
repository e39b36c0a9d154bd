//! Writes copied keys to the cluster with pipelined `RESTORE` commands.

use super::{
    ATTEMPTS_MAX, CopyCounts, DumpedKey, KeyReceiver, REPLY_TIMEOUT, RETRY_DELAY, Servers,
    is_transient, load::store_large,
};
use crate::{
    config::Cluster,
    local::{
        client::{Client, Reply},
        failure::Failure,
    },
};
use futures::future::join_all;
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_data::value::database::Database;
use std::{io, sync::atomic::Ordering::Relaxed};
use tokio::time::sleep;

/// The number of connections that restore keys concurrently.
const WORKERS: usize = 16;

/// Stores keys until the queue closes. With `replace`, existing keys are overwritten.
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
        for (dumped, _permit) in taken.extract_if(.., |(dumped, _)| dumped.paged.is_some()) {
            if let Some(paged) = &dumped.paged {
                store_large((cluster, index), (&dumped, paged), counts, replace).await?;
            }
        }
        for batch in taken.chunk_by(|(one, _), (next, _)| one.database == next.database) {
            let Some((DumpedKey { database, .. }, _)) = batch.first() else { continue };
            let mut left: Vec<&DumpedKey> = batch.iter().map(|(dumped, _)| dumped).collect();
            let mut tries = 0;
            while !left.is_empty() {
                let stored = async {
                    if *database != selected {
                        client.select(*database, REPLY_TIMEOUT).await?;
                        selected = *database;
                    }
                    restore(&mut client, &mut left, counts, replace, tries > 0).await
                };
                let ended = stored.await;
                tries += 1;
                match ended {
                    Ok(None) => {}
                    Ok(Some(why)) if tries == ATTEMPTS_MAX => {
                        left.drain(..).for_each(|dumped| counts.fail(&dumped.key, &why));
                    }
                    // A transient error: the cluster is busy or briefly lacks a quorum.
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
/// `left`; retrying them is idempotent. Returns the transient error, if any. `again` is set on a
/// retry.
async fn restore(
    client: &mut Client,
    left: &mut Vec<&DumpedKey>,
    counts: &CopyCounts,
    replace: bool,
    again: bool,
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
    client.send_all(commands, REPLY_TIMEOUT).await?;
    let (mut answered, mut later, mut why) = (0, Vec::new(), None);
    let end = loop {
        let Some(dumped) = left.get(answered) else { break Ok(()) };
        match client.read_reply(REPLY_TIMEOUT).await {
            Err(error) => break Err(error),
            Ok(Reply::Simple(_)) => counts.stored(dumped.expires_at),
            Ok(Reply::Error(text)) if ErrorCode::BusyKey.matches(&text) => {
                // On a retry, the earlier attempt has stored the key.
                let count = if again { &counts.copied } else { &counts.existing };
                count.fetch_add(1, Relaxed);
            }
            Ok(Reply::Error(text)) if is_transient(&text) => {
                later.push(*dumped);
                why = Some(text);
            }
            Ok(Reply::Error(text)) => counts.fail(&dumped.key, &text),
            Ok(other) => counts.fail(&dumped.key, &format!("unexpected reply {other:?}")),
        }
        answered += 1;
    };
    left.splice(..answered, later);
    end.map(|()| why)
}
