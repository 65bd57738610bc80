//! OpenAPI documents: routed here, made by `objects`, and kept compressed for as long as the registry stays as it is.
//!
//! With a hundred definitions one takes seconds of a processor. So each is made once, by one thread at a time that serves
//! nobody, and whoever asks meanwhile waits for the same one. What is made is kept also when nobody waits for it any more. One of a
//! registry that has changed before its turn came is not made: who waits for it gets the present one.

use std::{
    collections::VecDeque,
    io::Read,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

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
use ring::digest::{self, SHA256};
use tokio::sync::Semaphore;

use crate::{
    handler::discovery,
    plain::body::Body,
    stored::registry::{Registry, Table},
    verbs::{call::Call, respond},
};

/// What all documents that are kept come to, compressed, before another one is made. Beyond that the oldest go.
const MOST: usize = 16 << 20;

/// Which document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Which {
    V2,
    V2Protobuf,
    /// `/openapi/v3`
    Index,
    /// That of a group and version.
    V3(String, String),
}

#[derive(Clone)]
struct Document {
    packed: Bytes,
    etag: HeaderValue,
}

impl Document {
    /// `hash` is that of the text unless it is known by another.
    fn new(text: Vec<u8>, hash: Option<String>) -> Result<Document, Status> {
        let of_text = || digest::digest(&SHA256, &text).as_ref().iter().map(|byte| format!("{byte:02X}")).collect();
        let hash: String = hash.unwrap_or_else(of_text);
        let etag = HeaderValue::from_str(&format!("\"{hash}\"")).map_err(Status::internal)?;
        Ok(Document { packed: Body::gzip(&text.into()).map_err(Status::internal)?, etag })
    }
}

/// `None`: the registry has changed before its turn came.
type Making = Shared<BoxFuture<'static, Result<Option<Document>, Status>>>;

/// The documents of the present registry.
pub(crate) struct Documents {
    made: Arc<Mutex<Made>>,
    /// The last ones with those of others in them, one of each.
    merged: Arc<Mutex<Vec<Merged>>>,
    /// For who makes one: several at once would take all processors, and the memory of each.
    turn: Arc<Semaphore>,
}

struct Merged {
    which: Which,
    /// A sum of all that it is made of.
    sum: Vec<u8>,
    document: Document,
}

#[derive(Default)]
struct Made {
    /// Which state of the registry the documents are of.
    table: Option<Arc<Table>>,
    documents: VecDeque<(Which, Making)>,
}

