//! Panic isolation: a panic in a handler becomes an error for the caller.
//!
//! In a program built with `panic = "abort"`, the panic ends the sandbox of its dry run instead. The
//! message is then printed, and so becomes the reason of the refusal.

use std::{
    cell::{Cell, RefCell},
    io::{self, Write},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Once,
};

thread_local! {
    static HANDLING: Cell<bool> = const { Cell::new(false) };
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

static HOOK: Once = Once::new();

/// Whether the current thread is running an entity's handler. A panic hook can use this to ignore
/// panics that the node will catch.
#[must_use]
pub fn is_handling() -> bool {
    HANDLING.get()
}

/// Runs a handler. If it panics, returns the panic message, which starts with "panicked".
#[doc(hidden)]
pub fn catch_panic<T>(handler: impl FnOnce() -> T) -> Result<T, String> {
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if is_handling() && cfg!(panic = "abort") {
                let _ = writeln!(io::stderr(), "{info}");
            } else if is_handling() {
                PANIC.set(Some(info.to_string()));
            } else {
                before(info);
            }
        }));
    });
    let was_handling = HANDLING.replace(true);
    // Unwind safety: the half-updated state is discarded.
    let end = catch_unwind(AssertUnwindSafe(handler));
    HANDLING.set(was_handling);
    end.map_err(|_| PANIC.take().unwrap_or_else(|| "panicked".to_owned()))
}
