//! An ordered map that is either a `BTreeMap` or a paged tree. A stream consists of four.

use super::{
    Form,
    tree::{Element, Pager, ScanOrder, Tree, TreeError, TreeResult},
};
use bytes::Bytes;
use std::{
    borrow::Cow,
    collections::BTreeMap,
    ops::{Bound, ControlFlow, Range, RangeBounds},
    rc::Rc,
};

/// The encoding of a key or a value in a page. The encodings of keys sort as the keys do.
pub(super) trait Codec: Clone {
    fn encode(&self) -> Bytes;

    /// `None` if the bytes are malformed.
    fn decode(bytes: &Bytes) -> Option<Self>;
}

impl Codec for Bytes {
    fn encode(&self) -> Bytes {
        self.clone()
    }

    fn decode(bytes: &Bytes) -> Option<Bytes> {
        Some(bytes.clone())
    }
}

/// A composite key: 8 big-endian bytes, followed by the second part.
impl<K: Codec> Codec for (u64, K) {
    fn encode(&self) -> Bytes {
        [&self.0.to_be_bytes()[..], &self.1.encode()].concat().into()
    }

    fn decode(bytes: &Bytes) -> Option<(u64, K)> {
        Some((u64::from_be_bytes(*bytes.first_chunk()?), K::decode(&bytes.slice(8..))?))
    }
}

fn decode<T: Codec>(bytes: &Bytes) -> TreeResult<T> {
    T::decode(bytes).ok_or(TreeError::Corrupt)
}

fn decode_some<T: Codec>(bytes: Option<Bytes>) -> TreeResult<Option<T>> {
    bytes.as_ref().map(decode).transpose()
}

/// The ranks of a range of keys.
fn ranks<K: Codec>(tree: &Tree, keys: &impl RangeBounds<K>) -> TreeResult<Range<usize>> {
    let before = |key: &K| tree.rank(&key.encode());
    let after = |key: &K| {
        tree.search(&key.encode()).map(|(rank, value)| rank + usize::from(value.is_some()))
    };
    let start = match keys.start_bound() {
        Bound::Included(key) => before(key)?,
        Bound::Excluded(key) => after(key)?,
        Bound::Unbounded => 0,
    };
    let end = match keys.end_bound() {
        Bound::Included(key) => after(key)?,
        Bound::Excluded(key) => before(key)?,
        Bound::Unbounded => tree.len(),
    };
    Ok(start..end.max(start))
}

/// As with a `BTreeMap`, a range of keys must not end before it starts.
#[derive(Clone, Debug)]
pub(super) struct OrderedMap<K, V>(pub(super) Form<BTreeMap<K, V>, Tree>);

impl<K, V> Default for OrderedMap<K, V> {
    fn default() -> OrderedMap<K, V> {
        OrderedMap(Form::default())
    }
}

impl<K: Codec + Ord, V: Codec> OrderedMap<K, V> {
    pub(super) fn to_paged(&self, pager: &Rc<Pager>) -> TreeResult<OrderedMap<K, V>> {
        let element = |key: &K, value: &V| Element { key: key.encode(), value: value.encode() };
        let mut tree = Tree::empty(pager);
        tree.splice(0..0, self.map_range(.., ScanOrder::Ascending, usize::MAX, element)?)?;
        Ok(OrderedMap(Form::Paged(tree)))
    }

    pub(super) fn len(&self) -> usize {
        match &self.0 {
            Form::Packed(map) => map.len(),
            Form::Paged(tree) => tree.len(),
        }
    }

