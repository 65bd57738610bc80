//! Defaults of pods and pod templates.

pub use crate::compat::in_defaults_pod::*;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Container, ContainerPort, EnvVar, EphemeralContainer, HTTPGetAction, LifecycleHandler, ObjectFieldSelector, Pod,
    PodSpec, PodTemplateSpec, Probe, ResourceFieldSelector, ResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::{fill, fill_number, fill_value, volumes};
use crate::{quantity, resources};

const GRACE_SECONDS: i64 = 30;

/// `SetDefaults_Pod` and the defaults of all nested types.
pub fn pod(pod: &mut Pod) {
    let Some(spec) = &mut pod.spec else { return };
    spec_of_template(spec);
    // Templates may keep a negative grace period for compatibility; it is corrected on their pods.
    spec.termination_grace_period_seconds =
        spec.termination_grace_period_seconds.map(|grace| if grace < 0 { 1 } else { grace });
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        if let Some(resources) = &mut container.resources {
            requests_from_limits(resources);
        }
    }
    fill_value(&mut spec.enable_service_links, true);
    if spec.host_network == Some(true) {
        for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
            container.ports.iter_mut().flatten().for_each(host_port);
        }
    }
}

fn requests_from_limits(resources: &mut ResourceRequirements) {
    let Some(limits) = resources.limits.as_ref().filter(|limits| !limits.is_empty()) else { return };
    let requests = resources.requests.get_or_insert_default();
    for (name, limit) in limits {
        requests.entry(name.clone()).or_insert_with(|| limit.clone());
    }
}

/// `DefaultPodLevelResources`: completes pod-level resources from the containers, once all containers are present. A
/// limit is defaulted only if every container has one.
pub fn pod_level_resources(spec: &mut PodSpec) {
    let Some(mut whole) = spec.resources.clone() else { return };
    let mut requests = whole.requests.take().unwrap_or_default();
    let mut limits = whole.limits.take().unwrap_or_default();
    if requests.is_empty() && limits.is_empty() {
        return;
    }
    let bounds = resources::container_limits(spec);
    for (name, amount) in bounds.iter().filter(|(name, _)| name.starts_with("hugepages-")) {
        if !requests.contains_key(name) {
            limits.entry(name.clone()).or_insert_with(|| amount.to_wire());
        }
    }
    for (name, amount) in resources::container_requests(spec) {
        if matches!(name.as_str(), "cpu" | "memory") {
            requests.entry(name).or_insert_with(|| amount.to_wire());
        }
    }
    let is_known = |name: &str| matches!(name, "cpu" | "memory") || name.starts_with("hugepages-");
    for (name, limit) in limits.iter().filter(|(name, _)| is_known(name)) {
        requests.entry(name.clone()).or_insert_with(|| limit.clone());
    }
    for (name, request) in requests.iter().filter(|(name, _)| is_known(name)) {
        let is_bound = |container: &Container| {
            let limits = container.resources.as_ref().and_then(|resources| resources.limits.as_ref());
            limits.is_some_and(|limits| limits.contains_key(name))
        };
        let mut all = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        if let Some(bound) = bounds.get(name).filter(|_| all.all(is_bound)) {
            let least = quantity::Quantity::of(request);
            limits.entry(name.clone()).or_insert_with(|| (*bound).max(least).to_wire());
        }
    }
    whole.requests = Some(requests).filter(|list| !list.is_empty());
    whole.limits = Some(limits).filter(|list| !list.is_empty());
    spec.resources = Some(whole);
}

fn host_port(port: &mut ContainerPort) {
    fill_number(&mut port.host_port, port.container_port);
}

pub fn template(template: &mut PodTemplateSpec) {
    spec_of_template(template.spec.get_or_insert_default());
}

/// `SetDefaults_PodSpec`: what pods and templates share.
pub fn spec_of_template(spec: &mut PodSpec) {
    fill(&mut spec.dns_policy, "ClusterFirst");
    fill(&mut spec.restart_policy, "Always");
    fill_value(&mut spec.security_context, Default::default());
    fill_value(&mut spec.termination_grace_period_seconds, GRACE_SECONDS);
    fill(&mut spec.scheduler_name, "default-scheduler");
    service_account(spec);
    spec.volumes.iter_mut().flatten().for_each(volumes::volume);
    spec.containers.iter_mut().for_each(container);
    spec.init_containers.iter_mut().flatten().for_each(container);
    spec.ephemeral_containers.iter_mut().flatten().for_each(ephemeral_container);
}

/// `serviceAccount` is the old name of `serviceAccountName`; both are written.
fn service_account(spec: &mut PodSpec) {
    let name = [&spec.service_account_name, &spec.service_account];
    let name = name.into_iter().flatten().find(|name| !name.is_empty()).cloned();
    spec.service_account_name.clone_from(&name);
    spec.service_account = name;
}

/// The fields that containers and ephemeral containers share.
macro_rules! container_fields {
    ($container:expr) => {{
        let policy = if is_latest($container.image.as_deref().unwrap_or_default()) { "Always" } else { "IfNotPresent" };
        fill(&mut $container.image_pull_policy, policy);
        fill(&mut $container.termination_message_path, "/dev/termination-log");
        fill(&mut $container.termination_message_policy, "File");
        round($container.resources.get_or_insert_default());
        for port in $container.ports.iter_mut().flatten() {
            fill(&mut port.protocol, "TCP");
        }
        $container.env.iter_mut().flatten().for_each(env);
        let probes = [&mut $container.liveness_probe, &mut $container.readiness_probe, &mut $container.startup_probe];
        probes.into_iter().flatten().for_each(probe);
        if let Some(lifecycle) = &mut $container.lifecycle {
            [&mut lifecycle.post_start, &mut lifecycle.pre_stop].into_iter().flatten().for_each(handler);
        }
    }};
}

