//! Integration tests of the crate's public API.
#![forbid(unsafe_code)]
#![expect(clippy::unwrap_used, clippy::panic, reason = "these are tests outside of any cfg(test)")]

mod budget;
mod conformance;
mod depth;
mod example;
mod kubernetes;
