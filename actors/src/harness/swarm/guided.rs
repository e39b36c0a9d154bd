//! Guided search: finds the linearization of a [pair](super::pairs) with many unknown outcomes.
//!
//! Most orders of such operations produce contents that no replica has ever stored, and this search
//! skips them. Each step is also a step of the pair's own model, so an order that it finds is a
//! proof, whatever the replicas have stored. A search that finds no order proves nothing.

use super::{paged, pairs::KeyPair};
use crate::harness::invariants::PageInvariants;
use simpledynamo_protocol::{
    checker::{
        VALUE_BYTES_MAX,
        register::{KeyContents, ObservedOp},
        search::{self, Model, Produces, SearchResult, Timed},
    },
    command::{Command, Context, Reply, apply},
    record::Key,
};
use std::{cell::RefCell, collections::BTreeMap};

/// The values of [`GuidedPair::unstored_max`] that are tried in turn.
const UNSTORED_LIMITS: [u8; 4] = [0, 1, 2, 4];

/// The limit on steps of each search.
const STEPS_MAX: usize = 30_000;

/// The contents of one key that some replica has stored, identified by the reply to a full read.
struct StoredContents {
    read: Command,
    replies: Vec<Reply>,
    cache: RefCell<BTreeMap<KeyContents, bool>>,
}

impl StoredContents {
    fn new(key: &Key, pages: &PageInvariants) -> StoredContents {
        let read = paged::whole(key);
        StoredContents { replies: pages.read_versions(key, &read), read, cache: RefCell::default() }
    }

    fn contains(&self, contents: &KeyContents) -> bool {
        let Some(datum) = super::pairs::datum(contents.clone()) else { return true };
        *self.cache.borrow_mut().entry(contents.clone()).or_insert_with(|| {
            let applied = apply(&self.read, Some(&datum), Context::new(0, VALUE_BYTES_MAX));
            self.replies.contains(&applied.reply)
        })
    }
}

struct GuidedPair<'a> {
    pair: &'a KeyPair,
    stored: &'a [StoredContents; 2],
    /// The limit on consecutive changes of a key that were not stored. A coordinator stores only the
    /// result of a whole batch.
    unstored_max: u8,
}

impl Model for GuidedPair<'_> {
    type Op = (Key, ObservedOp);
    /// The contents, and each key's number of changes since it last had stored contents.
    type State = ([KeyContents; 2], [u8; 2]);

    fn initial(&self) -> Self::State {
        (self.pair.initial(), [0, 0])
    }

    fn step(&self, (before, unstored): &Self::State, op: &Self::Op) -> Option<Self::State> {
        let (after, mut unstored) = (self.pair.step(before, op)?, *unstored);
        let keys = before.iter().zip(&after).zip(self.stored).zip(&mut unstored);
        for (((before, after), stored), count) in keys {
            if before != after {
                *count = if stored.contains(after) { 0 } else { *count + 1 };
            }
        }
        unstored.iter().all(|count| *count <= self.unstored_max).then_some((after, unstored))
    }

    fn is_pure(&self, op: &Self::Op) -> bool {
        self.pair.is_pure(op)
    }

    fn needs(&self, _: &Self::Op) -> Option<Self::State> {
        None
    }

    fn is_blind(&self, _: &Self::Op) -> bool {
        false
    }

    fn produces(&self, _: &Self::Op) -> Produces<Self::State> {
        Produces::Some
    }

    fn may_produce(&self, _: &Self::Op, _: &Self::State) -> bool {
        true
    }
}

/// Whether a guided search finds a linearization.
pub(super) fn finds_order(
    pair: &KeyPair,
    operations: &[Timed<(Key, ObservedOp)>],
    pages: &PageInvariants,
) -> bool {
    let stored = &pair.0.each_ref().map(|key| StoredContents::new(key, pages));
    UNSTORED_LIMITS.into_iter().any(|unstored_max| {
        let model = GuidedPair { pair, stored, unstored_max };
        matches!(search::search(&model, operations, STEPS_MAX), SearchResult::Order(_))
    })
}
