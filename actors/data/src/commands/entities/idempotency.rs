//! Idempotency keys: an entity handles a message with a given id once, and then repeats its reply.
//!
//! The entity holds a few records, and those of producers, inline. More of them move into its
//! [idempotency tables](crate::types::tables::IdempotencyTables). Until all nodes read these, and if a
//! reply is too large for a row, a record is *spilled* to a key of its own, which expires. A message
//! with an id then needs a transaction.

use super::handling::{load, store};
use crate::{
    commands::execution::{Execution, Stop},
    common::splitmix,
    entity::{self, BodyForm, Invocation, producer, schema},
    frame::Frame,
    types::{
        KeyData, LiveKey,
        entity::{IdempotencyRecord, StoredEntity},
        packed,
        tables::idempotency::ROW_OVERHEAD_BYTES,
        tree::Paging,
    },
    value::{Key, WallMillis},
};
use bytes::Bytes;
use sha1::{Digest, Sha1};
use std::rc::Rc;

/// The most records inside an entity, all of which travel with each of its writes.
const INLINE_MAX: usize = 256;
/// The most inline records of other senders than producers, and their bytes, once tables are enabled.
/// Up to that size, a write costs less than the write of a page.
const BESIDE_TABLES_MAX: (usize, usize) = (64, 4 * 1024);
/// Records may fill an entity up to the value size limit divided by this.
const INLINE_BYTES_DIVISOR: usize = 8;
/// The most records until all nodes know spilled ones.
const UNSPILLED_MAX: usize = 4_096;
/// A body is decoded this often to find a hash map in it, which gets a random order each time.
const ORDER_SAMPLES: usize = 32;
/// A longer body is not decoded outside its handler's supervision, and counts as unordered.
const DECODED_BYTES_MAX: usize = 1_024;
/// A producer's record has no reply if the records would then have more bytes than this.
const PRODUCER_BYTES_MAX: usize = 16 * 1024;
/// A reply of up to this many bytes is kept in any case.
const SMALL_REPLY_BYTES: usize = 64;

// No message has an even digest, so an older node refuses each try that finds one of these.
const DIGEST_REPLY_DROPPED: u64 = 2;
const DIGEST_CANCELLED: u64 = 4;

/// Returns the digest and the reply that are recorded for `id`.
fn find(exec: &mut Execution, key: &[u8], id: &Bytes) -> Result<Option<(u64, Bytes)>, Stop> {
    let entity = load(exec, key)?;
    let inline = entity.idempotency.iter().find(|record| record.id == *id);
    let mut found = inline.map(|record| (record.digest, record.reply.clone()));
    if found.is_none() {
        let row = entity.idempotency_tables.find(entity.tables.as_ref(), id, exec.wall())?;
        found = row.map(|record| (record.digest, record.reply));
    }
    if found.is_none() && entity.spilled_until > exec.wall() {
        found = exec.text(&spill_key(key, id))?.and_then(|spilled| {
            let (digest, reply) = spilled.split_first_chunk()?;
            Some((u64::from_le_bytes(*digest), Bytes::copy_from_slice(reply)))
        });
    }
    Ok(found)
}

/// Executes [`producer::cancel`].
pub(super) fn cancel(exec: &mut Execution, key: &[u8], id: &Bytes) -> Result<Frame, Stop> {
    match find(exec, key, id)? {
        None => insert(exec, key, id, DIGEST_CANCELLED, b"").map(|()| Frame::Int(1)),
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
        Some((earlier, reply))
            if !is_repetition(exec, earlier, &without_schemas(messages))
                && !is_repetition_across_releases(exec, earlier, &reply, messages) =>
        {
            // The text must not end as in release 0.4.0: see `schema::fallback`.
            Err(format!(
                "REFUSED {}: another message was already handled with the id \"{}\": each \
                 message needs its own id",
                Key::from(key),
                Key::from(&id[..])
            )
            .into())
        }
        found => Ok(found.map(|(_, reply)| reply)),
    }
}

pub(super) fn remember(
    exec: &mut Execution,
    key: &[u8],
    id: &Bytes,
    messages: &[Invocation],
    reply: &[u8],
) -> Result<(), Stop> {
    // A producer never reuses an id. Without a digest, the entity keeps its encoding.
    let has_digest = exec.context().extends_entities && producer::of(id).is_none();
    insert(exec, key, id, if has_digest { digest(&without_schemas(messages)) } else { 0 }, reply)
}

