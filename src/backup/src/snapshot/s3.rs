//! Snapshot storage in an S3-compatible bucket. `rusty-s3` signs the requests, and rk's own dialer sends them.
//!
//! Signed URLs contain the access key ID and a signature, so they are never logged. Object keys are validated to have
//! no empty, `.` or `..` segments.

pub(crate) mod fuzz;
mod keys;
mod retry;
mod stall;
mod transport;
mod xml;

use super::catalog::{self, SnapshotEntry, SnapshotState};
use super::settings::S3Settings;
use anyhow::{Context, ensure};
use http::Method;
use rusty_s3::S3Action;
use std::path::Path;
use std::time::Duration;
use storage::archive;
use tokio::fs::File;
use transport::{CONTENT_MD5, Content, S3ErrorResponse, S3Transport};

/// The validity of a signed URL. Each attempt signs a new one.
const SIGNED_URL_TTL: Duration = Duration::from_secs(3600);
/// S3's limit for a multipart upload.
const MAX_PARTS: u64 = 10_000;
/// A prefix of this size contains almost every snapshot header.
const HEADER_PREFETCH_BYTES: u64 = 128 << 10;

/// A client for one bucket.
pub(crate) struct S3Bucket {
    settings: S3Settings,
    exchange: S3Transport,
}

impl S3Bucket {
    pub(crate) fn new(settings: &S3Settings) -> anyhow::Result<Self> {
        let exchange = S3Transport::new(settings)?;
        Ok(Self { settings: settings.clone(), exchange })
    }

    /// The `s3://` URL of a key, for messages.
    fn display_url(&self, key: &str) -> String {
        format!("s3://{}/{key}", self.settings.bucket.name())
    }

    fn key(&self, name: &str) -> anyhow::Result<String> {
        ensure!(
            catalog::is_valid_name(name),
            "{name:?} is not a valid snapshot name: use letters, digits, '-', '.' and '_'"
        );
        Ok(format!("{}{name}", self.settings.folder))
    }

    /// Uploads a file under its own name.
    pub(super) async fn upload(&self, path: &Path) -> anyhow::Result<()> {
        let name = path.file_name().and_then(|name| name.to_str()).context("the file has no name")?;
        let key = self.key(name)?;
        let size = tokio::fs::metadata(path)
            .await
            .with_context(|| format!("cannot read the metadata of {}", path.display()))?
            .len();
        // Upload large files in parts, which can be retried separately.
        let sent = match size <= self.settings.part_size {
            true => self.put(&key, path, size).await,
            false => self.put_parts(&key, path, size).await,
        };
        sent.with_context(|| format!("cannot upload to {}", self.display_url(&key)))?;
        tracing::info!(place = self.display_url(&key), size, "snapshot uploaded");
        Ok(())
    }

    async fn put(&self, key: &str, path: &Path, size: u64) -> anyhow::Result<()> {
        let S3Settings { bucket, credentials, .. } = &self.settings;
        let content = Content::file(path, 0..size).await?;
        let sign = || sign_upload(bucket.put_object(Some(credentials), key), &content);
        self.exchange.send(Method::PUT, sign, &content).await.map(drop)
    }

    async fn put_parts(&self, key: &str, path: &Path, size: u64) -> anyhow::Result<()> {
        let S3Settings { bucket, credentials, .. } = &self.settings;
        let sign = || bucket.create_multipart_upload(Some(credentials), key).sign(SIGNED_URL_TTL);
        let id = xml::upload_id(self.exchange.send(Method::POST, sign, &Content::default()).await?.body())?;
        let outcome = self.finish_parts(key, &id, path, size).await;
        if outcome.is_err() {
            // Abandoned parts are billed, so abort the upload.
            let sign = || bucket.abort_multipart_upload(Some(credentials), key, &id).sign(SIGNED_URL_TTL);
            if let Err(error) = self.exchange.send(Method::DELETE, sign, &Content::default()).await {
                tracing::warn!(
                    place = self.display_url(key),
                    error = format!("{error:#}"),
                    "cannot abort the multipart upload; its parts remain in the bucket"
                );
            }
        }
        outcome
    }

    async fn finish_parts(&self, key: &str, id: &str, path: &Path, size: u64) -> anyhow::Result<()> {
        let S3Settings { bucket, credentials, .. } = &self.settings;
        let part = self.settings.part_size.max(size.div_ceil(MAX_PARTS));
        let mut tags = Vec::new();
        for (number, from) in (1u16..).zip((0..size).step_by(usize::try_from(part)?)) {
            let content = Content::file(path, from..size.min(from + part)).await?;
            let sign = || sign_upload(bucket.upload_part(Some(credentials), key, number, id), &content);
            let response = self.exchange.send(Method::PUT, sign, &content).await?;
            let tag = response.headers().get(http::header::ETAG).and_then(|tag| tag.to_str().ok());
            tags.push(tag.context("S3 returned no ETag for an uploaded part")?.to_owned());
        }
        let tags = || tags.iter().map(String::as_str);
        let sign = || bucket.complete_multipart_upload(Some(credentials), key, id, tags()).sign(SIGNED_URL_TTL);
        let body = bucket.complete_multipart_upload(Some(credentials), key, id, tags()).body();
        let completed = self.exchange.send(Method::POST, sign, &Content::text(body)).await;
        completed.map(drop).context("S3 could not complete the multipart upload")
    }

