//! The digest of a key, which does not depend on the encoding of its value.

use simpledynamo_data::{
    commands::hyperloglog_registers,
    types::{
        Hash, KeyData, List, Set, SortedSet, Stream,
        stream::EntryId,
        tree::{ScanOrder, TreeResult},
    },
    value::CollectionType,
};
use std::hash::{DefaultHasher, Hasher};

fn hash(value: impl std::hash::Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn sorted<T: Ord>(mut all: Vec<T>) -> Vec<T> {
    all.sort_unstable();
    all
}

pub(super) struct KeyDigest {
    kind: Option<CollectionType>,
    expires_at: Option<u64>,
    /// The hash of all but the expiring fields. `None` if there is nothing else.
    value: Option<u64>,
    /// The expiry and the hash of each expiring field, in order.
    fields: Box<[(u64, u64)]>,
}

impl KeyDigest {
    pub(super) fn of(mut content: KeyData, expires_at: Option<u64>) -> TreeResult<KeyDigest> {
        let mut fields = Vec::new();
        let elements = if let KeyData::Text(text) = &content {
            vec![hyperloglog_registers(text).map_or_else(|| hash(&text[..]), |it| !hash(it))]
        } else if let Some(list) = content.collection::<List>() {
            list.map_all(|element| hash(element))?
        } else if let Some(set) = content.collection::<Set>() {
            sorted(set.map_all(|member| hash(member))?)
        } else if let Some(set) = content.collection::<SortedSet>() {
            // The addition turns -0 into 0, as some encodings of Redis do.
            sorted(set.map_all(|score, member| hash(((score + 0.0).to_bits(), member)))?)
        } else if let Some(stream) = content.collection::<Stream>() {
            of_stream(stream)?
        } else if let Some(all) = content.collection::<Hash>() {
            let mut persistent = Vec::new();
            for (field, value, at) in all.all_with_expiries()? {
                match at {
                    Some(at) => fields.push((at, hash((field, value)))),
                    None => persistent.push(hash((field, value))),
                }
            }
            sorted(persistent)
        } else {
            // An entity differs from every key of Redis by its type.
            vec![0]
        };
        let value = (!elements.is_empty()).then(|| hash(elements));
        Ok(KeyDigest { kind: content.kind(), expires_at, value, fields: sorted(fields).into() })
    }

    fn live_fields(&self, now: u64) -> impl Iterator<Item = &(u64, u64)> {
        self.fields.iter().filter(move |(at, _)| *at > now)
    }

    pub(super) fn is_live(&self, now: u64) -> bool {
        self.expires_at.is_none_or(|at| at > now)
            && (self.value.is_some() || self.live_fields(now).next().is_some())
    }

    pub(super) fn difference(&self, other: &KeyDigest, now: u64) -> Option<&'static str> {
        if self.kind != other.kind {
            Some("has another type")
        } else if self.value != other.value || self.live_fields(now).ne(other.live_fields(now)) {
            Some("has another value")
        } else {
            (self.expires_at != other.expires_at).then_some("has another expiry")
        }
    }
}

/// Leaves out the state that Redis does not always propagate: delivery times and counts, read
/// counters, and consumers without pending entries.
fn of_stream(stream: &Stream) -> TreeResult<Vec<u64>> {
    let pair = |id: EntryId| (id.millis, id.number);
    let mut parts = stream.map_all(|id, fields| hash((pair(id), fields)))?;
    parts.push(hash((pair(stream.last_id()), stream.entries_added())));
    for (name, group) in stream.groups()? {
        let order = ScanOrder::Ascending;
        let pending = stream.map_pending(group, EntryId::ALL, order, usize::MAX, |id, it| {
            hash((pair(id), &it.consumer))
        })?;
        parts.push(hash((name, pair(group.last_id), pending)));
    }
    Ok(sorted(parts))
}
