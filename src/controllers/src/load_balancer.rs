//! The service load balancer controller. It assigns node addresses or pool addresses to Services of type LoadBalancer.
//! Every node forwards traffic for the addresses in a Service's status, and the nodes decide among themselves which one
//! announces a pool address (see `objects::load_balancers`).
//!
//! Addresses are shared, so `plan` computes the status of all Services together, under one queue key, from Services,
//! nodes, EndpointSlices and the pool. If the load balancer is disabled, the controller removes only what it wrote.

mod plan;
mod problem;
mod requested_ips;
mod reserved_ports;
mod sharing;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use client::{Change, EventRecorder, EventType, Index, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::api::{Patch, PatchParams};
use objects::load_balancers as shared;
pub use objects::load_balancers::{AddressPool, REQUESTED_IP_ANNOTATIONS};
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::plan::{Assignment, ClusterSnapshot, plan, warnings};
use self::problem::AssignmentProblem;
use self::requested_ips::{recorded_owners, with_owner_notes};
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};
use crate::urgency::Urgency;

/// Finalizers of upstream's service controller and k3s's ServiceLB. There is nothing for them to clean up.
const FINALIZERS: [&str; 2] = ["service.kubernetes.io/load-balancer-cleanup", "svccontroller.k3s.cattle.io/daemonset"];

/// The reason of the event and of the false condition of a Service that may not use a reserved port.
const PORT_NOT_ALLOWED: &str = "PortNotAllowed";
/// The reason of the false condition of any other Service without an address.
const NO_ADDRESS: &str = "NoAddress";

struct Controller {
    context: Context,
    services: Informer<Service>,
    nodes: Informer<Node>,
    slices: Informer<EndpointSlice>,
    events: EventRecorder,
    /// The last reported problem of each Service.
    reported: Mutex<HashMap<ObjectKey, AssignmentProblem>>,
}

pub(crate) fn start(context: &Context) {
    let informers = &context.informers;
    let (services, nodes, slices) =
        (informers.of::<Service>(), informers.of::<Node>(), informers.of::<EndpointSlice>());
    let queue = context.queue("service-lb");
    let all = || vec![ObjectKey::cluster("services")];
    context.feed(&services, &queue, move |change| if affects_assignment(change) { all() } else { Vec::new() });
    let later = queue.clone();
    context.on_change(&nodes, move |change| {
        if is_relevant_node_change(change) {
            // A sync reads all nodes, so one sync covers the nodes that join together.
            let urgency = Urgency::immediate_if(!matches!(change, Change::Added(_)));
            all().into_iter().for_each(|key| later.add_with(urgency, key));
        }
    });
    let known = services.clone();
    context.feed(&slices, &queue, move |change| {
        let meta = &change.object().metadata;
        let name = meta.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/service-name"));
        let service = name.and_then(|name| known.get(meta.namespace.as_deref().unwrap_or_default(), name));
        let is_local = service.is_some_and(|service| shared::is_ours(&service) && shared::is_local(&service));
        if is_local { all() } else { Vec::new() }
    });
    let ready = vec![synced(&services), synced(&nodes), synced(&slices)];
    let events = context.recorder("service-controller");
    let reported = Mutex::default();
    context.run(queue, Controller { context: context.clone(), services, nodes, slices, events, reported }, ready);
}

fn is_of_interest(service: &Service) -> bool {
    // A node port may conflict with a load balancer's port.
    let has_node_port = || {
        let mut ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        ports.any(|port| port.node_port.is_some_and(|number| number > 0))
    };
    shared::is_ours(service) || own_condition(service).is_some() || has_node_port()
}

/// Whether a Service change can affect address assignment.
fn affects_assignment(change: &Change<Service>) -> bool {
    is_of_interest(change.object()) || change.old().is_some_and(|old| is_of_interest(old))
}

/// The Services that affect address assignment, under the empty name.
const OF_INTEREST: Index<Service> = Index {
    name: "load balancer input",
    values: |service| if is_of_interest(service) { vec![String::new()] } else { Vec::new() },
};

/// All EndpointSlices by `namespace/service`.
const BY_SERVICE: Index<EndpointSlice> = Index {
    name: "load balancer slices",
    values: |slice| {
        let name = slice.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/service-name"));
        let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
        name.map(|name| format!("{namespace}/{name}")).into_iter().collect()
    },
};

