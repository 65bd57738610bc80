//! The protocol between [`crate::Runtime`] and a shim.
//!
//! A connection carries frames: a 4-byte little-endian payload length, a 1-byte [`Kind`], and the payload. The first
//! frame is a request. Exec and attach turn their connection into a session of stream frames; other calls can share a
//! connection. The shim may be from an older release, so new fields need serde defaults.

use crate::spec::{AttachSpec, ContainerId, ExecSpec};
use crate::status::{ContainerState, Exit};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub(crate) const HEADER: usize = 5;
/// A longer payload means that the stream is corrupt.
pub(crate) const MAX_PAYLOAD: usize = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Request,
    Response,
    Notice,
    Stdin,
    /// No more input will follow.
    StdinEnd,
    Stdout,
    Stderr,
    Resize,
    Signal,
    /// The session's last frame.
    Exit,
}

const KINDS: [Kind; 10] = [
    Kind::Request,
    Kind::Response,
    Kind::Notice,
    Kind::Stdin,
    Kind::StdinEnd,
    Kind::Stdout,
    Kind::Stderr,
    Kind::Resize,
    Kind::Signal,
    Kind::Exit,
];

pub(crate) fn header(kind: Kind, payload: usize) -> [u8; HEADER] {
    let length = u32::try_from(payload).unwrap_or(u32::MAX).to_le_bytes();
    let kind = KINDS.iter().position(|k| *k == kind).and_then(|p| u8::try_from(p).ok()).unwrap_or(u8::MAX);
    [length[0], length[1], length[2], length[3], kind]
}

/// Parses a header into the frame kind and payload length.
pub(crate) fn parse_header(header: [u8; HEADER]) -> Option<(Kind, usize)> {
    let [a, b, c, d, kind] = header;
    let length = u32::from_le_bytes([a, b, c, d]) as usize;
    let kind = KINDS.get(usize::from(kind)).copied()?;
    (length <= MAX_PAYLOAD).then_some((kind, length))
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    pub seq: u64,
    pub call: Call,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Requests the current state and subscribes to notices.
    Hello,
    /// Creates the container from its record in the pod's directory.
    Create(ContainerId),
    Start(ContainerId),
    Kill(ContainerId, i32),
    /// Drops the shim's state of an exited container.
    Forget(ContainerId),
    ReopenLog(ContainerId),
    Exec(ContainerId, ExecSpec),
    Attach(ContainerId, AttachSpec),
    /// Kills all containers and exits.
    Shutdown,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Response {
    pub seq: u64,
    pub result: Result<Reply, Failure>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    Done,
    Hello { pid: i32, containers: Vec<(ContainerId, StateRecord)> },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Failure {
    pub kind: FailureKind,
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FailureKind {
    NoSuchContainer,
    NotRunning,
    /// The container's command, mounts, user or image are invalid.
    CannotRun,
    Refused,
}

impl Failure {
    pub(crate) fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Notice {
    State(ContainerId, StateRecord),
}

/// A container's lifecycle state. The shim also stores it on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StateRecord {
    pub state: ContainerState,
    pub pid: i32,
    pub started_at: Option<Timestamp>,
    pub exit: Option<Exit>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_round_trip() {
        for kind in KINDS {
            assert_eq!(parse_header(header(kind, 70_000)), Some((kind, 70_000)));
        }
    }

    #[test]
    fn rejects_invalid_headers() {
        assert_eq!(parse_header([0, 0, 0, 0, 99]), None);
        assert_eq!(parse_header(header(Kind::Stdin, MAX_PAYLOAD + 1)), None);
    }
}
