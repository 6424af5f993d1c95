//! Observes the allocator: which buffers are still allocated, and what freed ones contain. Holding
//! a second reference instead would change how the pipeline may reuse a buffer.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::{Cell, RefCell};

use bytes::Bytes;
use mimalloc::MiMalloc;

thread_local! {
    /// Address and length.
    static WATCHED: RefCell<Vec<(usize, usize)>> = const { RefCell::new(Vec::new()) };
    /// A text, and how many blocks were freed with it inside.
    static SOUGHT: Cell<Option<(&'static str, usize)>> = const { Cell::new(None) };
}

/// The allocator of the unit tests. It is mimalloc, and also tracks some buffers of this thread.
pub struct Heap;

/// Watches a buffer that was just made, until it is freed.
pub fn watch(buffer: &Bytes) {
    if !buffer.is_empty() {
        let entry = (buffer.as_ptr() as usize, buffer.len());
        WATCHED.with_borrow_mut(|watched| watched.push(entry));
    }
}

/// Forgets what an earlier world watched.
pub fn watch_nothing() {
    WATCHED.with_borrow_mut(Vec::clear);
}

/// Bytes of watched buffers that are still in memory.
pub fn watched_bytes() -> u64 {
    WATCHED.with_borrow(|watched| watched.iter().map(|(_, len)| *len as u64).sum())
}

/// These bytes lie in a watched buffer.
pub fn is_watched(bytes: &Bytes) -> bool {
    let at = bytes.as_ptr() as usize;
    WATCHED
        .with_borrow(|watched| watched.iter().any(|(from, len)| (*from..from + len).contains(&at)))
}

/// How many blocks `work` frees or moves that hold `text` at that moment.
pub fn freed_with(text: &'static str, work: impl FnOnce()) -> usize {
    SOUGHT.set(Some((text, 0)));
    work();
    SOUGHT.take().map_or(0, |(_, found)| found)
}

fn freed(at: *mut u8, length: usize) {
    if let Some((text, found)) = SOUGHT.get() {
        // SAFETY: both are allocated at these lengths. C may look at bytes that nobody wrote.
        let first = unsafe { libc::memmem(at.cast(), length, text.as_ptr().cast(), text.len()) };
        SOUGHT.set(Some((text, found + usize::from(!first.is_null()))));
    }
    let _ = WATCHED.try_with(|watched| {
        // Busy while the list itself is moved.
        let Ok(mut watched) = watched.try_borrow_mut() else { return };
        if let Some(index) = watched.iter().position(|(from, _)| *from == at as usize) {
            watched.swap_remove(index);
        }
    });
}

// SAFETY: everything is handed on to mimalloc as it came.
unsafe impl GlobalAlloc for Heap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        freed(at, layout.size());
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        freed(at, layout.size());
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.realloc(at, layout, size) }
    }
}
