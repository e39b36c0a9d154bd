//! Page access: the source from which trees read pages, and the errors of a read.

use bytes::Bytes;

use crate::value::{
    Key,
    page::{ChildLink, ChildNode, PageName, TreeNode},
    root::PagedRoot,
};
use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    rc::Rc,
    sync::Arc,
};

/// The most pages that one error names.
const MISSING_MAX: usize = 1_024;

/// Provides decoded pages. One command may ask for a page many times and keep parts of each answer,
/// so the source should return the same node each time.
pub trait PageSource: fmt::Debug {
    /// Returns a page of the key, or `None` if it is not available here.
    fn page(&self, key: &Key, name: PageName) -> Option<Arc<TreeNode>>;

    /// Returns the text of a script that was [cached](PageSource::cache_script), unless it is evicted.
    fn script(&self, _digest: &[u8]) -> Option<Bytes> {
        None
    }

    fn cache_script(&self, _digest: &[u8], _text: &Bytes) {}

    /// The size of the pages that this source has returned, each counted once, if it keeps count.
    fn distinct_bytes(&self) -> usize {
        0
    }

    /// The limit on the memory that commands may fill from these pages, if there is one.
    fn memory(&self) -> Option<&MemoryBudget> {
        None
    }
}

impl PageSource for BTreeMap<(Key, PageName), Arc<TreeNode>> {
    fn page(&self, key: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        self.get(&(key.clone(), name)).cloned()
    }
}

/// The bytes that an execution may still use for the elements that it reads from trees, and for the
/// nodes that it creates.
#[derive(Debug)]
pub struct MemoryBudget {
    left: Cell<Option<usize>>,
    limit: usize,
}

impl MemoryBudget {
    #[must_use]
    pub fn new(bytes: usize) -> MemoryBudget {
        MemoryBudget { left: Cell::new(Some(bytes)), limit: bytes }
    }

    /// The bytes at the start.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.limit
    }

    #[must_use]
    pub fn is_exceeded(&self) -> bool {
        self.left.get().is_none()
    }
}

/// The sizes of pages, and the sizes from which collections are paged. They are not part of the
/// stored format: a tree that was written with some sizes can be read and changed with others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Paging {
    /// The size above which a node splits. At least 16.
    pub page_bytes: usize,
    /// The length at which a separator is cut.
    pub separator_bytes: usize,
    /// The size up to which a collection stays packed.
    pub packed_bytes: usize,
    /// The number of elements and the size up to which a hash or set stays packed, and so keeps its
    /// insertion order.
    pub ordered: (usize, usize),
    /// The size of the pages that one write carries, at which a larger change is cut into pieces.
    pub piece_bytes: usize,
    /// The size of the chunks of a large string or element.
    pub chunk_bytes: usize,
    /// The size above which a string or an element is stored in chunks. At least `page_bytes`.
    pub unchunked_bytes: usize,
    /// The same for a string of which a command changes a part.
    pub patched_bytes: usize,
}

impl Paging {
    pub const DEFAULT: Paging = Paging {
        page_bytes: 1024,
        separator_bytes: 64,
        packed_bytes: 4 * 1024,
        ordered: (512, 32 * 1024),
        piece_bytes: 512 * 1024,
        chunk_bytes: 4 * 1024,
        unchunked_bytes: 1024 * 1024,
        patched_bytes: 64 * 1024,
    };

    /// For tests: every collection is paged, and a page has a few elements.
    pub const TINY: Paging = Paging {
        page_bytes: 64,
        separator_bytes: 10,
        packed_bytes: 0,
        ordered: (0, 0),
        piece_bytes: 512,
        chunk_bytes: 128,
        unchunked_bytes: 2048,
        patched_bytes: 1024,
    };

    /// Whether the new pages of a root are too many for one record, so that a transaction must send
    /// them ahead as a *draft*.
    #[must_use]
    pub fn needs_draft(&self, root: &PagedRoot) -> bool {
        root.copied_from.is_some()
            || root.unsealed_bytes() > 2 * self.piece_bytes + root.largest_element()
    }
}

/// Why a paged collection could not be read or changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TreeError {
    /// The source lacks these pages. The operation needs at least one of them.
    Missing(BTreeSet<(Key, PageName)>),
    /// A page contradicts its link, or an element is not valid for its data type.
    Corrupt,
    /// The source's [`MemoryBudget`] is exceeded.
    OverBudget,
}

