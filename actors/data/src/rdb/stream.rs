//! The RDB encoding of streams: listpacks of entries, each keyed by its first id, followed by the
//! consumer groups.

use super::{
    Source,
    encodings::{Listpack, listpack},
    put_length, put_text,
};
use crate::{
    common::number,
    types::{
        stream::{Consumer, Delivery, EntryId, Stream},
        tree::{ScanOrder, TreeResult},
    },
};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Entry flag: deleted, but still present in the listpack.
const DELETED: i64 = 1;
/// Entry flag: uses the field names of the listpack's master entry.
const SAME_FIELDS: i64 = 2;
/// The size after which a new listpack starts, as in Redis.
const PACK_BYTES: usize = 4096;

/// Reads a stream in encoding `version`, from 1 to 5.
///
/// A pending entry without an owner (`XNACK`) goes to a consumer with an empty name, from which
/// other consumers can claim it. The state of idempotent producers is dropped, because only
/// `XADD … IDMP` uses it.
pub(super) fn read(from: &mut Source, version: u8) -> Option<Stream> {
    let mut stream = Stream::default();
    for _ in 0..from.length()? {
        let first = raw_id(&mut Source::new(from.text()?))?;
        entries(&from.unpack(listpack)?, first, &mut stream, from)?;
    }
    let length = from.length()?;
    let (last, mut deleted, mut added) = (id(from)?, EntryId::FIRST, length);
    if version >= 2 {
        let _first = id(from)?;
        (deleted, added) = (id(from)?, from.length()?);
    }
    stream.set_counters(last, deleted, added);
    if stream.len() as u64 != length {
        return None;
    }
    for _ in 0..from.length()? {
        let name = from.element()?;
        let last = id(from)?;
        let read = if version >= 2 { Some(from.length()?) } else { stream.count_up_to(last) };
        // A count of read entries of `u64::MAX` means that the count is unknown.
        let group = stream.create_group(&name, last, read.filter(|read| *read != u64::MAX)).ok()?;
        let mut pending = BTreeMap::new();
        for _ in 0..from.length()? {
            let (id, at, times) = (raw_id(from)?, from.millis()?, from.length()?);
            from.charge(0)?;
            pending.insert(id, Delivery { consumer: Bytes::new(), at, times });
        }
        for _ in 0..from.length()? {
            let (name, seen) = (from.element()?, from.millis()?);
            let active = if version >= 3 { from.millis()? } else { seen };
            let active = (active != u64::MAX).then_some(active);
            for _ in 0..from.length()? {
                from.charge(name.len())?;
                pending.get_mut(&raw_id(from)?)?.consumer = name.clone();
            }
            let times = |one: &mut Consumer| (one.seen, one.active) = (seen, active);
            stream.update_consumer(group, &name, times).ok()?;
        }
        if version >= 5 {
            for _ in 0..from.length()? {
                pending.get(&raw_id(from)?)?;
                stream.update_consumer(group, &Bytes::new(), |_| ()).ok()?;
            }
        }
        for (id, delivery) in pending {
            stream.consumer(group, &delivery.consumer).ok()??;
            stream.set_delivery(group, id, delivery).ok()?;
        }
    }
    if version >= 4 {
        skip_producers(from)?;
    }
    Some(stream)
}

/// Skips the state of idempotent producers (`XADD … IDMP`): two settings, the recent message ids of
/// each producer, and two counters.
fn skip_producers(from: &mut Source) -> Option<()> {
    from.skip_lengths(2)?;
    for _ in 0..from.length()? {
        let _producer = from.text()?;
        for _ in 0..from.length()? {
            let (_message, _entry) = (from.text()?, id(from)?);
        }
    }
    from.skip_lengths(2)
}

fn id(from: &mut Source) -> Option<EntryId> {
    Some(EntryId { millis: from.length()?, number: from.length()? })
}

/// Reads an id as 16 big-endian bytes.
fn raw_id(from: &mut Source) -> Option<EntryId> {
    let mut word = || from.take(8)?.first_chunk().copied().map(u64::from_be_bytes);
    Some(EntryId { millis: word()?, number: word()? })
}

fn put_raw_id(out: &mut Vec<u8>, id: EntryId) {
    out.extend(id.millis.to_be_bytes());
    out.extend(id.number.to_be_bytes());
}

