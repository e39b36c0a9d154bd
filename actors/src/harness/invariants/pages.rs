//! Invariants of pages, which are checked against the disks after each commit.
//!
//! 1. A name identifies one page of a key.
//! 2. Quorums: each page of the newest chosen record is at a majority of replicas. A replica that has lost
//!    data counts as having all pages until it votes again, and must then really have them.
//! 3. Chains: each page of the last in-sync member's record is at every in-sync member.
//!
//! With quorums, a record is known to be the newest chosen one while an intact quorum holds it.

use crate::{
    harness::disk::SimDisk,
    storage::{MemoryIdentity, Store},
};
use simpledynamo_data::{dispatch::apply_with_pages, types::tree::PageSource};
use simpledynamo_protocol::{
    checker::VALUE_BYTES_MAX,
    command::{Command, Context, Reply, TxnReply},
    effect::{PageWrite, Write},
    message::{Answer, Message, Outcome},
    pages::{PageName, TreeNode},
    record::{Datum, Key, Record, Value},
    ring::{NodeId, Ring, quorum::Quorum},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

/// A page that was stored or sent, with the names of its children.
type KnownPage = (Value, Vec<PageName>);

/// All pages that one key has ever had.
#[derive(Debug)]
struct KnownPages(BTreeMap<PageName, KnownPage>);

impl PageSource for KnownPages {
    fn page(&self, _: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        TreeNode::decode_page(&self.0.get(&name)?.0).map(Arc::new)
    }
}

pub(in crate::harness) struct PageInvariants {
    ring: Ring,
    has_chains: bool,
    /// All pages of each key that has ever had a paged record.
    known: BTreeMap<Key, BTreeMap<PageName, KnownPage>>,
    /// The committed contents of each key's paged records, whether or not they were chosen.
    versions: BTreeMap<Key, Vec<Datum>>,
    /// The keys whose pages or records have changed since the last check.
    changed: BTreeSet<Key>,
    /// The nodes that have lost data, and whether each has noticed that.
    damaged: BTreeMap<NodeId, bool>,
    /// The pages that a test has destroyed on purpose.
    pub(in crate::harness) destroyed: BTreeSet<(Key, PageName)>,
    /// How often each code path for pages was taken.
    pub(in crate::harness) paths: BTreeMap<&'static str, u64>,
}

impl PageInvariants {
    pub(in crate::harness) fn new(ring: Ring, has_chains: bool) -> PageInvariants {
        let (known, versions, changed, damaged, destroyed, paths) = Default::default();
        PageInvariants { ring, has_chains, known, versions, changed, damaged, destroyed, paths }
    }

    fn count(&mut self, path: &'static str, times: usize) {
        if times > 0 {
            *self.paths.entry(path).or_default() += times as u64;
        }
    }

    pub(super) fn sent(&mut self, message: &Message) {
        match message {
            Message::AskPages(request) if request.prefetch => self.count("fetches by commands", 1),
            Message::Answer(Answer {
                outcome: Outcome::Done { reply: Reply::Txn(reply), .. },
                ..
            }) => {
                self.count("standalone commands", usize::from(**reply == TxnReply::Standalone));
            }
            _ => {}
        }
    }

    pub(super) fn stored(&mut self, write: &Write) -> Result<(), String> {
        let key = match write {
            Write::Put(key, record) if record.pages.is_some() => {
                self.count_record(record);
                let versions = self.versions.entry(key.clone()).or_default();
                if versions.last() != Some(record.datum.committed()) {
                    versions.push(record.datum.committed().clone());
                }
                self.add(key, record.new_pages())?;
                key
            }
            Write::Pages(key, write) => {
                match write {
                    PageWrite::Add(pages) => {
                        self.count("pages copied", pages.len());
                        self.add(key, pages)?;
                    }
                    PageWrite::Remove(names) => self.count("pages removed", names.len()),
                    PageWrite::Unlist => self.count("index entries removed", 1),
                }
                key
            }
            Write::Remove(key) => {
                self.count("rows removed", usize::from(self.known.contains_key(key)));
                return Ok(());
            }
            Write::MemberState(..) => {
                self.changed.extend(self.known.keys().cloned());
                return Ok(());
            }
            _ => return Ok(()),
        };
        self.changed.insert(key.clone());
        Ok(())
    }

    fn count_record(&mut self, record: &Record) {
        let names = || record.new_pages().iter().map(|(name, _)| name);
        let is_old = |name: &PageName| !name.is_draft() && name.stamp != record.stamp.into();
        let roots = record.datum.roots();
        let is_deep = roots.iter().flat_map(|root| &root.trees).any(|tree| tree.height() >= 3);
        let has_intent = roots.len() > usize::from(record.datum.root().is_some());
        self.count("records", 1);
        self.count("records of four or more levels", usize::from(is_deep));
        self.count("records with a paged intent", usize::from(has_intent));
        self.count("pieces of drafts", usize::from(names().any(|name| name.is_draft())));
        self.count("write-backs with pages", usize::from(names().any(is_old)));
    }

    fn add(&mut self, key: &Key, pages: &[(PageName, Value)]) -> Result<(), String> {
        let known = self.known.entry(key.clone()).or_default();
        for (name, page) in pages {
            let (first, _) = known.entry(*name).or_insert_with(|| {
                let links = TreeNode::decode_page(page).map(|node| node.pages());
                (page.clone(), links.into_iter().flatten().map(|(child, _)| child).collect())
            });
            if first != page {
                return Err(format!("a name identifies one page: {key} has two pages {name:?}"));
            }
        }
        Ok(())
    }

    pub(super) fn adopt(&mut self, ring: Ring) {
        self.ring = ring;
        self.changed.extend(self.known.keys().cloned());
    }

    pub(super) fn wiped(&mut self, node: NodeId) {
        self.damaged.insert(node, false);
    }

    /// The pages below the roots of `datum`, including the roots of intents.
    pub(in crate::harness) fn linked(&self, key: &Key, datum: &Datum) -> BTreeSet<PageName> {
        let (known, roots) = (self.known.get(key), datum.roots());
        let links = roots.iter().flat_map(|root| &root.trees).flat_map(|tree| tree.pages());
        let (mut stack, mut linked) =
            (Vec::from_iter(links.map(|(name, _)| name)), BTreeSet::new());
        while let Some(name) = stack.pop() {
            let is_destroyed =
                !self.destroyed.is_empty() && self.destroyed.contains(&(key.clone(), name));
            if !is_destroyed && linked.insert(name) {
                stack.extend(known.and_then(|it| it.get(&name)).into_iter().flat_map(|it| &it.1));
            }
        }
        linked
    }

    /// The replies to `read` on each version of the key that some replica has stored.
    pub(in crate::harness) fn read_versions(&self, key: &Key, read: &Command) -> Vec<Reply> {
        let (key, read, _) = &self.ring.groups().route(key.clone(), read.clone(), 0);
        let pages = KnownPages(self.known.get(key).cloned().unwrap_or_default());
        let source: Rc<dyn PageSource> = Rc::new(pages);
        let context = Context::new(0, VALUE_BYTES_MAX);
        let apply = |datum| apply_with_pages(read, Some(datum), context, key, &source).ok();
        self.versions.get(key).into_iter().flatten().filter_map(apply).map(|it| it.reply).collect()
    }

    /// The keys that have ever had a paged record.
    pub(in crate::harness) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.known.keys()
    }

    /// Checks the keys that have changed. Returns their number.
    pub(super) fn check(
        &mut self,
        disks: &BTreeMap<NodeId, SimDisk>,
        identities: &BTreeMap<NodeId, MemoryIdentity>,
    ) -> Result<u64, String> {
        let before = self.damaged.len();
        self.damaged.retain(|node, has_noticed| {
            let votes = identities.get(node).is_some_and(MemoryIdentity::votes);
            *has_noticed |= !votes;
            !(votes && *has_noticed)
        });
        if self.damaged.len() < before {
            self.count("learners", before - self.damaged.len());
            self.changed.extend(self.known.keys().cloned());
        }
        let changed = std::mem::take(&mut self.changed);
        for key in &changed {
            let voters = self.ring.locate(key).voters();
            let intact = voters.filter(|node| !self.damaged.contains_key(node));
            let intact: Vec<_> = intact.filter_map(|node| disks.get_key_value(&node)).collect();
            if self.has_chains {
                self.check_chain(key, disks, &intact)?;
            } else {
                self.check_quorum(key, &intact)?;
            }
        }
        Ok(changed.len() as u64)
    }

    fn check_quorum(&self, key: &Key, intact: &[(&NodeId, &SimDisk)]) -> Result<(), String> {
        let range = self.ring.locate(key);
        let records = intact.iter().filter_map(|(node, disk)| Some((**node, disk.get(key).ok()??)));
        let records: Vec<_> = records.collect();
        let is_chosen = |(_, record): &&(NodeId, Record)| {
            let equal = records.iter().filter(|(_, other)| other.stamp == record.stamp);
            range.majority().is_met_by(equal.map(|(node, _)| *node))
        };
        let Some((_, chosen)) = records.iter().find(is_chosen) else { return Ok(()) };
        for name in self.linked(key, &chosen.datum) {
            let holders = || intact.iter().filter(|(_, disk)| disk.has_page(key, name));
            // The new list of a joint phase needs the pages only when that phase ends.
            let nodes = holders().map(|(node, _)| **node).chain(self.damaged.keys().copied());
            if !Quorum::majority(&range.replicas).is_met_by(nodes) {
                let holders = Vec::from_iter(holders().map(|(node, _)| node.0));
                return Err(format!(
                    "each page of the newest chosen record is at a quorum: {key} {chosen} links \
                     to {name:?}, which is at {holders:?}"
                ));
            }
        }
        Ok(())
    }

    fn check_chain(
        &self,
        key: &Key,
        disks: &BTreeMap<NodeId, SimDisk>,
        intact: &[(&NodeId, &SimDisk)],
    ) -> Result<(), String> {
        let range = self.ring.range_of_key(key);
        let replicas = self.ring.locate(key).voters();
        let states: BTreeMap<_, _> =
            replicas.filter_map(|id| Some((id, disks.get(&id)?.member_state(range)?))).collect();
        let newest = states.values().map(|state| &state.config).max_by_key(|config| config.epoch);
        let members = newest.into_iter().flat_map(|config| &config.members);
        let in_sync: Vec<_> = members
            .filter(|it| states.get(&it.node).is_some_and(|state| state.in_sync_since == it.since))
            .filter_map(|member| intact.iter().find(|(node, _)| **node == member.node))
            .collect();
        let Some(record) = in_sync.last().and_then(|(_, disk)| disk.get(key).ok()?) else {
            return Ok(());
        };
        for name in self.linked(key, &record.datum) {
            if let Some((node, _)) = in_sync.iter().find(|(_, disk)| !disk.has_page(key, name)) {
                return Err(format!(
                    "each page of a committed record is at every in-sync member: {key} {record} \
                     links to {name:?}, which {node} lacks"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_pages_with_one_name_are_a_violation() {
        let mut invariants = PageInvariants::new(Ring::new([1, 2, 3].map(NodeId), 3), false);
        let mut store = |key: &str, page: &str| {
            let pages = vec![(PageName::default(), page.into())];
            invariants.stored(&Write::Pages(key.into(), PageWrite::Add(pages))).is_ok()
        };
        assert!(store("a", "one") && store("a", "one") && store("b", "two"));
        assert!(!store("a", "two"));
    }
}
