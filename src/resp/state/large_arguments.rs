//! Admission control for large arguments: a connection reserves the memory before it reads one.
//!
//! The reservation lasts as long as the argument. A command with several large arguments could wait
//! for others that wait for it, so one command or transaction at a time may overdraw the limit.

use simpledynamo_actors::settings::{KEY_BYTES_MAX, Limits};
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) struct ArgumentMemory {
    /// A longer argument is large.
    pub(crate) threshold: usize,
    /// The limit on the large arguments of all connections, and on those of one command.
    pub(crate) bytes_max: usize,
    bytes: Arc<Semaphore>,
    overdraft: Arc<Semaphore>,
    /// Each waiting connection has a clone.
    waiters: Rc<()>,
}

#[derive(Debug)]
pub(crate) struct MemoryReservation {
    pub(crate) is_overdraft: bool,
    _permit: OwnedSemaphorePermit,
}

impl ArgumentMemory {
    pub(crate) fn new(limits: &Limits) -> ArgumentMemory {
        let bytes_max = 2 * limits.value_bytes;
        ArgumentMemory {
            threshold: limits.inline_bytes().max(KEY_BYTES_MAX),
            bytes_max,
            bytes: Arc::new(Semaphore::new(bytes_max)),
            overdraft: Arc::new(Semaphore::new(1)),
            waiters: Rc::default(),
        }
    }

    pub(crate) fn has_waiters(&self) -> bool {
        Rc::strong_count(&self.waiters) > 1
    }

    /// Waits for memory, in order of arrival.
    pub(crate) async fn reserve(&self, bytes: usize) -> Option<Arc<MemoryReservation>> {
        let _waiter = Rc::clone(&self.waiters);
        let bytes = u32::try_from(bytes).ok()?;
        let (permit, is_overdraft) = tokio::select! {
            biased;
            permit = Arc::clone(&self.bytes).acquire_many_owned(bytes) => (permit, false),
            permit = Arc::clone(&self.overdraft).acquire_owned() => (permit, true),
        };
        Some(Arc::new(MemoryReservation { is_overdraft, _permit: permit.ok()? }))
    }
}
