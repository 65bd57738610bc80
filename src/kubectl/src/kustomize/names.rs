//! The namespace, name prefix and name suffix transformers. [`super::references`] updates references to renamed objects
//! at the end of the build.

use serde_json::{Value, json};

use super::field_spec::{FieldSpec, scalar_text};
use super::resource::{Resource, check};
use crate::error::Result;

const BINDINGS: [&str; 2] = ["RoleBinding", "ClusterRoleBinding"];

/// The subjects of a RoleBinding or ClusterRoleBinding that get the namespace.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Subjects {
    /// ServiceAccounts with other names are assumed to be in other namespaces, unless the build contains them.
    #[default]
    DefaultOnly,
    AllServiceAccounts,
    None,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NamespaceOptions {
    /// Whether to keep namespaces that are already set.
    pub(super) unset_only: bool,
    pub(super) subjects: Subjects,
}

/// Sets the namespace of all namespaced objects.
pub(super) fn move_to(
    resources: &mut [Resource],
    namespace: &str,
    places: &[FieldSpec],
    options: NamespaceOptions,
) -> Result<()> {
    let may_set = |value: &Value| !options.unset_only || value.is_null() || value.as_str() == Some("");
    let is_selected = |subject: &Value| match options.subjects {
        Subjects::DefaultOnly => subject["name"] == "default",
        Subjects::AllServiceAccounts => subject["kind"] == "ServiceAccount",
        Subjects::None => false,
    };
    let mut set = |value: &mut Value| {
        if may_set(value) {
            *value = namespace.into();
        }
        Ok(())
    };
    for resource in resources.iter_mut() {
        resource.record_id();
        let id = resource.id();
        if !id.is_cluster_wide() && may_set(&resource.object["metadata"]["namespace"]) {
            resource.set("namespace", namespace);
        }
        let is_binding = BINDINGS.contains(&id.kind.as_str());
        if is_binding {
            let subjects = resource.object.get_mut("subjects").and_then(Value::as_array_mut);
            for subject in subjects.into_iter().flatten() {
                if is_selected(subject) && may_set(&subject["namespace"]) {
                    subject["namespace"] = namespace.into();
                }
            }
        }
        let is_core = id.group.is_empty() && id.version == "v1";
        for place in places.iter().filter(|place| place.matches(&id)) {
            let is_done = match place.path.as_str() {
                "metadata/namespace" => true,
                "metadata/name" => !is_core,
                "subjects/namespace" => is_binding,
                _ => false,
            };
            if !is_done {
                place.change(&mut resource.object, Some(&json!("")), &mut set)?;
            }
        }
    }
    check(resources)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Affix {
    Prefix,
    Suffix,
}

/// Adds `affix` to names as a prefix or suffix.
pub(super) fn rename(resources: &mut [Resource], end: Affix, affix: &str, places: &[FieldSpec]) -> Result<()> {
    for resource in resources {
        let first = resource.first_id();
        let is_fixed = ["CustomResourceDefinition", "Namespace"].contains(&first.kind.as_str())
            || (first.kind == "APIService" && first.group == "apiregistration.k8s.io");
        if is_fixed {
            continue;
        }
        for place in places.iter().filter(|place| place.matches(&first)) {
            if place.path == "metadata/name" {
                let affixes = if end == Affix::Prefix { &mut resource.prefixes } else { &mut resource.suffixes };
                affixes.push(affix.to_owned());
                resource.record_id();
            }
            let mut change = |value: &mut Value| {
                let name = scalar_text(value).unwrap_or_default();
                *value = if end == Affix::Prefix { format!("{affix}{name}") } else { format!("{name}{affix}") }.into();
                Ok(())
            };
            place.change(&mut resource.object, Some(&json!("")), &mut change)?;
        }
    }
    Ok(())
}
