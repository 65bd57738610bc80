//! Gives Services of type LoadBalancer their addresses: those of the nodes, or of a pool. Nothing else is needed for them: every
//! node leads on what comes to an address in a Service's status, and the nodes see to it by themselves who answers for one of the
//! pool (`objects::load_balancers` says how both agree).
//!
//! ```text
//! services, nodes, endpoint slices, pool ─► plan: pure ─► each Service's status
//! ```
//!
//! Addresses are shared, so all Services are planned together, under one key. Where the cluster does without this load balancer,
//! what it wrote is taken back, and nothing else touched.

mod plan;
mod wishes;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use client::{Change, EventRecorder, EventType, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::api::{Patch, PatchParams};
use objects::load_balancers as shared;
pub use objects::load_balancers::{ADDRESS_WISHES, AddressPool};
use serde_json::{Value, json};

use self::plan::{Share, View, Why, plan, remarks};
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};

/// Of upstream's service controller and of k3s's load balancer: what they would clean up is not there.
const FINALIZERS: [&str; 2] = ["service.kubernetes.io/load-balancer-cleanup", "svccontroller.k3s.cattle.io/daemonset"];

struct Controller {
    context: Context,
    services: Informer<Service>,
    nodes: Informer<Node>,
    slices: Informer<EndpointSlice>,
    events: EventRecorder,
    /// Why a Service has no address, or nobody reaches it there, as it was told last.
    told: Mutex<HashMap<ObjectKey, Why>>,
}

pub(crate) fn start(context: &Context) {
    let informers = &context.informers;
    let (services, nodes, slices) =
        (informers.of::<Service>(), informers.of::<Node>(), informers.of::<EndpointSlice>());
    let queue = context.queue("service-lb");
    let all = || vec![ObjectKey::cluster("services")];
    context.feed(&services, &queue, move |change| if concerns(change) { all() } else { Vec::new() });
    context.feed(&nodes, &queue, move |change| if matters(change) { all() } else { Vec::new() });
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
    let told = Mutex::default();
    context.run(queue, Controller { context: context.clone(), services, nodes, slices, events, told }, ready);
}

/// Whether a change of a Service may change who has which address.
fn concerns(change: &Change<Service>) -> bool {
    let is_of_interest = |service: &Service| {
        // A node port may be what a load balancer wants.
        let has_node_port = || {
            let mut ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
            ports.any(|port| port.node_port.is_some_and(|number| number > 0))
        };
        shared::is_ours(service) || shared::served_by(service).is_some() || has_node_port()
    };
    is_of_interest(change.object()) || change.old().is_some_and(|old| is_of_interest(old))
}

/// Whether a change of a node is more than a sign of life.
fn matters(change: &Change<Node>) -> bool {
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
        let (services, nodes, slices) = (self.services.list(), self.nodes.list(), self.slices.list());
        let (mut ours, mut served) = (services.clone(), services.clone());
        let is_on = self.context.config.load_balancers.is_some();
        ours.retain(|service| is_on && shared::is_ours(service));
        served.retain(|service| shared::served_by(service).is_some() && !(is_on && shared::is_ours(service)));
        let mut failed = None;
        if let Some(pool) = &self.context.config.load_balancers {
            let view = View { services: &services, slices: &slices, nodes: &nodes, pool };
            let shares = plan(&view);
            let remarks = remarks(&view, &shares);
            self.forget(&shares, &remarks);
            for (service, why) in remarks {
                self.tell(service, why);
            }
            for (service, share) in shares {
                failed = self.settle(service, share).await.err().or(failed);
            }
        }
        for service in &ours {
            failed = self.let_go(service).await.err().or(failed);
        }
        for service in &served {
            failed = self.take_back(service).await.err().or(failed);
        }
        failed.map_or(Ok(Next::Done), Err)
    }
}

impl Controller {
    fn told(&self) -> std::sync::MutexGuard<'_, HashMap<ObjectKey, Why>> {
        self.told.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Only those are remembered of whom there still is something to say.
    fn forget(&self, shares: &[(&Arc<Service>, Share)], remarks: &[(&Arc<Service>, Why)]) {
        let waiting = shares.iter().filter(|(_, share)| matches!(share, Share::Nothing(_)));
        let waiting = waiting.map(|(service, _)| *service).chain(remarks.iter().map(|(service, _)| *service));
        let waiting: std::collections::HashSet<_> = waiting.map(|service| ObjectKey::of(&**service)).collect();
        self.told().retain(|key, _| waiting.contains(key));
    }

    fn tell(&self, service: &Service, why: Why) {
        let text = why.to_string();
        let reason = match &why {
            Why::NoNode | Why::Apart(_) => Some("UnAvailableLoadBalancer"),
            Why::Unheard(..) => Some("LoadBalancerIPIgnored"),
            _ => None,
        };
        let known = self.told().insert(ObjectKey::of(service), why.clone());
        if known == Some(why) {
            return;
        }
        match reason {
            Some(reason) => self.events.event(service, EventType::Warning, reason, text),
            None => self.warn(service, &text),
        }
    }

