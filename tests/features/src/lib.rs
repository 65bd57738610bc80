//! An empty crate that depends on all third-party crates of the workspace, with all features that any member enables.
//!
//! Cargo enables only the features that the selected packages need, so `cargo test -p CRATE` would rebuild dependencies
//! for each crate. Every member has this crate as a dev-dependency, which gives all test builds the same features. It has
//! no effect on `cargo build`.
