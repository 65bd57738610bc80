//! Tests of a node with the real container runtime and network, against an in-memory API server.
//!
//! They need root, and a static busybox for the image. Without those, each test prints a note and passes.

#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]
#![expect(clippy::disallowed_methods, reason = "the tests own their files")]

mod configuration;
mod crash_recovery;
mod devices;
mod gpu_condition;
mod lifecycle;
mod limits;
#[expect(dead_code, reason = "the rest is for the tests of the GPUs' own crate")]
#[path = "../../../../gpu/tests/it/support.rs"]
mod nvidia;
mod offline;
mod plugin;
mod probes;
mod restarts;
mod static_pods;
mod termination;
mod test_host;
mod user_namespaces;
mod volumes;
mod waits;
