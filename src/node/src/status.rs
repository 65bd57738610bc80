//! Computes a pod's status from its spec, its runtime state and its previous status. Pure; the time is a parameter.
//!
//! The previous status supplies what the runtime forgets: terminated containers, restart counts and transition times.

pub mod conditions;
pub mod containers;
pub mod phase;

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, HostIP, Pod, PodIP, PodStatus, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use objects::resources::{Amounts, pod_limits, pod_requests};

use crate::plan::view::PodView;
use crate::plan::{PodSyncState, resize};
use crate::spec::ContainerRole;
use crate::spec::resources::{QosClass, RequestOrLimit, effective};

/// Computes the status.
///
/// `finished` means that no container is running or will run again, so a terminal phase may be reported.
pub fn compute(
    pod: &Pod,
    view: &PodView,
    sync_state: &PodSyncState,
    host_ips: &[String],
    finished: bool,
    now: Timestamp,
) -> PodStatus {
    let old = &sync_state.last_status;
    let list = |roles: &[ContainerRole]| {
        let all = crate::spec::containers(pod);
        let mut list: Vec<_> = all
            .iter()
            .filter(|(role, _)| roles.contains(role))
            .map(|(role, c)| containers::status(pod, *role, c, view, sync_state, finished))
            .collect();
        // Scripts rely on upstream's order: spec order for init containers, and by name for the others.
        if !roles.contains(&ContainerRole::Init) {
            list.sort_by(|one, other| one.name.cmp(&other.name));
        }
        (!list.is_empty()).then_some(list)
    };
    let mut status = PodStatus {
        init_container_statuses: list(&[ContainerRole::Init, ContainerRole::Sidecar]),
        container_statuses: list(&[ContainerRole::Main]),
        ephemeral_container_statuses: list(&[ContainerRole::Ephemeral]),
        host_ip: host_ips.first().cloned(),
        host_ips: Some(host_ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        qos_class: Some(QosClass::of(pod).to_string()),
        start_time: old.start_time.clone().or(Some(Time(now))),
        observed_generation: pod.metadata.generation,
        // Fields that other components own are passed through.
        conditions: old.conditions.clone(),
        nominated_node_name: old.nominated_node_name.clone(),
        resource_claim_statuses: old.resource_claim_statuses.clone(),
        extended_resource_claim_status: old.extended_resource_claim_status.clone(),
        message: old.message.clone(),
        reason: old.reason.clone(),
        ..PodStatus::default()
    };
    if finished && was_initialized(&status) {
        let missing = |one: &&mut ContainerStatus| one.state.as_ref().is_none_or(|state| state.terminated.is_none());
        let main = status.container_statuses.iter_mut().flatten();
        main.filter(missing).for_each(|one| one.state = Some(containers::lost()));
    }
    let mut ips: Vec<String> = sync_state.pod_ips.clone();
    if ips.is_empty() {
        ips = old.pod_ips.iter().flatten().map(|p| p.ip.clone()).collect();
    }
    if !ips.is_empty() {
        status.pod_ip = ips.first().cloned();
        status.pod_ips = Some(ips.into_iter().map(|ip| PodIP { ip }).collect());
    }
    let computed = phase::compute(pod, &status, sync_state, finished);
    let before = old.phase.as_deref().unwrap_or("Pending");
    status.phase = Some(match (phase::is_final(computed), finished) {
        _ if phase::is_final(before) => before.to_owned(),
        // Clients act on "Succeeded", so it is not reported while a sidecar is still running.
        (true, false) if view.any_alive() => before.to_owned(),
        _ => computed.to_owned(),
    });
    // The pod has not failed while a container is running, and must not be taken for terminated.
    let is_over = phase::is_final(status.phase.as_deref().unwrap_or_default());
    let failure = sync_state.verdict.as_ref().filter(|_| is_over);
    if let Some(failure) = failure.filter(|_| status.phase.as_deref() == Some("Failed")) {
        status.reason = Some(failure.reason.clone());
        status.message = Some(failure.message.clone());
    }
    set_pod_resources(&mut status, pod, sync_state);
    let mut conditions = conditions::all(pod, &status, view, failure, old, now);
    conditions.extend(sync_state.resize.conditions(old, now).into_iter().filter(|_| !finished));
    status.conditions = Some(conditions);
    if failure.is_some() {
        forget_never_created(&mut status);
    }
    status
}

/// Whether the regular containers could have run. If not, they cannot count as succeeded.
fn was_initialized(status: &PodStatus) -> bool {
    let began = status.container_statuses.iter().flatten().any(|one| one.container_id.is_some());
    let last = status.init_container_statuses.iter().flatten().next_back();
    began || last.is_none_or(|last| last.ready || last.started == Some(true))
}

/// Sets the pod-level allocated and actual resources: those of the pod's own spec, or else the sums of its containers.
fn set_pod_resources(status: &mut PodStatus, pod: &Pod, sync_state: &PodSyncState) {
    let Some(spec) = &pod.spec else { return };
    if let Some(desired) = &spec.resources {
        let held = sync_state.resize.held.get(resize::POD_LEVEL);
        let (granted, actual) = held.map_or((desired, desired), |held| (&held.granted, &held.actual));
        status.allocated_resources.clone_from(&granted.requests);
        status.resources = Some(actual.clone());
        return;
    }
    let actual = sync_state.resize.with(spec, |held| &held.actual);
    let mut limits = pod_limits(&actual);
    // The pod has no limit if any container has none.
    limits.retain(|name, _| effective(&actual, name, RequestOrLimit::Limit).1);
    let (requests, limits) = (to_resource_list(pod_requests(&actual)), to_resource_list(limits));
    status.resources = Some(ResourceRequirements { requests, limits, claims: None });
    status.allocated_resources = to_resource_list(pod_requests(&sync_state.resize.with(spec, |held| &held.granted)));
}

fn to_resource_list(amounts: Amounts) -> Option<BTreeMap<String, Quantity>> {
    let list_entries = amounts.into_iter().map(|(name, amount)| (name, amount.to_wire()));
    Some(list_entries.collect()).filter(|list_entries: &BTreeMap<_, _>| !list_entries.is_empty())
}

/// A rejected pod has no container statuses. Otherwise `kubectl get` would show a waiting container instead of the
/// reason.
fn forget_never_created(status: &mut PodStatus) {
    let lists = || [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses];
    if lists().into_iter().flat_map(|list| list.iter().flatten()).all(|container| container.container_id.is_none()) {
        status.init_container_statuses = None;
        status.container_statuses = None;
        status.ephemeral_container_statuses = None;
    }
}

/// Tests of the computed status for pods at every stage of their lifecycle.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::view::{ContainerExit, ContainerView, InstanceState, SandboxState};
    use crate::plan::{PodFailure, ProbeState, WaitingState};
    use k8s_openapi::api::core::v1::ContainerStatus;
    use serde_json::json;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    fn pod(spec: serde_json::Value) -> Pod {
        serde_json::from_value(
            json!({"metadata": {"name": "p", "namespace": "n", "uid": "u", "generation": 3}, "spec": spec}),
        )
        .unwrap()
    }

    fn one(policy: &str) -> Pod {
        pod(json!({"restartPolicy": policy, "containers": [{"name": "c", "image": "i"}]}))
    }

    fn view(containers: Vec<ContainerView>) -> PodView {
        PodView { sandbox: SandboxState::Ready, containers }
    }

    fn instance(name: &str, attempt: u32, state: InstanceState) -> ContainerView {
        let id = format!("{name}-{attempt}");
        ContainerView { id, name: name.into(), attempt, state, image: "i".into(), image_id: "sha256:i".into() }
    }

    fn running(name: &str) -> ContainerView {
        instance(name, 0, InstanceState::Running { started_at: at(1) })
    }

    fn exited(name: &str, attempt: u32, code: i32) -> ContainerView {
        let exit = ContainerExit {
            code,
            reason: "Error".into(),
            message: None,
            started_at: Some(at(1)),
            finished_at: Some(at(2)),
        };
        instance(name, attempt, InstanceState::Exited(exit))
    }

    fn started(names: &[&str]) -> PodSyncState {
        let state =
            |name: &str| ProbeState { container_id: format!("{name}-0"), post_start_done: true, ..Default::default() };
        let probes = names.iter().map(|n| ((*n).to_owned(), state(n))).collect();
        PodSyncState { probes, pod_ips: vec!["10.42.0.2".into()], ..PodSyncState::default() }
    }

    fn get(pod: &Pod, view: &PodView, sync_state: &PodSyncState, finished: bool) -> PodStatus {
        compute(pod, view, sync_state, &["1.2.3.4".to_owned()], finished, at(100))
    }

    fn first(status: &PodStatus) -> &ContainerStatus {
        &status.container_statuses.as_ref().unwrap()[0]
    }

    fn waiting(status: &ContainerStatus) -> Option<&str> {
        status.state.as_ref()?.waiting.as_ref()?.reason.as_deref()
    }

    fn condition<'a>(status: &'a PodStatus, kind: &str) -> (&'a str, Option<&'a str>, Option<&'a str>) {
        let found = conditions::find(status, kind).unwrap();
        (&found.status, found.reason.as_deref(), found.message.as_deref())
    }

    #[test]
    fn pod_being_created_is_pending() {
        let status = get(&one("Always"), &PodView::default(), &PodSyncState::default(), false);
        assert_eq!(status.phase.as_deref(), Some("Pending"));
        assert_eq!(waiting(first(&status)), Some("ContainerCreating"));
        assert_eq!(condition(&status, "PodReadyToStartContainers").0, "False");
        let unready = ("False", Some("ContainersNotReady"), Some("containers with unready status: [c]"));
        assert_eq!(condition(&status, "Ready"), unready);
        assert_eq!(condition(&status, "PodScheduled").0, "True");
        assert_eq!(status.observed_generation, Some(3));
    }

    #[test]
    fn a_running_pod_is_ready() {
        let status = get(&one("Always"), &view(vec![running("c")]), &started(&["c"]), false);
        assert_eq!(status.phase.as_deref(), Some("Running"));
        let container = first(&status);
        assert!(container.ready && container.started == Some(true));
        assert_eq!(container.container_id.as_deref(), Some("rk://c-0"));
        assert_eq!(condition(&status, "Ready"), ("True", None, None));
        assert_eq!((status.pod_ip.as_deref(), status.host_ip.as_deref()), (Some("10.42.0.2"), Some("1.2.3.4")));
    }

    #[test]
    fn container_is_unready_until_its_readiness_probe_succeeds() {
        let pod = pod(json!({"containers": [{"name": "c", "readinessProbe": {"tcpSocket": {"port": 1}}}]}));
        let mut sync_state = started(&["c"]);
        assert!(!first(&get(&pod, &view(vec![running("c")]), &sync_state, false)).ready);
        sync_state.probes.get_mut("c").unwrap().readiness = Some(true);
        assert!(first(&get(&pod, &view(vec![running("c")]), &sync_state, false)).ready);
    }

    #[test]
    fn crash_loop_is_waiting_with_termination_as_last_state() {
        let mut sync_state = started(&[]);
        sync_state.waiting.insert("c".into(), WaitingState::new("CrashLoopBackOff", "back-off"));
        let status = get(&one("Always"), &view(vec![exited("c", 3, 1)]), &sync_state, false);
        let container = first(&status);
        assert_eq!((waiting(container), container.restart_count), (Some("CrashLoopBackOff"), 3));
        let ended = container.last_state.as_ref().unwrap().terminated.as_ref().unwrap();
        assert_eq!((ended.exit_code, ended.container_id.as_deref()), (1, Some("rk://c-3")));
        assert_eq!(status.phase.as_deref(), Some("Running"));
    }

    #[test]
    fn last_state_survives_when_the_runtime_forgets_the_instance() {
        let mut sync_state = started(&["c"]);
        sync_state.last_status = get(&one("Always"), &view(vec![exited("c", 0, 7)]), &sync_state, false);
        let again = instance("c", 1, InstanceState::Running { started_at: at(9) });
        let status = get(&one("Always"), &view(vec![again.clone()]), &sync_state, false);
        let last = |s: &PodStatus| first(s).last_state.as_ref().unwrap().terminated.as_ref().unwrap().exit_code;
        assert_eq!((first(&status).restart_count, last(&status)), (1, 7));
        sync_state.last_status = status;
        assert_eq!(last(&get(&one("Always"), &view(vec![again]), &sync_state, false)), 7, "and stays so");
    }

    #[test]
    fn phases_of_terminated_pods() {
        for (policy, code, phase) in [
            ("Never", 0, "Succeeded"),
            ("Never", 1, "Failed"),
            ("OnFailure", 0, "Succeeded"),
            ("OnFailure", 1, "Running"),
            ("Always", 0, "Running"),
        ] {
            let status = get(&one(policy), &view(vec![exited("c", 0, code)]), &started(&[]), false);
            assert_eq!(status.phase.as_deref(), Some(phase), "{policy} {code}");
        }
        let status = get(&one("Never"), &view(vec![exited("c", 0, 0)]), &started(&[]), true);
        assert_eq!(condition(&status, "Ready"), ("False", Some("PodCompleted"), None));
        assert_eq!(condition(&status, "Initialized").0, "True");
    }

    #[test]
    fn pod_does_not_succeed_while_a_sidecar_runs() {
        let pod = pod(json!({"restartPolicy": "Never", "containers": [{"name": "c"}],
        "initContainers": [{"name": "side", "restartPolicy": "Always"}]}));
        let mut sync_state = started(&["side"]);
        sync_state.last_status.phase = Some("Running".into());
        let both = view(vec![running("side"), exited("c", 0, 0)]);
        assert_eq!(get(&pod, &both, &sync_state, false).phase.as_deref(), Some("Running"));
        let ended = view(vec![exited("side", 0, 143), exited("c", 0, 0)]);
        assert_eq!(get(&pod, &ended, &sync_state, true).phase.as_deref(), Some("Succeeded"));
    }

    #[test]
    fn deleted_pod_reaches_terminal_phase() {
        let phase = |containers| get(&one("Always"), &view(containers), &started(&[]), true).phase.unwrap();
        assert_eq!(phase(vec![exited("c", 0, 0)]), "Succeeded");
        assert_eq!(phase(vec![exited("c", 0, 137)]), "Failed");
        assert_eq!(phase(vec![]), "Failed");
    }

    #[test]
    fn initialization_is_reported_step_by_step() {
        let pod = pod(json!({"initContainers": [{"name": "a"}, {"name": "b"}], "containers": [{"name": "c"}]}));
        let status = get(&pod, &view(vec![exited("a", 0, 0), running("b")]), &started(&["b"]), false);
        assert_eq!(status.phase.as_deref(), Some("Pending"));
        assert_eq!(waiting(first(&status)), Some("PodInitializing"));
        let text = "containers with incomplete status: [b]";
        assert_eq!(condition(&status, "Initialized"), ("False", Some("ContainersNotInitialized"), Some(text)));
        let init = status.init_container_statuses.as_ref().unwrap();
        assert!(init[0].ready && !init[1].ready);
    }

    #[test]
    fn containers_are_sorted_by_name_and_init_containers_by_spec() {
        let pod = pod(
            json!({"initContainers": [{"name": "z"}, {"name": "y"}], "containers": [{"name": "web"}, {"name": "log"}]}),
        );
        let status = get(&pod, &view(vec![]), &started(&[]), false);
        let names =
            |list: Option<Vec<ContainerStatus>>| list.unwrap().into_iter().map(|one| one.name).collect::<Vec<_>>();
        assert_eq!(names(status.container_statuses), ["log", "web"]);
        assert_eq!(names(status.init_container_statuses), ["z", "y"]);
    }

    #[test]
    fn restarted_pod_is_pending_until_initialized_again() {
        let pod = pod(json!({"initContainers": [{"name": "a"}], "containers": [{"name": "c"}]}));
        let mut sync_state = started(&["c"]);
        sync_state.last_status = get(&pod, &view(vec![exited("a", 0, 0), running("c")]), &sync_state, false);
        assert_eq!(sync_state.last_status.phase.as_deref(), Some("Running"));
        let again = instance("a", 1, InstanceState::Running { started_at: at(9) });
        let status = get(&pod, &view(vec![again]), &sync_state, false);
        assert_eq!(status.phase.as_deref(), Some("Pending"));
        assert_eq!(condition(&status, "Initialized").1, Some("ContainersNotInitialized"));
        assert_eq!(first(&status).restart_count, 0);
    }

    #[test]
    fn failed_init_container_fails_pod_with_restart_never() {
        let pod =
            pod(json!({"restartPolicy": "Never", "initContainers": [{"name": "a"}], "containers": [{"name": "c"}]}));
        let status = get(&pod, &view(vec![exited("a", 0, 1)]), &started(&[]), true);
        assert_eq!(status.phase.as_deref(), Some("Failed"));
    }

    #[test]
    fn container_unknown_to_the_runtime_is_reported_as_lost() {
        let mut sync_state = started(&["c"]);
        sync_state.last_status = get(&one("Always"), &view(vec![running("c")]), &sync_state, false);
        let status = get(&one("Always"), &PodView::default(), &sync_state, false);
        let ended = first(&status).last_state.as_ref().unwrap().terminated.as_ref().unwrap();
        assert_eq!((ended.reason.as_deref(), ended.exit_code), (Some("ContainerStatusUnknown"), 137));
    }

    #[test]
    fn pod_failed_by_the_node_has_its_reason() {
        let mut sync_state = started(&[]);
        sync_state.verdict = Some(PodFailure { reason: "Evicted".into(), message: "low".into() });
        let status = get(&one("Always"), &view(vec![]), &sync_state, true);
        assert_eq!((status.phase.as_deref(), status.reason.as_deref()), (Some("Failed"), Some("Evicted")));
        assert_eq!(status.container_statuses, None, "a waiting container would hide the reason");
        let ran = get(&one("Always"), &view(vec![exited("c", 0, 1)]), &sync_state, true);
        assert_eq!(ran.container_statuses.map(|list| list.len()), Some(1));
    }

    #[test]
    fn readiness_gates_wait_for_their_conditions() {
        let pod = pod(json!({"readinessGates": [{"conditionType": "x/y"}], "containers": [{"name": "c"}]}));
        let mut sync_state = started(&["c"]);
        let status = get(&pod, &view(vec![running("c")]), &sync_state, false);
        let text = "corresponding condition of pod readiness gate \"x/y\" does not exist.";
        assert_eq!(condition(&status, "Ready"), ("False", Some("ReadinessGatesNotReady"), Some(text)));
        assert_eq!(condition(&status, "ContainersReady").0, "True");
        sync_state.last_status =
            serde_json::from_value(json!({"conditions": [{"type": "x/y", "status": "True"}]})).unwrap();
        let status = get(&pod, &view(vec![running("c")]), &sync_state, false);
        assert_eq!(condition(&status, "Ready").0, "True");
        assert_eq!(condition(&status, "x/y").0, "True", "others' conditions stay");
    }

    #[test]
    fn status_is_stable_without_changes() {
        let mut sync_state = started(&["c"]);
        let running = view(vec![running("c")]);
        sync_state.last_status = get(&one("Always"), &running, &sync_state, false);
        let later = compute(&one("Always"), &running, &sync_state, &["1.2.3.4".to_owned()], false, at(5000));
        assert_eq!(later, sync_state.last_status);
    }

    #[test]
    fn pod_level_resources_are_reported() {
        let whole = json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2"}});
        let status =
            get(&pod(json!({"resources": whole, "containers": [{"name": "c"}]})), &view(vec![]), &started(&[]), false);
        assert_eq!(serde_json::to_value(&status.resources).unwrap(), whole);
        assert_eq!(status.allocated_resources.unwrap()["cpu"].0, "1");
    }

    #[test]
    fn pod_without_pod_level_resources_reports_container_sums() {
        let with = |resources: serde_json::Value| json!({"name": "c", "resources": resources});
        let told = |second: serde_json::Value| {
            let first = with(json!({"requests": {"cpu": "500m", "memory": "1Gi"}, "limits": {"memory": "1Gi"}}));
            let status = get(&pod(json!({"containers": [first, second]})), &view(vec![]), &started(&[]), false);
            serde_json::to_value((status.resources, status.allocated_resources)).unwrap()
        };
        let (requests, limits) = (json!({"cpu": "1500m", "memory": "1Gi"}), json!({"memory": "2Gi"}));
        let second = with(json!({"requests": {"cpu": "1"}, "limits": {"memory": "1Gi"}}));
        assert_eq!(told(second), json!([{"requests": requests, "limits": limits}, requests]));
        let unlimited = with(json!({"requests": {"cpu": "1"}}));
        assert_eq!(told(unlimited), json!([{"requests": requests}, requests]));
        let modest = get(&one("Always"), &view(vec![running("c")]), &started(&["c"]), false);
        assert_eq!((serde_json::to_value(&modest.resources).unwrap(), &modest.allocated_resources), (json!({}), &None));
        assert_eq!(serde_json::to_value(&first(&modest).resources).unwrap(), json!({}));
    }

    #[test]
    fn waiting_container_reports_its_volume_mounts() {
        let mounts = json!([{"name": "v", "mountPath": "/v", "readOnly": true}]);
        let pod = pod(json!({"containers": [{"name": "c", "volumeMounts": mounts}]}));
        let status = get(&pod, &PodView::default(), &PodSyncState::default(), false);
        let mount = &first(&status).volume_mounts.as_ref().unwrap()[0];
        assert_eq!((mount.mount_path.as_str(), mount.recursive_read_only.as_deref()), ("/v", Some("Disabled")));
    }

    #[test]
    fn terminal_phase_never_changes() {
        let mut sync_state = started(&["c"]);
        sync_state.last_status.phase = Some("Failed".into());
        assert_eq!(get(&one("Always"), &view(vec![running("c")]), &sync_state, false).phase.as_deref(), Some("Failed"));
    }

    #[test]
    fn evicted_pod_has_disruption_target_condition() {
        let verdict = PodFailure { reason: "Evicted".into(), message: "The node was low on resource: memory. ".into() };
        let sync_state = PodSyncState { verdict: Some(verdict), ..started(&["c"]) };
        let status = get(&one("Always"), &view(vec![exited("c", 0, 137)]), &sync_state, true);
        assert_eq!(
            condition(&status, "DisruptionTarget"),
            ("True", Some("TerminationByKubelet"), Some("The node was low on resource: memory. "))
        );
        let mut kept = status.clone();
        conditions::pass_through(&mut kept, std::iter::empty());
        assert_eq!(kept, status, "what the API does not know yet stays");
        assert!(
            conditions::find(
                &get(&one("Never"), &view(vec![exited("c", 0, 1)]), &started(&["c"]), true),
                "DisruptionTarget"
            )
            .is_none()
        );
    }

    #[test]
    fn pod_is_not_failed_until_containers_terminate() {
        let verdict = PodFailure { reason: "Evicted".into(), message: "The node was low on resource: memory. ".into() };
        let mut sync_state = PodSyncState { verdict: Some(verdict), ..started(&["c"]) };
        sync_state.last_status.phase = Some("Running".into());
        let ending = get(&one("Always"), &view(vec![running("c")]), &sync_state, false);
        assert_eq!((ending.phase.as_deref(), ending.reason.as_deref()), (Some("Running"), None));
        assert!(conditions::find(&ending, "DisruptionTarget").is_none());
    }

    #[test]
    fn unstarted_containers_count_as_failed_in_terminal_pod() {
        let code = |status: &PodStatus| Some(first(status).state.as_ref()?.terminated.as_ref()?.exit_code);
        let pending = get(&one("Always"), &view(vec![]), &started(&[]), true);
        assert_eq!((pending.phase.as_deref(), code(&pending)), (Some("Failed"), Some(137)));
        let pod = pod(json!({"initContainers": [{"name": "a"}], "containers": [{"name": "c"}]}));
        let early = get(&pod, &view(vec![exited("a", 0, 137)]), &started(&[]), true);
        assert_eq!((code(&early), waiting(first(&early))), (None, Some("PodInitializing")), "it was not its turn yet");
        assert_eq!(code(&get(&pod, &view(vec![exited("a", 0, 0)]), &started(&[]), true)), Some(137));
    }

    #[test]
    fn preempted_pod_has_disruption_target_condition() {
        let verdict =
            PodFailure { reason: "Preempting".into(), message: "Preempted in order to admit critical pod".into() };
        let sync_state = PodSyncState { verdict: Some(verdict), ..started(&["c"]) };
        let why = "Pod was preempted by Kubelet to accommodate a critical pod.";
        for (code, phase, reason) in [(0, "Succeeded", None), (137, "Failed", Some("Preempting"))] {
            let status = get(&one("Always"), &view(vec![exited("c", 0, code)]), &sync_state, true);
            assert_eq!((status.phase.as_deref(), status.reason.as_deref()), (Some(phase), reason));
            assert_eq!(condition(&status, "DisruptionTarget"), ("True", Some("TerminationByKubelet"), Some(why)));
        }
    }

    #[test]
    fn restart_all_containers_sets_its_condition() {
        let kind = "AllContainersRestarting";
        let rule = json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}});
        let with_rule = json!({"name": "a", "image": "i", "restartPolicy": "Never", "restartPolicyRules": [rule]});
        let pod = pod(json!({"restartPolicy": "Never", "containers": [with_rule, {"name": "b", "image": "i"}]}));
        let told = |containers| get(&pod, &view(containers), &started(&["a", "b"]), false);
        assert_eq!(condition(&told(vec![running("a"), running("b")]), kind), ("False", None, None));
        let ending = told(vec![exited("a", 0, 42), running("b")]);
        let why = (Some("RestartAllContainersStarted"), Some("container exited with restart policy rule"));
        assert_eq!(condition(&ending, kind), ("True", why.0, why.1));
        assert_eq!(condition(&told(vec![exited("a", 0, 42), exited("b", 0, 137)]), kind).0, "False", "they begin anew");
        let other = get(&one("Never"), &view(vec![running("c")]), &started(&["c"]), false);
        assert!(conditions::find(&other, kind).is_none());
    }
}
