//! The paged form of a sorted set: two trees that both have every member.
//!
//! | tree | key | value |
//! |---|---|---|
//! | `scores` | the member, as in a hash | the score, 8 bytes little-endian |
//! | `order` | the [`sortable`] score, 8 bytes big-endian; the member | empty, or 1 for -0 |

use super::Bound;
use crate::types::{
    name_tree::NameTree,
    scan::ScanStep,
    tree::{Element, Pager, Tree, TreeError, TreeResult, try_each},
};
use bytes::Bytes;
use std::{ops::Range, rc::Rc};

const SIGN: u64 = 1 << 63;
const NEGATIVE_ZERO: &[u8] = &[1];

/// A change that fails leaves both trees unchanged.
#[derive(Clone, Debug)]
pub(super) struct PagedSortedSet {
    scores: NameTree,
    order: Tree,
}

/// Maps scores to numbers with the same order. Both zeros are equal, so they get the same number.
fn sortable(score: f64) -> u64 {
    if score < 0.0 { !score.to_bits() } else { score.to_bits() | SIGN }
}

fn order_key(score: f64, member: &[u8]) -> Vec<u8> {
    [&sortable(score).to_be_bytes(), member].concat()
}

fn order_element(score: f64, member: &[u8]) -> Element {
    let value = if score.to_bits() == SIGN { NEGATIVE_ZERO } else { &[] };
    Element { key: order_key(score, member).into(), value: value.into() }
}

fn decode_order(Element { key, value }: &Element) -> TreeResult<(f64, Bytes)> {
    let number = u64::from_be_bytes(*key.first_chunk().ok_or(TreeError::Corrupt)?);
    let bits = match &value[..] {
        [] if number & SIGN == 0 => !number,
        [] => number ^ SIGN,
        NEGATIVE_ZERO if number == SIGN => SIGN,
        _ => return Err(TreeError::Corrupt),
    };
    Ok((checked_score(bits)?, key.slice(8..)))
}

fn encode_score(score: f64) -> Bytes {
    Bytes::copy_from_slice(&score.to_le_bytes())
}

fn decode_score(bytes: &[u8]) -> TreeResult<f64> {
    checked_score(u64::from_le_bytes(bytes.try_into().map_err(|_| TreeError::Corrupt)?))
}

fn checked_score(bits: u64) -> TreeResult<f64> {
    Some(f64::from_bits(bits)).filter(|score| !score.is_nan()).ok_or(TreeError::Corrupt)
}

impl PagedSortedSet {
    pub(super) fn open([scores, order]: [Tree; 2]) -> Option<PagedSortedSet> {
        let is_consistent = scores.len() == order.len();
        is_consistent.then(|| PagedSortedSet { scores: NameTree::open(scores), order })
    }

    /// Builds the trees from members in their order.
    pub(super) fn load(members: &[(f64, Bytes)], pager: &Rc<Pager>) -> TreeResult<PagedSortedSet> {
        let mut order = Tree::empty(pager);
        order.splice(0..0, members.iter().map(|(score, m)| order_element(*score, m)).collect())?;
        let scores = members.iter().map(|(score, m)| NameTree::element(m, encode_score(*score)));
        Ok(PagedSortedSet { scores: NameTree::load(scores.collect(), pager)?, order })
    }

    pub(super) fn trees(&self) -> [&Tree; 2] {
        [self.scores.tree(), &self.order]
    }

    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    pub(super) fn map_range<T>(
        &self,
        ranks: Range<usize>,
        mut map: impl FnMut(f64, &Bytes) -> T,
    ) -> TreeResult<Vec<T>> {
        self.order.map_range(ranks, |one| decode_order(one).map(|(score, name)| map(score, &name)))
    }

    pub(super) fn scan(
        &self,
        step: ScanStep,
        mut visitor: impl FnMut(f64, &Bytes),
    ) -> TreeResult<u64> {
        self.scores.scan(step, |name, score| decode_score(score).map(|score| visitor(score, name)))
    }

