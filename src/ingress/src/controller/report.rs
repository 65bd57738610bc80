//! Writes the status and Events of Ingresses, Gateways and routes. Runs only on the leader.

use super::excluded_nodes::is_excluded;
use super::gateway_services::GatewayServices;
use super::pool_address::{self, PoolAddress};
use super::{RoutingState, StateReceiver};
use crate::compile::Problem;
use crate::gateways::StatusUpdate;
use client::backoff::Backoff;
use client::{Api, EventRecorder, EventType, Informer, Informers};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Patch, PatchParams};
use kube::{Client, Resource};
use objects::gateway::{
    BackendTLSPolicy, CLOSED_PORTS_ANNOTATION, GRPCRoute, Gateway, GatewayClass, HTTPRoute, ListenerSet, TCPRoute,
    TLSRoute, UDPRoute,
};
use objects::load_balancers::AddressPool;
use objects::nodes::is_ready;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// The objects of one manifest arrive one by one, so problems are reported only after this delay.
const REPORT_DELAY: Duration = Duration::from_secs(3);
/// The reasons of problems that no later object can fix. They are reported without delay.
const IMMEDIATE_REASONS: [&str; 1] = ["HostTaken"];
/// The longest delay before a failed write is retried.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// Writes status and Events.
pub(super) struct StatusReporter {
    client: Client,
    events: EventRecorder,
    nodes: Informer<Node>,
    pool_address: PoolAddress,
    gateway_services: GatewayServices,
    reported: BTreeSet<Problem>,
    /// The last written Gateway API status, and the addresses in it.
    written: (Vec<StatusUpdate>, Value),
}

impl StatusReporter {
    pub(super) fn new(client: Client, informers: &Informers, pool: AddressPool) -> Self {
        let (nodes, pool_address) =
            (informers.of(), PoolAddress::new(client.clone(), informers.of(), !pool.is_empty()));
        let gateway_services = GatewayServices::new(client.clone(), pool);
        let events = EventRecorder::new(client.clone(), "ingress", "");
        Self {
            client,
            events,
            nodes,
            pool_address,
            gateway_services,
            reported: BTreeSet::new(),
            written: (Vec::new(), Value::Null),
        }
    }

    pub(super) async fn run(mut self, mut state: StateReceiver) {
        let mut changes = self.nodes.subscribe();
        let (mut services, ()) = tokio::join!(self.pool_address.subscribe(), self.nodes.synced());
        let mut backoff = Backoff::new(REPORT_DELAY, MAX_RETRY_DELAY);
        loop {
            let world = state.borrow_and_update().clone();
            let mut is_written = true;
            if let Some(world) = &world {
                self.record_events(world, true);
                is_written = self.write(world).await;
            }
            if is_written {
                backoff.reset();
            }
            let alive = tokio::select! {
                changed = state.changed() => changed.is_ok(),
                change = changes.next() => change.is_some(),
                alive = pool_address::changed(&mut services) => alive,
                () = tokio::time::sleep(backoff.next_delay()), if !is_written => true,
            };
            if !alive {
                return;
            }
            self.wait_before_reporting(&mut state).await;
            while changes.try_next().is_some() {}
        }
    }

    /// Waits for missing objects to arrive. Addresses and conflicts over hosts are still reported immediately.
    async fn wait_before_reporting(&mut self, state: &mut StateReceiver) {
        let mut settled = pin!(tokio::time::sleep(REPORT_DELAY));
        loop {
            let world = state.borrow_and_update().clone();
            if let Some(world) = &world {
                self.record_events(world, false);
                self.write_ingress_status(world, &node_addresses(&self.nodes.list())).await;
                self.gateway_services.reconcile(world).await;
            }
            let alive = tokio::select! {
                () = settled.as_mut() => false,
                changed = state.changed() => changed.is_ok(),
            };
            if !alive {
                return;
            }
        }
    }

    /// Records one Event for each new problem that is due. All are due after [`REPORT_DELAY`].
    fn record_events(&mut self, world: &RoutingState, is_after_delay: bool) {
        let (ingresses, traefik) = (&world.ingresses, &world.traefik);
        for problem in take_due(&mut self.reported, &world.compiled.problems, is_after_delay) {
            match problem.kind {
                "IngressClass" => self.record_event(problem, &world.classes),
                "IngressRoute" => self.record_event(problem, &traefik.routes),
                "IngressRouteTCP" => self.record_event(problem, &traefik.tcp_routes),
                "IngressRouteUDP" => self.record_event(problem, &traefik.udp_routes),
                _ => self.record_event(problem, ingresses.iter().chain(&world.unknown_class)),
            }
        }
    }

