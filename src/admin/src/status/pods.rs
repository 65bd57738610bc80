//! Diagnoses why a pod is not running and suggests a next step.

use super::pending::{PendingCauses, StartStep};
use super::report::{Check, Finding, count};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod, PodStatus};

/// A new pod or Service is not reported during this time, unless an error is known.
pub(super) const GRACE_PERIOD: SignedDuration = SignedDuration::from_secs(60);

/// `volume_wait` returns the node's last error, or an empty text, if a pod waits for its volumes. The `silent` nodes
/// do not respond, so the status of their pods is only their last report.
pub(super) fn check(
    check: &mut Check,
    pods: &[Pod],
    silent: &[&str],
    volume_wait: impl Fn(&Pod) -> Option<String>,
    causes: &PendingCauses,
    now: Timestamp,
) {
    let is_unknown = |pod: &&Pod| {
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
        node.is_some_and(|node| silent.contains(&node)) && !objects::pods::is_terminal(pod)
    };
    let (unknown, known): (Vec<&Pod>, Vec<&Pod>) = pods.iter().partition(is_unknown);
    let mut others = Vec::new();
    for pod in known {
        match diagnose(pod, volume_wait(pod).as_deref(), causes, now) {
            Some(finding) => check.findings.push(finding),
            None => others.push(pod),
        }
    }
    let unknown =
        if unknown.is_empty() { String::new() } else { format!("; {} on nodes that do not respond", unknown.len()) };
    check.summary = Some(summary(&others, check.findings.len()) + &unknown);
}

/// Pods with problems are not counted in any phase.
fn summary(others: &[&Pod], troubled: usize) -> String {
    let in_phase = |wanted: &str| {
        let phase = |pod: &&&Pod| pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some(wanted);
        others.iter().filter(phase).count()
    };
    let mut text = format!("{} running", in_phase("Running"));
    for (phase, word) in [("Pending", "pending"), ("Succeeded", "succeeded"), ("Failed", "failed")] {
        let count = in_phase(phase);
        if count > 0 {
            text.push_str(&format!(", {count} {word}"));
        }
    }
    if troubled > 0 { format!("{text}; {troubled} with problems") } else { text }
}

/// Returns `None` if the pod is healthy, has succeeded or has just started.
fn diagnose(pod: &Pod, volume_wait: Option<&str>, causes: &PendingCauses, now: Timestamp) -> Option<Finding> {
    let status = pod.status.as_ref()?;
    let place = PodName::new(pod);
    let old = |since: Option<Timestamp>| since.is_some_and(|since| now.duration_since(since) > GRACE_PERIOD);
    if let Some(deleted) = &pod.metadata.deletion_timestamp {
        let text = format!("{} is stuck in Terminating", place.title);
        return old(Some(deleted.0)).then(|| Finding::new(text, place.describe()));
    }
    let phase = status.phase.as_deref().unwrap_or_default();
    if phase == "Succeeded" {
        return None;
    }
    if phase == "Failed" {
        let reason =
            status.message.as_deref().or(status.reason.as_deref()).unwrap_or("a container exited with an error");
        // A Job retries its pods. The `jobs` check reports its failure.
        let by_job = pod.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "Job");
        if let Some(container) = failed_container(pod).filter(|_| !by_job && status.reason.is_none()) {
            return Some(Finding::new(format!("{} has failed: {}", place.title, container.what), container.next));
        }

        // A pod that the node rejected or evicted has no logs.
        let next = match status.reason.as_deref() {
            Some("AppArmor") => {
                "boot the node's kernel with `apparmor=1 security=apparmor`, or choose a node that has AppArmor"
                    .to_owned()
            }
            Some(_) => place.describe(),
            None => place.logs("", false),
        };
        return (!by_job).then(|| Finding::new(format!("{} has failed: {reason}", place.title), next));
    }
    let containers =
        || status.init_container_statuses.iter().flatten().chain(status.container_statuses.iter().flatten());
    if let Some(found) = containers().find_map(|container| stuck(container, &place)) {
        return Some(found);
    }
    let born = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let is_overdue = phase == "Pending" && old(born);
    if let Some(pvc) = causes.pvc_of(pod).filter(|_| is_overdue) {
        let text = format!("{} is waiting for PersistentVolumeClaim {}: {}", place.title, pvc.name, pvc.cause);
        return Some(Finding::new(text, pvc.next_step()));
    }

    if let Some(message) = unscheduled(status).filter(|_| old(born)) {
        return Some(Finding::new(
            format!("{} cannot be scheduled: {message}", place.title),
            place.scheduling_advice(message),
        ));
    }
    // A mount that hangs has no error.
    let scheduled =
        condition(status, "PodScheduled").and_then(|it| it.last_transition_time.as_ref()).map(|time| time.0);
    if let Some(error) =
        volume_wait.filter(|error| !error.is_empty() || (phase == "Pending" && old(scheduled.or(born))))
    {
        let why = match (error, causes.step_of(pod)) {
            ("", Some((StartStep::Mount, message))) => message,
            ("", _) => "the node is still waiting for its volumes",
            _ => error,
        };
        return Some(not_started(&place, StartStep::Mount, why));
    }
    let ready = condition(status, "Ready").filter(|ready| ready.status == "True").is_some();
    let since = condition(status, "Ready").and_then(|ready| ready.last_transition_time.as_ref()).map(|time| time.0);
    if ready || !old(since.or(born)) {
        return None;
    }

    if let Some((step, message)) = causes.step_of(pod).filter(|_| is_overdue) {
        return Some(not_started(&place, step, message));
    }

    let text = if phase == "Running" { "is running but not ready" } else { "has not started" };
    Some(Finding::new(format!("{} {text}", place.title), place.describe()))
}