type Inputs = (Vec<Arc<Service>>, Vec<Arc<Node>>, Vec<Arc<EndpointSlice>>);

/// The objects that the plan reads. It needs nodes only for a LoadBalancer Service, and EndpointSlices only for one
/// with `externalTrafficPolicy: Local`.
fn inputs(services: &Informer<Service>, nodes: &Informer<Node>, slices: &Informer<EndpointSlice>) -> Inputs {
    let services = services.by_index(&OF_INTEREST, "");
    let nodes = if services.iter().any(|service| shared::is_ours(service)) { nodes.list() } else { Vec::new() };
    let local = services.iter().filter(|service| shared::is_ours(service) && shared::is_local(service));
    let slices =
        local.flat_map(|service| slices.by_index(&BY_SERVICE, &ObjectKey::of(&**service).to_string())).collect();
    (services, nodes, slices)
}

/// Whether a Node change is more than a heartbeat.
fn is_relevant_node_change(change: &Change<Node>) -> bool {
    let Some(old) = change.old() else { return true };
    let new = change.object();
    let ready = |node: &Node| {
        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.find(|one| one.type_ == "Ready").map(|one| one.status.clone())
    };
    let addresses = |node: &Node| node.status.as_ref().and_then(|status| status.addresses.clone());
    let (was, is) = (&old.metadata, &new.metadata);
    was.labels != is.labels
        || was.annotations != is.annotations
        || was.deletion_timestamp != is.deletion_timestamp
        || ready(old) != ready(new)
        || addresses(old) != addresses(new)
}

impl Reconcile for Controller {
    async fn reconcile(&self, _key: ObjectKey) -> Result<Next, ReconcileError> {
        let (services, nodes, slices) = inputs(&self.services, &self.nodes, &self.slices);
        let (mut ours, mut served) = (services.clone(), services.clone());
        let is_on = self.context.config.load_balancers.is_some();
        ours.retain(|service| is_on && shared::is_ours(service));
        served.retain(|service| own_condition(service).is_some() && !(is_on && shared::is_ours(service)));
        let mut failed = None;
        if let Some(pool) = &self.context.config.load_balancers {
            let config = &self.context.config;
            let pod_cidrs: Vec<_> = std::iter::once(config.cluster_cidr).chain(config.second_cidr).collect();
            let view =
                ClusterSnapshot { services: &services, slices: &slices, nodes: &nodes, pool, pod_cidrs: &pod_cidrs };
            let assignments = plan(&view);
            let remarks = warnings(&view, &assignments);
            self.forget(&assignments, &remarks);
            for (service, why) in remarks {
                self.report(service, why);
            }
            for (service, assignment) in assignments {
                failed = self.apply_assignment(service, assignment).await.err().or(failed);
            }
        }
        for service in &ours {
            failed = self.remove_legacy_finalizers(service).await.err().or(failed);
        }
        for service in &served {
            failed = self.clear_status(service).await.err().or(failed);
        }
        failed.map_or(Ok(Next::Done), Err)
    }
}

