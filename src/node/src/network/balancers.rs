//! This node's part in load balancers, beside leading on what comes (`services`): it answers for addresses of the pool when it is
//! its turn, and tells by an annotation of its own object which ports on its address are not to be had.
//!
//! Whose turn it is, every node works out by itself from the same objects. One that has had no word from a server for as long as its
//! lease lasts may be wrong about it: it goes on, and gives way to whoever says otherwise.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::Api;
use k8s_openapi::api::core::v1::{Node as NodeObject, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Patch, PatchParams};
use net::{Announcer, Net, Protocol, Role};
use objects::load_balancers::{Doors, Homes, OF_POOL, TAKEN, is_ours, ranked, served_by};
use serde_json::json;
use tokio::sync::watch;

use crate::context::{Context, deref_to_base};
use crate::network::services::{Sources, endpoints};
use crate::network::sleep;

/// Programs of the host come and go without a word. Only looked for while a Service wants the node's own address.
const LOOK_AGAIN: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_secs(2);
/// A server that is there has answered by then.
const ANSWER: Duration = Duration::from_secs(5);

/// The handles that LoadBalancer Services need.
pub(crate) struct LoadBalancerContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    /// Whether the node's lease was renewed lately.
    pub(crate) in_touch: watch::Sender<bool>,
}

deref_to_base!(LoadBalancerContext);

/// Takes part until the node stops.
pub(crate) fn start(context: &Arc<LoadBalancerContext>) {
    let (tasks, stop, context) = (&context.tasks, context.stop.clone(), Arc::clone(context));
    tasks.spawn(async move { stop.run_until_cancelled(run(&context)).await });
}

async fn run(context: &LoadBalancerContext) {
    let sources = Sources::of(&context.informers);
    let (mut changes, mut nodes, mut touch) =
        (sources.subscribe(), context.node.subscribe(), context.in_touch.subscribe());
    tokio::join!(sources.synced(), context.node.synced());
    let announcer = Announcer::start();
    loop {
        let in_touch = *touch.borrow_and_update();
        let mut services = sources.services.list();
        services.retain(|service| is_ours(service));
        let own = context.config.name.as_str();
        announcer.set(&roles(&services, &sources.slices.list(), &context.node.list(), own, in_touch));
        let pause = tell(context, &services).await;
        let is_alive = tokio::select! {
            is_alive = changes.next() => is_alive,
            change = nodes.next() => change.is_some(),
            changed = touch.changed() => changed.is_ok(),
            () = sleep(pause) => true,
        };
        if !is_alive {
            return;
        }
        while nodes.try_next().is_some() {}
    }
}

/// What this node does for each address of the pool.
fn roles(
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    nodes: &[Arc<NodeObject>],
    own: &str,
    in_touch: bool,
) -> BTreeMap<IpAddr, Role> {
    let doors = Doors::new(services, nodes, &Homes::new(services, slices));
    let role = |ip: IpAddr, nodes: &[&NodeObject]| match ranked(nodes, ip).iter().position(|name| *name == own)? {
        0 if in_touch => Some(Role::First),
        0 | 1 => Some(Role::Deputy),
        _ => None,
    };
    doors.nodes.iter().filter_map(|(ip, nodes)| Some((*ip, role(*ip, nodes)?))).collect()
}

/// Tells which ports that Services want on this node's address something else has. Returns when to look again.
async fn tell(context: &LoadBalancerContext, services: &[Arc<Service>]) -> Option<Duration> {
    let wanted: Vec<_> =
        services.iter().filter(|service| served_by(service) != Some(OF_POOL)).flat_map(|one| ports(one)).collect();
    let node = context.own_node()?;
    let mut taken = context.net.taken_ports(&wanted).await;
    let kubelet = (Protocol::Tcp, context.config.kubelet_port);
    taken.extend(wanted.iter().any(|(_, protocol, port)| (*protocol, *port) == kubelet).then_some(kubelet));
    let names: Vec<String> = taken.iter().map(|(protocol, port)| format!("{port}/{}", name(*protocol))).collect();
    let text = Some(names.join(" ")).filter(|text| !text.is_empty());
    let pause = (!wanted.is_empty()).then_some(LOOK_AGAIN);
    if node.metadata.annotations.as_ref().and_then(|all| all.get(TAKEN)) == text.as_ref() {
        return pause;
    }
    let patch = json!({"metadata": {"annotations": {TAKEN: text}}});
    let nodes: Api<NodeObject> = Api::all(context.client.clone());
    let (parameters, patch) = (PatchParams::default(), Patch::Merge(&patch));
    // Whose turn it is changes when no server can be reached: that must not wait for one.
    match tokio::time::timeout(ANSWER, nodes.patch(&context.config.name, &parameters, &patch)).await {
        Ok(Ok(_)) => pause,
        Err(_) => Some(RETRY),
        Ok(Err(error)) => {
            tracing::debug!(%error, "cannot tell which ports are taken here; trying again");
            Some(RETRY)
        }
    }
}

