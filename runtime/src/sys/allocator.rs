//! The global allocator, which gives small blocks to mimalloc and all others to glibc's allocator.
//!
//! Most blocks are small, and mimalloc serves them without a lock. But mimalloc has separate pages for each thread and size
//! class, and one live block keeps a whole page resident. glibc merges free blocks and shares them between threads and
//! sizes. In a large heap, those pages matter less than glibc's locks, so mimalloc then also serves medium blocks, such as
//! the nodes of JSON trees. The design page `builds-and-compatibility.md` has the measurements.

use std::alloc::{GlobalAlloc, Layout, System};
use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};

use mimalloc::MiMalloc;

/// The size of the largest block that mimalloc serves in a small heap.
const SMALL_BYTES: usize = 128;
/// The size of the largest block that mimalloc serves in a large heap.
const MEDIUM_BYTES: usize = 1 << 10;
/// The upper bound of the size class that holds most API objects.
const OBJECT_BYTES: usize = 8 << 10;
/// A heap is large while that size class holds more than this, as it does with a few thousand pods.
const LARGE_HEAP_OBJECT_BYTES: usize = 16 << 20;
/// The inclusive upper bounds of the size classes whose bytes are counted.
pub(crate) const SIZE_CLASSES: [usize; 4] = [MEDIUM_BYTES, OBJECT_BYTES, 64 << 10, usize::MAX];

/// Zero until [`use_mimalloc`]. So a shim, which allocates little, has none of mimalloc's pages.
static MIMALLOC_LIMIT: AtomicUsize = AtomicUsize::new(0);
/// The bytes that are allocated from glibc, for each size class.
static GLIBC_BYTES: [AtomicUsize; SIZE_CLASSES.len()] = [const { AtomicUsize::new(0) }; SIZE_CLASSES.len()];

/// The executable's global allocator.
#[derive(Clone, Copy, Debug)]
pub struct Allocator;

#[inline]
fn is_for_mimalloc(size: usize) -> bool {
    size <= MIMALLOC_LIMIT.load(Ordering::Relaxed) || (size <= MEDIUM_BYTES && is_heap_large())
}

#[inline]
fn is_heap_large() -> bool {
    glibc_bytes(OBJECT_BYTES).load(Ordering::Relaxed) > LARGE_HEAP_OBJECT_BYTES
}

/// The size alone does not decide, because the result of [`is_for_mimalloc`] changes over time.
#[inline]
fn is_from_mimalloc(block: *mut u8, size: usize) -> bool {
    // SAFETY: the function accepts any address, and does not read the block.
    size <= MEDIUM_BYTES && unsafe { mimalloc::sys::mi_any_heap_contains(block.cast()) }
}

#[inline]
fn glibc_bytes(size: usize) -> &'static AtomicUsize {
    let class = SIZE_CLASSES.iter().filter(|bound| size > **bound).count();
    &GLIBC_BYTES[class]
}

/// Counts a new block from glibc, unless the allocation failed.
#[inline]
fn counted(block: *mut u8, size: usize) -> *mut u8 {
    if !block.is_null() {
        glibc_bytes(size).fetch_add(size, Ordering::Relaxed);
    }

    block
}