impl Controller {
    fn reported(&self) -> parking_lot::MutexGuard<'_, HashMap<ObjectKey, AssignmentProblem>> {
        self.reported.lock()
    }

    /// Forgets the Services that no longer have a problem.
    fn forget(&self, assignments: &[(&Arc<Service>, Assignment)], warnings: &[(&Arc<Service>, AssignmentProblem)]) {
        let waiting = assignments.iter().filter(|(_, assignment)| matches!(assignment, Assignment::Unassigned(_)));
        let waiting = waiting.map(|(service, _)| *service).chain(warnings.iter().map(|(service, _)| *service));
        let waiting: std::collections::HashSet<_> = waiting.map(|service| ObjectKey::of(&**service)).collect();
        self.reported().retain(|key, _| waiting.contains(key));
    }

    fn report(&self, service: &Service, why: AssignmentProblem) {
        let text = why.to_string();
        let reason = match &why {
            AssignmentProblem::NoNode | AssignmentProblem::NoCommonNode(_) => Some("UnAvailableLoadBalancer"),
            AssignmentProblem::RequestIgnored(..) => Some("LoadBalancerIPIgnored"),
            AssignmentProblem::PortNotAllowed(..) => Some(PORT_NOT_ALLOWED),
            _ => None,
        };
        let known = self.reported().insert(ObjectKey::of(service), why.clone());
        if known == Some(why) {
            return;
        }
        match reason {
            Some(reason) => self.events.event(service, EventType::Warning, reason, text),
            None => self.warn(service, &text),
        }
    }

    /// Updates the Service's status if it differs from the assignment.
    async fn apply_assignment(&self, service: &Service, assignment: Assignment) -> Result<(), ReconcileError> {
        match assignment {
            Assignment::Addresses(ips, reason, owners) => {
                let message = with_owner_notes("rk serves this load balancer".to_owned(), &owners);
                let condition = Some(condition("True", reason, message));
                if shared::all_published(service) == ips && has_condition(service, condition.as_ref()) {
                    return Ok(());
                }
                let is_new = shared::served_by(service).is_none() || shared::all_published(service).is_empty();
                if is_new {
                    self.events.event(service, EventType::Normal, "EnsuringLoadBalancer", "Ensuring load balancer");
                }
                self.write(service, &ips, condition).await?;
                let (event, text) = if is_new {
                    ("EnsuredLoadBalancer", "Ensured load balancer")
                } else {
                    ("UpdatedLoadBalancer", "Updated load balancer with new hosts")
                };
                self.events.event(service, EventType::Normal, event, text);
                Ok(())
            }
            Assignment::Unassigned(why) => {
                let is_refused = matches!(why, AssignmentProblem::PortNotAllowed(..));
                // The condition keeps the owners of the requested addresses until the Service has an address again.
                let owners = recorded_owners(service);
                let reason = if is_refused { PORT_NOT_ALLOWED } else { NO_ADDRESS };
                let message = with_owner_notes(why.to_string(), &owners);
                let condition = (is_refused || !owners.is_empty()).then(|| condition("False", reason, message));
                self.report(service, why);
                // Another load balancer may have written it before.
                let has_some = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
                let has_some = has_some.is_some_and(|balancer| balancer.ingress.iter().flatten().next().is_some());
                if has_some || !has_condition(service, condition.as_ref()) {
                    self.write(service, &[], condition).await
                } else {
                    Ok(())
                }
            }
        }
    }

    fn warn(&self, service: &Service, why: &str) {
        let text = format!("Error syncing load balancer: {why}");
        self.events.event(service, EventType::Warning, "SyncLoadBalancerFailed", text);
    }

    /// Removes rk's addresses from the status of a Service that rk no longer serves.
    async fn clear_status(&self, service: &Service) -> Result<(), ReconcileError> {
        self.write(service, &[], None).await?;
        self.events.event(service, EventType::Normal, "DeletedLoadBalancer", "Deleted load balancer");
        Ok(())
    }

    async fn write(&self, service: &Service, ips: &[IpAddr], own: Option<Condition>) -> Result<(), ReconcileError> {
        let meta = &service.metadata;
        let api = self.context.api::<Service>(meta.namespace.as_deref().unwrap_or_default());
        let patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version},
                           "status": status(service, ips, own)});
        let name = meta.name.as_deref().unwrap_or_default();
        match client::retry::optional(api.patch_status(name, &PatchParams::default(), &Patch::Merge(&patch)).await) {
            Ok(_) => Ok(()),
            Err(error) => {
                // The API server rejects reserved addresses, and its error names the owner.
                if let kube::Error::Api(refusal) = &error
                    && refusal.code == 403
                {
                    self.warn(service, &refusal.message);
                }
                Err(error.into())
            }
        }
    }

    /// Removes a previous load balancer's finalizers from a terminating Service.
    async fn remove_legacy_finalizers(&self, service: &Service) -> Result<(), ReconcileError> {
        let meta = &service.metadata;
        let held = meta.finalizers.as_deref().unwrap_or_default();
        let kept: Vec<&String> = held.iter().filter(|name| !FINALIZERS.contains(&name.as_str())).collect();
        if meta.deletion_timestamp.is_none() || kept.len() == held.len() {
            return Ok(());
        }
        let patch =
            json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version, "finalizers": kept}});
        let api = self.context.api::<Service>(meta.namespace.as_deref().unwrap_or_default());
        let name = meta.name.as_deref().unwrap_or_default();
        client::retry::optional(api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
        Ok(())
    }
}

