//! The one memory mapping that holds all large buffers. Its [`Arena`] decides where each goes, and
//! this module makes the system calls.

use std::io;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous};

use super::arena::{Arena, HUGE_PAGE, Pages};
use super::heap_bytes;

/// Address space beyond twice the limit, for a message of the largest size in several forms.
const EXTRA_SPACE: usize = 512 << 20;

/// The mapping, which lasts as long as the process.
pub(super) struct Region {
    addresses: Range<usize>,
    page: usize,
    /// Free pages stay resident while they, the buffers and the heap have at most this many bytes.
    limit: usize,
    arena: Mutex<Arena>,
}

impl Region {
    /// Reserves address space, which takes no memory until it is written.
    pub fn reserve(limit: usize) -> io::Result<Region> {
        let size = limit.saturating_mul(2).saturating_add(EXTRA_SPACE) / HUGE_PAGE * HUGE_PAGE;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
        // SAFETY: a new anonymous mapping touches no memory of ours, and the advice changes no
        // byte. A kernel without huge pages refuses it, which does no harm.
        let start = unsafe {
            let start = mmap_anonymous(std::ptr::null_mut(), size, access, flags)?;
            _ = madvise(start, size, Advice::LinuxHugepage);
            start.expose_provenance()
        };
        let page = rustix::param::page_size();
        let addresses = start..start + size;
        Ok(Region { arena: Mutex::new(Arena::new(addresses.clone())), addresses, page, limit })
    }

    #[inline]
    pub fn contains(&self, block: *mut u8) -> bool {
        self.addresses.contains(&block.addr())
    }

    /// A block of `size` bytes; `None` if the address space has no room.
    pub fn take(&self, size: usize) -> Option<*mut u8> {
        let mut arena = self.lock();
        let (start, pages) = arena.take(size.next_multiple_of(self.page))?;
        self.make_room(arena, pages);
        Some(std::ptr::with_exposed_provenance_mut(start))
    }

    /// Frees a block.
    ///
    /// # Safety
    /// The `size` bytes at `block` are a block of this region, or whole pages of one, and are not
    /// used again.
    pub unsafe fn give(&self, block: *mut u8, size: usize) {
        let mut arena = self.lock();
        arena.give(block.addr()..self.end_of(block, size));
        self.trim(&mut arena);
    }

    /// Changes a block's size without moving it; false if another block is in the way.
    ///
    /// # Safety
    /// `block` is a block of this region with `old` bytes, of which only `new` are used afterwards.
    pub unsafe fn resize(&self, block: *mut u8, old: usize, new: usize) -> bool {
        let (old, new) = (self.end_of(block, old), self.end_of(block, new));
        let mut arena = self.lock();
        if new <= old {
            arena.give(new..old);
            self.trim(&mut arena);
            return true;
        }
        let Some(pages) = arena.claim(old..new) else { return false };
        self.make_room(arena, pages);
        true
    }

    /// Copies the first `kept` bytes of a block and frees it, piece by piece, so that a buffer that
    /// grows is not resident twice.
    ///
    /// # Safety
    /// As for [`Region::give`], and `to` has `kept` writable bytes outside the block.
    pub unsafe fn move_out(&self, block: *mut u8, size: usize, to: *mut u8, kept: usize) {
        for at in (0..size).step_by(HUGE_PAGE) {
            // SAFETY: the piece lies in the block and begins at a page, and `to` has `kept` bytes.
            unsafe {
                if at < kept {
                    to.add(at).copy_from_nonoverlapping(block.add(at), HUGE_PAGE.min(kept - at));
                }
                self.give(block.add(at), HUGE_PAGE.min(size - at));
            }
        }
    }

    /// Makes room for a heap that has grown. It does not wait, because the arena's own lists grow
    /// on the heap while the lock is held.
    pub fn try_trim(&self) {
        if let Ok(mut arena) = self.arena.try_lock() {
            self.trim(&mut arena);
        }
    }

    /// Returns the free pages that no block has needed since the last call.
    pub fn trim_idle(&self) {
        self.lock().trim_idle(discard);
    }

    /// Fresh pages take the place of free ones, here and in the heap.
    fn make_room(&self, mut arena: MutexGuard<'_, Arena>, pages: Pages) {
        if pages == Pages::Fresh {
            self.trim(&mut arena);
            drop(arena);
            mimalloc::collect(true);
        }
    }

    fn trim(&self, arena: &mut Arena) {
        arena.trim(self.limit.saturating_sub(heap_bytes()), discard);
    }

    fn end_of(&self, block: *mut u8, size: usize) -> usize {
        block.addr().saturating_add(size.next_multiple_of(self.page))
    }

    fn lock(&self) -> MutexGuard<'_, Arena> {
        self.arena.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns free pages of the locked arena to the kernel.
fn discard(pages: Range<usize>) {
    let start = std::ptr::with_exposed_provenance_mut(pages.start);
    // SAFETY: these are whole pages of the region that are in no block, and the lock keeps it so.
    _ = unsafe { madvise(start, pages.len(), Advice::LinuxDontNeed) };
}