/// The Service's ports, by the names that the service table has for them.
fn ports(service: &Service) -> Vec<(String, Protocol, u16)> {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let (namespace, service_name) = (text(&service.metadata.namespace), text(&service.metadata.name));
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let ports = ports.filter_map(|port| {
        let name = match port.name.as_deref().filter(|name| !name.is_empty()) {
            Some(name) => format!("{namespace}/{service_name}:{name}"),
            None => format!("{namespace}/{service_name}"),
        };
        Some((name, endpoints::protocol(port.protocol.as_deref())?, u16::try_from(port.port).ok()?))
    });
    ports.collect()
}

fn name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "TCP",
        Protocol::Udp => "UDP",
        Protocol::Sctp => "SCTP",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use objects::load_balancers::CONDITION;
    use serde_json::Value;

    fn node(name: &str) -> Arc<NodeObject> {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name}, "status": status})).unwrap())
    }

    fn service(name: &str, ip: &str, reason: &str, policy: &str) -> Arc<Service> {
        let condition = json!({"type": CONDITION, "status": "True", "reason": reason, "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let object = json!({"metadata": {"namespace": "n", "name": name},
            "spec": {"type": "LoadBalancer", "externalTrafficPolicy": policy, "ports": [{"port": 80}]},
            "status": {"loadBalancer": {"ingress": [{"ip": ip, "ipMode": "VIP"}]}, "conditions": [condition]}});
        Arc::new(serde_json::from_value(object).unwrap())
    }

    fn slice(service: &str, node: &str) -> Arc<EndpointSlice> {
        let endpoints: Value = json!([{"addresses": ["10.42.0.2"], "nodeName": node, "conditions": {"ready": true}}]);
        let meta = json!({"namespace": "n", "name": service, "labels": {"kubernetes.io/service-name": service}});
        let object = json!({"metadata": meta, "addressType": "IPv4", "endpoints": endpoints});
        Arc::new(serde_json::from_value(object).unwrap())
    }

    #[test]
    fn one_node_answers_for_an_address_and_one_is_its_deputy() {
        let nodes = [node("a"), node("b"), node("c")];
        let services =
            [service("web", "192.0.2.10", OF_POOL, "Cluster"), service("own", "192.0.2.1", "NodeAddresses", "Cluster")];
        let of = |own: &str, in_touch: bool| roles(&services, &[], &nodes, own, in_touch);
        let ip = IpAddr::from([192, 0, 2, 10]);
        let all: Vec<Option<Role>> = ["a", "b", "c"].iter().map(|own| of(own, true).get(&ip).copied()).collect();
        let count = |role: Option<Role>| all.iter().filter(|one| **one == role).count();
        assert_eq!((count(Some(Role::First)), count(Some(Role::Deputy)), count(None)), (1, 1, 1));
        for own in ["a", "b", "c"] {
            assert!(!of(own, true).contains_key(&IpAddr::from([192, 0, 2, 1])), "nodes have their own addresses");
            assert_ne!(of(own, false).get(&ip), Some(&Role::First), "who hears nothing insists on nothing");
        }
    }

    #[test]
    fn who_keeps_clients_addresses_is_answered_for_where_its_endpoints_are() {
        let nodes = [node("a"), node("b"), node("c")];
        let ip = "192.0.2.10";
        let mut services = vec![service("web", ip, OF_POOL, "Local")];
        let slices = [slice("web", "b"), slice("tls", "b"), slice("tls", "c")];
        let first = |services: &[Arc<Service>], slices: &[Arc<EndpointSlice>]| {
            let is_first =
                |own: &&str| roles(services, slices, &nodes, own, true).values().any(|role| *role == Role::First);
            ["a", "b", "c"].into_iter().filter(is_first).collect::<Vec<_>>()
        };
        assert_eq!(first(&services, &slices), ["b"]);
        assert_eq!(first(&services, &[]), [""; 0]);
        services.push(service("tls", ip, OF_POOL, "Local"));
        assert_eq!(first(&services, &slices), ["b"], "the one that has both");
        assert_eq!(first(&services, &slices[2..]), ["c"], "who has no pods keeps nobody else from the address");
    }

    #[test]
    fn ports_are_called_as_in_the_service_table() {
        let service = json!({"metadata": {"namespace": "n", "name": "web"}, "spec": {"ports": [
            {"port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}]}});
        let ports = ports(&serde_json::from_value(service).unwrap());
        assert_eq!(ports, [("n/web".to_owned(), Protocol::Tcp, 80), ("n/web:dns".to_owned(), Protocol::Udp, 53)]);
    }
}
