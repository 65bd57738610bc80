//! Copies byte streams in large chunks, without holding a buffer while the source is idle.
//!
//! System calls and wake-ups dominate the cost of a stream, so a bulk transfer needs large reads. Most streams are idle
//! terminals, so each read allocates its own buffer, and frees it at once if no data is available.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::{Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The size of the send buffer of rustls. One byte more costs a second system call, packet and wake-up.
pub const WRITE_BYTES: usize = 64 << 10;
/// A chunk fits one write with the headers of a tunnel.
pub const CHUNK_BYTES: usize = 63 << 10;
/// This much of a pod's output fits one chunk with the headers of WebSocket and SPDY.
pub const PAYLOAD_BYTES: usize = 60 << 10;

/// Returns the data of one read, which is empty at EOF. It never waits for a chunk to fill, and is cancel safe.
pub async fn read_chunk(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    read_up_to(from, CHUNK_BYTES).await
}

async fn read_up_to(from: &mut (impl AsyncRead + Unpin), bytes: usize) -> io::Result<Vec<u8>> {
    poll_fn(|context| {
        let mut chunk = Vec::with_capacity(bytes);
        ready!(pin!(from.read_buf(&mut chunk)).poll(context))?;
        Poll::Ready(Ok(chunk))
    })
    .await
}

/// Copies until EOF, and then shuts `to` down.
///
/// Each chunk is delivered before the next read. `tokio::io::copy` reads ahead and loses its buffer if that read fails,
/// as it does when a client resets its stream or closes TLS without `close_notify`.
pub async fn copy(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    copy_in_chunks(from, to, CHUNK_BYTES).await
}

/// Like [`copy`], for a writer that adds frame headers.
pub async fn copy_payload(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    copy_in_chunks(from, to, PAYLOAD_BYTES).await
}

async fn copy_in_chunks(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    bytes: usize,
) -> io::Result<()> {
    loop {
        let chunk = read_up_to(from, bytes).await?;
        if chunk.is_empty() {
            break;
        }

        to.write_all(&chunk).await?;
        drop(chunk);
        to.flush().await?;
    }

    to.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pipe::duplex;

    #[tokio::test]
    async fn a_read_takes_a_whole_chunk() {
        let data = vec![7; CHUNK_BYTES + 1];
        let mut from = data.as_slice();

        for expected in [CHUNK_BYTES, 1, 0] {
            assert_eq!(read_chunk(&mut from).await.unwrap().len(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_byte_passes_a_buffered_writer_without_delay() {
        let (mut keyboard, mut from) = duplex(16);
        let (to, mut screen) = duplex(16);
        tokio::spawn(async move { copy(&mut from, &mut tokio::io::BufWriter::new(to)).await });
        let began = tokio::time::Instant::now();

        keyboard.write_all(b"k").await.unwrap();

        let echo = tokio::time::timeout(std::time::Duration::from_secs(1), screen.read_u8()).await;
        assert_eq!(echo.unwrap().unwrap(), b'k');
        assert!(began.elapsed().is_zero());
    }

    #[tokio::test]
    async fn random_data_and_its_end_arrive_unchanged() {
        let mut data = vec![0; 5 * CHUNK_BYTES + 17];
        rand::fill(data.as_mut_slice());
        let mut from = data.as_slice();
        let (mut to, mut end) = duplex(10_007);
        let mut received = Vec::new();

        tokio::try_join!(copy(&mut from, &mut to), end.read_to_end(&mut received)).unwrap();

        assert!(received == data);
    }
}
