//! The program's allocator. It reuses freed buffers, and keeps them only within a limit.
//!
//! A shard allocates and frees large buffers hundreds of times a second, and fresh pages for each
//! would cost a third of its CPU time. A general allocator keeps free memory for a time, however
//! much it is. So large byte buffers come from one [`Region`], where any size reuses the pages of
//! any other, and everything else comes from mimalloc, "the heap". Free pages of the region stay
//! resident as long as
//!
//! ```text
//! buffers in use + heap in use + free resident pages ≤ max_buffered_bytes + HEADROOM
//!                                                      − SHARD_OVERHEAD for each shard
//! ```
//!
//! The region has a lock, which is taken once for each large buffer and each MiB that the heap
//! grows by. It is held for a system call only while memory is returned to the kernel.

mod arena;
mod region;

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::{Duration, Instant};

use mimalloc::MiMalloc;

use self::region::Region;

/// The smallest buffer that comes from the region.
const LARGE: usize = 128 << 10;
/// The part of the process's 64 MiB that may be allocated or kept. The rest is for the code and
/// the other threads.
const HEADROOM: u64 = 28 << 20;
/// The heap's overhead for each shard. It comes out of the shard's reserve, which is rarely in use.
const SHARD_OVERHEAD: u64 = 4 << 20;
/// The smallest allocation that counts as heap in use. Smaller ones hold little and are frequent.
const COUNTED: usize = 256;
/// A thread reports its use of the heap when that has changed by this many bytes.
const REPORT_BYTES: usize = 1 << 20;
/// Free pages that no buffer has needed for this long go back to the kernel.
const IDLE: Duration = Duration::from_secs(10);

static REGION: OnceLock<Region> = OnceLock::new();
/// The bytes in use on the heap, as reported.
static HEAP: AtomicIsize = AtomicIsize::new(0);

thread_local! {
    /// This thread's change of [`HEAP`] that is not reported yet.
    static UNREPORTED: Cell<isize> = const { Cell::new(0) };
}

/// The global allocator of the `tidegate` program. Outside `tidegate run` it is plain mimalloc.
#[derive(Debug)]
pub struct Allocator;

/// Takes large buffers from a region from now on. After an error they stay on the heap.
pub(crate) fn limit_to(max_buffered_bytes: u64, shards: u16) -> io::Result<()> {
    let overhead = SHARD_OVERHEAD * u64::from(shards);
    let limit = max_buffered_bytes.saturating_add(HEADROOM).saturating_sub(overhead);
    let region = Region::reserve(limit.try_into().unwrap_or(usize::MAX))?;
    REGION.get_or_init(|| region);
    Ok(())
}

/// Returns the pages that an idle daemon does not need.
pub(crate) struct IdleTrimmer {
    trimmed_at: Instant,
}

impl IdleTrimmer {
    pub fn start() -> IdleTrimmer {
        IdleTrimmer { trimmed_at: Instant::now() }
    }

    /// Call it more often than every [`IDLE`].
    pub fn poll(&mut self) {
        if let Some(region) = REGION.get().filter(|_| self.trimmed_at.elapsed() >= IDLE) {
            self.trimmed_at = Instant::now();
            region.trim_idle();
        }
    }
}

/// The region, if it serves this layout. Its own lists are not byte buffers, so it never calls
/// itself.
#[inline]
fn region_for(layout: Layout) -> Option<&'static Region> {
    if layout.size() >= LARGE && layout.align() == 1 { REGION.get() } else { None }
}

fn heap_bytes() -> usize {
    HEAP.load(Ordering::Relaxed).try_into().unwrap_or(0)
}

/// Counts a heap allocation that has changed from `old` to `new` bytes.
#[inline]
fn count(old: usize, new: usize) {
    let counted = |size: usize| if size >= COUNTED { size.cast_signed() } else { 0 };
    let change = counted(new) - counted(old);
    if change != 0 {
        UNREPORTED.set(UNREPORTED.get().wrapping_add(change));
        if UNREPORTED.get().unsigned_abs() >= REPORT_BYTES {
            report();
        }
    }
}

