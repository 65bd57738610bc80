//! Gives Ingresses an address that fails over: with a load balancer pool, the proxy's Service becomes a LoadBalancer.
//!
//! It does so with the first route, so that a cluster without Ingresses loses no address of its pool, and stays one while
//! the pool exists, so that the address does not change.

use client::{Api, Change, Informer, Subscription};
use k8s_openapi::api::core::v1::Service;
use kube::Client;
use kube::api::{Patch, PatchParams};
use objects::load_balancers::{
    CLASS, INGRESS_SERVICE, REASON_POOL_ADDRESS, all_published, is_ingress_service, served_by,
};
use serde_json::{Value, json};

pub(super) struct PoolAddress {
    api: Api<Service>,
    services: Informer<Service>,
    has_pool: bool,
}

impl PoolAddress {
    pub(super) fn new(client: Client, services: Informer<Service>, has_pool: bool) -> Self {
        Self { api: Api::namespaced(client, INGRESS_SERVICE.0), services, has_pool }
    }

    pub(super) async fn subscribe(&self) -> Subscription<Service> {
        let changes = self.services.subscribe();
        self.services.synced().await;
        changes
    }

    /// The addresses in the format of an Ingress's status. `None` unless they are from the pool.
    pub(super) fn addresses(&self) -> Option<Value> {
        let service = self.services.get(INGRESS_SERVICE.0, INGRESS_SERVICE.1)?;
        let ips = Some(all_published(&service)).filter(|ips| !ips.is_empty())?;
        (served_by(&service) == Some(REASON_POOL_ADDRESS)).then(|| ips.iter().map(|ip| json!({"ip": ip})).collect())
    }

    /// Returns false if a write has failed.
    pub(super) async fn reconcile(&self, has_routes: bool) -> bool {
        let service = self.services.get(INGRESS_SERVICE.0, INGRESS_SERVICE.1);
        let Some(spec) = service.and_then(|service| change(&service, self.has_pool, has_routes)) else { return true };
        let written =
            self.api.patch(INGRESS_SERVICE.1, &PatchParams::default(), &Patch::Merge(json!({"spec": spec}))).await;
        written
            .inspect_err(|error| tracing::warn!(error = %client::format_error(error), "cannot update the Service of the Ingress proxy"))
            .is_ok()
    }
}

/// Waits for a change of the proxy's Service. Returns false if the informer has stopped.
pub(super) async fn changed(changes: &mut Subscription<Service>) -> bool {
    loop {
        match changes.next().await.as_ref().map(Change::object) {
            Some(service) if is_ingress_service(service) => return true,
            Some(_) => {}
            None => return false,
        }
    }
}

/// The patch for the Service's spec, if it needs one. A type that an administrator has set stays.
fn change(service: &Service, has_pool: bool, has_routes: bool) -> Option<Value> {
    let spec = service.spec.as_ref()?;
    if has_pool && has_routes && spec.type_.as_deref() == Some("ClusterIP") {
        return Some(
            json!({"type": "LoadBalancer", "loadBalancerClass": CLASS, "allocateLoadBalancerNodePorts": false}),
        );
    }
    (!has_pool && spec.load_balancer_class.as_deref() == Some(CLASS)).then(|| json!({"type": "ClusterIP"}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_is_a_load_balancer_from_the_first_route_until_the_pool_is_removed() {
        let new_type = |spec: Value, has_pool, has_routes| {
            let service = serde_json::from_value(json!({"spec": spec})).unwrap();
            change(&service, has_pool, has_routes).map(|spec| spec["type"].clone())
        };
        let ours = json!({"type": "LoadBalancer", "loadBalancerClass": CLASS});
        assert_eq!(new_type(json!({"type": "ClusterIP"}), true, false), None);
        assert_eq!(new_type(json!({"type": "ClusterIP"}), false, true), None);
        assert_eq!(new_type(json!({"type": "ClusterIP"}), true, true), Some(json!("LoadBalancer")));
        assert_eq!(new_type(ours.clone(), true, false), None);
        assert_eq!(new_type(ours, false, true), Some(json!("ClusterIP")));
        assert_eq!(new_type(json!({"type": "LoadBalancer"}), false, true), None);
        assert_eq!(new_type(json!({"type": "NodePort"}), true, true), None);
    }
}