fn not_started(place: &PodName, step: StartStep, message: &str) -> Finding {
    let title = &place.title;

    match step {
        StartStep::Mount => {
            Finding::new(format!("{title} is stuck on a volume mount: {message}"), place.mount_advice(message))
        }
        StartStep::Sandbox => Finding::new(format!("{title} has not started: {message}"), place.describe()),
        StartStep::Pull => Finding::new(
            format!("{title} is waiting for an image: {message}"),
            format!("wait until the pull ends; for its progress: {}", place.describe()),
        ),
        StartStep::Containers => Finding::new(format!("{title} has not started"), place.describe()),
    }
}

/// The name and state of a container that has failed. An OOM kill has priority, because it can cause other failures.
fn termination(pod: &Pod) -> Option<(&str, &ContainerStateTerminated)> {
    let status = pod.status.as_ref()?;
    let containers = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let terminated = containers.filter_map(|container| {
        let state = container.state.as_ref()?.terminated.as_ref()?;
        Some((container.name.as_str(), state))
    });

    terminated.filter(|(_, state)| state.exit_code != 0).max_by_key(|(_, state)| is_oom_kill(state))
}

fn is_oom_kill(state: &ContainerStateTerminated) -> bool {
    state.reason.as_deref() == Some("OOMKilled")
}

pub(super) fn is_oom_killed(pod: &Pod) -> bool {
    termination(pod).is_some_and(|(_, state)| is_oom_kill(state))
}

/// How a container of the pod has failed. The text does not name the pod.
pub(super) fn failed_container(pod: &Pod) -> Option<Finding> {
    let (name, state) = termination(pod)?;
    let place = PodName::new(pod);

    Some(match state.reason.as_deref() {
        Some("OOMKilled") => Finding::new(
            format!("container {name} was OOMKilled: it ran out of memory"),
            format!("raise the container's memory limit, or reduce its usage; for the limit: {}", place.describe()),
        ),
        Some("StartError") => {
            let message = state.message.as_deref().unwrap_or_default();
            Finding::new(format!("container {name} cannot start: {message}"), place.describe())
        }
        _ => Finding::new(format!("container {name} exited with code {}", state.exit_code), place.logs(name, false)),
    })
}

