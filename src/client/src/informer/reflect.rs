//! The task that keeps a store equal to a collection of the API: one list in pages, then watches from the revision
//! reached, for ever. A lost connection goes on from the last revision; a revision that is gone (410) lists again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::AsyncBufReadExt;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::event::{self, Event};
use super::kept::{Collection, Kept};
use super::object::Shared;
use super::pace::Pace;
use super::store::Store;
use super::{Endpoint, Observed};
use crate::api::{Header, Page, decode};
use crate::backoff::Backoff;
use crate::key::ObjectKey;
use crate::retry::is_not_found;
use crate::told::chain;

const PAGE: u32 = 500;
const SHORT_WATCH: Duration = Duration::from_secs(1);

/// What the reflector does to a kind's objects.
struct Kind {
    store: Arc<Store>,
    /// All that depends on their type. The rest is the same code for all.
    read: fn(&[u8], bool) -> kube::Result<Shared>,
    metadata_only: bool,
}

/// A list that comes in pages.
#[derive(Default)]
struct Pages {
    objects: Vec<Shared>,
    unreadable: Vec<ObjectKey>,
}

/// Field ownership is the server's business and often the larger half of an object: not kept in memory. Whoever
/// asks for metadata alone follows owners and finalizers of every object there is: no texts are kept for that.
fn read<K: Observed>(object: &[u8], metadata_only: bool) -> kube::Result<Shared> {
    let mut object: K = decode(object)?;
    let meta = object.meta_mut();
    meta.managed_fields = None;
    if metadata_only {
        (meta.labels, meta.annotations) = (None, None);
    }
    Ok(Arc::new(object))
}

impl Kind {
    fn of<K: Observed>(store: Arc<Store>, metadata_only: bool) -> Self {
        Self { store, read: read::<K>, metadata_only }
    }

    fn read(&self, object: &[u8]) -> kube::Result<Shared> {
        (self.read)(object, self.metadata_only)
    }

    /// Puts an encoded object into the store, or takes it out. Returns its revision. One that cannot be read stays in the
    /// store as it was.
    fn take(&self, object: &[u8], deleted: bool) -> kube::Result<Option<String>> {
        if deleted {
            let header = Header::of(object)?;
            self.store.delete(&header.key(), header.revision());
            return Ok(header.resource_version);
        }
        match self.read(object) {
            Ok(object) => {
                let revision = object.head().resource_version.clone();
                self.store.apply(object);
                Ok(revision)
            }
            Err(error) => Header::of_unreadable(object, &error).map(|header| header.resource_version),
        }
    }

    fn page(&self, page: &[u8], pages: &mut Pages) -> kube::Result<ListMeta> {
        let page = Page::of(page)?;
        for item in page.items() {
            match self.read(item) {
                Ok(object) => pages.objects.push(object),
                Err(error) => pages.unreadable.push(Header::of_unreadable(item, &error)?.key()),
            }
        }
        Ok(page.metadata)
    }

    /// Puts what was kept into the store.
    fn recall(&self, objects: &[Vec<u8>]) {
        self.store.recall(objects.iter().filter_map(|object| self.read(object).ok()).collect());
    }
}

pub(super) struct Reflector {
    client: kube::Client,
    endpoint: Endpoint,
    kind: Kind,
    kept: Option<Collection>,
}

