//! The wire protocol. A frame is a tag byte, a 32-bit big-endian length and a payload.
//!
//! The client sends a [`Request`]. The node accepts it with a `Reply`, and then the frames depend on the [`Operation`].
//! The node can send an `Error` in place of any frame, which ends the session.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::entry::{Entry, put_number};

/// The value of the `Upgrade` header.
pub const PROTOCOL: &str = "rk-volume-transfer.v1";
/// The path in the kubelet API.
pub const PATH: &str = "/volumes/transfer";

/// The most file data in one frame.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
const MAX_FRAME_BYTES: usize = 2 << 20;
/// How long a client waits for a node that neither sends nor receives.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(600);
/// The same for steps that process the whole volume: hooks and staging, or flushing and deleting the old files.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

/// The first frame of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub operation: Operation,
    /// The name of the PersistentVolume.
    pub volume: String,
    /// The volume's directory on the node that receives this request.
    pub path: PathBuf,
    /// The namespace and name of its PersistentVolumeClaim.
    pub claim: Option<(String, String)>,
    /// Its size in bytes, for the quota.
    pub capacity: u64,
}

/// A [`Request`] on the wire. A node ignores fields that it does not know.
#[derive(Serialize, Deserialize)]
pub(crate) struct WireRequest {
    #[serde(flatten)]
    pub(crate) request: Request,
    /// The files of an [`Operation::Write`] were read on another node.
    #[serde(default)]
    pub(crate) foreign: bool,
}

/// What the node is asked to do with a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Serve a [`crate::Reader`] while pods use the volume.
    Read,
    /// Replace the volume with the files of a [`crate::Writer`].
    Write,
    /// Reply with the pods that have mounted the volume.
    ListPods,
    /// Source of a move: send all files.
    Export,
    /// Target of a move: store the files of a [`crate::Writer`] beside the future directory.
    Import,
    /// Target of a move: rename the imported files to the volume's directory.
    ActivateImport,
    /// Target of a cancelled move: delete the imported files.
    DiscardImport,
    /// Source of a move: delete the directory, which no PersistentVolume of the node may refer to.
    RemoveSource,
}

/// A pod in the reply to [`Operation::ListPods`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodReference {
    pub uid: String,
    /// `None` if the Pod object is deleted, but its containers are still stopping.
    pub name: Option<String>,
}

/// The result of [`crate::Reader::settle`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settled {
    /// The volume changed during the first pass, so a second pass is needed.
    pub changed: bool,
    pub frozen_pods: u32,
    pub frozen_for: Duration,
}

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tag {
    /// A [`Request`] as JSON.
    Request = 1,
    /// A result as JSON.
    Reply = 2,
    /// A message.
    Error = 3,
    /// An entry. In a stream of files, `Data` and `Hole` frames with its content follow.
    Entry = 4,
    Data = 5,
    /// A number of zero bytes.
    Hole = 6,
    /// The end of a stream of files, or of a file that is shorter than listed.
    End = 7,
    /// Requests the next entries. The response is a `Data` frame with entries, or an empty one at the end.
    List = 8,
    /// Requests content: an entry and an offset. The response is one `Data`, `Hole` or `End` frame.
    Read = 9,
    /// Ends the first pass. The response is a `Reply` with [`Settled`].
    Settle = 10,
}

const TAGS: [Tag; 10] = [
    Tag::Request,
    Tag::Reply,
    Tag::Error,
    Tag::Entry,
    Tag::Data,
    Tag::Hole,
    Tag::End,
    Tag::List,
    Tag::Read,
    Tag::Settle,
];

pub(crate) type Frame = (Tag, Vec<u8>);

pub(crate) fn malformed(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid data in the volume transfer: {why}"))
}

pub(crate) fn unexpected(tag: Tag) -> io::Error {
    malformed(&format!("unexpected {tag:?} frame"))
}

