//! Pods: binding, QoS, generations, gates, graceful deletion.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Binding, Container, Pod, PodAffinityTerm, PodCondition, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement, Time};
use serde_json::Value;
use std::collections::HashMap;

use crate::columns::{self, Column};
use crate::decode::decode_ref;
use crate::field::{Errors, Path};
use crate::resources::QosClass;
use crate::status::{Qualified, Status};
use crate::strategy::typed::{Generation, Rules, StatusPolicy, has_parts};
use crate::strategy::{Absent, Context, Grace, Part, SelectableField};
use crate::validation::{pod, text};
use crate::{app_armor, defaults, validation, warnings};

const PODS: Qualified<'static> = Qualified { group: "", name: "pods" };

const FIELDS: &[SelectableField] = &[
    SelectableField { label: "metadata.name", path: &["metadata", "name"], absent: Absent::Text("") },
    SelectableField { label: "metadata.namespace", path: &["metadata", "namespace"], absent: Absent::Text("") },
    SelectableField { label: "spec.nodeName", path: &["spec", "nodeName"], absent: Absent::Text("") },
    // The former name of `spec.nodeName`.
    SelectableField { label: "spec.host", path: &["spec", "nodeName"], absent: Absent::Text("") },
    SelectableField { label: "spec.restartPolicy", path: &["spec", "restartPolicy"], absent: Absent::Text("") },
    SelectableField { label: "spec.schedulerName", path: &["spec", "schedulerName"], absent: Absent::Text("") },
    SelectableField {
        label: "spec.serviceAccountName",
        path: &["spec", "serviceAccountName"],
        absent: Absent::Text(""),
    },
    SelectableField { label: "spec.hostNetwork", path: &["spec", "hostNetwork"], absent: Absent::Text("false") },
    SelectableField { label: "status.phase", path: &["status", "phase"], absent: Absent::Text("") },
    SelectableField { label: "status.podIP", path: &["status", "podIP"], absent: Absent::Text("") },
    // Upstream accepts this label, but its value is always empty. No pod has a field at this path.
    SelectableField { label: "status.podIPs", path: &["status", "-"], absent: Absent::Text("") },
    SelectableField {
        label: "status.nominatedNodeName",
        path: &["status", "nominatedNodeName"],
        absent: Absent::Text(""),
    },
];

pub struct PodRules;

impl Rules for PodRules {
    type Object = Pod;
    const STATUS: StatusPolicy = StatusPolicy::Own;
    const GENERATION: Generation = Generation::Spec;
    const FIELDS: &'static [SelectableField] = FIELDS;
    const COLUMNS: &'static [Column] = columns::pods::COLUMNS;
    has_parts!();

    fn default(pod: &mut Pod) {
        defaults::pod::pod(pod);
    }

