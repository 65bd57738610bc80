//! The administration commands: `rk status`, `rk check`, `rk top`, `rk crictl` and the others, one module each.
//!
//! The executable defines the flags and calls one function of this crate for each command. A command prints its result
//! to standard output. It reads from the API server, or from the admin socket of the local node ([`admin_socket`]).
#![forbid(unsafe_code)]

pub mod admin_socket;
pub mod certificates;
pub mod check;
pub mod crictl;
pub mod gpu;
pub mod images;
pub mod kill_all;
mod local_machine;
pub mod manifest_events;
pub mod member_command;
pub mod net_why;
pub mod node_exclusion;
mod requests;
pub mod secrets_encrypt;
pub mod status;
pub mod support_bundle;
pub mod token;
pub mod top;
#[doc(hidden)]
pub mod users;
pub mod volumes;

/// The output format of commands that print a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ListFormat {
    Table,
    Json,
}
