//! Readers that let the download, the decompression and the unpacking of a layer run at the same time.

use super::compression::{Window, decompress_with};
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, mpsc};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const CHUNK_BYTES: usize = 256 << 10;
/// How far the decompression may be ahead of the unpacking.
const QUEUED_CHUNKS: usize = 8;

/// The file of a download, and how many bytes of it are written. A download that starts over has a new file.
pub(super) type Written = Option<(Arc<File>, u64)>;

/// Reads a download as it arrives, and blocks at its end until the sender is dropped. The bytes are not verified.
pub(super) struct GrowingFile {
    written: watch::Receiver<Written>,
    position: u64,
    runtime: Handle,
}

impl GrowingFile {
    /// Waits for the first bytes. Returns `None` if the download ends without them.
    pub(super) async fn open(mut written: watch::Receiver<Written>) -> Option<Self> {
        written.wait_for(Option::is_some).await.ok()?;
        Some(Self { written, position: 0, runtime: Handle::current() })
    }
}

impl Read for GrowingFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let has_more = |written: &Written| written.as_ref().is_some_and(|(_, length)| *length > self.position);
        let written = self.runtime.block_on(self.written.wait_for(has_more)).ok().and_then(|written| written.clone());
        let Some((file, length)) = written else { return Ok(0) };
        let count = usize::try_from(length - self.position).unwrap_or(usize::MAX).min(buffer.len());
        let count = file.read_at(&mut buffer[..count], self.position)?;
        self.position += count as u64;
        Ok(count)
    }
}

/// Calls `consume` with the decompressed `source`, which another thread produces.
pub(super) fn decompress_ahead<T>(
    source: impl Read + Send,
    window: Window,
    consume: impl FnOnce(Chunks) -> T,
) -> io::Result<T> {
    let (sender, receiver) = mpsc::sync_channel(QUEUED_CHUNKS);
    std::thread::scope(|scope| {
        std::thread::Builder::new().name("decompress".to_owned()).spawn_scoped(scope, move || {
            if let Err(error) = produce(source, window, &sender) {
                drop(sender.send(Err(error)));
            }
        })?;
        Ok(consume(Chunks { receiver, current: Cursor::default() }))
    })
}

fn produce(source: impl Read, window: Window, chunks: &mpsc::SyncSender<io::Result<Vec<u8>>>) -> io::Result<()> {
    let mut plain = decompress_with(source, window)?;
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let count = plain.read(&mut chunk)?;
        chunk.truncate(count);
        if count == 0 || chunks.send(Ok(chunk)).is_err() {
            return Ok(());
        }
    }
}

pub(super) struct Chunks {
    receiver: mpsc::Receiver<io::Result<Vec<u8>>>,
    current: Cursor<Vec<u8>>,
}

impl Read for Chunks {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.position() == self.current.get_ref().len() as u64 {
            self.current = Cursor::new(self.receiver.recv().unwrap_or(Ok(Vec::new()))?);
        }
        self.current.read(buffer)
    }
}

/// A reader that fails after the cancellation. A small layer can take many minutes to decompress.
pub(super) struct Cancellable<'a, R> {
    pub inner: R,
    pub cancellation: &'a CancellationToken,
}

impl<R: Read> Read for Cancellable<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.cancellation.is_cancelled() {
            return Err(io::Error::other("the pull was cancelled"));
        }
        self.inner.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(mut reader: impl Read) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes).map(|_| bytes)
    }

    #[test]
    fn passes_on_data_and_errors_and_ends_with_the_consumer() {
        let plain: Vec<u8> = (0..CHUNK_BYTES * 3).map(|index| index.to_le_bytes()[1]).collect();
        let compressed = zstd::encode_all(&plain[..], 1).unwrap();
        assert_eq!(decompress_ahead(&compressed[..], Window::Small, read_all).unwrap().unwrap(), plain);
        decompress_ahead(&compressed[..compressed.len() - 1], Window::Small, read_all).unwrap().unwrap_err();
        decompress_ahead(io::repeat(0), Window::Small, drop).unwrap();
    }

    #[tokio::test]
    async fn follows_a_download_that_starts_over() {
        let file = |text: &str| {
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(text.as_bytes(), 0).unwrap();
            Arc::new(file)
        };
        let (sender, receiver) = watch::channel(Some((file("abc?"), 3)));
        let mut growing = GrowingFile::open(receiver).await.unwrap();
        let reading = tokio::task::spawn_blocking(move || {
            let mut start = [0; 8];
            assert_eq!(growing.read(&mut start).unwrap(), 3);
            (start, growing)
        });
        let (start, growing) = reading.await.unwrap();
        let rest = tokio::task::spawn_blocking(move || read_all(growing).unwrap());
        sender.send_replace(Some((file("a"), 1)));
        sender.send_replace(Some((file("abcde"), 5)));
        drop(sender);
        assert_eq!([&start[..3], &rest.await.unwrap()].concat(), b"abcde");
    }
}
