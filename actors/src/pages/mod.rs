//! The pages of large collections at a node.
//!
//! | file | contents |
//! |---|---|
//! | `cache.rs` | the page cache in front of the store |
//! | `service.rs` | the actor that fetches pages from other nodes, and answers their requests |
//! | `walker.rs` | the background task for catch-up and garbage collection |
//! | `walk_io.rs` | one walk's access to the store and to the other replicas |

mod cache;
mod copy_window;
mod service;
mod uncommitted;
mod walk_io;
mod walker;

pub use cache::PageCache;
pub use service::{PageService, PageServiceDeps};
pub(crate) use walk_io::WalkDeps;
pub(crate) use walker::Walker;
