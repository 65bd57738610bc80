//! Writes the header of a yamux frame together with its body.
//!
//! yamux writes the two separately, which would cost a TLS record, a system call and a packet for each header. It
//! flushes after every frame, so a header without a body is not delayed.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(super) const HEADER_BYTES: usize = 12;

pub(super) struct FrameWriter<T> {
    inner: T,
    /// The bytes that wait for the next write or flush.
    header: Vec<u8>,
}

impl<T: AsyncWrite + Unpin> FrameWriter<T> {
    pub(super) fn new(inner: T) -> Self {
        Self { inner, header: Vec::new() }
    }

    /// Writes the whole header, and returns how many bytes of `body` were written with it.
    fn poll_write_header(&mut self, context: &mut Context<'_>, body: &[u8]) -> Poll<io::Result<usize>> {
        while !self.header.is_empty() {
            let parts = [IoSlice::new(&self.header), IoSlice::new(body)];
            let written = ready!(Pin::new(&mut self.inner).poll_write_vectored(context, &parts))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }

            let of_header = written.min(self.header.len());
            self.header.drain(..of_header);
            if written > of_header {
                return Poll::Ready(Ok(written - of_header));
            }
        }

        Poll::Ready(Ok(0))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for FrameWriter<T> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for FrameWriter<T> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.header.is_empty() && data.len() == HEADER_BYTES {
            this.header.extend_from_slice(data);
            return Poll::Ready(Ok(HEADER_BYTES));
        }

        match ready!(this.poll_write_header(context, data))? {
            0 => Pin::new(&mut this.inner).poll_write(context, data),
            written => Poll::Ready(Ok(written)),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_write_header(context, &[]))?;
        Pin::new(&mut this.inner).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_write_header(context, &[]))?;
        Pin::new(&mut this.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    const HEADER: &[u8; HEADER_BYTES] = b"twelve bytes";

    #[tokio::test]
    async fn a_header_waits_for_its_body_or_a_flush() {
        let mut writer = FrameWriter::new(Vec::new());

        writer.write_all(HEADER).await.unwrap();
        assert!(writer.inner.is_empty());
        writer.write_all(b", body, ").await.unwrap();
        assert_eq!(writer.inner, b"twelve bytes, body, ");

        writer.write_all(HEADER).await.unwrap();
        writer.flush().await.unwrap();
        assert_eq!(writer.inner, b"twelve bytes, body, twelve bytes");
    }

    #[tokio::test]
    async fn partial_writes_lose_nothing() {
        let parts: [&[u8]; 5] = [HEADER, b"a body that is longer", HEADER, HEADER, HEADER];

        for space in 1..=2 * HEADER_BYTES {
            let (near, mut far) = tokio::io::duplex(space);
            let mut writer = FrameWriter::new(near);
            let mut received = Vec::new();
            let send = async {
                for part in parts {
                    writer.write_all(part).await?;
                }
                writer.shutdown().await
            };

            tokio::try_join!(send, far.read_to_end(&mut received)).unwrap();

            assert_eq!(received, parts.concat());
        }
    }
}
