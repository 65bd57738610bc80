//! Validation of well-known pod annotations, most of which were replaced by fields.

use std::collections::{BTreeMap, HashSet};

use k8s_openapi::api::core::v1::{PodSpec, Toleration};

use super::volumes::local_descending_path;
use super::{each_container, scheduling};
use crate::app_armor::ANNOTATION as APP_ARMOR;
use crate::field::{Errors, Path};
use crate::pods::MIRROR;
use crate::validation::text;

const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";
const SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
/// An annotation prefix, followed by the container name.
const CONTAINER_SECCOMP_PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";

type Annotations = BTreeMap<String, String>;

/// `ValidatePodSpecificAnnotations`.
pub(super) fn annotations(errors: &mut Errors, path: &Path<'_>, all: Option<&Annotations>, spec: &PodSpec) {
    let mut names = HashSet::new();
    if all.is_some_and(|all| all.keys().any(|key| key.starts_with(APP_ARMOR))) {
        each_container(&Path::root("spec"), spec, |_, name, _| {
            names.insert(name);
        });
    }
    for (key, value) in all.into_iter().flatten() {
        match key.as_str() {
            MIRROR if text(spec.node_name.as_ref()).is_empty() => {
                errors.invalid(&path.key(key), value, "must set spec.nodeName if mirror pod annotation is set");
            }
            DELETION_COST if value.parse::<i32>().ok().is_none_or(|cost| cost.to_string() != *value) => {
                errors.invalid(&path.key(key), value, "must be a 32bit integer");
            }
            _ => errors.with_new_rule(|errors| outdated(errors, path, &names, key, value)),
        }
    }
}

/// Annotations that fields have replaced. `names` are the container names.
fn outdated(errors: &mut Errors, path: &Path<'_>, names: &HashSet<&str>, key: &str, value: &str) {
    if key == SECCOMP || key.starts_with(CONTAINER_SECCOMP_PREFIX) {
        seccomp(errors, &path.child(key), value);
    } else if let Some(container) = key.strip_prefix(APP_ARMOR) {
        app_armor(errors, &path.key(key), names, container, value);
    } else if key == TOLERATIONS && !value.is_empty() {
        match serde_json::from_str::<Vec<Toleration>>(value) {
            Ok(list) => scheduling::tolerations(errors, &path.child(TOLERATIONS), &list),
            Err(error) => errors.invalid(path, TOLERATIONS, &error.to_string()),
        }
    }
}

fn seccomp(errors: &mut Errors, path: &Path<'_>, profile: &str) {
    match profile.strip_prefix("localhost/") {
        Some(file) => local_descending_path(errors, path, file),
        None if matches!(profile, "runtime/default" | "docker/default" | "unconfined") => {}
        None => errors.invalid(path, profile, "must be a valid seccomp profile"),
    }
}

fn app_armor(errors: &mut Errors, path: &Path<'_>, names: &HashSet<&str>, container: &str, profile: &str) {
    if !names.contains(container) {
        errors.invalid(path, container, "container not found");
    }
    if !matches!(profile, "" | "runtime/default" | "unconfined") && !profile.starts_with("localhost/") {
        errors.invalid(path, profile, &format!("invalid AppArmor profile name: {profile:?}"));
    }
}

/// A profile set by both annotation and field must match.
pub(super) fn check_annotations_match_fields(
    errors: &mut Errors,
    path: &Path<'_>,
    all: Option<&Annotations>,
    spec: &PodSpec,
) {
    let Some(all) = all else { return };
    let whole = spec.security_context.as_ref();
    let seccomp = whole.and_then(|context| context.seccomp_profile.as_ref());
    if let (Some(annotation), Some(field)) = (all.get(SECCOMP), seccomp) {
        let said = (field.type_.as_str(), field.localhost_profile.as_deref());
        check_profile_matches(errors, &path.child("securityContext.seccompProfile"), "seccomp", annotation, said);
    }
    let is_windows = spec.os.as_ref().is_some_and(|os| os.name == "windows");
    let for_all = whole.and_then(|context| context.app_armor_profile.as_ref());
    each_container(path, spec, |path, name, context| {
        let seccomp = context.and_then(|context| context.seccomp_profile.as_ref());
        if let (Some(annotation), Some(field)) = (all.get(&format!("{CONTAINER_SECCOMP_PREFIX}{name}")), seccomp) {
            let said = (field.type_.as_str(), field.localhost_profile.as_deref());
            check_profile_matches(errors, &path.child("securityContext.seccompProfile"), "seccomp", annotation, said);
        }
        let app_armor = context.and_then(|context| context.app_armor_profile.as_ref()).or(for_all);
        if let (Some(annotation), Some(field)) =
            (all.get(&format!("{APP_ARMOR}{name}")), app_armor.filter(|_| !is_windows))
        {
            let said = (field.type_.as_str(), field.localhost_profile.as_deref());
            check_profile_matches(errors, &path.child("securityContext.appArmorProfile"), "apparmor", annotation, said);
        }
    });
}

