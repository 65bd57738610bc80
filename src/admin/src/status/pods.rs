//! Why a pod does not run, in plain words, and what to do about it. Pure.

use super::judge::Finding;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};

/// Until then a pod is only beginning.
const BEGINNING: SignedDuration = SignedDuration::from_secs(60);

/// `None`: it runs, has done its work, or has just begun.
pub(super) fn trouble(pod: &Pod, now: Timestamp) -> Option<Finding> {
    let status = pod.status.as_ref()?;
    let place = Place::of(pod);
    let old = |since: Option<Timestamp>| since.is_some_and(|since| now.duration_since(since) > BEGINNING);
    if let Some(deleted) = &pod.metadata.deletion_timestamp {
        let told = format!("{} is to end, and does not", place.title);
        return old(Some(deleted.0)).then(|| Finding::new(told, place.describe()));
    }
    let phase = status.phase.as_deref().unwrap_or_default();
    if phase == "Succeeded" {
        return None;
    }
    if phase == "Failed" {
        let reason =
            status.message.as_deref().or(status.reason.as_deref()).unwrap_or("a container ended with an error");
        // Jobs try again by themselves, and say when they give up.
        let by_job = pod.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "Job");
        // What the node itself has refused or ended has left no logs.
        let next = match status.reason.as_deref() {
            Some("AppArmor") => {
                "start the node's kernel with `apparmor=1 security=apparmor`, or choose a node that has AppArmor"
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
    if let Some(message) = unscheduled(status).filter(|_| old(born)) {
        return Some(Finding::new(format!("{} has no node: {message}", place.title), place.for_node(message)));
    }
    let ready = condition(status, "Ready").filter(|ready| ready.status == "True").is_some();
    let since = condition(status, "Ready").and_then(|ready| ready.last_transition_time.as_ref()).map(|time| time.0);
    if ready || !old(since.or(born)) {
        return None;
    }
    let told = if phase == "Running" { "runs, but is not ready" } else { "does not start" };
    Some(Finding::new(format!("{} {told}", place.title), place.describe()))
}

fn condition<'s>(status: &'s PodStatus, kind: &str) -> Option<&'s k8s_openapi::api::core::v1::PodCondition> {
    status.conditions.iter().flatten().find(|condition| condition.type_ == kind)
}

fn unscheduled(status: &PodStatus) -> Option<&str> {
    condition(status, "PodScheduled")
        .filter(|it| it.status == "False")
        .map(|it| it.message.as_deref().unwrap_or("none suits it"))
}

/// What a container waits for that does not come by itself.
fn stuck(container: &ContainerStatus, place: &Place) -> Option<Finding> {
    let waiting = container.state.as_ref()?.waiting.as_ref()?;
    let message = waiting.message.as_deref().unwrap_or_default();
    let name = &container.name;
    match waiting.reason.as_deref()? {
        "ImagePullBackOff" | "ErrImagePull" | "ErrImageNeverPull" | "InvalidImageName" => Some(Finding::new(
            format!("{}: the image {} cannot be had: {message}", place.title, container.image),
            for_image(message).to_owned(),
        )),
        "CrashLoopBackOff" => {
            let ended = container.last_state.as_ref().and_then(|state| state.terminated.as_ref());
            // What never ran has no log.
            if let Some(end) = ended.filter(|end| end.reason.as_deref() == Some("StartError")) {
                let why = end.message.as_deref().unwrap_or_default();
                let told = format!("{}: container {name} cannot start: {why}", place.title);
                return Some(Finding::new(told, place.describe()));
            }
            let how = match ended {
                Some(end) if end.reason.as_deref() == Some("OOMKilled") => {
                    "it takes more memory than its limit".to_owned()
                }
                Some(end) => format!("exit code {}", end.exit_code),
                None => "no exit code is known".to_owned(),
            };
            let told = format!(
                "{}: container {name} ends again and again ({how}, {} restarts)",
                place.title, container.restart_count
            );
            Some(Finding::new(told, place.logs(name, true)))
        }
        "CreateContainerConfigError" | "CreateContainerError" | "RunContainerError" => {
            Some(Finding::new(format!("{}: container {name} cannot start: {message}", place.title), place.describe()))
        }
        _ => None,
    }
}

/// What helps an image to come, by the reason that the node gives.
fn for_image(message: &str) -> &'static str {
    let says = |words: &[&str]| words.iter().any(|word| message.contains(word));
    if says(&["too many requests"]) {
        "registries count pulls without a login by address: give a login or a mirror in /etc/rk/registries.yaml of that node"
    } else if says(&["no image for this machine's platform"]) {
        "name an image that is built for that node, or choose another node by nodeSelector (kubernetes.io/arch)"
    } else if says(&["/etc/resolv.conf"]) {
        "that node finds no names: try `getent hosts docker.io` there, and the name servers in its /etc/resolv.conf"
    } else if says(&["unauthorized"]) {
        "it is private, or does not exist: a login goes into the pod's imagePullSecrets, or /etc/rk/registries.yaml of that node"
    } else if says(&["no space left"]) {
        "on that node: df -h; rk images ls shows what takes room"
    } else {
        "check its name, and the registry in /etc/rk/registries.yaml; `rk images import` takes it from a file"
    }
}

