//! Computes the next actions for a pod that should be running, like upstream's `computePodActions`. Pure.

pub use crate::compat::in_plan_actions::*;
use std::collections::HashMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod};

use super::backoff::Backoff;
use super::restart::{has_succeeded, should_restart, should_restart_after};
use super::restart_all::{self, RestartAllStep, Runs};
use super::view::{ContainerExit, ContainerView, InstanceState, PodView, SandboxState};
use super::{PodSyncState, WaitingState};
use crate::spec::{self, ContainerRole};

/// The next actions, in the order of execution.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PodActions {
    /// Whether to create the pod sandbox, and whether an old one must be removed first.
    pub sandbox: Option<NewSandbox>,
    pub kill: Vec<ContainerToKill>,
    pub start: Vec<ContainerToStart>,
    /// The containers that are waiting for a timer, and why.
    pub waiting: Vec<(String, WaitingState)>,
    /// When to sync again even without an event.
    pub wake_at: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewSandbox {
    First,
    /// The remains of the previous sandbox must be removed first.
    Again,
}

#[derive(Debug, PartialEq, Eq)]
pub struct ContainerToKill {
    pub id: String,
    pub name: String,
    pub cause: KillCause,
    /// The message of the event.
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KillCause {
    Startup,
    Liveness,
    /// The container restarts regardless of the restart policy.
    Changed,
    Hook,
}

#[derive(Debug, PartialEq, Eq)]
pub struct ContainerToStart {
    pub name: String,
    pub role: ContainerRole,
    pub attempt: u32,
    /// When the previous instance failed. The back-off counts from then.
    pub failed_at: Option<Timestamp>,
    /// An instance that was created but never started. It is removed first.
    pub replaces: Option<String>,
}

/// A container's latest state, from the runtime or from the last status.
enum LatestState<'a> {
    Never,
    Created,
    Running(&'a ContainerView),
    Exited(ContainerExit),
}

struct ActionPlanner<'a> {
    pod: &'a Pod,
    view: &'a PodView,
    memory: &'a PodSyncState,
    now: Timestamp,
    plan: PodActions,
}

/// Computes the actions. The pod must be neither terminating nor finished.
pub fn decide(pod: &Pod, view: &PodView, memory: &PodSyncState, now: Timestamp) -> PodActions {
    decide_in_run(pod, view, memory, &Runs::new(pod, view, &HashMap::new()), now)
}

/// Like [`decide`], with the runs that the containers have recorded.
pub(crate) fn decide_in_run(
    pod: &Pod,
    view: &PodView,
    memory: &PodSyncState,
    runs: &Runs,
    now: Timestamp,
) -> PodActions {
    match restart_all::next_step(pod, view, memory, runs) {
        None => decide_on(pod, view, memory, now),
        Some(RestartAllStep::KillPrevious(kill)) => PodActions { kill, ..PodActions::default() },
        Some(RestartAllStep::Continue(life)) => decide_on(pod, &life.0, &life.1, now),
    }
}

/// Whether a pod with `restartPolicy: Never` has lost its sandbox, as after a reboot. As upstream does, none of its
/// containers is restarted, not even init containers.
pub fn is_finished_by_sandbox_loss(pod: &Pod, view: &PodView, memory: &PodSyncState) -> bool {
    let is_lost = match view.sandbox {
        SandboxState::Ready => false,
        SandboxState::Dead => !view.any_alive(),
        // If containers exist, so does the sandbox; it is only incomplete.
        SandboxState::Absent => view.containers.is_empty(),
    };
    let status = &memory.last_status;
    let mut known = [&status.init_container_statuses, &status.container_statuses].into_iter().flatten().flatten();
    let has_begun = !view.containers.is_empty() || known.any(|one| one.container_id.is_some());
    is_lost && pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref()) == Some("Never") && has_begun
}

