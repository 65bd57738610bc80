//! Serves the OpenAPI documents that `objects` generates, and caches them compressed until the registry changes.
//!
//! With a hundred CRDs, a document takes seconds of CPU time. So documents are built one at a time on a blocking
//! thread, and concurrent requests share one build. The result is cached even if all requesters have gone. If the
//! registry changes before a build starts, the build is skipped and its waiters get the current document.

use std::{collections::VecDeque, io::Read, sync::Arc};

use bytes::{Buf, Bytes};
use flate2::read::GzDecoder;
use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use http::{
    HeaderValue, Response, StatusCode,
    header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, ETAG, VARY},
};
use objects::{
    openapi::{CustomSchema, Source, V2_PROTOBUF},
    status::Status,
};
use parking_lot::Mutex;
use ring::digest::{self, SHA256};
use tokio::sync::Semaphore;

use crate::{
    handler::discovery,
    persistence::registry::{Registry, RegistrySnapshot},
    support::body::Body,
    verbs::{request_context::RequestContext, respond},
};

/// The limit for the compressed size of the cache. The oldest documents are evicted before a new one is built.
const MAX_CACHE_BYTES: usize = 16 << 20;

/// Identifies a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DocumentId {
    V2,
    V2Protobuf,
    /// `/openapi/v3`
    Index,
    /// The document of a group and version.
    V3(String, String),
}

#[derive(Clone)]
struct Document {
    gzipped: Bytes,
    etag: HeaderValue,
}

impl Document {
    /// Without `hash`, the ETag is the hash of the text.
    fn new(text: Vec<u8>, hash: Option<String>) -> Result<Document, Status> {
        let of_text = || digest::digest(&SHA256, &text).as_ref().iter().map(|byte| format!("{byte:02X}")).collect();
        let hash: String = hash.unwrap_or_else(of_text);
        let etag = HeaderValue::from_str(&format!("\"{hash}\"")).map_err(Status::internal)?;
        Ok(Document { gzipped: Body::gzip(&text.into()).map_err(Status::internal)?, etag })
    }
}

/// A shared build. It yields `None` if the registry changed before it started.
type PendingDocument = Shared<BoxFuture<'static, Result<Option<Document>, Status>>>;

/// The cached documents of the current registry snapshot.
pub(crate) struct OpenApiCache {
    local: Arc<Mutex<LocalDocuments>>,
    /// The latest documents merged with those of extension API servers, one per ID.
    merged: Arc<Mutex<Vec<MergedDocument>>>,
    /// Allows one build at a time. Parallel builds would use all CPUs and multiply the memory.
    build_permit: Arc<Semaphore>,
}

struct MergedDocument {
    which: DocumentId,
    /// A hash of all inputs.
    sum: Vec<u8>,
    document: Document,
}

#[derive(Default)]
struct LocalDocuments {
    /// The registry snapshot that the documents describe.
    table: Option<Arc<RegistrySnapshot>>,
    documents: VecDeque<(DocumentId, PendingDocument)>,
}

impl Default for OpenApiCache {
    fn default() -> OpenApiCache {
        OpenApiCache { local: Arc::default(), merged: Arc::default(), build_permit: Arc::new(Semaphore::new(1)) }
    }
}

impl OpenApiCache {
    /// The document for the current registry snapshot.
    async fn get(&self, registry: &Registry, which: &DocumentId) -> Result<Document, Status> {
        loop {
            if let Some(document) = self.get_or_start(registry, which).await? {
                return Ok(document);
            }
        }
    }

    /// The cached document or its pending build.
    fn get_or_start(&self, registry: &Registry, which: &DocumentId) -> PendingDocument {
        let mut local = self.local.lock();
        // Read under the lock, so that an older snapshot cannot replace a newer one.
        let table = registry.table();
        if !local.is_for(&table) {
            *local = LocalDocuments { table: Some(table.clone()), documents: VecDeque::new() };
        }
        // Failed builds are retried.
        local.documents.retain(|(_, pending)| !matches!(pending.peek(), Some(Err(_))));
        if let Some((_, pending)) = local.documents.iter().find(|(known, _)| known == which) {
            return pending.clone();
        }
        local.evict_oldest();
        let pending = self.start_build(table, which.clone());
        local.documents.push_back((which.clone(), pending.clone()));
        pending
    }

    fn start_build(&self, table: Arc<RegistrySnapshot>, which: DocumentId) -> PendingDocument {
        let (permit, local) = (self.build_permit.clone(), self.local.clone());
        let pending = tokio::spawn(async move {
            let _permit = permit.acquire_owned().await.map_err(Status::internal)?;
            if !local.lock().is_for(&table) {
                return Ok(None);
            }
            tokio::task::spawn_blocking(move || build(&table, &which).map(Some)).await.map_err(Status::internal)?
        });
        async move { pending.await.map_err(Status::internal)? }.boxed().shared()
    }

