//! Fuzz targets for the parsers of untrusted input. `cargo xtask fuzz` runs them, and `tests/replay.rs` runs their seeds.
//!
//! The harness of a public parser is in `targets`. That of a private parser is in its own crate's `fuzz` module.
#![forbid(unsafe_code)]

mod targets;

use std::path::Path;
use std::sync::LazyLock;

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use tokio::runtime::Runtime;

pub use targets::TARGETS;

/// Panics if it finds a bug. Otherwise it returns whether the parser accepted the input, which shows that a seed is valid.
pub type Harness = fn(&[u8]) -> bool;

/// The CPU time for an input of a few kilobytes, in an instrumented debug build.
const MAX_CPU_MILLISECONDS: i64 = 5000;

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| tokio::runtime::Builder::new_current_thread().enable_all().build().expect("start a runtime"));

/// The harness of the target with this name.
pub fn find(name: &str) -> Option<Harness> {
    TARGETS.iter().find(|(known, _)| *known == name).map(|(_, harness)| *harness)
}

/// Runs a harness. A slow input is a failure too, because one request must not block others.
pub fn run(harness: Harness, input: &[u8]) -> bool {
    let cpu_time = || {
        let usage = getrusage(UsageWho::RUSAGE_SELF).expect("read the CPU time");
        (usage.user_time() + usage.system_time()).num_milliseconds()
    };
    let start = cpu_time();
    let is_accepted = harness(input);
    let used = cpu_time() - start;
    assert!(used < MAX_CPU_MILLISECONDS, "the input took {used} ms of CPU time");
    is_accepted
}

/// Splits the input at its first NUL bytes. Missing fields are empty.
fn fields<const N: usize>(input: &[u8]) -> [&[u8]; N] {
    let mut fields = input.splitn(N, |byte| *byte == 0);
    std::array::from_fn(|_| fields.next().unwrap_or_default())
}

/// Like [`fields`], for a harness that takes text.
fn with_text<const N: usize>(input: &[u8], harness: impl FnOnce([&str; N]) -> bool) -> bool {
    let fields = fields::<N>(input).map(String::from_utf8_lossy);
    harness(fields.each_ref().map(|field| &**field))
}

/// For a harness that needs an empty directory.
fn with_directory(input: &[u8], harness: fn(&Path, &[u8]) -> bool) -> bool {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    harness(directory.path(), input)
}

/// For a harness that receives its input in pieces. The first byte is their size.
fn with_read_size(input: &[u8], harness: impl FnOnce(&[u8], usize) -> bool) -> bool {
    input.split_first().is_some_and(|(size, rest)| harness(rest, usize::from(*size) + 1))
}