/// Rounds quantities up to milli precision.
fn round(resources: &mut ResourceRequirements) {
    let lists = [&mut resources.limits, &mut resources.requests].into_iter().flatten();
    for amount in lists.flat_map(BTreeMap::values_mut) {
        let exact = quantity::Quantity::of(amount);
        if !exact.is_milli_precise() {
            *amount = exact.round_up_to_millis().to_wire();
        }
    }
}

fn container(container: &mut Container) {
    container_fields!(container);
}

fn ephemeral_container(container: &mut EphemeralContainer) {
    container_fields!(container);
}

/// Whether an image reference has the tag `latest`, or has neither a tag nor a digest.
pub fn is_latest(image: &str) -> bool {
    if image.is_empty() {
        return false;
    }
    let (image, has_digest) = image.split_once('@').map_or((image, false), |(image, _)| (image, true));
    let name = image.rsplit('/').next().unwrap_or(image);
    name.split_once(':').map_or(!has_digest, |(_, tag)| tag == "latest")
}

fn env(env: &mut EnvVar) {
    let Some(source) = &mut env.value_from else { return };
    if let Some(field) = &mut source.field_ref {
        field_ref(field);
    }
    if let Some(resource) = &mut source.resource_field_ref {
        resource_ref(resource);
    }
    if let Some(file) = &mut source.file_key_ref {
        fill_value(&mut file.optional, false);
    }
}

pub(super) fn field_ref(field: &mut ObjectFieldSelector) {
    fill(&mut field.api_version, "v1");
}

pub(super) fn resource_ref(resource: &mut ResourceFieldSelector) {
    fill_value(&mut resource.divisor, Quantity("0".to_owned()));
}

fn probe(probe: &mut Probe) {
    fill_number(&mut probe.timeout_seconds, 1);
    fill_number(&mut probe.period_seconds, 10);
    fill_number(&mut probe.success_threshold, 1);
    fill_number(&mut probe.failure_threshold, 3);
    if let Some(get) = &mut probe.http_get {
        http_get(get);
    }
    if let Some(grpc) = &mut probe.grpc {
        fill_value(&mut grpc.service, String::new());
    }
}

fn handler(handler: &mut LifecycleHandler) {
    if let Some(get) = &mut handler.http_get {
        http_get(get);
    }
}

fn http_get(get: &mut HTTPGetAction) {
    fill(&mut get.path, "/");
    fill(&mut get.scheme, "HTTP");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_the_latest_tag() {
        for (image, expected) in [
            ("nginx", true),
            ("nginx:latest", true),
            ("localhost:5000/nginx", true),
            ("localhost:5000/nginx:1.2", false),
            ("nginx@sha256:abc", false),
            ("nginx:latest@sha256:abc", true),
            ("localhost:5000/nginx@sha256:abc", false),
            ("nginx:1", false),
            ("", false),
        ] {
            assert_eq!(is_latest(image), expected, "{image}");
        }
    }

    #[test]
    fn defaults_pod_level_resources_from_containers() {
        let with = |whole: serde_json::Value, containers: &[serde_json::Value]| {
            let named = |(n, resources)| serde_json::json!({"name": format!("c{n}"), "resources": resources});
            let containers: Vec<_> = containers.iter().enumerate().map(named).collect();
            let spec = serde_json::json!({"resources": whole, "containers": containers});
            let mut pod: Pod = serde_json::from_value(serde_json::json!({"metadata": {}, "spec": spec})).unwrap();
            super::pod(&mut pod);
            let mut spec = pod.spec.unwrap();
            pod_level_resources(&mut spec);
            serde_json::to_value(spec.resources).unwrap()
        };
        let bound = serde_json::json!({"limits": {"cpu": "50m", "memory": "50Mi"}});
        let asked = serde_json::json!({"requests": {"cpu": "100m", "memory": "120Mi"}});
        let all = with(asked.clone(), &[bound.clone(), bound.clone()]);
        assert_eq!(all["limits"], serde_json::json!({"cpu": "100m", "memory": "120Mi"}));
        assert_eq!(with(asked.clone(), &[bound.clone(), serde_json::json!({})]), asked, "not all have limits");
        let part = with(serde_json::json!({"requests": {"cpu": "50m"}}), std::slice::from_ref(&bound));
        assert_eq!((&part["requests"], &part["limits"]), (&bound["limits"], &bound["limits"]));
        let limits = serde_json::json!({"limits": {"cpu": "1"}});
        assert_eq!(with(limits.clone(), &[serde_json::json!({})])["requests"], limits["limits"]);
    }

    #[test]
    fn defaulting_twice_changes_nothing() {
        let json = serde_json::json!({"apiVersion": "v1", "kind": "Pod", "spec": {"hostNetwork": true, "containers": [{
            "name": "a", "image": "b", "ports": [{"containerPort": 80}], "livenessProbe": {"httpGet": {"port": 80}},
            "resources": {"limits": {"cpu": "1"}}}], "volumes": [{"name": "v"}, {"name": "p", "projected":
            {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]}});
        let mut once: Pod = serde_json::from_value(json).unwrap();
        pod(&mut once);
        let mut twice = once.clone();
        pod(&mut twice);
        assert_eq!(once, twice);
        let spec = once.spec.unwrap();
        assert_eq!(spec.containers[0].ports.as_ref().unwrap()[0].host_port, Some(80));
        assert_eq!(spec.containers[0].image_pull_policy.as_deref(), Some("Always"));
        assert!(spec.containers[0].resources.as_ref().unwrap().requests.is_some());
        assert!(spec.volumes.unwrap()[0].empty_dir.is_some());
    }
}
