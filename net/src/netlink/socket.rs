//! Netfilter and generic netlink sockets, for requests and notifications.
//!
//! The kernel processes a request during `send`, and continues a dump during each `recv`. All responses are therefore
//! available without waiting, and each exchange drains them, leaving nothing for the next. Large batches are slow, so
//! exchanges run on a blocking thread and complete even if the caller is cancelled.

use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixDatagram as StdDatagram;
use std::sync::Arc;

use nix::errno::Errno;
use nix::libc::MSG_TRUNC;
use nix::sys::socket::{
    AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, setsockopt, socket, sockopt,
};
use parking_lot::Mutex;
use rtnetlink::sys::Socket as Netlink;
use rtnetlink::sys::protocols::{NETLINK_GENERIC, NETLINK_NETFILTER};
use tokio::net::UnixDatagram;

use super::attributes::Attributes;
use super::{Error, Result};

/// A batch must be sent in one message. This is enough for tens of thousands of Services.
const SEND_BUFFER: usize = 64 << 20;
/// The kernel fills at most half of this per dump message.
const RECEIVE_BUFFER: usize = 1 << 16;
/// How often to retry a dump that was interrupted by a change, or the choice of a port ID that is in use.
const ATTEMPTS: usize = 10;

/// The high byte of the port IDs of rk's sockets. A notification has the port ID of the socket that made the change, so
/// this tells rk's changes from those of other programs. The kernel assigns only process IDs and negative numbers.
const OWN_PORT_PREFIX: u32 = 0x72;

const HEADER: usize = 16;
/// The size of netfilter's header: family, version and resource ID. Generic netlink has its command in place of the
/// family.
const FAMILY: usize = 4;
const ERROR: u16 = 2;
const DONE: u16 = 3;
const REQUEST: u16 = 1;
const INTERRUPTED: u16 = 0x10;

/// `NLM_F_ACK`.
pub(super) const ACK: u16 = 4;
/// `NLM_F_DUMP`.
pub(super) const LIST: u16 = 0x300;

/// Messages that are sent together.
#[derive(Debug, Default)]
pub(super) struct Request {
    bytes: Vec<u8>,
    /// The offset of the last message.
    last: usize,
    count: u32,
    is_too_long: bool,
}

impl Request {
    /// Appends a message. `resource` is only used by batch begin and end messages.
    pub(super) fn push(&mut self, kind: u16, flags: u16, (family, resource): (u8, u16), attributes: &Attributes) {
        let body = attributes.encoded().unwrap_or_default();
        self.is_too_long |= attributes.encoded().is_none();
        self.last = self.bytes.len();
        self.count += 1;
        let length = u32::try_from(HEADER + FAMILY + body.len()).unwrap_or(u32::MAX);
        self.bytes.extend(length.to_ne_bytes());
        self.bytes.extend(kind.to_ne_bytes());
        self.bytes.extend((REQUEST | flags).to_ne_bytes());
        self.bytes.extend(self.count.to_ne_bytes());
        self.bytes.extend([0; 4]);
        self.bytes.extend([family, 0]);
        self.bytes.extend(resource.to_be_bytes());
        self.bytes.extend(body);
    }

    /// The number of messages, which is also the last one's sequence number.
    pub(super) fn count(&self) -> u32 {
        self.count
    }

    /// Requests an ACK for the last message.
    pub(super) fn acknowledge(&mut self) {
        if let Some(flags) = self.bytes.get_mut(self.last + 6..).and_then(<[u8]>::first_chunk_mut) {
            *flags = (u16::from_ne_bytes(*flags) | ACK).to_ne_bytes();
        }
    }

    /// The last message's payload, after both headers.
    #[cfg(test)]
    pub(super) fn last(&self) -> &[u8] {
        &self.bytes[self.last + HEADER + FAMILY..]
    }
}

/// A message that was received.
pub(super) struct Message<'a> {
    pub(super) kind: u16,
    flags: u16,
    port: u32,
    pub(super) body: &'a [u8],
}

