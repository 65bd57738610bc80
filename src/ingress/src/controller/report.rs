//! Tells the owners of Ingresses, Gateways and routes where they are reached and what they lack: by status and by events. On
//! the elected server only.

use super::entrances::Entrances;
use super::{Told, World};
use crate::compile::Problem;
use crate::gateways::Finding;
use client::{Api, EventRecorder, EventType, Informer};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Patch, PatchParams};
use kube::{Client, Resource};
use objects::gateway::{
    BackendTLSPolicy, CLOSED, GRPCRoute, Gateway, GatewayClass, HTTPRoute, LEFT_OUT, ListenerSet, TCPRoute, TLSRoute,
    UDPRoute,
};
use objects::load_balancers::AddressPool;
use objects::nodes::is_ready;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// Objects of one manifest come one after another: nobody is told of what comes at once.
const SETTLE: Duration = Duration::from_secs(3);

/// Tells the owners of Ingresses.
pub(super) struct Reporter {
    client: Client,
    events: EventRecorder,
    nodes: Informer<Node>,
    entrances: Entrances,
    known: BTreeSet<Problem>,
    /// What was written of Gateways, and with which addresses.
    written: (Vec<Finding>, Value),
}

impl Reporter {
    pub(super) fn new(client: Client, nodes: Informer<Node>, pool: AddressPool) -> Self {
        let entrances = Entrances::new(client.clone(), pool);
        let events = EventRecorder::new(client.clone(), "ingress", "");
        Self { client, events, nodes, entrances, known: BTreeSet::new(), written: (Vec::new(), Value::Null) }
    }

    pub(super) async fn run(mut self, mut told: Told) {
        let mut changes = self.nodes.subscribe();
        self.nodes.synced().await;
        loop {
            let world = told.borrow_and_update().clone();
            if let Some(world) = &world {
                self.tell(world);
                self.write(world).await;
            }
            let alive = tokio::select! {
                changed = told.changed() => changed.is_ok(),
                change = changes.next() => change.is_some(),
            };
            if !alive {
                return;
            }
            self.settle(&mut told).await;
            while changes.try_next().is_some() {}
        }
    }

    /// What an Ingress lacks may be about to come. Where it is reached is known, and written at once.
    async fn settle(&mut self, told: &mut Told) {
        let mut settled = pin!(tokio::time::sleep(SETTLE));
        loop {
            let world = told.borrow_and_update().clone();
            if let Some(world) = &world {
                self.place(world, &places(&self.nodes.list())).await;
                self.entrances.settle(world).await;
            }
            let alive = tokio::select! {
                () = settled.as_mut() => false,
                changed = told.changed() => changed.is_ok(),
            };
            if !alive {
                return;
            }
        }
    }

    /// Each problem once, until it is gone.
    fn tell(&mut self, world: &World) {
        let (ingresses, traefik) = (&world.ingresses, &world.traefik);
        for problem in world.compiled.problems.difference(&self.known) {
            match problem.kind {
                "IngressClass" => self.tell_owner(problem, &world.classes),
                "IngressRoute" => self.tell_owner(problem, &traefik.routes),
                "IngressRouteTCP" => self.tell_owner(problem, &traefik.tcp_routes),
                "IngressRouteUDP" => self.tell_owner(problem, &traefik.udp_routes),
                _ => self.tell_owner(problem, ingresses.iter().chain(&world.strays)),
            }
        }
        self.known.clone_from(&world.compiled.problems);
    }

    fn tell_owner<'o, K>(&self, problem: &Problem, objects: impl IntoIterator<Item = &'o Arc<K>>)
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

    async fn write(&mut self, world: &World) {
        let nodes = self.nodes.list();
        let (places, closed) = (places(&nodes), closed(&nodes));
        let findings: Vec<Finding> = world.findings.iter().map(|finding| finding.without(&closed)).collect();
        self.write_findings(&findings, &places).await;
        self.place(world, &places).await;
        self.entrances.settle(world).await;
    }

    /// Writes the addresses of Ingresses that do not have them.
    async fn place(&self, world: &World, places: &Value) {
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
                tracing::warn!(namespace, name, error = %client::chain(&error), "the addresses of an Ingress are not written");
            }
        }
    }
}

impl Reporter {
    async fn write_findings(&mut self, findings: &[Finding], places: &Value) {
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
                    let Finding { kind, namespace, name, .. } = finding;
                    tracing::warn!(kind, %namespace, %name, error = %client::chain(&error), "a status of the Gateway API is not written");
                }
            }
        }
        self.written = (written, places.clone());
    }

    async fn write_finding(&self, finding: &Finding, places: &Value) -> kube::Result<()> {
        let Finding { kind, namespace, name, status, .. } = finding;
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
                let status = finding.reached_at(&ips.collect::<Vec<_>>());
                replace(&Api::<Gateway>::namespaced(client, namespace), name, &status, |one| &one.status).await
            }
        }
    }
}

/// Writes a status that differs from what is there.
async fn replace<K: DeserializeOwned>(
    api: &Api<K>,
    name: &str,
    status: &Value,
    of: fn(&K) -> &Value,
) -> kube::Result<()> {
    let Some(current) = api.get_opt(name).await? else { return Ok(()) };
    let mut wanted = status.clone();
    date(&mut wanted, of(&current), &json!(Time(Timestamp::now())));
    if wanted == *of(&current) {
        return Ok(());
    }
    let patch = Patch::Merge(json!({"status": wanted}));
    client::retry::optional(api.patch_status(name, &PatchParams::default(), &patch).await)?;
    Ok(())
}

