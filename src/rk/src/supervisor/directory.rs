//! Tells nodes of all pods' names, labels and addresses, which network policies are about; the lines are
//! [`node::network::policies::directory`]'s.

use apiserver::Body;
use bytes::Bytes;
use client::{Informer, Informers, Subscription};
use futures::stream;
use http::Response;
use k8s_openapi::api::core::v1::Pod;
use node::network::policies::directory::Line;
use runtime::apart;
use serde::Serialize;

#[derive(Clone)]
pub(crate) struct Directory {
    informers: Informers,
    /// Whether policies are rk's to enforce.
    enforced: bool,
}

/// How far one node's answer is.
enum Feed {
    Begins(Informer<Pod>),
    GoesOn(Subscription<Pod>),
    Off(Informer<Pod>),
    /// Nothing more will come, and the answer ends with this server.
    Silent(Subscription<Pod>),
}

impl Directory {
    pub(crate) fn new(informers: Informers, enforced: bool) -> Self {
        Self { informers, enforced }
    }

    /// An answer that ends with the connection.
    pub(crate) fn answer(&self) -> Response<Body> {
        let pods = self.informers.of();
        let feed = if self.enforced { Feed::Begins(pods) } else { Feed::Off(pods) };
        Response::new(Body::stream(stream::unfold(feed, |feed| async move {
            let (lines, feed) = next(feed).await?;
            Some((Ok(Bytes::from(lines)), feed))
        })))
    }
}

async fn next(feed: Feed) -> Option<(String, Feed)> {
    match feed {
        Feed::Off(pods) => Some((text(&Line::Off), Feed::Silent(pods.subscribe()))),
        Feed::Silent(mut changes) => {
            while changes.next().await.is_some() {}
            None
        }
        Feed::Begins(pods) => {
            pods.synced().await;
            let mut changes = pods.subscribe();
            // All pods there are.
            let mut lines = apart::run(|| pending(&mut changes));
            lines.push_str(&text(&Line::Complete));
            Some((lines, Feed::GoesOn(changes)))
        }
        Feed::GoesOn(mut changes) => loop {
            let first = changes.next().await?;
            let mut lines = Line::of(&first).map(|line| text(&line)).unwrap_or_default();
            lines.push_str(&pending(&mut changes));
            if !lines.is_empty() {
                return Some((lines, Feed::GoesOn(changes)));
            }
        },
    }
}

fn pending(changes: &mut Subscription<Pod>) -> String {
    let mut lines = String::new();
    while let Some(change) = changes.try_next() {
        lines.extend(Line::of(&change).map(|line| text(&line)));
    }
    lines
}

/// What nodes are told, as a line. One that cannot be written, which none is, would be none.
pub(super) fn text(line: &impl Serialize) -> String {
    serde_json::to_string(line).map(|text| text + "\n").unwrap_or_default()
}
