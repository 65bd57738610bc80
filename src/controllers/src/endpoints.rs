//! The EndpointSlice and Endpoints controller for Services with a selector. One reconciliation updates both kinds.

mod backend;
mod endpoints_object;
mod hint_events;
mod hints;
mod mirror;
mod slices;
mod subsets;
mod trigger_time;

use std::collections::HashMap;
use std::sync::Arc;

use client::retry::{is_not_found, optional};
use client::{Change, EventRecorder, EventType, Index, Informer, ObjectKey};
use k8s_openapi::api::core::v1::{Endpoints, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, PostParams};
use objects::pods::is_selectable;

use self::backend::{Backend, PortResolver};
use self::hint_events::HintEvents;
use self::hints::ZoneTopology;
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::expectations::Expectations;
use crate::pod_control;
use crate::pods;
use crate::runner::{Next, Reconcile};

/// Managed slices by `namespace/service`.
const BY_SERVICE: Index<EndpointSlice> = Index {
    name: "service",
    values: |slice| service_of(&slice.metadata).map(|key| key.to_string()).into_iter().collect(),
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
    pods: Informer<Pod>,
    nodes: Informer<Node>,
    slices: Informer<EndpointSlice>,
    endpoints: Informer<Endpoints>,
    events: EventRecorder,
    expectations: Expectations,
    hint_events: HintEvents,
}

pub(crate) fn start(context: &Context) {
    mirror::start(context);
    let (services, pods) = (context.informers.of::<Service>(), context.informers.of::<Pod>());
    let (slices, endpoints) = (context.informers.of::<EndpointSlice>(), context.informers.of::<Endpoints>());
    let nodes = context.informers.of::<Node>();
    let queue = context.queue("endpoint-slice");
    context.feed_own(&services, &queue);
    let selecting = services.clone();
    context.feed(&pods, &queue, move |change| services_of(change, &selecting));
    let (behind, running) = (services.clone(), pods.clone());
    context.feed(&nodes, &queue, move |change| services_affected_by_node(change, &behind, &running));
    context.feed(&slices, &queue, |change| {
        let states = [Some(change.object()), change.old()].into_iter().flatten();
        states.filter_map(|slice| service_of(&slice.metadata)).collect()
    });
    context.feed(&endpoints, &queue, |change| match change {
        Change::Added(_) => Vec::new(),
        Change::Modified { new: object, .. } | Change::Deleted(object) => vec![ObjectKey::of(&**object)],
    });
    let ready = vec![synced(&services), synced(&pods), synced(&slices), synced(&endpoints), synced(&nodes)];
    let context = context.clone();
    let runner = context.clone();
    let (events, expectations) = (context.recorder("endpoint-slice-controller"), Expectations::default());
    let hint_events = HintEvents::default();
    let controller =
        Controller { context, services, pods, nodes, slices, endpoints, events, expectations, hint_events };
    runner.run(queue, controller, ready);
}

fn selects(service: &Service, pod: &Pod) -> bool {
    let selector = service.spec.as_ref().and_then(|s| s.selector.as_ref()).filter(|s| !s.is_empty());
    is_selectable(pod)
        && selector.is_some_and(|selector| selector.iter().all(|(name, value)| pods::label(pod, name) == Some(value)))
}

/// The Services that select, or selected, a changed pod.
fn services_of(change: &Change<Pod>, services: &Informer<Service>) -> Vec<ObjectKey> {
    let (pod, old) = (change.object(), change.old());
    if let Some(old) = old
        && !affects_endpoints(old, pod)
    {
        return Vec::new();
    }
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let behind = |service: &Service| selects(service, pod) || old.is_some_and(|old| selects(service, old));
    services.in_namespace(namespace).iter().filter(|s| behind(s)).map(|s| ObjectKey::of(&**s)).collect()
}

/// The Services affected by a node change: those with endpoints on a node whose zone changed, and those with
/// topology-aware routing if its capacity changed.
fn services_affected_by_node(
    change: &Change<Node>,
    services: &Informer<Service>,
    pods: &Informer<Pod>,
) -> Vec<ObjectKey> {
    let (node, old) = (change.object(), change.old());
    let mut near = Vec::new();
    if old.and_then(|old| hints::zone_of(old)) != hints::zone_of(node) {
        for pod in pods.on_node(node.metadata.name.as_deref().unwrap_or_default()) {
            let all = services.in_namespace(pod.metadata.namespace.as_deref().unwrap_or_default());
            near.extend(all.iter().filter(|service| selects(service, &pod)).map(|service| ObjectKey::of(&**service)));
        }
    }
    if old.is_none_or(|old| hints::zone_and_cpu(old) != hints::zone_and_cpu(node)) {
        let all = services.list();
        near.extend(
            all.iter().filter(|service| hints::is_topology_aware(service)).map(|service| ObjectKey::of(&**service)),
        );
    }
    near
}

