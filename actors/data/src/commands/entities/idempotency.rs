//! Idempotency keys: an entity handles a message with a given id once, and then repeats its reply.
//!
//! The entity holds a few records, and those of producers, inline. More of them move into its
//! [idempotency tables](crate::types::tables::IdempotencyTables). If a reply is too large for
//! a row, its record is *spilled* to a key of its own, which expires. That needs a transaction.
//!
//! A spilled record outlasts a restore or a deletion of its entity, so it counts only if the entity
//! knows it: by a row that stands for it, or by [`StoredEntity::spilled_until`].

use super::{
    handling::{load, store},
    limits::{Backlog, exceeded_size},
    repetition::{Earlier, byte_digest},
};
use crate::{
    commands::execution::{Execution, Stop},
    entity::{
        FailureKind, HandlerRefusal, Invocation, Refusal, RefusalCause, field_digest::FieldDigest,
        producer,
    },
    frame::Frame,
    types::{
        KeyData, LiveKey,
        entity::{IdempotencyRecord, StoredEntity},
        packed,
        tables::idempotency::ROW_OVERHEAD_BYTES,
        tree::Paging,
    },
    value::{Key, NEVER, WallMillis},
};
use bytes::Bytes;
use sha1::{Digest, Sha1};
use std::rc::Rc;

/// The most records inside an entity, all of which travel with each of its writes.
const INLINE_MAX: usize = 256;
/// The most inline records of other senders than producers, and their bytes.
/// Up to that size, a write costs less than the write of a page.
const BESIDE_TABLES_MAX: (usize, usize) = (64, 4 * 1024);
/// Records may fill an entity up to the value size limit divided by this.
const INLINE_BYTES_DIVISOR: usize = 8;
/// The row of a spilled record has a longer id only as a hash.
const ROW_ID_BYTES_MAX: usize = 256;
/// A producer's record has no reply if the records would then have more bytes than this.
const PRODUCER_BYTES_MAX: usize = 16 * 1024;
/// A reply of up to this many bytes is kept in any case.
const SMALL_REPLY_BYTES: usize = 64;

// No message has an even digest.
const DIGEST_REPLY_DROPPED: u64 = 2;
const DIGEST_CANCELLED: u64 = 4;
const DIGEST_SPILLED: u64 = 6;

/// Returns the byte digest and the reply that are recorded for `id`.
fn find(exec: &mut Execution, key: &[u8], id: &Bytes) -> Result<Option<(u64, Bytes)>, Stop> {
    let entity = load(exec, key)?;
    let now = exec.wall();
    let row = |id: &Bytes| entity.idempotency_tables.find(entity.tables.as_ref(), id, now);
    let mut found = entity.idempotency.iter().find(|record| record.id == *id).cloned();
    if found.is_none() {
        found = row(id)?;
    }
    if found.is_none() && id.len() > ROW_ID_BYTES_MAX {
        found = row(&row_id(id))?;
    }
    match found {
        Some(record) if record.digest == DIGEST_SPILLED => {
            // A copy of the entity has the row, but not the spilled record.
            let spilled = read_spilled(exec, key, id, NEVER)?;
            Ok(spilled.or(Some((DIGEST_REPLY_DROPPED, Bytes::new()))))
        }
        Some(record) => Ok(Some((record.digest, record.reply))),
        None if entity.spilled_until > now => read_spilled(exec, key, id, entity.spilled_until),
        None => Ok(None),
    }
}

/// A record that expires after `until` was spilled in a history that a restore has since undone.
fn read_spilled(
    exec: &mut Execution,
    key: &[u8],
    id: &[u8],
    until: WallMillis,
) -> Result<Option<(u64, Bytes)>, Stop> {
    let spill_key = spill_key(key, id);
    if exec.get(&spill_key)?.and_then(|live| live.expires_at).is_some_and(|at| at > until) {
        return Ok(None);
    }
    Ok(exec.text(&spill_key)?.and_then(|spilled| {
        let (digest, reply) = spilled.split_first_chunk()?;
        Some((u64::from_le_bytes(*digest), Bytes::copy_from_slice(reply)))
    }))
}

fn spill(exec: &mut Execution, key: &[u8], record: &IdempotencyRecord) -> Result<(), Stop> {
    let content = KeyData::Text([&record.digest.to_le_bytes(), &record.reply[..]].concat().into());
    let live = LiveKey { content, expires_at: Some(record.expires_at()) };
    exec.put(&spill_key(key, &record.id), Some(live)).map(drop)
}

/// The id in the row that stands for a spilled record.
fn row_id(id: &Bytes) -> Bytes {
    if id.len() > ROW_ID_BYTES_MAX { spill_key(b"", id).into() } else { id.clone() }
}

/// Executes [`producer::cancel`].
pub(super) fn cancel(exec: &mut Execution, key: &[u8], id: &Bytes) -> Result<Frame, Stop> {
    match find(exec, key, id)? {
        None => {
            let backlog = Backlog::of(key, &*load(exec, key)?);
            insert(exec, backlog, id, DIGEST_CANCELLED, b"").map(|()| Frame::Int(1))
        }
        Some((DIGEST_CANCELLED, _)) => Ok(Frame::Int(0)),
        Some((DIGEST_REPLY_DROPPED, _)) => Err(producer::REPLY_DROPPED.into()),
        Some((_, reply)) => Ok(Frame::bulk(&reply)),
    }
}

