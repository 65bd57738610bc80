//! Matches a node against a pod's node selector and required node affinity. No I/O.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, NodeSelector, NodeSelectorTerm, PodSpec};
use objects::selector::node_requirement_holds as holds;

/// Ignores preferred node affinity.
pub(crate) fn selects(spec: &PodSpec, node: &Node) -> bool {
    let none = BTreeMap::new();
    let labels = node.metadata.labels.as_ref().unwrap_or(&none);
    let plain = spec.node_selector.iter().flatten().all(|(name, value)| labels.get(name) == Some(value));
    let required = spec.affinity.as_ref().and_then(|a| a.node_affinity.as_ref());
    let required = required.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref());
    plain && required.is_none_or(|selector| matches(selector, node))
}

/// Whether one of the terms holds.
pub(crate) fn matches(selector: &NodeSelector, node: &Node) -> bool {
    let none = BTreeMap::new();
    let labels = node.metadata.labels.as_ref().unwrap_or(&none);
    selector.node_selector_terms.iter().any(|term| term_matches(term, node, labels))
}

/// A term without requirements matches nothing.
fn term_matches(term: &NodeSelectorTerm, node: &Node, labels: &BTreeMap<String, String>) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    let name = |field: &str| node.metadata.name.as_deref().filter(|_| field == "metadata.name");
    !(expressions.is_empty() && fields.is_empty())
        && expressions.iter().all(|r| holds(r, labels.get(&r.key).map(String::as_str)))
        && fields.iter().all(|r| holds(r, name(&r.key)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn holds_for(operator: &str, values: &[&str]) -> bool {
        let node = serde_json::from_value(json!({"metadata": {"name": "n1", "labels": {"disk": "ssd", "cores": "8"}}}));
        let key = if operator == "Gt" { "cores" } else { "disk" };
        let term = json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]});
        let spec = json!({"containers": [], "affinity": {"nodeAffinity":
            {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}}});
        selects(&serde_json::from_value(spec).unwrap(), &node.unwrap())
    }

    #[test]
    fn evaluates_node_selector_operators() {
        assert!(holds_for("In", &["hdd", "ssd"]) && !holds_for("In", &["hdd"]));
        assert!(holds_for("NotIn", &["hdd"]) && !holds_for("NotIn", &["ssd"]));
        assert!(holds_for("Exists", &[]) && !holds_for("DoesNotExist", &[]));
        assert!(holds_for("Gt", &["4"]) && !holds_for("Gt", &["8"]));
    }
}