fn condition<'s>(status: &'s PodStatus, kind: &str) -> Option<&'s k8s_openapi::api::core::v1::PodCondition> {
    status.conditions.iter().flatten().find(|condition| condition.type_ == kind)
}

fn unscheduled(status: &PodStatus) -> Option<&str> {
    condition(status, "PodScheduled")
        .filter(|it| it.status == "False")
        .map(|it| it.message.as_deref().unwrap_or("no suitable node"))
}

/// The message can be about one of the container's image volumes.
fn failed_image<'a>(container: &'a ContainerStatus, message: &'a str) -> &'a str {
    message.split_once("image \"").and_then(|(_, rest)| rest.split('"').next()).unwrap_or(&container.image)
}

/// A waiting reason that will not resolve by itself.
fn stuck(container: &ContainerStatus, place: &PodName) -> Option<Finding> {
    let waiting = container.state.as_ref()?.waiting.as_ref()?;
    let message = waiting.message.as_deref().unwrap_or_default();
    let name = &container.name;
    match waiting.reason.as_deref()? {
        "ImagePullBackOff" | "ErrImagePull" | "ErrImageNeverPull" | "InvalidImageName" => Some(Finding::new(
            format!("{}: cannot pull image {}: {message}", place.title, failed_image(container, message)),
            image_pull_advice(message).to_owned(),
        )),
        "CrashLoopBackOff" => {
            let ended = container.last_state.as_ref().and_then(|state| state.terminated.as_ref());
            // A container that never started has no log.
            if let Some(end) = ended.filter(|end| end.reason.as_deref() == Some("StartError")) {
                let why = end.message.as_deref().unwrap_or_default();
                let text = format!("{}: container {name} cannot start: {why}", place.title);
                return Some(Finding::new(text, place.describe()));
            }
            let how = match ended {
                Some(end) if end.reason.as_deref() == Some("OOMKilled") => {
                    "OOMKilled: it exceeded its memory limit".to_owned()
                }
                Some(end) => format!("exit code {}", end.exit_code),
                None => "exit code unknown".to_owned(),
            };
            let text = format!(
                "{}: container {name} is in CrashLoopBackOff ({how}, {})",
                place.title,
                count(container.restart_count, "restart")
            );
            Some(Finding::new(text, place.logs(name, true)))
        }
        "CreateContainerConfigError" | "CreateContainerError" | "RunContainerError" => {
            Some(Finding::new(format!("{}: container {name} cannot start: {message}", place.title), place.describe()))
        }
        _ => None,
    }
}

/// Advice for a failed image pull, based on the node's message.
fn image_pull_advice(message: &str) -> &'static str {
    let says = |words: &[&str]| words.iter().any(|word| message.contains(word));
    if says(&["too many requests"]) {
        "the registry rate-limits anonymous pulls: add credentials or a mirror to /etc/rk/registries.yaml on \
         that node"
    } else if says(&["no image for this machine's platform"]) {
        "use an image built for that node's architecture, or select another node with nodeSelector \
         (kubernetes.io/arch)"
    } else if says(&["/etc/resolv.conf"]) {
        "DNS fails on that node: try `getent hosts docker.io` there, and check the name servers in its \
         /etc/resolv.conf"
    } else if says(&["unauthorized"]) {
        "the image is private or does not exist: add credentials to the pod's imagePullSecrets, or to \
         /etc/rk/registries.yaml on that node"
    } else if says(&["no space left"]) {
        "on that node: df -h; rk images ls shows what uses the space"
    } else {
        "check the image name and /etc/rk/registries.yaml, or load the image from a file with `rk images import`"
    }
}

/// The pod's name, for messages and commands.
struct PodName {
    title: String,
    namespace: String,
    name: String,
}

impl PodName {
    fn new(pod: &Pod) -> Self {
        let [namespace, name] =
            [&pod.metadata.namespace, &pod.metadata.name].map(|text| text.clone().unwrap_or_default());
        Self { title: format!("pod {namespace}/{name}"), namespace, name }
    }

