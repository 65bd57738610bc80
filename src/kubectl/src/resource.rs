//! Finds the objects that a command works on, from its arguments, manifest files and the API server.

pub(crate) mod manifests;
pub(crate) mod pods;
pub(crate) mod rbac_rules;
pub(crate) mod resources;
pub(crate) mod session;
pub(crate) mod watch;
