//! Pod disruption budgets.

use jiff::Timestamp;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use serde_json::Value;

use super::Part;
use super::typed::{Generation, Rules, StatusPolicy};
use crate::columns::{self, Column};
use crate::field::{BadValue, Errors, Path};
use crate::validation::conditions::conditions;
use crate::validation::workloads::{at_most_100_percent, count_or_percent};
use crate::validation::{labels, non_negative, one_of};

pub struct PodDisruptionBudgetRules;

impl Rules for PodDisruptionBudgetRules {
    type Object = PodDisruptionBudget;
    const STATUS: StatusPolicy = StatusPolicy::Own;
    const GENERATION: Generation = Generation::Spec;
    const UNCONDITIONAL_UPDATE: bool = false;
    const COLUMNS: &'static [Column] = columns::policy::POD_DISRUPTION_BUDGET;

    fn validate(budget: &PodDisruptionBudget, errors: &mut Errors) {
        let default = PodDisruptionBudgetSpec::default();
        let spec = budget.spec.as_ref().unwrap_or(&default);
        let path = &Path::root("spec");
        if spec.min_available.is_some() && spec.max_unavailable.is_some() {
            errors.invalid(path, BadValue::json(spec), "minAvailable and maxUnavailable cannot be both set");
        }
        for (field, value) in [("minAvailable", &spec.min_available), ("maxUnavailable", &spec.max_unavailable)] {
            count_or_percent(errors, &path.child(field), value.as_ref());
            at_most_100_percent(errors, &path.child(field), value.as_ref());
        }
        labels::selector(errors, &path.child("selector"), spec.selector.as_ref());
        if let Some(policy) = &spec.unhealthy_pod_eviction_policy {
            let supported = ["AlwaysAllow", "IfHealthyBudget"];
            one_of(errors, &path.child("unhealthyPodEvictionPolicy"), policy, &supported);
        }
    }

    fn validate_part(_part: Part, new: &PodDisruptionBudget, _old: &PodDisruptionBudget, errors: &mut Errors) {
        let Some(status) = &new.status else { return };
        let path = Path::root("status");
        conditions(errors, &path.child("conditions"), status.conditions.as_deref().unwrap_or_default());
        let counts = [
            ("disruptionsAllowed", status.disruptions_allowed),
            ("currentHealthy", status.current_healthy),
            ("desiredHealthy", status.desired_healthy),
            ("expectedPods", status.expected_pods),
        ];
        for (field, count) in counts {
            non_negative(errors, &path.child(field), count.unwrap_or(0));
        }
    }

    fn cells(budget: &PodDisruptionBudget, now: Timestamp) -> Vec<Value> {
        columns::policy::pod_disruption_budget(budget, now)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::strategy::{Context, Part, strategy_for};

    #[test]
    fn validates_status_conditions() {
        let strategy = strategy_for("policy", "v1", "PodDisruptionBudget").unwrap();
        let context = Context::sample(Some("n"));
        let mut old =
            strategy.create(json!({"metadata": {"name": "b"}, "spec": {"minAvailable": 1}}), &context).unwrap();
        old["metadata"]["resourceVersion"] = json!("1");
        let sound = json!({"type": "DisruptionAllowed", "status": "True", "reason": "SufficientPods", "message": "",
                           "lastTransitionTime": "2026-01-02T03:04:05Z"});
        for (field, value, why) in [
            ("message", json!("well"), ""),
            ("status", json!("Yes"), "status.conditions[0].status: Unsupported value: \"Yes\""),
            ("reason", json!(""), "status.conditions[0].reason: Required value"),
            ("reason", json!("9 pods"), "a condition reason must start with alphabetic character"),
            (
                "reason",
                json!("a".repeat(1025)),
                "status.conditions[0].reason: Too long: may not be more than 1024 bytes",
            ),
            ("lastTransitionTime", json!(null), "status.conditions[0].lastTransitionTime: Required value"),
        ] {
            let mut condition = sound.clone();
            condition[field] = value;
            let mut new = old.clone();
            new["status"]["conditions"] = json!([condition]);
            let told = strategy.update(Part::Status, new, &old, &context).err();
            let told = told.map(|status| status.to_string()).unwrap_or_default();
            assert!(told.contains(why) && told.is_empty() == why.is_empty(), "{field}: {told}");
        }
    }
}
