//! Pod admission: decides whether this node accepts a pod. The resources of all admitted pods are accounted here, under
//! one lock.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    Container, Node as NodeObject, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod,
};
use objects::app_armor;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::condition_admission::tolerates;
use super::critical_pod_preemption::{self, NodeRequests, Victims};
use super::deferred_resize::{DeferredResizes, ResizeRejection};
use crate::config::NodeConfig;
use crate::eviction::node_pressure::is_critical;
use crate::plan::PodFailure;
use crate::spec::resources::QosClass;
use crate::spec::{resources, security};

/// The admitted pods and their pending resizes.
#[derive(Default)]
pub(crate) struct PodAdmission {
    admitted: Mutex<AdmittedPods>,
    /// The total CPU request of Burstable pods, in millicores.
    burstable: watch::Sender<i64>,
    /// Notifies waiters that a pod's resources were released.
    releases: watch::Sender<()>,
}

/// By UID.
#[derive(Default)]
struct AdmittedPods {
    pods: HashMap<String, Arc<Pod>>,
    pending_resizes: DeferredResizes,
}

impl PodAdmission {
    /// The total CPU request of Burstable pods, in millicores.
    pub(crate) fn burstable_cpu(&self) -> watch::Receiver<i64> {
        self.burstable.subscribe()
    }

    fn update_burstable_cpu(&self, admitted: &HashMap<String, Arc<Pod>>) {
        let burstable = admitted.values().filter(|pod| QosClass::of(pod) == QosClass::Burstable);
        let requests = burstable.filter_map(|pod| pod.spec.as_ref()).map(|spec| resources::request(spec, "cpu"));
        let sum = i64::try_from(requests.sum::<i128>()).unwrap_or(i64::MAX);
        self.burstable.send_if_modified(|known| std::mem::replace(known, sum) != sum);
    }

    /// Accounts for a pod that is already running.
    pub(crate) fn adopt(&self, pod: &Arc<Pod>) {
        let mut admitted = self.admitted.lock();
        admitted.pods.insert(uid(pod), pod.clone());
        self.update_burstable_cpu(&admitted.pods);
    }

    /// Admits the pod and returns the pods to preempt for it, or returns the rejection for the event.
    pub(crate) fn admit(
        &self,
        config: &NodeConfig,
        node: Option<&NodeObject>,
        pod: &Arc<Pod>,
    ) -> Result<Victims, PodFailure> {
        check(config, pod)?;
        let mut admitted = self.admitted.lock();
        let victims = node.map_or_else(|| Ok(Victims::default()), |node| fit(node, pod, &admitted.pods))?;
        admitted.pods.insert(uid(pod), pod.clone());
        self.update_burstable_cpu(&admitted.pods);
        Ok(victims)
    }

    /// Resolves when none of these pods holds resources any more.
    pub(crate) async fn wait_until_released(&self, pods: &[Arc<Pod>]) {
        let mut releases = self.releases.subscribe();
        let holds = |pod: &Arc<Pod>| self.admitted.lock().pods.contains_key(&uid(pod));
        while pods.iter().any(holds) {
            if releases.changed().await.is_err() {
                return;
            }
        }
    }

    /// Checks that the pod fits with its changed requests, and accounts for them. Returns the pods with pending
    /// resizes, which may fit now.
    pub(crate) fn admit_resize(
        &self,
        node: Option<&NodeObject>,
        pod: &Arc<Pod>,
    ) -> Result<Vec<String>, ResizeRejection> {
        let mut admitted = self.admitted.lock();
        let AdmittedPods { pods, pending_resizes } = &mut *admitted;
        pending_resizes.admit(node, pods, pod)?;
        pods.insert(uid(pod), pod.clone());
        self.update_burstable_cpu(pods);
        Ok(pending_resizes.all())
    }

    /// Cancels the pod's pending resize. Returns the pods whose resizes may have been waiting behind it.
    pub(crate) fn cancel_resize(&self, uid: &str) -> Vec<String> {
        let mut admitted = self.admitted.lock();
        if admitted.pending_resizes.forget(uid) { admitted.pending_resizes.all() } else { Vec::new() }
    }

    /// Releases the pod's resources. Returns true if other pods have pending resizes.
    pub(crate) fn release(&self, uid: &str) -> bool {
        let mut admitted = self.admitted.lock();
        // A pod that was deleted during a resize may have only a pending resize, which would block others forever.
        let (waited, was_admitted) = (admitted.pending_resizes.forget(uid), admitted.pods.remove(uid).is_some());
        if !waited && !was_admitted {
            return false;
        }
        self.update_burstable_cpu(&admitted.pods);
        self.releases.send_replace(());
        !admitted.pending_resizes.all().is_empty()
    }
}

