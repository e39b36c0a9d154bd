//! Page sources of transactions, which may need the pages of any key.
//!
//! On the node's thread, an execution stops at a page that this node lacks. The page is fetched, and
//! the execution starts again. On a dedicated thread it waits for each page, and reads ahead.

use crate::messages::{FetchPages, KeepPages, PageDeps};
use futures::future::join_all;
use simpledynamo_data::types::tree::{MemoryBudget, PageSource};
use simpledynamo_protocol::{
    pages::{FetchedPages, PageError, PageName, PageReader, TreeNode, schedule::PIN_EVERY},
    record::Key,
    transaction::{TxnOutput, TxnWork},
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};
use tokio::time::{Instant, sleep};

/// An execution moves to a dedicated thread after this many fetched bytes.
const INLINE_BYTES_MAX: usize = 2 * 1024 * 1024;

const PREFETCHED_KEYS_MAX: usize = 16;

/// An element counts toward a script's budget with this many bytes beyond its length, because small
/// elements cost nearly as much time as large ones.
const ELEMENT_BYTES: usize = 128;

/// Fetched pages. An execution keeps its own, because the cache may evict them.
type PageMap = BTreeMap<(Key, PageName), Arc<TreeNode>>;

fn local(deps: &PageDeps, key: &Key, name: PageName) -> Option<Arc<TreeNode>> {
    deps.store.cached(key, name).or_else(|| deps.store.load(key, name))
}

/// Fetches `wanted` and, as far as one answer holds them, the `others`. Returns the fetched bytes.
async fn fetch(
    deps: &PageDeps,
    key: &Key,
    (wanted, others): (PageName, &[PageName]),
    prefetch: bool,
    into: &mut PageMap,
) -> Result<usize, PageError> {
    let (mut bytes, mut names) = (0, [&[wanted], others].concat());
    while !into.contains_key(&(key.clone(), wanted)) {
        let fetched = deps.fetch.send(FetchPages { key: key.clone(), names, prefetch }).await;
        let FetchedPages { pages, absent } =
            fetched.ok().flatten().ok_or(PageError::Unavailable)?;
        if absent.contains(&wanted) {
            return Err(PageError::Absent(wanted));
        }
        deps.store.cache(key, &pages);
        for (name, page) in pages {
            bytes += page.len();
            let node =
                deps.store.cached(key, name).or_else(|| TreeNode::decode_page(&page).map(Arc::new));
            into.insert((key.clone(), name), node.ok_or(PageError::Absent(name))?);
        }
        names = vec![wanted];
    }
    Ok(bytes)
}

/// Reads pages from this node or from the key's replicas.
pub(super) async fn read(
    deps: &PageDeps,
    key: &Key,
    names: Vec<PageName>,
) -> Result<Vec<Arc<TreeNode>>, PageError> {
    let (mut found, mut missing) = (PageMap::new(), Vec::new());
    for name in &names {
        match local(deps, key, *name) {
            Some(page) => drop(found.insert((key.clone(), *name), page)),
            None => missing.push(*name),
        }
    }
    let mut missing = missing.as_slice();
    while let [wanted, others @ ..] = missing {
        fetch(deps, key, (*wanted, others), false, &mut found).await?;
        missing = others;
    }
    let page = |name| found.get(&(key.clone(), name)).cloned().ok_or(PageError::Absent(name));
    names.into_iter().map(page).collect()
}

/// Fetches the ends and the newest pages of all trees at the same time. A script would otherwise
/// start again for each tree of a queue.
pub(super) async fn prefetch(deps: &PageDeps, work: &TxnWork) {
    let fetches = work.roots().take(PREFETCHED_KEYS_MAX).map(|(key, root)| async move {
        let mut names: Vec<_> = root.trees.iter().flat_map(|tree| tree.hot_pages()).collect();
        names.retain(|name| local(deps, key, *name).is_none());
        if names.is_empty() {
            return;
        }
        let request = FetchPages { key: key.clone(), names, prefetch: true };
        if let Ok(Some(fetched)) = deps.fetch.send(request).await {
            deps.store.cache(key, &fetched.pages);
        }
    });
    join_all(fetches).await;
}

#[derive(Debug)]
struct InlineSource {
    reader: PageReader,
    fetched: Rc<PageMap>,
}

impl PageSource for InlineSource {
    fn page(&self, key: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        let fetched = || self.fetched.get(&(key.clone(), name)).cloned();
        self.reader.page(key, name).or_else(|| fetched().filter(|_| !self.reader.is_exhausted()))
    }

    fn memory(&self) -> Option<&MemoryBudget> {
        self.reader.memory()
    }
}