    pub(super) fn score(&self, member: &[u8]) -> TreeResult<Option<f64>> {
        self.scores.get(member)?.as_deref().map(decode_score).transpose()
    }

    /// The rank of a member that has this score.
    pub(super) fn rank(&self, score: f64, member: &[u8]) -> TreeResult<usize> {
        let (rank, found) = self.order.search(&order_key(score, member))?;
        found.map(|_| rank).ok_or(TreeError::Corrupt)
    }

    pub(super) fn insert(&mut self, member: &[u8], score: f64) -> TreeResult<()> {
        let mut next = self.clone();
        let encoded = encode_score(score);
        match next.scores.insert(member, encoded.clone())? {
            Some(old) if old == encoded => return Ok(()),
            Some(old) => next.remove_from_order(&old, member)?,
            None => {}
        }
        let Element { key, value } = order_element(score, member);
        next.order.insert(key, value)?;
        *self = next;
        Ok(())
    }

    /// Returns whether the member existed.
    pub(super) fn remove(&mut self, member: &[u8]) -> TreeResult<bool> {
        let mut scores = self.scores.clone();
        let Some(old) = scores.remove(member)? else { return Ok(false) };
        self.remove_from_order(&old, member)?;
        self.scores = scores;
        Ok(true)
    }

    fn remove_from_order(&mut self, encoded_score: &[u8], member: &[u8]) -> TreeResult<()> {
        let removed = self.order.remove(&order_key(decode_score(encoded_score)?, member))?;
        removed.map(drop).ok_or(TreeError::Corrupt)
    }

    pub(super) fn remove_range(&mut self, ranks: Range<usize>) -> TreeResult<()> {
        let members = self.map_range(ranks.clone(), |_, member| member.clone())?;
        let mut scores = self.scores.clone();
        try_each(members, |member| scores.remove(&member)?.map(drop).ok_or(TreeError::Corrupt))?;
        self.order.remove_range(ranks)?;
        self.scores = scores;
        Ok(())
    }

    pub(super) fn by_score(&self, from: Bound<f64>, to: Bound<f64>) -> TreeResult<Range<usize>> {
        // The sum cannot overflow, because only a NaN has the largest number.
        self.between(from, to, |score, is_after| {
            (sortable(score) + u64::from(is_after)).to_be_bytes().to_vec()
        })
    }

    pub(super) fn by_member(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
    ) -> TreeResult<Range<usize>> {
        let score = self.map_range(0..1, |score, _| score)?.pop().unwrap_or(0.0);
        self.between(from, to, |member, is_after| {
            let mut key = order_key(score, member);
            key.extend(is_after.then_some(0));
            key
        })
    }

    /// The ranks between two bounds. `key` returns the smallest key with a given value, or the
    /// smallest key after all those if its flag is set.
    fn between<T>(
        &self,
        from: Bound<T>,
        to: Bound<T>,
        key: impl Fn(T, bool) -> Vec<u8>,
    ) -> TreeResult<Range<usize>> {
        let rank = |bound, is_end: bool| match bound {
            Bound::First => Ok(0),
            Bound::Last => Ok(self.len()),
            Bound::Inclusive(value) => self.order.rank(&key(value, is_end)),
            Bound::Exclusive(value) => self.order.rank(&key(value, !is_end)),
        };
        let (start, end) = (rank(from, false)?, rank(to, true)?);
        Ok(start..end.max(start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_as_scores_do_and_keep_every_bit() {
        let (tiny, infinity) = (f64::from_bits(1), f64::INFINITY);
        let scores = [-infinity, f64::MIN, -1.5, -tiny, -0.0, 0.0, tiny, 1.5, f64::MAX, infinity];
        for score in scores {
            let (decoded, member) = decode_order(&order_element(score, b"m")).unwrap();
            assert_eq!((decoded.to_bits(), member), (score.to_bits(), "m".into()));
            for other in scores {
                let order = order_key(score, b"").cmp(&order_key(other, b""));
                assert_eq!(Some(order), score.partial_cmp(&other));
            }
        }
    }
}
