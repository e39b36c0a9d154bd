//! Page cache: keeps recently used pages in memory, those of other replicas too.
//!
//! A name identifies one immutable page, so an entry is never out of date.

use super::uncommitted::UncommittedPages;
use crate::settings::Settings;
use crate::{
    common::metrics::Metrics,
    storage::{Store, fatal::Fatal},
};
use foldhash::quality::FixedState;
use parking_lot::Mutex;
use quick_cache::{
    OptionsBuilder, Weighter,
    sync::{Cache, DefaultLifecycle},
};
use simpledynamo_protocol::{
    pages::{PageName, PageStore, Paging, TreeNode},
    record::{Key, Value},
};
use std::sync::{Arc, OnceLock};

const SHARDS: usize = 2;
const UNCOMMITTED_BYTES_MAX: usize = 32 << 20;

/// The approximate overhead of an entry, and the limit on the overhead of its decoded form.
const ENTRY_BYTES: usize = 256;
const DECODED_BYTES_MAX: usize = 4 * 1024;

/// A page, which is decoded on first use: many pages are replaced before any command reads them.
struct CachedPage {
    bytes: Value,
    node: OnceLock<Option<Arc<TreeNode>>>,
}

impl CachedPage {
    fn node(&self) -> Option<Arc<TreeNode>> {
        self.node.get_or_init(|| TreeNode::decode_page(&self.bytes).map(Arc::new)).clone()
    }
}

#[derive(Clone)]
struct PageWeight;

impl Weighter<(Key, PageName), Arc<CachedPage>> for PageWeight {
    fn weight(&self, (key, _): &(Key, PageName), page: &Arc<CachedPage>) -> u64 {
        let bytes = page.bytes.len();
        (ENTRY_BYTES + key.len() + bytes + (3 * bytes).min(DECODED_BYTES_MAX)) as u64
    }
}

pub struct PageCache {
    cache: Cache<(Key, PageName), Arc<CachedPage>, PageWeight, FixedState>,
    uncommitted: Mutex<UncommittedPages>,
    store: Arc<dyn Store>,
    paging: &'static Paging,
    value_bytes: usize,
    fatal: Fatal,
    metrics: Arc<Metrics>,
}

impl PageCache {
    /// Creates a cache of about `bytes`, whose order of eviction is determined by `seed`.
    #[must_use]
    pub fn new(
        store: Arc<dyn Store>,
        (bytes, seed): (usize, u64),
        settings: &Settings,
        fatal: Fatal,
        metrics: Arc<Metrics>,
    ) -> PageCache {
        let (items, bytes) = (bytes / DECODED_BYTES_MAX, bytes as u64);
        let mut options = OptionsBuilder::new();
        options.shards(SHARDS).estimated_items_capacity(items).weight_capacity(bytes);
        let (hasher, lifecycle) = (FixedState::with_seed(seed), DefaultLifecycle::default());
        let cache = match options.build() {
            Ok(options) => Cache::with_options(options, PageWeight, hasher, lifecycle),
            // Unreachable: only contradictory options fail.
            Err(_) => Cache::with(items, bytes, PageWeight, hasher, lifecycle),
        };
        let value_bytes = settings.limits.value_bytes;
        PageCache {
            cache,
            uncommitted: Mutex::default(),
            store,
            paging: settings.paging,
            value_bytes,
            fatal,
            metrics,
        }
    }

    /// The approximate memory of the cached pages.
    pub(crate) fn bytes(&self) -> u64 {
        self.cache.weight()
    }

    /// Empties the cache. After all replicas of a chain have lost their data, names may repeat.
    pub(crate) fn clear(&self) {
        self.cache.clear();
        *self.uncommitted.lock() = UncommittedPages::default();
    }

    /// Returns an encoded page from the cache or the store, and leaves the cache unchanged.
    pub(super) fn encoded(&self, key: &Key, name: PageName) -> Option<Value> {
        let cached = self.cache.peek(&(key.clone(), name));
        cached.map(|page| page.bytes.clone()).or_else(|| self.stored(key, name))
    }

    /// A failure of the store stops the node.
    fn stored(&self, key: &Key, name: PageName) -> Option<Value> {
        // In the other order, a commit could move the page between the two reads.
        if let Some(page) = self.uncommitted.lock().get(key, name) {
            return Some(page);
        }
        let page = self.store.page(key, name).map_err(|error| self.fatal.store(&error)).ok()?;
        page.inspect(|_| self.metrics.pages.read.increment())
    }

    fn insert(&self, key: &Key, name: PageName, bytes: Value) -> Arc<CachedPage> {
        let page = Arc::new(CachedPage { bytes, node: OnceLock::new() });
        self.cache.insert((key.clone(), name), Arc::clone(&page));
        page
    }
}

impl PageStore for PageCache {
    fn paging(&self) -> &'static Paging {
        self.paging
    }

    fn chunked_bytes_max(&self) -> usize {
        self.value_bytes
    }

    fn cached(&self, key: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        self.cache.get(&(key.clone(), name))?.node()
    }

    fn load(&self, key: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        self.insert(key, name, self.stored(key, name)?).node()
    }

    fn committed(&self, key: &Key, pages: &[(PageName, Value)]) {
        self.uncommitted.lock().remove(key, pages);
    }

    fn cache_new(&self, key: &Key, pages: &[(PageName, Value)]) {
        self.uncommitted.lock().insert(key, pages, UNCOMMITTED_BYTES_MAX);
        self.cache(key, pages);
    }

    fn cache(&self, key: &Key, pages: &[(PageName, Value)]) {
        for (name, page) in pages {
            self.insert(key, *name, page.clone());
        }
    }
}