    /// Downloads an object to a file. An interrupted attempt restarts from the beginning.
    pub(super) async fn download(&self, key: &str, target: &Path) -> anyhow::Result<()> {
        let S3Settings { bucket, credentials, .. } = &self.settings;
        ensure!(is_key(key), "{key:?} is not a valid S3 key for a snapshot");
        let sign = || bucket.get_object(Some(credentials), key).sign(SIGNED_URL_TTL);
        let file = File::options().write(true).create_new(true).mode(0o600).open(target).await?;
        let fetched = self.exchange.fetch(sign, &file).await;
        fetched.with_context(|| format!("cannot download {}", self.display_url(key)))?;
        file.sync_all().await.context("cannot write the download")
    }

    /// Downloads a snapshot by name from `--s3-folder`.
    pub(super) async fn download_named(&self, name: &str, target: &Path) -> anyhow::Result<()> {
        self.download(&self.key(name)?, target).await
    }

    /// Lists `--s3-folder`, newest first, by reading each object's header.
    pub(super) async fn list(&self) -> anyhow::Result<Vec<SnapshotEntry>> {
        let mut entries = Vec::new();
        let mut more = None;
        loop {
            let page = self
                .page(more.as_deref())
                .await
                .with_context(|| format!("cannot list {}", self.display_url(&self.settings.folder)))?;
            for object in page.contents {
                let Some(name) = object.key.strip_prefix(&self.settings.folder) else { continue };
                if name.is_empty() || name.contains('/') {
                    continue;
                }
                let state = self.read_state(&object.key, object.size.unwrap_or(0)).await?;
                let (name, location) = (name.to_owned(), self.display_url(&object.key));
                entries.push(SnapshotEntry { name, location, size: object.size.unwrap_or(0), state });
            }
            more = page.next_continuation_token;
            if more.is_none() {
                break;
            }
        }
        catalog::sort(&mut entries);
        Ok(entries)
    }

    async fn page(&self, after: Option<&str>) -> anyhow::Result<rusty_s3::actions::ListObjectsV2Response> {
        let S3Settings { bucket, credentials, folder, .. } = &self.settings;
        let sign = || {
            let mut list = bucket.list_objects_v2(Some(credentials));
            list.with_delimiter("/");
            if !folder.is_empty() {
                list.with_prefix(folder.as_str());
            }
            if let Some(after) = after {
                list.with_continuation_token(after);
            }
            list.sign(SIGNED_URL_TTL)
        };
        xml::listing(self.exchange.send(Method::GET, sign, &Content::default()).await?.body())
    }

    /// Fails if the endpoint is unavailable, which says nothing about the object.
    async fn read_state(&self, key: &str, size: u64) -> anyhow::Result<SnapshotState> {
        let S3Settings { bucket, credentials, .. } = &self.settings;
        if !is_key(key) || size == 0 {
            return Ok(SnapshotState::Bad { error: "the object is not an rk snapshot".to_owned() });
        }
        let sign = || bucket.get_object(Some(credentials), key).sign(SIGNED_URL_TTL);
        let head = async {
            let head = self.exchange.get(sign, Some(0..HEADER_PREFETCH_BYTES), HEADER_PREFETCH_BYTES).await?;
            match archive::head_bytes(&head) {
                Some(all) if all > head.len() as u64 => self.exchange.get(sign, Some(0..all), all).await,
                _ => Ok(head),
            }
        };
        Ok(match head.await {
            Ok(head) => SnapshotState::from_result(archive::describe_bytes(Path::new(&self.display_url(key)), &head)),
            Err(error) if error.is::<S3ErrorResponse>() => SnapshotState::Bad { error: format!("{error:#}") },
            Err(error) => return Err(error.context(format!("cannot read {}", self.display_url(key)))),
        })
    }

    /// Removes all but the newest `keep` snapshots with this node and base name, and returns the removed names.
    pub(super) async fn prune(&self, base: &str, node: &str, keep: usize) -> anyhow::Result<Vec<String>> {
        let entries = self.list().await?;
        let mut removed = Vec::new();
        for entry in catalog::beyond_retention(&entries, base, node, keep) {
            self.delete(&entry.name).await?;
            removed.push(entry.name.clone());
        }
        Ok(removed)
    }

    /// Deletes an object. A missing object is not an error.
    pub(super) async fn delete(&self, name: &str) -> anyhow::Result<()> {
        let S3Settings { bucket, credentials, .. } = &self.settings;
        let key = self.key(name)?;
        let sign = || bucket.delete_object(Some(credentials), &key).sign(SIGNED_URL_TTL);
        match self.exchange.send(Method::DELETE, sign, &Content::default()).await {
            // Unlike Amazon S3, Google Cloud Storage reports a missing object.
            Err(error) if error.downcast_ref().is_some_and(|error: &S3ErrorResponse| error.code() == "NoSuchKey") => {
                Ok(())
            }
            deleted => deleted.map(drop).with_context(|| format!("cannot delete {}", self.display_url(&key))),
        }
    }
}

/// The signature covers the checksum, and so the content.
fn sign_upload<'a>(mut action: impl S3Action<'a>, content: &Content<'_>) -> url::Url {
    if let Some(md5) = &content.md5 {
        action.headers_mut().insert(CONTENT_MD5, md5.clone());
    }
    action.sign(SIGNED_URL_TTL)
}

/// Whether the key can be represented in a URL path.
fn is_key(key: &str) -> bool {
    !key.is_empty() && key.split('/').all(|part| !matches!(part, "" | "." | ".."))
}
