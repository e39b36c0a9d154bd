//! Walks: a replica compares its pages of one key with the trees of a chosen record.
//!
//! [`copy_missing`] fetches the pages that the replica lacks, and [`collect_garbage`] removes those
//! that no later record can link to, by mark and sweep. Neither keeps state on disk, so either may
//! stop anywhere. Their memory does not depend on the size of the tree.
//!
//! Every record that is chosen later descends from the chosen record of a walk. So it links only to
//! pages of that record, to younger pages, or to the draft of that record's reservation.

use super::{FetchedPages, PageName, PageStamp, TreeNode};
use crate::{effect::PageWrite, record::Datum};
use simpledynamo_data::value::intent::TxnId;
use std::{collections::BTreeSet, future::Future};

/// The pages that one step of a walk reads.
const STEP_PAGES: usize = 256;

/// The pages that one commit removes.
const REMOVALS_MAX: usize = 4_096;

/// The names that garbage collection holds in memory (16 MiB). A key with more pages needs one
/// traversal for each such number.
const CANDIDATES_MAX: usize = 1 << 19;

/// A page with its height in its tree.
pub type LinkedPage = (PageName, u8);

/// A walk's access to the pages of its key. Each method returns `None` after a failure, which ends
/// the walk.
pub trait WalkIo {
    /// Reads pages from the local store. Returns the links of each, or `None` for a missing page.
    /// Leaves need not be decoded.
    fn load(
        &self,
        pages: Vec<LinkedPage>,
    ) -> impl Future<Output = Option<Vec<Option<Vec<LinkedPage>>>>>;

    /// Lists the next local pages from `first` on, in order and with their sizes.
    fn list(&self, first: PageName) -> impl Future<Output = Option<Vec<(PageName, u32)>>>;

    /// Asks the other replicas for pages.
    fn fetch(&self, names: Vec<PageName>) -> impl Future<Output = Option<FetchedPages>>;

    /// Commits a change of the local pages.
    fn write(&self, write: PageWrite) -> impl Future<Output = Option<()>>;
}

/// The part of a chosen record that a walk needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalkRoots {
    pub stamp: PageStamp,
    /// The children of all roots, including the roots of intents.
    pub links: Vec<LinkedPage>,
    /// A reservation may have a draft, to whose pages no root links yet.
    pub reservation: Option<TxnId>,
}

