//! Tracks the largest allocation of a run, to check that a length claimed by a peer does not reserve memory.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

struct Measured;

#[global_allocator]
static MEMORY: Measured = Measured;
static LARGEST: AtomicUsize = AtomicUsize::new(0);

// SAFETY: every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for Measured {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LARGEST.fetch_max(layout.size(), Relaxed);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        LARGEST.fetch_max(size, Relaxed);
        unsafe { System.realloc(at, layout, size) }
    }
}

/// Runs `what`, and asserts that no single allocation exceeds `most` bytes.
pub fn within<T>(most: usize, what: impl FnOnce() -> T) -> T {
    LARGEST.store(0, Relaxed);
    let value = what();
    let largest = LARGEST.load(Relaxed);
    assert!(largest <= most, "allocated {largest} bytes in one block (max {most})");
    value
}
