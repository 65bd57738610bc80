//! The reflector: keeps a store in sync with an API collection. It lists in pages and then watches. After a lost
//! connection it resumes from the last resourceVersion; after 410 Gone it lists again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{AsyncBufReadExt, FutureExt as _};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::batching::EventBatcher;
use super::event::{self, Event};
use super::object::Shared;
use super::offline_cache::{CachedCollection, OfflineCache};
use super::store::Store;
use super::{Endpoint, Observed};
use crate::api::{Header, Page, decode};
use crate::backoff::Backoff;
use crate::error_chain::format_error;
use crate::key::ObjectKey;
use crate::retry::is_not_found;

const PAGE: u32 = 500;
const SHORT_WATCH: Duration = Duration::from_secs(1);

/// Decodes objects of one kind into the store.
struct StoreWriter {
    store: Arc<Store>,
    /// The only type-specific code.
    read: fn(&[u8], bool) -> kube::Result<Shared>,
    metadata_only: bool,
}

/// A paginated list in progress.
#[derive(Default)]
struct Pages {
    objects: Vec<Shared>,
    unreadable: Vec<ObjectKey>,
}

/// Drops `managedFields`, which only the server needs and which is often more than half of an object. Metadata-only
/// informers also drop labels and annotations, because they only track owners and finalizers.
fn read<K: Observed>(object: &[u8], metadata_only: bool) -> kube::Result<Shared> {
    let mut object: K = decode(object)?;
    let meta = object.meta_mut();
    meta.managed_fields = None;
    if metadata_only {
        (meta.labels, meta.annotations) = (None, None);
    }
    Ok(Arc::new(object))
}

impl StoreWriter {
    fn new<K: Observed>(store: Arc<Store>, metadata_only: bool) -> Self {
        Self { store, read: read::<K>, metadata_only }
    }

    fn read(&self, object: &[u8]) -> kube::Result<Shared> {
        (self.read)(object, self.metadata_only)
    }

    /// Stores or deletes an encoded object and returns its resourceVersion. If it cannot be decoded, the stored version
    /// is left unchanged.
    fn apply(&self, object: &[u8], deleted: bool) -> kube::Result<Option<String>> {
        if deleted {
            let header = Header::parse(object)?;
            self.store.delete(&header.key(), header.revision());
            return Ok(header.resource_version);
        }
        match self.read(object) {
            Ok(object) => {
                let revision = object.head().resource_version.clone();
                self.store.apply(object);
                Ok(revision)
            }
            Err(error) => Header::from_undecodable(object, &error).map(|header| header.resource_version),
        }
    }

    fn page(&self, page: &[u8], pages: &mut Pages) -> kube::Result<ListMeta> {
        let page = Page::parse(page)?;
        for item in page.items() {
            match self.read(item) {
                Ok(object) => pages.objects.push(object),
                Err(error) => pages.unreadable.push(Header::from_undecodable(item, &error)?.key()),
            }
        }
        Ok(page.metadata)
    }

