//! Handler slots: a process runs as many background handlers at a time as it has cores.
//!
//! A thread keeps its slot for the consecutive handlers of a batch. A handler that is abandoned
//! holds none, because the slot belongs to the thread that supervises it.

use futures::executor::block_on;
use std::{
    cell::{Cell, RefCell},
    num::NonZero,
    sync::LazyLock,
    thread,
    time::{Duration, Instant},
};
use tokio::sync::{Semaphore, SemaphorePermit};

/// At least two, so that the dry run of one poison message does not stop all other messages.
pub(crate) static COUNT: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, NonZero::get).max(2));

static SLOTS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(*COUNT));
/// The share of the slots that the dry runs of distrusted message types may take.
static DISTRUSTED: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(*COUNT / 2));

thread_local! {
    static HELD: RefCell<Option<SemaphorePermit<'static>>> = const { RefCell::new(None) };
    static WAITED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

fn acquire(semaphore: &'static Semaphore) -> Option<SemaphorePermit<'static>> {
    semaphore.try_acquire().ok().or_else(|| {
        let began = Instant::now();
        let permit = block_on(semaphore.acquire()).ok();
        WAITED.set(WAITED.get() + began.elapsed());
        permit
    })
}

/// Runs an execution that may take a slot. Also returns how long it has waited for slots.
pub(crate) fn scope<T>(execute: impl FnOnce() -> T) -> (T, Duration) {
    let output = execute();
    release();
    (output, WAITED.take())
}

/// Gives up this thread's slot, before it waits for anything but a handler.
pub(crate) fn release() {
    HELD.take();
}

/// Waits for a slot, unless this thread has one.
pub(crate) fn hold() {
    HELD.set(HELD.take().or_else(|| acquire(&SLOTS)));
}

/// Waits for a slot within the share of distrusted types. Drop the result after the dry run.
pub(crate) fn hold_distrusted() -> Option<SemaphorePermit<'static>> {
    let share = DISTRUSTED.try_acquire().ok().or_else(|| {
        // The holders of the share may be waiting for this slot.
        release();
        acquire(&DISTRUSTED)
    });
    hold();
    share
}
