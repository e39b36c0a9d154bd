//! A handler that panics harms nobody: the panic ends there, and the asker is told.
//!
//! Caveat: a program that is built to abort on panics ends with the first one. The profile of the program decides, not
//! this library.

use std::{
    cell::{Cell, RefCell},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Once,
};

thread_local! {
    static HANDLING: Cell<bool> = const { Cell::new(false) };
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

static HOOK: Once = Once::new();

/// Whether this thread runs a handler just now: a panic is no matter of the node then.
#[must_use]
pub fn is_handling() -> bool {
    HANDLING.get()
}

/// Runs a handler, and gives what a panic in it said.
pub(super) fn guarded<T>(handler: impl FnOnce() -> T) -> Result<T, String> {
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if is_handling() {
                PANIC.set(Some(info.to_string()));
            } else {
                before(info);
            }
        }));
    });
    HANDLING.set(true);
    // The state that the handler may have left half done is dropped.
    let end = catch_unwind(AssertUnwindSafe(handler));
    HANDLING.set(false);
    end.map_err(|_| PANIC.take().unwrap_or_else(|| "it panicked".to_owned()))
}
