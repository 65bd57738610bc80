//! A non-blocking framed connection of the shim's event loop.

use super::write_queue::WriteQueue;
use crate::protocol::{self, Kind};
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

/// While this many bytes are queued, the data sources are not read.
const HIGH_WATER: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct Connection {
    stream: UnixStream,
    incoming: Vec<u8>,
    outgoing: WriteQueue,
    closed: bool,
    /// Close the connection once the queue is empty.
    finishing: bool,
}

impl Connection {
    pub(super) fn new(stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self { stream, incoming: Vec::new(), outgoing: WriteQueue::default(), closed: false, finishing: false })
    }

    pub(super) fn send(&mut self, kind: Kind, payload: &[u8]) {
        if self.closed {
            return;
        }

        let header = protocol::header(kind, payload.len());
        self.closed = self.outgoing.write(&mut self.stream, [&header, payload]).is_err();
    }

    /// Closes after what is queued has been sent.
    pub(super) fn finish(&mut self) {
        self.finishing = true;
        self.flush();
    }

    pub(super) fn flush(&mut self) {
        self.closed = self.closed || self.outgoing.flush(&mut self.stream).is_err();
        self.closed |= self.finishing && self.outgoing.is_empty();
    }

    /// Reads the available data and returns the complete frames.
    pub(super) fn receive(&mut self, buffer: &mut [u8]) -> Vec<(Kind, Vec<u8>)> {
        match self.stream.read(buffer) {
            Ok(0) => self.closed = true,
            Ok(count) => self.incoming.extend_from_slice(&buffer[..count]),
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Err(_) => self.closed = true,
        }
        let mut frames = Vec::new();
        while let Some(frame) = self.take_frame() {
            frames.push(frame);
        }
        frames
    }

    fn take_frame(&mut self) -> Option<(Kind, Vec<u8>)> {
        let head: [u8; protocol::HEADER] = self.incoming.get(..protocol::HEADER)?.try_into().ok()?;
        let Some((kind, length)) = protocol::parse_header(head) else {
            self.closed = true;
            self.incoming.clear();
            return None;
        };
        let end = protocol::HEADER + length;
        let payload = self.incoming.get(protocol::HEADER..end)?.to_vec();
        self.incoming.drain(..end);
        if self.incoming.is_empty() {
            self.incoming.shrink_to(4 << 10);
        }
        Some((kind, payload))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed
    }

    pub(super) fn wants_to_send(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether the send queue is below the high-water mark.
    pub(super) fn has_capacity(&self) -> bool {
        self.closed || self.outgoing.len() < HIGH_WATER
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn reassembles_split_frames() {
        let (near, mut far) = UnixStream::pair().unwrap();
        let mut connection = Connection::new(near).unwrap();
        let mut bytes = protocol::header(Kind::Stdin, 3).to_vec();
        bytes.extend(b"abc");
        bytes.extend(protocol::header(Kind::StdinEnd, 0));
        let mut buffer = [0; 64];
        far.write_all(&bytes[..4]).unwrap();
        assert!(connection.receive(&mut buffer).is_empty());
        far.write_all(&bytes[4..]).unwrap();
        let frames = connection.receive(&mut buffer);
        assert_eq!(frames, [(Kind::Stdin, b"abc".to_vec()), (Kind::StdinEnd, Vec::new())]);
        drop(far);
        assert!(connection.receive(&mut buffer).is_empty());
        assert!(connection.is_closed());
    }

    #[test]
    fn slow_reader_causes_backpressure() {
        let (near, _far) = UnixStream::pair().unwrap();
        let mut connection = Connection::new(near).unwrap();
        for _ in 0..16 {
            connection.send(Kind::Stdout, &[0; 64 << 10]);
        }
        assert!(!connection.has_capacity());
        assert!(connection.wants_to_send());
    }
}
