//! A semaphore of processor cores, for the clusters whose timeouts a test judges. Other tests mostly
//! wait, so more tests than cores run at a time.

use std::{
    num::NonZero,
    sync::{Condvar, Mutex},
    thread,
};

static TAKEN: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

/// A number of cores, which are released on drop.
pub(crate) struct Cores(usize);

impl Cores {
    /// Waits for `count` cores, or for all if the host has fewer.
    pub(crate) fn take(count: usize) -> Cores {
        let all = thread::available_parallelism().map_or(1, NonZero::get);
        let count = count.min(all);
        *RELEASED.wait_while(TAKEN.lock().unwrap(), |taken| *taken + count > all).unwrap() += count;
        Cores(count)
    }
}

impl Drop for Cores {
    fn drop(&mut self) {
        *TAKEN.lock().unwrap() -= self.0;
        RELEASED.notify_all();
    }
}
