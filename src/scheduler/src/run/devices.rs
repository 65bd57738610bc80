//! Applies DRA events and requeues the affected pods. Assumed allocations are written by [`super::claim_prebind`].

use super::Scheduler;
use super::claim_prebind::ClaimPreBind;
use crate::cycle::FitError;
use crate::plugins::{CLAIM_UNAVAILABLE, Rejection, SHARE_ID_PLACEHOLDER, reservations};
use crate::pod_groups::group_of;
use crate::queue::Trigger;
use crate::state::PodInfo;
use client::{Change, Informers, Subscription};
use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{
    DeviceClass, DeviceTaintRule, ResourceClaim, ResourceClaimConsumerReference, ResourceSlice,
};
use kube::ResourceExt;
use objects::devices::{consumers, is_allocated, is_group};
use objects::pods::CachedPod;
use std::sync::Arc;

pub(super) enum DeviceChange {
    Slice(Change<ResourceSlice>),
    Class(Change<DeviceClass>),
    TaintRule(Change<DeviceTaintRule>),
    Claim(Change<ResourceClaim>),
}

/// Subscriptions to the DRA resources.
pub(super) struct DeviceChanges {
    slices: Subscription<ResourceSlice>,
    classes: Subscription<DeviceClass>,
    taint_rules: Subscription<DeviceTaintRule>,
    claims: Subscription<ResourceClaim>,
}

impl DeviceChanges {
    pub(super) async fn synced(informers: &Informers) -> Self {
        let (slices, classes, claims) = (informers.of(), informers.of(), informers.of());
        let taint_rules = informers.of();
        tokio::join!(slices.synced(), classes.synced(), claims.synced(), taint_rules.synced());
        let (slices, classes, claims) = (slices.subscribe(), classes.subscribe(), claims.subscribe());
        Self { slices, classes, taint_rules: taint_rules.subscribe(), claims }
    }

    /// The next change; `None` once all informers are stopped. Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<DeviceChange> {
        tokio::select! {
            Some(change) = self.slices.next() => Some(DeviceChange::Slice(change)),
            Some(change) = self.classes.next() => Some(DeviceChange::Class(change)),
            Some(change) = self.taint_rules.next() => Some(DeviceChange::TaintRule(change)),
            Some(change) = self.claims.next() => Some(DeviceChange::Claim(change)),
            else => None,
        }
    }

    /// The next change if one is pending.
    pub(super) fn try_next(&mut self) -> Option<DeviceChange> {
        let change = self.classes.try_next().map(DeviceChange::Class);
        let change = change.or_else(|| self.taint_rules.try_next().map(DeviceChange::TaintRule));
        let change = change.or_else(|| self.slices.try_next().map(DeviceChange::Slice));
        change.or_else(|| self.claims.try_next().map(DeviceChange::Claim))
    }
}

/// The names of the pod's ResourceClaims, including the generated ones.
fn claim_names(pod: &PodInfo) -> impl Iterator<Item = &str> {
    let named = pod.spec().into_iter().flat_map(|spec| spec.resource_claims.iter().flatten());
    let generated = pod.pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    let generated = generated.filter_map(|one| one.resource_claim_name.as_deref());
    named.filter_map(|one| one.resource_claim_name.as_deref()).chain(generated)
}

fn uses(pod: &PodInfo, claim: &ResourceClaim) -> bool {
    // This runs for every waiting pod that uses devices, on each claim change.
    claim.metadata.namespace.as_deref() == Some(pod.namespace())
        && claim_names(pod).any(|name| claim.metadata.name.as_deref() == Some(name))
}