/// Adds one listpack's entries to `stream`. Duplicated field names count against `from`'s budget.
fn entries(parts: &[Bytes], first: EntryId, stream: &mut Stream, from: &mut Source) -> Option<()> {
    let mut parts = parts.iter();
    let number = |parts: &mut std::slice::Iter<'_, Bytes>| number::integer(parts.next()?);
    let count = number(&mut parts)?.checked_add(number(&mut parts)?)?;
    let mut fields = Vec::new();
    for _ in 0..number(&mut parts)? {
        fields.push(parts.next()?.clone());
    }
    let _end_of_first = parts.next()?;
    for _ in 0..count {
        let flags = number(&mut parts)?;
        // Ids are offsets from `first`. An offset of 2^63 or more appears as a negative number.
        let id = EntryId {
            millis: first.millis.wrapping_add_signed(number(&mut parts)?),
            number: first.number.wrapping_add_signed(number(&mut parts)?),
        };
        let mut entry = Vec::new();
        if flags & SAME_FIELDS != 0 {
            for field in &fields {
                from.charge(field.len())?;
                entry.extend([field.clone(), parts.next()?.clone()]);
            }
        } else {
            for _ in 0..number(&mut parts)?.checked_mul(2)? {
                entry.push(parts.next()?.clone());
            }
        }
        let _parts_of_entry = parts.next()?;
        if flags & DELETED == 0 {
            stream.restore(id, entry).ok()?;
        }
    }
    parts.next().is_none().then_some(())
}

/// Encodes when each consumer was last active, which encodings before version 3 lack.
pub(super) fn active_times(stream: &Stream) -> TreeResult<Vec<u8>> {
    let mut out = Vec::new();
    for (_, group) in stream.groups()? {
        for (_, consumer) in stream.consumers(group)? {
            out.extend(consumer.active.unwrap_or(u64::MAX).to_le_bytes());
        }
    }
    Ok(out)
}

pub(super) fn restore_active_times(stream: &mut Stream, mut from: Source) -> Option<()> {
    for (_, group) in stream.groups().ok()? {
        for (name, _) in stream.consumers(group).ok()? {
            let active = Some(from.millis()?).filter(|at| *at != u64::MAX);
            stream.update_consumer(group, &name, |consumer| consumer.active = active).ok()?;
        }
    }
    Some(())
}

/// Writes a stream in encoding `version`, from 1 to 3.
pub(super) fn write(stream: &Stream, version: u8, out: &mut Vec<u8>) -> TreeResult<()> {
    // `SAME_FIELDS` is never used, so the master entry needs no field names.
    let mut packs: Vec<(EntryId, u64, Listpack)> = Vec::new();
    stream.map_all(|id, fields| {
        if packs.last().is_none_or(|(_, _, pack)| pack.bytes() > PACK_BYTES)
            || packs.last().is_some_and(|(first, ..)| first.number > id.number)
        {
            packs.push((id, 0, Listpack::default()));
        }
        let Some((first, count, pack)) = packs.last_mut() else { return };
        *count += 1;
        pack.number(0);
        pack.number(id.millis.wrapping_sub(first.millis));
        pack.number(id.number - first.number);
        pack.number(fields.len() as u64 / 2);
        fields.iter().for_each(|part| pack.text(part));
        // The number of listpack elements in this entry: fields, values, flags, two id parts and
        // the field count.
        pack.number(fields.len() as u64 + 4);
    })?;
    put_length(out, packs.len() as u64);
    for (first, count, pack) in packs {
        let mut key = Vec::new();
        put_raw_id(&mut key, first);
        put_text(out, &key);
        put_text(out, &pack.finish_after(&[count, 0, 0, 0]));
    }
    put_length(out, stream.len() as u64);
    let ids = [stream.last_id(), stream.first().unwrap_or_default(), stream.max_deleted_id()];
    for id in ids.iter().take(if version >= 2 { ids.len() } else { 1 }) {
        put_length(out, id.millis);
        put_length(out, id.number);
    }
    if version >= 2 {
        put_length(out, stream.entries_added());
    }
    put_length(out, stream.group_count() as u64);
    for (name, group) in stream.groups()? {
        put_text(out, &name);
        put_length(out, group.last_id.millis);
        put_length(out, group.last_id.number);
        if version >= 2 {
            put_length(out, group.entries_read.unwrap_or(u64::MAX));
        }
        put_length(out, stream.pending_count(group, usize::MAX)? as u64);
        let consumers = stream.consumers(group)?;
        let mut owned: BTreeMap<_, _> = consumers.iter().map(|(name, _)| (name, vec![])).collect();
        stream.map_pending(
            group,
            EntryId::ALL,
            ScanOrder::Ascending,
            usize::MAX,
            |id, pending| {
                put_raw_id(out, id);
                out.extend(pending.at.to_le_bytes());
                put_length(out, pending.times);
                if let Some(ids) = owned.get_mut(&pending.consumer) {
                    ids.push(id);
                }
            },
        )?;
        put_length(out, consumers.len() as u64);
        for ((name, consumer), ids) in consumers.iter().zip(owned.into_values()) {
            put_text(out, name);
            out.extend(consumer.seen.to_le_bytes());
            if version >= 3 {
                out.extend(consumer.active.unwrap_or(u64::MAX).to_le_bytes());
            }
            put_length(out, ids.len() as u64);
            ids.into_iter().for_each(|id| put_raw_id(out, id));
        }
    }
    Ok(())
}