    fn record_event<'o, K>(&self, problem: &Problem, objects: impl IntoIterator<Item = &'o Arc<K>>)
    where
        K: Resource<DynamicType = ()> + 'o,
    {
        let mut objects = objects.into_iter();
        let is_its = |object: &&Arc<K>| {
            let meta = object.meta();
            meta.namespace.as_deref().unwrap_or_default() == problem.namespace
                && meta.name.as_ref() == Some(&problem.name)
        };
        if let Some(object) = objects.find(is_its) {
            self.events.event(&**object, EventType::Warning, problem.reason, problem.message.clone());
        }
    }

    /// Returns false if a write has failed.
    async fn write(&mut self, world: &RoutingState) -> bool {
        let nodes = self.nodes.list();
        let (places, closed) = (node_addresses(&nodes), unavailable_ports(&nodes));
        let findings: Vec<StatusUpdate> =
            world.findings.iter().map(|finding| finding.with_unavailable_ports(&closed)).collect();
        self.write_findings(&findings, &places).await;
        let has_ingress_status = self.write_ingress_status(world, &places).await;
        let has_services = self.gateway_services.reconcile(world).await;
        self.written.0.len() == findings.len() && has_ingress_status && has_services
    }

    /// Updates the addresses in the status of Ingresses: the pool address, or else `places`. Returns false if a write has
    /// failed.
    async fn write_ingress_status(&self, world: &RoutingState, places: &Value) -> bool {
        let mut is_written = self.pool_address.reconcile(!world.ingresses.is_empty() || !world.traefik.is_idle()).await;
        let from_pool = self.pool_address.addresses();
        let places = from_pool.as_ref().unwrap_or(places);
        for ingress in &world.ingresses {
            let status = serde_json::to_value(&ingress.status).unwrap_or_default();
            if *status.pointer("/loadBalancer/ingress").unwrap_or(&json!([])) == *places {
                continue;
            }
            let meta = &ingress.metadata;
            let (namespace, name) =
                (meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default());
            let api: Api<Ingress> = Api::namespaced(self.client.clone(), namespace);
            let patch = Patch::Merge(json!({"status": {"loadBalancer": {"ingress": places}}}));
            let written = api.patch_status(name, &PatchParams::default(), &patch).await;
            if let Err(error) = client::retry::optional(written) {
                tracing::warn!(namespace, name, error = %client::format_error(&error), "cannot update the status of an Ingress");
                is_written = false;
            }
        }
        is_written
    }
}

impl StatusReporter {
    async fn write_findings(&mut self, findings: &[StatusUpdate], places: &Value) {
        let (before, addresses) = std::mem::take(&mut self.written);
        let mut written = Vec::with_capacity(findings.len());
        for finding in findings {
            let outcome = match before.contains(finding) && addresses == *places {
                true => Ok(()),
                false => self.write_finding(finding, places).await,
            };
            match outcome {
                Ok(()) => written.push(finding.clone()),
                Err(error) => {
                    let StatusUpdate { kind, namespace, name, .. } = finding;
                    tracing::warn!(kind, %namespace, %name, error = %client::format_error(&error), "cannot update the status of a Gateway API object");
                }
            }
        }
        self.written = (written, places.clone());
    }

    async fn write_finding(&self, finding: &StatusUpdate, places: &Value) -> kube::Result<()> {
        let StatusUpdate { kind, namespace, name, status, .. } = finding;
        let client = self.client.clone();
        match *kind {
            "GatewayClass" => replace(&Api::<GatewayClass>::all(client), name, status, |one| &one.status).await,
            "HTTPRoute" => {
                replace(&Api::<HTTPRoute>::namespaced(client, namespace), name, status, |one| &one.status).await
            }
            "GRPCRoute" => {
                replace(&Api::<GRPCRoute>::namespaced(client, namespace), name, status, |one| &one.status).await
            }
            "TLSRoute" => {
                replace(&Api::<TLSRoute>::namespaced(client, namespace), name, status, |one| &one.status).await
            }
            "TCPRoute" => {
                replace(&Api::<TCPRoute>::namespaced(client, namespace), name, status, |one| &one.status).await
            }
            "UDPRoute" => {
                replace(&Api::<UDPRoute>::namespaced(client, namespace), name, status, |one| &one.status).await
            }
            "ListenerSet" => {
                replace(&Api::<ListenerSet>::namespaced(client, namespace), name, status, |one| &one.status).await
            }
            "BackendTLSPolicy" => {
                replace(&Api::<BackendTLSPolicy>::namespaced(client, namespace), name, status, |one| &one.status).await
            }
            _ => {
                let ips = places.as_array().into_iter().flatten().filter_map(|place| place["ip"].as_str());
                let status = finding.status_with_addresses(&ips.collect::<Vec<_>>());
                replace(&Api::<Gateway>::namespaced(client, namespace), name, &status, |one| &one.status).await
            }
        }
    }
}

