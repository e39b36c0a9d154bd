//! Isolation of a program's code: its threads, and its panics.

use super::JoinError;
use simpledynamo_actors::entity::supervision::STACK_BYTES;
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    thread::{self, JoinHandle},
};

/// Starts a thread that has the stack for decoding any stored value, and logs like this one.
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    main: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, JoinError> {
    let thread = thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES);
    let no_thread = |error| JoinError(format!("cannot start the thread \"{name}\": {error}"));
    thread.spawn(log::inherit(main)).map_err(no_thread)
}

/// Returns the message of a panic, after which the caller must discard the state of `code`. Unlike
/// a handler's panic, it reaches the panic hook, and so is printed and fails a simulation.
pub(crate) fn catch<T>(code: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(code)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        text.or(panic.downcast_ref().copied()).unwrap_or("no message").to_owned()
    })
}