    fn describe(&self) -> String {
        format!("rk kubectl -n {} describe pod {}", self.namespace, self.name)
    }

    /// Advice for an unschedulable pod, based on the scheduler's message.
    fn scheduling_advice(&self, message: &str) -> String {
        let says = |words: &str| message.to_lowercase().contains(words);
        if says("nvidia.com/") {
            "on a server: rk gpu ls shows which pods use the GPUs and why each node cannot run this pod".to_owned()
        } else if says("enough free storage") {
            "free some disk space, or add a node: rk volume ls shows what uses the space".to_owned()
        } else if says("persistentvolumeclaim") && says("not found") {
            format!("create the PVC, or correct the pod's claimName: rk kubectl -n {} get pvc", self.namespace)
        } else if says("persistentvolumeclaim") || says("for pvc") {
            format!("rk kubectl -n {} describe pvc", self.namespace)
        } else {
            self.describe()
        }
    }

    /// Advice for a pod that waits for a volume, based on the node's message.
    fn mount_advice(&self, message: &str) -> String {
        let fix = if message.contains("is under maintenance") {
            "wait until the move or restore ends; if its command was interrupted, run it again"
        } else if message.contains("not found") {
            "create the missing object, or correct the pod's volumes"
        } else if message.contains("hostPath") {
            "create the path on the node, or correct the volume's path or type"
        } else {
            "check the volume's storage server or CSI driver"
        };
        format!("{fix}; for details: {}", self.describe())
    }

