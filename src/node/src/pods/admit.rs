//! Whether this node takes a pod on. Resources are counted here, under one lock, for all pods taken.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};

use k8s_openapi::api::core::v1::{
    Container, Node as NodeObject, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod,
};
use objects::app_armor;
use tokio::sync::watch;

use super::closed::tolerates;
use super::room::{self, Load, Price};
use super::wishes::{Unfit, Wishes};
use crate::config::NodeConfig;
use crate::eviction::pressure::is_critical;
use crate::plan::Verdict;
use crate::spec::resources::QosClass;
use crate::spec::{resources, security};

/// The pods taken on, and what those that run wish to be.
#[derive(Default)]
pub(crate) struct Admission {
    taken: Mutex<Taken>,
    /// Thousandths of a processor that burstable pods ask for.
    burstable: watch::Sender<i64>,
    /// Somebody gave his room back.
    releases: watch::Sender<()>,
}

/// By UID.
#[derive(Default)]
struct Taken {
    pods: HashMap<String, Arc<Pod>>,
    wishes: Wishes,
}

impl Admission {
    fn lock(&self) -> std::sync::MutexGuard<'_, Taken> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What burstable pods ask for of the processors, in thousandths.
    pub(crate) fn burstable_cpu(&self) -> watch::Receiver<i64> {
        self.burstable.subscribe()
    }

    fn count(&self, taken: &HashMap<String, Arc<Pod>>) {
        let burstable = taken.values().filter(|pod| QosClass::of(pod) == QosClass::Burstable);
        let requests = burstable.filter_map(|pod| pod.spec.as_ref()).map(|spec| resources::request(spec, "cpu"));
        let sum = i64::try_from(requests.sum::<i128>()).unwrap_or(i64::MAX);
        self.burstable.send_if_modified(|known| std::mem::replace(known, sum) != sum);
    }

    /// Counts a pod that runs already.
    pub(crate) fn adopt(&self, pod: &Arc<Pod>) {
        let mut taken = self.lock();
        taken.pods.insert(uid(pod), pod.clone());
        self.count(&taken.pods);
    }

    /// Takes the pod on, with those who have to end for it, or says why not, as the event has it.
    pub(crate) fn admit(
        &self,
        config: &NodeConfig,
        node: Option<&NodeObject>,
        pod: &Arc<Pod>,
    ) -> Result<Price, Verdict> {
        check(config, pod)?;
        let mut taken = self.lock();
        let price = node.map_or_else(|| Ok(Price::default()), |node| place(node, pod, &taken.pods))?;
        taken.pods.insert(uid(pod), pod.clone());
        self.count(&taken.pods);
        Ok(price)
    }

    /// Resolves when none of these has any room here.
    pub(crate) async fn rid_of(&self, pods: &[Arc<Pod>]) {
        let mut releases = self.releases.subscribe();
        let holds = |pod: &Arc<Pod>| self.lock().pods.contains_key(&uid(pod));
        while pods.iter().any(holds) {
            if releases.changed().await.is_err() {
                return;
            }
        }
    }

    /// Whether the pod still fits with its changed requests; they are counted from then on. Tells who else waits: there may be room for
    /// them now.
    pub(crate) fn refit(&self, node: Option<&NodeObject>, pod: &Arc<Pod>) -> Result<Vec<String>, Unfit> {
        let mut taken = self.lock();
        let Taken { pods, wishes } = &mut *taken;
        wishes.judge(node, pods, pod)?;
        pods.insert(uid(pod), pod.clone());
        self.count(pods);
        Ok(wishes.all())
    }

    /// The pod is content with what it has. Tells who may have waited for its sake.
    pub(crate) fn withdraw(&self, uid: &str) -> Vec<String> {
        let mut taken = self.lock();
        if taken.wishes.forget(uid) { taken.wishes.all() } else { Vec::new() }
    }

