//! The reflector: keeps a store in sync with an API collection. It lists in pages and then watches. After a lost
//! connection it resumes from the last resourceVersion; after 410 Gone it lists again.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{AsyncBufReadExt, FutureExt as _};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Endpoint;
use super::batching::EventBatcher;
use super::event::{self, Event};
use super::offline_cache::{CachedCollection, OfflineCache};
use super::writer::{Pages, StoreWriter};
use crate::backoff::Backoff;
use crate::error_chain::format_error;
use crate::retry::is_not_found;

const PAGE: u32 = 500;
const SHORT_WATCH: Duration = Duration::from_secs(1);

pub(super) struct Reflector {
    client: kube::Client,
    endpoint: Endpoint,
    kind: StoreWriter,
    cache: Option<CachedCollection>,
}

#[derive(Debug, thiserror::Error)]
enum ReflectError {
    #[error("the resourceVersion is too old")]
    Expired,
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error("the API server closed the watch immediately")]
    EndedAtOnce,
    #[error("cannot decode a watch event")]
    Event(#[from] serde_json::Error),
    #[error("cannot build the list or watch request")]
    Request(#[from] http::Error),
}

impl ReflectError {
    fn or_expired(self) -> Self {
        match self {
            Self::Api(kube::Error::Api(status)) if status.code == 410 || status.reason == "Expired" => Self::Expired,
            other => other,
        }
    }

    fn is_not_found(&self) -> bool {
        matches!(self, Self::Api(error) if is_not_found(error))
    }

    /// Whether the error is a response from a healthy server.
    fn is_server_response(&self) -> bool {
        matches!(self, Self::Expired) || matches!(self, Self::Api(kube::Error::Api(status)) if status.code < 500)
    }
}

impl Reflector {
    pub(super) fn new(
        client: kube::Client,
        endpoint: Endpoint,
        kind: StoreWriter,
        cache: Option<OfflineCache>,
    ) -> Self {
        let cache = cache.map(|cache| CachedCollection::new(cache, endpoint.name()));
        Self { client, endpoint, kind, cache }
    }

    /// Syncs the collection until `stop` is cancelled, then closes the subscriptions.
    pub(super) async fn run_until(self, stop: CancellationToken) {
        stop.run_until_cancelled(async { tokio::join!(self.run(), self.fall_back_to_cache()) }).await;
        self.kind.store.close();
    }

    async fn run(&self) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        let mut from: Option<String> = None;
        let (mut failing, mut is_first) = (false, true);
        let mut refill = self.refill_requested();
        loop {
            let result = tokio::select! {
                biased;
                () = &mut refill => {
                    (refill, from) = (self.refill_requested(), None);
                    continue;
                }
                result = self.step(&mut from, &mut failing) => result,
            };
            if matches!(result, Err(ReflectError::Expired)) && from.take().is_some() {
                continue;
            }
            if let Err(error) = &result {
                // A new watch also ends like this when its CRD is deleted. The next attempt shows whether that
                // happened.
                if !(is_first && matches!(error, ReflectError::EndedAtOnce)) {
                    self.log_failure(error, &mut failing, &mut backoff);
                }
                let delay = backoff.next_delay();
                if let Some(kept) = self.cache.as_ref().filter(|_| error.is_server_response()) {
                    kept.record_response(delay);
                }
                tokio::time::sleep(delay).await;
            } else {
                self.log_recovery(&mut failing);
                backoff.reset();
            }
            is_first = result.is_ok();
        }
    }

    /// Resolves when the offline cache needs a new list.
    fn refill_requested(&self) -> BoxFuture<'static, ()> {
        self.cache.as_ref().map_or_else(|| std::future::pending().boxed(), CachedCollection::refill_requested)
    }

    /// Falls back to the offline cache if the store is unsynced and no server responds. Runs on the same task as
    /// [`Self::run`], so it cannot race with a list.
    async fn fall_back_to_cache(&self) {
        let Some(kept) = &self.cache else { return };
        tokio::select! {
            () = kept.wait_until_offline() => {}
            () = self.kind.store.synced() => return,
        }
        if let Some(objects) = kept.recall().await
            && !self.kind.store.is_synced()
        {
            tracing::info!(
                path = self.endpoint.path(),
                objects = objects.len(),
                "no API server is reachable; using objects from the offline cache"
            );
            self.kind.load_offline_cache(&objects);
        }
    }

    /// Logs the first failure of a series. 404 is not a failure: the CRD is about to be created or was just deleted.
    fn log_failure(&self, error: &ReflectError, failing: &mut bool, backoff: &mut Backoff) {
        let (path, why) = (self.endpoint.path(), format_error(error));
        if error.is_not_found() {
            tracing::debug!(path, error = why, "cannot list or watch: the resource does not exist");
        } else if !std::mem::replace(failing, true) {
            tracing::warn!(path, error = why, "list or watch failed, retrying");
            backoff.reset();
        }
    }

    /// Logs once that the watch has recovered.
    fn log_recovery(&self, failing: &mut bool) {
        if std::mem::take(failing) {
            tracing::info!(path = self.endpoint.path(), "watch recovered");
        }
    }

    /// Performs one list, or runs one watch until it ends.
    async fn step(&self, from: &mut Option<String>, failing: &mut bool) -> Result<(), ReflectError> {
        match from {
            None => {
                *from = Some(self.list().await.map_err(ReflectError::or_expired)?);
                Ok(())
            }
            Some(revision) => {
                let started = Instant::now();
                let events = self.watch(revision, failing).await.map_err(ReflectError::or_expired)?;
                // Avoid a tight loop against a server that closes watches immediately.
                if events == 0 && started.elapsed() < SHORT_WATCH { Err(ReflectError::EndedAtOnce) } else { Ok(()) }
            }
        }
    }

    async fn list(&self) -> Result<String, ReflectError> {
        let mut pages = Pages::default();
        let mut token: Option<String> = None;
        let mut listed = BTreeSet::new();
        loop {
            let request = self.endpoint.list(PAGE, token.as_deref())?;
            let page = self.client.request_text(request).await?;
            let header = self.kind.page(page.as_bytes(), &mut pages)?;
            if let Some(kept) = &self.cache {
                kept.page(page.as_bytes(), &mut listed)?;
            }
            token = header.continue_.filter(|token| !token.is_empty());
            if token.is_none() {
                let revision = header.resource_version.unwrap_or_default();
                self.kind.replace(pages, revision.parse().unwrap_or(0));
                if let Some(kept) = &self.cache {
                    kept.complete(&listed);
                }
                return Ok(revision);
            }
        }
    }

    /// Runs one watch until it ends and returns the number of events.
    async fn watch(&self, from: &mut String, failing: &mut bool) -> Result<usize, ReflectError> {
        let mut count = 0;
        let body = self.client.request_stream(self.endpoint.watch(from)?).await?;
        let mut lines = Box::pin(body).lines();
        let mut batcher = EventBatcher::new(self.endpoint.is_metadata_only());
        loop {
            let mut batch = Vec::new();
            let is_open = batcher.read(&mut lines, &mut batch).await.unwrap_or_else(|error| {
                // The next watch resumes from here or reports the cause.
                tracing::debug!(path = self.endpoint.path(), %error, "watch connection lost");
                false
            });
            let (events, error) = parse_until_error(&batch);
            if !events.is_empty() {
                count += events.len();
                self.apply(&events, from);
                self.log_recovery(failing);
            }
            match error {
                // The last line is truncated.
                Some(ReflectError::Event(error)) if error.is_eof() => return Ok(count),
                Some(error) => return Err(error),
                None if is_open => {}
                None => return Ok(count),
            }
        }
    }

    fn apply(&self, events: &[Event<'_>], from: &mut String) {
        if let Some(kept) = &self.cache {
            kept.apply(events);
        }
        self.kind.apply(events);
        if let Some(revision) = events.iter().rev().find_map(Event::resource_version) {
            revision.clone_into(from);
        }
    }
}

/// Returns the events before the first invalid line or `ERROR` event, and that error.
fn parse_until_error(lines: &[String]) -> (Vec<Event<'_>>, Option<ReflectError>) {
    let mut events = Vec::with_capacity(lines.len());
    for line in lines {
        match event::parse(line) {
            Ok(Event::Error(status)) => return (events, Some(kube::Error::Api(status).into())),
            Ok(event) => events.push(event),
            Err(error) => return (events, Some(error.into())),
        }
    }
    (events, None)
}
