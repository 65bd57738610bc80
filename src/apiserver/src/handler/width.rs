//! How many seats a request is worth: a long list and the deletion of a collection make much more work than anything else that is asked for.

use std::cell::Cell;

use super::rights::selected_fields;
use crate::{
    plain::{path::ResourcePath, query::Query},
    stored::{cache::Entry, crd::converter, registry::Resource, selection::Selection},
    verbs::{call::Call, rest::collection::SIDE_BY_SIDE},
};

/// Objects of a list for each of its seats, and the most seats that it takes; upstream's.
const OBJECTS: usize = 100;
const MOST: usize = 10;
/// Objects that are looked at before a collection's deletion has its turn.
const LOOKED_AT: usize = 1000;

/// The seats that a request wants.
pub(super) fn width(call: &Call, at: &ResourcePath<'_>, verb: &str) -> u32 {
    let one_object = || selected_fields(&call.query, verb).exact("metadata.name").is_some();
    if !matches!(verb, "list" | "deletecollection") || one_object() {
        return 1;
    }
    let resource = call.api.registry.load().find(at.group_version, at.resource).cloned();
    let Some(resource) = resource.filter(|resource| resource.kind.is_stored()) else { return 1 };
    if verb == "deletecollection" {
        return of_deletion(selected(call, at, &resource));
    }
    let count = call.api.hub.of(&resource).map_or(0, |cache| cache.count());
    of_list(if looks_at_all(call, &resource) { count } else { count.min(page(&call.query)) })
}

/// How many objects a collection's deletion is for, or more: for it has no seat yet, which is for much work.
fn selected(call: &Call, at: &ResourcePath<'_>, resource: &Resource) -> usize {
    let (Ok(selection), Ok(cache)) = (Selection::of(&call.query, resource), call.api.hub.of(resource)) else {
        return 0;
    };
    let is_wanted = at_a_glance(|entry: &Entry| selection.may_match(entry));
    cache.page(at.scope(), "", SIDE_BY_SIDE, 0, is_wanted).entries.len()
}

/// The same as `is_wanted` for the first few; all others are taken for wanted.
fn at_a_glance<T>(is_wanted: impl Fn(&T) -> bool) -> impl Fn(&T) -> bool {
    let left = Cell::new(LOOKED_AT);
    move |one: &T| {
        let before = left.get();
        left.set(before.saturating_sub(1));
        before == 0 || is_wanted(one)
    }
}

/// Whether a list works on more objects than it shows: they are converted before it can be told which are selected.
fn looks_at_all(call: &Call, resource: &Resource) -> bool {
    converter::is_needed(resource) && Selection::of(&call.query, resource).is_ok_and(|selection| selection.is_late())
}

/// How many objects a list shows at most.
pub(super) fn page(query: &Query) -> usize {
    // One that takes any state is answered whole.
    if query.text("resourceVersion") == Some("0") && query.text("continue").is_none() {
        return usize::MAX;
    }
    let limit = query.text("limit").and_then(|limit| limit.parse::<usize>().ok());
    limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

fn of_list(objects: usize) -> u32 {
    u32::try_from(objects.div_ceil(OBJECTS).clamp(1, MOST)).unwrap_or(1)
}

fn of_deletion(objects: usize) -> u32 {
    u32::try_from(objects.clamp(1, SIDE_BY_SIDE)).unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_takes_a_seat_for_each_hundred_objects_up_to_ten() {
        assert_eq!([0, 1, 100, 101, 950, 100_000].map(of_list), [1, 1, 1, 2, 10, 10]);
    }

    #[test]
    fn a_collection_takes_a_seat_for_each_object_that_is_deleted_at_a_time() {
        assert_eq!([0, 1, 7, 16, 100_000].map(of_deletion), [1, 1, 7, 16, 16]);
    }

    #[test]
    fn who_has_no_seat_yet_has_few_objects_looked_at() {
        let asked = Cell::new(0);
        let is_wanted = at_a_glance(|_: &usize| {
            asked.set(asked.get() + 1);
            false
        });
        let found = (0..5 * LOOKED_AT).find(is_wanted);
        assert_eq!((found, asked.get()), (Some(LOOKED_AT), LOOKED_AT));
    }

    #[test]
    fn a_limit_counts_where_it_is_kept_to() {
        let page = |query: &str| page(&Query::parse(Some(query)));
        assert_eq!(["limit=5", "limit=5&resourceVersion=7", "limit=5&continue=x"].map(page), [5; 3]);
        assert_eq!(["", "limit=0", "limit=5&resourceVersion=0"].map(page), [usize::MAX; 3]);
    }
}
