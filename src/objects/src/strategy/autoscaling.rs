//! Horizontal pod autoscalers. Objects are kept as `autoscaling/v2`; `autoscaling/v1` is a view ([`crate::convert`]).

mod metrics;

use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    CrossVersionObjectReference, HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscaler,
    HorizontalPodAutoscalerSpec, MetricSpec, MetricTarget, ResourceMetricSource,
};
use serde_json::Value;

use super::Part;
use super::typed::{Generation, Rules, StatusPolicy};
use crate::columns::{self, Column};
use crate::defaults::{fill, fill_value};
use crate::field::{Errors, Path};
use crate::names;
use crate::quantity::Quantity;
use crate::validation::{check, non_negative, one_of, text};

const DEFAULT_CPU_PERCENT: i32 = 80;

pub struct HorizontalPodAutoscalerRules;

impl Rules for HorizontalPodAutoscalerRules {
    type Object = HorizontalPodAutoscaler;
    const STATUS: StatusPolicy = StatusPolicy::Own;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::policy::HORIZONTAL_POD_AUTOSCALER;

    fn default(hpa: &mut HorizontalPodAutoscaler) {
        let spec = &mut hpa.spec;
        fill_value(&mut spec.min_replicas, 1);
        if spec.metrics.as_ref().is_none_or(Vec::is_empty) {
            spec.metrics = Some(vec![cpu_metric(DEFAULT_CPU_PERCENT)]);
        }
        if let Some(behavior) = &mut spec.behavior {
            let up = behavior.scale_up.get_or_insert_default();
            fill_value(&mut up.stabilization_window_seconds, 0);
            rules(up, &[("Pods", 4), ("Percent", 100)]);
            rules(behavior.scale_down.get_or_insert_default(), &[("Percent", 100)]);
        }
        hpa.status.get_or_insert_default();
    }

    fn validate(hpa: &HorizontalPodAutoscaler, errors: &mut Errors) {
        spec(errors, &Path::root("spec"), &hpa.spec);
    }

    fn validate_part(_part: Part, new: &HorizontalPodAutoscaler, _old: &HorizontalPodAutoscaler, errors: &mut Errors) {
        let Some(status) = &new.status else { return };
        let path = Path::root("status");
        non_negative(errors, &path.child("currentReplicas"), status.current_replicas.unwrap_or(0));
        non_negative(errors, &path.child("desiredReplicas"), status.desired_replicas);
    }

    fn cells(hpa: &HorizontalPodAutoscaler, now: Timestamp) -> Vec<Value> {
        columns::policy::horizontal_pod_autoscaler(hpa, now)
    }
}

/// The metric that `targetCPUUtilizationPercentage` of v1 stands for.
pub(crate) fn cpu_metric(percent: i32) -> MetricSpec {
    MetricSpec {
        type_: "Resource".to_owned(),
        resource: Some(ResourceMetricSource {
            name: "cpu".to_owned(),
            target: MetricTarget {
                type_: "Utilization".to_owned(),
                average_utilization: Some(percent),
                ..MetricTarget::default()
            },
        }),
        ..MetricSpec::default()
    }
}

fn rules(rules: &mut HPAScalingRules, policies: &[(&str, i32)]) {
    fill(&mut rules.select_policy, "Max");
    if rules.policies.as_ref().is_none_or(Vec::is_empty) {
        let policy = |(kind, value): &(&str, i32)| HPAScalingPolicy {
            type_: (*kind).to_owned(),
            value: *value,
            period_seconds: 15,
        };
        rules.policies = Some(policies.iter().map(policy).collect());
    }
}

fn spec(errors: &mut Errors, path: &Path<'_>, spec: &HorizontalPodAutoscalerSpec) {
    let (min, max) = (spec.min_replicas.unwrap_or(1), spec.max_replicas);
    non_negative(errors, &path.child("minReplicas"), min);
    match max {
        0 => errors.required(&path.child("maxReplicas"), "must be set and greater than 0"),
        ..0 => errors.invalid(&path.child("maxReplicas"), max, "must be greater than or equal to 1"),
        _ => {}
    }
    if max < min {
        errors.invalid(&path.child("maxReplicas"), max, "must be greater than or equal to `minReplicas`");
    }
    let target = &spec.scale_target_ref;
    // The only scalable kind in the core group.
    reference(errors, &path.child("scaleTargetRef"), target, target.kind != "ReplicationController");
    let metrics_path = path.child("metrics");
    for (n, metric) in spec.metrics.iter().flatten().enumerate() {
        metrics::spec(errors, &metrics_path.index(n), metric);
    }
    // Scaling up from zero needs a metric that does not come from pods.
    let is_outside = |metric: &MetricSpec| matches!(metric.type_.as_str(), "Object" | "External");
    if min == 0 && !spec.metrics.iter().flatten().any(is_outside) {
        let message = "must specify at least one Object or External metric to support scaling to zero replicas";
        errors.forbidden(&metrics_path, message);
    }
    let Some(behavior) = &spec.behavior else { return };
    let path = path.child("behavior");
    for (field, rules) in [("scaleUp", &behavior.scale_up), ("scaleDown", &behavior.scale_down)] {
        if let Some(rules) = rules {
            scaling(errors, &path.child(field), rules);
        }
    }
}