impl Scheduler {
    pub(super) fn device_changed(&mut self, change: DeviceChange) {
        match change {
            DeviceChange::Slice(change) => {
                let same = change.old().is_some_and(|old| {
                    let new = change.object();
                    old.spec == new.spec && old.metadata.annotations == new.metadata.annotations
                });
                match change {
                    Change::Deleted(slice) => self.cluster.devices.remove_slice(&slice),
                    Change::Added(new) | Change::Modified { new, .. } => self.cluster.devices.set_slice(new),
                }
                if !same {
                    self.queue.requeue_for(&Trigger::Devices, Timestamp::now(), |_| true);
                }
            }
            DeviceChange::Class(change) => {
                let (name, classes) = (change.object().name_any(), &mut self.cluster.devices.classes);
                match change {
                    Change::Deleted(_) => drop(classes.remove(&name)),
                    Change::Added(new) | Change::Modified { new, .. } => drop(classes.insert(name, new)),
                }
                self.queue.release(&Trigger::Devices, |_| true);
                self.queue.requeue_for(&Trigger::Devices, Timestamp::now(), |_| true);
                self.queue.requeue_shapes(Timestamp::now(), |pod| !pod.requests.other.is_empty());
            }
            DeviceChange::TaintRule(change) => {
                let (name, rules) = (change.object().name_any(), &mut self.cluster.devices.taint_rules);
                match change {
                    Change::Deleted(_) => drop(rules.remove(&name)),
                    Change::Added(new) | Change::Modified { new, .. } => drop(rules.insert(name, new)),
                }
                self.queue.requeue_for(&Trigger::Devices, Timestamp::now(), |_| true);
            }
            DeviceChange::Claim(change) => self.device_claim_changed(change),
        }
    }

    fn device_claim_changed(&mut self, change: Change<ResourceClaim>) {
        let claim = change.object().clone();
        let gone = matches!(change, Change::Deleted(_));
        if gone {
            self.cluster.devices.remove_claim(&claim);
        } else {
            self.cluster.devices.observe_claim(&claim, |pod| self.queue.contains(pod));
            self.cluster.devices.set_claim(claim.clone());
        }
        let concerned = |pod: &PodInfo| uses(pod, &claim);
        self.queue.release(&Trigger::Devices, concerned);
        // Deallocated devices may help any pod.
        let former = change.old().map_or(&claim, |old| old);
        if is_allocated(former) && (gone || !is_allocated(&claim)) {
            self.queue.release(&Trigger::Devices, |_| true);
            self.queue.requeue_for(&Trigger::Devices, Timestamp::now(), |_| true);
        } else {
            self.queue.requeue_for(&Trigger::Devices, Timestamp::now(), concerned);
        }
    }

    /// Releases a pod once its status names its generated claims.
    pub(super) fn claims_named(&mut self, change: &Change<CachedPod>, uid: &str) {
        let names = |pod: &CachedPod| pod.status.as_ref().and_then(|status| status.resource_claim_statuses.clone());
        if change.old().is_some_and(|old| names(old) != names(change.object())) {
            self.queue.release_pod(uid);
        }
    }

    /// Assumes the allocations that made the node fit.
    pub(super) fn assume_devices(&mut self, pod: &PodInfo, node: &str) {
        if !pod.wants_devices() {
            return;
        }
        let mut grants = reservations(pod, &self.cluster, node);
        for grant in &mut grants {
            let devices = grant.allocation.iter_mut().filter_map(|allocation| allocation.devices.as_mut());
            for result in devices.flat_map(|devices| devices.results.iter_mut().flatten()) {
                if result.share_id.as_deref() == Some(SHARE_ID_PLACEHOLDER) {
                    result.share_id = Some(uuid::Uuid::new_v4().to_string());
                }
            }
        }
        self.cluster.devices.assume(pod.uid(), grants);
    }

    /// Reverts the pod's assumed allocations. No claim event follows, so waiting pods are requeued here.
    pub(super) fn revert_devices(&mut self, uid: &str) {
        if self.cluster.devices.revert(uid) {
            self.queue.release(&Trigger::Devices, |_| true);
            self.queue.requeue_for(&Trigger::Devices, Timestamp::now(), |_| true);
        }
    }

    /// Writes the pod's claims, then binds it.
    pub(super) fn bind(&mut self, pod: Arc<PodInfo>, node: String) {
        let reservations = self.cluster.devices.take_for_binding(pod.uid());
        let leftover_claims = if pod.wants_devices() { self.cluster.devices.claims_left_by(&pod) } else { Vec::new() };
        let group = self.cluster.group(&pod).cloned();
        let delivery = ClaimPreBind { reservations, leftover_claims, claims: self.device_claims.clone(), group };
        self.writer.bind(pod, node, delivery);
    }

