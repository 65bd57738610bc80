//! Watches that restart when they end, and the background tasks that run them. Each restart counts as an error.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::{Bytes, Incoming};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use super::http2_client::Client;

const RESTART_DELAY: Duration = Duration::from_millis(500);
/// The timeout is longer than any run.
const WATCH_QUERY: &str = "watch=true&allowWatchBookmarks=true&timeoutSeconds=86400";

/// Starts background tasks and reports their failures. The tasks end with their runtime.
#[derive(Clone)]
pub(super) struct Tasks(mpsc::UnboundedSender<anyhow::Error>);

impl Tasks {
    pub(super) fn new() -> (Self, mpsc::UnboundedReceiver<anyhow::Error>) {
        let (sender, failures) = mpsc::unbounded_channel();
        (Self(sender), failures)
    }

    pub(super) fn spawn(&self, task: impl Future<Output = anyhow::Result<()>> + Send + 'static) {
        let failures = self.0.clone();
        tokio::spawn(async move {
            if let Err(error) = task.await {
                // The receiver is dropped only when the run has ended.
                failures.send(error).unwrap_or_default();
            }
        });
    }
}

#[derive(Deserialize)]
pub(super) struct List<T> {
    pub(super) metadata: ListMetadata,
    items: Option<Vec<T>>,
}

impl<T> List<T> {
    pub(super) fn into_items(self) -> Vec<T> {
        self.items.unwrap_or_default()
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ListMetadata {
    pub(super) resource_version: String,
}

#[derive(Debug, PartialEq)]
pub(super) enum Change<T> {
    /// All objects that exist. Others were deleted while there was no watch.
    Listed(Vec<T>),
    Updated(T),
    Deleted(T),
}

/// Lists and watches a collection, and returns when the watch is established. `T` names the fields to decode.
pub(super) async fn follow<T: DeserializeOwned + Send + 'static>(
    client: &Arc<Client>,
    tasks: &Tasks,
    path: String,
    mut on_change: impl FnMut(Change<T>) -> anyhow::Result<()> + Send + 'static,
) -> anyhow::Result<()> {
    let client = Arc::clone(client);
    let mut body = list_and_watch(&client, &path, &mut on_change).await?;
    tasks.spawn(async move {
        loop {
            let mut decoder = Decoder::default();
            while let Some(data) = next_data(&mut body).await {
                decoder.push(&data, &mut on_change).with_context(|| format!("cannot watch {path}"))?;
            }
            client.errors.add("watch ended");
            tokio::time::sleep(RESTART_DELAY).await;
            body = list_and_watch(&client, &path, &mut on_change).await?;
        }
    });
    Ok(())
}

/// Watches a collection and discards the events without parsing them. Returns when the watch is established.
///
/// Reading a list's resource version would mean parsing the list. So the watch starts at resource version 0, and the
/// server sends the existing objects as events.
pub(super) async fn discard(client: &Arc<Client>, tasks: &Tasks, path: String) -> anyhow::Result<()> {
    let client = Arc::clone(client);
    let mut body = open(&client, &path, "0").await?;
    tasks.spawn(async move {
        loop {
            while next_data(&mut body).await.is_some() {}
            client.errors.add("watch ended");
            tokio::time::sleep(RESTART_DELAY).await;
            body = open(&client, &path, "0").await?;
        }
    });
    Ok(())
}

async fn list_and_watch<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    on_change: &mut impl FnMut(Change<T>) -> anyhow::Result<()>,
) -> anyhow::Result<Option<Incoming>> {
    let List { metadata, items } = client.get(path).await?;
    on_change(Change::Listed(items.unwrap_or_default()))?;
    open(client, path, &metadata.resource_version).await
}

