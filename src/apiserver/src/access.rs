//! Authentication, authorization and audit logging.

pub(crate) mod audit;
pub(crate) mod authn;
pub(crate) mod authz;
pub(crate) mod config;
pub mod external_auth;