pub(super) fn uid(pod: &Pod) -> String {
    pod.metadata.uid.clone().unwrap_or_default()
}

/// The checks that do not depend on the Node object or on other pods.
fn check(config: &NodeConfig, pod: &Pod) -> Result<(), PodFailure> {
    let Some(spec) = &pod.spec else { return Ok(()) };
    let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/os"));
    if label.is_some_and(|os| os != "linux") {
        let message = "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return Err(rejected("PodOSSelectorNodeLabelDoesNotMatch", message.to_owned()));
    }
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        return Err(rejected("PodOSNotSupported", message.to_owned()));
    }
    if let Some(name) = security::forbidden_sysctl(pod, &config.allowed_sysctls) {
        return Err(rejected("SysctlForbidden", format!("forbidden sysctl: \"{name}\" not allowlisted")));
    }
    check_apparmor(pod, runtime::apparmor::is_enabled())
}

/// Checks that the pod fits next to the admitted pods, and returns the pods to preempt.
fn fit(node: &NodeObject, pod: &Pod, admitted: &HashMap<String, Arc<Pod>>) -> Result<Victims, PodFailure> {
    let others = admitted.values().map(|other| &**other);
    let insufficient = NodeRequests::new(node, others.clone()).insufficient_for(pod);
    let suited = check_predicates(node, pod, others);
    if is_critical(pod) {
        // Preempt nothing for a pod that would be rejected anyway.
        return suited.and_then(|()| critical_pod_preemption::select_victims(pod, admitted.values(), &insufficient));
    }
    critical_pod_preemption::check_sufficient(&insufficient).and(suited).map(|()| Victims::default())
}

/// The predicates other than resources: affinity, host ports and taints.
fn check_predicates<'a>(node: &NodeObject, pod: &Pod, others: impl Iterator<Item = &'a Pod>) -> Result<(), PodFailure> {
    let failed = |predicate: &str, why: &str| Err(rejected(predicate, format!("Predicate {predicate} failed: {why}")));
    if !matches_node_affinity(pod, node) {
        return failed("NodeAffinity", "node(s) didn't match Pod's node affinity/selector");
    }
    if has_host_port_conflict(pod, others) {
        return failed("NodePorts", "node(s) didn't have free ports for the requested pod ports");
    }
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    if taints.any(|taint| taint.effect == "NoExecute" && !tolerates(pod, taint)) {
        return failed("TaintToleration", "node(s) had taints that the pod didn't tolerate");
    }
    Ok(())
}

/// Whether another pod uses one of the pod's host ports. An empty address and `0.0.0.0` match every address.
fn has_host_port_conflict<'a>(pod: &Pod, mut others: impl Iterator<Item = &'a Pod>) -> bool {
    let wanted: Vec<_> = host_ports(pod).collect();
    let every = |ip: &str| matches!(ip, "" | "0.0.0.0");
    !wanted.is_empty()
        && others.any(|other| {
            host_ports(other).any(|(port, protocol, ip)| {
                wanted.iter().any(|w| (w.0, w.1) == (port, protocol) && (w.2 == ip || every(w.2) || every(ip)))
            })
        })
}

/// The port, protocol and address of each host port. With `hostNetwork`, every container port is one.
fn host_ports(pod: &Pod) -> impl Iterator<Item = (i32, &str, &str)> {
    let spec = pod.spec.as_ref();
    let on_host = spec.and_then(|s| s.host_network).unwrap_or(false);
    let sidecars = spec.into_iter().flat_map(|s| s.init_containers.iter().flatten());
    let sidecars = sidecars.filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let containers = spec.into_iter().flat_map(|s| &s.containers).chain(sidecars);
    containers.flat_map(|c| c.ports.iter().flatten()).filter_map(move |port| {
        let number = port.host_port.or(on_host.then_some(port.container_port)).filter(|number| *number > 0)?;
        Some((number, port.protocol.as_deref().unwrap_or("TCP"), port.host_ip.as_deref().unwrap_or_default()))
    })
}

/// Rejects a pod that names a Localhost AppArmor profile if the host cannot enforce it. The default profile is whatever
/// the host supports.
fn check_apparmor(pod: &Pod, has_apparmor: bool) -> Result<(), PodFailure> {
    let names_one =
        |container: &Container| app_armor::profile(pod, container).is_some_and(|profile| profile.type_ == "Localhost");
    if has_apparmor || !crate::spec::containers(pod).iter().any(|(_, container)| names_one(container)) {
        return Ok(());
    }
    Err(rejected("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host".to_owned()))
}