    /// Deallocates a claim that pins an unschedulable pod: its own, or its group's if no member is scheduled. Returns
    /// false if there is none.
    pub(super) fn deallocate_pinning_claim(&self, pod: &Arc<PodInfo>, fit_error: &FitError) -> bool {
        let mut reasons = fit_error.rejections.values().flat_map(Rejection::reasons);
        if !reasons.any(|reason| reason == CLAIM_UNAVAILABLE) {
            return false;
        }
        let idle = group_of(pod).filter(|group| self.cluster.placed_of(group).next().is_none());
        let is_free = |user: &ResourceClaimConsumerReference| {
            user.uid == pod.uid() || (is_group(user) && idle.as_ref().is_some_and(|(_, name)| *name == user.name))
        };
        let is_own = |claim: &&Arc<ResourceClaim>| is_allocated(claim) && consumers(claim).iter().all(is_free);
        // Releasing one claim is enough to allow a new attempt.
        let claim = claim_names(pod).filter_map(|name| self.cluster.devices.claim(pod.namespace(), name)).find(is_own);
        if let Some(claim) = claim {
            self.writer.free(pod.clone(), claim.clone());
        }
        claim.is_some()
    }
}

/// The scheduler against the fake API server: claims are allocated before the pod is bound.
#[cfg(test)]
mod tests {
    use crate::Config;
    use client::Informers;
    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
    use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
    use k8s_openapi::api::scheduling::v1beta1::PodGroup;
    use k8s_openapi::api::storage::v1::StorageClass;
    use k8s_openapi::serde::{Serialize, de::DeserializeOwned};
    use objects::devices::{FINALIZER, consumers, is_allocated, is_extended_claim, is_group, is_reserved_for};
    use objects::pods::CachedPod;
    use objects::volumes::{SELECTED_NODE, annotation};
    use serde_json::{Value, json};
    use tokio_util::sync::CancellationToken;

    fn put<K>(fake: &FakeApi, object: Value)
    where
        K: kube::Resource<DynamicType = ()> + Serialize + DeserializeOwned,
    {
        fake.put(&serde_json::from_value::<K>(object).unwrap()).unwrap();
    }

