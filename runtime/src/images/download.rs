//! Downloads a blob into the ingest directory. Interrupted downloads are resumed, even after a restart, and the digest
//! is verified over the whole blob.
//!
//! A partial download belongs to one repository. Otherwise a pull could take over the bytes of a private blob, or leave
//! wrong bytes for another tenant's pull.

use super::archive_limits::DiskBudget;
use super::digest::Digest;
use super::peer_registry::is_stale;
use super::pipeline::Written;
use super::registry::Session;
use super::store::Store;
use super::{ImageError, Progress};
use crate::dir_tree::discard;
use http::header::CONTENT_RANGE;
use http::{Response, StatusCode};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufWriter};
use tokio::sync::watch;

const ATTEMPTS: u32 = 4;
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const PROGRESS_INTERVAL_BYTES: u64 = 1 << 20;

/// The partial files being written. Two concurrent pulls may need the same blob.
static LOCKED_FILES: Mutex<Option<HashSet<PathBuf>>> = Mutex::new(None);

/// A blob that a manifest lists.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlobRef {
    pub digest: Digest,
    /// 0 if the manifest does not give it.
    pub size: u64,
}

/// A complete, verified blob. The file is deleted on drop.
pub(super) struct Blob {
    pub path: PathBuf,
}

impl Drop for Blob {
    fn drop(&mut self) {
        discard(&self.path);
    }
}

/// Exclusive access to a partial file.
struct PartialFileLock(PathBuf);

impl PartialFileLock {
    fn try_acquire(path: &Path) -> Option<Self> {
        let mut claimed = LOCKED_FILES.lock();
        claimed.get_or_insert_default().insert(path.to_path_buf()).then(|| Self(path.to_path_buf()))
    }
}

impl Drop for PartialFileLock {
    fn drop(&mut self) {
        if let Some(claimed) = LOCKED_FILES.lock().as_mut() {
            claimed.remove(&self.0);
        }
    }
}

/// Follows a download.
pub(super) struct Observer<F> {
    pub report: F,
    /// For a reader that does not wait for the end.
    pub written: watch::Sender<Written>,
}

impl<F: Fn(Progress)> Observer<F> {
    pub(super) fn progress_only(report: F) -> Self {
        Self { report, written: watch::Sender::new(None) }
    }

    fn set_written(&self, bytes: u64) {
        self.written.send_modify(|written| written.iter_mut().for_each(|(_, length)| *length = bytes));
    }
}

pub(super) async fn download(
    store: &Store,
    session: &Session<'_>,
    layer: BlobRef,
    observer: Observer<impl Fn(Progress)>,
) -> Result<Blob, ImageError> {
    let dir = store.ingest_dir();
    let shared = dir.join(partial_file_name(session, layer.digest));
    let claim = PartialFileLock::try_acquire(&shared);
    // Another pull is downloading this blob. Use a private, non-resumable copy instead of waiting.
    let own = claim.is_none().then(|| Blob { path: store.temporary(&dir) });
    let partial = own.as_ref().map_or(shared, |own| own.path.clone());
    let mut attempt = 0;
    loop {
        attempt += 1;
        let is_resumed = tokio::fs::try_exists(&partial).await.unwrap_or(false);
        match fetch(session, layer, &partial, &observer).await {
            Ok(()) => break,
            Err(error @ ImageError::Unreachable { .. }) if attempt < ATTEMPTS.min(session.attempts * 2) => {
                tracing::info!(digest = %layer.digest, %error, attempt, "blob download was interrupted; resuming");
                tokio::time::sleep(Duration::from_millis(250 << attempt)).await;
            }
            // The wrong bytes may be those of an earlier pull. They are discarded, so the next attempt starts over.
            Err(ImageError::DigestMismatch { .. }) if is_resumed && attempt == 1 => {}
            Err(error) => return Err(error),
        }
    }
    let path = store.temporary(&dir);
    tokio::fs::rename(&partial, &path).await.map_err(ImageError::io(&partial))?;
    Ok(Blob { path })
}

fn partial_file_name(session: &Session<'_>, digest: Digest) -> String {
    let endpoint = &session.endpoint;
    let target = endpoint.target(&session.repository, &format!("blobs/{digest}"));
    let url = format!("{}{target}", endpoint.authority);

    format!("{}.part", Digest::of(url.as_bytes()).hex())
}

/// Removes partial downloads that have not been resumed for a while.
pub(super) fn remove_stale(dir: &Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let is_partial = path.extension().is_some_and(|extension| extension == "part");
        if is_partial
            && is_stale(&entry)
            && let Some(_claim) = PartialFileLock::try_acquire(&path)
        {
            discard(&path);
        }
    }
}

/// Hashes the part of the blob that is already on disk.
async fn hash_existing(partial: &Path) -> std::io::Result<(Sha256, u64)> {
    let mut hasher = Sha256::new();
    let mut length = 0;
    let Ok(mut file) = File::open(partial).await else { return Ok((hasher, 0)) };
    let mut buffer = vec![0; 256 << 10];
    loop {
        let count = file.read(&mut buffer).await?;
        if count == 0 {
            return Ok((hasher, length));
        }
        hasher.update(&buffer[..count]);
        length += count as u64;
    }
}

