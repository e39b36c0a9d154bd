//! Page access: applies commands with the pages that this node has.
//!
//! A coordinator never waits for a page, and spends only a few milliseconds on a command. It leaves
//! any other command to a transaction at the client's node.

use super::{PageName, Paging, TreeNode};
use crate::{
    command::{Applied, Command, Context, Reply, TxnReply},
    record::{Datum, Key, Value, ballot::Stamp},
};
use bytes::Bytes;
use simpledynamo_data::dispatch::key_group::{limits_own_write, needs_page_source};
use simpledynamo_data::value::{database::reserved_key, page::Element};
use simpledynamo_data::{
    dispatch::{apply, apply_with_pages},
    types::tree::{MemoryBudget, PageSource},
};
use std::{
    cell::Cell,
    fmt,
    hash::{Hash, Hasher},
    rc::Rc,
    sync::Arc,
};

/// The page accesses of a command on a thread that also serves other requests.
const INLINE_ACCESSES: usize = 32 * 1024;

/// A read from the store counts as this many accesses.
const STORE_READ_ACCESSES: usize = 32;

/// The memory of a command on a thread that also serves other requests.
const INLINE_MEMORY_BYTES: usize = 4 * 1024 * 1024;

/// A node's pages: a cache in front of its store.
pub trait PageStore: Send + Sync {
    /// The sizes of pages.
    fn paging(&self) -> &'static Paging;

    /// See `Context::chunked_bytes_max`.
    fn chunked_bytes_max(&self) -> usize {
        0
    }

    /// Lets a command store pages and chunks.
    fn with_paging(&self, context: Context) -> Context {
        let paging = Some(self.paging());
        Context { paging, chunked_bytes_max: self.chunked_bytes_max(), ..context }
    }

    fn cached(&self, key: &Key, name: PageName) -> Option<Arc<TreeNode>>;

    /// Reads a page from the store, and caches it.
    fn load(&self, key: &Key, name: PageName) -> Option<Arc<TreeNode>>;

    fn cache(&self, key: &Key, pages: &[(PageName, Value)]);

    /// Caches the pages of a proposal, which the local replica has yet to store.
    fn cache_new(&self, key: &Key, pages: &[(PageName, Value)]) {
        self.cache(key, pages);
    }

    /// Notes that the local replica has stored the new pages of a record.
    fn committed(&self, _key: &Key, _pages: &[(PageName, Value)]) {}
}

/// The page source of one execution, with a limit on its work and its memory.
pub struct PageReader {
    store: Arc<dyn PageStore>,
    accesses: Cell<Option<usize>>,
    memory: MemoryBudget,
}

impl PageReader {
    /// Creates a reader for a thread that also serves other requests.
    #[must_use]
    pub fn inline(store: Arc<dyn PageStore>) -> PageReader {
        let accesses = Cell::new(Some(INLINE_ACCESSES));
        PageReader { store, accesses, memory: MemoryBudget::new(INLINE_MEMORY_BYTES) }
    }

    /// Creates a reader for a dedicated thread.
    #[must_use]
    pub fn offloaded(store: Arc<dyn PageStore>, memory_bytes: usize) -> PageReader {
        let accesses = Cell::new(Some(usize::MAX));
        PageReader { store, accesses, memory: MemoryBudget::new(memory_bytes) }
    }

    /// Whether a limit is exceeded. The reader then returns no more pages.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.accesses.get().is_none() || self.memory.is_exceeded()
    }

    fn spend(&self, accesses: usize) -> Option<()> {
        self.accesses.update(|left| left?.checked_sub(accesses));
        (!self.is_exhausted()).then_some(())
    }
}

/// A script is cached as the only page of a key that is never stored.
fn script_key(digest: &[u8]) -> Key {
    [&reserved_key("script:"), digest].concat().into()
}

impl PageSource for PageReader {
    fn page(&self, key: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        self.spend(1)?;
        self.store.cached(key, name).or_else(|| {
            self.spend(STORE_READ_ACCESSES)?;
            self.store.load(key, name)
        })
    }

