//! Reads, writes and lists objects that fit in memory, for backup repositories. Names are relative to the folder.

use super::transport::{self, Content};
use super::{S3Bucket, SIGNED_URL_TTL, sign_upload, xml};
use crate::snapshot::settings::S3Settings;
use anyhow::Context;
use bytes::Bytes;
use http::Method;
use rusty_s3::S3Action;
use std::ops::Range;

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
        match self.exchange.get(sign, range, most).await {
            Err(error) if transport::is_not_found(&error) => Ok(None),
            read => read.map(Some).with_context(|| format!("cannot download {}", self.display_url(&key))),
        }
    }

    pub(crate) async fn write_key(&self, name: &str, content: Bytes) -> anyhow::Result<()> {
        let S3Settings { bucket, credentials, folder, .. } = &self.settings;
        let key = format!("{folder}{name}");
        let content = Content::object(content);
        let sign = || sign_upload(bucket.put_object(Some(credentials), &key), &content);
        let sent = self.exchange.send(Method::PUT, sign, &content).await;
        sent.map(drop).with_context(|| format!("cannot upload to {}", self.display_url(&key)))
    }

    /// Deletes an object. A missing object is not an error.
    pub(crate) async fn remove_key(&self, name: &str) -> anyhow::Result<()> {
        let S3Settings { bucket, credentials, folder, .. } = &self.settings;
        let key = format!("{folder}{name}");
        let sign = || bucket.delete_object(Some(credentials), &key).sign(SIGNED_URL_TTL);
        match self.exchange.send(Method::DELETE, sign, &Content::default()).await {
            Err(error) if transport::is_not_found(&error) => Ok(()),
            deleted => deleted.map(drop).with_context(|| format!("cannot delete {}", self.display_url(&key))),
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
            let response = self.exchange.send(Method::GET, sign, &Content::default()).await;
            let page =
                xml::listing(response.with_context(|| format!("cannot list {}", self.display_url(&prefix)))?.body())?;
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
