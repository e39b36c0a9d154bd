//! Loads the source's snapshot. Its writes are fenced too: a late `RESTORE` could otherwise undo a
//! command of the stream.

use super::{
    checkpoint::{CHECKPOINT_KEY, Checkpoint},
    expiry::{self, Horizon},
    link::BATCH_BYTES,
    target::{Target, TargetCommand, TargetError},
    translate::{RESERVED, load_library},
};
use crate::{
    backup::{
        CopyCounts, DumpedKey, KeyReceiver, KeySender, database, key_queue,
        load::store_large,
        tokens::{raise_token, token_of},
    },
    common::printable::quoted,
    local::failure::Failure,
};
use bytes::Bytes;
use simpledynamo_data::rdb::{File, FileEntry, FileItem};
use std::{mem, sync::atomic::Ordering::Relaxed};
use tokio::time::Instant;

pub(super) async fn load(target: &mut Target<'_>, snapshot: Bytes) -> Result<(), Failure> {
    let begun = Instant::now();
    let counts = CopyCounts::default();
    let (keys, receiver) = key_queue(&target.cluster.limits);
    let copy = async {
        tokio::try_join!(decode(snapshot, keys, &counts), store(target, receiver, &counts))
    };
    let (libraries, ()) = tokio::select! {
        copied = copy => copied?,
        () = counts.report_progress() => return Ok(()),
    };
    for code in libraries {
        target.change_functions(load_library(code)).await?;
    }
    counts.conclude(begun)
}

/// Queues the keys up to the first unsupported one, and returns the function libraries.
async fn decode(
    snapshot: Bytes,
    keys: KeySender,
    counts: &CopyCounts,
) -> Result<Vec<Bytes>, Failure> {
    let invalid = |why| Failure::new(format!("the source's snapshot: {why}"));
    let mut file = File::open(snapshot).map_err(invalid)?;
    let mut libraries = Vec::new();
    while counts.failed.load(Relaxed) == 0
        && let Some(item) = file.next_item().map_err(invalid)?
    {
        match item {
            FileItem::Key(entry) if entry.content.is_empty_collection() => {}
            FileItem::Key(mut entry) => match defer(&mut entry).and(database(entry.database)) {
                Ok(database) => {
                    let FileEntry { key, expires_at, content, .. } = entry;
                    keys.put_content((database, key), expires_at, content, counts).await;
                }
                Err(why) => counts.fail(&entry.key, &why),
            },
            FileItem::Unsupported(key, value) => counts.fail(&key, &value.to_string()),
            FileItem::Functions(code) => libraries.push(code),
            // A loaded module may write such data even if it is unused, so this is no failure.
            FileItem::ModuleData(name) => {
                crate::common::out::note(format!("the data of {name} is not copied"));
            }
            FileItem::KeyCount(count) => {
                counts.expected.fetch_add(count.min(u32::MAX.into()), Relaxed);
            }
            FileItem::AppendOnlyBase | FileItem::ClusterNode => {}
        }
    }
    Ok(libraries)
}

fn defer(entry: &mut FileEntry) -> Result<(), String> {
    if entry.key == CHECKPOINT_KEY {
        return Err(RESERVED.into());
    }
    entry.expires_at = entry.expires_at.map(|at| Horizon::DEFER_ALL.defer(at)).transpose()?;
    expiry::defer_fields(&mut entry.content)
}

async fn store(
    target: &mut Target<'_>,
    receiver: KeyReceiver,
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let mut taken = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    while receiver.take(&mut taken).await {
        for (dumped, _permit) in taken.drain(..) {
            // A late maximum undoes nothing, so it needs no fence.
            if let Some(token) = token_of(&dumped) {
                raise_token(target.cluster, &dumped.key, token, counts).await?;
                continue;
            }
            if dumped.paged.is_some() {
                store_paged(target, dumped, counts).await?;
                continue;
            }
            let DumpedKey { database, key, expires_at, dump, .. } = dumped;
            bytes += key.len() + dump.len();
            let time = expires_at.unwrap_or(0).to_string().into();
            let args = vec!["RESTORE".into(), key, time, dump, "ABSTTL".into()];
            batch.push(TargetCommand { database, args });
            if batch.len() >= target.batch_commands || bytes >= BATCH_BYTES {
                restore(target, &mem::take(&mut batch), counts).await?;
                bytes = 0;
            }
        }
    }
    restore(target, &batch, counts).await
}

/// Halves a refused batch until the refused key is found.
async fn restore(
    target: &mut Target<'_>,
    batch: &[TargetCommand],
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let mut parts = vec![batch];
    while let Some(part) = parts.pop() {
        match (target.commit(part, |_| ()).await, part) {
            (Ok(_), _) => drop(counts.copied.fetch_add(part.len() as u64, Relaxed)),
            (Err(TargetError::Refused(why)), [TargetCommand { args, .. }]) => {
                let key = args
                    .get(1)
                    .map(|key| quoted(key.get(..100).unwrap_or(key)))
                    .unwrap_or_default();
                return Err(Failure::new(format!("{key} is not copied: {why}")));
            }
            (Err(TargetError::Refused(_)), [_, ..]) => {
                parts.extend(part.chunks(part.len().div_ceil(2)))
            }
            (Err(other), _) => return Err(other.into()),
        }
    }
    Ok(())
}

/// `DYNAMO LOAD` cannot be fenced, so it writes a temporary key, which a transaction renames.
async fn store_paged(
    target: &mut Target<'_>,
    mut dumped: DumpedKey,
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let Checkpoint { owner, sequence, .. } = target.checkpoint();
    let suffix = [CHECKPOINT_KEY, format!(":{owner:x}:{sequence}").as_bytes()].concat();
    let stored = dumped.database.key(&dumped.key);
    let temporary = target.cluster.ring().groups().temporary_name(&stored, &suffix);
    let key = mem::replace(&mut dumped.key, temporary.into());
    if let Some(paged) = &dumped.paged {
        let refused = store_large((target.cluster, 0), (&dumped, paged), counts, false).await?;
        // Only an earlier attempt can have written a key of this name.
        if refused.is_some() {
            counts.stored(dumped.expires_at);
        }
    }
    let rename = TargetCommand::new(dumped.database, &[b"RENAME", &dumped.key, &key]);
    let renamed = target.commit(&[rename], |_| ()).await.map(drop).map_err(Failure::from);
    renamed.map_err(|why| Failure::new(format!("{} is not copied: {why}", quoted(&key))))
}