    pub(super) fn get(&self, key: &K) -> TreeResult<Option<Cow<'_, V>>> {
        match &self.0 {
            Form::Packed(map) => Ok(map.get(key).map(Cow::Borrowed)),
            Form::Paged(tree) => Ok(decode_some(tree.get(&key.encode())?)?.map(Cow::Owned)),
        }
    }

    /// Returns the old value.
    pub(super) fn insert(&mut self, key: K, value: V) -> TreeResult<Option<V>> {
        match &mut self.0 {
            Form::Packed(map) => Ok(map.insert(key, value)),
            Form::Paged(tree) => decode_some(tree.insert(key.encode(), value.encode())?),
        }
    }

    /// Changes a value, which starts as the default if the key is new.
    pub(super) fn update(&mut self, key: K, change: impl FnOnce(&mut V)) -> TreeResult<()>
    where
        V: Default,
    {
        if let Form::Packed(map) = &mut self.0 {
            change(map.entry(key).or_default());
            return Ok(());
        }
        let mut value = self.get(&key)?.unwrap_or_default().into_owned();
        change(&mut value);
        self.insert(key, value).map(drop)
    }

    /// Returns the removed value.
    pub(super) fn remove(&mut self, key: &K) -> TreeResult<Option<V>> {
        match &mut self.0 {
            Form::Packed(map) => Ok(map.remove(key)),
            Form::Paged(tree) => decode_some(tree.remove(&key.encode())?),
        }
    }

    /// Removes the first `count` entries.
    pub(super) fn remove_first(&mut self, count: usize) -> TreeResult<()> {
        match &mut self.0 {
            Form::Packed(map) => (0..count).for_each(|_| drop(map.pop_first())),
            Form::Paged(tree) => tree.remove_range(0..count)?,
        }
        Ok(())
    }

    pub(super) fn remove_range(&mut self, keys: impl RangeBounds<K>) -> TreeResult<()> {
        match &mut self.0 {
            Form::Packed(map) => {
                let keys: Vec<K> = map.range(keys).map(|(key, _)| key.clone()).collect();
                keys.iter().for_each(|key| drop(map.remove(key)));
            }
            Form::Paged(tree) => tree.remove_range(ranks(tree, &keys)?)?,
        }
        Ok(())
    }

    /// Counts the entries in a range, up to `max`.
    pub(super) fn count(&self, keys: impl RangeBounds<K>, max: usize) -> TreeResult<usize> {
        match &self.0 {
            Form::Packed(map) => Ok(map.range(keys).take(max).count()),
            Form::Paged(tree) => Ok(ranks(tree, &keys)?.len().min(max)),
        }
    }

    /// Maps the first `max` entries of a range in this order.
    pub(super) fn map_range<T>(
        &self,
        keys: impl RangeBounds<K>,
        order: ScanOrder,
        max: usize,
        mut map: impl FnMut(&K, &V) -> T,
    ) -> TreeResult<Vec<T>> {
        match (&self.0, order) {
            (Form::Packed(all), ScanOrder::Ascending) => {
                Ok(all.range(keys).take(max).map(|(key, value)| map(key, value)).collect())
            }
            (Form::Packed(all), ScanOrder::Descending) => {
                Ok(all.range(keys).rev().take(max).map(|(key, value)| map(key, value)).collect())
            }
            (Form::Paged(tree), _) => {
                let ranks = order.first(&ranks(tree, &keys)?, max);
                let mapped = tree.map_range(ranks, |Element { key, value }| {
                    Ok(map(&decode(key)?, &decode(value)?))
                })?;
                Ok(order.arrange(mapped))
            }
        }
    }

    /// Scans a range in ascending order until `select` has returned `max` results.
    pub(super) fn filter_map<T>(
        &self,
        keys: impl RangeBounds<K>,
        max: usize,
        mut select: impl FnMut(&K, &V) -> Option<T>,
    ) -> TreeResult<Vec<T>> {
        let mut found = Vec::new();
        match &self.0 {
            _ if max == 0 => {}
            Form::Packed(map) => {
                found.extend(map.range(keys).filter_map(|(k, v)| select(k, v)).take(max));
            }
            Form::Paged(tree) => {
                tree.scan(ranks(tree, &keys)?, ScanOrder::Ascending, |_, element| {
                    found.extend(select(&decode(&element.key)?, &decode(&element.value)?));
                    let is_done = found.len() == max;
                    Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
                })?;
            }
        }
        Ok(found)
    }
}