    fn prepare_create(pod: &mut Pod, context: &Context<'_>) {
        context.warn(app_armor::synchronise(pod));
        let Some(spec) = &mut pod.spec else { return };
        merge_label_keys(spec, pod.metadata.labels.as_ref());
        defaults::pod::pod_level_resources(spec);
        let gated = spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty());
        pod.status = Some(PodStatus {
            phase: Some("Pending".to_owned()),
            qos_class: Some(QosClass::of(spec).as_str().to_owned()),
            conditions: gated.then(|| vec![gated_condition(context.now)]),
            ..PodStatus::default()
        });
    }

    /// Clients that are unaware of pod-level resources omit them.
    fn prepare_update(new: &mut Pod, old: &Pod) {
        if let (Some(new), Some(old)) = (&mut new.spec, &old.spec)
            && new.resources.is_none()
        {
            new.resources.clone_from(&old.resources);
        }
    }

    fn validate_create(pod: &Pod, errors: &mut Errors) {
        pod::create(errors, pod);
    }

    fn validate_update(new: &Pod, old: &Pod, errors: &mut Errors) {
        pod::update::annotations(errors, new, old);
        pod::update::update(errors, new, old);
    }

    fn prepare_part(part: Part, new: &mut Pod, old: &Pod) {
        match part {
            Part::Status => {
                new.metadata.owner_references.clone_from(&old.metadata.owner_references);
                let status = new.status.get_or_insert_default();
                if text(status.qos_class.as_ref()).is_empty() {
                    let before = old.status.as_ref();
                    status.qos_class = before.and_then(|status| status.qos_class.clone());
                }
                keep_observed(status, old.status.as_ref());
            }
            Part::EphemeralContainers => {
                let added = new.spec.as_ref().and_then(|spec| spec.ephemeral_containers.clone());
                restore(new, old);
                if let Some(spec) = &mut new.spec {
                    spec.ephemeral_containers = added;
                }
            }
            Part::Resize => {
                let wanted = new.spec.take();
                restore(new, old);
                if let (Some(spec), Some(wanted)) = (&mut new.spec, wanted) {
                    take_resources(spec, wanted);
                }
            }
            _ => {}
        }
    }

    fn validate_part(part: Part, new: &Pod, old: &Pod, errors: &mut Errors) {
        pod::update::annotations(errors, new, old);
        match part {
            Part::Status => pod::status::update(errors, new, old),
            Part::EphemeralContainers => pod::update::ephemeral_containers(errors, new, old),
            Part::Resize => pod::update::resize(errors, new, old),
            _ => {}
        }
    }

    /// Warn only on create: controllers update pods often.
    fn warnings(pod: &Pod, old: Option<&Self::Object>) -> Vec<String> {
        if old.is_none() { warnings::pod(pod) } else { Vec::new() }
    }

    fn cells(pod: &Pod, now: Timestamp) -> Vec<Value> {
        columns::pods::cells(pod, now)
    }

    /// An unscheduled or terminal pod runs nothing and is deleted immediately.
    fn grace(pod: &Value, requested: Option<i64>) -> Grace {
        let text = |path| pod.pointer(path).and_then(Value::as_str).unwrap_or_default();
        let own = || pod.pointer("/spec/terminationGracePeriodSeconds").and_then(Value::as_i64);
        let wanted = requested.or_else(own).unwrap_or(0);
        if text("/spec/nodeName").is_empty() || matches!(text("/status/phase"), "Failed" | "Succeeded") {
            return Grace::Seconds(0);
        }
        Grace::Seconds(if wanted < 0 { 1 } else { wanted })
    }
}

/// Resets everything to the old pod, so that a subresource update cannot change labels either.
fn restore(new: &mut Pod, old: &Pod) {
    new.metadata.labels.clone_from(&old.metadata.labels);
    new.metadata.annotations.clone_from(&old.metadata.annotations);
    new.metadata.finalizers.clone_from(&old.metadata.finalizers);
    new.metadata.owner_references.clone_from(&old.metadata.owner_references);
    new.spec.clone_from(&old.spec);
    new.status.clone_from(&old.status);
}

/// Copies the container resources, pod-level resources and resize policies for a resize.
fn take_resources(spec: &mut PodSpec, wanted: PodSpec) {
    if wanted.resources.is_some() {
        spec.resources = wanted.resources;
    }
    take_all(&mut spec.containers, wanted.containers);
    if spec.init_containers.is_some() || wanted.init_containers.is_some() {
        take_all(spec.init_containers.get_or_insert_default(), wanted.init_containers.unwrap_or_default());
    }
}

/// If the containers differ from the old ones, validation rejects the update.
fn take_all(own: &mut Vec<Container>, wanted: Vec<Container>) {
    if own.len() != wanted.len() || own.iter().zip(&wanted).any(|(own, wanted)| own.name != wanted.name) {
        *own = wanted;
        return;
    }
    for (container, wanted) in own.iter_mut().zip(wanted) {
        container.resources = wanted.resources;
        container.resize_policy = wanted.resize_policy;
    }
}

