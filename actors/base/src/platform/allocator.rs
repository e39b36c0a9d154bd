//! Allocation under a small memory limit: each large block is a mapping of its own.
//!
//! mimalloc and glibc keep freed large blocks for reuse, separately for each thread. With values of
//! 500 kB, that doubles or triples a node's memory. A mapping costs page faults instead.

#![expect(unsafe_code, reason = "an allocator has no safe interface")]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    ptr,
    sync::atomic::{AtomicU8, Ordering::Relaxed},
};

/// Above 84 KiB, mimalloc takes 4 MiB for each size and thread.
const LARGE_BYTES: usize = 80 * 1024;

const UNDECIDED: u8 = 0;
const INNER: u8 = 1;
const SYSTEM: u8 = 2;

/// Makes the system's allocator map each large block. Only glibc needs to be told.
pub fn map_large_blocks() {
    // SAFETY: glibc locks its main arena for the change, and accepts any number.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, LARGE_BYTES as libc::c_int);
    }
}

/// An allocator that can leave its large blocks to the system's.
pub struct SplitAllocator<A> {
    inner: A,
    /// Never changes after the first large block, so each block returns to its own allocator.
    large_blocks: AtomicU8,
}

impl<A> SplitAllocator<A> {
    pub const fn new(inner: A) -> SplitAllocator<A> {
        SplitAllocator { inner, large_blocks: AtomicU8::new(UNDECIDED) }
    }

    /// Has no effect after the first large allocation.
    pub fn leave_large_blocks_to_system(&self) {
        self.decide(SYSTEM);
    }

    /// Returns the first decision.
    #[cold]
    fn decide(&self, wish: u8) -> u8 {
        self.large_blocks.compare_exchange(UNDECIDED, wish, Relaxed, Relaxed).err().unwrap_or(wish)
    }

    #[inline]
    fn is_system(&self, bytes: usize) -> bool {
        bytes >= LARGE_BYTES && self.decide(INNER) == SYSTEM
    }
}

// SAFETY: `is_system` gives the same answer for a size at all times, so each call reaches the
// allocator that owns the block, with the caller's arguments.
unsafe impl<A: GlobalAlloc> GlobalAlloc for SplitAllocator<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match self.is_system(layout.size()) {
            true => unsafe { System.alloc(layout) },
            false => unsafe { self.inner.alloc(layout) },
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        match self.is_system(layout.size()) {
            true => unsafe { System.alloc_zeroed(layout) },
            false => unsafe { self.inner.alloc_zeroed(layout) },
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        match self.is_system(layout.size()) {
            true => unsafe { System.dealloc(block, layout) },
            false => unsafe { self.inner.dealloc(block, layout) },
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        match (self.is_system(layout.size()), self.is_system(bytes)) {
            (false, false) => unsafe { self.inner.realloc(block, layout, bytes) },
            (true, true) => unsafe { System.realloc(block, layout, bytes) },
            // SAFETY: the caller guarantees that `bytes` is a valid size for this alignment.
            (false, true) | (true, false) => unsafe {
                let moved = self.alloc(Layout::from_size_align_unchecked(bytes, layout.align()));
                if !moved.is_null() {
                    ptr::copy_nonoverlapping(block, moved, bytes.min(layout.size()));
                    self.dealloc(block, layout);
                }
                moved
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;

    /// Counts its live bytes.
    #[derive(Default)]
    struct Counting(AtomicUsize);

    unsafe impl GlobalAlloc for Counting {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            self.0.fetch_add(layout.size(), Relaxed);
            unsafe { System.alloc(layout) }
        }

        unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
            assert!(self.0.fetch_sub(layout.size(), Relaxed) >= layout.size(), "a foreign block");
            unsafe { System.dealloc(block, layout) }
        }
    }

    #[test]
    fn a_block_returns_to_its_own_allocator_whenever_the_decision_comes() {
        let layout = |bytes| Layout::from_size_align(bytes, 8).unwrap();
        for decides_at in [100, LARGE_BYTES] {
            let allocator = SplitAllocator::new(Counting::default());
            let mut bytes = 100;
            let mut block = unsafe { allocator.alloc_zeroed(layout(bytes)) };
            unsafe { block.add(99).write(7) };
            for next in [LARGE_BYTES, 2 * LARGE_BYTES, LARGE_BYTES - 1, 100] {
                if bytes == decides_at {
                    allocator.leave_large_blocks_to_system();
                }
                block = unsafe { allocator.realloc(block, layout(bytes), next) };
                bytes = next;
                let is_system = bytes >= LARGE_BYTES && decides_at < LARGE_BYTES;
                assert_eq!(allocator.inner.0.load(Relaxed), if is_system { 0 } else { bytes });
                assert_eq!(unsafe { block.add(99).read() }, 7);
            }
            unsafe { allocator.dealloc(block, layout(bytes)) };
            assert_eq!(allocator.inner.0.load(Relaxed), 0);
        }
    }
}