fn decide_on(pod: &Pod, view: &PodView, memory: &PodSyncState, now: Timestamp) -> PodActions {
    let containers = spec::containers(pod);
    let mut decider = ActionPlanner { pod, view, memory, now, plan: PodActions::default() };
    if view.sandbox != SandboxState::Ready {
        let needed = containers.iter().any(|(role, c)| *role == ContainerRole::Main && decider.needs_start(*role, c));
        if needed {
            decider.plan.sandbox =
                Some(if view.sandbox == SandboxState::Absent { NewSandbox::First } else { NewSandbox::Again });
        }
        return decider.plan;
    }
    let initialized = decider.init_containers(&containers);
    for (role, container) in &containers {
        match role {
            ContainerRole::Main if initialized => decider.keep_running(*role, container),
            ContainerRole::Ephemeral => decider.keep_running(*role, container),
            _ => {}
        }
    }
    decider.plan
}

impl ActionPlanner<'_> {
    /// The state from the runtime, or from the last status if the runtime has no record.
    fn latest(&self, name: &str) -> LatestState<'_> {
        if let Some(view) = self.view.latest(name) {
            return match &view.state {
                InstanceState::Created => LatestState::Created,
                InstanceState::Running { .. } => LatestState::Running(view),
                InstanceState::Exited(exit) => LatestState::Exited(exit.clone()),
            };
        }
        match old_status(self.memory, name).and_then(exit_from_status) {
            Some(exit) => LatestState::Exited(exit),
            None => LatestState::Never,
        }
    }

    /// Whether the container still has to be started.
    fn needs_start(&self, role: ContainerRole, container: &Container) -> bool {
        match self.latest(&container.name) {
            LatestState::Never | LatestState::Created => true,
            // Nothing runs without a sandbox, whatever the record says.
            LatestState::Running(_) => should_restart(self.pod, role, container, 137),
            LatestState::Exited(exit) => should_restart(self.pod, role, container, exit.code),
        }
    }

    /// Walks the init containers in order; true when the main containers may run.
    fn init_containers(&mut self, containers: &[(ContainerRole, std::borrow::Cow<'_, Container>)]) -> bool {
        for (index, (role, container)) in containers.iter().enumerate() {
            // If a later container exists, this one has completed.
            let later = &containers[index + 1..];
            let passed =
                later.iter().any(|(role, c)| *role != ContainerRole::Ephemeral && self.view.latest(&c.name).is_some());
            let go_on = match role {
                ContainerRole::Sidecar => {
                    self.keep_running(*role, container);
                    passed || self.has_started(container)
                }
                ContainerRole::Init => passed || self.run_to_completion(container),
                ContainerRole::Main | ContainerRole::Ephemeral => true,
            };
            if !go_on {
                return false;
            }
        }
        true
    }

    /// Advances a regular init container. Returns true when it has succeeded.
    ///
    /// Only instances in the current sandbox count: a new sandbox runs the init containers again.
    fn run_to_completion(&mut self, container: &Container) -> bool {
        match self.view.latest(&container.name).map(|v| &v.state) {
            Some(InstanceState::Exited(exit)) if has_succeeded(exit.code, Some(&exit.reason)) => true,
            Some(InstanceState::Exited(exit)) => {
                if should_restart_after(self.pod, ContainerRole::Init, container, exit.code, Some(&exit.reason)) {
                    let exit = exit.clone();
                    self.start_after(ContainerRole::Init, container, Some(&exit));
                }
                false
            }
            Some(InstanceState::Running { .. }) => false,
            Some(InstanceState::Created) | None => {
                self.start_after(ContainerRole::Init, container, None);
                false
            }
        }
    }

    /// The next container may start once the sidecar has started.
    fn has_started(&self, container: &Container) -> bool {
        let running = self.view.latest(&container.name).filter(|v| v.is_running());
        running.is_some_and(|v| is_started(container, v, self.memory))
    }

    fn keep_running(&mut self, role: ContainerRole, container: &Container) {
        match self.latest(&container.name) {
            LatestState::Never | LatestState::Created => self.start_after(role, container, None),
            LatestState::Exited(exit) => {
                if should_restart(self.pod, role, container, exit.code)
                    || self.memory.replaced.contains(&container.name)
                {
                    self.start_after(role, container, Some(&exit));
                }
            }
            LatestState::Running(view) => {
                let restarts = || should_restart(self.pod, role, container, 137);
                let kill = kill_reason(role, container, view, self.memory, restarts);
                self.plan.kill.extend(kill);
            }
        }
    }

    /// Starts the container now, or records how long it must wait.
    fn start_after(&mut self, role: ContainerRole, container: &Container, exit: Option<&ContainerExit>) {
        let name = &container.name;
        // A failed pull or configuration has its own retry timer. A changed image is tried at once.
        if let (Some((at, image)), Some(waiting)) = (self.memory.retry_at.get(name), self.memory.waiting.get(name))
            && *at > self.now
            && container.image.as_deref().unwrap_or_default() == image
        {
            self.plan.waiting.push((name.clone(), waiting.clone()));
            self.wake(*at);
            return;
        }
        // No back-off applies after an instance that was deliberately killed or had another image.
        let same = self.view.latest(name).is_none_or(|v| !is_changed(container, v));
        let same = same && !self.memory.replaced.contains(name);
        let (exit, entry) = (exit.filter(|_| same), self.memory.backoff.get(name));
        let failed_at = exit.map(|e| e.finished_at.unwrap_or(self.now));
        // A lost instance has no finish time. Counting from now would postpone its restart at every sync.
        if let Some(since) = exit.and_then(|e| e.finished_at.or(entry.map(|entry| entry.updated)))
            && let Some(until) = Backoff::until(entry, since, self.now)
        {
            let delay = entry.map_or(super::backoff::INITIAL, |e| e.pause);
            self.plan.waiting.push((name.clone(), crash_loop(self.pod, name, delay)));
            self.wake(until);
            return;
        }
        let view = self.view.latest(name);
        let created = view.filter(|v| v.state == InstanceState::Created);
        let attempt = match (created, view) {
            (Some(created), _) => created.attempt,
            (None, Some(view)) => view.attempt + 1,
            (None, None) => next_attempt(old_status(self.memory, name)),
        };
        let replaces = created.map(|v| v.id.clone());
        self.plan.start.push(ContainerToStart { name: name.clone(), role, attempt, failed_at, replaces });
    }

    fn wake(&mut self, at: Timestamp) {
        self.plan.wake_at = Some(self.plan.wake_at.map_or(at, |w| w.min(at)));
    }
}

/// Whether a running instance counts as started: the hook ran, and the startup probe, if any, has succeeded.
pub fn is_started(container: &Container, view: &ContainerView, memory: &PodSyncState) -> bool {
    let probes = memory.probes.get(&container.name).filter(|p| p.container_id == view.id);
    let Some(probes) = probes else { return false };
    let hook = container.lifecycle.as_ref().and_then(|l| l.post_start.as_ref()).is_none() || probes.post_start_done;
    hook && (container.startup_probe.is_none() || probes.startup == Some(true))
}

/// Whether the instance runs a different image than the spec now has.
fn is_changed(container: &Container, view: &ContainerView) -> bool {
    container.image.as_deref().is_some_and(|image| image != view.image)
}

fn kill_reason(
    role: ContainerRole,
    container: &Container,
    view: &ContainerView,
    memory: &PodSyncState,
    restarts: impl Fn() -> bool,
) -> Option<ContainerToKill> {
    let kill = |cause, message: String| {
        Some(ContainerToKill { id: view.id.clone(), name: container.name.clone(), cause, message })
    };
    let name = &container.name;
    let describe = |what: &str, restarts: bool| match role {
        // A sidecar always restarts, so the message does not say so.
        ContainerRole::Sidecar => format!("Init container {name} {what}"),
        _ if restarts => format!("Container {name} {what}, will be restarted"),
        _ => format!("Container {name} {what}"),
    };
    if is_changed(container, view) {
        return kill(KillCause::Changed, describe("definition changed", true));
    }
    let probes = memory.probes.get(name).filter(|p| p.container_id == view.id)?;
    if probes.startup == Some(false) && container.startup_probe.is_some() {
        return kill(KillCause::Startup, describe("failed startup probe", restarts()));
    }
    if probes.liveness == Some(false) && container.liveness_probe.is_some() {
        return kill(KillCause::Liveness, describe("failed liveness probe", restarts()));
    }
    None
}

/// The waiting state of a container in its back-off.
pub fn crash_loop(pod: &Pod, name: &str, delay: jiff::SignedDuration) -> WaitingState {
    let seconds = delay.as_secs();
    let delay = if seconds >= 60 { format!("{}m{}s", seconds / 60, seconds % 60) } else { format!("{seconds}s") };
    let pod = spec::describe(pod);
    WaitingState::new("CrashLoopBackOff", format!("back-off {delay} restarting failed container={name} pod={pod}"))
}

/// The container's entry in the last computed status.
pub fn old_status<'a>(memory: &'a PodSyncState, name: &str) -> Option<&'a ContainerStatus> {
    let status = &memory.last_status;
    let lists = [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses];
    lists.into_iter().flat_map(|list| list.iter().flatten()).find(|s| s.name == name)
}