fn check_profile_matches(
    errors: &mut Errors,
    path: &Path<'_>,
    what: &str,
    annotation: &str,
    (kind, file): (&str, Option<&str>),
) {
    let local = annotation.strip_prefix("localhost/");
    let is_of_type = match kind {
        "Unconfined" => annotation == "unconfined",
        "RuntimeDefault" => annotation == "runtime/default" || (what == "seccomp" && annotation == "docker/default"),
        "Localhost" => local.is_some(),
        _ => true,
    };
    let (field, part) = match is_of_type {
        false => ("type", "type"),
        true if kind == "Localhost" && local != file => ("localhostProfile", "profile"),
        true => return,
    };
    let detail = format!("{what} {part} in annotation and field must match");
    errors.with_new_rule(|errors| errors.forbidden(&path.child(field), &detail));
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn faults(annotations: Value, context: Value) -> Vec<String> {
        let spec = json!({"containers": [{"name": "c", "securityContext": context}]});
        let (spec, all): (PodSpec, Annotations) =
            (serde_json::from_value(spec).unwrap(), serde_json::from_value(annotations).unwrap());
        let mut errors = Errors::default();
        self::annotations(&mut errors, &Path::root("a"), Some(&all), &spec);
        check_annotations_match_fields(&mut errors, &Path::root("spec"), Some(&all), &spec);
        errors.as_slice().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn profile_annotations_must_be_valid_and_match_fields() {
        let armor = |name: &str, profile: &str| json!({format!("{APP_ARMOR}{name}"): profile});
        let (local, own) = ("localhost/web", |kind: &str| json!({"appArmorProfile": {"type": kind}}));
        assert_eq!(faults(armor("c", local), Value::Null), Vec::<String>::new());
        assert!(faults(armor("d", local), Value::Null)[0].ends_with("Invalid value: \"d\": container not found"));
        assert!(faults(armor("c", "bad"), Value::Null)[0].ends_with("invalid AppArmor profile name: \"bad\""));
        assert_eq!(
            faults(armor("c", local), own("Unconfined")),
            [
                "spec.containers[0].securityContext.appArmorProfile.type: Forbidden: apparmor type in annotation and field must match"
            ]
        );
        let seccomp = json!({format!("{CONTAINER_SECCOMP_PREFIX}c"): "localhost/a", SECCOMP: "other"});
        let field = json!({"seccompProfile": {"type": "Localhost", "localhostProfile": "b"}});
        let told = faults(seccomp, field);
        assert!(told[0].ends_with("must be a valid seccomp profile"), "{told:?}");
        assert!(told[1].ends_with("seccomp profile in annotation and field must match"), "{told:?}");
    }

    #[test]
    fn validates_other_annotation_values() {
        for (annotations, wrong) in [
            (json!({DELETION_COST: "-10"}), 0),
            (json!({DELETION_COST: "+10"}), 1),
            (json!({DELETION_COST: "2147483648"}), 1),
            (json!({TOLERATIONS: "[{\"key\": \"a\", \"operator\": \"Exists\"}]"}), 0),
            (json!({TOLERATIONS: "[{\"operator\": \"Equal\"}]"}), 1),
            (json!({TOLERATIONS: "none"}), 1),
            (json!({MIRROR: "x"}), 1),
        ] {
            assert_eq!(faults(annotations.clone(), Value::Null).len(), wrong, "{annotations}");
        }
    }
}
