//! The executable's allocator, and the memory usage of this process.

use std::fs;

pub use crate::sys::allocator::Allocator;
use crate::sys::allocator::{self, SIZE_CLASSES};

/// Makes the [`Allocator`] faster for small blocks, at the cost of a few hundred KiB.
pub fn prefer_speed() {
    allocator::use_mimalloc();
}

/// Returns blocks of 1 MiB or more to the kernel when they are freed. This is for processes that run for a long time. A
/// backup would be much slower, because it allocates such a block for each file.
pub fn limit_free_space() {
    allocator::limit_free_space();
}

/// A family of Prometheus gauges.
#[derive(Debug)]
pub struct Gauges {
    pub name: &'static str,
    pub help: &'static str,
    pub label: &'static str,
    /// The label's value and the gauge's value.
    pub samples: Vec<(String, usize)>,
}

/// The memory metrics of this process, which both the API server and the node serve.
pub fn metrics() -> [Gauges; 2] {
    let bounds = SIZE_CLASSES.map(|bound| if bound == usize::MAX { "+Inf".to_owned() } else { bound.to_string() });
    let allocated = Gauges {
        name: "rk_heap_allocated_bytes",
        help: "Bytes of the heap that are in use, by size class",
        label: "max_block_bytes",
        samples: bounds.into_iter().zip(allocator::allocated_bytes()).collect(),
    };

    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let types = [("anonymous", "RssAnon:"), ("file", "RssFile:")];
    let resident = Gauges {
        name: "rk_resident_memory_bytes",
        help: "Resident memory of the process. Files are mostly code, which the kernel can reclaim",
        label: "type",
        samples: types.iter().filter_map(|(name, field)| Some(((*name).to_owned(), bytes(&status, field)?))).collect(),
    };

    [allocated, resident]
}

/// Reads a field of `/proc/self/status`, which is in KiB.
fn bytes(status: &str, field: &str) -> Option<usize> {
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    let kib: usize = line.split_whitespace().next()?.parse().ok()?;

    Some(kib * 1024)
}
