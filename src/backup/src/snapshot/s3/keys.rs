//! Reads, writes and lists objects that fit in memory, for backup repositories. Names are relative to the folder.

use super::{S3Bucket, SIGNED_URL_TTL, transport};
use crate::snapshot::settings::S3Settings;
use anyhow::Context;
use bytes::Bytes;
use http::Method;
use rusty_s3::S3Action;
use rusty_s3::actions::ListObjectsV2;
use std::ops::Range;

/// The limit for the response to a PUT request.
const MAX_RESPONSE_BYTES: u64 = 1 << 20;

impl S3Bucket {
    /// Reads an object or a part of it. `None` if it does not exist.
    pub(crate) async fn read_key(
        &self,
        name: &str,
        range: Option<Range<u64>>,
        most: u64,
    ) -> anyhow::Result<Option<Bytes>> {
        let S3Settings { bucket, credentials, folder, .. } = &self.settings;
        let key = format!("{folder}{name}");
        let sign = || bucket.get_object(Some(credentials), &key).sign(SIGNED_URL_TTL);
        match self.exchange.bytes(Method::GET, sign, range, Bytes::new(), most).await {
            Err(error) if transport::is_not_found(&error) => Ok(None),
            read => read.map(Some).with_context(|| format!("download {}", self.display_url(&key))),
        }
    }

    pub(crate) async fn write_key(&self, name: &str, content: Bytes) -> anyhow::Result<()> {
        let S3Settings { bucket, credentials, folder, .. } = &self.settings;
        let key = format!("{folder}{name}");
        let sign = || bucket.put_object(Some(credentials), &key).sign(SIGNED_URL_TTL);
        let sent = self.exchange.bytes(Method::PUT, sign, None, content, MAX_RESPONSE_BYTES).await;
        sent.map(drop).with_context(|| format!("upload to {}", self.display_url(&key)))
    }

    /// Deletes an object. A missing object is not an error.
    pub(crate) async fn remove_key(&self, name: &str) -> anyhow::Result<()> {
        let S3Settings { bucket, credentials, folder, .. } = &self.settings;
        let key = format!("{folder}{name}");
        let sign = || bucket.delete_object(Some(credentials), &key).sign(SIGNED_URL_TTL);
        match self.exchange.send(Method::DELETE, sign, None).await {
            Err(error) if transport::is_not_found(&error) => Ok(()),
            deleted => deleted.map(drop).with_context(|| format!("delete {}", self.display_url(&key))),
        }
    }

    /// Calls `each` with the key and size of every object whose name starts with `prefix`. Keys may be URL-encoded.
    pub(crate) async fn list_keys(&self, prefix: &str, each: &mut dyn FnMut(&str, u64)) -> anyhow::Result<()> {
        let S3Settings { bucket, credentials, folder, .. } = &self.settings;
        let prefix = format!("{folder}{prefix}");
        let mut after: Option<String> = None;
        loop {
            let sign = || {
                let mut list = bucket.list_objects_v2(Some(credentials));
                list.with_prefix(prefix.as_str());
                if let Some(after) = &after {
                    list.with_continuation_token(after.as_str());
                }
                list.sign(SIGNED_URL_TTL)
            };
            let text = self.exchange.text(Method::GET, sign, None).await;
            let text = text.with_context(|| format!("list {}", self.display_url(&prefix)))?;
            let page = ListObjectsV2::parse_response(&text).map_err(anyhow::Error::msg);
            let page = page.context("cannot parse the S3 object listing")?;
            for object in &page.contents {
                each(&object.key, object.size.context("the S3 object listing has no sizes")?);
            }
            after = page.next_continuation_token;
            if after.is_none() {
                return Ok(());
            }
        }
    }
}