/// Whether a pod update can change the endpoints of a Service.
fn affects_endpoints(old: &Pod, new: &Pod) -> bool {
    let face = |pod: &Pod| (pods::is_ready(pod), pods::is_terminating(pod), pods::is_terminal(pod));
    face(old) != face(new)
        || pods::addresses(old) != pods::addresses(new)
        || pods::node_name(old) != pods::node_name(new)
        || old.metadata.labels != new.metadata.labels
        || old.metadata.uid != new.metadata.uid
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
        let written = api.replace(name, &PostParams::default(), &slice).await?;
        writes.expect_write(key, &written);
    }
    for slice in plan.create {
        let written = api.create(&PostParams::default(), &slice).await?;
        writes.expect_write(key, &written);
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
            true => ZoneTopology { zones, capacity: hints::capacity(&self.nodes.list()) },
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

    async fn write_endpoints(&self, key: &ObjectKey, service: &Service, all: &[Backend]) -> Result<(), ReconcileError> {
        let old = self.endpoints.get_key(key);
        let new = endpoints_object::endpoints(service, all, old.as_deref());
        let api = self.context.api::<Endpoints>(&key.namespace);
        match old {
            None => drop(api.create(&PostParams::default(), &new).await?),
            Some(old) if *old != new => drop(api.replace(&key.name, &PostParams::default(), &new).await?),
            Some(_) => {}
        }
        Ok(())
    }

    /// Deletes the Endpoints of a deleted Service. It has no owner reference, so garbage collection does not remove it.
    async fn clean(&self, key: &ObjectKey) -> Result<Next, ReconcileError> {
        let managed = self.endpoints.get_key(key).is_some_and(|endpoints| {
            let labels = endpoints.metadata.labels.as_ref();
            labels.is_some_and(|labels| labels.contains_key("endpoints.kubernetes.io/managed-by"))
        });
        if managed {
            let api = self.context.api::<Endpoints>(&key.namespace);
            match api.delete(&key.name, &DeleteParams::default()).await {
                Err(error) if is_not_found(&error) => {}
                other => drop(other?),
            }
        }
        self.expectations.forget(key);
        self.hint_events.unreported(key, &[]);
        Ok(Next::Done)
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(service) = self.services.get_key(&key) else { return self.clean(&key).await };
        let spec = service.spec.clone().unwrap_or_default();
        let external = spec.type_.as_deref() == Some("ExternalName");
        if external || spec.selector.is_none_or(|s| s.is_empty()) || service.metadata.deletion_timestamp.is_some() {
            return Ok(Next::Done);
        }
        if !self.expectations.satisfied(&key, &self.slices) {
            return Ok(Next::After(crate::expectations::RECHECK_DELAY));
        }
        let families = backend::families(&service);
        let selected: Vec<Arc<Pod>> =
            self.pods.in_namespace(&key.namespace).into_iter().filter(|pod| selects(&service, pod)).collect();
        let (mut targets, mut backends) = (PortResolver::new(&service), Vec::new());
        for family in &families {
            let on_pod = |pod: &Arc<Pod>| Some((*family, backend::backend(&mut targets, pod, *family)?));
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
        let first = families.first().copied();
        let first: Vec<Backend> =
            backends.into_iter().filter(|(family, _)| Some(*family) == first).map(|(_, backend)| backend).collect();
        self.write_endpoints(&key, &service, &first).await?;
        Ok(Next::Done)
    }
}

/// The endpoints controller against the fake API server, and shared fixtures.
#[cfg(test)]
mod tests {
    use client::testing::{Failure, FakeApi};
    use client::{Informers, ObjectKey};
    use k8s_openapi::api::core::v1::{Endpoints, Event, Node, Pod, Service};
    use k8s_openapi::api::discovery::v1::EndpointSlice;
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

    pub(super) fn pod(name: &str, address: &str, ready: bool) -> Pod {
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
        fake.delete::<Pod>("ns", "a").unwrap();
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
}