impl Default for Documents {
    fn default() -> Documents {
        Documents { made: Arc::default(), merged: Arc::default(), turn: Arc::new(Semaphore::new(1)) }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Documents {
    /// The document of the present registry.
    async fn get(&self, registry: &Registry, which: &Which) -> Result<Document, Status> {
        loop {
            if let Some(document) = self.ask(registry, which).await? {
                return Ok(document);
            }
        }
    }

    /// The document, or the one that is being made.
    fn ask(&self, registry: &Registry, which: &Which) -> Making {
        let mut made = lock(&self.made);
        // Read under the lock: nobody brings back a state that has passed.
        let table = registry.table();
        if !made.is_of(&table) {
            *made = Made { table: Some(table.clone()), documents: VecDeque::new() };
        }
        // What failed is tried again.
        made.documents.retain(|(_, making)| !matches!(making.peek(), Some(Err(_))));
        if let Some((_, making)) = made.documents.iter().find(|(known, _)| known == which) {
            return making.clone();
        }
        made.make_room();
        let making = self.make(table, which.clone());
        made.documents.push_back((which.clone(), making.clone()));
        making
    }

    fn make(&self, table: Arc<Table>, which: Which) -> Making {
        let (turn, made) = (self.turn.clone(), self.made.clone());
        let making = tokio::spawn(async move {
            let _turn = turn.acquire_owned().await.map_err(Status::internal)?;
            if !lock(&made).is_of(&table) {
                return Ok(None);
            }
            tokio::task::spawn_blocking(move || make(&table, &which).map(Some)).await.map_err(Status::internal)?
        });
        async move { making.await.map_err(Status::internal)? }.boxed().shared()
    }

    /// The document into which `merge` puts what others say. It is made anew when that is not what it was, or the registry.
    async fn with_others(
        &self,
        registry: &Registry,
        which: &Which,
        others: Vec<Bytes>,
        merge: impl FnOnce(&[u8], &[Bytes]) -> Vec<u8> + Send + 'static,
    ) -> Result<Document, Status> {
        let own = self.get(registry, which).await?;
        let summing = tokio::task::spawn_blocking(move || (sum(&own, &others), own, others));
        let (sum, own, others) = summing.await.map_err(Status::internal)?;
        if let Some(known) = known(&self.merged, which, &sum) {
            return Ok(known);
        }
        let turn = self.turn.clone().acquire_owned().await.map_err(Status::internal)?;
        let (merged, which) = (self.merged.clone(), which.clone());
        let merging = tokio::task::spawn_blocking(move || -> Result<Document, Status> {
            let _until_the_end = turn;
            // Perhaps whose turn it was has made it.
            if let Some(known) = known(&merged, &which, &sum) {
                return Ok(known);
            }
            let mut text = Vec::new();
            GzDecoder::new(own.packed.reader()).read_to_end(&mut text).map_err(Status::internal)?;
            let document = Document::new(merge(&text, &others), None)?;
            let mut merged = lock(&merged);
            merged.retain(|known| known.which != which);
            merged.push(Merged { which, sum, document: document.clone() });
            Ok(document)
        });
        merging.await.map_err(Status::internal)?
    }
}

/// The document that was made of this, if it is still there.
fn known(merged: &Mutex<Vec<Merged>>, which: &Which, sum: &[u8]) -> Option<Document> {
    let merged = lock(merged);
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

impl Made {
    fn is_of(&self, table: &Arc<Table>) -> bool {
        self.table.as_ref().is_some_and(|known| Arc::ptr_eq(known, table))
    }

    fn make_room(&mut self) {
        let size = |(_, making): &(Which, Making)| {
            let made = making.peek().and_then(|made| made.as_ref().ok()?.as_ref());
            made.map_or(0, |document| document.packed.len())
        };
        let mut all: usize = self.documents.iter().map(size).sum();
        while all > MOST
            && let Some(oldest) = self.documents.pop_front()
        {
            all -= size(&oldest);
        }
    }
}

fn make(table: &Table, which: &Which) -> Result<Document, Status> {
    let (text, hash) = with_source(table, |source| match which {
        Which::V2 => Some((source.v2(), None)),
        Which::V2Protobuf => Some((source.v2_protobuf(), None)),
        Which::Index => Some((source.index(), None)),
        // The index names it by this hash.
        Which::V3(group, version) => Some((source.v3(group, version)?, source.hash(group, version))),
    })
    .ok_or_else(Status::unknown_path)?;
    Document::new(text, hash)
}

fn with_source<T>(table: &Table, make: impl FnOnce(&Source<'_>) -> T) -> T {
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

/// Whether a client wants the old document in protobuf.
pub(crate) fn wants_protobuf(call: &Call) -> bool {
    let accept = call.headers().get(ACCEPT).and_then(|v| v.to_str().ok()).unwrap_or_default();
    accept.contains("proto-openapi.spec.v2")
}

/// Answers with one of this server's documents into which `merge` has put what others say.
pub(crate) async fn merged(
    documents: &Documents,
    call: &Call,
    which: Which,
    others: Vec<Bytes>,
    merge: impl FnOnce(&[u8], &[Bytes]) -> Vec<u8> + Send + 'static,
) -> Result<Response<Body>, Status> {
    let document = documents.with_others(&call.api.registry, &which, others, merge).await?;
    Ok(answer(call, &which, document))
}

/// Answers `/openapi/...`.
pub(crate) async fn dispatch(documents: &Documents, call: &Call, path: &str) -> Result<Response<Body>, Status> {
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    let which = match parts.as_slice() {
        ["openapi", "v2"] if wants_protobuf(call) => Which::V2Protobuf,
        ["openapi", "v2"] => Which::V2,
        ["openapi", "v3"] => Which::Index,
        ["openapi", "v3", "api", version] => Which::V3(String::new(), (*version).to_owned()),
        ["openapi", "v3", "apis", group, version] => Which::V3((*group).to_owned(), (*version).to_owned()),
        _ => return Err(Status::unknown_path()),
    };
    // Of what is not served nothing is kept, not even that.
    if let Which::V3(group, version) = &which
        && discovery::catalog(&call.api.registry.table()).version(group, version).is_none()
    {
        return Err(Status::unknown_path());
    }
    let document = documents.get(&call.api.registry, &which).await?;
    Ok(answer(call, &which, document))
}

fn answer(call: &Call, which: &Which, document: Document) -> Response<Body> {
    let mut response = if respond::is_known(call.headers(), &document.etag) {
        let mut response = Response::new(Body::Empty);
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        respond::packed(call, document.packed)
    };
    let asked = call.query.text("hash").is_some_and(|hash| document.etag == format!("\"{hash}\""));
    let headers = response.headers_mut();
    headers.insert(ETAG, document.etag);
    headers.insert(VARY, HeaderValue::from_static("Accept, Accept-Encoding"));
    if *which == Which::V2Protobuf {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(V2_PROTOBUF));
    }
    // The index names documents by their hash, so a document under its hash never changes.
    if asked && matches!(which, Which::V3(..)) {
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("public, immutable"));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_asks_at_once_gets_the_same_document_until_the_registry_changes() {
        let (registry, documents) = (Registry::built_in(), Documents::default());
        let get = || documents.get(&registry, &Which::Index);
        let (one, other) = futures::join!(get(), get());
        let (one, other) = (one.unwrap(), other.unwrap());
        assert_eq!(one.packed.as_ptr(), other.packed.as_ptr());
        registry.set_custom(registry.usage().to_vec());
        assert_ne!(get().await.unwrap().etag, one.etag);
    }

    #[tokio::test]
    async fn what_others_say_is_merged_when_it_is_new() {
        let (registry, documents) = (Registry::built_in(), Documents::default());
        let merged = async |others: &'static str| {
            let merge = |own: &[u8], others: &[Bytes]| [own, &others[0][..]].concat();
            let others = vec![Bytes::from_static(others.as_bytes())];
            documents.with_others(&registry, &Which::Index, others, merge).await.unwrap()
        };
        let first = merged("a").await;
        let turn = documents.turn.clone().acquire_owned().await.unwrap();
        let again = tokio::time::timeout(std::time::Duration::from_secs(20), merged("a")).await;
        assert_eq!(again.expect("it waits for a turn").packed.as_ptr(), first.packed.as_ptr());
        drop(turn);
        let second = merged("b").await;
        assert_ne!(second.etag, first.etag);
        registry.set_custom(registry.usage().to_vec());
        assert_ne!(merged("b").await.etag, second.etag);
    }

    #[tokio::test]
    async fn what_the_registry_has_left_behind_is_not_made() {
        let (registry, documents) = (Registry::built_in(), Documents::default());
        let turn = documents.turn.clone().acquire_owned().await.unwrap();
        let former = documents.ask(&registry, &Which::Index);
        registry.set_custom(registry.usage().to_vec());
        let present = documents.ask(&registry, &Which::Index);
        drop(turn);
        assert!(former.await.unwrap().is_none());
        assert!(present.await.unwrap().is_some());
    }
}
