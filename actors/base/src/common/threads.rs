//! Node thread marker: lets the panic hook recognize threads that a node cannot run without.

use std::cell::Cell;

thread_local! {
    static IS_NODE_THREAD: Cell<bool> = const { Cell::new(false) };
}

pub fn claim_thread() {
    IS_NODE_THREAD.set(true);
}

#[must_use]
pub fn is_node_thread() -> bool {
    IS_NODE_THREAD.get()
}