/// `ValidateCrossVersionObjectReference`.
fn reference(errors: &mut Errors, path: &Path<'_>, to: &CrossVersionObjectReference, needs_group: bool) {
    for (field, value) in [("kind", &to.kind), ("name", &to.name)] {
        match value.as_str() {
            "" => errors.required(&path.child(field), ""),
            value => check(errors, &path.child(field), value, names::path_segment(value, false)),
        }
    }
    let version = text(to.api_version.as_ref());
    let path = path.child("apiVersion");
    if version.matches('/').count() > 1 {
        errors.invalid(&path, version, &format!("unexpected GroupVersion string: {version}"));
    } else if needs_group && version.split_once('/').is_none_or(|(group, _)| group.is_empty()) {
        errors.invalid(&path, version, "apiVersion must specify API group");
    }
}

fn scaling(errors: &mut Errors, path: &Path<'_>, rules: &HPAScalingRules) {
    let window_path = path.child("stabilizationWindowSeconds");
    let window = rules.stabilization_window_seconds.unwrap_or(0);
    if window < 0 {
        errors.invalid(&window_path, window, "must be greater than or equal to zero");
    }
    if window > 3600 {
        errors.invalid(&window_path, window, "must be less than or equal to 3600");
    }
    if let Some(tolerance) = rules.tolerance.as_ref().filter(|tolerance| Quantity::of(tolerance).is_negative()) {
        errors.invalid(&path.child("tolerance"), &tolerance.0, "must be greater than or equal to 0");
    }
    if let Some(policy) = &rules.select_policy {
        one_of(errors, &path.child("selectPolicy"), policy, &["Disabled", "Max", "Min"]);
    }
    let policies = path.child("policies");
    let list = rules.policies.as_deref().unwrap_or_default();
    if list.is_empty() {
        errors.required(&policies, "must specify at least one Policy");
    }
    for (n, policy) in list.iter().enumerate() {
        let path = policies.index(n);
        one_of(errors, &path.child("type"), &policy.type_, &["Percent", "Pods"]);
        for (field, value) in [("value", policy.value), ("periodSeconds", policy.period_seconds)] {
            if value <= 0 {
                errors.invalid(&path.child(field), value, "must be greater than zero");
            }
        }
        if policy.period_seconds > 1800 {
            let detail = "must be less than or equal to 1800";
            errors.invalid(&path.child("periodSeconds"), policy.period_seconds, detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::strategy::{Context, Part, strategy_for};

    /// The validation errors of a minimal HPA with the additional fields `more`.
    fn refused(more: serde_json::Value) -> String {
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        let mut spec = json!({"maxReplicas": 3, "scaleTargetRef": target});
        crate::patch::merge_patch(&mut spec, more);
        let strategy = strategy_for("autoscaling", "v2", "HorizontalPodAutoscaler").unwrap();
        let told = strategy.create(json!({"metadata": {"name": "h"}, "spec": spec}), &Context::sample(Some("n"))).err();
        let prefix = "HorizontalPodAutoscaler.autoscaling \"h\" is invalid: ";
        told.map(|status| status.message().replace(prefix, "")).unwrap_or_default()
    }

    #[test]
    fn validates_scale_target_ref() {
        let at = "spec.scaleTargetRef.apiVersion: Invalid value";
        for (target, why) in [
            (json!({"apiVersion": "example.com/v1", "kind": "Shop"}), String::new()),
            (json!({"apiVersion": "v1", "kind": "ReplicationController"}), String::new()),
            (json!({"apiVersion": null}), format!("{at}: \"\": apiVersion must specify API group")),
            (json!({"apiVersion": "v1"}), format!("{at}: \"v1\": apiVersion must specify API group")),
            (json!({"apiVersion": "a/b/c"}), format!("{at}: \"a/b/c\": unexpected GroupVersion string: a/b/c")),
        ] {
            assert_eq!(refused(json!({"scaleTargetRef": target})), why);
        }
        assert_eq!(
            refused(json!({"maxReplicas": 0})),
            "[spec.maxReplicas: Required value: must be set and greater than 0, \
             spec.maxReplicas: Invalid value: 0: must be greater than or equal to `minReplicas`]"
        );
    }

    #[test]
    fn metrics_require_targets() {
        let metric =
            |kind: &str, field: &str, source: serde_json::Value| json!({"metrics": [{"type": kind, field: source}]});
        let pods = json!({"kind": "Ingress", "name": "web", "apiVersion": "networking.k8s.io/v1"});
        let (value, both) =
            (json!({"type": "Value", "value": "5"}), json!({"type": "Value", "value": "5", "averageValue": "1"}));
        let object = |of: &serde_json::Value, target: &serde_json::Value| {
            metric("Object", "object", json!({"describedObject": of, "metric": {"name": "rate"}, "target": target}))
        };
        let external = |name: &str, target: &serde_json::Value| {
            metric("External", "external", json!({"metric": {"name": name}, "target": target}))
        };
        let container = |resource: &str, container: &str| {
            let target = json!({"type": "Utilization", "averageUtilization": 50});
            let source = json!({"name": resource, "container": container, "target": target});
            metric("ContainerResource", "containerResource", source)
        };
        for fine in [object(&pods, &value), object(&pods, &both), external("rate", &value), container("cpu", "web")] {
            assert_eq!(refused(fine), "");
        }
        for (wrong, why) in [
            (object(&json!({"name": "web"}), &value), "object.describedObject.kind: Required value"),
            (
                external("rate", &both),
                "target.value: Forbidden: may not set both a target value for metric and a per-pod",
            ),
            (external("", &value), "external.metric.name: Required value: must specify a metric name"),
            (
                external("rate", &json!({"type": "Some", "value": "5"})),
                "must be either Utilization, Value, or AverageValue",
            ),
            (container("Resource", "web"), "must be a standard resource type or fully qualified"),
            (container("cpu", "--"), "containerResource.container: Invalid value: \"--\""),
            (
                metric("Pods", "type", json!("Pods")),
                "pods: Required value: must populate information for the given metric",
            ),
        ] {
            let told = refused(wrong);
            assert!(told.contains(why), "{told}");
        }
    }

    #[test]
    fn ratchets_invalid_hpa() {
        let strategy = strategy_for("autoscaling", "v2", "HorizontalPodAutoscaler").unwrap();
        let spec = json!({"maxReplicas": 3, "scaleTargetRef": {"kind": "Deployment", "name": "web"}});
        let old = json!({"metadata": {"name": "h", "namespace": "n", "resourceVersion": "1"}, "spec": spec});
        let old = strategy.decode(old).unwrap();
        let update = |most: i32| {
            let mut new = old.clone();
            new["spec"]["maxReplicas"] = json!(most);
            strategy.update(Part::Main, new, &old, &Context::sample(Some("n"))).is_ok()
        };
        assert!(update(9) && !update(-1));
    }

    #[test]
    fn scale_to_zero_requires_object_or_external_metric() {
        let strategy = strategy_for("autoscaling", "v2", "HorizontalPodAutoscaler").unwrap();
        let create = |least: i32, metric: serde_json::Value| {
            let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
            let spec = json!({"minReplicas": least, "maxReplicas": 3, "scaleTargetRef": target, "metrics": [metric]});
            let object = json!({"metadata": {"name": "web", "namespace": "n"}, "spec": spec});
            strategy.create(object, &Context::sample(Some("n"))).map(drop).map_err(|status| status.to_string())
        };
        let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}});
        let queue = json!({"type": "External", "external":
            {"metric": {"name": "queue"}, "target": {"type": "AverageValue", "averageValue": "5"}}});
        create(0, queue.clone()).unwrap();
        let refused = create(0, cpu).unwrap_err();
        assert!(refused.contains("spec.metrics: Forbidden: must specify at least one Object or External"), "{refused}");
        let refused = create(-1, queue).unwrap_err();
        assert!(refused.contains("spec.minReplicas: Invalid value: -1"), "{refused}");
    }
}