impl Message<'_> {
    /// Whether a request of any rk process caused this notification.
    pub(super) fn is_caused_by_rk(&self) -> bool {
        self.port >> 24 == OWN_PORT_PREFIX
    }
}

/// Splits a datagram into messages. A truncated message keeps the bytes that are present.
fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let (header, _) = bytes.split_first_chunk::<HEADER>()?;
        let [a, b, c, d, e, f, g, h, _, _, _, _, port @ ..] = *header;
        let length = usize::try_from(u32::from_ne_bytes([a, b, c, d])).ok()?;
        let body = bytes.get(HEADER..length.min(bytes.len()))?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Message {
            kind: u16::from_ne_bytes([e, f]),
            flags: u16::from_ne_bytes([g, h]),
            port: u32::from_ne_bytes(port),
            body,
        })
    })
}

/// A netlink socket that runs one exchange at a time.
#[derive(Clone)]
pub(super) struct Socket(Arc<Mutex<Netlink>>);

impl Socket {
    pub(super) fn open() -> Result<Self> {
        Self::to(NETLINK_NETFILTER)
    }

    pub(super) fn generic() -> Result<Self> {
        Self::to(NETLINK_GENERIC)
    }

    fn to(protocol: isize) -> Result<Self> {
        let socket = Netlink::new(protocol)?;
        bind_own_port(&socket)?;
        socket.set_non_blocking(true)?;
        // Request extended error messages, without a copy of the failed request.
        socket.set_ext_ack(true)?;
        socket.set_cap_ack(true)?;
        if let Err(error) = setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER) {
            tracing::debug!(%error, "cannot raise the send buffer of a netlink socket");
        }
        Ok(Self(Arc::new(Mutex::new(socket))))
    }

    /// Sends a request and maps its responses, each starting with the netfilter header, through `take`.
    pub(super) async fn request<T: Send + 'static>(
        &self,
        request: Request,
        mut take: impl FnMut(&[u8]) -> Option<T> + Send + 'static,
    ) -> Result<Vec<T>> {
        if request.is_too_long {
            return Err(Errno::EMSGSIZE.into());
        }
        let socket = Arc::clone(&self.0);
        let asking = tokio::task::spawn_blocking(move || {
            let socket = socket.lock();
            for _ in 0..ATTEMPTS {
                if let Some(responses) = exchange(&socket, &request.bytes, &mut take)? {
                    return Ok(responses);
                }
            }
            Err(Errno::EINTR.into())
        });
        asking.await.map_err(io::Error::other)?
    }
}

fn bind_own_port(socket: &Netlink) -> Result<()> {
    for _ in 0..ATTEMPTS {
        let port = (OWN_PORT_PREFIX << 24) | (rand::random::<u32>() >> 8);
        match bind(socket.as_raw_fd(), &NetlinkAddr::new(port, 0)) {
            Err(Errno::EADDRINUSE) => {}
            result => return Ok(result?),
        }
    }
    Err(Errno::EADDRINUSE.into())
}