    fn script(&self, digest: &[u8]) -> Option<Bytes> {
        let page = self.store.cached(&script_key(digest), PageName::default())?;
        Some(page.elements().first()?.value.clone())
    }

    fn cache_script(&self, digest: &[u8], text: &Bytes) {
        let page = TreeNode::leaf(vec![Element { key: Bytes::new(), value: text.clone() }]);
        self.store.cache(&script_key(digest), &[(PageName::default(), page.encode())]);
    }

    fn memory(&self) -> Option<&MemoryBudget> {
        Some(&self.memory)
    }
}

impl fmt::Debug for PageReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PageReader")
    }
}

/// Why a command could not be applied here. It had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageShortage {
    /// This node lacks a page.
    Missing,
    /// The command reads or writes too many pages.
    TooLarge,
}

impl From<PageShortage> for Applied {
    fn from(_: PageShortage) -> Applied {
        Applied { next: None, reply: TxnReply::Standalone.into() }
    }
}

/// A state machine's handle on its node's pages. With the default, collections stay packed. The
/// handle is not part of the machine's state, so all handles compare as equal.
#[derive(Clone, Default)]
pub struct PageAccess(Option<Arc<dyn PageStore>>);

impl PageAccess {
    #[must_use]
    pub fn new(store: Arc<dyn PageStore>) -> PageAccess {
        PageAccess(Some(store))
    }

    pub(crate) fn has_store(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn paging(&self) -> &'static Paging {
        self.0.as_ref().map_or(&Paging::DEFAULT, |store| store.paging())
    }

    /// A source for reading pages again that a command has used.
    pub(crate) fn unlimited_source(&self) -> Option<Rc<dyn PageSource>> {
        Some(Rc::new(PageReader::offloaded(Arc::clone(self.0.as_ref()?), usize::MAX)))
    }

    pub(crate) fn cache(&self, key: &Key, pages: &[(PageName, Value)]) {
        self.0.iter().for_each(|store| store.cache_new(key, pages));
    }

    /// Applies a command to `current`, which includes the record with the stamp `base`.
    #[inline]
    pub(crate) fn apply(
        &self,
        (key, command): (&Key, &Command),
        (base, current): (Stamp, Option<&Datum>),
        context: Context,
    ) -> Result<Applied, PageShortage> {
        if (matches!(command, Command::Call(_)) || command.may_use_chunks(current))
            && let Some(store) = &self.0
        {
            return self.call(store, (key, command), current, context);
        }
        let mut applied = apply(command, current, context);
        if let Reply::Txn(txn_reply) = &mut applied.reply
            && let TxnReply::Inspected { stamp, .. } = &mut **txn_reply
        {
            *stamp = base.into();
        }
        Ok(applied)
    }

    fn call(
        &self,
        store: &Arc<dyn PageStore>,
        (key, command): (&Key, &Command),
        current: Option<&Datum>,
        context: Context,
    ) -> Result<Applied, PageShortage> {
        let context = store.with_paging(context);
        let applied = if needs_page_source(key, current) {
            let reader = Rc::new(PageReader::inline(Arc::clone(store)));
            let source: Rc<dyn PageSource> = reader.clone();
            let applied = apply_with_pages(command, current, context, key, &source);
            if reader.is_exhausted() {
                return Err(PageShortage::TooLarge);
            }
            applied.map_err(|_| PageShortage::Missing)?
        } else {
            apply(command, current, context)
        };
        match applied.next.as_ref().and_then(Datum::root) {
            Some(_) if limits_own_write(key, command) => Ok(applied),
            Some(root) if self.paging().needs_draft(root) => Err(PageShortage::TooLarge),
            _ => Ok(applied),
        }
    }
}

impl fmt::Debug for PageAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PageAccess")
    }
}

impl PartialEq for PageAccess {
    fn eq(&self, _: &PageAccess) -> bool {
        true
    }
}

impl Eq for PageAccess {}

impl Hash for PageAccess {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}
