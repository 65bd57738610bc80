//! LIST. The watch cache serves the latest state and NotOlderThan requests. It also serves an exact revision and
//! continued pages as long as nothing has changed since; after that they come from the store's history. If the selector
//! needs converted objects, as many pages are read as it takes to fill one.

use std::sync::Arc;

use http::Response;
use objects::{
    field::{Errors, Path},
    status::{Qualified, Status},
};
use serde_json::{Map, Value};
use storage::{RangeError, RangeRequest, Revision, prefix_end};

use super::{
    continue_token::ContinueToken,
    get::invalid_version,
    list_encoder::{self, ListPage},
};
use crate::{
    persistence::{
        cache::{CacheEntry, kind::Listing},
        encryption::UndecryptablePolicy,
        registry::Resource,
        selection::Selection,
    },
    state::{conversion, request_scope::RequestScope},
    support::{
        body::Body,
        keys,
        negotiate::{self, View},
        query::Query,
    },
    verbs::request_context::RequestContext,
};

/// The maximum number of objects to read at once.
const MAX_SCAN_BATCH: usize = 500;

/// Objects to send, in key order.
struct Page {
    entries: Vec<Arc<CacheEntry>>,
    revision: Revision,
    /// Where the next page begins, if there is one.
    next: Option<ContinueToken>,
    remaining: Option<u64>,
}

/// The resourceVersion semantics of a list.
enum Freshness {
    Newest,
    NotOlderThan(Revision),
    Exact(Revision),
}

/// Serves a list.
pub(crate) async fn list(call: &RequestContext, scope: &RequestScope<'_>) -> Result<Response<Body>, Status> {
    let form = negotiate::response_format(call.headers(), &call.query, !scope.resource.kind.custom)?;
    let selection = Selection::from_query(&call.query, &scope.resource)?;
    check(&call.query)?;
    let mut limit = limit(&call.query)?;
    // A list ignores this timeout, but the value must be valid.
    call.query.integer("timeoutSeconds")?;
    let page = match call.query.text("continue") {
        Some(token) => {
            let from = ContinueToken::parse(token)?;
            if call.query.text("resourceVersion").is_some_and(|v| v != "0") {
                return Err(Status::bad_request("specifying resource version is not allowed when using continue"));
            }
            match from.revision {
                // The previous page may have come from a server that is ahead of this one.
                Some(revision) if revision > call.api.config.store.revision() => {
                    call.api.watch_cache.wait_for(revision).await?;
                }
                Some(_) => {}
                None => drop(call.api.watch_cache.barrier().await?),
            }
            page_at_revision(call, scope, &selection, &from, limit)?
        }
        None => match freshness(&call.query)? {
            Freshness::Exact(revision) => {
                let from = ContinueToken { revision: Some(revision), start: String::new() };
                if revision > call.api.config.store.revision() {
                    call.api.watch_cache.wait_for(revision).await?;
                }
                page_at_revision(call, scope, &selection, &from, limit)?
            }
            Freshness::Newest => {
                call.api.watch_cache.linearize().await?;
                cached(call, scope, &selection, limit)?
            }
            Freshness::NotOlderThan(revision) => {
                call.api.watch_cache.wait_for(revision).await?;
                // With resourceVersion=0 the limit is ignored, as when upstream serves a list from its cache.
                if revision == 0 {
                    limit = 0;
                }
                cached(call, scope, &selection, limit)?
            }
        },
    };
    let page = converted(call, scope, &selection, form.view, limit, page).await?;
    let metadata = list_metadata(&page);
    list_encoder::send(call, ListPage { resource: scope.resource.clone(), entries: page.entries, metadata }, form)
}

/// A page, converted to the requested version.
async fn converted(
    call: &RequestContext,
    scope: &RequestScope<'_>,
    selection: &Selection,
    view: View,
    limit: usize,
    mut found: Page,
) -> Result<Page, Status> {
    let (mut entries, mut batch_size) = (Vec::new(), limit);
    loop {
        let all = handle_undecryptable(&scope.resource, view, found.entries)?;
        let reservation = call.reservation.as_ref();
        let selected =
            conversion::selected_for_view(&call.api, &scope.resource, selection, all, reservation, view).await?;
        entries.extend(selected);
        if limit > 0 && entries.len() > limit {
            entries.truncate(limit);
            found.next = entries.last().map(|last| ContinueToken::after(&last.key, found.revision));
        }
        match found.next {
            Some(next) if selection.needs_conversion() && entries.len() < limit => {
                // Read larger batches while few objects match.
                batch_size = batch_size.saturating_mul(2).min(limit.max(MAX_SCAN_BATCH));
                found = page_at_revision(call, scope, selection, &next, batch_size)?;
            }
            next => return Ok(Page { entries, revision: found.revision, next, remaining: found.remaining }),
        }
    }
}

