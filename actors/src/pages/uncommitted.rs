//! Uncommitted pages: those of this node's proposals that its own replica has not stored yet.
//!
//! The next command needs them, and a full cache evicts a new entry first.

use simpledynamo_data::value::page::PageName;
use simpledynamo_protocol::record::{Key, Value};
use std::collections::BTreeMap;

type Pages = [(PageName, Value)];

#[derive(Default)]
pub(super) struct UncommittedPages {
    /// The pages of each proposal, by its key and the name of its first page.
    proposals: BTreeMap<(Key, PageName), Box<Pages>>,
    bytes: usize,
}

fn bytes_of(key: &Key, pages: &Pages) -> usize {
    key.len()
        + pages.iter().map(|(_, page)| page.len() + size_of::<(PageName, Value)>()).sum::<usize>()
}

impl UncommittedPages {
    pub(super) fn insert(&mut self, key: &Key, pages: &Pages, bytes_max: usize) {
        let Some((first, _)) = pages.first() else { return };
        if self.bytes > bytes_max {
            // The proposals that the replica has refused are never removed otherwise.
            *self = UncommittedPages::default();
        }
        self.remove(key, pages);
        self.bytes += bytes_of(key, pages);
        self.proposals.insert((key.clone(), *first), pages.into());
    }

    pub(super) fn remove(&mut self, key: &Key, pages: &Pages) {
        let removed =
            pages.first().and_then(|(first, _)| self.proposals.remove(&(key.clone(), *first)));
        self.bytes -= removed.map_or(0, |pages| bytes_of(key, &pages));
    }

    pub(super) fn get(&self, key: &Key, name: PageName) -> Option<Value> {
        let (_, pages) = self
            .proposals
            .range(..=(key.clone(), name))
            .next_back()
            .filter(|((of, _), _)| of == key)?;
        let at = pages.binary_search_by_key(&name, |(name, _)| *name).ok()?;
        pages.get(at).map(|(_, page)| page.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_data::value::page::PageStamp;

    #[test]
    fn a_page_is_found_under_its_own_key_until_its_commit() {
        let name = |number| PageName { stamp: PageStamp::default(), number };
        let pages = [(name(0), Value::from("x")), (name(1), Value::from("y"))];
        let (mut uncommitted, key) = (UncommittedPages::default(), Key::from("a"));
        uncommitted.insert(&key, &pages, 1_000);
        assert_eq!(uncommitted.get(&key, name(1)), Some(Value::from("y")));
        assert_eq!(uncommitted.get(&Key::from("b"), name(1)), None);
        uncommitted.remove(&key, &pages);
        assert_eq!((uncommitted.get(&key, name(1)), uncommitted.bytes), (None, 0));
    }
}