/// Returns `None` if the dump was interrupted by a change.
fn exchange<T>(socket: &Netlink, request: &[u8], take: impl FnMut(&[u8]) -> Option<T>) -> Result<Option<Vec<T>>> {
    socket.send(request, 0)?;
    let mut responses =
        ResponseCollector { take, taken: Vec::new(), first_error: None, is_complete: false, is_interrupted: false };
    let mut buffer = Vec::with_capacity(RECEIVE_BUFFER);
    let mut is_lossy = false;
    loop {
        buffer.clear();
        match socket.recv(&mut buffer, MSG_TRUNC) {
            Ok(length) => {
                is_lossy |= length > buffer.len();
                messages(&buffer).for_each(|message| responses.add(&message));
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            // There were more errors than the receive buffer holds.
            Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => is_lossy = true,
            Err(error) => return Err(error.into()),
        }
    }
    match responses.first_error {
        Some(refusal) => Err(refusal),
        None if is_lossy => Err(Errno::ENOBUFS.into()),
        None if !responses.is_complete => Err(io::Error::other("no netlink response from the kernel").into()),
        None => Ok((!responses.is_interrupted).then_some(responses.taken)),
    }
}

struct ResponseCollector<T, F> {
    take: F,
    taken: Vec<T>,
    /// The first error; later ones are often its consequences.
    first_error: Option<Error>,
    is_complete: bool,
    is_interrupted: bool,
}

impl<T, F: FnMut(&[u8]) -> Option<T>> ResponseCollector<T, F> {
    fn add(&mut self, message: &Message<'_>) {
        self.is_interrupted |= message.flags & INTERRUPTED != 0;
        if !matches!(message.kind, ERROR | DONE) {
            self.taken.extend((self.take)(message.body));
            return;
        }
        self.is_complete = true;
        let (code, rest) = message.body.split_first_chunk().unwrap_or((&[0; 4], &[]));
        match i32::from_ne_bytes(*code) {
            0 => {}
            code if code == -(Errno::EINTR as i32) => self.is_interrupted = true,
            code => self.first_error = self.first_error.take().or_else(|| Some(Error::from_kernel(code, rest))),
        }
    }
}

/// A subscription to a netlink multicast group.
pub(super) struct NotificationSocket {
    /// A netlink socket; tokio treats all datagram sockets alike.
    socket: UnixDatagram,
    buffer: Vec<u8>,
}

impl NotificationSocket {
    pub(super) fn open(group: u32) -> Result<StdDatagram> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkNetFilter)?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 1 << (group - 1)))?;
        Ok(socket.into())
    }

    /// Must be called within a tokio runtime.
    pub(super) fn new(socket: StdDatagram) -> Result<Self> {
        Ok(Self { socket: UnixDatagram::from_std(socket)?, buffer: vec![0; RECEIVE_BUFFER] })
    }

    /// Waits for notifications and maps each message through `take`.
    pub(super) async fn next<T>(&mut self, take: impl Fn(&Message<'_>) -> Option<T>) -> io::Result<Vec<T>> {
        let length = self.socket.recv(&mut self.buffer).await?;
        let received = self.buffer.get(..length).unwrap_or_default();
        Ok(messages(received).filter_map(|message| take(&message)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(kind: u16, flags: u16, body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(HEADER + body.len()).unwrap();
        [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], body].concat()
    }

    type Take = fn(&[u8]) -> Option<usize>;

    fn answers(pieces: &[Vec<u8>]) -> ResponseCollector<usize, Take> {
        let take: Take = |body| Some(body.len());
        let mut answers =
            ResponseCollector { take, taken: Vec::new(), first_error: None, is_complete: false, is_interrupted: false };
        messages(&pieces.concat()).for_each(|message| answers.add(&message));
        answers
    }

    #[test]
    fn dump_is_complete_only_after_done() {
        let (one, end) = (answer(0xa00, 2, &[2, 0, 0, 0]), answer(DONE, 2, &[0; 4]));
        let part = answers(&[one.clone(), one.clone()]);
        assert!(!part.is_complete && part.taken.len() == 2);
        assert!(answers(&[one.clone(), end.clone()]).is_complete);
        assert!(answers(&[answer(0xa00, 2 | INTERRUPTED, &[2, 0, 0, 0]), end]).is_interrupted);
        let interrupted = answers(&[one, answer(DONE, 2, &(-(Errno::EINTR as i32)).to_ne_bytes())]);
        assert!(interrupted.is_interrupted && interrupted.first_error.is_none());
    }

    #[test]
    fn reports_first_error() {
        let code = |errno: Errno| answer(ERROR, 0, &(-(errno as i32)).to_ne_bytes());
        let all =
            answers(&[answer(ERROR, 0, &[0; 4]), code(Errno::ENOENT), code(Errno::EINVAL), answer(ERROR, 0, &[0; 4])]);
        assert!(all.first_error.unwrap().is_not_found());
    }
}
