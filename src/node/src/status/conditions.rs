//! Computes the pod's conditions. Conditions that the node does not own are preserved. Pure.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodCondition, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::plan::view::{PodView, SandboxState};
use crate::plan::{self, resize, restart_all};
use crate::spec::ContainerRole;
use crate::status::phase;

/// The conditions that the kubelet owns, in upstream's order.
const OWNED_CONDITIONS: [&str; 5] =
    ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"];

/// The resize conditions. The kubelet owns them too, but they are present only during a resize.
pub const RESIZE: [&str; 2] = [resize::PENDING, resize::IN_PROGRESS];

struct ConditionValue {
    is_true: bool,
    reason: Option<&'static str>,
    message: Option<String>,
}

impl ConditionValue {
    const YES: ConditionValue = ConditionValue { is_true: true, reason: None, message: None };

    fn no(reason: &'static str, message: Option<String>) -> ConditionValue {
        ConditionValue { is_true: false, reason: Some(reason), message }
    }
}

/// All conditions: the kubelet's own, then the others from `old`. `failure` is set if the node has failed the pod.
pub fn all(
    pod: &Pod,
    status: &PodStatus,
    view: &PodView,
    verdict: Option<&plan::PodFailure>,
    old: &PodStatus,
    now: Timestamp,
) -> Vec<PodCondition> {
    let phase = status.phase.as_deref().unwrap_or_default();
    let containers_ready = containers_ready(pod, status, phase);
    let ready = ready(pod, old, &containers_ready);
    let sandbox = ConditionValue {
        is_true: view.sandbox == SandboxState::Ready && status.pod_ip.is_some(),
        reason: None,
        message: None,
    };
    let verdicts = [sandbox, initialized(pod, status, phase), ready, containers_ready, ConditionValue::YES];
    let mut out: Vec<_> =
        OWNED_CONDITIONS.iter().zip(verdicts).map(|(kind, verdict)| condition(pod, kind, verdict, old, now)).collect();
    out.extend(restarting(pod, phase, view).map(|verdict| condition(pod, RESTARTING, verdict, old, now)));
    out.extend(verdict.and_then(|verdict| disruption_target(pod, verdict, old, now)));
    let others = old.conditions.iter().flatten().filter(|c| !RESIZE.contains(&c.type_.as_str()));
    let others = others.filter(|c| out.iter().all(|own| own.type_ != c.type_));
    out.extend(others.cloned().collect::<Vec<_>>());
    out
}

/// The condition of pods that have a `RestartAllContainers` rule.
const RESTARTING: &str = "AllContainersRestarting";

fn restarting(pod: &Pod, phase: &str, view: &PodView) -> Option<ConditionValue> {
    let ends = restart_all::is_restarting_all(pod, view)?;
    let message = Some("container exited with restart policy rule".to_owned());
    Some(match phase {
        "Succeeded" => ConditionValue::no("PodCompleted", None),
        "Failed" => ConditionValue::no("PodFailed", None),
        _ if ends => ConditionValue { is_true: true, reason: Some("RestartAllContainersStarted"), message },
        _ => ConditionValue { is_true: false, reason: None, message: None },
    })
}

/// The start of the message of a pod that was evicted for node pressure, and not for its own usage.
pub const NODE_WAS_LOW: &str = "The node was low on resource: ";
const DISRUPTION: &str = "DisruptionTarget";
const TERMINATION_BY_KUBELET: &str = "TerminationByKubelet";

/// The reason of a pod that was preempted for a critical pod.
pub const PREEMPTING: &str = "Preempting";

/// The DisruptionTarget condition, which tells controllers that the pod did not fail by itself.
fn disruption_target(pod: &Pod, verdict: &plan::PodFailure, old: &PodStatus, now: Timestamp) -> Option<PodCondition> {
    let message = match verdict.reason.as_str() {
        "Evicted" if verdict.message.starts_with(NODE_WAS_LOW) => verdict.message.clone(),
        PREEMPTING => "Pod was preempted by Kubelet to accommodate a critical pod.".to_owned(),
        _ => return None,
    };
    let verdict = ConditionValue { is_true: true, reason: Some(TERMINATION_BY_KUBELET), message: Some(message) };
    Some(condition(pod, DISRUPTION, verdict, old, now))
}

/// Whether the kubelet owns a condition of this type and reason.
pub fn is_own(kind: &str, reason: Option<&str>) -> bool {
    let is_always = OWNED_CONDITIONS.contains(&kind) || RESIZE.contains(&kind) || kind == RESTARTING;
    is_always || (kind == DISRUPTION && reason == Some(TERMINATION_BY_KUBELET))
}

/// The condition called `kind`, if it is there.
pub fn find<'a>(status: &'a PodStatus, kind: &str) -> Option<&'a PodCondition> {
    status.conditions.iter().flatten().find(|c| c.type_ == kind)
}