/// Starts a watch. Returns `None`, a watch that has already ended, after a temporary failure.
async fn open(client: &Client, path: &str, resource_version: &str) -> anyhow::Result<Option<Incoming>> {
    let separator = if path.contains('?') { '&' } else { '?' };
    let url = format!("{path}{separator}{WATCH_QUERY}&resourceVersion={resource_version}");
    let Ok(response) = client.start(&Method::GET, &url, Bytes::new()).await else { return Ok(None) };
    let status = response.status();
    let is_temporary = status.is_server_error() || matches!(status, StatusCode::GONE | StatusCode::TOO_MANY_REQUESTS);
    ensure!(status.is_success() || is_temporary, "GET {url}: {status}");
    Ok(status.is_success().then(|| response.into_body()))
}

/// Returns `None` when the watch has ended or failed.
async fn next_data(body: &mut Option<Incoming>) -> Option<Bytes> {
    body.as_mut()?.frame().await?.ok()?.into_data().ok()
}

#[derive(Deserialize)]
struct Event<T> {
    #[serde(rename = "type")]
    kind: EventType,
    object: T,
}

#[derive(Deserialize, Clone, Copy)]
#[serde(rename_all = "UPPERCASE")]
enum EventType {
    Added,
    Modified,
    Deleted,
    Bookmark,
    /// The server ends the watch after this event.
    Error,
}

/// Splits a watch's response into events, of which each is one line.
#[derive(Default)]
struct Decoder {
    incomplete_line: Vec<u8>,
}

impl Decoder {
    fn push<T: DeserializeOwned>(
        &mut self,
        mut data: &[u8],
        on_change: &mut impl FnMut(Change<T>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        // `read_until` searches with the standard library's `memchr`, which is optimized even in a debug build.
        while std::io::BufRead::read_until(&mut data, b'\n', &mut self.incomplete_line)? > 0 {
            if self.incomplete_line.ends_with(b"\n") {
                if let Some(change) = decode(&self.incomplete_line)? {
                    on_change(change)?;
                }
                self.incomplete_line.clear();
            }
        }
        Ok(())
    }
}

fn decode<T: DeserializeOwned>(line: &[u8]) -> anyhow::Result<Option<Change<T>>> {
    match serde_json::from_slice::<Event<T>>(line) {
        Ok(Event { kind: EventType::Added | EventType::Modified, object }) => Ok(Some(Change::Updated(object))),
        Ok(Event { kind: EventType::Deleted, object }) => Ok(Some(Change::Deleted(object))),
        Ok(_) => Ok(None),
        // The objects of bookmarks and errors lack the fields of `T`.
        Err(error) => match serde_json::from_slice::<Event<serde::de::IgnoredAny>>(line) {
            Ok(Event { kind: EventType::Bookmark | EventType::Error, .. }) => Ok(None),
            _ => Err(error).context("cannot decode a watch event"),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Deserialize, PartialEq)]
    struct Named {
        name: String,
    }

    #[test]
    fn decodes_events_that_are_split_at_any_byte() {
        let stream = concat!(
            r#"{"type":"ADDED","object":{"name":"a","other":[1]}}"#,
            "\n",
            r#"{"object":{"metadata":{}},"type":"BOOKMARK"}"#,
            "\n",
            r#"{"type":"DELETED","object":{"name":"b"}}"#,
            "\n",
            r#"{"type":"ERROR","object":{"code":410}}"#,
            "\n",
        );
        for size in 1..=stream.len() {
            let (mut decoder, mut changes) = (Decoder::default(), Vec::new());
            let mut record = |change| {
                changes.push(change);
                Ok(())
            };
            stream.as_bytes().chunks(size).for_each(|data| decoder.push(data, &mut record).unwrap());
            let named = |name: &str| Named { name: name.to_owned() };
            assert_eq!(changes, [Change::Updated(named("a")), Change::Deleted(named("b"))], "chunks of {size}");
        }
    }

    #[test]
    fn object_without_a_required_field_is_an_error() {
        assert!(decode::<Named>(br#"{"type":"MODIFIED","object":{}}"#).is_err());
    }
}
