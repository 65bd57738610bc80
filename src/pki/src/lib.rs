//! The cluster's certificate authority, the leaf certificates it issues, and join tokens.
//!
//! One CA signs all certificates of a cluster. The extended key usage distinguishes client from serving certificates.
//! Private keys are written only through [`files::write_private`] (mode 0600, atomic, synced). The current time is
//! always a parameter. The main callers are `rk` (startup), `membership` (join and rotation), `controllers` (CSR
//! signing) and `node` (the node's certificates).
#![forbid(unsafe_code)]

pub mod authority;
pub mod ca_rotation;
mod compat;
pub mod files;
pub mod leaf;
pub mod pod_key;
pub mod request;
mod subject;
pub mod token;

pub use authority::{Ca, CaError};
pub use compat::*;
pub use leaf::{Identity, KeyCert, Leaf};
pub use token::{JoinToken, TokenError};