impl fmt::Display for TreeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TreeError::Missing(_) => "a page of the collection is not available",
            TreeError::Corrupt => "a page of the collection is corrupt",
            TreeError::OverBudget => "the command needs too much memory",
        })
    }
}

pub type TreeResult<T> = Result<T, TreeError>;

/// Reads the pages of one key.
#[derive(Debug)]
pub struct Pager {
    pub key: Key,
    /// Without a source, every page is missing.
    pub source: Option<Rc<dyn PageSource>>,
    pub paging: Paging,
    /// Whether the trees were moved or copied from `key` to another key.
    pub is_foreign: bool,
}

impl Pager {
    /// Creates a pager for trees that have no pages.
    #[must_use]
    pub fn detached(paging: Paging) -> Rc<Pager> {
        Rc::new(Pager { key: Key::from(""), source: None, paging, is_foreign: false })
    }

    fn budget(&self) -> Option<&Cell<Option<usize>>> {
        Some(&self.source.as_ref()?.memory()?.left)
    }

    /// Deducts memory from the source's budget.
    pub(in crate::types) fn charge(&self, bytes: usize) -> TreeResult<()> {
        let Some(budget) = self.budget() else { return Ok(()) };
        budget.update(|left| left?.checked_sub(bytes));
        budget.get().map(drop).ok_or(TreeError::OverBudget)
    }

    pub(in crate::types) fn refund(&self, bytes: usize) {
        if let Some(budget) = self.budget() {
            budget.update(|left| Some(left?.saturating_add(bytes)));
        }
    }

    /// Runs `read`, whose result the caller frees soon, and refunds its memory.
    pub(in crate::types) fn refunding<T>(
        &self,
        read: impl FnOnce() -> TreeResult<T>,
    ) -> TreeResult<T> {
        let before = self.budget().map(|budget| (budget, budget.get()));
        let result = read()?;
        before.inspect(|(budget, left)| budget.set(*left));
        Ok(result)
    }

    /// Follows a link of a node at `height`.
    pub(in crate::types) fn child(
        &self,
        height: u8,
        link: &ChildLink,
    ) -> TreeResult<Arc<TreeNode>> {
        let name = match &link.child {
            ChildNode::Unsealed(child) => return Ok(Arc::clone(child)),
            ChildNode::Page(name) => *name,
        };
        match self.source.as_ref().and_then(|source| source.page(&self.key, name)) {
            Some(page) if link.matches(height, &page) => Ok(page),
            Some(_) => Err(TreeError::Corrupt),
            None => Err(TreeError::Missing([(self.key.clone(), name)].into())),
        }
    }
}

/// Like `try_for_each`, but continues after a missing page, so that the error names the pages of
/// all items and one fetch serves them all.
pub fn try_each<T>(
    items: impl IntoIterator<Item = T>,
    mut step: impl FnMut(T) -> TreeResult<()>,
) -> TreeResult<()> {
    let mut items = items.into_iter();
    let mut missing = match items.try_for_each(&mut step) {
        Err(TreeError::Missing(pages)) => pages,
        done => return done,
    };
    while missing.len() < MISSING_MAX
        && let Some(item) = items.next()
    {
        if let Err(TreeError::Missing(pages)) = step(item) {
            missing.extend(pages.into_iter().take(MISSING_MAX - missing.len()));
        }
    }
    Err(TreeError::Missing(missing))
}

/// Like [`try_each`], and collects the results.
pub fn try_map<T, U>(
    items: impl IntoIterator<Item = T>,
    mut step: impl FnMut(T) -> TreeResult<U>,
) -> TreeResult<Vec<U>> {
    let items = items.into_iter();
    let mut results = Vec::with_capacity(items.size_hint().0);
    try_each(items, |item| step(item).map(|result| results.push(result)))?;
    Ok(results)
}

/// Like [`try_each`], and counts the results that are true.
pub fn try_count<T>(
    items: impl IntoIterator<Item = T>,
    mut step: impl FnMut(T) -> TreeResult<bool>,
) -> TreeResult<usize> {
    let mut count = 0;
    try_each(items, |item| step(item).map(|counts| count += usize::from(counts)))?;
    Ok(count)
}