    /// Loads objects from the offline cache into the store.
    fn load_offline_cache(&self, objects: &[Vec<u8>]) {
        self.store.seed_from_offline_cache(objects.iter().filter_map(|object| self.read(object).ok()).collect());
    }
}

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
    pub(super) fn new<K: Observed>(
        client: kube::Client,
        endpoint: Endpoint,
        store: Arc<Store>,
        cache: Option<OfflineCache>,
    ) -> Self {
        let kind = StoreWriter::new::<K>(store, endpoint.is_metadata_only());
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
                let pause = backoff.next_delay();
                if let Some(kept) = self.cache.as_ref().filter(|_| error.is_server_response()) {
                    kept.record_response(pause);
                }
                tokio::time::sleep(pause).await;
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
                self.kind.store.replace(pages.objects, pages.unreadable, revision.parse().unwrap_or(0));
                if let Some(kept) = &self.cache {
                    kept.complete(&listed);
                }
                return Ok(revision);
            }
        }
    }

    /// Runs one watch until it ends and returns the number of events.
    async fn watch(&self, from: &mut String, failing: &mut bool) -> Result<u64, ReflectError> {
        let mut count = 0;
        let body = self.client.request_stream(self.endpoint.watch(from)?).await?;
        let mut lines = Box::pin(body).lines();
        let mut pace = EventBatcher::new(self.endpoint.is_metadata_only());
        while let Some(line) = pace.next(&mut lines).await {
            let line = match line {
                Ok(line) => line,
                // The connection is lost. The next watch resumes from here or reports the cause.
                Err(error) => {
                    tracing::debug!(path = self.endpoint.path(), %error, "watch connection lost");
                    break;
                }
            };
            let event = match event::parse(&line) {
                // The last line is truncated.
                Err(error) if error.is_eof() => break,
                event => event?,
            };
            count += 1;
            self.handle_event(event, from)?;
            self.log_recovery(failing);
        }
        Ok(count)
    }

    fn put(&self, object: &[u8], deleted: bool) -> kube::Result<Option<String>> {
        if let Some(kept) = &self.cache {
            kept.apply(object, deleted)?;
        }
        self.kind.apply(object, deleted)
    }

    fn handle_event(&self, event: Event<'_>, from: &mut String) -> Result<(), ReflectError> {
        let revision = match event {
            Event::Present(object) => self.put(object, false)?,
            Event::Deleted(object) => self.put(object, true)?,
            Event::Bookmark(revision) => {
                self.kind.store.observe(revision.parse().unwrap_or(0));
                Some(revision)
            }
            Event::Error(status) => return Err(kube::Error::Api(status).into()),
        };
        if let Some(revision) = revision {
            *from = revision;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;

    /// Builds a pod whose metadata is nested `levels` deep.
    fn pod(name: &str, revision: u64, levels: usize) -> String {
        let fields = ["{\"f:a\":".repeat(levels), "1".into(), "}".repeat(levels)].concat();
        format!(
            r#"{{"metadata":{{"name":"{name}","namespace":"ns","uid":"{name}","resourceVersion":"{revision}",
                "managedFields":[{{"manager":"m","fieldsV1":{fields}}}]}}}}"#
        )
    }

    fn list(items: &[String]) -> String {
        format!(r#"{{"metadata":{{"resourceVersion":"9"}},"items":[{}]}}"#, items.join(","))
    }

    fn pods() -> StoreWriter {
        StoreWriter::new::<Pod>(Arc::new(Store::new()), false)
    }

    fn names(kind: &StoreWriter) -> Vec<String> {
        kind.store.list::<Pod>().iter().filter_map(|pod| pod.metadata.name.clone()).collect()
    }

    fn take_list(kind: &StoreWriter, items: &[String]) {
        let mut pages = Pages::default();
        kind.page(list(items).as_bytes(), &mut pages).unwrap();
        kind.store.replace(pages.objects, pages.unreadable, 9);
    }

    #[test]
    fn list_skips_only_undecodable_objects() {
        let kind = pods();
        // The second pod would exceed the parser's depth limit if the enclosing list counted. The third exceeds it
        // anyway.
        take_list(&kind, &[pod("a", 1, 1), pod("b", 2, 122), pod("c", 3, 5_000), pod("d", 4, 1)]);
        assert_eq!(names(&kind), ["a", "b", "d"]);
        assert!(kind.store.is_synced());
    }

    #[test]
    fn undecodable_update_keeps_the_old_object_until_deletion() {
        let kind = pods();
        take_list(&kind, &[pod("a", 1, 1)]);
        assert_eq!(kind.apply(pod("a", 10, 5_000).as_bytes(), false).unwrap().as_deref(), Some("10"));
        take_list(&kind, &[pod("a", 10, 5_000)]);
        assert_eq!(kind.store.list::<Pod>()[0].metadata.resource_version.as_deref(), Some("1"));
        assert_eq!(kind.apply(pod("a", 11, 5_000).as_bytes(), true).unwrap().as_deref(), Some("11"));
        assert_eq!((names(&kind).len(), kind.store.observed()), (0, 11));
    }
}
