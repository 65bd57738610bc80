//! Backup and migration: [`snapshot`] saves, schedules, uploads and restores snapshots of the cluster state, and
//! [`migrate`] imports the objects and local volumes of a k3s cluster.
//!
//! The executable defines the flags and calls one function of this crate for each command.
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod fuzz;
mod import;
mod json_objects;
pub mod migrate;
pub mod repository;
pub mod restore;
mod signals;
pub mod snapshot;
pub mod volumes;