/// The condition that this controller has written.
fn own_condition(service: &Service) -> Option<&Condition> {
    service.status.as_ref()?.conditions.as_ref()?.iter().find(|one| one.type_ == shared::CONDITION)
}

/// Whether the Service already has the desired condition, apart from its time.
fn has_condition(service: &Service, desired: Option<&Condition>) -> bool {
    let content = |one: &Condition| [one.status.clone(), one.reason.clone(), one.message.clone()];
    own_condition(service).map(content) == desired.map(content)
}

fn condition(status: &str, reason: &str, message: String) -> Condition {
    Condition {
        last_transition_time: Time(Timestamp::now()),
        message,
        observed_generation: None,
        reason: reason.to_owned(),
        status: status.to_owned(),
        type_: shared::CONDITION.to_owned(),
    }
}

/// The status with these addresses. Conditions set by other controllers are kept.
fn status(service: &Service, ips: &[IpAddr], own: Option<Condition>) -> Value {
    let known = service.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let mut conditions: Vec<Condition> = known.iter().filter(|one| one.type_ != shared::CONDITION).cloned().collect();
    conditions.extend(own);
    let ingress: Vec<Value> = ips.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"})).collect();
    json!({"loadBalancer": {"ingress": if ingress.is_empty() { Value::Null } else { json!(ingress) }},
           "conditions": if conditions.is_empty() { Value::Null } else { json!(conditions) }})
}