/// Returns the problems to report now, and adds them to `reported`. Forgets the problems that have ended, so that an
/// object that is recreated gets its own Event.
fn take_due<'p>(
    reported: &mut BTreeSet<Problem>,
    current: &'p BTreeSet<Problem>,
    is_after_delay: bool,
) -> Vec<&'p Problem> {
    reported.retain(|problem| current.contains(problem));
    let due = current.iter().filter(|problem| is_after_delay || IMMEDIATE_REASONS.contains(&problem.reason));
    let due: Vec<&Problem> = due.filter(|problem| !reported.contains(*problem)).collect();
    reported.extend(due.iter().copied().cloned());
    due
}

/// Writes the status if it differs from the current one.
async fn replace<K: DeserializeOwned>(
    api: &Api<K>,
    name: &str,
    status: &Value,
    of: fn(&K) -> &Value,
) -> kube::Result<()> {
    let Some(current) = api.get_opt(name).await? else { return Ok(()) };
    let mut wanted = status.clone();
    set_transition_times(&mut wanted, of(&current), &json!(Time(Timestamp::now())));
    if wanted == *of(&current) {
        return Ok(());
    }
    let patch = Patch::Merge(json!({"status": wanted}));
    client::retry::optional(api.patch_status(name, &PatchParams::default(), &patch).await)?;
    Ok(())
}

/// Sets `lastTransitionTime`, keeping the current value for conditions whose status is unchanged.
fn set_transition_times(wanted: &mut Value, current: &Value, now: &Value) {
    const NAMES: [&str; 4] = ["type", "name", "parentRef", "ancestorRef"];
    match wanted {
        Value::Array(items) => {
            let known = current.as_array().map(Vec::as_slice).unwrap_or_default();
            for item in items {
                let is_same = |one: &&Value| NAMES.iter().all(|key| one.get(*key) == item.get(*key));
                let before = known.iter().find(is_same).cloned().unwrap_or_default();
                set_transition_times(item, &before, now);
            }
        }
        Value::Object(fields) => {
            if fields.contains_key("reason") {
                let before =
                    current.get("lastTransitionTime").filter(|_| current.get("status") == fields.get("status"));
                fields.insert("lastTransitionTime".to_owned(), before.unwrap_or(now).clone());
            }
            for (key, value) in fields {
                set_transition_times(value, &current[key.as_str()], now);
            }
        }
        _ => {}
    }
}

/// The addresses of the serving nodes in status format. Each node contributes its ExternalIPs, or else its InternalIPs,
/// so that what one node reports does not remove the others.
fn node_addresses(nodes: &[Arc<Node>]) -> Value {
    let of = |node: &Node, kind: &str| -> Vec<String> {
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        // The API server would reject the whole status for one invalid address.
        let ips = addresses.filter(|one| one.type_ == kind).filter_map(|one| one.address.parse::<IpAddr>().ok());
        ips.map(|ip| ip.to_canonical().to_string()).collect()
    };
    let addresses = nodes.iter().filter(|node| serves_ingress(node)).flat_map(|node| {
        let external = of(node, "ExternalIP");
        if external.is_empty() { of(node, "InternalIP") } else { external }
    });
    addresses.collect::<BTreeSet<String>>().iter().map(|address| json!({"ip": address})).collect()
}

/// The ports that none of the serving nodes could open.
fn unavailable_ports(nodes: &[Arc<Node>]) -> BTreeSet<i32> {
    let of = |node: &Arc<Node>| -> BTreeSet<i32> {
        let text = node.metadata.annotations.as_ref().and_then(|all| all.get(CLOSED_PORTS_ANNOTATION));
        text.into_iter().flat_map(|text| text.split_whitespace()).filter_map(|port| port.parse().ok()).collect()
    };
    let ready = nodes.iter().filter(|node| serves_ingress(node));
    ready.map(of).reduce(|all, one| &all & &one).unwrap_or_default()
}