/// Replaces the errors of a closed connection. `UnexpectedEof` must not reach callers, which may take it for the end
/// of a file.
fn lost(error: io::Error) -> io::Error {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof, WouldBlock};
    match error.kind() {
        BrokenPipe | ConnectionReset | UnexpectedEof => {
            io::Error::new(ConnectionAborted, "the connection was lost during the volume transfer")
        }
        WouldBlock => io::Error::other("the other side of the volume transfer stopped responding: check its disk"),
        _ => error,
    }
}

pub(crate) fn send(to: &mut impl Write, tag: Tag, payload: &[u8]) -> io::Result<()> {
    let length = u32::try_from(payload.len()).ok().filter(|_| payload.len() <= MAX_FRAME_BYTES);
    let [a, b, c, d] = length.ok_or_else(|| malformed("a frame is too long"))?.to_be_bytes();
    to.write_all(&[tag as u8, a, b, c, d]).and_then(|()| to.write_all(payload)).map_err(lost)
}

pub(crate) fn flush(to: &mut impl Write) -> io::Result<()> {
    to.flush().map_err(lost)
}

pub(crate) fn send_entry(to: &mut impl Write, entry: &Entry) -> io::Result<()> {
    let mut payload = Vec::with_capacity(128);
    entry.encode(&mut payload);
    send(to, Tag::Entry, &payload)
}

pub(crate) fn send_hole(to: &mut impl Write, bytes: u64) -> io::Result<()> {
    let mut payload = Vec::new();
    put_number(&mut payload, bytes);
    send(to, Tag::Hole, &payload)
}

/// Reads a frame. An `Error` frame becomes an error.
pub(crate) fn receive(from: &mut impl Read) -> io::Result<Frame> {
    let mut header = [0; 5];
    from.read_exact(&mut header).map_err(lost)?;
    let [tag, length @ ..] = header;
    let tag = TAGS.into_iter().find(|known| *known as u8 == tag).ok_or_else(|| malformed("unknown frame type"))?;
    let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
    if length > MAX_FRAME_BYTES {
        return Err(malformed("a frame is too long"));
    }
    let mut payload = vec![0; length];
    from.read_exact(&mut payload).map_err(lost)?;
    if tag == Tag::Error {
        // The message may quote a pod's output, and ends up on a terminal.
        return Err(io::Error::other(String::from_utf8_lossy(&payload).replace(char::is_control, " ")));
    }
    Ok((tag, payload))
}

pub(crate) fn parse<T: DeserializeOwned>(expected: Tag, (tag, payload): Frame) -> io::Result<T> {
    if tag != expected {
        return Err(unexpected(tag));
    }
    serde_json::from_slice(&payload).map_err(|error| malformed(&error.to_string()))
}

/// Sends a request and returns the node's reply. It also sets the connection's timeouts.
pub fn call<T: DeserializeOwned>(connection: &UnixStream, request: &Request) -> io::Result<T> {
    exchange(connection, request)
}

pub(crate) fn exchange<T: DeserializeOwned>(mut connection: &UnixStream, request: &impl Serialize) -> io::Result<T> {
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.set_write_timeout(Some(TIMEOUT))?;
    send(&mut connection, Tag::Request, &serde_json::to_vec(request)?)?;
    parse(Tag::Reply, receive(&mut connection)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_node_is_an_error() {
        let (mut client, _node) = UnixStream::pair().unwrap();
        client.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
        assert!(receive(&mut client).unwrap_err().to_string().contains("stopped responding"));
    }

    #[test]
    fn rejects_oversized_unknown_and_truncated_frames() {
        let error = |bytes: &[u8]| receive(&mut &*bytes).unwrap_err().to_string();
        assert!(error(&[5, 255, 255, 255, 255]).contains("too long"));
        assert!(error(&[99, 0, 0, 0, 0]).contains("unknown frame type"));
        assert!(error(&[5, 0, 0, 0, 2, 1]).contains("connection was lost"));
        assert_eq!(error(&[3, 0, 0, 0, 3, b'n', 27, b'o']), "n o");
    }
}