    fn logs(&self, container: &str, previous: bool) -> String {
        let container = if container.is_empty() { String::new() } else { format!(" -c {container}") };
        format!(
            "rk kubectl -n {} logs {}{container}{}",
            self.namespace,
            self.name,
            if previous { " --previous" } else { "" }
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::pending::{pending_pvcs, start_steps};
    use serde_json::json;

    fn told(status: serde_json::Value) -> Option<String> {
        with_volume_wait(status, None)
    }

    fn with_volume_wait(status: serde_json::Value, wait: Option<&str>) -> Option<String> {
        let meta = json!({"name": "a", "namespace": "n", "creationTimestamp": "2026-06-01T00:00:00Z"});
        let pod: Pod = serde_json::from_value(json!({"metadata": meta, "status": status})).unwrap();
        diagnose(&pod, wait, &PendingCauses::none(), "2026-06-01T00:05:00Z".parse().unwrap())
            .map(|finding| format!("{} > {}", finding.what, finding.next))
    }

    fn container(state: &serde_json::Value) -> serde_json::Value {
        json!({"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 4, "state": state,
            "lastState": {"terminated": {"exitCode": 3}}})
    }

    #[test]
    fn each_problem_has_a_message_and_next_step() {
        let crash = container(&json!({"waiting": {"reason": "CrashLoopBackOff"}}));
        assert_eq!(
            told(json!({"phase": "Running", "containerStatuses": [crash]})).unwrap(),
            "pod n/a: container c is in CrashLoopBackOff (exit code 3, 4 restarts) > rk kubectl -n n logs a -c \
             c --previous"
        );
        let mut broken = container(&json!({"waiting": {"reason": "CrashLoopBackOff"}}));
        broken["lastState"]["terminated"] = json!({"exitCode": 128, "reason": "StartError", "message": "no /bin/a"});
        assert_eq!(
            told(json!({"phase": "Running", "containerStatuses": [broken]})).unwrap(),
            "pod n/a: container c cannot start: no /bin/a > rk kubectl -n n describe pod a"
        );
        let image = container(&json!({"waiting": {"reason": "ImagePullBackOff", "message": "no such tag"}}));
        assert!(
            told(json!({"phase": "Pending", "containerStatuses": [image]}))
                .unwrap()
                .contains("cannot pull image i: no such tag")
        );
        let volume =
            container(&json!({"waiting": {"reason": "ErrImagePull", "message": "failed to pull image \"m\""}}));
        assert!(told(json!({"phase": "Pending", "containerStatuses": [volume]})).unwrap().contains("pull image m:"));
        let alone = json!([{"type": "PodScheduled", "status": "False", "message": "0/1 nodes are available"}]);
        assert!(
            told(json!({"phase": "Pending", "conditions": alone})).unwrap().contains("cannot be scheduled: 0/1 nodes")
        );
        let refused = json!({"phase": "Failed", "reason": "AppArmor", "message": "Cannot enforce AppArmor"});
        assert!(told(refused).unwrap().contains("Cannot enforce AppArmor > boot the node's kernel with `apparmor=1"));
        let evicted = json!({"phase": "Failed", "reason": "Evicted", "message": "The node was low on resource"});
        assert!(told(evicted).unwrap().ends_with("> rk kubectl -n n describe pod a"));
    }

    #[test]
    fn a_failed_mount_is_reported_at_once_and_a_hanging_mount_later() {
        let pending = |since: &str| {
            let condition =
                |kind: &str, status: &str| json!({"type": kind, "status": status, "lastTransitionTime": since});
            json!({"phase": "Pending", "conditions": [condition("PodScheduled", "True"), condition("Ready", "False")]})
        };
        let (new, old) = ("2026-06-01T00:04:50Z", "2026-06-01T00:00:00Z");
        let failed = with_volume_wait(pending(new), Some("secret \"s\" not found")).unwrap();
        assert!(
            failed.starts_with("pod n/a is stuck on a volume mount: secret \"s\" not found > create the"),
            "{failed}"
        );
        let moving = with_volume_wait(pending(new), Some("volume v is under maintenance: moving")).unwrap();
        assert!(moving.contains("> wait until the move or restore ends"), "{moving}");
        assert_eq!(with_volume_wait(pending(new), Some("")), None);
        assert!(with_volume_wait(pending(old), Some("")).unwrap().contains("still waiting for its volumes"));
    }

    #[test]
    fn crashing_pod_is_not_counted_as_running() {
        let pod = |state: serde_json::Value| -> Pod {
            let ready = json!([{"type": "Ready", "status": "True"}]);
            let status = json!({"phase": "Running", "conditions": ready, "containerStatuses": [container(&state)]});
            serde_json::from_value(json!({"metadata": {"name": "p"}, "status": status})).unwrap()
        };
        let pods = [pod(json!({"running": {}})), pod(json!({"waiting": {"reason": "CrashLoopBackOff"}}))];
        let mut result = Check::new("pods");
        check(&mut result, &pods, &[], |_| None, &PendingCauses::none(), Timestamp::UNIX_EPOCH);
        assert_eq!(result.summary.unwrap(), "1 running; 1 with problems");
    }

    #[test]
    fn advice_depends_on_the_reason() {
        for (message, words) in [
            ("ErrImagePull: docker.io: too many requests: retry later", "credentials or a mirror"),
            ("a has no image for this machine's platform (linux/arm64): it has linux/amd64", "kubernetes.io/arch"),
            (
                "cannot reach a:443: cannot resolve \"a\" with /etc/hosts or the name servers in /etc/resolv.conf",
                "DNS fails",
            ),
            ("docker.io/a/b:1: not found", "check the image name"),
        ] {
            assert!(image_pull_advice(message).contains(words), "{message}");
        }
        let place = PodName { title: String::new(), namespace: "n".into(), name: "a".into() };
        for (message, words) in [
            ("0/1 nodes are available: 1 Insufficient nvidia.com/gpu.", "rk gpu ls"),
            ("1 node(s) did not have enough free storage", "rk volume ls"),
            ("pod has unbound immediate PersistentVolumeClaims", "describe pvc"),
            ("binding volumes: provisioning failed for PVC \"data\"", "describe pvc"),
            ("persistentvolumeclaim \"data\" not found", "create the PVC"),
            ("1 Insufficient cpu.", "describe pod a"),
        ] {
            assert!(place.scheduling_advice(message).contains(words), "{message}");
        }
    }

    #[test]
    fn healthy_finished_and_new_pods_are_not_reported() {
        let ready = json!([{"type": "Ready", "status": "True", "lastTransitionTime": "2026-06-01T00:00:10Z"}]);
        assert_eq!(told(json!({"phase": "Running", "conditions": ready})), None);
        assert_eq!(told(json!({"phase": "Succeeded"})), None);
        let just = json!([{"type": "Ready", "status": "False", "lastTransitionTime": "2026-06-01T00:04:50Z"}]);
        assert_eq!(told(json!({"phase": "Running", "conditions": just})), None);
    }

    #[test]
    fn pods_of_a_silent_node_do_not_count_as_running() {
        let status = serde_json::json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        let on = |node| serde_json::json!({"spec": {"nodeName": node, "containers": []}, "status": status});
        let (pods, mut result) = (["a", "b"].map(|node| serde_json::from_value(on(node)).unwrap()), Check::new("pods"));
        check(&mut result, &pods, &["b"], |_| None, &PendingCauses::none(), Timestamp::UNIX_EPOCH);
        assert_eq!(result.summary.unwrap(), "1 running; 1 on nodes that do not respond");
    }

    /// Diagnoses a Pending pod with a PVC. Each Event is the object's UID, the reason and the message, oldest first.
    fn with_events(events: &[[&str; 3]]) -> String {
        let now: Timestamp = "2026-06-01T00:05:00Z".parse().unwrap();
        let metadata =
            json!({"name": "a", "namespace": "n", "uid": "pod", "creationTimestamp": "2026-06-01T00:00:00Z"});
        let spec =
            json!({"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "homes"}}]});
        let pod = json!({"metadata": metadata, "spec": spec, "status": {"phase": "Pending"}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let pvc =
            json!({"metadata": {"name": "homes", "namespace": "n", "uid": "pvc"}, "status": {"phase": "Pending"}});

        let mut items = Vec::new();
        for (time, [uid, reason, message]) in events.iter().enumerate() {
            let kind = if reason.contains("Failed") { "Warning" } else { "Normal" };
            items.push(json!({"metadata": {"namespace": "n"}, "involvedObject": {"uid": uid}, "type": kind,
                "reason": reason, "message": message, "lastTimestamp": time.to_string()}));
        }
        let events = json!({"items": items});

        let pvcs = pending_pvcs(&json!({"items": [pvc]}), &json!({}), &events, now);
        let causes = PendingCauses { pvcs: Ok(pvcs), steps: Ok(start_steps(&events)) };
        diagnose(&pod, None, &causes, now).unwrap().what
    }

    #[test]
    fn a_pending_pod_shows_the_failure_of_its_pvc() {
        let events = [["pvc", "ProvisioningFailed", "no ReadWriteMany"], ["pvc", "ExternalProvisioning", "waiting"]];

        assert_eq!(with_events(&events), "pod n/a is waiting for PersistentVolumeClaim homes: no ReadWriteMany");
    }

    #[test]
    fn a_pending_pod_shows_its_newest_event() {
        let events = [
            ["pod", "FailedMount", "access denied"],
            ["pod", "PullProgress", "1 of 9 GiB"],
            ["pod", "PullProgress", "2 of 9 GiB"],
            ["pod", "Pulled", "done"],
        ];

        assert_eq!(with_events(&events[..1]), "pod n/a is stuck on a volume mount: access denied");
        assert_eq!(with_events(&events[..3]), "pod n/a is waiting for an image: 2 of 9 GiB");
        assert_eq!(with_events(&events), "pod n/a has not started");
    }

    #[test]
    fn a_failed_pod_shows_its_oom_kill() {
        let killed = container(&json!({"terminated": {"exitCode": 137, "reason": "OOMKilled"}}));
        let text = told(json!({"phase": "Failed", "containerStatuses": [killed]})).unwrap();

        assert!(text.starts_with("pod n/a has failed: container c was OOMKilled"), "{text}");
    }
}
