//! Writes the lines that rk reads.

use std::fmt::Arguments;
use std::io::{self, Write};

/// A driver call that ends the program.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The library's error code.
    pub(crate) code: u32,
    pub(crate) function: &'static str,
    pub(crate) text: String,
}

/// Prints one line, with the arguments of `format!`.
macro_rules! emit {
    ($($argument:tt)*) => { $crate::output::line(format_args!($($argument)*)) };
}
pub(crate) use emit;

pub(crate) fn line(text: Arguments) {
    let line = text.to_string().replace('\n', " ") + "\n";
    if io::stdout().write_all(line.as_bytes()).is_err() {
        crate::sys::exit(1);
    }
}