    /// Gives the pod's room back; true when others wait for some.
    pub(crate) fn release(&self, uid: &str) -> bool {
        let mut taken = self.lock();
        // One that was deleted while it asked for more may be known by its wish alone, which would keep others waiting for ever.
        let (waited, had_room) = (taken.wishes.forget(uid), taken.pods.remove(uid).is_some());
        if !waited && !had_room {
            return false;
        }
        self.count(&taken.pods);
        self.releases.send_replace(());
        !taken.wishes.all().is_empty()
    }
}

pub(super) fn uid(pod: &Pod) -> String {
    pod.metadata.uid.clone().unwrap_or_default()
}

/// What the pod must not ask of any node.
fn check(config: &NodeConfig, pod: &Pod) -> Result<(), Verdict> {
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
    confined(pod, runtime::apparmor::is_enabled())
}

/// Whether the node has a place for the pod beside those that it has taken, and at what price.
fn place(node: &NodeObject, pod: &Pod, taken: &HashMap<String, Arc<Pod>>) -> Result<Price, Verdict> {
    let others = taken.values().map(|other| &**other);
    let lacks = Load::of(node, others.clone()).lacks(pod);
    let suited = suits(node, pod, others);
    if is_critical(pod) {
        // Nobody ends for a pod that cannot come in any case.
        return suited.and_then(|()| room::make(pod, taken.values(), &lacks));
    }
    room::enough(&lacks).and(suited).map(|()| Price::default())
}

/// Whether the node would do for the pod if it had room.
fn suits<'a>(node: &NodeObject, pod: &Pod, others: impl Iterator<Item = &'a Pod>) -> Result<(), Verdict> {
    let failed = |predicate: &str, why: &str| Err(rejected(predicate, format!("Predicate {predicate} failed: {why}")));
    if !selected(pod, node) {
        return failed("NodeAffinity", "node(s) didn't match Pod's node affinity/selector");
    }
    if ports_taken(pod, others) {
        return failed("NodePorts", "node(s) didn't have free ports for the requested pod ports");
    }
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    if taints.any(|taint| taint.effect == "NoExecute" && !tolerates(pod, taint)) {
        return failed("TaintToleration", "node(s) had taints that the pod didn't tolerate");
    }
    Ok(())
}

/// Whether another pod has one of the pod's host ports. No address and `0.0.0.0` are every address.
fn ports_taken<'a>(pod: &Pod, mut others: impl Iterator<Item = &'a Pod>) -> bool {
    let wanted: Vec<_> = host_ports(pod).collect();
    let every = |ip: &str| matches!(ip, "" | "0.0.0.0");
    !wanted.is_empty()
        && others.any(|other| {
            host_ports(other).any(|(port, protocol, ip)| {
                wanted.iter().any(|w| (w.0, w.1) == (port, protocol) && (w.2 == ip || every(w.2) || every(ip)))
            })
        })
}

/// Port, protocol and address of each host port. On the host's network every port is one.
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

/// Without the profile that a container names, running it would be to promise what is not kept. The default is what the machine has.
fn confined(pod: &Pod, has_apparmor: bool) -> Result<(), Verdict> {
    let names_one =
        |container: &Container| app_armor::profile(pod, container).is_some_and(|profile| profile.type_ == "Localhost");
    if has_apparmor || !crate::spec::containers(pod).iter().any(|(_, container)| names_one(container)) {
        return Ok(());
    }
    Err(rejected("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host".to_owned()))
}

fn rejected(reason: &str, message: String) -> Verdict {
    Verdict { reason: reason.to_owned(), message }
}

/// Whether the node's labels satisfy the pod's selector and required affinity.
fn selected(pod: &Pod, node: &NodeObject) -> bool {
    let none = BTreeMap::new();
    let labels = node.metadata.labels.as_ref().unwrap_or(&none);
    let Some(spec) = &pod.spec else { return true };
    let simple = spec.node_selector.iter().flatten().all(|(key, value)| labels.get(key) == Some(value));
    let affinity = spec.affinity.as_ref().and_then(|a| a.node_affinity.as_ref());
    let required = affinity.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref());
    simple && required.is_none_or(|selector| is_among(node, selector))
}