    /// Writes what the Service is to have, if it does not have just that.
    async fn settle(&self, service: &Service, share: Share) -> Result<(), ReconcileError> {
        match share {
            Share::Addresses(ips, reason) => {
                if shared::all_published(service) == ips && shared::served_by(service) == Some(reason) {
                    return Ok(());
                }
                let is_new = shared::served_by(service).is_none() || shared::all_published(service).is_empty();
                if is_new {
                    self.events.event(service, EventType::Normal, "EnsuringLoadBalancer", "Ensuring load balancer");
                }
                self.write(service, &ips, Some(reason)).await?;
                let (event, text) = if is_new {
                    ("EnsuredLoadBalancer", "Ensured load balancer")
                } else {
                    ("UpdatedLoadBalancer", "Updated load balancer with new hosts")
                };
                self.events.event(service, EventType::Normal, event, text);
                Ok(())
            }
            Share::Nothing(why) => {
                self.tell(service, why);
                // Another load balancer may have written it before.
                let has_some = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
                let has_some = has_some.is_some_and(|balancer| balancer.ingress.iter().flatten().next().is_some());
                if has_some || shared::served_by(service).is_some() {
                    self.write(service, &[], None).await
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

    /// Takes rk's addresses from a Service that it no longer serves.
    async fn take_back(&self, service: &Service) -> Result<(), ReconcileError> {
        self.write(service, &[], None).await?;
        self.events.event(service, EventType::Normal, "DeletedLoadBalancer", "Deleted load balancer");
        Ok(())
    }

    async fn write(&self, service: &Service, ips: &[IpAddr], reason: Option<&str>) -> Result<(), ReconcileError> {
        let meta = &service.metadata;
        let api = self.context.api::<Service>(meta.namespace.as_deref().unwrap_or_default());
        let patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version},
                           "status": status(service, ips, reason, Timestamp::now())});
        let name = meta.name.as_deref().unwrap_or_default();
        match client::retry::optional(api.patch_status(name, &PatchParams::default(), &Patch::Merge(&patch)).await) {
            Ok(_) => Ok(()),
            Err(error) => {
                // The server knows whose an address is that nobody may take.
                if let kube::Error::Api(refusal) = &error
                    && refusal.code == 403
                {
                    self.warn(service, &refusal.message);
                }
                Err(error.into())
            }
        }
    }

    /// Lets a Service go that is held for the sake of a load balancer of former days.
    async fn let_go(&self, service: &Service) -> Result<(), ReconcileError> {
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

/// The status with these addresses; conditions of others stay.
fn status(service: &Service, ips: &[IpAddr], reason: Option<&str>, now: Timestamp) -> Value {
    let known = service.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let mut conditions: Vec<Condition> = known.iter().filter(|one| one.type_ != shared::CONDITION).cloned().collect();
    conditions.extend(reason.map(|reason| Condition {
        last_transition_time: Time(now),
        message: "rk serves this load balancer".to_owned(),
        observed_generation: None,
        reason: reason.to_owned(),
        status: "True".to_owned(),
        type_: shared::CONDITION.to_owned(),
    }));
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
    async fn a_service_follows_the_nodes_and_is_left_when_rk_serves_it_no_more() {
        let fake = FakeApi::new();
        let stop = running(&fake, Some(AddressPool::default()));
        let node = |ready: &str| -> Node {
            serde_json::from_value(json!({"metadata": {"name": "a"}, "status": {
                "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
                "conditions": [{"type": "Ready", "status": ready}]}}))
            .unwrap()
        };
        let balanced = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
        fake.put(&service(balanced)).unwrap();
        fake.put(&node("True")).unwrap();
        addresses(&fake, &[[192, 0, 2, 1]]).await;
        fake.delete::<Node>("", "a").unwrap();
        addresses(&fake, &[]).await;
        fake.put(&node("True")).unwrap();
        addresses(&fake, &[[192, 0, 2, 1]]).await;
        stop.cancel();
        // Switched off, it takes back what it gave.
        let stop = running(&fake, None);
        addresses(&fake, &[]).await;
        stop.cancel();
    }

    #[test]
    fn conditions_of_others_stay() {
        let mut service = service(json!({}));
        let other = json!([{"type": "Other", "status": "True", "reason": "R", "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
        service.status = serde_json::from_value(json!({"conditions": other})).unwrap();
        let now = Timestamp::UNIX_EPOCH;
        let written = status(&service, &[IpAddr::from([192, 0, 2, 1])], Some(shared::OF_NODES), now);
        assert_eq!(written["conditions"].as_array().map(Vec::len), Some(2));
        assert_eq!(written["loadBalancer"], json!({"ingress": [{"ip": "192.0.2.1", "ipMode": "VIP"}]}));
        assert_eq!(status(&service, &[], None, now)["conditions"], other);
    }
}
