//! Matches node selector requirements without converting them first: a pod may list thousands of values and is matched
//! against every node.

use k8s_openapi::api::core::v1::NodeSelectorRequirement;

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