/// Gives conditions the time of their last change: that which they have where their status is the same.
fn date(wanted: &mut Value, current: &Value, now: &Value) {
    const NAMES: [&str; 4] = ["type", "name", "parentRef", "ancestorRef"];
    match wanted {
        Value::Array(items) => {
            let known = current.as_array().map(Vec::as_slice).unwrap_or_default();
            for item in items {
                let is_same = |one: &&Value| NAMES.iter().all(|key| one.get(*key) == item.get(*key));
                let before = known.iter().find(is_same).cloned().unwrap_or_default();
                date(item, &before, now);
            }
        }
        Value::Object(fields) => {
            if fields.contains_key("reason") {
                let before =
                    current.get("lastTransitionTime").filter(|_| current.get("status") == fields.get("status"));
                fields.insert("lastTransitionTime".to_owned(), before.unwrap_or(now).clone());
            }
            for (key, value) in fields {
                date(value, &current[key.as_str()], now);
            }
        }
        _ => {}
    }
}

/// The addresses of nodes that are ready, as status has them: those outside the cluster's network where there are any.
fn places(nodes: &[Arc<Node>]) -> Value {
    let of = |kind: &str| -> BTreeSet<String> {
        let ready = nodes.iter().filter(|node| is_entrance(node)).filter_map(|node| node.status.as_ref());
        let addresses = ready.flat_map(|status| status.addresses.iter().flatten());
        addresses.filter(|address| address.type_ == kind).map(|address| address.address.clone()).collect()
    };
    let outside = of("ExternalIP");
    let addresses = if outside.is_empty() { of("InternalIP") } else { outside };
    addresses.iter().map(|address| json!({"ip": address})).collect()
}

/// The ports that no node that serves Gateways could open.
fn closed(nodes: &[Arc<Node>]) -> BTreeSet<i32> {
    let of = |node: &Arc<Node>| -> BTreeSet<i32> {
        let text = node.metadata.annotations.as_ref().and_then(|all| all.get(CLOSED));
        text.into_iter().flat_map(|text| text.split_whitespace()).filter_map(|port| port.parse().ok()).collect()
    };
    let ready = nodes.iter().filter(|node| is_entrance(node));
    ready.map(of).reduce(|all, one| &all & &one).unwrap_or_default()
}

/// Whether clients are sent there.
fn is_entrance(node: &Node) -> bool {
    let is_left_out = |labels: &BTreeMap<String, String>| {
        labels.contains_key("node.kubernetes.io/exclude-from-external-load-balancers")
            || labels.get(LEFT_OUT.0).is_some_and(|value| value == LEFT_OUT.1)
    };
    is_ready(node) && !node.metadata.labels.as_ref().is_some_and(is_left_out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ingress_is_reached_at_the_nodes_that_are_ready() {
        let node = |ready: &str, addresses: Value| -> Arc<Node> {
            let conditions = json!([{"type": "Ready", "status": ready}]);
            let status = json!({"conditions": conditions, "addresses": addresses});
            Arc::new(serde_json::from_value(json!({"status": status})).unwrap())
        };
        let inside = |ip: &str| json!([{"type": "InternalIP", "address": ip}, {"type": "Hostname", "address": "a"}]);
        let mut nodes =
            vec![node("True", inside("10.0.0.2")), node("True", inside("10.0.0.1")), node("False", inside("10.0.0.3"))];
        assert_eq!(places(&nodes), json!([{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}]));
        nodes.push(node("True", json!([{"type": "ExternalIP", "address": "192.0.2.1"}])));
        assert_eq!(places(&nodes), json!([{"ip": "192.0.2.1"}]));
    }

    #[test]
    fn a_port_is_closed_that_no_ready_node_could_open() {
        let node = |ready: &str, ports: &str| -> Arc<Node> {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            let meta = json!({"annotations": {CLOSED: ports}});
            Arc::new(serde_json::from_value(json!({"metadata": meta, "status": status})).unwrap())
        };
        let nodes = [node("True", "80 8080"), node("True", "8080 8443"), node("False", "")];
        assert_eq!(closed(&nodes), BTreeSet::from([8080]));
        assert_eq!(closed(&[]), BTreeSet::new());
    }

    #[test]
    fn conditions_keep_the_time_of_their_last_change() {
        let condition = |kind: &str, status: &str, time: &str| json!({"type": kind, "status": status, "reason": "R", "lastTransitionTime": time});
        let current = json!({"conditions": [condition("B", "True", "1"), condition("A", "True", "1")]});
        let mut wanted = json!({"conditions": [
            {"type": "A", "status": "True", "reason": "R"},
            {"type": "B", "status": "False", "reason": "R"},
            {"type": "C", "status": "True", "reason": "R"},
        ]});
        date(&mut wanted, &current, &json!("2"));
        let all = [condition("A", "True", "1"), condition("B", "False", "2"), condition("C", "True", "2")];
        assert_eq!(wanted, json!({"conditions": all}));
    }
}
