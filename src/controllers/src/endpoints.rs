//! The EndpointSlice controller for Services with a selector. `legacy` writes their Endpoints objects.

mod backend;
mod endpoints_object;
mod hint_events;
mod hints;
mod legacy;
mod mirror;
mod pod_changes;
mod slices;
mod subsets;
mod trigger_time;

use std::collections::HashMap;
use std::sync::Arc;

use client::retry::optional;
use client::{Change, EventRecorder, EventType, Index, Informer, ObjectKey};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kube::api::{DeleteParams, PostParams};
use objects::pods::AnyPod;
use objects::pods::CachedPod;

use self::backend::{Backend, PortResolver};
use self::hint_events::HintEvents;
use self::hints::{CapacityCache, ZoneTopology};
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::expectations::Expectations;
use crate::pod_control;
use crate::runner::{Next, Reconcile};
use crate::selector_index::{self, HasSelector};
use crate::urgency::Urgency;

/// Managed slices by `namespace/service`.
const BY_SERVICE: Index<EndpointSlice> = Index {
    name: "service",
    values: |slice| service_of(&slice.metadata).map(|key| key.to_string()).into_iter().collect(),
};

/// Services with topology-aware routing, under the empty name.
const TOPOLOGY_AWARE: Index<Service> = Index {
    name: "topology-aware",
    values: |service| if hints::is_topology_aware(service) { vec![String::new()] } else { Vec::new() },
};

/// The service that a slice of ours belongs to.
fn service_of(meta: &ObjectMeta) -> Option<ObjectKey> {
    let labels = meta.labels.as_ref()?;
    let ours = labels.get(slices::MANAGED_BY).is_some_and(|manager| manager == slices::MANAGER);
    let name = labels.get(slices::SERVICE_NAME).filter(|_| ours)?;
    Some(ObjectKey::new(meta.namespace.clone().unwrap_or_default(), name.clone()))
}

struct Controller {
    context: Context,
    services: Informer<Service>,
    pods: Informer<CachedPod>,
    nodes: Informer<Node>,
    slices: Informer<EndpointSlice>,
    events: EventRecorder,
    expectations: Expectations,
    hint_events: HintEvents,
    capacity: CapacityCache,
}

pub(crate) fn start(context: &Context) {
    mirror::start(context);
    let (services, pods) = (context.informers.of::<Service>(), context.informers.of::<CachedPod>());
    let (slices, nodes) = (context.informers.of::<EndpointSlice>(), context.informers.of::<Node>());
    let queue = context.queue("endpoint-slice");
    context.feed_own(&services, &queue);
    pod_changes::feed(context, &queue, &legacy::start(context));
    let (behind, running, later) = (services.clone(), pods.clone(), queue.clone());
    let capacity = CapacityCache::default();
    let cached = capacity.clone();
    context.on_change(&nodes, move |change| {
        cached.observe(change.old().map(|old| &**old), change.object());
        for key in services_affected_by_node(change, &behind, &running) {
            later.add_with(Urgency::Batched, key);
        }
    });
    let later = queue.clone();
    context.on_change(&slices, move |change| {
        // A pod that became ready was batched if the cache still showed a ready endpoint.
        let lost_last = change.old().is_some_and(|old| pod_changes::has_ready_endpoint(old))
            && !pod_changes::has_ready_endpoint(change.object());
        let urgency = Urgency::immediate_if(lost_last || matches!(change, Change::Deleted(_)));
        let [new, old] = [Some(change.object()), change.old()].map(|slice| service_of(&slice?.metadata));
        let old = old.filter(|old| new.as_ref() != Some(old));
        new.into_iter().chain(old).for_each(|key| later.add_with(urgency, key));
    });
    let ready = vec![synced(&services), synced(&pods), synced(&slices), synced(&nodes)];
    let context = context.clone();
    let runner = context.clone();
    let (events, expectations) = (context.recorder("endpoint-slice-controller"), Expectations::default());
    let hint_events = HintEvents::default();
    let controller = Controller { context, services, pods, nodes, slices, events, expectations, hint_events, capacity };
    runner.run(queue, controller, ready);
}

fn selects(service: &Service, pod: &CachedPod) -> bool {
    service.selector_ref().is_some_and(|selector| selector.matches(&pod.metadata)) && pod.is_selectable()
}

