//! GET of a collection. From the watch cache when the newest state, or any state not older than one, will do; for an exact
//! revision and the following pages of a limited list as long as nothing has changed since, and then from the store's history.
//! What can be selected only once it is converted is looked for in as many pages as it takes to fill one.

use std::sync::Arc;

use http::Response;
use objects::{
    field::{Errors, Path},
    status::{Qualified, Status},
};
use serde_json::{Map, Value};
use storage::{RangeError, RangeRequest, Revision, prefix_end};

use super::{
    answer::{self, Answer},
    get::invalid_version,
    page::Continue,
};
use crate::{
    plain::{
        body::Body,
        keys,
        negotiate::{self, View},
        query::Query,
    },
    state::{conversion, place::Place},
    stored::{
        cache::{Entry, kind::Listing},
        encryption::Lost,
        registry::Resource,
        selection::Selection,
    },
    verbs::call::Call,
};

/// Most objects read at once when selectors leave most of them out.
const CHUNK: usize = 500;

/// Objects to send, in key order.
struct Page {
    entries: Vec<Arc<Entry>>,
    revision: Revision,
    /// Where the next page begins, if there is one.
    next: Option<Continue>,
    remaining: Option<u64>,
}

/// Which state of the collection is wanted.
enum Freshness {
    Newest,
    NotOlderThan(Revision),
    Exact(Revision),
}

/// Answers a list.
pub(crate) async fn list(call: &Call, place: &Place<'_>) -> Result<Response<Body>, Status> {
    let form = negotiate::form(call.headers(), &call.query, !place.resource.kind.custom)?;
    let selection = Selection::of(&call.query, &place.resource)?;
    check(&call.query)?;
    let mut limit = limit(&call.query)?;
    // A list takes no such time, but the option must be one.
    call.query.integer("timeoutSeconds")?;
    let page = match call.query.text("continue") {
        Some(token) => {
            let from = Continue::parse(token)?;
            if call.query.text("resourceVersion").is_some_and(|v| v != "0") {
                return Err(Status::bad_request("specifying resource version is not allowed when using continue"));
            }
            match from.revision {
                // The page before may have come from a server that is ahead of this one.
                Some(revision) if revision > call.api.config.store.revision() => {
                    call.api.hub.wait_for(revision).await?;
                }
                Some(_) => {}
                None => drop(call.api.hub.barrier().await?),
            }
            exactly(call, place, &selection, &from, limit)?
        }
        None => match freshness(&call.query)? {
            Freshness::Exact(revision) => {
                let from = Continue { revision: Some(revision), start: String::new() };
                if revision > call.api.config.store.revision() {
                    call.api.hub.wait_for(revision).await?;
                }
                exactly(call, place, &selection, &from, limit)?
            }
            Freshness::Newest => {
                call.api.hub.linearize().await?;
                cached(call, place, &selection, limit)?
            }
            Freshness::NotOlderThan(revision) => {
                call.api.hub.wait_for(revision).await?;
                // A list that takes any state is answered whole, as upstream answers it from its cache.
                if revision == 0 {
                    limit = 0;
                }
                cached(call, place, &selection, limit)?
            }
        },
    };
    let page = converted(call, place, &selection, form.view, limit, page).await?;
    let metadata = list_metadata(&page);
    answer::send(call, Answer { resource: place.resource.clone(), entries: page.entries, metadata }, form)
}

/// A page in the version that is asked for.
async fn converted(
    call: &Call,
    place: &Place<'_>,
    selection: &Selection,
    view: View,
    limit: usize,
    mut found: Page,
) -> Result<Page, Status> {
    let (mut entries, mut looked_at) = (Vec::new(), limit);
    loop {
        let all = readable(&place.resource, view, found.entries)?;
        let hold = call.hold.as_ref();
        let selected = conversion::viewed(&call.api, &place.resource, selection, all, hold, view).await?;
        entries.extend(selected);
        if limit > 0 && entries.len() > limit {
            entries.truncate(limit);
            found.next = entries.last().map(|last| Continue::after(&last.key, found.revision));
        }
        match found.next {
            Some(next) if selection.is_late() && entries.len() < limit => {
                // The fewer are selected, the more are looked at together.
                looked_at = looked_at.saturating_mul(2).min(limit.max(CHUNK));
                found = exactly(call, place, selection, &next, looked_at)?;
            }
            next => return Ok(Page { entries, revision: found.revision, next, remaining: found.remaining }),
        }
    }
}

/// What is shown of these when some cannot be decrypted.
fn readable(resource: &Resource, view: View, mut entries: Vec<Arc<Entry>>) -> Result<Vec<Arc<Entry>>, Status> {
    if view == View::Full && entries.iter().any(|entry| entry.lost) {
        let kind = &resource.kind;
        match Lost::of(&kind.group, &kind.plural) {
            Lost::LeftOut => entries.retain(|entry| !entry.lost),
            Lost::Named => {}
            Lost::InTheWay => {
                let plural = &kind.plural;
                let why =
                    format!("unable to transform keys of {plural}: this server's log names them, and the way out");
                return Err(Status::internal(why));
            }
        }
    }
    Ok(entries)
}

/// How many objects are wanted at most; 0 for all.
fn limit(query: &Query) -> Result<usize, Status> {
    Ok(query.integer("limit")?.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(0))
}