/// Executes a transaction on the node's thread. `run` performs and times each execution. Unless
/// `is_limited`, no execution is too long for that thread.
pub(super) async fn compute_inline(
    deps: &PageDeps,
    is_limited: bool,
    mut run: impl FnMut(Rc<dyn PageSource>) -> TxnOutput,
) -> TxnOutput {
    let (mut fetched, mut fetches, mut bytes) = (Rc::new(PageMap::new()), 0, 0);
    loop {
        let store = Arc::clone(&deps.store);
        let reader = match is_limited {
            true => PageReader::inline(store),
            false => PageReader::offloaded(store, usize::MAX),
        };
        let source = Rc::new(InlineSource { reader, fetched: Rc::clone(&fetched) });
        let output = run(source.clone());
        if source.reader.is_exhausted() {
            return output.too_long();
        }
        drop(source);
        let Some([(key, wanted), others @ ..]) = output.missing_pages() else { return output };
        if is_limited && (fetches >= deps.inline_fetches || bytes >= INLINE_BYTES_MAX) {
            return output.too_long();
        }
        let others = others.iter().filter(|(of, _)| of == key).map(|(_, name)| *name);
        let (key, others) = (key.clone(), Vec::from_iter(others));
        match fetch(deps, &key, (*wanted, &others), true, Rc::make_mut(&mut fetched)).await {
            Ok(more) => (fetches, bytes) = (fetches + 1, bytes + more),
            Err(error) => return output.without_page(key, error),
        }
    }
}

/// The source of an execution on a dedicated thread.
struct BlockingSource {
    deps: PageDeps,
    reader: PageReader,
    state: RefCell<ReadAhead>,
}

#[derive(Default)]
struct ReadAhead {
    fetched: PageMap,
    /// The last parent of leaves that was read, and whether one of its leaves has been fetched.
    parent: Option<(Arc<TreeNode>, bool)>,
    error: Option<(Key, PageError)>,
    /// The leaves that were read, and the memory of their elements.
    leaves: BTreeMap<Key, BTreeSet<PageName>>,
    leaf_bytes: usize,
}

impl ReadAhead {
    fn count_leaf(&mut self, key: &Key, name: PageName, leaf: &TreeNode) {
        if self.leaves.get(key).is_none_or(|names| !names.contains(&name)) {
            self.leaves.entry(key.clone()).or_default().insert(name);
            let sizes = leaf.elements().iter().map(|it| it.key.len() + it.value.len());
            self.leaf_bytes += sizes.map(|bytes| bytes + ELEMENT_BYTES).sum::<usize>();
        }
    }
}

impl BlockingSource {
    fn fetch(&self, key: &Key, name: PageName, state: &mut ReadAhead) -> Option<Arc<TreeNode>> {
        if self.reader.is_exhausted() || state.error.is_some() {
            return None;
        }
        if !state.fetched.contains_key(&(key.clone(), name)) {
            // A second leaf of one parent suggests a scan, so its siblings are fetched with it.
            let is_scan = |(_, has_missed): &&mut (_, bool)| *has_missed;
            let parent = state.parent.as_mut().filter(is_scan).map(|(parent, _)| parent.pages());
            let mut siblings: Vec<_> = parent.into_iter().flatten().map(|(leaf, _)| leaf).collect();
            if !siblings.contains(&name) {
                siblings.clear();
            }
            siblings.retain(|sibling| *sibling != name);
            state.parent.iter_mut().for_each(|(_, has_missed)| *has_missed = true);
            state.fetched.clear();
            crate::common::handler_slots::release();
            let fetch = fetch(&self.deps, key, (name, &siblings), false, &mut state.fetched);
            state.error =
                futures::executor::block_on(fetch).err().map(|error| (key.clone(), error));
        }
        state.fetched.get(&(key.clone(), name)).cloned()
    }
}

impl PageSource for BlockingSource {
    fn page(&self, key: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        let state = &mut *self.state.borrow_mut();
        let page = self.reader.page(key, name).or_else(|| self.fetch(key, name, state))?;
        let is_known = state.parent.as_ref().is_some_and(|(parent, _)| Arc::ptr_eq(parent, &page));
        if page.height() == 1 && !is_known {
            state.parent = Some((Arc::clone(&page), false));
        }
        if page.is_leaf() {
            state.count_leaf(key, name, &page);
        }
        Some(page)
    }

    fn distinct_bytes(&self) -> usize {
        self.state.borrow().leaf_bytes
    }

    fn memory(&self) -> Option<&MemoryBudget> {
        self.reader.memory()
    }
}

impl std::fmt::Debug for BlockingSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BlockingSource")
    }
}

/// Executes a transaction on a dedicated thread.
pub(super) fn compute_blocking(deps: PageDeps, work: &TxnWork, steps: u64) -> TxnOutput {
    let max = deps.memory_bytes;
    let reader = PageReader::offloaded(Arc::clone(&deps.store), max);
    let source = Rc::new(BlockingSource { deps, reader, state: RefCell::default() });
    let output = work.compute_with_pages(steps, Some(source.clone()));
    if source.reader.is_exhausted() {
        let text = format!(
            "ERR the command would need more than {max} bytes of memory (16 times \
             limits.client_output_bytes), so it had no effect: use fewer elements at a time"
        );
        return output.refused(text.into());
    }
    match source.state.take().error {
        Some((key, error)) => output.without_page(key, error),
        None => output,
    }
}

/// Keeps the pages of these keys' present roots at their replicas, until the future is dropped.
pub(super) async fn keep(deps: &PageDeps, keys: Vec<Key>) -> ! {
    let began = Instant::now();
    loop {
        sleep(PIN_EVERY).await;
        for key in &keys {
            deps.keep.do_send(KeepPages { key: key.clone(), age: began.elapsed() });
        }
    }
}