fn rejected(reason: &str, message: String) -> PodFailure {
    PodFailure { reason: reason.to_owned(), message }
}

/// Whether the node's labels satisfy the pod's selector and required affinity.
fn matches_node_affinity(pod: &Pod, node: &NodeObject) -> bool {
    let none = BTreeMap::new();
    let labels = node.metadata.labels.as_ref().unwrap_or(&none);
    let Some(spec) = &pod.spec else { return true };
    let simple = spec.node_selector.iter().flatten().all(|(key, value)| labels.get(key) == Some(value));
    let affinity = spec.affinity.as_ref().and_then(|a| a.node_affinity.as_ref());
    let required = affinity.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref());
    simple && required.is_none_or(|selector| matches_selector(node, selector))
}

/// Whether the node matches the selector.
pub(crate) fn matches_selector(node: &NodeObject, selector: &NodeSelector) -> bool {
    let none = BTreeMap::new();
    let labels = node.metadata.labels.as_ref().unwrap_or(&none);
    let name = node.metadata.name.as_deref().unwrap_or_default();
    selector.node_selector_terms.iter().any(|one| term(one, labels, name))
}

fn term(term: &NodeSelectorTerm, labels: &BTreeMap<String, String>, name: &str) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }
    expressions.iter().all(|e| requirement(e, labels.get(&e.key).map(String::as_str)))
        && fields.iter().all(|f| requirement(f, (f.key == "metadata.name").then_some(name)))
}

