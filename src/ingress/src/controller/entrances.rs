//! Gives each Gateway an address of its own, where load balancers have a pool of them: by a Service of type LoadBalancer, which goes
//! with its Gateway. It has no endpoints: nodes lead to their proxy what comes to its address.

use super::World;
use crate::gateways::{entrance, wishes};
use client::Api;
use k8s_openapi::api::core::v1::Service;
use kube::Client;
use kube::api::{DeleteParams, Patch, PatchParams};
use objects::gateway::{GROUP, Gateway, Listener};
use objects::load_balancers::CLASS;
use objects::load_balancers::{ADDRESS_WISHES, AddressPool};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

const MANAGER: &str = "rk-gateways";
/// By which people find what belongs to a Gateway, as the Gateway API has it.
const NAME: &str = "gateway.networking.k8s.io/gateway-name";
/// Characters of a label's value.
const LONGEST_LABEL: usize = 63;

/// Namespace and name of Services.
pub(super) type Names = BTreeSet<(String, String)>;

pub(super) struct Entrances {
    client: Client,
    /// Empty: Gateways share the nodes' addresses.
    pool: AddressPool,
    /// As they were written last.
    made: BTreeMap<(String, String), Value>,
}

impl Entrances {
    pub(super) fn new(client: Client, pool: AddressPool) -> Self {
        Self { client, pool, made: BTreeMap::new() }
    }

    /// Makes what is missing, and removes what is for no Gateway any more.
    pub(super) async fn settle(&mut self, world: &World) {
        let wanted: BTreeMap<_, _> = world.gateways.iter().filter_map(|gateway| service(gateway, &self.pool)).collect();
        self.made.retain(|name, _| wanted.contains_key(name));
        for (name, service) in &wanted {
            if world.entrances.contains(name) && self.made.get(name) == Some(service) {
                continue;
            }
            let api: Api<Service> = Api::namespaced(self.client.clone(), &name.0);
            match api.patch(&name.1, &PatchParams::apply(MANAGER).force(), &Patch::Apply(service)).await {
                Ok(_) => drop(self.made.insert(name.clone(), service.clone())),
                Err(error) => complain(name, &error),
            }
        }
        for name in world.entrances.iter().filter(|name| !wanted.contains_key(*name)) {
            let api: Api<Service> = Api::namespaced(self.client.clone(), &name.0);
            if let Err(error) = client::retry::optional(api.delete(&name.1, &DeleteParams::default()).await) {
                complain(name, &error);
            }
        }
    }
}

fn complain((namespace, name): &(String, String), error: &kube::Error) {
    tracing::warn!(%namespace, %name, error = %client::chain(error), "the Service with a Gateway's address is not as it should be");
}

/// The Service of a Gateway with its name; none where the Gateway wants other addresses than the pool's.
fn service(gateway: &Gateway, pool: &AddressPool) -> Option<((String, String), Value)> {
    let asked = wishes(gateway);
    let given: Vec<String> = asked.iter().filter(|ip| pool.contains(**ip)).map(IpAddr::to_string).collect();
    if pool.is_empty() || (given.is_empty() && !asked.is_empty()) {
        return None;
    }
    let (meta, name) = (&gateway.metadata, entrance(gateway)?);
    let namespace = meta.namespace.clone()?;
    // What the Gateway's owner wants to see on what is made for it.
    let own = |key: &str| gateway.spec.infrastructure[key].as_object().cloned().unwrap_or_default();
    let (mut labels, mut annotations): (Map<String, Value>, Map<String, Value>) = (own("labels"), own("annotations"));
    labels
        .extend(meta.name.iter().filter(|name| name.len() <= LONGEST_LABEL).map(|name| (NAME.to_owned(), json!(name))));
    // It is the Gateway that asks for addresses.
    annotations.retain(|name, _| !ADDRESS_WISHES.contains(&name.as_str()));
    if !given.is_empty() {
        annotations.insert(ADDRESS_WISHES[0].to_owned(), json!(given.join(",")));
    }
    let protocol = |listener: &Listener| if listener.protocol == "UDP" { "UDP" } else { "TCP" };
    let ports: BTreeSet<_> = gateway.spec.listeners.iter().map(|one| (one.port, protocol(one))).collect();
    let ports = ports.into_iter().map(|(port, protocol)| {
        json!({"name": format!("{}-{port}", protocol.to_lowercase()), "port": port, "protocol": protocol})
    });
    let owner = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "Gateway", "name": meta.name, "uid": meta.uid, "controller": true,
    });
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "namespace": namespace, "name": name, "labels": labels, "annotations": annotations, "ownerReferences": [owner],
        },
        "spec": {
            "type": "LoadBalancer",
            "loadBalancerClass": CLASS,
            "allocateLoadBalancerNodePorts": false,
            "ipFamilyPolicy": "PreferDualStack",
            "ports": ports.collect::<Vec<Value>>(),
        },
    });
    Some(((namespace, name), service))
}

#[cfg(test)]
mod tests {
    use super::*;
    use objects::load_balancers::is_entrance;

    fn gateway(spec: Value) -> Gateway {
        let metadata = json!({"namespace": "infra", "name": "main", "uid": "1-2"});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    #[test]
    fn a_gateway_has_a_service_while_it_wants_an_address_of_the_pool() {
        let pool = AddressPool::parse(["192.0.2.240/29"]).unwrap();
        let listeners = json!([{"port": 443}, {"port": 80}, {"port": 80}, {"port": 53, "protocol": "UDP"}]);
        let [wish, old_wish] = ADDRESS_WISHES;
        let annotations = json!({"c": "d", wish: "192.0.2.1", old_wish: "192.0.2.243"});
        let infrastructure = json!({"labels": {"a": "b"}, "annotations": annotations});
        let of = |addresses: Value| {
            let spec = json!({"listeners": listeners, "infrastructure": infrastructure, "addresses": addresses});
            service(&gateway(spec), &pool)
        };
        let (name, made) = of(Value::Null).unwrap();
        assert_eq!(name, ("infra".to_owned(), "gateway-1-2".to_owned()));
        assert_eq!(made["metadata"]["labels"], json!({"a": "b", NAME: "main"}));
        assert_eq!(made["metadata"]["annotations"], json!({"c": "d"}), "addresses are asked for by the Gateway");
        let ports: Vec<&Value> = made["spec"]["ports"].as_array().unwrap().iter().map(|port| &port["port"]).collect();
        assert_eq!(ports, [53, 80, 443]);
        assert_eq!(made["spec"]["ports"][0], json!({"name": "udp-53", "port": 53, "protocol": "UDP"}));
        assert!(is_entrance(&serde_json::from_value(made).unwrap()));
        let asked = of(json!([{"value": "192.0.2.1"}, {"value": "192.0.2.242"}])).unwrap().1;
        assert_eq!(asked["metadata"]["annotations"][wish], "192.0.2.242");
        assert!(of(json!([{"value": "192.0.2.1"}])).is_none(), "that is a node's");
        assert!(service(&gateway(json!({"listeners": listeners})), &AddressPool::default()).is_none());
    }
}
