//! Records the public Rust API of a release, so that tests can compare later versions with it.
//!
//! [`names`] lists the paths and members. [`shapes`] writes code that compiles only while the items keep their fields,
//! variants, signatures and traits. Both read the sources with `syn`, so they do not see items that a macro generates.
#![forbid(unsafe_code)]

pub mod names;
pub mod shapes;
mod type_paths;
mod workspace;

pub use workspace::Workspace;
