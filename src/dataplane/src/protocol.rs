//! The messages between rk and a worker. A frame is a 32-bit big-endian length and that many bytes of JSON. A socket
//! is attached to the length.
//!
//! The framing, [`Request::Drain`], [`Report::Socket`], [`Report::Hello`] and [`Report::Log`] pass between different
//! versions and must not change. rk skips reports that it does not know.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use net::dns::ZoneDelta;
use runtime::sandbox::{receive_with_fd, send_with_fd};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

use crate::{Config, SocketId};

/// How often rk repeats the configuration of an announcer that has addresses.
pub(crate) const ROLE_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// The announcer becomes a standby after this long without a configuration.
pub(crate) const ROLE_LIFETIME: Duration = Duration::from_secs(15);

/// From rk to a worker.
#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    /// Carries a new socket for the next `Configure`.
    Socket(SocketId),
    /// The worker closes the sockets that are not listed, and responds with [`Report::Configured`].
    Configure {
        config: Config,
        sockets: Vec<SocketId>,
    },
    /// Changes the zone of the last `Configure`. The worker responds with [`Report::Configured`].
    UpdateZone(ZoneDelta),
    /// The host's DNS servers.
    Resolvers(Vec<SocketAddr>),
    Metrics,
    /// The worker closes its sockets, and exits when its connections have ended.
    Drain,
}

/// From a worker to rk.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    /// Carries one of the worker's sockets. A connection starts with these and `Hello`.
    Socket(SocketId),
    Hello {
        draining: bool,
    },
    Configured(Result<(), String>),
    /// Requests [`Request::Resolvers`].
    NeedResolvers,
    Metrics(String),
    Log {
        level: String,
        target: String,
        message: String,
    },
}

pub(crate) async fn send(
    writer: &mut OwnedWriteHalf,
    message: &impl Serialize,
    fd: Option<&OwnedFd>,
) -> io::Result<()> {
    send_frame(writer, &serde_json::to_vec(message)?, fd).await
}

/// Not cancel safe.
pub(crate) async fn send_frame(writer: &mut OwnedWriteHalf, json: &[u8], fd: Option<&OwnedFd>) -> io::Result<()> {
    let length = u32::try_from(json.len()).map_err(io::Error::other)?.to_be_bytes();
    let stream = writer.as_ref();
    stream.async_io(Interest::WRITABLE, || send_with_fd(stream, length, fd)).await?;
    writer.write_all(json).await
}

/// Fails for a frame that is longer than `limit`. Not cancel safe.
pub(crate) async fn receive_frame(reader: &mut OwnedReadHalf, limit: usize) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
    let (stream, mut header) = (reader.as_ref(), [0; 4]);
    let (received, fd) = stream.async_io(Interest::READABLE, || receive_with_fd(stream, &mut header)).await?;
    reader.read_exact(&mut header[received..]).await?;
    let length = usize::try_from(u32::from_be_bytes(header)).ok().filter(|length| *length <= limit);
    let mut json = vec![0; length.ok_or_else(|| io::Error::other("the message is too long"))?];
    reader.read_exact(&mut json).await?;
    Ok((json, fd))
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixStream;

    use super::*;

    #[test]
    fn messages_between_versions_are_stable() {
        assert_eq!(serde_json::to_string(&Request::Drain).unwrap(), r#""Drain""#);
        let log = Report::Log { level: "INFO".into(), target: "a".into(), message: "b".into() };
        assert_eq!(
            serde_json::to_string(&[Report::Socket(SocketId::Arp), Report::Hello { draining: false }, log]).unwrap(),
            r#"[{"Socket":"Arp"},{"Hello":{"draining":false}},{"Log":{"level":"INFO","target":"a","message":"b"}}]"#
        );
    }

    #[tokio::test]
    async fn a_descriptor_arrives_with_its_own_frame_and_long_frames_are_rejected() {
        let (left, right) = UnixStream::pair().unwrap();
        let ((_, mut writer), (mut reader, _)) = (left.into_split(), right.into_split());
        let fd = std::fs::File::open("/dev/null").unwrap().into();
        for (json, fd) in [("1", None), ("2", Some(&fd)), ("3", None), ("4567", None)] {
            send_frame(&mut writer, json.as_bytes(), fd).await.unwrap();
        }
        for expected in [(b"1", false), (b"2", true), (b"3", false)] {
            let (json, fd) = receive_frame(&mut reader, 3).await.unwrap();
            assert_eq!((&json[..], fd.is_some()), (&expected.0[..], expected.1));
        }
        assert!(receive_frame(&mut reader, 3).await.is_err());
    }
}