#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;

    fn service(spec: Value) -> Service {
        let meta = json!({"namespace": "n", "name": "web", "uid": "u"});
        serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap()
    }

    fn running(fake: &FakeApi, pool: Option<AddressPool>) -> CancellationToken {
        let stop = CancellationToken::new();
        let mut config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        config.load_balancers = pool;
        start(&Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone()));
        stop
    }

    async fn addresses(fake: &FakeApi, wanted: &[[u8; 4]]) {
        let wanted: Vec<IpAddr> = wanted.iter().copied().map(IpAddr::from).collect();
        let has = |fake: &FakeApi| {
            let service = fake.get::<Service>("n", "web")?;
            (shared::all_published(&service) == wanted && shared::served_by(&service).is_some() != wanted.is_empty())
                .then_some(())
        };
        fake.wait_for(has).await.unwrap_or_else(|| panic!("the addresses become {wanted:?}"));
    }

    #[tokio::test]
    async fn service_follows_nodes_and_is_cleared_when_disabled() {
        let fake = FakeApi::new();
        let stop = running(&fake, Some(AddressPool::default()));
        let node = |ready: &str| -> Node {
            serde_json::from_value(json!({"metadata": {"name": "a"}, "status": {
                "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
                "conditions": [{"type": "Ready", "status": ready}]}}))
            .unwrap()
        };
        let balanced = json!({"type": "LoadBalancer", "ports": [{"port": 8080}]});
        fake.put(&service(balanced)).unwrap();
        fake.put(&node("True")).unwrap();
        addresses(&fake, &[[192, 0, 2, 1]]).await;
        fake.delete::<Node>("", "a").unwrap();
        addresses(&fake, &[]).await;
        fake.put(&node("True")).unwrap();
        addresses(&fake, &[[192, 0, 2, 1]]).await;
        stop.cancel();
        // When disabled, the controller removes its addresses.
        let stop = running(&fake, None);
        addresses(&fake, &[]).await;
        stop.cancel();
    }

    /// Creates or updates a Ready node with the address `192.0.2.last`.
    fn put_node(fake: &FakeApi, name: &str, last: u8) {
        let status = json!({"addresses": [{"type": "InternalIP", "address": format!("192.0.2.{last}")}],
            "conditions": [{"type": "Ready", "status": "True"}]});
        let node: Node = serde_json::from_value(json!({"metadata": {"name": name}, "status": status})).unwrap();
        fake.put(&node).unwrap();
    }

    /// Starts the controller with a Service that requests `192.0.2.2`.
    fn running_with_request(fake: &FakeApi) -> CancellationToken {
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": 8080}], "loadBalancerIP": "192.0.2.2"});
        fake.put(&service(spec)).unwrap();
        running(fake, Some(AddressPool::default()))
    }

    #[tokio::test]
    async fn requested_address_is_pinned_again_only_when_its_own_node_returns() {
        let fake = FakeApi::new();
        put_node(&fake, "b", 2);
        let stop = running_with_request(&fake);
        addresses(&fake, &[[192, 0, 2, 2]]).await;
        fake.delete::<Node>("", "b").unwrap();
        addresses(&fake, &[]).await;
        put_node(&fake, "a", 1);
        put_node(&fake, "other", 2);
        addresses(&fake, &[[192, 0, 2, 1], [192, 0, 2, 2]]).await;
        fake.delete::<Node>("", "other").unwrap();
        addresses(&fake, &[[192, 0, 2, 1]]).await;
        put_node(&fake, "b", 2);
        addresses(&fake, &[[192, 0, 2, 2]]).await;
        stop.cancel();
    }

    #[tokio::test]
    async fn node_that_reports_an_ignored_address_does_not_replace_the_others() {
        let fake = FakeApi::new();
        put_node(&fake, "a", 1);
        let stop = running_with_request(&fake);
        addresses(&fake, &[[192, 0, 2, 1]]).await;
        put_node(&fake, "b", 2);
        addresses(&fake, &[[192, 0, 2, 1], [192, 0, 2, 2]]).await;
        let mut edited = fake.get::<Service>("n", "web").unwrap();
        edited.spec.as_mut().unwrap().load_balancer_ip = Some("192.0.2.1".to_owned());
        fake.put(&edited).unwrap();
        addresses(&fake, &[[192, 0, 2, 1]]).await;
        stop.cancel();
    }

    #[tokio::test]
    async fn refused_port_is_explained_until_the_service_changes() {
        let fake = FakeApi::new();
        let stop = running(&fake, Some(AddressPool::default()));
        fake.put(&service(json!({"type": "LoadBalancer", "ports": [{"port": 443}]}))).unwrap();
        let current = |fake: &FakeApi| fake.get::<Service>("n", "web");
        let mut refused = fake.wait_for(|fake| current(fake).filter(|one| own_condition(one).is_some())).await.unwrap();
        let condition = own_condition(&refused).unwrap();
        assert_eq!((condition.status.as_str(), condition.reason.as_str()), ("False", PORT_NOT_ALLOWED));
        assert!(condition.message.contains("rk.io/allowed-ports=443"), "{condition:?}");
        refused.spec.as_mut().unwrap().type_ = Some("ClusterIP".to_owned());
        fake.put(&refused).unwrap();
        assert!(fake.wait_for(|fake| current(fake).filter(|one| own_condition(one).is_none())).await.is_some());
        stop.cancel();
    }

    #[test]
    fn keeps_other_conditions() {
        let mut service = service(json!({}));
        let other = json!([{"type": "Other", "status": "True", "reason": "R", "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
        service.status = serde_json::from_value(json!({"conditions": other})).unwrap();
        let own = condition("True", shared::REASON_NODE_ADDRESSES, String::new());
        let written = status(&service, &[IpAddr::from([192, 0, 2, 1])], Some(own));
        assert_eq!(written["conditions"].as_array().map(Vec::len), Some(2));
        assert_eq!(written["loadBalancer"], json!({"ingress": [{"ip": "192.0.2.1", "ipMode": "VIP"}]}));
        assert_eq!(status(&service, &[], None)["conditions"], other);
    }

    #[tokio::test]
    async fn inputs_do_not_grow_with_other_services() {
        for size in [2, 60] {
            let fake = FakeApi::new();
            for name in (0..size).map(|number: u32| format!("s{number}")) {
                let local = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local"});
                let mut one = service(if name == "s0" { local } else { json!({}) });
                one.metadata.name = Some(name.clone());
                fake.put(&one).unwrap();
                let meta = json!({"name": name, "namespace": "n", "labels": {"kubernetes.io/service-name": name}});
                let slice = json!({"metadata": meta, "addressType": "IPv4", "endpoints": []});
                fake.put(&serde_json::from_value::<EndpointSlice>(slice).unwrap()).unwrap();
            }
            let informers = Informers::new(fake.client());
            let (services, slices) = (informers.of::<Service>(), informers.of::<EndpointSlice>());
            services.synced().await;
            slices.synced().await;
            let (services, _, slices) = inputs(&services, &informers.of(), &slices);
            assert_eq!((services.len(), slices.len()), (1, 1));
        }
    }
}