/// The exit of a container that the runtime has no record of, taken from its status.
fn exit_from_status(status: &ContainerStatus) -> Option<ContainerExit> {
    let state = status.state.as_ref()?;
    if state.running.is_some() {
        return Some(ContainerExit::unknown(super::super::status::containers::LOST));
    }
    let last = status.last_state.as_ref().and_then(|s| s.terminated.as_ref());
    let ended = state.terminated.as_ref().or(last)?;
    Some(ContainerExit {
        code: ended.exit_code,
        reason: ended.reason.clone().unwrap_or_default(),
        message: ended.message.clone(),
        started_at: ended.started_at.as_ref().map(|t| t.0),
        finished_at: ended.finished_at.as_ref().map(|t| t.0),
    })
}

fn next_attempt(old: Option<&ContainerStatus>) -> u32 {
    let Some(old) = old else { return 0 };
    let count = u32::try_from(old.restart_count).unwrap_or(0);
    let ran = old.container_id.as_deref().is_some_and(|id| !id.is_empty());
    count + u32::from(ran)
}

/// Tests of the computed actions for pods at every stage of their lifecycle.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::ProbeState;
    use serde_json::json;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    fn pod(spec: serde_json::Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": spec})).unwrap()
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
        instance(name, 0, InstanceState::Running { started_at: at(0) })
    }

    fn exited(name: &str, attempt: u32, code: i32, finished: i64) -> ContainerView {
        instance(
            name,
            attempt,
            InstanceState::Exited(ContainerExit {
                code,
                finished_at: Some(at(finished)),
                ..ContainerExit::unknown("")
            }),
        )
    }

    fn names(plan: &PodActions) -> Vec<(&str, u32)> {
        plan.start.iter().map(|s| (s.name.as_str(), s.attempt)).collect()
    }

    /// The worker's state for running containers without probes.
    fn started(names: &[&str]) -> PodSyncState {
        let state =
            |name: &str| ProbeState { container_id: format!("{name}-0"), post_start_done: true, ..Default::default() };
        PodSyncState { probes: names.iter().map(|n| ((*n).to_owned(), state(n))).collect(), ..PodSyncState::default() }
    }

    #[test]
    fn a_new_pod_gets_its_sandbox_first() {
        let plan = decide(&one("Always"), &PodView::default(), &PodSyncState::default(), at(0));
        assert_eq!(plan.sandbox, Some(NewSandbox::First));
        assert!(plan.start.is_empty());
        let plan = decide(&one("Always"), &view(vec![]), &PodSyncState::default(), at(0));
        assert_eq!(names(&plan), [("c", 0)]);
    }

    #[test]
    fn running_pod_needs_no_action() {
        let plan = decide(&one("Always"), &view(vec![running("c")]), &started(&["c"]), at(0));
        assert_eq!(plan, PodActions::default());
    }

    #[test]
    fn restarts_follow_the_policy_and_increment_the_attempt() {
        let ended = |code| view(vec![exited("c", 2, code, 10)]);
        let start = |policy: &str, code| {
            let plan = decide(&one(policy), &ended(code), &PodSyncState::default(), at(10));
            plan.start.first().map(|s| s.attempt)
        };
        assert_eq!(start("Always", 0), Some(3));
        assert_eq!(start("OnFailure", 1), Some(3));
        assert_eq!(start("OnFailure", 0), None);
        assert_eq!(start("Never", 1), None);
    }

    #[test]
    fn a_crashing_container_waits_for_its_back_off() {
        let mut memory = PodSyncState::default();
        memory.backoff.insert("c".into(), Backoff { pause: jiff::SignedDuration::from_secs(80), updated: at(90) });
        let plan = decide(&one("Always"), &view(vec![exited("c", 1, 1, 100)]), &memory, at(120));
        assert_eq!(plan.wake_at, Some(at(180)));
        let (name, waiting) = &plan.waiting[0];
        assert_eq!((name.as_str(), waiting.reason.as_str()), ("c", "CrashLoopBackOff"));
        let text = waiting.message.as_deref().unwrap();
        assert_eq!(text, "back-off 1m20s restarting failed container=c pod=p_n(u)");
        assert_eq!(names(&decide(&one("Always"), &view(vec![exited("c", 1, 1, 100)]), &memory, at(180))), [("c", 2)]);
    }

    #[test]
    fn the_back_off_of_a_lost_container_counts_from_the_last_attempt() {
        let status = json!({"name": "c", "image": "i", "imageID": "", "ready": true, "restartCount": 0,
            "containerID": "rk://x", "state": {"running": {}}});
        let last_status = serde_json::from_value(json!({"containerStatuses": [status]})).unwrap();
        let mut memory = PodSyncState { last_status, ..PodSyncState::default() };
        memory.backoff.insert("c".into(), Backoff { pause: jiff::SignedDuration::from_secs(10), updated: at(90) });
        let lost = instance("c", 0, InstanceState::Exited(ContainerExit::unknown("")));
        for view in [view(vec![]), view(vec![lost])] {
            assert_eq!(decide(&one("Always"), &view, &memory, at(95)).wake_at, Some(at(100)));
            assert_eq!(names(&decide(&one("Always"), &view, &memory, at(100))), [("c", 1)]);
        }
    }

    #[test]
    fn init_containers_run_one_after_the_other() {
        let pod = pod(
            json!({"initContainers": [{"name": "a"}, {"name": "b"}], "containers": [{"name": "c"}, {"name": "d"}]}),
        );
        let next = |containers| {
            let plan = decide(&pod, &view(containers), &PodSyncState::default(), at(100));
            plan.start.into_iter().map(|s| s.name).collect::<Vec<_>>()
        };
        assert_eq!(next(vec![]), ["a"]);
        assert!(next(vec![running("a")]).is_empty());
        assert_eq!(next(vec![exited("a", 0, 0, 1)]), ["b"]);
        assert_eq!(next(vec![exited("a", 0, 1, 1)]), ["a"], "a failed one is tried again");
        assert_eq!(next(vec![exited("a", 0, 0, 1), exited("b", 0, 0, 2)]), ["c", "d"]);
        assert_eq!(next(vec![running("c")]), ["d"], "a running container proves the initialization");
    }

    #[test]
    fn failed_init_container_is_final_with_restart_policy_never() {
        let pod =
            pod(json!({"restartPolicy": "Never", "initContainers": [{"name": "a"}], "containers": [{"name": "c"}]}));
        assert_eq!(
            decide(&pod, &view(vec![exited("a", 0, 1, 1)]), &PodSyncState::default(), at(9)),
            PodActions::default()
        );
    }

    #[test]
    fn sidecars_start_first_and_keep_running() {
        let pod = pod(json!({"restartPolicy": "Never", "initContainers": [
        {"name": "side", "image": "i", "restartPolicy": "Always", "startupProbe": {"tcpSocket": {"port": 1}}}, {"name": "b"}],
        "containers": [{"name": "c", "image": "i"}]}));
        let mut memory = started(&["side", "c"]);
        assert!(
            decide(&pod, &view(vec![running("side")]), &memory, at(0)).start.is_empty(),
            "its startup probe has to succeed"
        );
        memory.probes.get_mut("side").unwrap().startup = Some(true);
        assert_eq!(names(&decide(&pod, &view(vec![running("side")]), &memory, at(0))), [("b", 0)]);
        let all = view(vec![exited("side", 0, 0, 0), exited("b", 0, 0, 0), running("c")]);
        assert_eq!(names(&decide(&pod, &all, &memory, at(0))), [("side", 1)], "it comes back while others run");
        memory.probes.get_mut("side").unwrap().startup = Some(false);
        let plan = decide(&pod, &view(vec![running("side")]), &memory, at(0));
        assert_eq!(plan.kill[0].message, "Init container side failed startup probe");
    }

    #[test]
    fn failed_probes_kill_container() {
        let pod =
            pod(json!({"containers": [{"name": "c", "image": "i", "livenessProbe": {"tcpSocket": {"port": 1}}}]}));
        let mut memory = started(&["c"]);
        memory.probes.get_mut("c").unwrap().liveness = Some(false);
        let plan = decide(&pod, &view(vec![running("c")]), &memory, at(0));
        assert_eq!(plan.kill[0].message, "Container c failed liveness probe, will be restarted");
        assert_eq!(plan.kill[0].cause, KillCause::Liveness);
        memory.probes.get_mut("c").unwrap().container_id = "another".into();
        assert!(
            decide(&pod, &view(vec![running("c")]), &memory, at(0)).kill.is_empty(),
            "results of a former instance"
        );
    }

    #[test]
    fn changed_image_restarts_container() {
        let mut changed = running("c");
        changed.image = "old".into();
        let plan = decide(&one("Always"), &view(vec![changed]), &started(&["c"]), at(0));
        assert_eq!(plan.kill[0].message, "Container c definition changed, will be restarted");
    }

    #[test]
    fn new_image_restarts_at_once_regardless_of_policy_and_back_off() {
        let mut ended = exited("c", 3, 137, 10);
        ended.image = "old".into();
        let mut memory = PodSyncState { replaced: ["c".to_owned()].into(), ..PodSyncState::default() };
        memory.backoff.insert("c".into(), Backoff { pause: crate::plan::backoff::MAX, updated: at(9) });
        let plan = decide(&one("Never"), &view(vec![ended.clone()]), &memory, at(10));
        assert_eq!((names(&plan), plan.start[0].failed_at), (vec![("c", 4)], None));
        memory.replaced.clear();
        assert!(decide(&one("Never"), &view(vec![ended]), &memory, at(10)).start.is_empty());
    }

    #[test]
    fn created_but_unstarted_container_is_recreated_with_same_attempt() {
        let plan = decide(
            &one("Always"),
            &view(vec![instance("c", 4, InstanceState::Created)]),
            &PodSyncState::default(),
            at(0),
        );
        assert_eq!((plan.start[0].attempt, plan.start[0].replaces.as_deref()), (4, Some("c-4")));
    }

    #[test]
    fn lost_sandbox_is_recreated_and_restart_counts_continue() {
        let last_status =
            serde_json::from_value(json!({"containerStatuses": [{"name": "c", "image": "i", "imageID": "",
        "ready": true, "restartCount": 2, "containerID": "rk://x", "state": {"running": {}}}]}))
            .unwrap();
        let memory = PodSyncState { last_status, ..PodSyncState::default() };
        let dead = PodView { sandbox: SandboxState::Dead, containers: vec![exited("c", 2, 137, 1)] };
        assert_eq!(decide(&one("Always"), &dead, &memory, at(5)).sandbox, Some(NewSandbox::Again));
        let plan = decide(&one("Always"), &view(vec![]), &memory, at(5));
        assert_eq!(names(&plan), [("c", 3)]);
        assert_eq!(decide(&one("Never"), &dead, &memory, at(5)), PodActions::default(), "a lost Never pod stays lost");
    }

    #[test]
    fn sandbox_loss_finishes_pod_with_restart_policy_never() {
        let with = |policy: &str| {
            pod(json!({"restartPolicy": policy, "initContainers": [{"name": "a"}], "containers": [{"name": "c"}]}))
        };
        let last_status =
            serde_json::from_value(json!({"initContainerStatuses": [{"name": "a", "image": "i", "imageID": "",
        "ready": true, "restartCount": 0, "containerID": "rk://x", "state": {"terminated": {"exitCode": 0}}}]}))
            .unwrap();
        let (memory, gone) = (PodSyncState { last_status, ..PodSyncState::default() }, PodView::default());
        assert!(is_finished_by_sandbox_loss(&with("Never"), &gone, &memory));
        assert!(
            !is_finished_by_sandbox_loss(&with("OnFailure"), &gone, &memory),
            "it begins with its first init container"
        );
        assert!(
            !is_finished_by_sandbox_loss(&with("Never"), &gone, &PodSyncState::default()),
            "nothing of it has begun"
        );
        assert!(!is_finished_by_sandbox_loss(&with("Never"), &view(vec![exited("a", 0, 0, 1)]), &memory));
        let dead = PodView { sandbox: SandboxState::Dead, containers: vec![exited("a", 0, 0, 1)] };
        assert!(is_finished_by_sandbox_loss(&with("Never"), &dead, &PodSyncState::default()));
    }

    #[test]
    fn completed_containers_do_not_rerun_after_sandbox_loss() {
        let pod = pod(json!({"restartPolicy": "OnFailure", "containers": [{"name": "a"}, {"name": "b"}]}));
        let last_status = serde_json::from_value(json!({"containerStatuses": [
        {"name": "a", "image": "i", "imageID": "", "ready": false, "restartCount": 0, "containerID": "rk://x",
            "state": {"terminated": {"exitCode": 0}}}]}))
        .unwrap();
        let memory = PodSyncState { last_status, ..PodSyncState::default() };
        assert_eq!(names(&decide(&pod, &view(vec![]), &memory, at(5))), [("b", 0)]);
    }

    #[test]
    fn failed_pull_waits_for_its_retry_time() {
        let mut memory = PodSyncState::default();
        memory.waiting.insert("c".into(), WaitingState::new("ImagePullBackOff", "x"));
        memory.retry_at.insert("c".into(), (at(50), "i".into()));
        let plan = decide(&one("Always"), &view(vec![]), &memory, at(10));
        assert_eq!((plan.start.len(), plan.wake_at), (0, Some(at(50))));
        assert_eq!(decide(&one("Always"), &view(vec![]), &memory, at(50)).start.len(), 1);
        let mended = pod(json!({"containers": [{"name": "c", "image": "other"}]}));
        assert_eq!(decide(&mended, &view(vec![]), &memory, at(10)).start.len(), 1, "another image is not to blame");
    }

    #[test]
    fn ephemeral_containers_run_once() {
        let pod = pod(json!({"containers": [{"name": "c", "image": "i"}], "ephemeralContainers": [{"name": "debug"}]}));
        let plan = decide(&pod, &view(vec![running("c")]), &started(&["c"]), at(0));
        assert_eq!(names(&plan), [("debug", 0)]);
        let done = view(vec![running("c"), exited("debug", 0, 1, 1)]);
        assert_eq!(decide(&pod, &done, &started(&["c"]), at(9)), PodActions::default());
    }

    #[test]
    fn restart_all_containers_rule_restarts_the_pod() {
        let pod =
            pod(json!({"restartPolicy": "Never", "initContainers": [{"name": "init", "image": "i"}], "containers": [
        {"name": "a", "image": "i", "restartPolicy": "Never", "restartPolicyRules": [
            {"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0]}}]},
        {"name": "b", "image": "i"}]}));
        let ended = |name: &str, attempt, code, from: i64, to: i64| {
            let exit = ContainerExit {
                code,
                started_at: Some(at(from)),
                finished_at: Some(at(to)),
                ..ContainerExit::unknown("")
            };
            instance(name, attempt, InstanceState::Exited(exit))
        };
        let before = vec![ended("init", 0, 0, 1, 2), ended("a", 0, 3, 3, 9)];
        let b = instance("b", 0, InstanceState::Running { started_at: at(3) });
        let plan = decide(&pod, &view([before.clone(), vec![b]].concat()), &PodSyncState::default(), at(9));
        assert_eq!((plan.kill.len(), plan.kill[0].name.as_str(), plan.start.len()), (1, "b", 0));
        let last_status = serde_json::from_value(json!({"initContainerStatuses": [{"name": "init", "image": "i",
        "imageID": "", "ready": true, "restartCount": 0, "containerID": "rk://x", "state": {"terminated": {"exitCode": 0}}}]}));
        let memory = PodSyncState { last_status: last_status.unwrap(), ..PodSyncState::default() };
        let gone = [before, vec![ended("b", 0, 137, 3, 10)]].concat();
        assert_eq!(names(&decide(&pod, &view(gone.clone()), &memory, at(11))), [("init", 1)]);
        let again = [gone, vec![ended("init", 1, 0, 11, 12)]].concat();
        let plan = decide(&pod, &view(again), &memory, at(12));
        assert_eq!(plan.start.iter().map(|s| s.name.as_str()).collect::<Vec<_>>(), ["a", "b"]);
    }
}