/// Keeps the old `observedGeneration` values when a status update omits them.
fn keep_observed(new: &mut PodStatus, old: Option<&PodStatus>) {
    let Some(old) = old else { return };
    let before = old.conditions.iter().flatten().map(|one| (one.type_.as_str(), one.observed_generation));
    let before: HashMap<&str, _> = before.collect();
    new.observed_generation = new.observed_generation.or(old.observed_generation);
    for condition in new.conditions.iter_mut().flatten().filter(|condition| condition.observed_generation.is_none()) {
        condition.observed_generation = before.get(condition.type_.as_str()).copied().flatten();
    }
}

fn gated_condition(now: Timestamp) -> PodCondition {
    PodCondition {
        type_: "PodScheduled".to_owned(),
        status: "False".to_owned(),
        reason: Some("SchedulingGated".to_owned()),
        message: Some("Scheduling is blocked due to non-empty scheduling gates".to_owned()),
        last_transition_time: Some(Time(now)),
        observed_generation: Some(1),
        ..PodCondition::default()
    }
}

type Labels = std::collections::BTreeMap<String, String>;

/// Turns `matchLabelKeys` and `mismatchLabelKeys` into requirements with the pod's own values.
fn merge_label_keys(spec: &mut PodSpec, labels: Option<&Labels>) {
    let Some(labels) = labels else { return };
    for constraint in spec.topology_spread_constraints.iter_mut().flatten() {
        let keys = constraint.match_label_keys.clone().unwrap_or_default();
        merge(constraint.label_selector.as_mut(), &keys, "In", labels);
    }
    let Some(affinity) = &mut spec.affinity else { return };
    let mut terms: Vec<&mut PodAffinityTerm> = Vec::new();
    if let Some(pods) = &mut affinity.pod_affinity {
        terms.extend(pods.required_during_scheduling_ignored_during_execution.iter_mut().flatten());
        let preferred = pods.preferred_during_scheduling_ignored_during_execution.iter_mut().flatten();
        terms.extend(preferred.map(|weighted| &mut weighted.pod_affinity_term));
    }
    if let Some(pods) = &mut affinity.pod_anti_affinity {
        terms.extend(pods.required_during_scheduling_ignored_during_execution.iter_mut().flatten());
        let preferred = pods.preferred_during_scheduling_ignored_during_execution.iter_mut().flatten();
        terms.extend(preferred.map(|weighted| &mut weighted.pod_affinity_term));
    }
    for term in terms {
        let (matching, mismatching) = (term.match_label_keys.clone(), term.mismatch_label_keys.clone());
        merge(term.label_selector.as_mut(), &matching.unwrap_or_default(), "In", labels);
        merge(term.label_selector.as_mut(), &mismatching.unwrap_or_default(), "NotIn", labels);
    }
}

fn merge(selector: Option<&mut LabelSelector>, keys: &[String], operator: &str, labels: &Labels) {
    let Some(selector) = selector else { return };
    for (key, value) in keys.iter().filter_map(|key| Some((key, labels.get(key)?))) {
        selector.match_expressions.get_or_insert_default().push(LabelSelectorRequirement {
            key: key.clone(),
            operator: operator.to_owned(),
            values: Some(vec![value.clone()]),
        });
    }
}

