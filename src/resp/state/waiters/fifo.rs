//! A first-in, first-out queue without duplicates.

use std::collections::{BTreeSet, VecDeque};

pub(super) struct UniqueFifo<T> {
    order: VecDeque<T>,
    members: BTreeSet<T>,
}

impl<T> Default for UniqueFifo<T> {
    fn default() -> Self {
        UniqueFifo { order: VecDeque::new(), members: BTreeSet::new() }
    }
}

impl<T: Clone + Ord> UniqueFifo<T> {
    pub(super) fn push(&mut self, item: &T) {
        if self.members.insert(item.clone()) {
            self.order.push_back(item.clone());
        }
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        let item = self.order.pop_front()?;
        self.members.remove(&item);
        Some(item)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }
}
