//! Strategy for Nodes.

use std::collections::HashSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeSpec, NodeStatus, Taint};
use serde_json::Value;

use crate::columns::{self, Column};
use crate::field::{Errors, Path};
use crate::strategy::typed::{Rules, StatusPolicy, has_parts};
use crate::strategy::{Absent, Part, SelectableField};
use crate::validation::{check, labels, pod, resources, shown, text};
use crate::{field, names, warnings};

const FIELDS: &[SelectableField] = &[
    SelectableField { label: "metadata.name", path: &["metadata", "name"], absent: Absent::Text("") },
    SelectableField { label: "metadata.namespace", path: &["metadata", "namespace"], absent: Absent::Text("") },
    SelectableField { label: "spec.unschedulable", path: &["spec", "unschedulable"], absent: Absent::Text("false") },
];

pub struct NodeRules;

impl Rules for NodeRules {
    type Object = Node;
    const STATUS: StatusPolicy = StatusPolicy::SetOnCreate;
    const FIELDS: &'static [SelectableField] = FIELDS;
    const COLUMNS: &'static [Column] = columns::core::NODE;
    has_parts!();

    fn default(node: &mut Node) {
        let spec = node.spec.get_or_insert_default();
        // Keep `podCIDR` and `podCIDRs` in sync.
        match (&spec.pod_cidr, spec.pod_cidrs.as_ref().and_then(|all| all.first())) {
            (Some(one), None) if !one.is_empty() => spec.pod_cidrs = Some(vec![one.clone()]),
            (None, Some(first)) => spec.pod_cidr = Some(first.clone()),
            _ => {}
        }
        let status = node.status.get_or_insert_default();
        if status.allocatable.is_none() {
            status.allocatable.clone_from(&status.capacity);
        }
    }

    fn validate(node: &Node, errors: &mut Errors) {
        let default = NodeSpec::default();
        let spec = node.spec.as_ref().unwrap_or(&default);
        taints(errors, spec.taints.as_deref().unwrap_or_default());
        amounts(errors, node);
        features(errors, node);
        let cidrs = spec.pod_cidrs.as_deref().unwrap_or_default();
        let path = Path::root("spec");
        let path = path.child("podCIDRs");
        let mut seen = HashSet::new();
        for (n, cidr) in cidrs.iter().enumerate() {
            check(errors, &path.index(n), cidr, names::cidr(cidr));
            if !seen.insert(cidr) {
                errors.duplicate(&path.index(n), cidr);
            }
        }
        if cidrs.len() > 1 && (cidrs.len() > 2 || cidrs.iter().filter(|cidr| cidr.contains(':')).count() != 1) {
            errors.invalid(&path, shown(&cidrs), "may specify no more than one CIDR for each IP family");
        }
    }

    fn validate_update(new: &Node, old: &Node, errors: &mut Errors) {
        Self::validate(new, errors);
        let default = NodeSpec::default();
        let (spec, before) = (new.spec.as_ref().unwrap_or(&default), old.spec.as_ref().unwrap_or(&default));
        let path = Path::root("spec");
        let [ranges, known] = [spec, before].map(|spec| spec.pod_cidrs.as_deref().unwrap_or_default());
        // Unlike upstream, a second CIDR may be added, so that a cluster with nodes can become dual-stack.
        let is_kept = ranges == known || (known.len() == 1 && ranges.len() == 2 && ranges.starts_with(known));
        if !known.is_empty() && !is_kept {
            let detail = "node updates may not change podCIDR except from \"\" to valid";
            errors.forbidden(&path.child("podCIDRs"), detail);
        }
        let provider = text(before.provider_id.as_ref());
        if !provider.is_empty() && text(spec.provider_id.as_ref()) != provider {
            let detail = "node updates may not change providerID except from \"\" to valid";
            errors.forbidden(&path.child("providerID"), detail);
        }
    }

    fn validate_part(_part: Part, new: &Node, _old: &Node, errors: &mut Errors) {
        amounts(errors, new);
        features(errors, new);
        let path = Path::root("status");
        let path = path.child("addresses");
        let default = NodeStatus::default();
        let addresses = new.status.as_ref().unwrap_or(&default).addresses.as_deref().unwrap_or_default();
        let mut seen = HashSet::new();
        for (n, address) in addresses.iter().enumerate() {
            if !seen.insert((&address.type_, &address.address)) {
                errors.duplicate(&path.index(n), field::BadValue::json(address));
            }
        }
    }