/// Assigns a pod to the node that a Binding names. The result is what to store.
///
/// # Errors
/// `Conflict` when the pod has a node already or is being deleted, `Invalid` for an unusable binding.
pub fn bind(pod: &Value, binding: &Value, now: Timestamp) -> Result<Value, Status> {
    let binding: Binding = decode_ref(binding).map_err(|e| Status::bad_request(e.to_string()))?;
    let mut pod: Pod = decode_ref(pod).map_err(Status::internal)?;
    let name = pod.metadata.name.clone().unwrap_or_default();
    check_binding(&binding, &name)?;
    let conflict = |why: String| Status::conflict(Qualified::new("", "pods/binding"), &name, &why);
    if let Some(uid) = binding.metadata.uid.as_deref().filter(|uid| !uid.is_empty())
        && pod.metadata.uid.as_deref() != Some(uid)
    {
        let actual = pod.metadata.uid.as_deref().unwrap_or_default();
        let why = format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {actual}");
        return Err(Status::conflict(PODS, &name, &why));
    }
    if pod.metadata.deletion_timestamp.is_some() {
        return Err(conflict(format!("pod {name} is being deleted, cannot be assigned to a host")));
    }
    let spec = pod.spec.get_or_insert_default();
    let current = text(spec.node_name.as_ref());
    if !current.is_empty() {
        return Err(conflict(format!("pod {name} is already assigned to node \"{current}\"")));
    }
    if spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty()) {
        return Err(conflict(format!("pod {name} has non-empty .spec.schedulingGates")));
    }
    spec.node_name = binding.target.name;
    if let Some(annotations) = binding.metadata.annotations {
        pod.metadata.annotations.get_or_insert_default().extend(annotations);
    }
    // Binding does not increment the generation.
    mark_scheduled(pod.status.get_or_insert_default(), now, pod.metadata.generation);
    serde_json::to_value(&pod).map_err(Status::internal)
}

fn check_binding(binding: &Binding, name: &str) -> Result<(), Status> {
    let mut errors = Errors::default();
    let path = Path::root("target");
    let kind = text(binding.target.kind.as_ref());
    if !kind.is_empty() && kind != "Node" {
        errors.not_supported(&path.child("kind"), kind, &["Node", "<empty>"]);
    }
    match text(binding.target.name.as_ref()) {
        "" => errors.required(&path.child("name"), ""),
        node => validation::check(&mut errors, &path.child("name"), node, crate::names::dns1123_subdomain(node)),
    }
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Status::invalid(Qualified::new("", "Binding"), name, errors.as_slice())),
    }
}

fn mark_scheduled(status: &mut PodStatus, now: Timestamp, generation: Option<i64>) {
    let conditions = status.conditions.get_or_insert_default();
    conditions.retain(|condition| condition.type_ != "PodScheduled");
    conditions.push(PodCondition {
        type_: "PodScheduled".to_owned(),
        status: "True".to_owned(),
        last_transition_time: Some(Time(now)),
        observed_generation: generation,
        ..PodCondition::default()
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn now() -> Timestamp {
        "2026-01-02T03:04:05Z".parse().unwrap()
    }

    #[test]
    fn status_update_keeps_omitted_observed_generations() {
        let status = |value| serde_json::from_value::<PodStatus>(value).unwrap();
        let condition =
            |generation: Value| json!({"type": "PodScheduled", "status": "True", "observedGeneration": generation});
        let old = status(json!({"observedGeneration": 2, "conditions": [condition(json!(1))]}));
        let mut new = status(json!({"conditions": [condition(Value::Null), {"type": "Ready", "status": "True"}]}));
        keep_observed(&mut new, Some(&old));
        let generations: Vec<_> = new.conditions.iter().flatten().map(|one| one.observed_generation).collect();
        assert_eq!((new.observed_generation, generations), (Some(2), vec![Some(1), None]));
    }

    #[test]
    fn binding_sets_the_node_once() {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "generation": 1}, "spec": {"containers": []}});
        let binding = json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "a"}, "target": {"kind": "Node", "name": "n"}});
        let bound = bind(&pod, &binding, now()).unwrap();
        assert_eq!(bound["spec"]["nodeName"], "n");
        assert_eq!(bound["status"]["conditions"][0]["type"], "PodScheduled");
        assert_eq!(
            bind(&bound, &binding, now()).unwrap_err().message(),
            "Operation cannot be fulfilled on pods/binding \"a\": pod a is already assigned to node \"n\""
        );
        let empty = json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "a"}, "target": {}});
        assert_eq!(
            bind(&pod, &empty, now()).unwrap_err().message(),
            "Binding \"a\" is invalid: target.name: Required value"
        );
    }
}