/// Returns the reply that the entity has given for `id`. Fails if that was to another message.
pub(super) fn earlier_reply(
    exec: &mut Execution,
    key: &[u8],
    id: &Bytes,
    messages: &[Invocation],
) -> Result<Option<Bytes>, Stop> {
    match find(exec, key, id)? {
        Some((DIGEST_CANCELLED, _)) => Err("REFUSED - the sender has cancelled the message".into()),
        Some((DIGEST_REPLY_DROPPED, _)) => Err(producer::REPLY_DROPPED.into()),
        Some((byte_digest, stored)) => {
            let (reply, field_digest) = FieldDigest::removed_from_reply(&stored).unzip();
            let reply = reply.unwrap_or(stored);
            if (Earlier { byte_digest, field_digest }).is_repeated_by(exec, messages) {
                return Ok(Some(reply));
            }
            let id = Key::from(&id[..]);
            let reason = format!("\"{id}\": each message needs its own id");
            let refusal = Refusal::at(Key::from(key), FailureKind::IdempotencyKeyReused, reason);
            Err(refusal.to_string().into())
        }
        None => Ok(None),
    }
}

pub(super) fn remember(
    exec: &mut Execution,
    backlog: Backlog<'_>,
    id: &Bytes,
    messages: &[Invocation],
    reply: &[u8],
) -> Result<(), Stop> {
    // A producer never reuses an id, so its record needs no digest.
    if producer::of(id).is_some() {
        return insert(exec, backlog, id, 0, reply);
    }
    let fields = FieldDigest::of_messages(messages);
    let stored = fields.and_then(|fields| fields.appended_to_reply(reply));
    insert(exec, backlog, id, byte_digest(messages), stored.as_deref().unwrap_or(reply))
}

fn insert(
    exec: &mut Execution,
    backlog: Backlog<'_>,
    id: &Bytes,
    mut digest: u64,
    mut reply: &[u8],
) -> Result<(), Stop> {
    let key = backlog.key;
    let now = exec.wall();
    let mut entity = Rc::unwrap_or_clone(load(exec, key)?);
    entity.drop_expired_records(now)?;
    let sender = producer::of(id);
    if sender.is_some() {
        entity.idempotency.retain(|record| producer::of(&record.id) != sender);
    }
    let inline = entity.idempotency.iter().map(|record| record.id.len() + record.reply.len());
    let bytes = inline.sum::<usize>() + id.len();
    let bytes_max = exec.value_bytes_max() / INLINE_BYTES_DIVISOR;
    let reply_max = PRODUCER_BYTES_MAX.min(bytes_max).saturating_sub(bytes).max(SMALL_REPLY_BYTES);
    if sender.is_some() && reply.len() > reply_max {
        digest = DIGEST_REPLY_DROPPED;
        reply = &[];
    }
    let is_full = entity.idempotency.len() >= INLINE_MAX || bytes + reply.len() > bytes_max;
    let record =
        IdempotencyRecord { id: id.clone(), at: now, reply: Bytes::copy_from_slice(reply), digest };
    let paging = *exec.context().paging.unwrap_or(&Paging::DEFAULT);
    let fits_row = id.len() + reply.len() + ROW_OVERHEAD_BYTES <= exec.value_bytes_max();
    if fits_row && (is_full || !suits_header(&entity, &record)) {
        // Inline records would travel with each further write.
        let inline = std::mem::take(&mut entity.idempotency).into_iter();
        let (producers, others) = inline.partition(|it| producer::of(&it.id).is_some());
        entity.idempotency = producers;
        for record in others.iter().chain([&record]) {
            entity.idempotency_tables.insert(&mut entity.tables, record, paging)?;
        }
    } else if is_full {
        spill(exec, key, &record)?;
        let row = IdempotencyRecord {
            id: row_id(id),
            at: now,
            reply: Bytes::new(),
            digest: DIGEST_SPILLED,
        };
        entity.idempotency_tables.insert(&mut entity.tables, &row, paging)?;
    } else {
        entity.idempotency.push_back(record);
    }
    if let Some(why) = exceeded_size(&entity, exec.value_bytes_max()) {
        let error = match backlog.excess(&entity, exec.value_bytes_max()) {
            Some((why, cause @ RefusalCause::Full)) => {
                HandlerRefusal::at(key, why, cause).error.to_string()
            }
            _ => format!("ERR {why}"),
        };
        return Err(error.into());
    }
    store(exec, key, entity)
}

/// Whether a record should stay inline. Only a producer's record does beside a table, because the
/// producer's next one replaces it.
fn suits_header(entity: &StoredEntity, record: &IdempotencyRecord) -> bool {
    let (count_max, bytes_max) = BESIDE_TABLES_MAX;
    let inline = entity.idempotency.iter().filter(|it| producer::of(&it.id).is_none());
    let sizes = inline.chain([record]).map(|it| it.id.len() + it.reply.len());
    producer::of(&record.id).is_some()
        || (entity.idempotency_tables.is_empty()
            && sizes.clone().count() <= count_max
            && sizes.sum::<usize>() <= bytes_max)
}

/// The time at which the entity's last record expires.
pub(super) fn needed_until(entity: &StoredEntity) -> WallMillis {
    let inline = entity.idempotency.iter().map(IdempotencyRecord::expires_at);
    inline.chain(entity.idempotency_tables.expiries()).fold(entity.spilled_until, u64::max)
}

fn spill_key(key: &[u8], id: &[u8]) -> Vec<u8> {
    let hash = Sha1::digest(&*packed::pack(&[key, id]));
    let hex: Vec<String> = hash.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("@entities/once/{}", hex.concat()).into_bytes()
}
