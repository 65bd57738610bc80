//! The cluster's certificate authority, the leaf certificates it issues, and join tokens.
//!
//! One CA signs every certificate of a cluster; what a leaf may be used for is decided by its extended key usage
//! (client or server), never by a second CA. Private keys are only ever written through [`files::write_private`]
//! (mode 0600, atomic, synced). Time is a parameter throughout. Callers: `rk` (start, join), `controllers` (CSR
//! signing) and `node` (its own certificates).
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
