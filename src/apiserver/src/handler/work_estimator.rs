//! Estimates how many flow control seats a request needs. Long lists and deletecollection requests cause far more work
//! than any other request.

use std::cell::Cell;

use super::authorization::selected_fields;
use crate::{
    persistence::{cache::CacheEntry, crd::converter, registry::Resource, selection::Selection},
    support::{path::ResourcePath, query::Query},
    verbs::{request_context::RequestContext, rest::delete_collection::MAX_CONCURRENT_DELETES},
};

/// The number of listed objects per seat. This and the maximum below are upstream's values.
const OBJECTS_PER_SEAT: usize = 100;
const MAX_SEATS: usize = 10;
/// How many objects are matched against the selector before a deletecollection request has seats.
const MAX_SCANNED_OBJECTS: usize = 1000;

/// The number of seats that a request needs.
pub(super) fn estimate_seats(call: &RequestContext, at: &ResourcePath<'_>, verb: &str) -> u32 {
    let one_object = || selected_fields(&call.query, verb).exact("metadata.name").is_some();
    if !matches!(verb, "list" | "deletecollection") || one_object() {
        return 1;
    }
    let resource = call.api.registry.load().find(at.group_version, at.resource).cloned();
    let Some(resource) = resource.filter(|resource| resource.kind.is_stored()) else { return 1 };
    if verb == "deletecollection" {
        return deletion_seats(selected(call, at, &resource));
    }
    let count = call.api.watch_cache.for_resource(&resource).map_or(0, |cache| cache.count());
    list_seats(if scans_all_objects(call, &resource) { count } else { count.min(page_size(&call.query)) })
}

/// An upper bound for the objects that a deletecollection request selects. It must be cheap, because the request has no
/// seats yet.
fn selected(call: &RequestContext, at: &ResourcePath<'_>, resource: &Resource) -> usize {
    let (Ok(selection), Ok(cache)) =
        (Selection::from_query(&call.query, resource), call.api.watch_cache.for_resource(resource))
    else {
        return 0;
    };
    let is_wanted = with_scan_limit(|entry: &CacheEntry| selection.may_match(entry));
    cache.page(at.scope(), "", MAX_CONCURRENT_DELETES, 0, is_wanted).entries.len()
}

/// Applies `is_wanted` to the first `MAX_SCANNED_OBJECTS` objects and assumes that the rest match.
fn with_scan_limit<T>(is_wanted: impl Fn(&T) -> bool) -> impl Fn(&T) -> bool {
    let left = Cell::new(MAX_SCANNED_OBJECTS);
    move |one: &T| {
        let before = left.get();
        left.set(before.saturating_sub(1));
        before == 0 || is_wanted(one)
    }
}

/// Whether a list processes more objects than it returns, because they must be converted before the selector can be
/// applied.
fn scans_all_objects(call: &RequestContext, resource: &Resource) -> bool {
    converter::is_needed(resource)
        && Selection::from_query(&call.query, resource).is_ok_and(|selection| selection.needs_conversion())
}

/// The maximum number of objects that a list returns.
pub(super) fn page_size(query: &Query) -> usize {
    // A list with resourceVersion=0 ignores the limit.
    if query.text("resourceVersion") == Some("0") && query.text("continue").is_none() {
        return usize::MAX;
    }
    let limit = query.text("limit").and_then(|limit| limit.parse::<usize>().ok());
    limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

fn list_seats(objects: usize) -> u32 {
    u32::try_from(objects.div_ceil(OBJECTS_PER_SEAT).clamp(1, MAX_SEATS)).unwrap_or(1)
}

fn deletion_seats(objects: usize) -> u32 {
    u32::try_from(objects.clamp(1, MAX_CONCURRENT_DELETES)).unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_takes_one_seat_per_hundred_objects_up_to_ten() {
        assert_eq!([0, 1, 100, 101, 950, 100_000].map(list_seats), [1, 1, 1, 2, 10, 10]);
    }

    #[test]
    fn deletecollection_takes_one_seat_per_concurrent_delete() {
        assert_eq!([0, 1, 7, 16, 100_000].map(deletion_seats), [1, 1, 7, 16, 16]);
    }

    #[test]
    fn estimate_scans_a_limited_number_of_objects() {
        let asked = Cell::new(0);
        let is_wanted = with_scan_limit(|_: &usize| {
            asked.set(asked.get() + 1);
            false
        });
        let found = (0..5 * MAX_SCANNED_OBJECTS).find(is_wanted);
        assert_eq!((found, asked.get()), (Some(MAX_SCANNED_OBJECTS), MAX_SCANNED_OBJECTS));
    }

    #[test]
    fn limit_counts_only_where_it_is_honored() {
        let page = |query: &str| page_size(&Query::parse(Some(query)));
        assert_eq!(["limit=5", "limit=5&resourceVersion=7", "limit=5&continue=x"].map(page), [5; 3]);
        assert_eq!(["", "limit=0", "limit=5&resourceVersion=0"].map(page), [usize::MAX; 3]);
    }
}