/// Takes the conditions the node does not own from `others`.
pub fn pass_through<'a>(status: &mut PodStatus, others: impl Iterator<Item = &'a PodCondition>) {
    let list = status.conditions.get_or_insert_default();
    list.retain(|c| is_own(&c.type_, c.reason.as_deref()));
    for other in others {
        let own = OWNED_CONDITIONS.contains(&other.type_.as_str()) || RESIZE.contains(&other.type_.as_str());
        if !own && list.iter().all(|own| own.type_ != other.type_) {
            list.push(other.clone());
        }
    }
}

fn condition(pod: &Pod, kind: &str, verdict: ConditionValue, old: &PodStatus, now: Timestamp) -> PodCondition {
    let status = if verdict.is_true { "True" } else { "False" };
    let unchanged = find(old, kind).filter(|c| c.status == status).and_then(|c| c.last_transition_time.clone());
    PodCondition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: verdict.reason.map(str::to_owned),
        message: verdict.message,
        last_transition_time: unchanged.or(Some(Time(now))),
        last_probe_time: None,
        observed_generation: pod.metadata.generation,
    }
}

fn initialized(pod: &Pod, status: &PodStatus, phase: &str) -> ConditionValue {
    let began = status.container_statuses.iter().flatten().any(|s| {
        let ran = |s: &k8s_openapi::api::core::v1::ContainerState| s.running.is_some() || s.terminated.is_some();
        s.state.as_ref().is_some_and(ran) || s.last_state.as_ref().is_some_and(ran)
    });
    let done = |s: &ContainerStatus, role: ContainerRole| match role {
        ContainerRole::Sidecar => s.started == Some(true),
        _ => s.ready,
    };
    let pending =
        names(pod, &[ContainerRole::Init, ContainerRole::Sidecar], status.init_container_statuses.as_deref(), done);
    if phase == "Succeeded" {
        return ConditionValue { is_true: true, reason: Some("PodCompleted"), message: None };
    }
    if pending.is_empty() || (began && !phase::initializes(pod, status)) {
        return ConditionValue::YES;
    }
    let message = format!("containers with incomplete status: [{}]", pending.join(" "));
    ConditionValue::no("ContainersNotInitialized", Some(message))
}

fn containers_ready(pod: &Pod, status: &PodStatus, phase: &str) -> ConditionValue {
    match phase {
        "Succeeded" => return ConditionValue::no("PodCompleted", None),
        "Failed" => return ConditionValue::no("PodFailed", None),
        _ => {}
    }
    let ready = |s: &ContainerStatus, _: ContainerRole| s.ready;
    let mut pending = names(pod, &[ContainerRole::Sidecar], status.init_container_statuses.as_deref(), ready);
    pending.extend(names(pod, &[ContainerRole::Main], status.container_statuses.as_deref(), ready));
    if pending.is_empty() {
        return ConditionValue::YES;
    }
    ConditionValue::no("ContainersNotReady", Some(format!("containers with unready status: [{}]", pending.join(" "))))
}

fn ready(pod: &Pod, old: &PodStatus, containers: &ConditionValue) -> ConditionValue {
    if !containers.is_true {
        return ConditionValue::no(containers.reason.unwrap_or("ContainersNotReady"), containers.message.clone());
    }
    let gates = pod.spec.as_ref().and_then(|s| s.readiness_gates.as_deref()).unwrap_or_default();
    let mut pending = Vec::new();
    for gate in gates {
        match find(old, &gate.condition_type) {
            None => pending.push(format!(
                "corresponding condition of pod readiness gate \"{}\" does not exist.",
                gate.condition_type
            )),
            Some(c) if c.status != "True" => {
                pending.push(format!(
                    "the status of pod readiness gate \"{}\" is not \"True\", but {}",
                    gate.condition_type, c.status
                ));
            }
            Some(_) => {}
        }
    }
    if pending.is_empty() {
        ConditionValue::YES
    } else {
        ConditionValue::no("ReadinessGatesNotReady", Some(pending.join(", ")))
    }
}

/// Names of the pod's containers in `roles` whose status does not satisfy `done`.
fn names(
    pod: &Pod,
    roles: &[ContainerRole],
    statuses: Option<&[ContainerStatus]>,
    done: impl Fn(&ContainerStatus, ContainerRole) -> bool,
) -> Vec<String> {
    let mut out = Vec::new();
    for (role, container) in crate::spec::containers(pod) {
        let status = statuses.into_iter().flatten().find(|s| s.name == container.name);
        if roles.contains(&role) && !status.is_some_and(|s| done(s, role)) {
            out.push(container.name.clone());
        }
    }
    out
}
