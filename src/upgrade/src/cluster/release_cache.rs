//! The executables that a server holds for the other machines, in `DATA_DIR/upgrade/releases`.
//!
//! Each file is named after the executable's SHA-256. It contains the signed checksums as a line of JSON, and then the
//! executable. A file gets that name only after the signature and the SHA-256 were verified and the file was synced.

use super::connection::{CHUNK_BYTES, MAX_MESSAGE_BYTES, Reader, json_line, read_line};
use super::protocol::Header;
use super::release_source::{ReleaseSource, copy_verified};
use super::resources::Executables;
use crate::machine::{MAX_EXECUTABLE_BYTES, SignedChecksums, check_free_space, executable_name};
use anyhow::{Context, ensure};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncWriteExt as _, BufReader};

#[derive(Clone)]
pub struct ReleaseCache {
    directory: PathBuf,
    /// The public key that releases must be signed with.
    key: PathBuf,
}

impl ReleaseCache {
    pub fn new(data_dir: &Path, release_key: &Path) -> Self {
        Self { directory: data_dir.join("upgrade/releases"), key: release_key.to_owned() }
    }

    fn path(&self, sha256: &str) -> anyhow::Result<PathBuf> {
        ensure!(sha256.len() == 64 && sha256.bytes().all(|byte| byte.is_ascii_hexdigit()), "the SHA-256 is not valid");
        Ok(self.directory.join(sha256))
    }

    pub(super) fn contains(&self, sha256: &str) -> bool {
        self.path(sha256).is_ok_and(|path| path.exists())
    }

    pub(super) fn check_space(&self, bytes: u64) -> anyhow::Result<()> {
        check_free_space(&self.directory, bytes)
    }

    /// Opens an executable.
    pub(super) async fn open(&self, sha256: &str) -> anyhow::Result<(Header, Reader)> {
        let file = tokio::fs::File::open(self.path(sha256)?).await?;
        let length = file.metadata().await?.len();
        let mut content: Reader = Box::pin(BufReader::with_capacity(CHUNK_BYTES, file));
        let line = read_line(&mut content, MAX_MESSAGE_BYTES).await?;
        let header = Header { release: serde_json::from_slice(&line)?, size: length.saturating_sub(line.len() as u64) };
        Ok((header, content))
    }

    /// Fetches an architecture's executable, unless it is here already. Returns its SHA-256.
    pub(super) async fn download(&self, source: &ReleaseSource, architecture: &str) -> anyhow::Result<String> {
        let release = source.checksums(architecture).await?;
        let sha256 = release.verify(&self.key, architecture)?;
        if let Ok(file) = std::fs::File::open(self.path(&sha256)?) {
            // The time protects the file from `prune` until the plan lists it.
            file.set_modified(SystemTime::now())?;
            return Ok(sha256);
        }
        let (size, mut content) = source.executable(architecture).await?;
        self.import(architecture, &release, size.unwrap_or(MAX_EXECUTABLE_BYTES), &mut content).await
    }

    /// Verifies and stores an executable of at most `size` bytes. Returns its SHA-256.
    pub(super) async fn import(
        &self,
        architecture: &str,
        release: &SignedChecksums,
        size: u64,
        content: &mut Reader,
    ) -> anyhow::Result<String> {
        let sha256 = release.verify(&self.key, architecture)?;
        let (path, line) = (self.path(&sha256)?, json_line(release));
        ensure!(line.len() as u64 <= MAX_MESSAGE_BYTES / 4, "the checksum file is too large for an rk release");
        self.check_space(size)?;
        let failed = || format!("cannot write to {}", self.directory.display());
        let directory = self.directory.clone();
        let temporary = tokio::task::spawn_blocking(move || {
            durable::create_dir_all_with_mode(&directory, 0o700)?;
            tempfile::NamedTempFile::new_in(&directory)
        });
        let (file, temporary) = temporary.await?.with_context(failed)?.into_parts();
        let mut file = tokio::fs::File::from_std(file);
        file.write_all(&line).await.with_context(failed)?;
        copy_verified(content, &mut file, Some(size), &sha256, &executable_name(architecture)).await?;
        file.sync_all().await.with_context(failed)?;
        let renamed = tokio::task::spawn_blocking(move || {
            temporary.persist(&path)?;
            durable::sync_parent(&path)
        });
        renamed.await?.with_context(failed)?;
        Ok(sha256)
    }

    /// Deletes the files that are not in `keep`, unless they are newer than `min_age`.
    pub(super) async fn prune(&self, keep: &Executables, min_age: Duration) {
        let Ok(mut entries) = tokio::fs::read_dir(&self.directory).await else { return };
        while let Ok(Some(entry)) = entries.next_entry().await {
            let modified = entry.metadata().await.and_then(|metadata| metadata.modified());
            let is_recent = modified.is_ok_and(|modified| modified.elapsed().unwrap_or_default() < min_age);
            if !is_recent
                && !keep.values().any(|sha256| entry.file_name() == sha256.as_str())
                && let Err(error) = tokio::fs::remove_file(entry.path()).await
            {
                tracing::warn!(path = %entry.path().display(), %error, "cannot delete an unused release");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn prunes_only_old_files_that_the_plan_does_not_list() {
        let data_dir = tempfile::tempdir().unwrap();
        let cache = ReleaseCache::new(data_dir.path(), Path::new("key.pem"));
        std::fs::create_dir_all(&cache.directory).unwrap();
        let [listed, unlisted, recent] = ["a", "b", "c"].map(|digit| digit.repeat(64));
        for (name, time) in
            [(&listed, SystemTime::UNIX_EPOCH), (&unlisted, SystemTime::UNIX_EPOCH), (&recent, SystemTime::now())]
        {
            std::fs::File::create(cache.path(name).unwrap()).unwrap().set_modified(time).unwrap();
        }
        cache.prune(&[("amd64".to_owned(), listed.clone())].into(), Duration::from_secs(3600)).await;
        assert_eq!([&listed, &unlisted, &recent].map(|name| cache.contains(name)), [true, false, true]);
        cache.prune(&Executables::new(), Duration::ZERO).await;
        assert_eq!(std::fs::read_dir(&cache.directory).unwrap().count(), 0);
    }

    #[test]
    fn a_name_cannot_leave_the_directory() {
        let cache = ReleaseCache::new(Path::new("data"), Path::new("key.pem"));
        assert!(cache.path(&format!("../{}", "a".repeat(61))).is_err());
    }
}
