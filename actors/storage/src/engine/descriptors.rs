//! File descriptors for lsm-tree, which opens table files on demand: its calls use the node's
//! reserve if no other descriptor is free.

use simpledynamo_base::common::open_files::{OpenResult, is_exhausted, with_reserve_or_wait};

struct TreeResult<T>(lsm_tree::Result<T>);

impl<T> OpenResult for TreeResult<T> {
    fn lacks_descriptor(&self) -> bool {
        self.0.as_ref().is_err_and(lacks_descriptor)
    }
}

pub(super) fn lacks_descriptor(error: &lsm_tree::Error) -> bool {
    matches!(error, lsm_tree::Error::Io(error) if is_exhausted(error))
}

/// Runs a call that may open files. It must be safe to repeat.
pub(super) fn opening<T>(mut call: impl FnMut() -> lsm_tree::Result<T>) -> lsm_tree::Result<T> {
    with_reserve_or_wait(|| TreeResult(call())).0
}
