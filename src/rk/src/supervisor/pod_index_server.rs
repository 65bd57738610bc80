//! Streams the names, labels and addresses of all pods to nodes, for NetworkPolicy enforcement. The `node` crate's pod
//! index defines the line format.

use bytes::Bytes;
use client::{Informer, Informers, Subscription};
use futures::{Stream, stream};
use node::network::policies::pod_index::PodIndexEvent;
use objects::pods::CachedPod;
use runtime::block_in_place;
use serde::Serialize;

#[derive(Clone)]
pub(crate) struct PodIndexServer {
    informers: Informers,
    /// Whether rk enforces network policies.
    enforced: bool,
}

/// The state of one node's stream.
enum StreamState {
    Initial(Informer<CachedPod>),
    Streaming(Subscription<CachedPod>),
    Disabled(Informer<CachedPod>),
    /// Nothing more is sent. The stream stays open until the server stops.
    Idle(Subscription<CachedPod>),
}

impl PodIndexServer {
    pub(crate) fn new(informers: Informers, enforced: bool) -> Self {
        Self { informers, enforced }
    }

    pub(super) fn informers(&self) -> &Informers {
        &self.informers
    }

    /// A streaming response that lasts as long as the connection.
    pub(crate) fn stream(&self) -> impl Stream<Item = Bytes> + Send + use<> {
        let pods = self.informers.of();
        let feed = if self.enforced { StreamState::Initial(pods) } else { StreamState::Disabled(pods) };
        stream::unfold(feed, |feed| async move {
            let (lines, feed) = next(feed).await?;
            Some((Bytes::from(lines), feed))
        })
    }
}

async fn next(feed: StreamState) -> Option<(String, StreamState)> {
    match feed {
        StreamState::Disabled(pods) => Some((json_line(&PodIndexEvent::Off), StreamState::Idle(pods.subscribe()))),
        StreamState::Idle(mut changes) => {
            while changes.next().await.is_some() {}
            None
        }
        StreamState::Initial(pods) => {
            pods.synced().await;
            let mut changes = pods.subscribe();
            // The initial changes are all existing pods.
            let mut lines = block_in_place::run(|| pending(&mut changes));
            lines.push_str(&json_line(&PodIndexEvent::Complete));
            Some((lines, StreamState::Streaming(changes)))
        }
        StreamState::Streaming(mut changes) => loop {
            let first = changes.next().await?;
            let mut lines = PodIndexEvent::from_any_change(&first).map(|line| json_line(&line)).unwrap_or_default();
            lines.push_str(&pending(&mut changes));
            if !lines.is_empty() {
                return Some((lines, StreamState::Streaming(changes)));
            }
        },
    }
}

fn pending(changes: &mut Subscription<CachedPod>) -> String {
    let mut lines = String::new();
    while let Some(change) = changes.try_next() {
        lines.extend(PodIndexEvent::from_any_change(&change).map(|line| json_line(&line)));
    }
    lines
}

/// Serializes a value as one line of JSON. Serialization cannot fail for these types.
pub(super) fn json_line(line: &impl Serialize) -> String {
    serde_json::to_string(line).map(|text| text + "\n").unwrap_or_default()
}
