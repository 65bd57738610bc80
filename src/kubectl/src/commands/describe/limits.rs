//! Describers for LimitRanges, ResourceQuotas, PodDisruptionBudgets and PriorityClasses.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{format_selector, head, items, plain_text, str_or_empty, text_or};
use crate::printers::table::labels;

const COLUMNS: [&str; 7] =
    ["Type", "Resource", "Min", "Max", "Default Request", "Default Limit", "Max Limit/Request Ratio"];

/// A table with one row per resource. Every line starts with `indent`.
pub(super) fn table<'v>(ranges: impl Iterator<Item = &'v Value>, indent: &str) -> String {
    let lines = COLUMNS.map(|title| "-".repeat(title.len()));
    let mut text = format!("{indent}{}\n{indent}{}\n", COLUMNS.join("\t"), lines.join("\t"));
    for limit in ranges.flat_map(|range| items(&range["spec"]["limits"])) {
        let parts = ["min", "max", "defaultRequest", "default", "maxLimitRequestRatio"].map(|field| &limit[field]);
        let names: BTreeSet<&String> =
            parts.iter().flat_map(|part| part.as_object()).flat_map(|part| part.keys()).collect();
        for name in names {
            let amounts = parts.map(|part| text_or(&part[name.as_str()], "-")).join("\t");
            text.push_str(&format!("{indent}{}\t{name}\t{amounts}\n", str_or_empty(&limit["type"])));
        }
    }
    text
}

pub(super) fn range(object: &Value) -> String {
    head(object) + &table(std::iter::once(object), "")
}

/// Formats a quota's scopes, with an explanation of each. `mark` precedes each explanation.
pub(super) fn scopes(quota: &Value, indent: &str, mark: &str) -> String {
    let mut scopes: Vec<&str> = items(&quota["spec"]["scopes"]).map(str_or_empty).collect();
    if scopes.is_empty() {
        return String::new();
    }
    scopes.sort_unstable();
    let about = scopes.iter().filter_map(|scope| match *scope {
        "Terminating" => Some(
            "Matches all pods that have an active deadline. These pods have a limited lifespan on a node before being actively \
             terminated by the system.",
        ),
        "NotTerminating" => Some(
            "Matches all pods that do not have an active deadline. These pods usually include long running pods whose container \
             command is not expected to terminate.",
        ),
        "BestEffort" => Some(
            "Matches all pods that do not have resource requirements set. These pods have a best effort quality of service.",
        ),
        "NotBestEffort" => Some(
            "Matches all pods that have at least one resource requirement set. These pods have a burstable or guaranteed quality \
             of service.",
        ),
        _ => None,
    });
    let about: String = about.map(|about| format!("{mark}* {about}\n")).collect();
    format!("{indent}Scopes:\t{}\n{about}", scopes.join(", "))
}

/// The used and hard quantity of each resource.
pub(super) fn used(quota: &Value, indent: &str) -> String {
    let (hard, used) = (&quota["status"]["hard"], &quota["status"]["used"]);
    let row = |(name, hard): (&String, &Value)| {
        format!("{indent}{name}\t{}\t{}\n", text_or(&used[name.as_str()], "0"), plain_text(hard))
    };
    hard.as_object().into_iter().flatten().map(row).collect()
}

pub(super) fn quota(object: &Value) -> String {
    let scopes = scopes(object, "", " ");
    format!("{}{scopes}Resource\tUsed\tHard\n--------\t----\t----\n{}", head(object), used(object, ""))
}

pub(super) fn budget(object: &Value) -> String {
    let (spec, status) = (&object["spec"], &object["status"]);
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    let kept = match (&spec["minAvailable"], &spec["maxUnavailable"]) {
        (Value::Null, Value::Null) => String::new(),
        (Value::Null, most) => format!("Max unavailable:\t{}\n", plain_text(most)),
        (least, _) => format!("Min available:\t{}\n", plain_text(least)),
    };
    let selector = if spec["selector"].is_null() { "<unset>".to_owned() } else { format_selector(&spec["selector"]) };
    format!(
        "{}{kept}Selector:\t{selector}\nStatus:\n    Allowed disruptions:\t{}\n    Current:\t{}\n    Desired:\t{}\n    Total:\t{}\n",
        head(object),
        count("disruptionsAllowed"),
        count("currentHealthy"),
        count("desiredHealthy"),
        count("expectedPods"),
    )
}

pub(super) fn priority(class: &Value) -> String {
    format!(
        "{}Value:\t{}\nGlobalDefault:\t{}\nPreemptionPolicy:\t{}\nDescription:\t{}\nAnnotations:\t{}\n",
        head(class),
        text_or(&class["value"], "0"),
        class["globalDefault"] == true,
        str_or_empty(&class["preemptionPolicy"]),
        str_or_empty(&class["description"]),
        labels(&class["metadata"]["annotations"]),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn limits_have_a_row_for_each_resource() {
        let limit = json!({"type": "Container", "max": {"cpu": "1"}, "default": {"memory": "1Gi"}});
        let text = range(&json!({"metadata": {"name": "l", "namespace": "n"}, "spec": {"limits": [limit]}}));
        assert!(text.ends_with("\nContainer\tcpu\t-\t1\t-\t-\t-\nContainer\tmemory\t-\t-\t-\t1Gi\t-\n"), "{text}");
    }

    #[test]
    fn quota_shows_usage_and_scopes() {
        let status = json!({"hard": {"pods": "4"}, "used": {"pods": "1"}});
        let object = json!({"metadata": {"name": "q"}, "spec": {"scopes": ["NotBestEffort"]}, "status": status});
        let text = quota(&object);
        assert!(text.contains("Scopes:\tNotBestEffort\n * Matches all pods that have at least one"), "{text}");
        assert!(text.ends_with("--------\t----\t----\npods\t1\t4\n"), "{text}");
    }

    #[test]
    fn disruption_budget_shows_allowed_disruptions() {
        let spec = json!({"maxUnavailable": 1, "selector": {"matchLabels": {"app": "web"}}});
        let text = budget(&json!({"metadata": {"name": "b"}, "spec": spec, "status": {"disruptionsAllowed": 1}}));
        assert!(
            text.starts_with(
                "Name:\tb\nMax unavailable:\t1\nSelector:\tapp=web\nStatus:\n    Allowed disruptions:\t1\n"
            ),
            "{text}"
        );
    }
}
