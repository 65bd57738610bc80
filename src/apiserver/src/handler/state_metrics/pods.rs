//! State metrics of pods and their containers.

use jiff::Timestamp;
use serde::Deserialize;

use super::{
    families::{KindMetrics, Samples, counter, gauge},
    values::{Amounts, Condition, Meta, amounts, flag, seconds},
};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Pod {
    metadata: Meta,
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    node_name: String,
    host_network: bool,
    priority_class_name: String,
    restart_policy: String,
    containers: Vec<Container>,
    init_containers: Vec<Container>,
    volumes: Vec<Volume>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Container {
    name: String,
    image: String,
    resources: Resources,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Resources {
    requests: Amounts,
    limits: Amounts,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Volume {
    name: String,
    persistent_volume_claim: Option<Claim>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Claim {
    claim_name: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Status {
    phase: String,
    reason: String,
    #[serde(rename = "hostIP")]
    host_ip: String,
    #[serde(rename = "podIP")]
    pod_ip: String,
    start_time: Option<Timestamp>,
    conditions: Vec<Condition>,
    container_statuses: Vec<ContainerStatus>,
    init_container_statuses: Vec<ContainerStatus>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ContainerStatus {
    name: String,
    image: String,
    #[serde(rename = "imageID")]
    image_id: String,
    #[serde(rename = "containerID")]
    container_id: String,
    ready: bool,
    restart_count: f64,
    state: State,
    last_state: State,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct State {
    waiting: Option<StateDetails>,
    running: Option<StateDetails>,
    terminated: Option<StateDetails>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct StateDetails {
    reason: String,
    exit_code: f64,
    started_at: Option<Timestamp>,
}

const PHASES: &[&str] = &["Pending", "Succeeded", "Failed", "Unknown", "Running"];
const REASONS: &[&str] = &["Evicted", "NodeAffinity", "NodeLost", "Shutdown", "UnexpectedAdmissionError"];

fn condition<'p>(pod: &'p Pod, kind: &str) -> Option<&'p Condition> {
    pod.status.conditions.iter().find(|condition| condition.kind == kind)
}

/// Writes a condition's status (true, false or unknown) in the label `condition`.
fn state_of(pod: &Pod, kind: &str, samples: &mut Samples<'_>) {
    if let Some(condition) = condition(pod, kind) {
        samples.one_of("condition", &["true", "false", "unknown"], &condition.status.to_ascii_lowercase());
    }
}

fn each(statuses: &[ContainerStatus], samples: &mut Samples<'_>, value: impl Fn(&ContainerStatus) -> Option<f64>) {
    for status in statuses {
        if let Some(value) = value(status) {
            samples.put(&[("container", &status.name)], value);
        }
    }
}

/// Writes a sample for each container whose current or last state has a reason.
fn reasons(pod: &Pod, samples: &mut Samples<'_>, why: impl Fn(&ContainerStatus) -> Option<&StateDetails>) {
    for status in &pod.status.container_statuses {
        if let Some(why) = why(status).filter(|why| !why.reason.is_empty()) {
            samples.put(&[("container", &status.name), ("reason", &why.reason)], 1.0);
        }
    }
}

fn resources(pod: &Pod, containers: &[Container], samples: &mut Samples<'_>, of: impl Fn(&Container) -> &Amounts) {
    for container in containers {
        let labels = [("container", container.name.as_str()), ("node", &pod.spec.node_name)];
        amounts(of(container), &labels, samples);
    }
}

fn images(statuses: &[ContainerStatus], containers: &[Container], samples: &mut Samples<'_>) {
    for status in statuses {
        let declared = containers.iter().find(|container| container.name == status.name);
        let labels = [
            ("container", status.name.as_str()),
            ("image_spec", declared.map_or("", |container| container.image.as_str())),
            ("image", &status.image),
            ("image_id", &status.image_id),
            ("container_id", &status.container_id),
        ];
        samples.put(&labels, 1.0);
    }
}

pub(super) const PODS: &KindMetrics<Pod> = &KindMetrics {
    labels: |pod, labels| {
        pod.metadata.labels("pod", labels);
        labels.put("uid", &pod.metadata.uid);
    },
    families: &[
        gauge("kube_pod_info", "Information about pod.", |pod, s| {
            let creator = pod.metadata.owner_references.iter().find(|owner| owner.controller);
            let labels = [
                ("host_ip", pod.status.host_ip.as_str()),
                ("pod_ip", &pod.status.pod_ip),
                ("node", &pod.spec.node_name),
                ("created_by_kind", creator.map_or("", |owner| owner.kind.as_str())),
                ("created_by_name", creator.map_or("", |owner| owner.name.as_str())),
                ("priority_class", &pod.spec.priority_class_name),
                ("host_network", if pod.spec.host_network { "true" } else { "false" }),
            ];
            s.put(&labels, 1.0);
        }),
        gauge("kube_pod_created", "Unix creation timestamp", |pod, s| s.value(pod.metadata.created())),
        gauge("kube_pod_deletion_timestamp", "Unix deletion timestamp", |pod, s| {
            s.value(seconds(pod.metadata.deletion_timestamp));
        }),
        gauge("kube_pod_start_time", "Start time in unix timestamp for a pod.", |pod, s| {
            s.value(seconds(pod.status.start_time));
        }),
        gauge("kube_pod_owner", "Information about the Pod's owner.", |pod, s| pod.metadata.owners(s)),
        gauge("kube_pod_restart_policy", "Describes the restart policy in use by this pod.", |pod, s| {
            s.put(&[("type", &pod.spec.restart_policy)], 1.0);
        }),
        gauge("kube_pod_status_phase", "The pods current phase.", |pod, s| {
            s.one_of("phase", PHASES, &pod.status.phase)
        }),
        gauge("kube_pod_status_reason", "The pod status reasons", |pod, s| {
            s.one_of("reason", REASONS, &pod.status.reason);
        }),
        gauge("kube_pod_status_ready", "Describes whether the pod is ready to serve requests.", |pod, s| {
            state_of(pod, "Ready", s);
        }),
        gauge("kube_pod_status_scheduled", "Describes the status of the scheduling process for the pod.", |pod, s| {
            state_of(pod, "PodScheduled", s);
        }),
        gauge("kube_pod_status_scheduled_time", "Unix timestamp when pod moved into scheduled status", |pod, s| {
            let scheduled = condition(pod, "PodScheduled").filter(|condition| condition.status == "True");
            s.value(seconds(scheduled.and_then(|condition| condition.last_transition_time)));
        }),
        gauge("kube_pod_status_unschedulable", "Describes the unschedulable status for the pod.", |pod, s| {
            let refused = condition(pod, "PodScheduled").filter(|condition| condition.reason == "Unschedulable");
            s.value(refused.map(|_| 1.0));
        }),
        gauge("kube_pod_container_info", "Information about a container in a pod.", |pod, s| {
            images(&pod.status.container_statuses, &pod.spec.containers, s);
        }),
        gauge(
            "kube_pod_container_status_ready",
            "Describes whether the containers readiness check succeeded.",
            |pod, s| each(&pod.status.container_statuses, s, |c| Some(flag(c.ready))),
        ),
        counter(
            "kube_pod_container_status_restarts_total",
            "The number of container restarts per container.",
            |pod, s| each(&pod.status.container_statuses, s, |c| Some(c.restart_count)),
        ),
        gauge(
            "kube_pod_container_status_running",
            "Describes whether the container is currently in running state.",
            |pod, s| each(&pod.status.container_statuses, s, |c| Some(flag(c.state.running.is_some()))),
        ),
        gauge(
            "kube_pod_container_status_waiting",
            "Describes whether the container is currently in waiting state.",
            |pod, s| each(&pod.status.container_statuses, s, |c| Some(flag(c.state.waiting.is_some()))),
        ),
        gauge(
            "kube_pod_container_status_terminated",
            "Describes whether the container is currently in terminated state.",
            |pod, s| each(&pod.status.container_statuses, s, |c| Some(flag(c.state.terminated.is_some()))),
        ),
        gauge("kube_pod_container_state_started", "Start time in unix timestamp for a pod container.", |pod, s| {
            each(&pod.status.container_statuses, s, |c| seconds(c.state.running.as_ref()?.started_at));
        }),
        gauge(
            "kube_pod_container_status_waiting_reason",
            "Describes the reason the container is currently in waiting state.",
            |pod, s| reasons(pod, s, |c| c.state.waiting.as_ref()),
        ),
        gauge(
            "kube_pod_container_status_terminated_reason",
            "Describes the reason the container is currently in terminated state.",
            |pod, s| reasons(pod, s, |c| c.state.terminated.as_ref()),
        ),
        gauge(
            "kube_pod_container_status_last_terminated_reason",
            "Describes the last reason the container was in terminated state.",
            |pod, s| reasons(pod, s, |c| c.last_state.terminated.as_ref()),
        ),
        gauge(
            "kube_pod_container_status_last_terminated_exitcode",
            "Describes the exit code for the last container in terminated state.",
            |pod, s| each(&pod.status.container_statuses, s, |c| Some(c.last_state.terminated.as_ref()?.exit_code)),
        ),
        gauge(
            "kube_pod_container_resource_requests",
            "The number of requested request resource by a container.",
            |pod, s| resources(pod, &pod.spec.containers, s, |container| &container.resources.requests),
        ),
        gauge(
            "kube_pod_container_resource_limits",
            "The number of requested limit resource by a container.",
            |pod, s| resources(pod, &pod.spec.containers, s, |container| &container.resources.limits),
        ),
        gauge("kube_pod_init_container_info", "Information about an init container in a pod.", |pod, s| {
            images(&pod.status.init_container_statuses, &pod.spec.init_containers, s);
        }),
        counter(
            "kube_pod_init_container_status_restarts_total",
            "The number of restarts for the init container.",
            |pod, s| each(&pod.status.init_container_statuses, s, |c| Some(c.restart_count)),
        ),
        gauge(
            "kube_pod_init_container_resource_requests",
            "The number of requested request resource by an init container.",
            |pod, s| resources(pod, &pod.spec.init_containers, s, |container| &container.resources.requests),
        ),
        gauge(
            "kube_pod_spec_volumes_persistentvolumeclaims_info",
            "Information about persistentvolumeclaim volumes in a pod.",
            |pod, s| {
                for volume in &pod.spec.volumes {
                    if let Some(claim) = &volume.persistent_volume_claim {
                        s.put(&[("volume", &volume.name), ("persistentvolumeclaim", &claim.claim_name)], 1.0);
                    }
                }
            },
        ),
    ],
};
