//! GET of one object. The stored bytes are spliced into the response without being parsed.

use std::sync::Arc;

use http::Response;
use objects::status::Status;
use storage::Revision;

use crate::{
    persistence::{cache::CacheEntry, convert, crd::converter},
    state::{conversion, request_scope::RequestScope, store},
    support::{
        body::Body,
        negotiate::{self, Encoding, View},
    },
    verbs::{request_context::RequestContext, respond},
};

/// Serves a GET.
pub(crate) async fn get(call: &RequestContext, scope: &RequestScope<'_>) -> Result<Response<Body>, Status> {
    let key = scope.store_key();
    let found = match call.query.text("resourceVersion") {
        // Any state that is not older than this revision will do, so no read barrier is needed.
        Some(version) => {
            let revision: u64 = version.parse().map_err(|_| invalid_version(version))?;
            if revision > call.api.config.store.revision() {
                call.api.watch_cache.wait_for(revision).await?;
            }
            store::read_local(&call.api, &key)?
        }
        None => store::read(&call.api, &key).await?,
    };
    let kv = found.ok_or_else(|| scope.not_found())?;
    if let Some(entry) = cached(call, scope, kv.mod_revision) {
        let form = negotiate::response_format(call.headers(), &call.query, false)?;
        if (form.encoding, form.view) == (Encoding::Json, View::Full) {
            let mut out = Vec::with_capacity(kv.value.len() + 64);
            convert::write_entry(&mut out, &scope.resource, &entry, kv.mod_revision)?;
            return Ok(respond::bytes(call, 200, form.encoding, out.into()));
        }
    }
    let value = match conversion::to_request_version(&call.api, &scope.resource, &kv.value).await {
        Ok(value) => value,
        Err(failure) => {
            let form = negotiate::response_format(call.headers(), &call.query, !scope.resource.kind.custom)?;
            conversion::or_stored(form.view, kv.value.clone(), failure)?
        }
    };
    respond::stored(call, 200, &scope.resource, &value, kv.mod_revision)
}

/// The cache entry of a custom resource, which remembers whether the object conforms to the current schema. Used only
/// if not all objects can be served unchanged.
fn cached(call: &RequestContext, scope: &RequestScope<'_>, revision: Revision) -> Option<Arc<CacheEntry>> {
    let resource = &scope.resource;
    if !resource.kind.custom || convert::is_spliced(resource) || converter::is_needed(resource) {
        return None;
    }
    let entry = call.api.watch_cache.for_resource(resource).ok()?.get_in(scope.namespace, scope.name)?;
    (entry.revision == revision).then_some(entry)
}

/// The error for a resourceVersion that is not a number.
pub(crate) fn invalid_version(version: &str) -> Status {
    Status::bad_request(format!(
        "Invalid value: \"{version}\": strconv.ParseUint: parsing \"{version}\": invalid syntax"
    ))
}
