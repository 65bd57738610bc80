//! Schema restrictions for `apiVersion`, `kind` and `metadata`: no defaults at the root, and no embedded resources
//! inside them.

use super::{Json, flag, object, visit_children};
use crate::field::{Errors, Path};

const OWN: [&str; 3] = ["apiVersion", "kind", "metadata"];

pub(super) fn check(errors: &mut Errors, schema: &Json, is_root: bool, path: &Path<'_>) {
    let is_resource = is_root || flag(schema, "x-kubernetes-embedded-resource");
    let properties = object(schema, "properties").filter(|_| is_resource);
    let own = |child: &Json| {
        let is_it =
            |name: &&str| properties.and_then(|all| object(all, name)).is_some_and(|one| std::ptr::eq(one, child));
        OWN.into_iter().find(is_it)
    };
    visit_children(schema, path, &mut |child, at| match own(child) {
        Some(name) => {
            let place = format!("in top-level {name}");
            within(errors, child, is_root.then_some(place.as_str()), at);
        }
        None => check(errors, child, false, at),
    });
}

/// `undefaulted` names the location, if defaults are forbidden there.
fn within(errors: &mut Errors, schema: &Json, undefaulted: Option<&str>, path: &Path<'_>) {
    if let Some(place) = undefaulted.filter(|_| schema.contains_key("default")) {
        errors.forbidden(&path.child("default"), &format!("must not be set {place}"));
    }
    if flag(schema, "x-kubernetes-embedded-resource") {
        errors.forbidden(&path.child("x-kubernetes-embedded-resource"), "must not be used inside of resource meta");
    }
    let values = object(schema, "additionalProperties");
    visit_children(schema, path, &mut |child, at| {
        let is_value = values.is_some_and(|values| std::ptr::eq(values, child));
        let place =
            if is_value { Some("inside additionalProperties applying to object metadata") } else { undefaulted };
        within(errors, child, place, at);
    });
}
