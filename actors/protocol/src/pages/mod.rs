//! The pages of large collections.
//!
//! A large collection is a tree whose root is in the key's record. Its other nodes are immutable
//! *pages*, which replicas store beside the record. `docs/protocol/collections.md` has the rules
//! and the correctness argument.
//!
//! | module | subject |
//! |---|---|
//! | `access` | commands that read pages at a coordinator, a router or a chain member |
//! | [`walk`] | a replica's walks of a tree: catch-up and garbage collection |
//! | [`schedule`] | which keys are due for a walk |
//!
//! Invariants:
//! 1. A name identifies one page of a key.
//! 2. Each page of the newest chosen record is at a write quorum, or at all in-sync chain members.

mod access;
pub mod schedule;
pub mod walk;

pub use access::{PageAccess, PageReader, PageShortage, PageStore};
pub use simpledynamo_data::{
    types::tree::Paging,
    value::{
        page::{PageName, PageStamp, TreeNode},
        root::NewPages,
    },
};

/// The result of a request for pages to the other replicas. It covers at least one requested page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FetchedPages {
    pub pages: NewPages,
    /// The pages that no other replica has.
    pub absent: Vec<PageName>,
}

/// Why a transaction could not get a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageError {
    /// A replica that may have the page does not answer.
    Unavailable,
    /// No replica has the page. Either the root is outdated, or the page is lost.
    Absent(PageName),
}
