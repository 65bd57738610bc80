//! The order of a merged list: items that the patch names come in its order, all others keep their place before the
//! first named item that they preceded.

use serde_json::Value;
use std::collections::HashMap;

/// The identity of an item: the value of its merge key, or the item itself in a list of scalars.
///
/// It is JSON text, because a sender can make many `Value`s with one hash: `0` and `0.0` differ, but hash alike.
pub(super) fn identity(item: &Value, merge_key: Option<&str>) -> String {
    merge_key.map_or(item, |key| item.get(key).unwrap_or(&Value::Null)).to_string()
}

pub(super) fn identities(items: &[Value], merge_key: Option<&str>) -> Vec<String> {
    items.iter().map(|item| identity(item, merge_key)).collect()
}

/// The index of the first occurrence of each identity.
fn first_indices(identities: &[String]) -> HashMap<&String, usize> {
    identities.iter().enumerate().rev().map(|(place, identity)| (identity, place)).collect()
}

/// Orders the items of a merged list. `order` has the identities that the patch names, `former` those of the list
/// before.
pub(super) fn ordered(items: Vec<Value>, order: &[String], former: &[String], merge_key: Option<&str>) -> Vec<Value> {
    let (order, former) = (first_indices(order), first_indices(former));
    let (mut named, mut others) = (Vec::with_capacity(items.len()), Vec::new());
    for item in items {
        let identity = identity(&item, merge_key);
        let before = former.get(&identity).copied();
        match order.get(&identity) {
            Some(place) => named.push((*place, before, item)),
            None => others.push((before.unwrap_or(usize::MAX), item)),
        }
    }
    named.sort_by_key(|(place, ..)| *place);
    others.sort_by_key(|(place, _)| *place);
    let mut sorted = Vec::with_capacity(named.len() + others.len());
    let mut others = others.into_iter().peekable();
    for (_, before, item) in named {
        while let Some((_, other)) = others.next_if(|(place, _)| before.is_some_and(|before| *place < before)) {
            sorted.push(other);
        }
        sorted.push(item);
    }
    sorted.extend(others.map(|(_, item)| item));
    sorted
}