/// How the pod is called, here and in commands.
struct Place {
    title: String,
    namespace: String,
    name: String,
}

impl Place {
    fn of(pod: &Pod) -> Self {
        let [namespace, name] =
            [&pod.metadata.namespace, &pod.metadata.name].map(|text| text.clone().unwrap_or_default());
        Self { title: format!("pod {namespace}/{name}"), namespace, name }
    }

    fn describe(&self) -> String {
        format!("rk kubectl -n {} describe pod {}", self.namespace, self.name)
    }

    /// What helps it to a node, by what the scheduler says of them.
    fn for_node(&self, message: &str) -> String {
        let says = |words: &str| message.to_lowercase().contains(words);
        if says("nvidia.com/") {
            "on a server: rk gpu ls says who has the GPUs, and what each node lacks for it".to_owned()
        } else if says("enough free storage") {
            "make room, or add a node: rk volume ls shows what takes it".to_owned()
        } else if says("persistentvolumeclaim") || says("for pvc") {
            format!("rk kubectl -n {} describe pvc", self.namespace)
        } else {
            self.describe()
        }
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
    use serde_json::json;

    fn told(status: serde_json::Value) -> Option<String> {
        let meta = json!({"name": "a", "namespace": "n", "creationTimestamp": "2026-06-01T00:00:00Z"});
        let pod: Pod = serde_json::from_value(json!({"metadata": meta, "status": status})).unwrap();
        trouble(&pod, "2026-06-01T00:05:00Z".parse().unwrap())
            .map(|finding| format!("{} > {}", finding.what, finding.next))
    }

    fn container(state: &serde_json::Value) -> serde_json::Value {
        json!({"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 4, "state": state,
            "lastState": {"terminated": {"exitCode": 3}}})
    }

    #[test]
    fn each_trouble_has_its_words_and_the_next_step() {
        let crash = container(&json!({"waiting": {"reason": "CrashLoopBackOff"}}));
        assert_eq!(
            told(json!({"phase": "Running", "containerStatuses": [crash]})).unwrap(),
            "pod n/a: container c ends again and again (exit code 3, 4 restarts) > rk kubectl -n n logs a -c c --previous"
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
                .contains("the image i cannot be had: no such tag")
        );
        let alone = json!([{"type": "PodScheduled", "status": "False", "message": "0/1 nodes are available"}]);
        assert!(told(json!({"phase": "Pending", "conditions": alone})).unwrap().contains("has no node: 0/1 nodes"));
        let refused = json!({"phase": "Failed", "reason": "AppArmor", "message": "Cannot enforce AppArmor"});
        assert!(told(refused).unwrap().contains("Cannot enforce AppArmor > start the node's kernel with `apparmor=1"));
        let evicted = json!({"phase": "Failed", "reason": "Evicted", "message": "The node was low on resource"});
        assert!(told(evicted).unwrap().ends_with("> rk kubectl -n n describe pod a"));
    }

    #[test]
    fn what_helps_depends_on_the_reason() {
        for (message, words) in [
            ("ErrImagePull: docker.io: too many requests: it asks to come back later", "a login or a mirror"),
            ("a has no image for this machine's platform (linux/arm64): it has linux/amd64", "kubernetes.io/arch"),
            (
                "cannot reach a:443: \"a\" is not in /etc/hosts, and the name servers of /etc/resolv.conf do not know it",
                "finds no names",
            ),
            ("docker.io/a/b:1: not found", "check its name"),
        ] {
            assert!(for_image(message).contains(words), "{message}");
        }
        let place = Place { title: String::new(), namespace: "n".into(), name: "a".into() };
        for (message, words) in [
            ("0/1 nodes are available: 1 Insufficient nvidia.com/gpu.", "rk gpu ls"),
            ("1 node(s) did not have enough free storage", "rk volume ls"),
            ("pod has unbound immediate PersistentVolumeClaims", "describe pvc"),
            ("binding volumes: provisioning failed for PVC \"data\"", "describe pvc"),
            ("1 Insufficient cpu.", "describe pod a"),
        ] {
            assert!(place.for_node(message).contains(words), "{message}");
        }
    }

    #[test]
    fn pods_that_run_have_ended_or_begin_are_no_news() {
        let ready = json!([{"type": "Ready", "status": "True", "lastTransitionTime": "2026-06-01T00:00:10Z"}]);
        assert_eq!(told(json!({"phase": "Running", "conditions": ready})), None);
        assert_eq!(told(json!({"phase": "Succeeded"})), None);
        let just = json!([{"type": "Ready", "status": "False", "lastTransitionTime": "2026-06-01T00:04:50Z"}]);
        assert_eq!(told(json!({"phase": "Running", "conditions": just})), None);
    }
}