/// Whether the node is one that the selector is about.
pub(crate) fn is_among(node: &NodeObject, selector: &NodeSelector) -> bool {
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
    fn a_full_node_rejects_with_numbers() {
        let (admission, config, node) = (Admission::default(), NodeConfig::default(), node());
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
    fn a_host_port_is_given_once() {
        let (admission, config, node) = (Admission::default(), NodeConfig::default(), node());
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
    fn a_taint_that_evicts_keeps_pods_away() {
        let mut node = node();
        let taint = |effect: &str| json!({"taints": [{"key": "k", "value": "v", "effect": effect}]});
        let admit = |node: &NodeObject, tolerations: serde_json::Value| {
            let spec = json!({"tolerations": tolerations});
            Admission::default().admit(&NodeConfig::default(), Some(node), &pod("u", spec)).map_err(|v| v.message)
        };
        node.spec = serde_json::from_value(taint("NoExecute")).unwrap();
        let refused = "Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate";
        assert_eq!(admit(&node, json!([])).unwrap_err(), refused);
        admit(&node, json!([{"key": "k", "value": "v", "effect": "NoExecute", "tolerationSeconds": 5}])).unwrap();
        node.spec = serde_json::from_value(taint("NoSchedule")).unwrap();
        admit(&node, json!([])).unwrap();
    }

    #[tokio::test]
    async fn a_pod_that_the_node_cannot_do_without_has_its_place_when_others_have_gone() {
        let (admission, config, node) = (Admission::default(), NodeConfig::default(), node());
        admission.admit(&config, Some(&node), &cpu("plain", "800m")).unwrap();
        let vital = |selector: serde_json::Value| {
            let container = json!({"name": "c", "resources": {"requests": {"cpu": "500m"}}});
            let spec = json!({"priority": 2_000_000_000, "nodeSelector": selector, "containers": [container]});
            admission.admit(&config, Some(&node), &pod("vital", spec))
        };
        assert_eq!(vital(json!({"zone": "b"})).unwrap_err().reason, "NodeAffinity", "nobody ends in vain");
        let price = vital(json!({"zone": "a"})).unwrap();
        assert_eq!((price.pods.len(), price.resource.as_str()), (1, "cpu"));
        assert_eq!(admission.admit(&config, Some(&node), &cpu("late", "100m")).unwrap_err().reason, "OutOfcpu");
        let waiting = admission.rid_of(&price.pods);
        tokio::pin!(waiting);
        assert!(futures::poll!(waiting.as_mut()).is_pending());
        admission.release("plain");
        waiting.await;
    }

    #[test]
    fn selectors_and_affinity_must_match() {
        let matches = |spec: serde_json::Value| selected(&pod("u", spec), &node());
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
        let verdict = Admission::default().admit(&NodeConfig::default(), Some(&node()), &bad).unwrap_err();
        assert_eq!(verdict.reason, "SysctlForbidden");
    }

    #[test]
    fn a_profile_by_name_takes_a_machine_with_apparmor_and_the_default_does_not() {
        let confined = |kind: &str, has_apparmor| {
            let context = json!({"appArmorProfile": {"type": kind, "localhostProfile": "web"}});
            let spec = json!({"containers": [{"name": "c", "securityContext": context}]});
            super::confined(&pod("u", spec), has_apparmor).map_err(|verdict| verdict.message)
        };
        let refused = "Cannot enforce AppArmor: AppArmor is not enabled on the host";
        assert_eq!(confined("Localhost", false).unwrap_err(), refused);
        assert!(confined("Localhost", true).is_ok() && confined("RuntimeDefault", false).is_ok());
    }
}
