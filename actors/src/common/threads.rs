//! Which threads work for a node: a panic on one of them would leave half a node behind.

use std::cell::Cell;

thread_local! {
    static IS_NODES: Cell<bool> = const { Cell::new(false) };
}

/// This thread works for a node from now on.
pub(crate) fn claim_thread() {
    IS_NODES.set(true);
}

/// Whether this thread works for a node.
#[must_use]
pub fn is_nodes_thread() -> bool {
    IS_NODES.get()
}