/// Options that do not go together are all told at once, before any is taken at its word.
fn check(query: &Query) -> Result<(), Status> {
    let mut errors = Errors::default();
    let path = Path::root("resourceVersionMatch");
    if let Some(rule) = query.text("resourceVersionMatch") {
        let version = query.text("resourceVersion");
        if version.is_none() {
            errors.forbidden(&path, "resourceVersionMatch is forbidden unless resourceVersion is provided");
        }
        // A token says which state it goes on in: nothing else may.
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
        // Paging through a state the client named has always meant exactly that state.
        None if revision > 0 && query.text("limit").is_some_and(|l| l != "0") => Freshness::Exact(revision),
        _ => Freshness::NotOlderThan(revision),
    })
}

fn cached(call: &Call, place: &Place<'_>, selection: &Selection, limit: usize) -> Result<Page, Status> {
    let cache = call.api.hub.of(&place.resource)?;
    // Read before the list: whatever this revision covers, the list has.
    let seen = call.api.hub.revision();
    let listing = match selection.name() {
        Some(name) if !place.namespace.is_empty() || !place.resource.kind.is_namespaced() => {
            let mut listing = cache.list("\0", |_| false);
            listing.entries =
                cache.get_in(place.namespace, name).filter(|entry| selection.may_match(entry)).into_iter().collect();
            listing
        }
        _ => cache.page(place.namespace, "", limit, counted(selection), |entry| selection.may_match(entry)),
    };
    let revision = seen.max(listing.revision);
    Ok(page(listing, revision, selection))
}

/// How many objects behind a page are counted. With a selector nobody is told: whether there is another is enough.
fn counted(selection: &Selection) -> usize {
    if selection.is_empty() { usize::MAX } else { 1 }
}

/// What the cache has, as of a revision.
fn page(listing: Listing, revision: Revision, selection: &Selection) -> Page {
    let last = listing.entries.last().filter(|_| listing.left > 0);
    let next = last.map(|entry| Continue::after(&entry.key, revision));
    let remaining = (next.is_some() && selection.is_empty()).then_some(listing.left as u64);
    Page { entries: listing.entries, revision, next, remaining }
}

/// What there was at one revision, from a key on.
fn exactly(
    call: &Call,
    place: &Place<'_>,
    selection: &Selection,
    from: &Continue,
    limit: usize,
) -> Result<Page, Status> {
    match unchanged(call, place, selection, from, limit)? {
        Some(page) => Ok(page),
        None => history(call, place, selection, from, limit),
    }
}

/// A page from the cache, if that has all changes up to the revision, and none after it.
fn unchanged(
    call: &Call,
    place: &Place<'_>,
    selection: &Selection,
    from: &Continue,
    limit: usize,
) -> Result<Option<Page>, Status> {
    let below = || from.start.strip_prefix(place.namespace).is_some_and(|rest| rest.starts_with('/'));
    // What the store refuses is refused there: a revision that is compacted, a key of another namespace.
    let readable = call.api.config.store.compacted()..=call.api.hub.revision();
    let Some(revision) = from.revision.filter(|revision| readable.contains(revision)) else { return Ok(None) };
    if !(place.namespace.is_empty() || from.start.is_empty() || below()) {
        return Ok(None);
    }
    let cache = call.api.hub.of(&place.resource)?;
    if cache.revision() > revision {
        return Ok(None);
    }
    let listing =
        cache.page(place.namespace, &from.start, limit, counted(selection), |entry| selection.may_match(entry));
    Ok((listing.revision <= revision).then(|| page(listing, revision, selection)))
}

/// Reads one revision from the store.
fn history(
    call: &Call,
    place: &Place<'_>,
    selection: &Selection,
    from: &Continue,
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
        let wanted =
            if limit == 0 { 0 } else { (limit - entries.len()).max(if selection.is_empty() { 1 } else { CHUNK }) };
        let request = RangeRequest {
            key: start.clone().into(),
            end: Some(prefix_end(scope.as_bytes())),
            revision: Some(revision),
            limit: wanted,
            ..RangeRequest::default()
        };
        let range = call.api.config.store.range(&request).map_err(|error| range_status(error, &from.start))?;
        for (index, kv) in range.kvs.iter().enumerate() {
            let Some(key) = kv.key.get(kind.len()..).and_then(|key| std::str::from_utf8(key).ok()) else { continue };
            let entry = Entry::new(key, kv, &resource.projector, call.api.hub.encryption());
            if !selection.may_match(&entry) {
                continue;
            }
            entries.push(Arc::new(entry));
            let behind = range.count - index as u64 - 1;
            if entries.len() == limit && behind > 0 {
                let next = Some(Continue::after(key, revision));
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

/// Upstream's answer to a list that cannot be read. One that was going on from `start` may do so without consistency.
fn range_status(error: RangeError, start: &str) -> Status {
    match error {
        RangeError::Compacted { .. } if start.is_empty() => {
            Status::expired("The resourceVersion for the provided list is too old.")
        }
        RangeError::Compacted { .. } => {
            Status::continue_expired(Continue { revision: None, start: start.to_owned() }.encode())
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
    fn options_that_contradict_each_other_are_all_told() {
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
