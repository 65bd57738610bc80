//! Matches node selector requirements without converting them first: a pod may list thousands of values and is matched
//! against every node.

use k8s_openapi::api::core::v1::{Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec};

/// Whether a node satisfies a pod's `nodeSelector` and required node affinity.
pub fn pod_selects_node(spec: &PodSpec, node: &Node) -> bool {
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    spec.node_selector.iter().flatten().all(|(key, value)| label(node, key) == Some(value))
        && required.is_none_or(|selector| node_selector_matches(selector, node))
}

/// The terms are alternatives.
pub fn node_selector_matches(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| node_term_matches(term, node))
}

/// A term without requirements matches nothing.
pub fn node_term_matches(term: &NodeSelectorTerm, node: &Node) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    let field = |key: &str| node.metadata.name.as_deref().filter(|_| key == "metadata.name");
    !(expressions.is_empty() && fields.is_empty())
        && expressions.iter().all(|one| node_requirement_holds(one, label(node, &one.key)))
        && fields.iter().all(|one| node_requirement_holds(one, field(&one.key)))
}

fn label<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    node.metadata.labels.as_ref()?.get(key).map(String::as_str)
}

/// Whether a node's label or field value, or its absence, satisfies the requirement.
pub fn node_requirement_holds(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let listed = |value: &str| requirement.values.iter().flatten().any(|one| one == value);
    let number = |text: &str| text.parse::<i64>().ok();
    let numbers = || value.and_then(number).zip(requirement.values.iter().flatten().next().and_then(|one| number(one)));
    match requirement.operator.as_str() {
        "In" => value.is_some_and(listed),
        "NotIn" => !value.is_some_and(listed),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => numbers().is_some_and(|(value, bound)| value > bound),
        "Lt" => numbers().is_some_and(|(value, bound)| value < bound),
        _ => false,
    }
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
        pod_selects_node(&serde_json::from_value(spec).unwrap(), &node.unwrap())
    }

    #[test]
    fn evaluates_node_selector_operators() {
        assert!(holds_for("In", &["hdd", "ssd"]) && !holds_for("In", &["hdd"]));
        assert!(holds_for("NotIn", &["hdd"]) && !holds_for("NotIn", &["ssd"]));
        assert!(holds_for("Exists", &[]) && !holds_for("DoesNotExist", &[]));
        assert!(holds_for("Gt", &["4"]) && !holds_for("Gt", &["8"]));
    }
}