#[derive(Debug, thiserror::Error)]
enum ReflectError {
    #[error("revision is no longer available")]
    Expired,
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error("the server ended the watch at once")]
    EndedAtOnce,
    #[error("an event cannot be read")]
    Event(#[from] serde_json::Error),
    #[error("request could not be built")]
    Request(#[from] http::Error),
}

impl ReflectError {
    fn or_expired(self) -> Self {
        match self {
            Self::Api(kube::Error::Api(status)) if status.code == 410 || status.reason == "Expired" => Self::Expired,
            other => other,
        }
    }

    fn is_absence(&self) -> bool {
        matches!(self, Self::Api(error) if is_not_found(error))
    }

    /// Whether a server that can work has answered.
    fn is_answer(&self) -> bool {
        matches!(self, Self::Expired) || matches!(self, Self::Api(kube::Error::Api(status)) if status.code < 500)
    }
}

impl Reflector {
    pub(super) fn new<K: Observed>(
        client: kube::Client,
        endpoint: Endpoint,
        store: Arc<Store>,
        kept: Option<Kept>,
    ) -> Self {
        let kind = Kind::of::<K>(store, endpoint.is_metadata_only());
        let kept = kept.map(|kept| Collection::new(kept, endpoint.name()));
        Self { client, endpoint, kind, kept }
    }

    /// Follows the collection until `stop`, then ends the subscriptions.
    pub(super) async fn run_until(self, stop: CancellationToken) {
        stop.run_until_cancelled(async { tokio::join!(self.run(), self.stand_in()) }).await;
        self.kind.store.close();
    }

    async fn run(&self) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        let mut from: Option<String> = None;
        let (mut failing, mut is_first) = (false, true);
        loop {
            let result = self.step(&mut from, &mut failing).await;
            if matches!(result, Err(ReflectError::Expired)) && from.take().is_some() {
                continue;
            }
            if let Err(error) = &result {
                // So ends a young watch when its kind is removed: the next attempt tells.
                if !(is_first && matches!(error, ReflectError::EndedAtOnce)) {
                    self.complain(error, &mut failing, &mut backoff);
                }
                let pause = backoff.next_delay();
                if let Some(kept) = self.kept.as_ref().filter(|_| error.is_answer()) {
                    kept.answered(pause);
                }
                tokio::time::sleep(pause).await;
            } else {
                self.back(&mut failing);
                backoff.reset();
            }
            is_first = result.is_ok();
        }
    }

    /// Where nothing is known and no server answers, what was kept has to do. On the task of [`Self::run`], so that no list
    /// comes in between.
    async fn stand_in(&self) {
        let Some(kept) = &self.kept else { return };
        tokio::select! {
            () = kept.silence() => {}
            () = self.kind.store.synced() => return,
        }
        if let Some(objects) = kept.recall().await
            && !self.kind.store.is_synced()
        {
            tracing::info!(
                path = self.endpoint.path(),
                objects = objects.len(),
                "no server answers: going by what was kept"
            );
            self.kind.recall(&objects);
        }
    }

    /// Says once that the collection cannot be followed. One that is not there is no fault: its definition is about to be made,
    /// or has just been removed.
    fn complain(&self, error: &ReflectError, failing: &mut bool, backoff: &mut Backoff) {
        let (path, why) = (self.endpoint.path(), chain(error));
        if error.is_absence() {
            tracing::debug!(path, error = why, "nothing to list or watch there");
        } else if !std::mem::replace(failing, true) {
            tracing::warn!(path, error = why, "list or watch failed, retrying");
            backoff.reset();
        }
    }

    /// Says once that the collection is followed again.
    fn back(&self, failing: &mut bool) {
        if std::mem::take(failing) {
            tracing::info!(path = self.endpoint.path(), "watch is back");
        }
    }

    /// One list, or one watch to its end.
    async fn step(&self, from: &mut Option<String>, failing: &mut bool) -> Result<(), ReflectError> {
        match from {
            None => {
                *from = Some(self.list().await.map_err(ReflectError::or_expired)?);
                Ok(())
            }
            Some(revision) => {
                let started = Instant::now();
                let events = self.watch(revision, failing).await.map_err(ReflectError::or_expired)?;
                // A server that ends watches at once must not be asked in a tight loop.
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
            if let Some(kept) = &self.kept {
                kept.page(page.as_bytes(), &mut listed)?;
            }
            token = header.continue_.filter(|token| !token.is_empty());
            if token.is_none() {
                let revision = header.resource_version.unwrap_or_default();
                self.kind.store.replace(pages.objects, pages.unreadable, revision.parse().unwrap_or(0));
                if let Some(kept) = &self.kept {
                    kept.complete(&listed);
                }
                return Ok(revision);
            }
        }
    }

    /// Follows one watch to its end and says how many events it had.
    async fn watch(&self, from: &mut String, failing: &mut bool) -> Result<u64, ReflectError> {
        let mut count = 0;
        let body = self.client.request_stream(self.endpoint.watch(from)?).await?;
        let mut lines = Box::pin(body).lines();
        let mut pace = Pace::new(self.endpoint.is_metadata_only());
        while let Some(line) = pace.next(&mut lines).await {
            let line = match line {
                Ok(line) => line,
                // The connection is lost: the next watch goes on from here, or says what is wrong.
                Err(error) => {
                    tracing::debug!(path = self.endpoint.path(), %error, "watch broke off");
                    break;
                }
            };
            let event = match event::parse(&line) {
                // Its last line came in part only.
                Err(error) if error.is_eof() => break,
                event => event?,
            };
            count += 1;
            self.take(event, from)?;
            self.back(failing);
        }
        Ok(count)
    }

    fn put(&self, object: &[u8], deleted: bool) -> kube::Result<Option<String>> {
        if let Some(kept) = &self.kept {
            kept.take(object, deleted)?;
        }
        self.kind.take(object, deleted)
    }

    fn take(&self, event: Event<'_>, from: &mut String) -> Result<(), ReflectError> {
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

    /// A pod whose metadata nests so many levels.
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

    fn pods() -> Kind {
        Kind::of::<Pod>(Arc::new(Store::new()), false)
    }

    fn names(kind: &Kind) -> Vec<String> {
        kind.store.list::<Pod>().iter().filter_map(|pod| pod.metadata.name.clone()).collect()
    }

    fn take_list(kind: &Kind, items: &[String]) {
        let mut pages = Pages::default();
        kind.page(list(items).as_bytes(), &mut pages).unwrap();
        kind.store.replace(pages.objects, pages.unreadable, 9);
    }

    #[test]
    fn an_object_that_cannot_be_read_costs_a_list_nothing_but_itself() {
        let kind = pods();
        // With the levels of the list around it the second would be beyond the parser's, as the third is by itself.
        take_list(&kind, &[pod("a", 1, 1), pod("b", 2, 122), pod("c", 3, 5_000), pod("d", 4, 1)]);
        assert_eq!(names(&kind), ["a", "b", "d"]);
        assert!(kind.store.is_synced());
    }

    #[test]
    fn an_object_that_can_no_longer_be_read_stays_as_it_was_until_it_is_deleted() {
        let kind = pods();
        take_list(&kind, &[pod("a", 1, 1)]);
        assert_eq!(kind.take(pod("a", 10, 5_000).as_bytes(), false).unwrap().as_deref(), Some("10"));
        take_list(&kind, &[pod("a", 10, 5_000)]);
        assert_eq!(kind.store.list::<Pod>()[0].metadata.resource_version.as_deref(), Some("1"));
        assert_eq!(kind.take(pod("a", 11, 5_000).as_bytes(), true).unwrap().as_deref(), Some("11"));
        assert_eq!((names(&kind).len(), kind.store.observed()), (0, 11));
    }
}
