//! The transports: the TLS listener and the in-process service.

pub(crate) mod connection;
pub(crate) mod in_process;
pub(crate) mod self_wake;
pub(crate) mod serve;