    /// One node with two GPUs.
    fn cluster(fake: &FakeApi) {
        let allocatable = json!({"cpu": "2", "memory": "4Gi", "pods": "9"});
        put::<Node>(fake, json!({"metadata": {"name": "n1"}, "status": {"allocatable": allocatable}}));
        put::<DeviceClass>(fake, json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "v.com/gpu"}}));
        let pool = json!({"name": "n1", "generation": 1, "resourceSliceCount": 1});
        let devices = json!([{"name": "gpu-0"}, {"name": "gpu-1"}]);
        let spec = json!({"driver": "v.com", "nodeName": "n1", "pool": pool, "devices": devices});
        put::<ResourceSlice>(fake, json!({"metadata": {"name": "n1"}, "spec": spec}));
    }

    fn device_of(claim: &ResourceClaim) -> Option<String> {
        let allocation = claim.status.as_ref()?.allocation.as_ref()?;
        allocation.devices.as_ref()?.results.as_ref()?.first().map(|result| result.device.clone())
    }

    #[tokio::test]
    async fn pods_are_bound_with_devices_of_one_pool() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        cluster(&fake);
        let running = crate::run(fake.client(), Informers::new(fake.client()), Config::default(), stop.clone());
        let running = tokio::spawn(running);
        let exact = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1});
        let spec = json!({"devices": {"requests": [{"name": "gpu", "exactly": exact}]}});
        put::<ResourceClaim>(&fake, json!({"metadata": {"name": "c", "namespace": "ns", "uid": "c"}, "spec": spec}));
        let claims = json!([{"name": "gpu", "resourceClaimName": "c"}]);
        let spec = json!({"containers": [{"name": "c"}], "resourceClaims": claims});
        put::<CachedPod>(&fake, json!({"metadata": {"name": "new", "namespace": "ns", "uid": "new"}, "spec": spec}));
        let node = |name: &'static str| move |fake: &FakeApi| fake.get::<CachedPod>("ns", name)?.spec?.node_name;
        assert_eq!(fake.wait_for(node("new")).await.expect("a node"), "n1");
        let claim: ResourceClaim = fake.get("ns", "c").unwrap();
        assert!(is_allocated(&claim) && is_reserved_for(&claim, "new"));
        assert_eq!(claim.metadata.finalizers.as_deref().unwrap_or_default(), [FINALIZER]);

        let spec = json!({"containers": [{"name": "c", "resources": {"requests": {"v.com/gpu": "1"}}}]});
        put::<CachedPod>(&fake, json!({"metadata": {"name": "old", "namespace": "ns", "uid": "old"}, "spec": spec}));
        assert_eq!(fake.wait_for(node("old")).await.expect("a node"), "n1");
        let made = fake.list::<ResourceClaim>().into_iter().find(is_extended_claim).expect("a claim for the old pod");
        assert_ne!(device_of(&made), device_of(&claim), "each has its own");
        let status =
            fake.get::<CachedPod>("ns", "old").unwrap().status.unwrap().extended_resource_claim_status.unwrap();
        assert_eq!(Some(status.resource_claim_name), made.metadata.name);
        assert_eq!(status.request_mappings[0].container_name, "c");
        stop.cancel();
        running.await.unwrap();
    }

    #[tokio::test]
    async fn ignores_pod_until_its_claims_exist() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        cluster(&fake);
        let claims = json!([{"name": "gpu", "resourceClaimTemplateName": "t"}]);
        let spec = json!({"containers": [{"name": "c"}], "resourceClaims": claims});
        let mut pod = json!({"metadata": {"name": "a", "namespace": "ns", "uid": "a"}, "spec": spec});
        put::<CachedPod>(&fake, pod.clone());
        let running = crate::run(fake.client(), Informers::new(fake.client()), Config::default(), stop.clone());
        let running = tokio::spawn(running);
        let node = |name: &'static str| move |fake: &FakeApi| fake.get::<CachedPod>("ns", name)?.spec?.node_name;
        let spec = json!({"containers": [{"name": "c"}]});
        put::<CachedPod>(&fake, json!({"metadata": {"name": "b", "namespace": "ns", "uid": "b"}, "spec": spec}));
        assert_eq!(fake.wait_for(node("b")).await.expect("a node"), "n1");
        assert_eq!(fake.get::<CachedPod>("ns", "a").unwrap().status, None);
        pod["status"] = json!({"resourceClaimStatuses": [{"name": "gpu"}]});
        put::<CachedPod>(&fake, pod);
        assert_eq!(fake.wait_for(node("a")).await.expect("a node"), "n1");
        stop.cancel();
        running.await.unwrap();
    }

    #[tokio::test]
    async fn claim_assumed_for_deleted_pod_goes_to_next() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        cluster(&fake);
        let class =
            json!({"metadata": {"name": "local"}, "provisioner": "p", "volumeBindingMode": "WaitForFirstConsumer"});
        put::<StorageClass>(&fake, class);
        let size = json!({"requests": {"storage": "1Gi"}});
        let spec = json!({"storageClassName": "local", "accessModes": ["ReadWriteOnce"], "resources": size});
        let data = json!({"metadata": {"name": "data", "namespace": "ns", "uid": "d"}, "spec": spec});
        put::<PersistentVolumeClaim>(&fake, data);
        let exact = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1});
        let spec = json!({"devices": {"requests": [{"name": "gpu", "exactly": exact}]}});
        put::<ResourceClaim>(&fake, json!({"metadata": {"name": "c", "namespace": "ns", "uid": "c"}, "spec": spec}));
        let pod = |name: &str, volumes: Value| {
            let claims = json!([{"name": "gpu", "resourceClaimName": "c"}]);
            let spec = json!({"containers": [{"name": "c"}], "resourceClaims": claims, "volumes": volumes});
            json!({"metadata": {"name": name, "namespace": "ns", "uid": name}, "spec": spec})
        };
        let running = crate::run(fake.client(), Informers::new(fake.client()), Config::default(), stop.clone());
        let running = tokio::spawn(running);
        // Its volume is never provisioned, so its devices stay assumed.
        put::<CachedPod>(&fake, pod("first", json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}])));
        let selected = |fake: &FakeApi| {
            let claim = fake.get::<PersistentVolumeClaim>("ns", "data")?;
            annotation(&claim.metadata, SELECTED_NODE).map(str::to_owned)
        };
        assert_eq!(fake.wait_for(selected).await.expect("a node for the volume"), "n1");
        put::<CachedPod>(&fake, pod("second", json!([])));
        let refused = |fake: &FakeApi| fake.get::<CachedPod>("ns", "second")?.status?.conditions;
        assert!(fake.wait_for(refused).await.is_some(), "it is told why it waits");
        fake.delete::<CachedPod>("ns", "first").unwrap();
        let node = |fake: &FakeApi| fake.get::<CachedPod>("ns", "second")?.spec?.node_name;
        assert_eq!(fake.wait_for(node).await.expect("a node"), "n1");
        stop.cancel();
        running.await.unwrap();
    }

    #[tokio::test]
    async fn gang_resumes_once_claims_exist() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        cluster(&fake);
        let spec = json!({"schedulingPolicy": {"gang": {"minCount": 1}}});
        put::<PodGroup>(&fake, json!({"metadata": {"name": "train", "namespace": "ns"}, "spec": spec}));
        let claims = json!([{"name": "gpu", "resourceClaimTemplateName": "t"}]);
        let group = json!({"podGroupName": "train"});
        let spec = json!({"containers": [{"name": "c"}], "resourceClaims": claims, "schedulingGroup": group});
        let mut pod = json!({"metadata": {"name": "a", "namespace": "ns", "uid": "a"}, "spec": spec});
        put::<CachedPod>(&fake, pod.clone());
        let running = crate::run(fake.client(), Informers::new(fake.client()), Config::default(), stop.clone());
        let running = tokio::spawn(running);
        let refused = |fake: &FakeApi| fake.get::<CachedPod>("ns", "a")?.status?.conditions;
        let conditions = fake.wait_for(refused).await.expect("it is told that it waits");
        // Only the status changes: it lists the claim as not needing a ResourceClaim.
        pod["status"] = json!({"conditions": conditions, "resourceClaimStatuses": [{"name": "gpu"}]});
        put::<CachedPod>(&fake, pod);
        let node = |fake: &FakeApi| fake.get::<CachedPod>("ns", "a")?.spec?.node_name;
        assert_eq!(fake.wait_for(node).await.expect("a node"), "n1");
        stop.cancel();
        running.await.unwrap();
    }

    #[tokio::test]
    async fn a_gang_shares_a_claim_that_has_no_devices_yet() {
        const MEMBERS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        cluster(&fake);
        let exact = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1});
        let spec = json!({"devices": {"requests": [{"name": "gpu", "exactly": exact}]}});
        put::<ResourceClaim>(&fake, json!({"metadata": {"name": "c", "namespace": "ns", "uid": "c"}, "spec": spec}));
        let spec = json!({"schedulingPolicy": {"gang": {"minCount": MEMBERS.len()}}});
        put::<PodGroup>(&fake, json!({"metadata": {"name": "train", "namespace": "ns"}, "spec": spec}));
        for name in MEMBERS {
            let claims = json!([{"name": "gpu", "resourceClaimName": "c"}]);
            let group = json!({"podGroupName": "train"});
            let spec = json!({"containers": [{"name": "c"}], "resourceClaims": claims, "schedulingGroup": group});
            put::<CachedPod>(&fake, json!({"metadata": {"name": name, "namespace": "ns", "uid": name}, "spec": spec}));
        }
        let running = crate::run(fake.client(), Informers::new(fake.client()), Config::default(), stop.clone());
        let running = tokio::spawn(running);
        let node = |fake: &FakeApi, name: &str| fake.get::<CachedPod>("ns", name)?.spec?.node_name;
        let all = |fake: &FakeApi| MEMBERS.iter().map(|name| node(fake, name)).collect::<Option<Vec<_>>>();
        fake.wait_for(all).await.expect("nodes for all");
        let claim: ResourceClaim = fake.get("ns", "c").unwrap();
        assert!(is_allocated(&claim) && MEMBERS.iter().all(|name| is_reserved_for(&claim, name)));
        stop.cancel();
        running.await.unwrap();
    }

    #[tokio::test]
    async fn a_groups_claim_is_reserved_for_the_group_alone() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        cluster(&fake);
        let exact = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1});
        let spec = json!({"devices": {"requests": [{"name": "gpu", "exactly": exact}]}});
        put::<ResourceClaim>(&fake, json!({"metadata": {"name": "c", "namespace": "ns", "uid": "c"}, "spec": spec}));
        let claims = json!([{"name": "gpu", "resourceClaimName": "c"}]);
        let spec = json!({"schedulingPolicy": {"gang": {"minCount": 2}}, "resourceClaims": claims});
        put::<PodGroup>(&fake, json!({"metadata": {"name": "train", "namespace": "ns", "uid": "g"}, "spec": spec}));
        let member = |name: &str| {
            let group = json!({"podGroupName": "train"});
            let spec = json!({"containers": [{"name": "c"}], "resourceClaims": claims, "schedulingGroup": group});
            put::<CachedPod>(&fake, json!({"metadata": {"name": name, "namespace": "ns", "uid": name}, "spec": spec}));
        };
        ["a", "b"].into_iter().for_each(member);
        let running = crate::run(fake.client(), Informers::new(fake.client()), Config::default(), stop.clone());
        let running = tokio::spawn(running);
        let node = |name: &'static str| move |fake: &FakeApi| fake.get::<CachedPod>("ns", name)?.spec?.node_name;
        for name in ["a", "b"] {
            fake.wait_for(node(name)).await.expect("a node");
        }
        member("c");
        fake.wait_for(node("c")).await.expect("a node for one more");
        let users = consumers(&fake.get::<ResourceClaim>("ns", "c").unwrap()).to_vec();
        assert!(users.len() == 1 && is_group(&users[0]) && users[0].uid == "g", "{users:?}");
        stop.cancel();
        running.await.unwrap();
    }

    #[tokio::test]
    async fn unscheduled_group_deallocates_unreachable_devices() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        cluster(&fake);
        let exact = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1});
        let spec = json!({"devices": {"requests": [{"name": "gpu", "exactly": exact}]}});
        let gone = json!({"key": "metadata.name", "operator": "In", "values": ["gone"]});
        let result = json!({"request": "gpu", "driver": "v.com", "pool": "gone", "device": "gpu-0"});
        let allocation =
            json!({"nodeSelector": {"nodeSelectorTerms": [{"matchFields": [gone]}]}, "devices": {"results": [result]}});
        let user = json!({"apiGroup": "scheduling.k8s.io", "resource": "podgroups", "name": "train", "uid": "g"});
        let status = json!({"allocation": allocation, "reservedFor": [user]});
        let meta = json!({"name": "c", "namespace": "ns", "uid": "c"});
        put::<ResourceClaim>(&fake, json!({"metadata": meta, "spec": spec, "status": status}));
        let claims = json!([{"name": "gpu", "resourceClaimName": "c"}]);
        let spec = json!({"schedulingPolicy": {"gang": {"minCount": 1}}, "resourceClaims": claims});
        put::<PodGroup>(&fake, json!({"metadata": {"name": "train", "namespace": "ns", "uid": "g"}, "spec": spec}));
        let group = json!({"podGroupName": "train"});
        let spec = json!({"containers": [{"name": "c"}], "resourceClaims": claims, "schedulingGroup": group});
        put::<CachedPod>(&fake, json!({"metadata": {"name": "a", "namespace": "ns", "uid": "a"}, "spec": spec}));
        let running = crate::run(fake.client(), Informers::new(fake.client()), Config::default(), stop.clone());
        let running = tokio::spawn(running);
        let node = |fake: &FakeApi| fake.get::<CachedPod>("ns", "a")?.spec?.node_name;
        assert_eq!(fake.wait_for(node).await.expect("a node"), "n1");
        stop.cancel();
        running.await.unwrap();
    }
}