fn requirement(wanted: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = wanted.values.as_deref().unwrap_or_default();
    let listed = value.is_some_and(|v| values.iter().any(|w| w == v));
    let number = |text: Option<&str>| text.and_then(|t| t.parse::<i64>().ok());
    let bound = number(values.first().map(String::as_str));
    match wanted.operator.as_str() {
        "In" => listed,
        "NotIn" => !listed,
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => number(value).zip(bound).is_some_and(|(v, b)| v > b),
        "Lt" => number(value).zip(bound).is_some_and(|(v, b)| v < b),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node() -> NodeObject {
        serde_json::from_value(json!({
            "metadata": {"name": "n", "labels": {"zone": "a", "size": "5"}},
            "status": {"allocatable": {"cpu": "1", "memory": "1Gi", "pods": "3"}}
        }))
        .unwrap()
    }

    fn pod(uid: &str, spec: serde_json::Value) -> Arc<Pod> {
        let mut spec = spec;
        if spec["containers"].is_null() {
            spec["containers"] = json!([]);
        }
        Arc::new(serde_json::from_value(json!({"metadata": {"name": uid, "uid": uid}, "spec": spec})).unwrap())
    }

    fn cpu(uid: &str, amount: &str) -> Arc<Pod> {
        pod(uid, json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": amount}}}]}))
    }

    #[test]
    fn full_node_rejects_with_resource_amounts() {
        let (admission, config, node) = (PodAdmission::default(), NodeConfig::default(), node());
        let admit = |pod: &Arc<Pod>| admission.admit(&config, Some(&node), pod);
        admit(&cpu("a", "500m")).unwrap();
        let verdict = admit(&cpu("b", "600m")).unwrap_err();
        assert_eq!(verdict.reason, "OutOfcpu");
        assert!(verdict.message.ends_with("cpu, requested: 600, used: 500, capacity: 1000"));
        admission.release("a");
        admit(&cpu("b", "600m")).unwrap();
        admit(&cpu("c", "0")).unwrap();
        admit(&cpu("d", "0")).unwrap();
        assert_eq!(admit(&cpu("e", "0")).unwrap_err().reason, "OutOfpods");
    }

    #[test]
    fn rejects_host_port_conflict() {
        let (admission, config, node) = (PodAdmission::default(), NodeConfig::default(), node());
        let admit = |uid: &str, port: serde_json::Value| {
            let spec = json!({"containers": [{"name": "c", "ports": [port]}]});
            admission.admit(&config, Some(&node), &pod(uid, spec)).map_err(|verdict| verdict.reason)
        };
        admit("a", json!({"containerPort": 80, "hostPort": 8080, "hostIP": "10.0.0.1"})).unwrap();
        let again = json!({"containerPort": 81, "hostPort": 8080});
        assert_eq!(admit("b", again.clone()).unwrap_err(), "NodePorts");
        admit("c", json!({"containerPort": 81, "hostPort": 8080, "protocol": "UDP"})).unwrap();
        admission.release("a");
        admit("b", again).unwrap();
        let on_host = pod(
            "d",
            json!({"hostNetwork": true, "containers": [{"name": "c",
            "ports": [{"containerPort": 8080}]}]}),
        );
        assert_eq!(admission.admit(&config, Some(&node), &on_host).unwrap_err().reason, "NodePorts");
    }

    #[test]
    fn rejects_pod_that_does_not_tolerate_no_execute_taint() {
        let mut node = node();
        let taint = |effect: &str| json!({"taints": [{"key": "k", "value": "v", "effect": effect}]});
        let admit = |node: &NodeObject, tolerations: serde_json::Value| {
            let spec = json!({"tolerations": tolerations});
            PodAdmission::default().admit(&NodeConfig::default(), Some(node), &pod("u", spec)).map_err(|v| v.message)
        };
        node.spec = serde_json::from_value(taint("NoExecute")).unwrap();
        let refused = "Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate";
        assert_eq!(admit(&node, json!([])).unwrap_err(), refused);
        admit(&node, json!([{"key": "k", "value": "v", "effect": "NoExecute", "tolerationSeconds": 5}])).unwrap();
        node.spec = serde_json::from_value(taint("NoSchedule")).unwrap();
        admit(&node, json!([])).unwrap();
    }

    #[tokio::test]
    async fn critical_pod_is_admitted_after_preemption() {
        let (admission, config, node) = (PodAdmission::default(), NodeConfig::default(), node());
        admission.admit(&config, Some(&node), &cpu("plain", "800m")).unwrap();
        let vital = |selector: serde_json::Value| {
            let container = json!({"name": "c", "resources": {"requests": {"cpu": "500m"}}});
            let spec = json!({"priority": 2_000_000_000, "nodeSelector": selector, "containers": [container]});
            admission.admit(&config, Some(&node), &pod("vital", spec))
        };
        assert_eq!(vital(json!({"zone": "b"})).unwrap_err().reason, "NodeAffinity", "nobody ends in vain");
        let victims = vital(json!({"zone": "a"})).unwrap();
        assert_eq!((victims.pods.len(), victims.resource.as_str()), (1, "cpu"));
        assert_eq!(admission.admit(&config, Some(&node), &cpu("late", "100m")).unwrap_err().reason, "OutOfcpu");
        let waiting = admission.wait_until_released(&victims.pods);
        tokio::pin!(waiting);
        assert!(futures::poll!(waiting.as_mut()).is_pending());
        admission.release("plain");
        waiting.await;
    }

    #[test]
    fn selectors_and_affinity_must_match() {
        let matches = |spec: serde_json::Value| matches_node_affinity(&pod("u", spec), &node());
        let affinity = |op: &str, key: &str, values: serde_json::Value| {
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [
                {"matchExpressions": [{"key": key, "operator": op, "values": values}]}]}}}})
        };
        assert!(matches(json!({"nodeSelector": {"zone": "a"}})));
        assert!(!matches(json!({"nodeSelector": {"zone": "b"}})));
        assert!(matches(affinity("In", "zone", json!(["a", "b"]))));
        assert!(!matches(affinity("NotIn", "zone", json!(["a"]))));
        assert!(matches(affinity("Gt", "size", json!(["4"]))));
        assert!(!matches(affinity("DoesNotExist", "zone", json!([]))));
    }

    #[test]
    fn unsafe_sysctls_are_rejected() {
        let bad = pod("u", json!({"securityContext": {"sysctls": [{"name": "kernel.x", "value": "1"}]}}));
        let verdict = PodAdmission::default().admit(&NodeConfig::default(), Some(&node()), &bad).unwrap_err();
        assert_eq!(verdict.reason, "SysctlForbidden");
    }

    #[test]
    fn localhost_apparmor_profile_requires_apparmor_but_default_does_not() {
        let confined = |kind: &str, has_apparmor| {
            let context = json!({"appArmorProfile": {"type": kind, "localhostProfile": "web"}});
            let spec = json!({"containers": [{"name": "c", "securityContext": context}]});
            super::check_apparmor(&pod("u", spec), has_apparmor).map_err(|verdict| verdict.message)
        };
        let refused = "Cannot enforce AppArmor: AppArmor is not enabled on the host";
        assert_eq!(confined("Localhost", false).unwrap_err(), refused);
        assert!(confined("Localhost", true).is_ok() && confined("RuntimeDefault", false).is_ok());
    }
}