    /// The local document merged with `others` by `merge`. It is rebuilt when those or the registry change.
    async fn with_others(
        &self,
        registry: &Registry,
        which: &DocumentId,
        others: Vec<Bytes>,
        merge: impl FnOnce(&[u8], &[Bytes]) -> Vec<u8> + Send + 'static,
    ) -> Result<Document, Status> {
        let own = self.get(registry, which).await?;
        let summing = tokio::task::spawn_blocking(move || (sum(&own, &others), own, others));
        let (sum, own, others) = summing.await.map_err(Status::internal)?;
        if let Some(known) = find_merged(&self.merged, which, &sum) {
            return Ok(known);
        }
        let permit = self.build_permit.clone().acquire_owned().await.map_err(Status::internal)?;
        let (merged, which) = (self.merged.clone(), which.clone());
        let merging = tokio::task::spawn_blocking(move || -> Result<Document, Status> {
            let _until_the_end = permit;
            // The previous permit holder may have built it.
            if let Some(known) = find_merged(&merged, &which, &sum) {
                return Ok(known);
            }
            let mut text = Vec::new();
            GzDecoder::new(own.gzipped.reader()).read_to_end(&mut text).map_err(Status::internal)?;
            let document = Document::new(merge(&text, &others), None)?;
            let mut merged = merged.lock();
            merged.retain(|known| known.which != which);
            merged.push(MergedDocument { which, sum, document: document.clone() });
            Ok(document)
        });
        merging.await.map_err(Status::internal)?
    }
}

/// The cached merged document for this input hash, if any.
fn find_merged(merged: &Mutex<Vec<MergedDocument>>, which: &DocumentId, sum: &[u8]) -> Option<Document> {
    let merged = merged.lock();
    merged.iter().find(|known| known.which == *which && known.sum == sum).map(|known| known.document.clone())
}

fn sum(own: &Document, others: &[Bytes]) -> Vec<u8> {
    let mut sum = digest::Context::new(&SHA256);
    for part in std::iter::once(own.etag.as_bytes()).chain(others.iter().map(|other| &other[..])) {
        sum.update(&part.len().to_le_bytes());
        sum.update(part);
    }
    sum.finish().as_ref().to_vec()
}

impl LocalDocuments {
    fn is_for(&self, table: &Arc<RegistrySnapshot>) -> bool {
        self.table.as_ref().is_some_and(|known| Arc::ptr_eq(known, table))
    }

    fn evict_oldest(&mut self) {
        let size = |(_, pending): &(DocumentId, PendingDocument)| {
            let local = pending.peek().and_then(|local| local.as_ref().ok()?.as_ref());
            local.map_or(0, |document| document.gzipped.len())
        };
        let mut all: usize = self.documents.iter().map(size).sum();
        while all > MAX_CACHE_BYTES
            && let Some(oldest) = self.documents.pop_front()
        {
            all -= size(&oldest);
        }
    }
}

fn build(table: &RegistrySnapshot, which: &DocumentId) -> Result<Document, Status> {
    let (text, hash) = with_source(table, |source| match which {
        DocumentId::V2 => Some((source.v2(), None)),
        DocumentId::V2Protobuf => Some((source.v2_protobuf(), None)),
        DocumentId::Index => Some((source.index(), None)),
        // The index refers to the document by this hash.
        DocumentId::V3(group, version) => Some((source.v3(group, version)?, source.hash(group, version))),
    })
    .ok_or_else(Status::unknown_path)?;
    Document::new(text, hash)
}

