//! One walk's access to the local store, the writer and the other replicas.

use super::copy_window::CopyWindow;
use crate::{
    common::context::NodeContext,
    messages::{FetchPages, WritePages},
    replica::Replica,
    storage::{Store, StoreError, fatal::Fatal, space::DiskSpace},
};
use actix::{Addr, Recipient};
use simpledynamo_protocol::{
    effect::PageWrite,
    node::headroom::Headroom,
    pages::{
        FetchedPages, PageName, TreeNode,
        walk::{LinkedPage, WalkIo},
    },
    record::Key,
    ring::map::MovePhase,
};
use std::{cell::Cell, ops::ControlFlow, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// The page names that one step lists.
const LISTED_MAX: usize = 4_096;
/// How far the copying of pages may be ahead of `ring rate`.
const BURST: Duration = Duration::from_millis(250);

pub(crate) struct WalkDeps {
    pub(crate) node: NodeContext,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) replica: Addr<Replica>,
    pub(crate) fetch: Recipient<FetchPages>,
    pub(crate) space: Arc<DiskSpace>,
    pub(crate) fatal: Fatal,
    /// The time between the read of a chosen record and the removal of its garbage.
    pub(crate) garbage_delay: Duration,
    /// The bytes that moves had copied at the last check, and the time at which `ring rate` allows
    /// that many.
    pub(crate) pace: Cell<Option<(u64, Instant)>>,
    pub(crate) window: CopyWindow,
}

impl WalkDeps {
    /// The epoch of the last change of the key's range, or `None` if this node does not hold it.
    pub(super) fn held_since(&self, key: &Key) -> Option<u64> {
        let ring = self.node.ring.get();
        let range = ring.locate(key);
        (ring.epoch() == 0 || range.is_holder(self.node.me)).then(|| range.copy_epoch())
    }

    /// Waits while this node copies the key's range faster than `ring rate` allows. Rows count too.
    async fn obey_rate(&self, key: &Key) {
        let limit = || {
            let ring = self.node.ring.get();
            let range = ring.locate(key);
            let is_copying = range.phase() == Some(MovePhase::Copying)
                && range.newcomers().any(|node| node == self.node.me);
            (is_copying && !ring.map().has_chains).then(|| ring.map().rate.max(1))
        };
        let Some(rate) = limit() else { return };
        let moved = self.node.metrics.moved_bytes.get();
        let now = Instant::now();
        let allowed_at = self.pace.get().map_or(now, |(before, at)| {
            at + Duration::from_secs_f64(moved.saturating_sub(before) as f64 / rate as f64)
        });
        self.pace.set(Some((moved, allowed_at.max(now))));
        while Instant::now() + BURST < allowed_at {
            sleep(BURST).await;
            if limit() != Some(rate) {
                return self.pace.set(None);
            }
        }
    }

    /// Reads from the store without delaying requests. A failure of the store stops the node.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Option<T> {
        let store = Arc::clone(&self.store);
        let result = self.node.offload(move || read(&*store)).await?;
        result.map_err(|error| self.fatal.store(&error)).ok()
    }

    pub(super) async fn commit(&self, write: WritePages) -> Option<()> {
        self.replica.send(write).await.ok()?.then_some(())
    }
}

pub(super) struct KeyWalk<'a> {
    pub(super) deps: &'a WalkDeps,
    pub(super) key: &'a Key,
    /// The walk fetches pages only while the disk's headroom is at least this.
    pub(super) headroom_min: Headroom,
    /// The bytes of the pages that the walk has stored.
    pub(super) added: Cell<usize>,
}

impl WalkIo for KeyWalk<'_> {
    async fn load(&self, pages: Vec<LinkedPage>) -> Option<Vec<Option<Vec<LinkedPage>>>> {
        let key = self.key.clone();
        let load = move |store: &dyn Store| {
            let links = |(name, height): LinkedPage| {
                Ok(store.page(&key, name)?.and_then(|page| match height {
                    0 => Some(Vec::new()),
                    _ => TreeNode::decode_page(&page).map(|node| node.pages()),
                }))
            };
            pages.into_iter().map(links).collect()
        };
        self.deps.read(load).await
    }

    async fn list(&self, first: PageName) -> Option<Vec<(PageName, u32)>> {
        let key = self.key.clone();
        let list = move |store: &dyn Store| {
            let mut names = Vec::new();
            store.page_names(&key, first, &mut |name, size| {
                names.push((name, u32::try_from(size).unwrap_or(u32::MAX)));
                if names.len() < LISTED_MAX {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            })?;
            Ok(names)
        };
        self.deps.read(list).await
    }

    async fn fetch(&self, names: Vec<PageName>) -> Option<FetchedPages> {
        self.deps.obey_rate(self.key).await;
        if self.deps.space.measure().headroom > self.headroom_min {
            return None;
        }
        let fetch = async |names| {
            let request = FetchPages { key: self.key.clone(), names, prefetch: false };
            self.deps.fetch.send(request).await.ok()?
        };
        self.deps.window.run(&self.deps.node, names, fetch).await
    }

    async fn write(&self, write: PageWrite) -> Option<()> {
        if self.deps.space.measure().headroom == Headroom::Exhausted {
            return None;
        }
        if let PageWrite::Add(pages) = &write {
            let bytes: usize = pages.iter().map(|(_, page)| page.len()).sum();
            self.added.update(|sum| sum + bytes);
            self.deps.node.metrics.pages.copied.add(pages.len());
            self.deps.node.metrics.pages.copied_bytes.add(bytes);
            if self
                .deps
                .node
                .ring
                .get()
                .locate(self.key)
                .newcomers()
                .any(|it| it == self.deps.node.me)
            {
                self.deps.node.metrics.moved_bytes.add(bytes);
            }
        }
        self.deps.commit(WritePages::Write(self.key.clone(), write)).await?;
        self.deps.obey_rate(self.key).await;
        Some(())
    }
}
