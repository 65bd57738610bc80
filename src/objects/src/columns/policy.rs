//! Table columns for PodDisruptionBudgets, HPAs, RBAC, CSRs, PriorityClasses, PodGroups and flow control.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, MetricSpec, MetricStatus, MetricTarget, MetricValueStatus,
};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::flowcontrol::v1::{FlowSchema, PriorityLevelConfiguration};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::{RoleRef, Subject};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::{Column, age, name, none_if_empty};
use crate::{duration, intstr};

pub const POD_DISRUPTION_BUDGET: &[Column] = &[
    Column::NAME,
    Column::new("Min Available", "string"),
    Column::new("Max Unavailable", "string"),
    Column::new("Allowed Disruptions", "integer"),
    Column::AGE,
];

pub fn pod_disruption_budget(budget: &PodDisruptionBudget, now: Timestamp) -> Vec<Value> {
    let spec = budget.spec.clone().unwrap_or_default();
    let shown = |value: Option<&_>| value.map_or_else(|| "N/A".to_owned(), intstr::display).into();
    vec![
        name(&budget.metadata),
        shown(spec.min_available.as_ref()),
        shown(spec.max_unavailable.as_ref()),
        budget.status.as_ref().and_then(|status| status.disruptions_allowed).unwrap_or(0).into(),
        age(&budget.metadata, now),
    ]
}

pub const HORIZONTAL_POD_AUTOSCALER: &[Column] = &[
    Column::NAME,
    Column::new("Reference", "string"),
    Column::new("Targets", "string"),
    Column::new("MinPods", "string"),
    Column::new("MaxPods", "string"),
    Column::new("Replicas", "string"),
    Column::AGE,
];

pub fn horizontal_pod_autoscaler(hpa: &HorizontalPodAutoscaler, now: Timestamp) -> Vec<Value> {
    let spec = &hpa.spec;
    let status = hpa.status.clone().unwrap_or_default();
    let current = status.current_metrics.unwrap_or_default();
    vec![
        name(&hpa.metadata),
        format!("{}/{}", spec.scale_target_ref.kind, spec.scale_target_ref.name).into(),
        metrics(spec.metrics.as_deref().unwrap_or_default(), &current).into(),
        spec.min_replicas.map_or_else(|| "<unset>".to_owned(), |min| min.to_string()).into(),
        spec.max_replicas.into(),
        status.current_replicas.unwrap_or(0).into(),
        age(&hpa.metadata, now),
    ]
}

/// Shows two metrics in full and a count of the rest.
fn metrics(specs: &[MetricSpec], statuses: &[MetricStatus]) -> String {
    if specs.is_empty() {
        return "<none>".to_owned();
    }
    let shown: Vec<String> = specs.iter().enumerate().take(2).map(|(n, spec)| metric(spec, statuses.get(n))).collect();
    match specs.len() {
        1 | 2 => shown.join(", "),
        more => format!("{} + {} more...", shown.join(", "), more - 2),
    }
}

fn metric(spec: &MetricSpec, status: Option<&MetricStatus>) -> String {
    let same = status.filter(|status| status.type_ == spec.type_);
    if let Some(source) = &spec.resource {
        let current = same.and_then(|status| status.resource.as_ref()).map(|status| &status.current);
        return format!("{}: {}", source.name, utilization(&source.target, current));
    }
    if let Some(source) = &spec.container_resource {
        let current = same.and_then(|status| status.container_resource.as_ref()).map(|status| &status.current);
        return format!("{}: {}", source.name, utilization(&source.target, current));
    }
    if let Some(source) = &spec.pods {
        let current = same.and_then(|status| status.pods.as_ref()).map(|status| &status.current);
        return values(&source.target, current);
    }
    if let Some(source) = &spec.object {
        let current = same.and_then(|status| status.object.as_ref()).map(|status| &status.current);
        return averaged(&source.target, current);
    }
    match &spec.external {
        Some(source) => {
            let current = same.and_then(|status| status.external.as_ref()).map(|status| &status.current);
            averaged(&source.target, current)
        }
        None => "<unknown type>".to_owned(),
    }
}