impl WalkRoots {
    #[must_use]
    pub fn new(stamp: PageStamp, datum: &Datum) -> WalkRoots {
        let roots = datum.roots();
        let links = roots.iter().flat_map(|root| &root.trees).flat_map(|tree| tree.pages());
        // An intent shares most of its pages with the committed tree.
        let links = BTreeSet::from_iter(links).into_iter().collect();
        WalkRoots { stamp, links, reservation: datum.reservation() }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyReport {
    pub copied: u64,
    /// The pages that no replica has. The walk has skipped their descendants.
    pub absent: BTreeSet<PageName>,
}

/// Fetches and stores the pages of `roots` that the replica lacks. `verified` is the stamp of an
/// earlier chosen record without a reservation, all of whose pages the replica had. The walk skips
/// the subtrees that are not younger.
pub async fn copy_missing(
    io: &impl WalkIo,
    roots: &WalkRoots,
    verified: Option<PageStamp>,
) -> Option<CopyReport> {
    let is_new = |(name, _): &LinkedPage| Some(name.stamp) > verified;
    let mut stack: Vec<_> = roots.links.iter().copied().filter(is_new).collect();
    let mut report = CopyReport::default();
    while !stack.is_empty() {
        let step = stack.split_off(stack.len().saturating_sub(STEP_PAGES));
        let mut missing = BTreeSet::new();
        for ((name, _), links) in step.iter().zip(io.load(step.clone()).await?) {
            match links {
                Some(links) => stack.extend(links.into_iter().filter(is_new)),
                None => drop(missing.insert(*name)),
            }
        }
        while !missing.is_empty() {
            let FetchedPages { pages, absent } = fetch_some(io, &mut missing).await?;
            report.absent.extend(absent);
            for (_, page) in &pages {
                stack.extend(TreeNode::decode_page(page)?.pages().into_iter().filter(is_new));
            }
            report.copied += pages.len() as u64;
            io.write(PageWrite::Add(pages)).await?;
        }
    }
    Some(report)
}

/// Fetches some of the `missing` pages, and removes those from the set that the result covers.
async fn fetch_some(io: &impl WalkIo, missing: &mut BTreeSet<PageName>) -> Option<FetchedPages> {
    let mut fetched = io.fetch(missing.iter().copied().collect()).await?;
    fetched.pages.retain(|(name, _)| missing.remove(name));
    fetched.absent.retain(|name| missing.remove(name));
    Some(fetched)
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GarbageReport {
    pub removed: u64,
    pub removed_bytes: u64,
    /// Whether the key still has a page.
    pub has_pages: bool,
    /// Whether unlinked pages were kept, because they may belong to a draft.
    pub has_draft: bool,
    /// Whether pages were kept because no replica has an inner page that may link to them.
    pub is_partial: bool,
}

/// Removes the local pages that neither `roots` nor any later chosen record links to.
pub async fn collect_garbage(io: &impl WalkIo, roots: &WalkRoots) -> Option<GarbageReport> {
    let (mut report, mut next) = (GarbageReport::default(), Some(PageName::default()));
    while next.is_some() {
        let (mut names, mut sizes) = (Vec::new(), Vec::new());
        while let Some(first) = next.filter(|_| names.len() < CANDIDATES_MAX) {
            let listed = io.list(first).await?;
            // The replica may have voted for the younger pages.
            let old = listed.partition_point(|(name, _)| name.stamp <= roots.stamp);
            report.has_pages |= old < listed.len();
            let last = listed.last().filter(|_| old == listed.len());
            next = last.map(|(name, _)| PageName { number: name.number + 1, ..*name });
            names.extend(listed.iter().take(old).map(|(name, _)| *name));
            sizes.extend(listed.iter().take(old).map(|(_, size)| *size));
        }
        let marks = mark(io, roots, &names, &mut report).await?;
        let mut garbage = Vec::new();
        for ((name, size), is_marked) in names.into_iter().zip(sizes).zip(marks) {
            let is_draft = !is_marked && name.is_draft() && roots.reservation.is_some();
            report.has_draft |= is_draft;
            if is_marked || is_draft {
                report.has_pages = true;
                continue;
            }
            report.removed += 1;
            report.removed_bytes += u64::from(size);
            garbage.push(name);
            if garbage.len() == REMOVALS_MAX {
                io.write(PageWrite::Remove(std::mem::take(&mut garbage))).await?;
            }
        }
        if !garbage.is_empty() {
            io.write(PageWrite::Remove(garbage)).await?;
        }
    }
    Some(report)
}

/// Tells for each of the sorted `names` whether `roots` may link to it.
async fn mark(
    io: &impl WalkIo,
    roots: &WalkRoots,
    names: &[PageName],
    report: &mut GarbageReport,
) -> Option<Vec<bool>> {
    let mut marks = vec![false; names.len()];
    let (mut stack, mut links) = (Vec::new(), roots.links.clone());
    // All descendants of a page have smaller names, so an absent page may link to any of those.
    let mut largest_absent = None;
    loop {
        for (name, height) in links.drain(..) {
            if let Some(mark) = names.binary_search(&name).ok().and_then(|at| marks.get_mut(at)) {
                *mark = true;
            }
            if height > 0 && names.first().is_some_and(|first| *first < name) {
                stack.push((name, height));
            }
        }
        if stack.is_empty() {
            break;
        }
        let step = stack.split_off(stack.len().saturating_sub(STEP_PAGES));
        let mut missing = BTreeSet::new();
        for ((name, _), children) in step.iter().zip(io.load(step.clone()).await?) {
            match children {
                Some(children) => links.extend(children),
                None => drop(missing.insert(*name)),
            }
        }
        // These pages are not stored, so a replica with a nearly full disk can free space, too.
        while !missing.is_empty() {
            let FetchedPages { pages, absent } = fetch_some(io, &mut missing).await?;
            largest_absent = largest_absent.max(absent.into_iter().max());
            for (_, page) in &pages {
                links.extend(TreeNode::decode_page(page)?.pages());
            }
        }
    }
    report.is_partial |= largest_absent.is_some();
    let unknown = names.partition_point(|name| Some(*name) < largest_absent);
    marks.iter_mut().take(unknown).for_each(|mark| *mark = true);
    Some(marks)
}
