//! Simulated clusters with tiny pages: their final check, and the loss of a page.

use super::{Failure, Sim, ms};
use crate::storage::Store;
use simpledynamo_protocol::{
    effect::{PageWrite, Write},
    record::Key,
    ring::NodeId,
};
use std::{collections::BTreeSet, time::Duration};

/// Long enough for the recovery of an abandoned draft, and for several garbage collections.
const COLLECT_TIME_MAX: Duration = Duration::from_secs(90);

#[doc(hidden)]
impl Sim {
    /// Waits until each replica has exactly the pages of its roots, and its index lists exactly the
    /// keys with roots.
    ///
    /// # Errors
    /// That takes too long, or the run has failed.
    pub fn until_pages_settle(&mut self) -> Result<(), Failure> {
        let until = self.elapsed() + COLLECT_TIME_MAX;
        while let Some(what) = self.page_difference() {
            if self.elapsed() > until {
                return Err(self.failure(&format!("long after all faults ended, {what}")));
            }
            self.advance(ms(250))?;
        }
        Ok(())
    }

    fn page_difference(&self) -> Option<String> {
        let wire = self.world.wire.borrow();
        let pages = wire.invariants.pages.as_ref()?;
        let mut replicas = self.remaining().flat_map(|it| pages.keys().map(move |key| (it, key)));
        replicas.find_map(|(node, key)| {
            let (id, record) = (node.id(), node.disk.get(key).ok().flatten());
            let linked = record.as_ref().map(|record| pages.linked(key, &record.datum));
            let (linked, stored) = (linked.unwrap_or_default(), node.disk.pages(key));
            let has_roots = record.as_ref().is_some_and(|it| !it.datum.roots().is_empty());
            let what = if let Some(name) = linked.difference(&stored).next() {
                format!("lacks the page {name:?}")
            } else if let Some(name) = stored.difference(&linked).next() {
                format!("has the surplus page {name:?}")
            } else if node.disk.is_indexed(key) != has_roots {
                format!("{} an index entry", if has_roots { "lacks" } else { "has" })
            } else {
                return None;
            };
            let record = record.map_or_else(|| "no record".to_owned(), |it| it.to_string());
            Some(format!("{id} {what} of {key} ({record})"))
        })
    }

    /// The number of pages of a key on a node's disk.
    #[must_use]
    pub fn page_count(&self, node: NodeId, key: &str) -> usize {
        self.nodes.get(&node).map_or(0, |node| node.disk.pages(&Key::from(key)).len())
    }

    /// Removes the oldest page of a key from all disks. The page invariants then ignore it.
    pub fn destroy_page(&mut self, key: &str) {
        let key = Key::from(key);
        let names = self.nodes.values().flat_map(|node| node.disk.pages(&key));
        let Some(name) = BTreeSet::from_iter(names).pop_first() else { return };
        if let Some(pages) = &mut self.world.wire.borrow_mut().invariants.pages {
            pages.destroyed.insert((key.clone(), name));
        }
        let write = [Write::Pages(key, PageWrite::Remove(vec![name]))];
        for node in self.nodes.values() {
            node.disk.alter(&write);
        }
    }
}