const UNKNOWN: &str = "<unknown>";

fn utilization(target: &MetricTarget, current: Option<&MetricValueStatus>) -> String {
    if target.average_value.is_some() {
        return values(target, current);
    }
    let percent = |value: Option<i32>, unknown: &str| value.map_or_else(|| unknown.to_owned(), |n| format!("{n}%"));
    let now = percent(current.and_then(|current| current.average_utilization), UNKNOWN);
    format!("{now}/{}", percent(target.average_utilization, "<auto>"))
}

/// Object and external metrics are marked when the target is an average.
fn averaged(target: &MetricTarget, current: Option<&MetricValueStatus>) -> String {
    let mark = if target.average_value.is_some() { " (avg)" } else { "" };
    values(target, current) + mark
}

fn values(target: &MetricTarget, current: Option<&MetricValueStatus>) -> String {
    let amount = |quantity: Option<&k8s_openapi::apimachinery::pkg::api::resource::Quantity>| {
        quantity.map_or_else(|| UNKNOWN.to_owned(), |quantity| quantity.0.clone())
    };
    if let Some(average) = &target.average_value {
        let now = amount(current.and_then(|current| current.average_value.as_ref()));
        return format!("{now}/{}", average.0);
    }
    format!("{}/{}", amount(current.and_then(|current| current.value.as_ref())), amount(target.value.as_ref()))
}

pub const ROLE_BINDING: &[Column] = &[
    Column::NAME,
    Column::new("Role", "string"),
    Column::AGE,
    Column::wide("Users", "string"),
    Column::wide("Groups", "string"),
    Column::wide("ServiceAccounts", "string"),
];

pub fn role_binding(meta: &ObjectMeta, role: &RoleRef, subjects: Option<&Vec<Subject>>, now: Timestamp) -> Vec<Value> {
    let of = |kind: &str, show: fn(&Subject) -> String| -> Value {
        let all: Vec<String> = subjects.into_iter().flatten().filter(|s| s.kind == kind).map(show).collect();
        all.join(", ").into()
    };
    let account = |subject: &Subject| format!("{}/{}", subject.namespace.as_deref().unwrap_or_default(), subject.name);
    vec![
        name(meta),
        format!("{}/{}", role.kind, role.name).into(),
        age(meta, now),
        of("User", |subject| subject.name.clone()),
        of("Group", |subject| subject.name.clone()),
        of("ServiceAccount", account),
    ]
}

pub const CERTIFICATE_SIGNING_REQUEST: &[Column] = &[
    Column::NAME,
    Column::AGE,
    Column::new("SignerName", "string"),
    Column::new("Requestor", "string"),
    Column::new("RequestedDuration", "string"),
    Column::new("Condition", "string"),
];

pub fn certificate_signing_request(csr: &CertificateSigningRequest, now: Timestamp) -> Vec<Value> {
    let status = csr.status.clone().unwrap_or_default();
    let has = |kind: &str| status.conditions.iter().flatten().any(|c| c.type_ == kind && c.status != "False");
    let mut state = match () {
        () if has("Denied") => "Denied",
        () if has("Approved") => "Approved",
        () => "Pending",
    }
    .to_owned();
    if has("Failed") {
        state.push_str(",Failed");
    }
    if status.certificate.as_ref().is_some_and(|certificate| !certificate.0.is_empty()) {
        state.push_str(",Issued");
    }
    let wanted = csr.spec.expiration_seconds.map(|seconds| duration::human(SignedDuration::from_secs(seconds.into())));
    let signer = csr.spec.signer_name.as_str();
    vec![
        name(&csr.metadata),
        age(&csr.metadata, now),
        none_if_empty(signer),
        csr.spec.username.clone().unwrap_or_default().into(),
        none_if_empty(&wanted.unwrap_or_default()),
        state.into(),
    ]
}