/// Whether the controllers write the Service's EndpointSlices and Endpoints.
fn is_managed(service: &Service) -> bool {
    let is_external = service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some("ExternalName");
    !is_external && service.selector_ref().is_some() && service.metadata.deletion_timestamp.is_none()
}

/// The pods of a Service that has a selector.
fn selected_pods(pods: &Informer<CachedPod>, service: &Service) -> Result<Vec<Arc<CachedPod>>, ReconcileError> {
    let match_labels = service.spec.as_ref().and_then(|spec| spec.selector.clone());
    let selector = LabelSelector { match_labels, match_expressions: None };
    let mut selected = pods.by_label(Some(service.metadata.namespace.as_deref().unwrap_or_default()), &selector)?;
    selected.retain(|pod| pod.is_selectable());
    Ok(selected)
}

/// The Services affected by a node change: those with endpoints on a node whose zone changed, and those with
/// topology-aware routing if its capacity changed.
fn services_affected_by_node(
    change: &Change<Node>,
    services: &Informer<Service>,
    pods: &Informer<CachedPod>,
) -> Vec<ObjectKey> {
    let (node, old) = (change.object(), change.old());
    let mut near = Vec::new();
    if old.and_then(|old| hints::zone_of(old)) != hints::zone_of(node) {
        for pod in pods.bound_to(node.metadata.name.as_deref().unwrap_or_default()) {
            near.extend(selector_index::selecting(services, &pod.metadata));
        }
    }
    if old.is_none_or(|old| hints::zone_and_cpu(old) != hints::zone_and_cpu(node)) {
        near.extend(services.by_index(&TOPOLOGY_AWARE, ""));
    }
    near.iter().map(|service| ObjectKey::of(&**service)).collect()
}

/// Carries out a plan for the slices of `key`.
async fn write_slices(
    context: &Context,
    writes: &Expectations,
    key: &ObjectKey,
    plan: slices::Plan,
) -> Result<(), ReconcileError> {
    let api = context.api::<EndpointSlice>(&key.namespace);
    for slice in plan.update {
        let name = slice.metadata.name.as_deref().unwrap_or_default();
        let written = api.replace_meta(name, &PostParams::default(), &slice).await?;
        writes.expect_revision(key, written.revision);
    }
    for slice in plan.create {
        let written = api.create_meta(&PostParams::default(), &slice).await?;
        writes.expect_revision(key, written.revision);
    }
    for slice in plan.delete {
        let name = slice.metadata.name.as_deref().unwrap_or_default();
        optional(api.delete(name, &DeleteParams::default()).await)?;
        writes.expect_deletion(key, &*slice);
    }
    Ok(())
}

impl Controller {
    fn topology(&self, service: &Service, backends: &[(backend::Family, Backend)]) -> ZoneTopology {
        let zone = |name: &String| {
            let node = self.nodes.get("", name)?;
            Some((name.clone(), hints::zone_of(&node)?.to_owned()))
        };
        let zones: HashMap<String, String> =
            backends.iter().filter_map(|(_, backend)| zone(backend.node.as_ref()?)).collect();
        match hints::is_topology_aware(service) {
            true => ZoneTopology { zones, capacity: self.capacity.get(|| self.nodes.list()) },
            false => ZoneTopology { zones, ..ZoneTopology::default() },
        }
    }

    /// Records a warning event on the Service for a failed update.
    fn report(&self, key: &ObjectKey, service: &Service, error: &ReconcileError) {
        if let ReconcileError::Api(cause) = error
            && !error.is_expected()
        {
            let message = format!("Error updating Endpoint Slices for Service {key}: {}", pod_control::message(cause));
            self.events.event(service, EventType::Warning, "FailedToUpdateEndpointSlices", message);
        }
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(service) = self.services.get_key(&key) else {
            self.expectations.forget(&key);
            self.hint_events.unreported(&key, &[]);
            return Ok(Next::Done);
        };
        if !is_managed(&service) {
            return Ok(Next::Done);
        }
        if !self.expectations.satisfied(&key, &self.slices) {
            return Ok(Next::StaleCache);
        }
        let families = backend::families(&service);
        let selected = selected_pods(&self.pods, &service)?;
        let (mut targets, mut backends) = (PortResolver::new(&service), Vec::new());
        for family in &families {
            let on_pod = |pod: &Arc<CachedPod>| Some((*family, backend::backend(&mut targets, pod, *family)?));
            backends.extend(selected.iter().filter_map(on_pod));
        }
        drop(targets);
        let existing = self.slices.by_index(&BY_SERVICE, &key.to_string());
        let mut plan = slices::plan(&service, &backends, &families, &existing, &self.topology(&service, &backends));
        trigger_time::annotate(&mut plan, &service, &selected, &existing);
        for obstacle in self.hint_events.unreported(&key, &plan.hint_errors) {
            self.events.event(&*service, EventType::Warning, "TopologyAwareHintsDisabled", obstacle);
        }
        if let Err(error) = write_slices(&self.context, &self.expectations, &key, plan).await {
            self.report(&key, &service, &error);
            return Err(error);
        }
        Ok(Next::Done)
    }
}

