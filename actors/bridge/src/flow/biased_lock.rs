//! Biased lock for the record buffer: the recording thread keeps the lock between records.
//!
//! Locking and unlocking cost as much as filling in a record, and readers are rare. So the
//! recording thread releases the lock only when it sees a waiting reader at its next record, and at
//! each router tick ([`super::Recorder::rest`]). If several threads record, none keeps the lock.

use super::ring_buffer::RecordBuffer;
use parking_lot::{ArcMutexGuard, Mutex, MutexGuard, RawMutex};
use std::{
    cell::Cell,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

pub(super) type BufferGuard = ArcMutexGuard<RawMutex, RecordBuffer>;

thread_local! {
    /// The lock that this thread keeps, for one recorder at a time.
    static GUARD: Cell<Option<BufferGuard>> = const { Cell::new(None) };
}

/// Releases the lock that this thread keeps, if any.
pub(super) fn release() {
    drop(GUARD.take());
}

pub(super) struct BiasedLock {
    buffer: Arc<Mutex<RecordBuffer>>,
    /// The number of waiting readers.
    wanted: AtomicU32,
    /// Several threads record, so none keeps the lock.
    shared: AtomicBool,
}

impl BiasedLock {
    pub(super) fn new(buffer: RecordBuffer) -> BiasedLock {
        BiasedLock {
            buffer: Arc::new(Mutex::new(buffer)),
            wanted: AtomicU32::new(0),
            shared: AtomicBool::new(false),
        }
    }

    /// Turns the bias off, because several threads will record.
    pub(super) fn share(&self) {
        self.shared.store(true, Ordering::Relaxed);
        release();
    }

    #[inline(always)]
    pub(super) fn is_shared(&self) -> bool {
        self.shared.load(Ordering::Relaxed)
    }

    /// Takes the lock for a recording thread, which must then call [`BiasedLock::keep`].
    #[inline(always)]
    pub(super) fn take(&self) -> BufferGuard {
        match GUARD.take() {
            Some(guard) if Arc::ptr_eq(BufferGuard::mutex(&guard), &self.buffer) => guard,
            // This thread keeps no lock, or the lock of another node in this process.
            other => self.take_for(other),
        }
    }

    #[cold]
    fn take_for(&self, other: Option<BufferGuard>) -> BufferGuard {
        drop(other);
        self.buffer.lock_arc()
    }

    /// Keeps the lock on this thread, unless a reader is waiting or the bias is off.
    #[inline(always)]
    pub(super) fn keep(&self, guard: BufferGuard) {
        if !self.is_shared() && self.wanted.load(Ordering::Relaxed) == 0 {
            GUARD.with(|slot| slot.set(Some(guard)));
        }
    }

    /// Takes the lock for a reader.
    pub(super) fn lock(&self) -> MutexGuard<'_, RecordBuffer> {
        release();
        self.buffer.try_lock().unwrap_or_else(|| {
            self.wanted.fetch_add(1, Ordering::Relaxed);
            let buffer = self.buffer.lock();
            self.wanted.fetch_sub(1, Ordering::Relaxed);
            buffer
        })
    }

    pub(super) fn try_lock(&self, timeout: Duration) -> Option<MutexGuard<'_, RecordBuffer>> {
        release();
        let until = Instant::now() + timeout;
        self.wanted.fetch_add(1, Ordering::Relaxed);
        let buffer = self.buffer.try_lock_until(until);
        self.wanted.fetch_sub(1, Ordering::Relaxed);
        buffer
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::ring::NodeId;
    use std::{sync::mpsc, thread};

    fn lock() -> BiasedLock {
        BiasedLock::new(RecordBuffer::new(NodeId(5554), 7, 1 << 16, None))
    }

    #[test]
    fn a_reader_on_the_recording_thread_gets_the_lock() {
        let (one, two) = (lock(), lock());
        one.keep(one.take());
        assert_eq!(one.lock().counts().recorded, 0);
        two.keep(two.take());
        assert!(one.try_lock(Duration::ZERO).is_some(), "a thread keeps one lock at a time");
        assert!(two.try_lock(Duration::ZERO).is_some());
    }

    #[test]
    fn a_reader_on_another_thread_gets_the_lock_at_the_next_record() {
        let lock = lock();
        lock.keep(lock.take());
        let (got, has_got) = mpsc::channel();
        thread::scope(|scope| {
            scope.spawn(|| {
                drop(lock.lock());
                got.send(())
            });
            // Record continuously, as under load. The reader must get the lock without the periodic
            // release at a router tick.
            let gets = (0..1_000_000).any(|_| {
                lock.keep(lock.take());
                thread::yield_now();
                has_got.try_recv().is_ok()
            });
            release();
            assert!(gets, "the reader had to wait for a tick");
        });
    }

    #[test]
    fn try_lock_times_out() {
        let lock = lock();
        let guard = lock.take();
        thread::scope(|scope| {
            let other = scope.spawn(|| lock.try_lock(Duration::from_millis(1)).is_none());
            assert!(other.join().is_ok_and(|none| none));
        });
        lock.keep(guard);
        assert!(GUARD.take().is_some(), "no reader is waiting");
    }
}