    fn warnings(node: &Node, _old: Option<&Self::Object>) -> Vec<String> {
        warnings::node(node)
    }

    fn cells(node: &Node, now: Timestamp) -> Vec<Value> {
        columns::core::node(node, now)
    }
}

fn taints(errors: &mut Errors, taints: &[Taint]) {
    let path = Path::root("metadata");
    let path = path.child("taints");
    let mut seen = HashSet::new();
    for (n, taint) in taints.iter().enumerate() {
        let path = path.index(n);
        labels::name(errors, &path.child("key"), &taint.key);
        let value = text(taint.value.as_ref());
        let messages = names::label_value(value);
        if !messages.is_empty() {
            errors.invalid(&path.child("value"), value, &messages.join(";"));
        }
        pod::taint_effect(errors, &path.child("effect"), &taint.effect);
        if !seen.insert((&taint.key, &taint.effect)) {
            let detail = "taints must be unique by key and effect pair";
            errors.add_with_detail(field::ErrorKind::Duplicate, &path, field::BadValue::json(taint), detail);
        }
    }
}

/// Declared features must be unique and sorted.
fn features(errors: &mut Errors, node: &Node) {
    let Some(status) = &node.status else { return };
    let path = Path::root("status");
    let path = path.child("declaredFeatures");
    let list = status.declared_features.as_deref().unwrap_or_default();
    for (n, name) in list.iter().enumerate() {
        let is_word = |word: &str| {
            word.starts_with(|letter: char| letter.is_ascii_alphabetic())
                && word.bytes().all(|letter| letter.is_ascii_alphanumeric())
        };
        if name.len() > 253 {
            let detail = format!("invalid feature name {name:?}: must be no more than 253 characters");
            errors.invalid(&path.index(n), name, &detail);
        } else if !name.starts_with(|letter: char| letter.is_ascii_uppercase()) || !name.split('/').all(is_word) {
            let detail = format!(
                "invalid feature name {name:?}: must start with an UpperCamelCase segment, with subsequent segments separated by '/' (e.g., MyFeature or MyFeature/mySubFeature), and contain only alphanumeric characters and slashes"
            );
            errors.invalid(&path.index(n), name, &detail);
        }
        match n.checked_sub(1).and_then(|before| list.get(before)) {
            Some(before) if before == name => errors.duplicate(&path.index(n), name),
            Some(before) if before > name => errors.invalid(&path.index(n), name, "list must be sorted alphabetically"),
            _ => {}
        }
    }
}

fn amounts(errors: &mut Errors, node: &Node) {
    let Some(status) = &node.status else { return };
    let path = Path::root("status");
    for (field, amounts) in [("capacity", &status.capacity), ("allocatable", &status.allocatable)] {
        let path = path.child(field);
        for (name, amount) in amounts.iter().flatten() {
            resources::amount(errors, &path.child(name), name, amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declared_features_must_be_sorted() {
        let faults = |names: &[&str]| {
            let mut errors = Errors::default();
            let node = serde_json::json!({"metadata": {"name": "a"}, "status": {"declaredFeatures": names}});
            features(&mut errors, &serde_json::from_value(node).unwrap());
            errors.len()
        };
        assert_eq!((faults(&["A", "B/c"]), faults(&["B", "A"]), faults(&["A", "A"]), faults(&["a"])), (0, 1, 1, 1));
    }

    #[test]
    fn pod_cidr_is_immutable_except_for_adding_a_family() {
        let node = |ranges: &[&str]| {
            serde_json::from_value::<Node>(serde_json::json!({"metadata": {"name": "a"}, "spec": {"podCIDRs": ranges}}))
                .unwrap()
        };
        let faults = |new: &[&str], old: &[&str]| {
            let mut errors = Errors::default();
            NodeRules::validate_update(&node(new), &node(old), &mut errors);
            errors.as_slice().len()
        };
        let both = ["10.42.0.0/24", "fd42::/64"];
        assert_eq!((faults(&both, &[]), faults(&both, &both[..1]), faults(&both, &both)), (0, 0, 0));
        assert_eq!(faults(&both[..1], &both), 1);
        assert_eq!(faults(&["10.42.1.0/24", "fd42::/64"], &both[..1]), 1);
        assert_eq!(faults(&["10.42.0.0/24", "10.42.1.0/24"], &both[..1]), 1, "of the same family");
    }
}