async fn fetch(
    session: &Session<'_>,
    layer: BlobRef,
    partial: &Path,
    observer: &Observer<impl Fn(Progress)>,
) -> Result<(), ImageError> {
    let on_disk = ImageError::io(partial);
    let (mut hasher, mut done) = hash_existing(partial).await.map_err(&on_disk)?;
    let complete = layer.size > 0 && done >= layer.size;
    if !complete {
        let from = (done > 0).then_some(done);
        let response = session.get(&format!("blobs/{}", layer.digest), &[], from).await?;
        if response.status() == StatusCode::RANGE_NOT_SATISFIABLE || (done > 0 && starts_over(&response)) {
            discard(partial);
            (hasher, done) = (Sha256::new(), 0);
        }
        let response = if response.status() == StatusCode::RANGE_NOT_SATISFIABLE {
            session.get(&format!("blobs/{}", layer.digest), &[], None).await?
        } else {
            response
        };
        let file = File::options().create(true).read(true).append(true).open(partial).await.map_err(&on_disk)?;
        let readable = file.try_clone().await.map_err(&on_disk)?.into_std().await;
        observer.written.send_replace(Some((Arc::new(readable), done)));
        let mut file = BufWriter::with_capacity(2 << 20, file);
        let dir = partial.parent().unwrap_or(partial);
        let result = copy(response, (dir, &mut file), layer, &mut hasher, &mut done, observer).await;
        // Keep the received data for the next attempt.
        file.flush().await.map_err(&on_disk)?;
        observer.set_written(done);
        result?;
    }
    let actual = Digest::finish(hasher);
    if actual != layer.digest {
        discard(partial);
        let what = format!("layer from {}", session.endpoint.authority);
        return Err(ImageError::digest_mismatch(&what, layer.digest, actual));
    }
    Ok(())
}

/// Whether the response to a range request has the blob from its first byte. Some servers send a part with 200, and
/// some send the whole blob with 206, so `Content-Range` takes precedence.
fn starts_over<B>(response: &Response<B>) -> bool {
    let range = response.headers().get(CONTENT_RANGE).and_then(|value| value.to_str().ok());
    let first_byte = range.and_then(|range| range.strip_prefix("bytes ")?.split_once('-')?.0.parse::<u64>().ok());

    first_byte.map_or(response.status() == StatusCode::OK, |first_byte| first_byte == 0)
}

async fn copy(
    response: Response<hyper::body::Incoming>,
    (dir, file): (&Path, &mut BufWriter<File>),
    layer: BlobRef,
    hasher: &mut Sha256,
    done: &mut u64,
    observer: &Observer<impl Fn(Progress)>,
) -> Result<(), ImageError> {
    let broken = |reason: String| ImageError::Unreachable { host: "registry".into(), reason };
    let mut body = response.into_body();
    let mut reported = *done;
    let mut budget = DiskBudget::new(dir);
    loop {
        let frame = match tokio::time::timeout(STALL_TIMEOUT, body.frame()).await {
            Ok(Some(frame)) => frame.map_err(|e| broken(e.to_string()))?,
            Ok(None) => break,
            Err(_) => return Err(broken("the download stalled".into())),
        };
        let Ok(data) = frame.into_data() else { continue };
        // Stop at the declared size; the excess could fill the disk.
        if layer.size > 0 && *done + data.len() as u64 > layer.size {
            let what = format!("layer {}", layer.digest);
            return Err(ImageError::Malformed {
                what,
                reason: format!("it is larger than its declared size of {} bytes", layer.size),
            });
        }
        hasher.update(&data);
        budget.record_write(data.len() as u64).map_err(ImageError::io(dir))?;
        file.write_all(&data).await.map_err(ImageError::io(dir))?;
        *done += data.len() as u64;
        if *done - reported >= PROGRESS_INTERVAL_BYTES {
            reported = *done;
            file.flush().await.map_err(ImageError::io(dir))?;
            observer.set_written(*done);
            (observer.report)(Progress::Downloading {
                digest: layer.digest.to_string(),
                done: *done,
                total: layer.size,
            });
        }
    }
    if layer.size > 0 && *done < layer.size {
        return Err(broken(format!("the download ended after {done} of {} bytes", layer.size)));
    }
    (observer.report)(Progress::Downloading {
        digest: layer.digest.to_string(),
        done: *done,
        total: layer.size.max(*done),
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::SystemTime;

    #[test]
    fn removes_stale_partial_downloads() {
        let dir = tempfile::tempdir().unwrap();
        let partial = |name: &str, age: u64| {
            let path = dir.path().join(name);
            let file = std::fs::File::create(&path).unwrap();
            file.set_modified(SystemTime::now() - Duration::from_secs(age)).unwrap();
            path
        };
        let (old, new, busy) = (partial("a.part", 7200), partial("b.part", 60), partial("c.part", 7200));
        let _claim = PartialFileLock::try_acquire(&busy).unwrap();
        remove_stale(dir.path());
        assert!(!old.exists() && new.exists() && busy.exists());
    }

    #[test]
    fn content_range_decides_whether_a_download_is_resumed() {
        for (status, range, expected) in
            [(200, "", true), (206, "", false), (200, "bytes 5-9/10", false), (206, "bytes 0-9/10", true)]
        {
            let response = Response::builder().status(status).header(CONTENT_RANGE, range).body(()).unwrap();
            assert_eq!(starts_over(&response), expected, "{status} {range}");
        }
    }
}