fn insert(
    exec: &mut Execution,
    key: &[u8],
    id: &Bytes,
    mut digest: u64,
    mut reply: &[u8],
) -> Result<(), Stop> {
    let (now, is_upgraded) = (exec.wall(), exec.context().extends_entities);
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
    if is_upgraded && sender.is_some() && reply.len() > reply_max {
        digest = DIGEST_REPLY_DROPPED;
        reply = &[];
    }
    let is_full = entity.idempotency.len() >= INLINE_MAX || bytes + reply.len() > bytes_max;
    let record =
        IdempotencyRecord { id: id.clone(), at: now, reply: Bytes::copy_from_slice(reply), digest };
    if fits_table(exec, &entity, &record) && (is_full || !suits_header(&entity, &record)) {
        let paging = *exec.context().paging.unwrap_or(&Paging::DEFAULT);
        // Inline records would travel with each further write.
        let inline = std::mem::take(&mut entity.idempotency).into_iter();
        let (producers, others) = inline.partition(|it| producer::of(&it.id).is_some());
        entity.idempotency = producers;
        for record in others.iter().chain([&record]) {
            entity.idempotency_tables.insert(&mut entity.tables, record, paging)?;
        }
    } else if is_upgraded && is_full {
        let until = record.expires_at();
        let content = KeyData::Text([&digest.to_le_bytes(), reply].concat().into());
        exec.put(&spill_key(key, id), Some(LiveKey { content, expires_at: Some(until) }))?;
        entity.spilled_until = entity.spilled_until.max(until);
    } else if entity.idempotency.len() >= UNSPILLED_MAX {
        return Err(format!(
            "REFUSED {}: it remembers {UNSPILLED_MAX} ids, and no more until all nodes are upgraded",
            Key::from(key)
        )
        .into());
    } else {
        entity.idempotency.push_back(record);
    }
    store(exec, key, entity)
}

fn fits_table(exec: &Execution, entity: &StoredEntity, record: &IdempotencyRecord) -> bool {
    // An existing table proves that all nodes have reported the format.
    (exec.context().stores_idempotency_tables || !entity.idempotency_tables.is_empty())
        && record.id.len() + record.reply.len() + ROW_OVERHEAD_BYTES <= exec.value_bytes_max()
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

/// A nonzero hash of messages. Its high half ignores the order of a body's bytes.
fn digest(messages: &[Invocation]) -> u64 {
    let mix = |mut state: u64| splitmix::next(&mut state);
    let (mut unordered, mut ordered) = (0_u64, 0);
    for Invocation { key, message, body, .. } in messages {
        unordered = key.iter().chain(message).fold(unordered, |sum, it| mix(sum ^ u64::from(*it)));
        for byte in body.iter().copied().map(u64::from) {
            (unordered, ordered) = (unordered.wrapping_add(mix(byte)), mix(ordered ^ byte));
        }
    }
    unordered << 32 | ordered >> 32 | 1
}

/// Whether `messages` may be those with the digest `earlier`. A repetition can encode a hash map in
/// another order, and refusing it would be a false "not handled".
fn is_repetition(exec: &Execution, earlier: u64, messages: &[Invocation]) -> bool {
    let digest = digest(messages);
    let has_stable_order = |Invocation { key, message, body, form, .. }: &Invocation| {
        let kind = entity::names(key).and_then(|(name, _)| exec.context().entities.find(name));
        let known =
            kind.and_then(|it| it.message(message)).filter(|_| body.len() <= DECODED_BYTES_MAX);
        let shown = || (known?.show_body)(body, *form);
        shown().is_some_and(|first| (0..ORDER_SAMPLES).all(|_| shown().as_ref() == Some(&first)))
    };
    earlier == 0
        || earlier == digest
        || (earlier >> 32 == digest >> 32 && !messages.iter().all(has_stable_order))
}

/// Whether `messages` may repeat those that a node of release 0.4.0 has recorded. Its digest covers
/// the schemas.
fn is_repetition_across_releases(
    exec: &Execution,
    earlier: u64,
    reply: &[u8],
    messages: &[Invocation],
) -> bool {
    let has_schema = |bytes: &Bytes| schema::split(bytes).is_some();
    if messages.iter().all(|it| it.form == BodyForm::Binary && !has_schema(&it.body)) {
        // A reply has a schema only if its message had one. The digests may then differ.
        return schema::split(reply).is_some()
            || entity::atomic_replies(&reply.into()).is_some_and(|all| all.iter().any(has_schema));
    }
    is_repetition(exec, earlier, messages)
}

/// The messages as a client of release 0.4.0 sends them.
fn without_schemas(messages: &[Invocation]) -> Vec<Invocation> {
    messages.iter().map(|it| Invocation { body: schema::strip(&it.body), ..it.clone() }).collect()
}