/// Applies the kind's policy for undecryptable objects.
fn handle_undecryptable(
    resource: &Resource,
    view: View,
    mut entries: Vec<Arc<CacheEntry>>,
) -> Result<Vec<Arc<CacheEntry>>, Status> {
    if view == View::Full && entries.iter().any(|entry| entry.undecryptable) {
        let kind = &resource.kind;
        match UndecryptablePolicy::for_resource(&kind.group, &kind.plural) {
            UndecryptablePolicy::Omit => entries.retain(|entry| !entry.undecryptable),
            UndecryptablePolicy::NameOnly => {}
            UndecryptablePolicy::Fail => {
                let plural = &kind.plural;
                let why = format!(
                    "unable to transform keys of {plural}: some objects cannot be decrypted; the server \
                         log names them and explains how to recover"
                );
                return Err(Status::internal(why));
            }
        }
    }
    Ok(entries)
}

/// The `limit` parameter; 0 means no limit.
fn limit(query: &Query) -> Result<usize, Status> {
    Ok(query.integer("limit")?.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(0))
}

/// Reports all conflicting options at once, before any is used.
fn check(query: &Query) -> Result<(), Status> {
    let mut errors = Errors::default();
    let path = Path::root("resourceVersionMatch");
    if let Some(rule) = query.text("resourceVersionMatch") {
        let version = query.text("resourceVersion");
        if version.is_none() {
            errors.forbidden(&path, "resourceVersionMatch is forbidden unless resourceVersion is provided");
        }
        // A continue token fixes the revision, so no other option may.
        if query.text("continue").is_some() {
            errors.forbidden(&path, "resourceVersionMatch is forbidden when continue is provided");
        }
        if !["Exact", "NotOlderThan"].contains(&rule) {
            errors.not_supported(&path, rule, &["Exact", "NotOlderThan", ""]);
        }
        if (rule, version) == ("Exact", Some("0")) {
            errors.forbidden(&path, "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"");
        }
    }
    if query.get("sendInitialEvents").is_some() {
        errors.forbidden(&Path::root("sendInitialEvents"), "sendInitialEvents is forbidden for list");
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(Status::invalid(Qualified::new("meta.k8s.io", "ListOptions"), "", errors.as_slice()))
}

fn freshness(query: &Query) -> Result<Freshness, Status> {
    let Some(version) = query.text("resourceVersion") else { return Ok(Freshness::Newest) };
    let revision: Revision = version.parse().map_err(|_| invalid_version(version))?;
    Ok(match query.text("resourceVersionMatch") {
        Some("Exact") => Freshness::Exact(revision),
        // A limit together with a resourceVersion has always meant exactly that revision.
        None if revision > 0 && query.text("limit").is_some_and(|l| l != "0") => Freshness::Exact(revision),
        _ => Freshness::NotOlderThan(revision),
    })
}

fn cached(
    call: &RequestContext,
    scope: &RequestScope<'_>,
    selection: &Selection,
    limit: usize,
) -> Result<Page, Status> {
    let cache = call.api.watch_cache.for_resource(&scope.resource)?;
    // Read the revision before the list, so that the list covers it.
    let seen = call.api.watch_cache.revision();
    let listing = selection.page(&cache, scope.namespace, "", limit, count_limit(selection));
    let revision = seen.max(listing.revision);
    Ok(page(listing, revision, selection))
}

/// How many objects after a page to count. With a selector the count is not reported, so it is enough to know whether
/// there is one more.
fn count_limit(selection: &Selection) -> usize {
    if selection.is_empty() { usize::MAX } else { 1 }
}

/// Builds a page from a cache listing at a revision.
fn page(listing: Listing, revision: Revision, selection: &Selection) -> Page {
    let last = listing.entries.last().filter(|_| listing.remaining > 0);
    let next = last.map(|entry| ContinueToken::after(&entry.key, revision));
    let remaining = (next.is_some() && selection.is_empty()).then_some(listing.remaining as u64);
    Page { entries: listing.entries, revision, next, remaining }
}

/// A page at an exact revision, starting at a key.
fn page_at_revision(
    call: &RequestContext,
    scope: &RequestScope<'_>,
    selection: &Selection,
    from: &ContinueToken,
    limit: usize,
) -> Result<Page, Status> {
    match page_from_unchanged_cache(call, scope, selection, from, limit)? {
        Some(page) => Ok(page),
        None => page_from_store(call, scope, selection, from, limit),
    }
}

/// A page from the cache, if the cache has all changes up to the revision and none after it.
fn page_from_unchanged_cache(
    call: &RequestContext,
    scope: &RequestScope<'_>,
    selection: &Selection,
    from: &ContinueToken,
    limit: usize,
) -> Result<Option<Page>, Status> {
    let below = || from.start.strip_prefix(scope.namespace).is_some_and(|rest| rest.starts_with('/'));
    // Leave errors to the store: a compacted revision, or a key in another namespace.
    let readable = call.api.config.store.compacted()..=call.api.watch_cache.revision();
    let Some(revision) = from.revision.filter(|revision| readable.contains(revision)) else { return Ok(None) };
    if !(scope.namespace.is_empty() || from.start.is_empty() || below()) {
        return Ok(None);
    }
    let cache = call.api.watch_cache.for_resource(&scope.resource)?;
    if cache.revision() > revision {
        return Ok(None);
    }
    let listing = selection.page(&cache, scope.namespace, &from.start, limit, count_limit(selection));
    Ok((listing.revision <= revision).then(|| page(listing, revision, selection)))
}

/// Reads a page at one revision from the store.
fn page_from_store(
    call: &RequestContext,
    place: &RequestScope<'_>,
    selection: &Selection,
    from: &ContinueToken,
    limit: usize,
) -> Result<Page, Status> {
    let resource = &place.resource;
    let revision = from.revision.unwrap_or_else(|| call.api.config.store.revision());
    let kind = keys::collection(resource.prefix(), "");
    let scope = keys::collection(resource.prefix(), place.namespace);
    let mut start = if from.start.is_empty() { scope.clone() } else { format!("{kind}{}", from.start) };
    if !start.starts_with(&scope) {
        return Err(Status::bad_request("continue key is not valid"));
    }
    let mut entries = Vec::new();
    loop {
        let wanted = match limit > 0 && selection.is_empty() {
            true => (limit - entries.len()).min(MAX_SCAN_BATCH),
            false => MAX_SCAN_BATCH,
        };
        let request = RangeRequest {
            key: start.clone().into(),
            end: Some(prefix_end(scope.as_bytes())),
            revision: Some(revision),
            limit: wanted,
            ..RangeRequest::default()
        };
        let mut range = call.api.config.store.range(&request).map_err(|error| range_status(error, &from.start))?;
        charge_rebuilt_values(call, &mut range.kvs)?;
        for (index, kv) in range.kvs.iter().enumerate() {
            let Some(key) = kv.key.get(kind.len()..).and_then(|key| std::str::from_utf8(key).ok()) else { continue };
            let entry = CacheEntry::new(key, kv, &resource.projector, call.api.watch_cache.encryption());
            if !selection.may_match(&entry) {
                continue;
            }
            entries.push(Arc::new(entry));
            let behind = range.count - index as u64 - 1;
            if entries.len() == limit && behind > 0 {
                let next = Some(ContinueToken::after(key, revision));
                let remaining = selection.is_empty().then_some(behind);
                return Ok(Page { entries, revision, next, remaining });
            }
        }
        match range.kvs.last() {
            Some(last) if range.more => {
                start = String::from_utf8_lossy(&last.key).into_owned() + "\0";
            }
            _ => return Ok(Page { entries, revision, next: None, remaining: None }),
        }
    }
}

/// The store shares a current value with the request, but rebuilds most old values in new memory.
fn charge_rebuilt_values(call: &RequestContext, kvs: &mut [storage::KeyValue]) -> Result<(), Status> {
    let Some(reservation) = &call.reservation else { return Ok(()) };

    for kv in kvs.iter_mut().filter(|kv| kv.value.is_unique()) {
        kv.value = reservation.track(std::mem::take(&mut kv.value))?;
    }

    Ok(())
}

/// Upstream's error for a failed range read. A list that was continuing from `start` gets a token to continue
/// inconsistently.
fn range_status(error: RangeError, start: &str) -> Status {
    match error {
        RangeError::Compacted { .. } if start.is_empty() => {
            Status::expired("The resourceVersion for the provided list is too old.")
        }
        RangeError::Compacted { .. } => {
            Status::continue_expired(ContinueToken { revision: None, start: start.to_owned() }.encode())
        }
        RangeError::Future { revision, current } => Status::too_large_revision(revision, current),
    }
}

fn list_metadata(page: &Page) -> Map<String, Value> {
    let mut metadata = Map::new();
    if let Some(next) = &page.next {
        metadata.insert("continue".into(), next.encode().into());
    }
    if let Some(remaining) = page.remaining {
        metadata.insert("remainingItemCount".into(), remaining.into());
    }
    metadata.insert("resourceVersion".into(), page.revision.to_string().into());
    metadata
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_all_conflicting_options() {
        let told = |query| check(&Query::parse(Some(query))).err().map(|refused| refused.message().to_owned());
        for fine in ["", "continue=x", "resourceVersion=0&resourceVersionMatch=NotOlderThan", "resourceVersionMatch="] {
            assert_eq!(told(fine), None, "{fine}");
        }
        let message = told("resourceVersionMatch=Newest&continue=x&sendInitialEvents=true").unwrap();
        for part in ["unless resourceVersion is", "when continue is", "supported values", "forbidden for list"] {
            assert!(message.contains(part), "{part}: {message}");
        }
        let message = told("resourceVersion=0&resourceVersionMatch=Exact").unwrap();
        assert!(message.contains("\"exact\" is forbidden for resourceVersion \"0\""), "{message}");
    }
}