pub const PRIORITY_CLASS: &[Column] = &[
    Column::NAME,
    Column::new("Value", "integer"),
    Column::new("Global-Default", "boolean"),
    Column::AGE,
    Column::new("PreemptionPolicy", "string"),
];

pub fn priority_class(class: &PriorityClass, now: Timestamp) -> Vec<Value> {
    vec![
        name(&class.metadata),
        class.value.unwrap_or(0).into(),
        class.global_default.unwrap_or(false).into(),
        age(&class.metadata, now),
        class.preemption_policy.clone().unwrap_or_default().into(),
    ]
}

pub const POD_GROUP: &[Column] = &[
    Column::NAME,
    Column::new("Policy", "string"),
    Column::new("Workload", "string"),
    Column::new("Status", "string"),
    Column::AGE,
];

pub fn pod_group(group: &PodGroup, now: Timestamp) -> Vec<Value> {
    let workload = group.spec.workload_ref.as_ref().map_or("<none>", |workload| &workload.workload_name);
    let conditions = group.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let find = |kind: &str| conditions.iter().find(|condition| condition.type_ == kind);
    let state: &str = match (find("DisruptionTarget"), find("PodGroupInitiallyScheduled")) {
        (Some(disrupted), _) => &disrupted.reason,
        (None, None) => "Pending",
        (None, Some(scheduled)) if scheduled.status == "True" => "Scheduled",
        (None, Some(_)) => "Unschedulable",
    };
    vec![
        name(&group.metadata),
        if group.spec.scheduling_policy.gang.is_some() { "Gang" } else { "Basic" }.into(),
        workload.into(),
        state.into(),
        age(&group.metadata, now),
    ]
}

pub const FLOW_SCHEMA: &[Column] = &[
    Column::NAME,
    Column::new("PriorityLevel", "string"),
    Column::new("MatchingPrecedence", "string"),
    Column::new("DistinguisherMethod", "string"),
    Column::AGE,
    Column::new("MissingPL", "string"),
];

pub fn flow_schema(schema: &FlowSchema, now: Timestamp) -> Vec<Value> {
    let spec = &schema.spec;
    let conditions = schema.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let dangling = conditions.iter().find(|c| c.type_ == "Dangling");
    let missing = dangling.and_then(|condition| condition.status.as_deref()).unwrap_or("?");
    let method = spec.distinguisher_method.as_ref().map(|method| method.type_.as_str()).unwrap_or_default();
    vec![
        name(&schema.metadata),
        spec.priority_level_configuration.name.clone().into(),
        spec.matching_precedence.unwrap_or(0).into(),
        none_if_empty(method),
        age(&schema.metadata, now),
        missing.into(),
    ]
}

pub const PRIORITY_LEVEL: &[Column] = &[
    Column::NAME,
    Column::new("Type", "string"),
    Column::new("NominalConcurrencyShares", "string"),
    Column::new("Queues", "string"),
    Column::new("HandSize", "string"),
    Column::new("QueueLengthLimit", "string"),
    Column::AGE,
];