// SAFETY: each block is resized and freed by the allocator that it came from, with the layout that the caller guarantees.
// A block from mimalloc never grows beyond `MEDIUM_BYTES`, so `is_from_mimalloc` recognizes all of them.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller guarantees that the size is not zero.
        unsafe {
            match is_for_mimalloc(layout.size()) {
                true => MiMalloc.alloc(layout),
                false => counted(System.alloc(layout), layout.size()),
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller guarantees that the size is not zero.
        unsafe {
            match is_for_mimalloc(layout.size()) {
                true => MiMalloc.alloc_zeroed(layout),
                false => counted(System.alloc_zeroed(layout), layout.size()),
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if is_from_mimalloc(block, layout.size()) {
            // SAFETY: mimalloc allocated the block with this layout.
            return unsafe { MiMalloc.dealloc(block, layout) };
        }

        glibc_bytes(layout.size()).fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: glibc allocated the block with this layout.
        unsafe { System.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        let is_from_mimalloc = is_from_mimalloc(block, layout.size());

        if is_from_mimalloc != is_for_mimalloc(new_size) {
            // SAFETY: the caller guarantees that the new size is valid for the alignment. Both blocks are at least as long
            // as the copy, and the old block is freed only after it.
            return unsafe {
                let moved = self.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
                if !moved.is_null() {
                    moved.copy_from_nonoverlapping(block, layout.size().min(new_size));
                    self.dealloc(block, layout);
                }
                moved
            };
        }

        if is_from_mimalloc {
            // SAFETY: mimalloc allocated the block with this layout.
            return unsafe { MiMalloc.realloc(block, layout, new_size) };
        }

        // SAFETY: glibc allocated the block with this layout.
        let resized = unsafe { System.realloc(block, layout, new_size) };
        if !resized.is_null() {
            glibc_bytes(layout.size()).fetch_sub(layout.size(), Ordering::Relaxed);
        }

        counted(resized, new_size)
    }
}

/// Gives later small blocks to mimalloc.
pub(crate) fn use_mimalloc() {
    MIMALLOC_LIMIT.store(SMALL_BYTES, Ordering::Relaxed);
}

/// Tunes both allocators for a multi-threaded process that is idle most of the time.
pub(crate) fn tune() {
    const STATISTICS_LAG_BYTES: libc::c_long = 256 << 10;

    // A free block is reused only within its arena, but threads that share an arena wait for each other.
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
    let arenas = i32::try_from(cpus / 2).unwrap_or(i32::MAX).clamp(2, 8);

    // SAFETY: only sets integer options, before other threads exist. A rejected option keeps its old value.
    unsafe {
        // A full page that no thread owns is released by the thread that empties it. An idle owner would keep it.
        mimalloc::sys::mi_option_set_default(mimalloc::sys::mi_option_page_full_retain, 0);
        mimalloc::sys::mi_option_set_default(mimalloc::sys::mi_option_stats_merge_threshold, STATISTICS_LAG_BYTES);
        libc::mallopt(libc::M_ARENA_MAX, arenas);
    }
}

/// By default, glibc raises both thresholds with the largest freed block, up to 64 MiB. [`trim`] cannot free that space at
/// the end of a second arena.
pub(crate) fn limit_free_space() {
    const MMAP_THRESHOLD_BYTES: i32 = 1 << 20;

    // SAFETY: only sets integer options, under the allocator's lock.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 * MMAP_THRESHOLD_BYTES);
    }
}

/// Returns unused heap memory to the kernel.
pub(crate) fn trim() {
    mimalloc::collect(true);
    // SAFETY: only touches the allocator's free lists.
    unsafe { libc::malloc_trim(0) };
}

/// The allocated bytes of each of the [`SIZE_CLASSES`]. The first is an estimate, because each thread reports to mimalloc's
/// statistics only from time to time.
pub(crate) fn allocated_bytes() -> [usize; SIZE_CLASSES.len()] {
    let mut bytes = GLIBC_BYTES.each_ref().map(|class| class.load(Ordering::Relaxed));
    bytes[0] += mimalloc_bytes().unwrap_or_default();

    bytes
}

fn mimalloc_bytes() -> Option<usize> {
    let json = mimalloc::stats_json()?;
    let statistics: serde_json::Value = serde_json::from_str(&json).ok()?;

    usize::try_from(statistics["allocated"]["current"].as_u64()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The test program has another global allocator, so only this test changes the counters and the limit.
    #[test]
    fn blocks_keep_their_content_and_are_counted_when_they_move_between_the_allocators() {
        let glibc_total = || GLIBC_BYTES.iter().map(|class| class.load(Ordering::Relaxed)).sum::<usize>();
        let early_layout = Layout::new::<u64>();
        // SAFETY: the size is not zero.
        let early = unsafe { Allocator.alloc(early_layout) };
        assert!(!is_from_mimalloc(early, early_layout.size()));

        use_mimalloc();
        // SAFETY: the block has this layout.
        unsafe { Allocator.dealloc(early, early_layout) };
        assert_eq!(glibc_total(), 0);

        let sizes = [1, SMALL_BYTES, SMALL_BYTES + 1, 1 << 20, 5000, SMALL_BYTES, 7, 70_000, 3];
        for align in [1, 8, 64, 4096] {
            let mut layout = Layout::from_size_align(24, align).unwrap();
            // SAFETY: the size is not zero.
            let mut block = unsafe { Allocator.alloc_zeroed(layout) };
            let mut expected = vec![0; layout.size()];

            for (fill, size) in (1..).zip(sizes) {
                // SAFETY: the block has this layout, and the new size is not zero.
                block = unsafe { Allocator.realloc(block, layout, size) };
                layout = Layout::from_size_align(size, align).unwrap();
                expected.truncate(size);

                // SAFETY: this part of the block is initialized.
                assert_eq!(unsafe { std::slice::from_raw_parts(block, expected.len()) }, expected);
                assert_eq!(block.addr() % align, 0);
                assert_eq!(is_from_mimalloc(block, size), size <= SMALL_BYTES);
                assert_eq!(glibc_total(), if size <= SMALL_BYTES { 0 } else { size });

                // SAFETY: the block has this size.
                unsafe { block.write_bytes(fill, size) };
                expected = vec![fill; size];
            }

            // SAFETY: the block has this layout.
            unsafe { Allocator.dealloc(block, layout) };
            assert_eq!(glibc_total(), 0);
        }

        check_medium_blocks_while_the_heap_grows_and_shrinks();
        assert_eq!(glibc_total(), 0);
    }

    fn check_medium_blocks_while_the_heap_grows_and_shrinks() {
        let medium = Layout::new::<[u8; MEDIUM_BYTES]>();
        let object = Layout::new::<[u8; OBJECT_BYTES]>();
        // SAFETY: the size is not zero.
        let allocate = |layout| unsafe { Allocator.alloc(layout) };
        // SAFETY: each block is freed once, with its layout.
        let free = |block, layout| unsafe { Allocator.dealloc(block, layout) };

        let before = allocate(medium);
        let objects: Vec<_> = (0..=LARGE_HEAP_OBJECT_BYTES / OBJECT_BYTES).map(|_| allocate(object)).collect();
        let during = allocate(medium);
        assert!(!is_from_mimalloc(before, MEDIUM_BYTES));
        free(before, medium);

        objects.into_iter().for_each(|block| free(block, object));
        let after = allocate(medium);
        assert!(is_from_mimalloc(during, MEDIUM_BYTES));
        assert!(!is_from_mimalloc(after, MEDIUM_BYTES));
        free(during, medium);
        free(after, medium);
    }

    #[test]
    fn the_statistics_of_mimalloc_can_be_read() {
        assert!(mimalloc_bytes().is_some());
    }
}
