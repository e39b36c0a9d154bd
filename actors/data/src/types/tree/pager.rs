//! Page access: the source from which trees read pages, and the errors of a read.

use crate::value::{
    Key,
    page::{ChildLink, ChildNode, PageName, TreeNode},
};
use std::{collections::BTreeSet, fmt, rc::Rc, sync::Arc};

/// The most pages that one error names.
const MISSING_MAX: usize = 1_024;

/// Provides decoded pages. One command may ask for a page many times and keep parts of each answer,
/// so the source should return the same node each time.
pub trait PageSource: fmt::Debug {
    /// Returns a page of the key, or `None` if it is not available here.
    fn page(&self, key: &Key, name: PageName) -> Option<Arc<TreeNode>>;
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
}

impl Paging {
    pub const DEFAULT: Paging = Paging {
        page_bytes: 1024,
        separator_bytes: 64,
        packed_bytes: 4 * 1024,
        ordered: (512, 32 * 1024),
    };

    /// For tests: every collection is paged, and a page has a few elements.
    pub const TINY: Paging =
        Paging { page_bytes: 64, separator_bytes: 10, packed_bytes: 0, ordered: (0, 0) };
}

/// Why a paged collection could not be read or changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TreeError {
    /// The source lacks these pages. The operation needs at least one of them.
    Missing(BTreeSet<(Key, PageName)>),
    /// A page contradicts its link, or an element is not valid for its data type.
    Corrupt,
}

impl fmt::Display for TreeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TreeError::Missing(_) => "a page of the collection is not available",
            TreeError::Corrupt => "a page of the collection is corrupt",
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
}

impl Pager {
    /// Creates a pager for trees that have no pages.
    #[must_use]
    pub fn detached(paging: Paging) -> Rc<Pager> {
        Rc::new(Pager { key: Key::from(""), source: None, paging })
    }

    /// Follows a link of a node at `height`.
    pub(super) fn child(&self, height: u8, link: &ChildLink) -> TreeResult<Arc<TreeNode>> {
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
