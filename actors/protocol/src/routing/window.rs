//! Sliding window: a map for operations in flight, keyed by sequence number.
//!
//! Sequence numbers grow by a fixed step, and most operations finish quickly. So a deque indexed by
//! offset suffices. A tree would cost a tenth of the router's time per read.
//!
//! Caveat: the deque extends back to the oldest operation in flight, at eight bytes per number.

use std::collections::VecDeque;

#[derive(Clone, Debug)]
pub(super) struct Window<T> {
    step: u64,
    /// The sequence number of the first slot.
    first: u64,
    /// The first slot, if there is one, is always occupied.
    slots: VecDeque<Option<Box<T>>>,
    len: usize,
}

impl<T> Window<T> {
    pub(super) fn new(step: u64) -> Window<T> {
        Window { step: step.max(1), first: 0, slots: VecDeque::new(), len: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds an entry. `number` must be the previous number plus `step`.
    pub(super) fn push(&mut self, number: u64, value: T) {
        if self.slots.is_empty() {
            self.first = number;
        }
        debug_assert_eq!(number, self.first + self.step * self.slots.len() as u64);
        self.slots.push_back(Some(Box::new(value)));
        self.len += 1;
    }

    fn index(&self, number: u64) -> Option<usize> {
        let offset = number.checked_sub(self.first)?;
        let index = || usize::try_from(offset / self.step).ok();
        offset.is_multiple_of(self.step).then(index).flatten()
    }

    pub(super) fn get(&self, number: u64) -> Option<&T> {
        self.slots.get(self.index(number)?)?.as_deref()
    }

    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut T> {
        let index = self.index(number)?;
        self.slots.get_mut(index)?.as_deref_mut()
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<Box<T>> {
        let index = self.index(number)?;
        let value = self.slots.get_mut(index)?.take()?;
        self.len -= 1;
        while let Some(None) = self.slots.front() {
            self.slots.pop_front();
            self.first += self.step;
        }
        Some(value)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        let numbers = (0..).map(|index| self.first + self.step * index);
        numbers.zip(&self.slots).filter_map(|(number, slot)| Some((number, slot.as_deref()?)))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (u64, &mut T)> {
        let (first, step) = (self.first, self.step);
        let numbers = (0..).map(move |index| first + step * index);
        let slots = numbers.zip(&mut self.slots);
        slots.filter_map(|(number, slot)| Some((number, slot.as_deref_mut()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn behaves_like_a_map_with_growing_keys(step in 1_u64..5, ends in proptest::collection::vec(0_u64..40, 0..80)) {
            let (mut window, mut map, mut next) = (Window::new(step), BTreeMap::new(), step);
            for end in ends {
                window.push(next, next);
                map.insert(next, next);
                next += step;
                prop_assert_eq!(window.remove(end).map(|value| *value), map.remove(&end));
                prop_assert_eq!(window.get(end), None);
                prop_assert_eq!(window.len(), map.len());
                prop_assert!(window.iter().eq(map.iter().map(|(number, value)| (*number, value))));
                prop_assert!((0..next).all(|number| window.get(number) == map.get(&number)));
            }
        }
    }
}
