//! GET of one object: straight from the store, spliced, not parsed.

use std::sync::Arc;

use http::Response;
use objects::status::Status;
use storage::Revision;

use crate::{
    plain::{
        body::Body,
        negotiate::{self, Encoding, View},
    },
    state::{conversion, place::Place, store},
    stored::{cache::Entry, convert, crd::converter},
    verbs::{call::Call, respond},
};

/// Answers a GET.
pub(crate) async fn get(call: &Call, place: &Place<'_>) -> Result<Response<Body>, Status> {
    let key = place.store_key();
    let found = match call.query.text("resourceVersion") {
        // Not older than what the client has seen: no need to ask the other members.
        Some(version) => {
            let revision: u64 = version.parse().map_err(|_| invalid_version(version))?;
            if revision > call.api.config.store.revision() {
                call.api.hub.wait_for(revision).await?;
            }
            store::read_local(&call.api, &key)?
        }
        None => store::read(&call.api, &key).await?,
    };
    let kv = found.ok_or_else(|| place.not_found())?;
    if let Some(entry) = cached(call, place, kv.mod_revision) {
        let form = negotiate::form(call.headers(), &call.query, false)?;
        if (form.encoding, form.view) == (Encoding::Json, View::Full) {
            let mut out = Vec::with_capacity(kv.value.len() + 64);
            convert::write_entry(&mut out, &place.resource, &entry, kv.mod_revision)?;
            return Ok(respond::bytes(call, 200, form.encoding, out.into()));
        }
    }
    let value = match conversion::shown(&call.api, &place.resource, &kv.value).await {
        Ok(value) => value,
        Err(failure) => {
            let form = negotiate::form(call.headers(), &call.query, !place.resource.kind.custom)?;
            conversion::or_stored(form.view, kv.value.clone(), failure)?
        }
    };
    respond::stored(call, 200, &place.resource, &value, kv.mod_revision)
}

/// A custom object in the cache, which knows whether it has to be changed to be shown, where not all go out as they are.
fn cached(call: &Call, place: &Place<'_>, revision: Revision) -> Option<Arc<Entry>> {
    let resource = &place.resource;
    if !resource.kind.custom || convert::is_spliced(resource) || converter::is_needed(resource) {
        return None;
    }
    let entry = call.api.hub.of(resource).ok()?.get_in(place.namespace, place.name)?;
    (entry.revision == revision).then_some(entry)
}

/// A resourceVersion that is no number.
pub(crate) fn invalid_version(version: &str) -> Status {
    Status::bad_request(format!(
        "Invalid value: \"{version}\": strconv.ParseUint: parsing \"{version}\": invalid syntax"
    ))
}
