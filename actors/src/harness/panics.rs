//! Panic detection. Tokio and actix swallow the panic of an actor, so a panic hook records it and
//! the run fails.

use crate::entity::is_handling;
use std::{
    cell::{Cell, RefCell},
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Once,
};

thread_local! {
    static WATCHED: Cell<bool> = const { Cell::new(false) };
    static QUIET: Cell<bool> = const { Cell::new(false) };
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

static HOOK: Once = Once::new();

/// Runs `f`, and collects the panics that occur on this thread while it runs.
pub(super) fn watch<T>(f: impl FnOnce() -> T) -> T {
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            // The panic of an entity's handler is not fatal: its caller gets an error.
            if WATCHED.get() && !is_handling() {
                PANICS.with_borrow_mut(|panics| panics.push(info.to_string()));
            }
            if !QUIET.get() || is_handling() {
                before(info);
            }
        }));
    });
    let before = WATCHED.replace(true);
    let result = f();
    WATCHED.set(before);
    result
}

/// Runs `f` without printing the panics of this thread, which repeat while a run is shrunk.
#[doc(hidden)]
pub fn quietly<T>(f: impl FnOnce() -> T) -> T {
    let before = QUIET.replace(true);
    let result = catch_unwind(AssertUnwindSafe(f));
    QUIET.set(before);
    result.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Returns the first panic since the last call.
pub(super) fn take() -> Option<String> {
    let panics = PANICS.take();
    panics.into_iter().next()
}