/// The endpoints controller against the fake API server, and shared fixtures.
#[cfg(test)]
mod tests {
    use client::testing::{Failure, FakeApi};
    use client::{Informers, ObjectKey};
    use k8s_openapi::api::core::v1::{Endpoints, Event, Node, Service};
    use k8s_openapi::api::discovery::v1::EndpointSlice;
    use objects::pods::CachedPod;
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::slices::Plan;
    use crate::Config;
    use crate::context::Context;
    use crate::expectations::Expectations;
    use crate::pods::fixture;

    pub(super) fn service() -> Service {
        serde_json::from_value(json!({
            "metadata": {"name": "web", "namespace": "ns", "uid": "svc"},
            "spec": {"selector": {"app": "web"}, "clusterIP": "10.43.0.7", "ipFamilies": ["IPv4"],
                     "ports": [{"port": 80, "targetPort": "http", "protocol": "TCP"}]}
        }))
        .unwrap()
    }

    pub(super) fn pod(name: &str, address: &str, ready: bool) -> CachedPod {
        let pod = if ready { fixture::ready(name, "n1", 0) } else { fixture::pod(name, "Running") };
        let mut pod = fixture::labelled(pod, &[("app", "web")]);
        pod.status.as_mut().unwrap().pod_ip = Some(address.into());
        let ports = json!([{"name": "c", "ports": [{"name": "http", "containerPort": 8080}]}]);
        pod.spec.as_mut().unwrap().containers = serde_json::from_value(ports).unwrap();
        pod
    }

    #[tokio::test]
    async fn both_objects_follow_the_pods_of_a_service() {
        let fake = FakeApi::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        super::start(&context);
        fake.put(&service()).unwrap();
        fake.put(&pod("a", "10.0.0.1", true)).unwrap();
        let slice_addresses = |f: &FakeApi| -> Vec<String> {
            f.list::<EndpointSlice>()
                .into_iter()
                .flat_map(|s| s.endpoints)
                .flatten()
                .flat_map(|e| e.addresses)
                .collect()
        };
        fake.wait_for(|f| (slice_addresses(f) == ["10.0.0.1"]).then_some(())).await.expect("first pod");
        fake.put(&pod("b", "10.0.0.2", true)).unwrap();
        fake.wait_for(|f| (slice_addresses(f).len() == 2).then_some(())).await.expect("second pod");
        fake.delete::<CachedPod>("ns", "a").unwrap();
        fake.put(&{
            let mut gone = pod("a", "10.0.0.1", true);
            gone.status.as_mut().unwrap().phase = Some("Succeeded".into());
            gone
        })
        .unwrap();
        fake.wait_for(|f| (slice_addresses(f) == ["10.0.0.2"]).then_some(())).await.expect("first pod ended");
        let listed = |f: &FakeApi| f.get::<Endpoints>("ns", "web")?.subsets?.first()?.addresses.clone();
        fake.wait_for(|f| listed(f).filter(|a| a.len() == 1 && a[0].ip == "10.0.0.2")).await.expect("endpoints");
        fake.delete::<Service>("ns", "web").unwrap();
        fake.wait_for(|f| f.get::<Endpoints>("ns", "web").is_none().then_some(())).await.expect("endpoints gone");
    }

