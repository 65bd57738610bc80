//! The rollout of an upgrade across the cluster.
//!
//! An administrator writes the `UpgradePlan`. The coordinator decides which machines may restart, and records that
//! in the plan's status. Every server passes the status on to the machines that are connected to it ([`Routes`]). Each
//! machine's [`Worker`] fetches and verifies the executable, restarts when it is allowed to, and reports its state,
//! which the server stores as a `MachineUpgrade`.
//!
//! Invariants:
//! - All state of a rollout is in API objects, so any server can continue it.
//! - The machines that may restart are listed in one object, which is written with its resourceVersion. A former
//!   coordinator therefore cannot add a second server.
//! - A machine reads and reports only its own state.
//! - Without a plan, a machine only holds one idle stream open.

pub mod command;
mod connection;
mod coordinator;
mod inventory;
mod listeners;
mod plan;
mod protocol;
mod release_cache;
mod release_source;
mod resources;
mod routes;
mod worker;

pub use connection::{Refusal, Servers};
pub use inventory::machine_name;
pub use protocol::PREFIX;
pub use release_cache::ReleaseCache;
pub use resources::{DEFINITIONS, MACHINES_PATH, PLAN_PATH, Role};
pub use routes::{Caller, Routes};
pub use worker::Worker;
