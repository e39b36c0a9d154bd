//! Fencing tokens in a copy. Running singletons write their keys even in a new cluster, and a
//! lowered token would be valid again.

use super::{
    ATTEMPTS_MAX, CopyCounts, DumpedKey, RETRY_DELAY, call_until_admitted, connect_to_any,
    is_transient, replicas::unexpected, reply_timeout,
};
use crate::{
    client::{Client, Reply},
    config::Cluster,
    local::failure::Failure,
};
use simpledynamo_data::{
    entity::fencing::TOKEN_PREFIX, rdb, types::KeyData, value::database::Database,
};
use std::{io, sync::atomic::Ordering::Relaxed, time::Duration};
use tokio::time::sleep;

pub(super) fn is_token_key(database: Database, key: &[u8]) -> bool {
    database == Database::ZERO && key.starts_with(TOKEN_PREFIX.as_bytes())
}

fn parse(text: &[u8]) -> Option<u64> {
    str::from_utf8(text).ok()?.parse().ok()
}

pub(super) fn token_of(dumped: &DumpedKey) -> Option<u64> {
    if !is_token_key(dumped.database, &dumped.key) {
        return None;
    }
    let KeyData::Text(text) = rdb::restore(&dumped.dump).ok()? else { return None };
    parse(&text)
}

/// Whether a scan shows that database 0 has no other keys.
pub(crate) async fn has_only_tokens(cluster: &Cluster) -> Result<bool, Failure> {
    let is_token =
        |key: &Reply| matches!(key, Reply::Bulk(Some(key)) if is_token_key(Database::ZERO, key));
    let mut client = connect_to_any(cluster, 0).await?;
    let mut cursor = b"0".to_vec();
    loop {
        let scan: [&[u8]; 4] = [b"SCAN", &cursor, b"COUNT", b"500"];
        let reply = call_until_admitted(&mut client, &scan, reply_timeout(cluster)).await?;
        // For example, the user may not scan.
        let Reply::Array(parts) = &reply else { return Ok(false) };
        let [Reply::Bulk(Some(next)), Reply::Array(keys)] = &parts[..] else {
            return Err(unexpected(&reply));
        };
        let are_tokens = keys.iter().all(is_token);
        if !are_tokens || next == b"0" {
            return Ok(are_tokens);
        }
        cursor.clone_from(next);
    }
}

/// Stores the maximum of `token` and the key's value, and counts the outcome. Fails only if no node
/// answers.
pub(super) async fn raise_token(
    cluster: &Cluster,
    key: &[u8],
    token: u64,
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let mut why = String::new();
    for attempt in 0..ATTEMPTS_MAX {
        let mut client = connect_to_any(cluster, attempt).await?;
        why = match compare_and_set(&mut client, key, token, reply_timeout(cluster)).await {
            Ok(None) => {
                counts.existing.fetch_add(1, Relaxed);
                return Ok(());
            }
            Ok(Some(Reply::Simple(_))) => {
                counts.stored(None);
                return Ok(());
            }
            Ok(Some(Reply::Error(text))) if is_transient(&text) => text,
            Ok(Some(Reply::Error(text))) => {
                why = text;
                break;
            }
            Ok(Some(_)) => "its value keeps changing".to_owned(),
            Err(error) => error.to_string(),
        };
        sleep(RETRY_DELAY).await;
    }
    counts.fail(key, &why);
    Ok(())
}

/// Returns the last reply, or `None` if the key already has at least `token`.
async fn compare_and_set(
    client: &mut Client,
    key: &[u8],
    token: u64,
    limit: Duration,
) -> io::Result<Option<Reply>> {
    let stored = call_until_admitted(client, &[b"GET", key], limit).await?;
    let text = token.to_string();
    let mut set: Vec<&[u8]> = vec![b"SET", key, text.as_bytes()];
    match &stored {
        Reply::Bulk(Some(old)) if parse(old) >= Some(token) => return Ok(None),
        Reply::Bulk(Some(old)) => set.extend([&b"IFEQ"[..], &old[..]]),
        Reply::Bulk(None) => set.push(b"NX"),
        other => return Ok(Some(other.clone())),
    }
    call_until_admitted(client, &set, limit).await.map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_server::{cluster_of, serve};
    use std::sync::{Arc, atomic::AtomicUsize};

    #[tokio::test]
    async fn a_token_that_rises_after_the_read_is_kept() {
        let reads = Arc::new(AtomicUsize::new(0));
        let node = serve(move |words| {
            std::future::ready(match words.join(" ").as_str() {
                "GET k" => ["$-1\r\n", "$1\r\n9\r\n", "$3\r\n100\r\n"][reads.fetch_add(1, Relaxed)],
                "SET k 57 NX" | "SET k 57 IFEQ 9" => "$-1\r\n",
                _ => "+PONG\r\n",
            })
        });
        let counts = CopyCounts::default();
        raise_token(&cluster_of(&[node.await]), b"k", 57, &counts).await.unwrap();
        assert_eq!(counts.existing.into_inner(), 1);
    }
}
