//! gRPC over Unix sockets, as the kubelet's plugins speak it: messages by `prost`, HTTP/2 by hyper.
//!
//! [`client`] calls a plugin, [`server`] serves calls with one answer. Messages are not compressed, and bounded.

mod authority;
pub(crate) mod client;
mod frames;
pub(crate) mod server;
#[cfg(test)]
mod tests;

use std::fmt;

/// The longest message in either direction, as the kubelet has it for what it serves.
const MAX_MESSAGE: usize = 16 << 20;

/// How a call ended, by gRPC's numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Code(pub(crate) u32);

impl Code {
    pub(crate) const OK: Code = Code(0);
    pub(crate) const CANCELLED: Code = Code(1);
    pub(crate) const UNKNOWN: Code = Code(2);
    pub(crate) const INVALID_ARGUMENT: Code = Code(3);
    pub(crate) const DEADLINE_EXCEEDED: Code = Code(4);
    pub(crate) const NOT_FOUND: Code = Code(5);
    pub(crate) const ALREADY_EXISTS: Code = Code(6);
    pub(crate) const RESOURCE_EXHAUSTED: Code = Code(8);
    pub(crate) const FAILED_PRECONDITION: Code = Code(9);
    pub(crate) const ABORTED: Code = Code(10);
    pub(crate) const OUT_OF_RANGE: Code = Code(11);
    pub(crate) const UNIMPLEMENTED: Code = Code(12);
    pub(crate) const INTERNAL: Code = Code(13);
    pub(crate) const UNAVAILABLE: Code = Code(14);
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const NAMES: [&str; 17] = [
            "OK",
            "Canceled",
            "Unknown",
            "InvalidArgument",
            "DeadlineExceeded",
            "NotFound",
            "AlreadyExists",
            "PermissionDenied",
            "ResourceExhausted",
            "FailedPrecondition",
            "Aborted",
            "OutOfRange",
            "Unimplemented",
            "Internal",
            "Unavailable",
            "DataLoss",
            "Unauthenticated",
        ];
        match usize::try_from(self.0).ok().and_then(|code| NAMES.get(code)) {
            Some(name) => f.write_str(name),
            None => write!(f, "Code({})", self.0),
        }
    }
}

/// A call that the other side refused, worded as Go's programs do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("rpc error: code = {code} desc = {message}")]
pub(crate) struct Status {
    pub(crate) code: Code,
    pub(crate) message: String,
}

impl Status {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Status {
        Status { code, message: message.into() }
    }
}
