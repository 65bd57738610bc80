//! Correctness tests for the store: power failure simulation, deterministic cluster simulation and linearizability
//! checks.
//!
//! All randomness comes from a seed, and everything except [`processes`] runs in memory. This crate is not part of the
//! product; the store's tests and `cargo xtask chaos` use it.
#![forbid(unsafe_code)]

mod counts;
pub mod disk;
pub mod framing;
pub mod history;
pub mod mutation;
pub mod power_cut;
pub mod processes;
pub mod seeded;
pub mod seeds;
pub mod simulation;