/// Whether the node is Ready and not excluded from ingress traffic.
fn serves_ingress(node: &Node) -> bool {
    let mut labels = node.metadata.labels.iter().flatten();
    let is_left_out = labels.any(|(key, _)| key == "node.kubernetes.io/exclude-from-external-load-balancers");
    is_ready(node) && !is_left_out && !is_excluded(node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::Informers;
    use client::testing::{Failure, FakeApi};

    #[tokio::test(start_paused = true)]
    async fn failed_status_write_is_retried_without_a_change() {
        let fake = FakeApi::new();
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}],
            "addresses": [{"type": "InternalIP", "address": "10.0.0.1"}]});
        fake.put(&serde_json::from_value::<Node>(json!({"metadata": {"name": "a"}, "status": status})).unwrap())
            .unwrap();
        let ingress: Ingress =
            serde_json::from_value(json!({"metadata": {"namespace": "shop", "name": "web"}})).unwrap();
        fake.put(&ingress).unwrap();
        // The reporter writes up to three times for the Node that it finds at startup.
        (0..5).for_each(|_| fake.fail_once("PATCH", "/status", Failure::new(403, "Forbidden", "denied")));
        let state = RoutingState { ingresses: vec![Arc::new(ingress)], ..RoutingState::default() };
        let (_sender, state) = tokio::sync::watch::channel(Some(Arc::new(state)));
        let informers = Informers::new(fake.client());
        let reporter = StatusReporter::new(fake.client(), &informers, AddressPool::default());
        tokio::time::timeout(MAX_RETRY_DELAY, reporter.run(state)).await.unwrap_err();
        let status = json!(fake.get::<Ingress>("shop", "web").unwrap().status);
        assert_eq!(status["loadBalancer"]["ingress"], json!([{"ip": "10.0.0.1"}]));
    }

    #[test]
    fn taken_host_is_reported_without_delay_and_again_for_a_recreated_object() {
        let problems = BTreeSet::from(["HostTaken", "ServiceNotFound"].map(|reason| Problem {
            kind: "Ingress",
            namespace: "shop".to_owned(),
            name: "web".to_owned(),
            reason,
            message: String::new(),
        }));
        let mut reported = BTreeSet::new();
        let mut due = |current: &BTreeSet<Problem>, is_after_delay: bool| -> Vec<&'static str> {
            take_due(&mut reported, current, is_after_delay).iter().map(|problem| problem.reason).collect()
        };
        assert_eq!(due(&problems, false), ["HostTaken"]);
        assert_eq!(due(&problems, true), ["ServiceNotFound"]);
        assert!(due(&problems, true).is_empty() && due(&BTreeSet::new(), false).is_empty());
        assert_eq!(due(&problems, true), ["HostTaken", "ServiceNotFound"]);
    }

    #[test]
    fn ingress_status_has_the_addresses_of_ready_nodes() {
        let node = |ready: &str, addresses: Value| -> Arc<Node> {
            let conditions = json!([{"type": "Ready", "status": ready}]);
            let status = json!({"conditions": conditions, "addresses": addresses});
            Arc::new(serde_json::from_value(json!({"status": status})).unwrap())
        };
        let inside = |ip: &str| json!([{"type": "InternalIP", "address": ip}, {"type": "Hostname", "address": "a"}]);
        let mut nodes =
            vec![node("True", inside("10.0.0.2")), node("True", inside("10.0.0.1")), node("False", inside("10.0.0.3"))];
        assert_eq!(node_addresses(&nodes), json!([{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}]));
        let external = |ip: &str| json!({"type": "ExternalIP", "address": ip});
        nodes.push(node("True", json!([external("192.0.2.1"), external("invalid"), inside("10.0.0.4")[0]])));
        assert_eq!(node_addresses(&nodes), json!([{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}, {"ip": "192.0.2.1"}]));
    }

    #[test]
    fn port_is_unavailable_if_no_ready_node_opened_it() {
        let node = |ready: &str, ports: &str| -> Arc<Node> {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            let meta = json!({"annotations": {CLOSED_PORTS_ANNOTATION: ports}});
            Arc::new(serde_json::from_value(json!({"metadata": meta, "status": status})).unwrap())
        };
        let nodes = [node("True", "80 8080"), node("True", "8080 8443"), node("False", "")];
        assert_eq!(unavailable_ports(&nodes), BTreeSet::from([8080]));
        assert_eq!(unavailable_ports(&[]), BTreeSet::new());
    }

    #[test]
    fn conditions_keep_last_transition_time() {
        let condition = |kind: &str, status: &str, time: &str| json!({"type": kind, "status": status, "reason": "R", "lastTransitionTime": time});
        let current = json!({"conditions": [condition("B", "True", "1"), condition("A", "True", "1")]});
        let mut wanted = json!({"conditions": [
            {"type": "A", "status": "True", "reason": "R"},
            {"type": "B", "status": "False", "reason": "R"},
            {"type": "C", "status": "True", "reason": "R"},
        ]});
        set_transition_times(&mut wanted, &current, &json!("2"));
        let all = [condition("A", "True", "1"), condition("B", "False", "2"), condition("C", "True", "2")];
        assert_eq!(wanted, json!({"conditions": all}));
    }
}
