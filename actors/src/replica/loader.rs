//! Row loader: reads rows that are not in memory on other threads, so that the node's thread keeps
//! serving the cached keys, and several reads run concurrently.
//!
//! Handing a read to another thread costs more than a read from the page cache. The loader is
//! therefore used only while the store [waits for the disk](Store::waits_for_disk).

use crate::storage::{Cached, CachedStore, Store, StoreError};
use simpledynamo_protocol::record::Key;
use std::{cell::Cell, rc::Rc, sync::Arc, time::Duration};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

/// The reads that may wait for the disk at the same time.
const THREADS: usize = 16;
/// The reads that may wait for a thread. A long key counts once per [`KEY_BYTES_PER_SLOT`].
const WAITING_MAX: usize = 16_384;
const KEY_BYTES_PER_SLOT: usize = 256;
/// The disk counts as stalled if all threads have been blocked for this long. Its node still answers
/// for cached keys and is not suspected, so further reads must be refused.
const STALL: Duration = Duration::from_millis(50);

pub(super) struct RowLoader {
    store: Arc<CachedStore<Arc<dyn Store>>>,
    threads: Rc<Semaphore>,
    waiting: Arc<Semaphore>,
    /// When the last read got a thread.
    last_start: Rc<Cell<Instant>>,
}

impl RowLoader {
    pub(super) fn new(store: Arc<CachedStore<Arc<dyn Store>>>) -> RowLoader {
        let (threads, waiting) = (Semaphore::new(THREADS), Semaphore::new(WAITING_MAX));
        let last_start = Rc::new(Cell::new(Instant::now()));
        RowLoader { store, threads: Rc::new(threads), waiting: Arc::new(waiting), last_start }
    }

    /// Whether the key is not cached, and reads are being offloaded.
    #[inline]
    pub(super) fn is_needed(&self, key: &Key) -> bool {
        self.store.inner().waits_for_disk() && self.store.peek(key).is_none()
    }

    /// Reads a key's record into the cache, and passes it to `then` on the current thread. Returns
    /// false if too many reads are waiting, or the disk has stalled.
    pub(super) fn load(
        &self,
        key: Key,
        then: impl FnOnce(Result<Cached, StoreError>) + 'static,
    ) -> bool {
        let Some(slots) = self.reserve(&key) else { return false };
        let (store, threads) = (self.store.clone(), self.threads.clone());
        let last_start = self.last_start.clone();
        tokio::task::spawn_local(async move {
            let (_slots, _thread) = (slots, threads.acquire().await);
            last_start.set(Instant::now());
            if let Some(record) = read(store, key).await {
                then(record);
            }
        });
        true
    }

    fn reserve(&self, key: &Key) -> Option<OwnedSemaphorePermit> {
        if self.threads.available_permits() == 0 && self.last_start.get().elapsed() > STALL {
            return None;
        }
        let slots = u32::try_from(1 + key.len() / KEY_BYTES_PER_SLOT).ok()?;
        self.waiting.clone().try_acquire_many_owned(slots).ok()
    }
}

/// Returns `None` if the runtime is shutting down.
async fn read(
    store: Arc<CachedStore<Arc<dyn Store>>>,
    key: Key,
) -> Option<Result<Cached, StoreError>> {
    #[cfg(feature = "harness")]
    if let Some(latency) = store.inner().simulated_latency() {
        tokio::time::sleep(latency).await;
        return Some(store.read(&key));
    }
    tokio::task::spawn_blocking(move || store.read(&key)).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{RecordCache, VolatileStore};
    use futures::{StreamExt, channel::mpsc};

    fn loader() -> RowLoader {
        let store: Arc<dyn Store> = Arc::new(VolatileStore::default());
        RowLoader::new(Arc::new(CachedStore::new(store, RecordCache::new(1 << 20))))
    }

    #[actix_rt::test]
    async fn a_blocked_read_delays_neither_the_thread_nor_other_reads() {
        let (loader, (loaded, mut results)) = (loader(), mpsc::unbounded());
        let (cache, slow) = (loader.store.clone(), Key::from("slow"));
        let ((began, has_begun), (end, may_end)) =
            (std::sync::mpsc::channel(), std::sync::mpsc::channel());
        // Readers of a key wait for a fetch that is in progress.
        let fetching = std::thread::spawn(move || {
            cache.cache().get_or_fetch(&Key::from("slow"), || {
                began.send(()).unwrap();
                may_end.recv().map(|()| None)
            })
        });
        has_begun.recv().unwrap();
        for key in [slow.clone(), Key::from("fast")] {
            let loaded = loaded.clone();
            assert!(loader.load(key.clone(), move |_| loaded.unbounded_send(key).unwrap()));
        }
        assert_eq!(results.next().await, Some(Key::from("fast")));
        end.send(()).unwrap();
        assert_eq!(results.next().await, Some(slow));
        fetching.join().unwrap().unwrap();
    }

    #[actix_rt::test]
    async fn a_stalled_disk_gets_no_further_reads() {
        let loader = loader();
        let blocked = loader.threads.try_acquire_many(u32::try_from(THREADS).unwrap()).unwrap();
        loader.last_start.set(Instant::now() + 1_000 * STALL);
        assert!(loader.load(Key::from("k"), drop), "busy threads alone are no stall");
        loader.last_start.set(Instant::now() - 2 * STALL);
        assert!(!loader.load(Key::from("k"), drop));
        drop(blocked);
        assert!(loader.load(Key::from("k"), drop));
    }

    #[actix_rt::test]
    async fn waiting_reads_are_limited_by_the_size_of_their_keys() {
        let (loader, key) = (loader(), Key::from(vec![0; 63 * KEY_BYTES_PER_SLOT]));
        let admitted = (0..WAITING_MAX).take_while(|_| loader.load(key.clone(), drop)).count();
        assert_eq!(admitted, WAITING_MAX / 64);
    }
}
