//! Reports tests that cannot run on this machine. Rust's test harness has no such result, so a test that returns early
//! passes. `tests/run` counts the reports.
#![forbid(unsafe_code)]

use std::env;
use std::fs::OpenOptions;
use std::io::{self, Write as _};

/// Reports that the current test, or a part of it, is skipped. The arguments are those of `format!` and give the reason.
#[macro_export]
macro_rules! because {
    ($($reason:tt)+) => {
        // The harness names a test's thread after the test.
        $crate::report(::std::thread::current().name().unwrap_or("a test"), &format!($($reason)+))
    };
}

/// Writes one line to standard error, and appends it to the file that `RK_SKIP_LOG` names.
///
/// # Panics
/// If that file cannot be written, because the skip would not be counted.
pub fn report(test: &str, reason: &str) {
    let line = format!("SKIPPED {test}: {}\n", reason.replace('\n', " "));
    // The harness would capture `eprintln!`, and show it only for a test that fails.
    drop(io::stderr().write_all(line.as_bytes()));
    if let Some(path) = env::var_os("RK_SKIP_LOG") {
        let file = OpenOptions::new().append(true).create(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes())).expect("append to RK_SKIP_LOG");
    }
}
