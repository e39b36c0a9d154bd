//! Node thread marker: lets the panic hook recognize threads whose panic would leave a node half
//! alive.

use std::cell::Cell;

thread_local! {
    static IS_NODE_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Marks the current thread as belonging to a node.
pub(crate) fn claim_thread() {
    IS_NODE_THREAD.set(true);
}

#[must_use]
pub fn is_node_thread() -> bool {
    IS_NODE_THREAD.get()
}
