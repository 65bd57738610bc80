//! One pod's scheduling cycle: filter, score and select a node, or build the FailedScheduling message.

use crate::node_search::{Rejections, feasible_nodes};
use crate::plugins::{CycleState, Rejection};
use crate::state::{Cluster, PodInfo};
use std::collections::BTreeMap;

/// Why a pod is unschedulable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FitError {
    pub(crate) nodes: usize,
    /// Empty when no node was looked at.
    pub(crate) rejections: Rejections,
    /// A reason that applies to all nodes.
    pub(crate) for_all: Option<String>,
}

/// Chooses a node. `round` differs for each pod. It selects the sample of a large cluster, and breaks ties.
pub(crate) fn schedule(pod: &PodInfo, cluster: &Cluster, round: usize) -> Result<String, FitError> {
    let nodes = cluster.node_count();
    let prepared = CycleState::new(pod, cluster).map_err(|reason| FitError {
        nodes,
        rejections: BTreeMap::new(),
        for_all: Some(reason),
    })?;
    // After preemption, a pod goes to its nominated node if it fits there now.
    let nominated = cluster.nomination(pod.uid()).or_else(|| pod.nominated_node());
    if let Some(node) = nominated.and_then(|name| cluster.node(name))
        && prepared.filter(node).is_ok()
    {
        return Ok(node.name().to_owned());
    }
    let feasible =
        feasible_nodes(&prepared, round).map_err(|rejections| FitError { nodes, rejections, for_all: None })?;
    let chosen = match feasible.as_slice() {
        [] => None,
        [only] => Some(*only),
        several => {
            let scores = prepared.scores(several);
            let best = scores.iter().copied().max().unwrap_or(0);
            let top: Vec<_> = several.iter().zip(&scores).filter(|(_, score)| **score == best).collect();
            top.get(round % top.len().max(1)).map(|(node, _)| **node)
        }
    };
    chosen.map(|node| node.name().to_owned()).ok_or(FitError { nodes, rejections: Rejections::new(), for_all: None })
}

impl FitError {
    /// The text of the FailedScheduling event. `preemption` is why preemption did not help.
    pub(crate) fn message(&self, preemption: Option<&str>) -> String {
        if self.nodes == 0 {
            return "no nodes available to schedule pods".to_owned();
        }
        let mut message = match &self.for_all {
            Some(reason) => format!("0/{} nodes are available: {reason}.", self.nodes),
            None => {
                let reasons = self.rejections.values().flat_map(Rejection::reasons);
                format!("0/{} nodes are available: {}.", self.nodes, histogram(reasons))
            }
        };
        if let Some(preemption) = preemption {
            message.push_str(&format!(" no new claims to deallocate, preemption: {preemption}"));
        }
        message
    }
}

/// Reasons with how often each was given, in upstream's order: sorted as text.
pub(crate) fn histogram<'a>(reasons: impl Iterator<Item = &'a str>) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for reason in reasons {
        *counts.entry(reason).or_default() += 1;
    }
    let mut lines: Vec<_> = counts.into_iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    lines.sort();
    lines.join(", ")
}