    #[tokio::test]
    async fn node_zone_change_updates_endpoints() {
        let fake = FakeApi::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        super::start(&context);
        let node = |labels: serde_json::Value| -> Node {
            serde_json::from_value(json!({"metadata": {"name": "n1", "labels": labels}})).unwrap()
        };
        fake.put(&node(json!({}))).unwrap();
        fake.put(&service()).unwrap();
        fake.put(&pod("a", "10.0.0.1", true)).unwrap();
        let zones = |f: &FakeApi| -> Vec<Option<String>> {
            f.list::<EndpointSlice>().into_iter().flat_map(|s| s.endpoints).flatten().map(|e| e.zone).collect()
        };
        fake.wait_for(|f| (zones(f) == [None::<String>]).then_some(())).await.expect("an endpoint without a zone");
        fake.put(&node(json!({"topology.kubernetes.io/zone": "east"}))).unwrap();
        fake.wait_for(|f| (zones(f) == [Some("east".to_owned())]).then_some(())).await.expect("its zone");
    }

    #[tokio::test]
    async fn failed_slice_update_records_event() {
        let fake = FakeApi::new();
        fake.fail_once("POST", "/endpointslices", Failure::new(403, "Forbidden", "exceeded quota"));
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        super::start(&Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new()));
        fake.put(&service()).unwrap();
        let is_it = |event: &Event| event.reason.as_deref() == Some("FailedToUpdateEndpointSlices");
        let told = fake.wait_for(|f| f.list::<Event>().into_iter().find(is_it)).await.expect("an event");
        assert_eq!(told.message.unwrap(), "Error updating Endpoint Slices for Service ns/web: exceeded quota");
    }

    #[tokio::test]
    async fn failed_slice_deletion_does_not_block_updates() {
        let fake = FakeApi::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        let old = json!({"metadata": {"name": "old", "namespace": "ns"}, "addressType": "IPv4", "endpoints": []});
        fake.put(&serde_json::from_value::<EndpointSlice>(old).unwrap()).unwrap();
        let known = context.informers.of::<EndpointSlice>();
        assert!(known.until("ns", "old", |_| true).await);
        fake.fail_once("DELETE", "/endpointslices", Failure::new(500, "InternalError", "a webhook does not answer"));
        let (writes, key) = (Expectations::default(), ObjectKey::new("ns", "web"));
        let plan = || Plan { delete: vec![known.get("ns", "old").unwrap()], ..Plan::default() };
        assert!(super::write_slices(&context, &writes, &key, plan()).await.is_err());
        assert!(writes.satisfied(&key, &known));
        super::write_slices(&context, &writes, &key, plan()).await.unwrap();
        assert!(fake.list::<EndpointSlice>().is_empty());
    }

    #[test]
    fn ignores_mirror_pods() {
        let mut shown = pod("a", "10.0.0.1", true);
        assert!(super::selects(&service(), &shown));
        shown.metadata.annotations = Some([("kubernetes.io/config.mirror".to_owned(), "x".to_owned())].into());
        assert!(!super::selects(&service(), &shown));
    }

    #[tokio::test(start_paused = true)]
    async fn busy_service_batches_additions_but_not_removals() {
        let fake = FakeApi::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        super::start(&Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new()));
        fake.put(&service()).unwrap();
        let mut ticks = tokio::time::interval(std::time::Duration::from_millis(5));
        for number in 0..90 {
            ticks.tick().await;
            fake.put(&pod(&format!("p{number}"), &format!("10.0.0.{number}"), true)).unwrap();
        }
        let removed = tokio::time::Instant::now();
        fake.put(&pod("p0", "10.0.0.0", false)).unwrap();
        let has_followed = |f: &FakeApi| {
            let endpoints = f.list::<EndpointSlice>().pop()?.endpoints?;
            let ready = endpoints.iter().filter(|e| e.conditions.as_ref().is_some_and(|c| c.ready == Some(true)));
            (endpoints.len() == 90 && ready.count() == 89).then_some(())
        };
        fake.wait_for(has_followed).await.expect("all pods, one of them not ready");
        assert!(removed.elapsed().as_millis() < 100, "{:?}", removed.elapsed());
        let listed = |f: &FakeApi| f.get::<Endpoints>("ns", "web")?.subsets?.pop()?.not_ready_addresses;
        fake.wait_for(listed).await.expect("the Endpoints object follows");
        let written = fake.writes().iter().filter(|write| write.contains("/endpointslices")).count();
        assert!(written < 45, "{written} writes for 90 pods");
    }
}
