//! Gives each Gateway its own address from the load balancer pool, through a Service of type LoadBalancer that the
//! Gateway owns. The Service has no endpoints: nodes send its traffic to their proxy.

use super::RoutingState;
use crate::gateways::{gateway_service_name, requested_addresses};
use client::Api;
use k8s_openapi::api::core::v1::Service;
use kube::Client;
use kube::api::{DeleteParams, Patch, PatchParams};
use objects::gateway::{GROUP, Gateway, Listener};
use objects::load_balancers::CLASS;
use objects::load_balancers::{AddressPool, REQUESTED_IP_ANNOTATIONS};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

const FIELD_MANAGER: &str = "rk-gateways";
/// The Gateway API's label for generated objects.
const GATEWAY_NAME_LABEL: &str = "gateway.networking.k8s.io/gateway-name";
const MAX_LABEL_VALUE_LENGTH: usize = 63;

/// Namespace and name of Services.
pub(super) type ServiceNames = BTreeSet<(String, String)>;

pub(super) struct GatewayServices {
    client: Client,
    /// If empty, Gateways share the nodes' addresses.
    pool: AddressPool,
    /// The Services as last applied.
    applied: BTreeMap<(String, String), Value>,
}

impl GatewayServices {
    pub(super) fn new(client: Client, pool: AddressPool) -> Self {
        Self { client, pool, applied: BTreeMap::new() }
    }

    /// Applies missing or changed Services and deletes those without a Gateway. Returns false if a write has failed.
    pub(super) async fn reconcile(&mut self, world: &RoutingState) -> bool {
        let mut is_written = true;
        let wanted: BTreeMap<_, _> = world.gateways.iter().filter_map(|gateway| service(gateway, &self.pool)).collect();
        self.applied.retain(|name, _| wanted.contains_key(name));
        for (name, service) in &wanted {
            if world.gateway_services.contains(name) && self.applied.get(name) == Some(service) {
                continue;
            }
            let api: Api<Service> = Api::namespaced(self.client.clone(), &name.0);
            match api.patch(&name.1, &PatchParams::apply(FIELD_MANAGER).force(), &Patch::Apply(service)).await {
                Ok(_) => drop(self.applied.insert(name.clone(), service.clone())),
                Err(error) => {
                    log_failure(name, &error);
                    is_written = false;
                }
            }
        }
        for name in world.gateway_services.iter().filter(|name| !wanted.contains_key(*name)) {
            let api: Api<Service> = Api::namespaced(self.client.clone(), &name.0);
            if let Err(error) = client::retry::optional(api.delete(&name.1, &DeleteParams::default()).await) {
                log_failure(name, &error);
                is_written = false;
            }
        }
        is_written
    }
}

fn log_failure((namespace, name): &(String, String), error: &kube::Error) {
    tracing::warn!(%namespace, %name, error = %client::format_error(error), "cannot update the LoadBalancer Service of a Gateway");
}

/// The Service for a Gateway, with its name. `None` without a pool, or if the Gateway requests only addresses outside
/// it.
fn service(gateway: &Gateway, pool: &AddressPool) -> Option<((String, String), Value)> {
    let requested = requested_addresses(gateway);
    let given: Vec<String> = requested.iter().filter(|ip| pool.contains(**ip)).map(IpAddr::to_string).collect();
    if pool.is_empty() || (given.is_empty() && !requested.is_empty()) {
        return None;
    }
    let (meta, name) = (&gateway.metadata, gateway_service_name(gateway)?);
    let namespace = meta.namespace.clone()?;
    // Labels and annotations from `spec.infrastructure`.
    let own = |key: &str| gateway.spec.infrastructure[key].as_object().cloned().unwrap_or_default();
    let (mut labels, mut annotations): (Map<String, Value>, Map<String, Value>) = (own("labels"), own("annotations"));
    labels.extend(
        meta.name
            .iter()
            .filter(|name| name.len() <= MAX_LABEL_VALUE_LENGTH)
            .map(|name| (GATEWAY_NAME_LABEL.to_owned(), json!(name))),
    );
    // Only the Gateway's `spec.addresses` may request addresses.
    annotations.retain(|name, _| !REQUESTED_IP_ANNOTATIONS.contains(&name.as_str()));
    if !given.is_empty() {
        annotations.insert(REQUESTED_IP_ANNOTATIONS[0].to_owned(), json!(given.join(",")));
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
    use objects::load_balancers::is_gateway_service;

    fn gateway(spec: Value) -> Gateway {
        let metadata = json!({"namespace": "infra", "name": "main", "uid": "1-2"});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    #[test]
    fn gateway_has_a_service_while_it_uses_the_pool() {
        let pool = AddressPool::parse(["192.0.2.240/29"]).unwrap();
        let listeners = json!([{"port": 443}, {"port": 80}, {"port": 80}, {"port": 53, "protocol": "UDP"}]);
        let [wish, old_wish] = REQUESTED_IP_ANNOTATIONS;
        let annotations = json!({"c": "d", wish: "192.0.2.1", old_wish: "192.0.2.243"});
        let infrastructure = json!({"labels": {"a": "b"}, "annotations": annotations});
        let of = |addresses: Value| {
            let spec = json!({"listeners": listeners, "infrastructure": infrastructure, "addresses": addresses});
            service(&gateway(spec), &pool)
        };
        let (name, made) = of(Value::Null).unwrap();
        assert_eq!(name, ("infra".to_owned(), "gateway-1-2".to_owned()));
        assert_eq!(made["metadata"]["labels"], json!({"a": "b", GATEWAY_NAME_LABEL: "main"}));
        assert_eq!(made["metadata"]["annotations"], json!({"c": "d"}), "addresses are asked for by the Gateway");
        let ports: Vec<&Value> = made["spec"]["ports"].as_array().unwrap().iter().map(|port| &port["port"]).collect();
        assert_eq!(ports, [53, 80, 443]);
        assert_eq!(made["spec"]["ports"][0], json!({"name": "udp-53", "port": 53, "protocol": "UDP"}));
        assert!(is_gateway_service(&serde_json::from_value(made).unwrap()));
        let asked = of(json!([{"value": "192.0.2.1"}, {"value": "192.0.2.242"}])).unwrap().1;
        assert_eq!(asked["metadata"]["annotations"][wish], "192.0.2.242");
        assert!(of(json!([{"value": "192.0.2.1"}])).is_none(), "that is a node's");
        assert!(service(&gateway(json!({"listeners": listeners})), &AddressPool::default()).is_none());
    }
}