fn with_source<T>(table: &RegistrySnapshot, make: impl FnOnce(&Source<'_>) -> T) -> T {
    let catalog = discovery::catalog(table);
    let custom: Vec<CustomSchema<'_>> = table
        .rows()
        .iter()
        .filter_map(|row| {
            let custom = row.custom.as_ref()?;
            let schema = std::str::from_utf8(&custom.open_api).ok().filter(|schema| !schema.is_empty());
            Some(CustomSchema { definition: &row.kind.schema, schema, selectable: row.strategy.selectable_fields() })
        })
        .collect();
    make(&Source { catalog: &catalog, custom: &custom, descriptions: embedded::API_DESCRIPTIONS })
}

/// Whether the client requests OpenAPI v2 as protobuf.
pub(crate) fn wants_protobuf(call: &RequestContext) -> bool {
    let accept = call.headers().get(ACCEPT).and_then(|v| v.to_str().ok()).unwrap_or_default();
    accept.contains("proto-openapi.spec.v2")
}

/// Responds with a local document merged with those of extension API servers.
pub(crate) async fn merged(
    documents: &OpenApiCache,
    call: &RequestContext,
    which: DocumentId,
    others: Vec<Bytes>,
    merge: impl FnOnce(&[u8], &[Bytes]) -> Vec<u8> + Send + 'static,
) -> Result<Response<Body>, Status> {
    let document = documents.with_others(&call.api.registry, &which, others, merge).await?;
    Ok(respond_with(call, &which, document))
}

/// Serves `/openapi/...`.
pub(crate) async fn dispatch(
    documents: &OpenApiCache,
    call: &RequestContext,
    path: &str,
) -> Result<Response<Body>, Status> {
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    let which = match parts.as_slice() {
        ["openapi", "v2"] if wants_protobuf(call) => DocumentId::V2Protobuf,
        ["openapi", "v2"] => DocumentId::V2,
        ["openapi", "v3"] => DocumentId::Index,
        ["openapi", "v3", "api", version] => DocumentId::V3(String::new(), (*version).to_owned()),
        ["openapi", "v3", "apis", group, version] => DocumentId::V3((*group).to_owned(), (*version).to_owned()),
        _ => return Err(Status::unknown_path()),
    };
    // Cache nothing for group versions that are not served, not even the miss.
    if let DocumentId::V3(group, version) = &which
        && discovery::catalog(&call.api.registry.table()).version(group, version).is_none()
    {
        return Err(Status::unknown_path());
    }
    let document = documents.get(&call.api.registry, &which).await?;
    Ok(respond_with(call, &which, document))
}

fn respond_with(call: &RequestContext, which: &DocumentId, document: Document) -> Response<Body> {
    let mut response = if respond::etag_matches(call.headers(), &document.etag) {
        let mut response = Response::new(Body::Empty);
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        respond::precompressed(call, document.gzipped)
    };
    let is_pinned = call.query.text("hash").is_some_and(|hash| document.etag == format!("\"{hash}\""));
    let headers = response.headers_mut();
    headers.insert(ETAG, document.etag);
    headers.insert(VARY, HeaderValue::from_static("Accept, Accept-Encoding"));
    if *which == DocumentId::V2Protobuf {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(V2_PROTOBUF));
    }
    // The index refers to documents by hash, so a document requested by hash is immutable.
    if is_pinned && matches!(which, DocumentId::V3(..)) {
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("public, immutable"));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn concurrent_requests_share_a_document_until_registry_changes() {
        let (registry, documents) = (Registry::built_in(), OpenApiCache::default());
        let get = || documents.get(&registry, &DocumentId::Index);
        let (one, other) = futures::join!(get(), get());
        let (one, other) = (one.unwrap(), other.unwrap());
        assert_eq!(one.gzipped.as_ptr(), other.gzipped.as_ptr());
        registry.set_custom(registry.resource_metrics().to_vec());
        assert_ne!(get().await.unwrap().etag, one.etag);
    }

    #[tokio::test]
    async fn merges_again_only_when_backend_documents_change() {
        let (registry, documents) = (Registry::built_in(), OpenApiCache::default());
        let merged = async |others: &'static str| {
            let merge = |own: &[u8], others: &[Bytes]| [own, &others[0][..]].concat();
            let others = vec![Bytes::from_static(others.as_bytes())];
            documents.with_others(&registry, &DocumentId::Index, others, merge).await.unwrap()
        };
        let first = merged("a").await;
        let permit = documents.build_permit.clone().acquire_owned().await.unwrap();
        let again = tokio::time::timeout(std::time::Duration::from_secs(20), merged("a")).await;
        assert_eq!(again.expect("it waits for a turn").gzipped.as_ptr(), first.gzipped.as_ptr());
        drop(permit);
        let second = merged("b").await;
        assert_ne!(second.etag, first.etag);
        registry.set_custom(registry.resource_metrics().to_vec());
        assert_ne!(merged("b").await.etag, second.etag);
    }

    #[tokio::test]
    async fn skips_build_for_outdated_registry() {
        let (registry, documents) = (Registry::built_in(), OpenApiCache::default());
        let permit = documents.build_permit.clone().acquire_owned().await.unwrap();
        let former = documents.get_or_start(&registry, &DocumentId::Index);
        registry.set_custom(registry.resource_metrics().to_vec());
        let present = documents.get_or_start(&registry, &DocumentId::Index);
        drop(permit);
        assert!(former.await.unwrap().is_none());
        assert!(present.await.unwrap().is_some());
    }
}
