//! Stored topics: their messages, read from the simulated disks without affecting the run.

use super::{World, disk::SimDisk};
use crate::storage::Store;
use bytes::Bytes;
use simpledynamo_data::{
    dispatch::apply_with_pages,
    entity::topics::{self, TopicPage},
    types::tree::PageSource,
    value::page::{PageName, TreeNode},
};
use simpledynamo_protocol::{
    command::{Context, Reply},
    record::{Datum, Key, Record},
};
use std::{collections::BTreeMap, fmt, rc::Rc, sync::Arc};

pub(super) struct DiskPages(pub(super) Vec<SimDisk>);

impl fmt::Debug for DiskPages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DiskPages")
    }
}

impl PageSource for DiskPages {
    fn page(&self, key: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        let page = self.0.iter().find_map(|disk| Store::page(disk, key, name).ok().flatten())?;
        TreeNode::decode_page(&page).map(Arc::new)
    }
}

impl World {
    /// Returns the positions and the JSON in the newest stored record of each topic.
    #[doc(hidden)]
    #[must_use]
    pub fn stored_topics(&self) -> BTreeMap<Key, Vec<(u64, Bytes)>> {
        let disks = Vec::from_iter(self.remaining().map(|node| node.disk.clone()));
        let mut newest: BTreeMap<Key, Record> = BTreeMap::new();
        for (key, record) in disks.iter().flat_map(SimDisk::rows) {
            if topics::is_topic(&key) && newest.get(&key).is_none_or(|it| it.stamp < record.stamp) {
                newest.insert(key, record);
            }
        }
        let pages: Rc<dyn PageSource> = Rc::new(DiskPages(disks));
        newest.iter().map(|(key, it)| (key.clone(), messages(key, &it.datum, &pages))).collect()
    }
}

fn messages(key: &Key, datum: &Datum, pages: &Rc<dyn PageSource>) -> Vec<(u64, Bytes)> {
    if let Datum::Locked(locked) = datum {
        return messages(key, &locked.datum, pages);
    }
    let mut all: Vec<(u64, Bytes)> = Vec::new();
    loop {
        let command = topics::messages(key, all.last().map_or(0, |(position, _)| *position));
        let applied =
            apply_with_pages(&command, Some(datum), Context::new(0, usize::MAX), key, pages);
        let Ok(Reply::Bulk(page)) = applied.map(|applied| applied.reply) else { return all };
        let page = TopicPage::read(&page).unwrap_or_default();
        if page.messages.is_empty() {
            return all;
        }
        all.extend(page.messages);
    }
}