#[cold]
fn report() {
    let change = UNREPORTED.take();
    HEAP.fetch_add(change, Ordering::Relaxed);
    if let Some(region) = REGION.get().filter(|_| change > 0) {
        region.try_trim();
    }
}

/// Counts a result of mimalloc.
#[inline]
fn counting(block: *mut u8, old: usize, new: usize) -> *mut u8 {
    if !block.is_null() {
        count(old, new);
    }
    block
}

// SAFETY: a block belongs to mimalloc or to the region, which its address tells, and returns to its
// owner with its size. The region lends no byte twice, and its blocks need no alignment.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if let Some(block) = region_for(layout).and_then(|region| region.take(layout.size())) {
            return block;
        }
        // SAFETY: the caller's contract is that of mimalloc.
        counting(unsafe { MiMalloc.alloc(layout) }, 0, layout.size())
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if let Some(region) = region_for(layout).filter(|region| region.contains(block)) {
            // SAFETY: the caller gives up this block of the region.
            return unsafe { region.give(block, layout.size()) };
        }
        // SAFETY: the block is not in the region, so it came from mimalloc.
        unsafe { MiMalloc.dealloc(block, layout) };
        count(layout.size(), 0);
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller's contract covers the new layout and the block, whose owner is told by
        // its address. A new block does not overlap it, and has the bytes that are copied.
        unsafe {
            let old = layout.size();
            let new = Layout::from_size_align_unchecked(size, layout.align());
            let owner = region_for(layout).filter(|region| region.contains(block));
            match (owner, region_for(new)) {
                (None, None) => return counting(MiMalloc.realloc(block, layout, size), old, size),
                (Some(region), Some(_)) if region.resize(block, old, size) => return block,
                _ => {}
            }
            let moved = self.alloc(new);
            match owner {
                _ if moved.is_null() => {}
                Some(region) => region.move_out(block, old, moved, old.min(size)),
                None => {
                    moved.copy_from_nonoverlapping(block, old.min(size));
                    self.dealloc(block, layout);
                }
            }
            moved
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: `take` returns at least `layout.size()` writable bytes. The fallback to mimalloc
        // has the same preconditions as this method.
        unsafe {
            let Some(block) = region_for(layout).and_then(|it| it.take(layout.size())) else {
                return counting(MiMalloc.alloc_zeroed(layout), 0, layout.size());
            };
            block.write_bytes(0, layout.size());
            block
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limit is so low that pages are returned all the time, also beside blocks in use.
    #[test]
    fn blocks_keep_their_bytes_through_every_resize_and_trim() {
        limit_to(0, 7).unwrap();
        let churn = |seed| {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut blocks = Vec::new();
            let layout = |size| Layout::array::<u8>(size).unwrap();
            for mark in 1..=150_u8 {
                let most = [1 << 10, 2 * LARGE, 6 << 20][random.usize(..3)];
                let size = random.usize(1..most);
                // SAFETY: each block is used within its size, and is freed once with that size.
                unsafe {
                    let (block, kept, was) = if blocks.len() < 8 {
                        (Allocator.alloc_zeroed(layout(size)), size, 0)
                    } else {
                        let (block, old, was) = blocks.swap_remove(random.usize(..8));
                        (Allocator.realloc(block, layout(old), size), size.min(old), was)
                    };
                    let is_kept = std::slice::from_raw_parts(block, kept) == vec![was; kept];
                    assert!(is_kept, "{kept} bytes of {was}, seed {seed}");
                    assert_eq!(REGION.get().unwrap().contains(block), size >= LARGE);
                    block.write_bytes(mark, size);
                    blocks.push((block, size, mark));
                    if mark % 5 == 0 {
                        let (block, size, _) = blocks.swap_remove(random.usize(..blocks.len()));
                        Allocator.dealloc(block, layout(size));
                        REGION.get().unwrap().trim_idle();
                    }
                }
            }
        };
        std::thread::scope(|scope| {
            for seed in 0..3 {
                scope.spawn(move || churn(seed));
            }
        });
    }
}