pub fn priority_level(level: &PriorityLevelConfiguration, now: Timestamp) -> Vec<Value> {
    let spec = &level.spec;
    let shares = spec.limited.as_ref().and_then(|limited| limited.nominal_concurrency_shares);
    let queuing = spec.limited.as_ref().and_then(|limited| limited.limit_response.queuing.as_ref());
    let number = |number: Option<i32>| -> Value { number.map_or_else(|| "<none>".into(), Value::from) };
    vec![
        name(&level.metadata),
        spec.type_.clone().into(),
        number(shares),
        number(queuing.and_then(|queuing| queuing.queues)),
        number(queuing.and_then(|queuing| queuing.hand_size)),
        number(queuing.and_then(|queuing| queuing.queue_length_limit)),
        age(&level.metadata, now),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn autoscalers_show_current_and_target() {
        let hpa: HorizontalPodAutoscaler = serde_json::from_value(json!({"apiVersion": "autoscaling/v2",
            "kind": "HorizontalPodAutoscaler", "metadata": {"name": "h"}, "spec": {"minReplicas": 1, "maxReplicas": 5,
            "scaleTargetRef": {"kind": "Deployment", "name": "web"},
            "metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}}}]}}))
        .unwrap();
        let cells = horizontal_pod_autoscaler(&hpa, Timestamp::UNIX_EPOCH);
        assert_eq!(cells[1..6], [json!("Deployment/web"), json!("cpu: <unknown>/80%"), json!("1"), json!(5), json!(0)]);
    }

    #[test]
    fn formats_each_metric_type() {
        let shown = |spec: Value, status: Value| {
            metrics(&[serde_json::from_value(spec).unwrap()], &[serde_json::from_value(status).unwrap()])
        };
        let average = json!({"type": "AverageValue", "averageValue": "100m"});
        let metric = json!({"name": "m"});
        let now = json!({"averageValue": "50m"});
        assert_eq!(
            shown(
                json!({"type": "External", "external": {"metric": metric, "target": average}}),
                json!({"type": "External", "external": {"metric": metric, "current": now}})
            ),
            "50m/100m (avg)"
        );
        assert_eq!(
            shown(
                json!({"type": "Pods", "pods": {"metric": metric, "target": average}}),
                json!({"type": "Pods", "pods": {"metric": metric, "current": now}})
            ),
            "50m/100m"
        );
        assert_eq!(
            shown(
                json!({"type": "Resource", "resource": {"name": "cpu", "target": average}}),
                json!({"type": "Resource", "resource": {"name": "cpu", "current": now}})
            ),
            "cpu: 50m/100m"
        );
    }

    #[test]
    fn pod_groups_show_status() {
        let shown = |conditions: Value| {
            let group: PodGroup = serde_json::from_value(json!({"apiVersion": "scheduling.k8s.io/v1beta1", "kind": "PodGroup",
                "metadata": {"name": "g"}, "status": {"conditions": conditions},
                "spec": {"schedulingPolicy": {"gang": {"minCount": 2}}, "workloadRef": {"workloadName": "w", "templateName": "t"}}}))
            .unwrap();
            Value::from(pod_group(&group, Timestamp::UNIX_EPOCH)[1..4].to_vec())
        };
        let condition = |kind: &str, status: &str, reason: &str| json!({"type": kind, "status": status, "reason": reason, "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let scheduled = |status: &str| condition("PodGroupInitiallyScheduled", status, "");
        assert_eq!(shown(json!([])), json!(["Gang", "w", "Pending"]));
        assert_eq!(shown(json!([scheduled("False")]))[2], "Unschedulable");
        assert_eq!(shown(json!([scheduled("True")]))[2], "Scheduled");
        let disrupted = condition("DisruptionTarget", "True", "PreemptionByScheduler");
        assert_eq!(shown(json!([scheduled("True"), disrupted]))[2], "PreemptionByScheduler");
    }

    #[test]
    fn signing_requests_show_their_condition() {
        let csr: CertificateSigningRequest = serde_json::from_value(json!({"apiVersion": "certificates.k8s.io/v1",
            "kind": "CertificateSigningRequest", "metadata": {"name": "c"},
            "spec": {"request": "", "signerName": "a/b", "username": "me"},
            "status": {"certificate": "eA==", "conditions": [{"type": "Approved", "status": "True"}]}}))
        .unwrap();
        let cells = certificate_signing_request(&csr, Timestamp::UNIX_EPOCH);
        assert_eq!(cells[2..], [json!("a/b"), json!("me"), json!("<none>"), json!("Approved,Issued")]);
    }
}