/// The cycle over small clusters, with upstream's wording.
#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use serde_json::{Value, json};
    use std::sync::Arc;

    pub(crate) fn node(name: &str, more: &Value) -> Arc<k8s_openapi::api::core::v1::Node> {
        let mut node = json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, "zone": &name[..1]}},
            "spec": {},
            "status": {"allocatable": {"cpu": "2", "memory": "4Gi", "pods": "110"}},
        });
        objects::patch::merge_patch(&mut node, more.clone());
        Arc::new(serde_json::from_value(node).unwrap())
    }

    pub(crate) fn pod(name: &str, more: &Value) -> PodInfo {
        let mut pod = json!({
            "metadata": {"name": name, "namespace": "default", "uid": name, "labels": {"app": "web"}},
            "spec": {"containers": [{"name": "c", "image": "i"}]},
        });
        objects::patch::merge_patch(&mut pod, more.clone());
        PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap()))
    }

    pub(crate) fn requesting(name: &str, cpu: &str) -> PodInfo {
        pod(name, &json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}}))
    }

    fn cluster(names: &[&str]) -> Cluster {
        let mut cluster = Cluster::default();
        names.iter().for_each(|name| cluster.set_node(node(name, &json!({}))));
        cluster
    }

    fn message(pod: &PodInfo, cluster: &Cluster) -> String {
        schedule(pod, cluster, 0).unwrap_err().message(None)
    }

    #[test]
    fn without_nodes_the_message_is_upstreams() {
        assert_eq!(message(&pod("p", &json!({})), &cluster(&[])), "no nodes available to schedule pods");
    }

    #[test]
    fn reasons_are_counted_and_sorted() {
        let mut cluster = cluster(&["a1", "a2", "b1"]);
        cluster.set_node(node("a2", &json!({"spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}})));
        cluster.set_node(node("b1", &json!({"spec": {"unschedulable": true}})));
        let wanted = "0/3 nodes are available: 1 Insufficient cpu, 1 node(s) had untolerated taint(s), 1 node(s) were unschedulable.";
        assert_eq!(message(&requesting("p", "3"), &cluster), wanted);
    }

    #[test]
    fn the_emptier_node_is_better_and_ties_are_spread() {
        let mut cluster = cluster(&["a1", "b1"]);
        assert_ne!(schedule(&requesting("p", "1"), &cluster, 0), schedule(&requesting("p", "1"), &cluster, 1));
        cluster.place(Arc::new(requesting("other", "1")), "a1");
        assert_eq!(schedule(&requesting("p", "1"), &cluster, 0).unwrap(), "b1");
        cluster.place(Arc::new(requesting("more", "2")), "b1");
        assert_eq!(schedule(&requesting("p", "1"), &cluster, 0).unwrap(), "a1");
        cluster.forget("more");
        assert_eq!(schedule(&requesting("p", "2"), &cluster, 0).unwrap(), "b1");
    }

    #[test]
    fn selectors_and_affinity_restrict_the_nodes() {
        let cluster = cluster(&["a1", "b1"]);
        let chosen = pod("p", &json!({"spec": {"nodeSelector": {"zone": "b"}}}));
        assert_eq!(schedule(&chosen, &cluster, 0).unwrap(), "b1");
        let terms = json!([{"matchExpressions": [{"key": "zone", "operator": "NotIn", "values": ["a", "b"]}]}]);
        let none = pod(
            "p",
            &json!({"spec": {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}}}),
        );
        assert_eq!(
            message(&none, &cluster),
            "0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector."
        );
        let by_name = json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["a1"]}]}]);
        let named = pod(
            "p",
            &json!({"spec": {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": by_name}}}}}),
        );
        assert_eq!(schedule(&named, &cluster, 1).unwrap(), "a1");
    }

    fn inter_pod(kind: &str, key: &str) -> Value {
        json!({"spec": {"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": key}]}}}})
    }

    #[test]
    fn anti_affinity_holds_in_both_directions() {
        let mut cluster = cluster(&["a1", "b1"]);
        let lonely = pod("lonely", &inter_pod("podAntiAffinity", "kubernetes.io/hostname"));
        cluster.place(Arc::new(lonely), "a1");
        assert_eq!(schedule(&pod("p", &json!({})), &cluster, 0).unwrap(), "b1", "a placed pod keeps others away");
        cluster.place(Arc::new(pod("q", &json!({}))), "b1");
        let another = pod("another", &inter_pod("podAntiAffinity", "kubernetes.io/hostname"));
        let wanted = "0/2 nodes are available: 2 node(s) didn't match pod anti-affinity rules.";
        assert_eq!(message(&another, &cluster), wanted);
    }

    #[test]
    fn affinity_follows_pods_and_admits_first_self_match() {
        let mut cluster = cluster(&["a1", "a2", "b1"]);
        let near = pod("near", &inter_pod("podAffinity", "zone"));
        assert!(schedule(&near, &cluster, 0).is_ok(), "it matches its own term");
        let stranger = pod("near", &{
            let mut terms = inter_pod("podAffinity", "zone");
            terms["metadata"] = json!({"labels": {"app": "other"}});
            terms
        });
        assert!(message(&stranger, &cluster).contains("3 node(s) didn't match pod affinity rules"));
        cluster.place(Arc::new(pod("web", &json!({}))), "b1");
        assert_eq!(schedule(&near, &cluster, 2).unwrap(), "b1");
    }

    #[test]
    fn spread_constraints_bound_the_skew() {
        let mut cluster = cluster(&["a1", "a2", "b1"]);
        let spread = json!({"spec": {"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone",
        "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}]}});
        cluster.place(Arc::new(pod("one", &json!({}))), "a1");
        assert_eq!(schedule(&pod("p", &spread), &cluster, 0).unwrap(), "b1");
        cluster.set_node(node("b1", &json!({"spec": {"unschedulable": true}})));
        let text = message(&pod("p", &spread), &cluster);
        assert!(text.contains("2 node(s) didn't match pod topology spread constraints"), "{text}");
    }

    #[test]
    fn spread_ignores_nodes_excluded_by_another_constraint() {
        let mut cluster = cluster(&["a1", "b1", "c1"]);
        cluster.set_node(node("c1", &json!({"metadata": {"labels": {"zone": null}}})));
        let over = |key: &str| {
            json!({"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": {"app": "web"}}})
        };
        let spread = json!({"spec": {"topologySpreadConstraints": [over("zone"), over("kubernetes.io/hostname")]}});
        cluster.place(Arc::new(pod("one", &json!({}))), "a1");
        cluster.place(Arc::new(pod("two", &json!({}))), "b1");
        assert!(schedule(&pod("p", &spread), &cluster, 0).is_ok());
    }

    #[test]
    fn host_ports_clash_only_on_the_same_address_and_protocol() {
        let with = |name: &str, ip: &str, protocol: &str| {
            pod(
                name,
                &json!({"spec": {"containers": [{"name": "c", "ports": [{"containerPort": 1, "hostPort": 80, "hostIP": ip, "protocol": protocol}]}]}}),
            )
        };
        let mut cluster = cluster(&["a1"]);
        cluster.place(Arc::new(with("one", "127.0.0.1", "TCP")), "a1");
        assert!(schedule(&with("p", "127.0.0.2", "TCP"), &cluster, 0).is_ok());
        assert!(schedule(&with("p", "127.0.0.1", "UDP"), &cluster, 0).is_ok());
        assert!(message(&with("p", "", "TCP"), &cluster).contains("didn't have free ports"));
        let init = |policy: Option<&str>| {
            let container =
                json!({"name": "i", "restartPolicy": policy, "ports": [{"containerPort": 1, "hostPort": 80}]});
            pod("p", &json!({"spec": {"initContainers": [container]}}))
        };
        assert!(schedule(&init(None), &cluster, 0).is_ok());
        assert!(
            message(&init(Some("Always")), &cluster).contains("didn't have free ports"),
            "a sidecar keeps its port"
        );
    }

    #[test]
    fn claims_hold_a_pod_back_until_they_are_bound() {
        let mut cluster = cluster(&["a1", "b1"]);
        let with =
            pod("p", &json!({"spec": {"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}}));
        assert_eq!(message(&with, &cluster), "0/2 nodes are available: persistentvolumeclaim \"data\" not found.");
        let claim = |volume: &str| {
            let metadata = json!({"name": "data", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
            let status = json!({"phase": "Bound"});
            serde_json::from_value(json!({"metadata": metadata, "spec": {"volumeName": volume}, "status": status}))
                .unwrap()
        };
        let key = ("default".to_owned(), "data".to_owned());
        cluster.claims.insert(key.clone(), Arc::new(claim("")));
        assert!(message(&with, &cluster).contains("pod has unbound immediate PersistentVolumeClaims"));
        cluster.claims.insert(key, Arc::new(claim("vol")));
        let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "zone", "operator": "In", "values": ["b"]}]}]}});
        let volume =
            serde_json::from_value(json!({"metadata": {"name": "vol"}, "spec": {"nodeAffinity": affinity}})).unwrap();
        cluster.volumes.insert("vol".to_owned(), Arc::new(volume));
        assert_eq!(schedule(&with, &cluster, 0).unwrap(), "b1");
    }

    #[test]
    fn thousands_of_spread_constraints_are_counted_once_for_each_node() {
        let keys = || (0..10_000).map(|at| format!("k{at}"));
        let labels: serde_json::Map<String, Value> = keys().map(|key| (key, json!("v"))).collect();
        let mut cluster = cluster(&[]);
        cluster.set_node(node("a1", &json!({"metadata": {"labels": labels}})));
        let over = |key: String| json!({"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {}});
        let spread = pod("p", &json!({"spec": {"topologySpreadConstraints": keys().map(over).collect::<Vec<_>>()}}));
        let begun = std::time::Instant::now();
        assert!(schedule(&spread, &cluster, 0).is_ok());
        assert!(begun.elapsed() < std::time::Duration::from_secs(5), "{:?}", begun.elapsed());
    }

    #[test]
    fn default_spreading_covers_zones_and_hosts() {
        let mut cluster = cluster(&[]);
        for (name, zone) in [("a1", "a"), ("a2", "a"), ("b1", "b")] {
            cluster.set_node(node(name, &json!({"metadata": {"labels": {"topology.kubernetes.io/zone": zone}}})));
        }
        let owner =
            json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "r", "controller": true}]);
        let sibling = |name: &str| pod(name, &json!({"metadata": {"ownerReferences": owner}}));
        cluster.place(Arc::new(sibling("p1")), "a1");
        for tie in 0..2 {
            assert_eq!(
                schedule(&sibling("p2"), &cluster, tie).unwrap(),
                "b1",
                "a2 is as empty, but in the zone of the first"
            );
        }
    }

    #[test]
    fn pods_without_an_owner_are_spread_by_their_service() {
        let mut cluster = cluster(&["a1", "b1"]);
        let bare = |name: &str, app: &str| pod(name, &json!({"metadata": {"labels": {"app": app}}}));
        cluster.place(Arc::new(bare("p1", "web")), "a1");
        // Both nodes have the same number of pods; only the labels differ.
        cluster.place(Arc::new(bare("other", "db")), "b1");
        let service = |name: &str, selector: Value| {
            let service = json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"selector": selector}});
            Arc::new(serde_json::from_value::<k8s_openapi::api::core::v1::Service>(service).unwrap())
        };
        assert_ne!(schedule(&bare("p2", "web"), &cluster, 0), schedule(&bare("p2", "web"), &cluster, 1));
        cluster.set_service(service("web", json!({"app": "web"})));
        cluster.set_service(service("db", json!({"app": "db"})));
        for tie in 0..2 {
            assert_eq!(schedule(&bare("p2", "web"), &cluster, tie).unwrap(), "b1");
            assert_eq!(schedule(&bare("p3", "db"), &cluster, tie).unwrap(), "a1");
        }
        cluster.remove_service(&service("web", json!({})));
        assert_ne!(schedule(&bare("p2", "web"), &cluster, 0), schedule(&bare("p2", "web"), &cluster, 1));
    }

    #[test]
    fn prefers_node_whose_pods_have_affinity_to_it() {
        let mut cluster = cluster(&["a1", "b1"]);
        let needs = json!({"labels": {"app": "client"}});
        let near = json!([{"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}}}]);
        let affinity = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": near}});
        cluster.place(Arc::new(pod("client", &json!({"metadata": needs, "spec": {"affinity": affinity}}))), "b1");
        assert_eq!(schedule(&pod("web", &json!({})), &cluster, 0).unwrap(), "b1", "though a1 is emptier");
    }

    /// Scheduling cycles with volume constraints.
    mod volumes {
        use super::*;
        use crate::plugins::required_bindings;
        use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
        use std::collections::HashMap;

        const LATER: &str = "WaitForFirstConsumer";

        /// Nodes `a1` and `b1`, and a claim that waits for its first pod.
        fn state(class: &Value) -> Cluster {
            let mut cluster = cluster(&["a1", "b1"]);
            let mut object =
                json!({"metadata": {"name": "local"}, "provisioner": "example.org/disk", "volumeBindingMode": LATER});
            objects::patch::merge_patch(&mut object, class.clone());
            cluster.classes.insert("local".into(), Arc::new(serde_json::from_value(object).unwrap()));
            add_claim(&mut cluster, "data", &json!({}));
            cluster
        }

        fn add_claim(cluster: &mut Cluster, name: &str, more: &Value) {
            let mut claim = json!({
                "metadata": {"name": name, "namespace": "default", "uid": name},
                "spec": {"storageClassName": "local", "accessModes": ["ReadWriteOnce"],
                         "resources": {"requests": {"storage": "1Gi"}}},
            });
            objects::patch::merge_patch(&mut claim, more.clone());
            let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
            cluster.claims.insert(("default".into(), name.into()), Arc::new(claim));
        }

        fn add_volume(cluster: &mut Cluster, name: &str, zone: &str, more: &Value) {
            let terms = json!([{"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]}]);
            let mut volume = json!({
                "metadata": {"name": name, "uid": name},
                "spec": {"storageClassName": "local", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
                         "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}},
                "status": {"phase": "Available"},
            });
            objects::patch::merge_patch(&mut volume, more.clone());
            let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
            cluster.volumes.insert(name.into(), Arc::new(volume));
        }

        fn with_claims(name: &str, claims: &[&str]) -> PodInfo {
            let volume = |claim: &&str| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
            let volumes: Vec<Value> = claims.iter().map(volume).collect();
            pod(name, &json!({"spec": {"volumes": volumes}}))
        }

        fn chosen(pod: &PodInfo, cluster: &Cluster, node: &str) -> Vec<Option<String>> {
            let name = |volume: Arc<PersistentVolume>| volume.metadata.name.clone().unwrap();
            required_bindings(pod, cluster, node).into_iter().map(|requested| requested.volume.map(name)).collect()
        }

        const BY_HAND: &str = "kubernetes.io/no-provisioner";

        #[test]
        fn schedules_pod_to_node_with_matching_pv() {
            let mut cluster = state(&json!({"provisioner": BY_HAND}));
            let web = with_claims("web", &["data"]);
            let none = "0/2 nodes are available: 2 node(s) didn't find available persistent volumes to bind.";
            assert_eq!(message(&web, &cluster), none);
            add_volume(&mut cluster, "disk", "b", &json!({}));
            assert_eq!(schedule(&web, &cluster, 0).unwrap(), "b1");
            assert_eq!(chosen(&web, &cluster, "b1"), [Some("disk".to_owned())]);
            // A PV assumed for one pod is unavailable to others.
            let promised = required_bindings(&web, &cluster, "b1");
            cluster.assumed_volumes.assume(&promised, "b1");
            add_claim(&mut cluster, "more", &json!({}));
            assert_eq!(message(&with_claims("other", &["more"]), &cluster), none);
            assert_eq!(schedule(&with_claims("friend", &["data"]), &cluster, 0).unwrap(), "b1", "they share the claim");
            cluster.assumed_volumes.revert(&promised, "b1");
            assert!(schedule(&with_claims("other", &["more"]), &cluster, 0).is_ok());
        }

        #[test]
        fn a_pod_with_two_claims_needs_two_volumes_on_one_node() {
            let mut cluster = state(&json!({"provisioner": BY_HAND}));
            add_claim(&mut cluster, "big", &json!({"spec": {"resources": {"requests": {"storage": "5Gi"}}}}));
            let both = with_claims("web", &["big", "data"]);
            add_volume(&mut cluster, "b-large", "b", &json!({"spec": {"capacity": {"storage": "9Gi"}}}));
            add_volume(&mut cluster, "a-small", "a", &json!({}));
            assert!(schedule(&both, &cluster, 0).is_err());
            add_volume(&mut cluster, "b-small", "b", &json!({}));
            assert_eq!(schedule(&both, &cluster, 0).unwrap(), "b1");
            assert_eq!(chosen(&both, &cluster, "b1"), [Some("b-small".to_owned()), Some("b-large".to_owned())]);
        }

        #[test]
        fn provisioning_respects_topology_and_capacity() {
            let topologies = json!([{"matchLabelExpressions": [{"key": "zone", "values": ["b"]}]}]);
            let mut cluster = state(&json!({"allowedTopologies": topologies}));
            let web = with_claims("web", &["data"]);
            assert_eq!(schedule(&web, &cluster, 0).unwrap(), "b1");
            assert_eq!(chosen(&web, &cluster, "b1"), [None]);
            let driver = json!({"metadata": {"name": "example.org/disk"}, "spec": {"storageCapacity": true}});
            cluster.csi_drivers.insert("example.org/disk".into(), Arc::new(serde_json::from_value(driver).unwrap()));
            assert!(message(&web, &cluster).contains("1 node(s) did not have enough free storage"));
            for (size, fits) in [("1Mi", false), ("2Gi", true)] {
                let capacity = json!({"metadata": {"name": "c"}, "storageClassName": "local", "capacity": size,
                              "nodeTopology": {"matchLabels": {"zone": "b"}}});
                cluster
                    .capacities
                    .insert(("d".into(), "c".into()), Arc::new(serde_json::from_value(capacity).unwrap()));
                assert_eq!(schedule(&web, &cluster, 0).is_ok(), fits, "{size}");
            }
        }

        #[test]
        fn provisioning_pvc_keeps_selected_node() {
            let mut cluster = state(&json!({}));
            let selected =
                |node: &str| json!({"metadata": {"annotations": {"volume.kubernetes.io/selected-node": node}}});
            add_claim(&mut cluster, "data", &selected("b1"));
            let web = with_claims("web", &["data"]);
            assert_eq!(schedule(&web, &cluster, 0).unwrap(), "b1");
            assert_eq!(schedule(&web, &cluster, 1).unwrap(), "b1");
            add_claim(&mut cluster, "data", &selected("gone"));
            assert!(schedule(&web, &cluster, 0).is_ok());
        }

        #[test]
        fn pod_waits_for_clone_on_source_node() {
            let mut cluster = state(&json!({"provisioner": objects::local_volumes::PROVISIONER}));
            let source = json!({"spec": {"dataSourceRef": {"kind": "PersistentVolumeClaim", "name": "source"}}});
            add_claim(&mut cluster, "copy", &source);
            let both = with_claims("web", &["data", "copy"]);
            let refused = schedule(&both, &cluster, 0).unwrap_err();
            assert_eq!(refused.for_all.unwrap(), "pod has unbound immediate PersistentVolumeClaims");
            add_volume(&mut cluster, "copied", "b", &json!({}));
            add_claim(&mut cluster, "copy", &bound("copied"));
            assert_eq!(schedule(&both, &cluster, 0).unwrap(), "b1", "the other claim gets its volume there, too");
        }

        #[test]
        fn read_write_once_pod_pvc_goes_to_higher_priority_pod() {
            let mut cluster = state(&json!({}));
            add_claim(&mut cluster, "data", &json!({"spec": {"accessModes": ["ReadWriteOncePod"]}}));
            cluster.place(Arc::new(with_claims("first", &["data"])), "a1");
            let refused = schedule(&with_claims("second", &["data"]), &cluster, 0).unwrap_err();
            let why = "0/2 nodes are available: 2 node has pod using PersistentVolumeClaim with the same name and \
               ReadWriteOncePod access mode.";
            assert_eq!(refused.message(None), why);
            let mut second = with_claims("second", &["data"]).pod.as_ref().clone();
            second.spec.as_mut().unwrap().priority = Some(9);
            let second = PodInfo::new(Arc::new(second));
            let refused = schedule(&second, &cluster, 0).unwrap_err();
            let all = crate::preempt::SearchLimits { from: 0, timed_out: &|| false };
            let plan =
                crate::preempt::plan(&second, &cluster, &refused, &crate::preempt::Budgets::default(), &all).unwrap();
            assert_eq!(plan.node, "a1");
        }

        fn bound(volume: &str) -> Value {
            json!({"metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}, "spec": {"volumeName": volume},
           "status": {"phase": "Bound"}})
        }

        #[test]
        fn pod_follows_the_usable_replica() {
            use objects::replicated_volumes::ReplicaState::{Current, Outdated};
            use objects::replicated_volumes::{Replication, source_patch};
            for (primary, states, expected) in [
                (Some("a1"), [Current, Current], Some("a1")),
                (Some("b1"), [Current, Current], Some("b1")),
                (None, [Outdated, Current], Some("b1")),
                (None, [Outdated, Outdated], None),
            ] {
                let mut record = Replication::new("disk".into(), String::new(), 17000, 1 << 30, ["a1", "b1"]);
                (record.epoch, record.primary) = (1, primary.map(str::to_owned));
                record.replicas.iter_mut().zip(states).for_each(|(replica, state)| replica.state = state);
                let mut cluster = state(&json!({}));
                add_volume(&mut cluster, "disk", "a", &source_patch(&record));
                add_claim(&mut cluster, "data", &bound("disk"));
                assert_eq!(schedule(&with_claims("web", &["data"]), &cluster, 0).ok().as_deref(), expected);
            }
        }

        #[test]
        fn honors_csi_volume_limit() {
            let mut cluster = state(&json!({}));
            for name in ["one", "two"] {
                let csi = json!({"spec": {"csi": {"driver": "d", "volumeHandle": name}}});
                add_volume(&mut cluster, name, "a", &csi);
                add_claim(&mut cluster, name, &bound(name));
            }
            let csi = json!({"metadata": {"name": "a1"}, "spec": {"drivers": [{"name": "d", "nodeID": "a1", "allocatable": {"count": 1}}]}});
            cluster.csi_nodes.insert("a1".into(), Arc::new(serde_json::from_value(csi).unwrap()));
            cluster.place(Arc::new(with_claims("first", &["one"])), "a1");
            assert_eq!(schedule(&with_claims("same", &["one"]), &cluster, 0).unwrap(), "a1", "it is attached already");
            assert!(message(&with_claims("more", &["two"]), &cluster).contains("1 node(s) exceed max volume count"));
            cluster.forget("first");
            assert_eq!(schedule(&with_claims("more", &["two"]), &cluster, 0).unwrap(), "a1");
            let source = json!({"persistentVolumeName": "one"});
            let left =
                json!({"metadata": {"name": "x"}, "spec": {"attacher": "d", "nodeName": "a1", "source": source}});
            let left = HashMap::from([("x".to_owned(), Arc::new(serde_json::from_value(left).unwrap()))]);
            cluster.attachments.insert("a1".to_owned(), left);
            let refused = message(&with_claims("more", &["two"]), &cluster);
            assert!(refused.contains("1 node(s) exceed max volume count"), "it is not detached yet: {refused}");
        }

        #[test]
        fn driver_can_require_installation_on_node() {
            let mut cluster = state(&json!({}));
            add_volume(&mut cluster, "disk", "a", &json!({"spec": {"csi": {"driver": "d", "volumeHandle": "disk"}}}));
            add_claim(&mut cluster, "data", &bound("disk"));
            let web = with_claims("web", &["data"]);
            let driver = json!({"metadata": {"name": "d"}, "spec": {"preventPodSchedulingIfMissing": true}});
            cluster.csi_drivers.insert("d".into(), Arc::new(serde_json::from_value(driver).unwrap()));
            assert!(message(&web, &cluster).contains("d CSI driver is not installed on the node"));
            let csi = json!({"metadata": {"name": "a1"}, "spec": {"drivers": [{"name": "d", "nodeID": "a1"}]}});
            cluster.csi_nodes.insert("a1".into(), Arc::new(serde_json::from_value(csi).unwrap()));
            assert_eq!(schedule(&web, &cluster, 0).unwrap(), "a1");
        }

        #[test]
        fn a_volumes_zone_is_its_pods_zone() {
            let mut cluster = state(&json!({}));
            let zone = |zone: &str| json!({"metadata": {"labels": {"topology.kubernetes.io/zone": zone}}});
            cluster.set_node(node("a1", &zone("east")));
            cluster.set_node(node("b1", &zone("west")));
            let mut everywhere = zone("north__west");
            everywhere["spec"] = json!({"nodeAffinity": null});
            add_volume(&mut cluster, "disk", "a", &everywhere);
            add_claim(&mut cluster, "data", &bound("disk"));
            assert_eq!(schedule(&with_claims("web", &["data"]), &cluster, 0).unwrap(), "b1");
        }

        #[test]
        fn unusable_pvcs_give_reasons() {
            let mut cluster = state(&json!({}));
            let said = |cluster: &Cluster, pod: &PodInfo| schedule(pod, cluster, 0).unwrap_err().for_all.unwrap();
            add_claim(&mut cluster, "data", &json!({"status": {"phase": "Lost"}, "spec": {"volumeName": "v"}}));
            let lost = "persistentvolumeclaim \"data\" bound to non-existent persistentvolume \"v\"";
            assert_eq!(said(&cluster, &with_claims("web", &["data"])), lost);
            let template = json!({"volumeClaimTemplate": {"spec": {}}});
            let scratch = pod("web", &json!({"spec": {"volumes": [{"name": "tmp", "ephemeral": template}]}}));
            let waits = "waiting for ephemeral volume controller to create the persistentvolumeclaim \"web-tmp\"";
            assert_eq!(said(&cluster, &scratch), waits);
            add_claim(&mut cluster, "web-tmp", &json!({}));
            let foreign = "PVC default/web-tmp was not created for pod default/web (pod is not owner)";
            assert_eq!(said(&cluster, &scratch), foreign);
        }
    }

    #[test]
    fn anti_affinity_applies_to_nominated_pods() {
        let (plain, repelling) = (json!({}), inter_pod("podAntiAffinity", "zone"));
        for (nominee, incoming) in [(&plain, &repelling), (&repelling, &plain)] {
            let mut cluster = cluster(&["a1"]);
            cluster.nominate(Arc::new(pod("nominee", nominee)), "a1");
            assert!(message(&pod("p", incoming), &cluster).contains("anti-affinity rules"));
            cluster.clear_nomination("nominee");
            assert_eq!(schedule(&pod("p", incoming), &cluster, 0).unwrap(), "a1");
        }
    }
}
