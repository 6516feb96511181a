//! Counts the live bytes of the heap. Resident memory would also show what the allocator keeps for later.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicIsize};

/// Counting is off by default, because a shared counter would slow down the benchmarks of speed.
static IS_ON: AtomicBool = AtomicBool::new(false);
static LIVE: AtomicIsize = AtomicIsize::new(0);

#[global_allocator]
static ALLOCATOR: Counting = Counting;

struct Counting;

pub(super) fn start_counting() {
    IS_ON.store(true, Relaxed);
}

/// The growth of the heap since [`start_counting`].
pub(super) fn live_bytes() -> isize {
    LIVE.load(Relaxed)
}

fn count(freed: usize, allocated: usize) {
    if IS_ON.load(Relaxed) {
        LIVE.fetch_add(allocated.cast_signed() - freed.cast_signed(), Relaxed);
    }
}

// SAFETY: each method passes its arguments unchanged to the system's allocator, which has the same contract.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(0, layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(0, layout.size());
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(layout.size(), size);
        unsafe { System.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(layout.size(), 0);
        unsafe { System.dealloc(block, layout) }
    }
}
