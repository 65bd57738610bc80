//! Delays the handover of routes to a newly installed Traefik or ingress-nginx until that controller can serve them.
//!
//! The controller's IngressClass takes routes from rk. But its LoadBalancer Service gets ports 80 and 443 of the nodes
//! only after the built-in proxy has closed them. While that Service has no address, rk ignores the class in two cases:
//! the controller has no ready pod yet, or rk's own routes keep the ports open anyway.

use crate::classes::is_served;
use client::{Informer, Informers, Scope};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::endpoints::{SlicesByService, is_ready};
use std::sync::Arc;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

/// Selects the Services of the two charts. EndpointSlices have the labels of their Service.
const SELECTOR: &str = "app.kubernetes.io/name in (traefik,ingress-nginx)";
/// The labels that the charts put on both the IngressClass and the Service.
const RELEASE_LABELS: [&str; 2] = ["app.kubernetes.io/name", "app.kubernetes.io/instance"];

pub(super) struct Handover {
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    _notifiers: [AbortOnDropHandle<()>; 2],
}

impl Handover {
    pub(super) async fn open(informers: &Informers, wake: &Arc<Notify>) -> Self {
        let scope = || Scope { labels: Some(SELECTOR.to_owned()), ..Scope::default() };
        let (services, slices): (Informer<Service>, Informer<EndpointSlice>) =
            (informers.scoped(scope()), informers.scoped(scope()));
        let notifiers = [services.notify_on_change(wake), slices.notify_on_change(wake)];
        tokio::join!(services.synced(), slices.synced());
        Self { services, slices, _notifiers: notifiers }
    }

    /// The classes without those whose routes rk still serves. `has_other_routes`: rk has Gateways or IngressRoutes.
    pub(super) fn effective_classes(
        &self,
        classes: &[Arc<IngressClass>],
        ingresses: &[Arc<Ingress>],
        has_other_routes: bool,
    ) -> Vec<Arc<IngressClass>> {
        let keeps_ports = has_other_routes || ingresses.iter().any(|ingress| is_served(ingress, classes));
        let (services, slices) = (self.services.list(), self.slices.list());
        classes.iter().filter(|class| !is_waiting(class, &services, &slices, keeps_ports)).cloned().collect()
    }
}

fn is_waiting(
    class: &IngressClass,
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    keeps_ports: bool,
) -> bool {
    let own = load_balancers_of(class, services);
    let slices = SlicesByService::new(slices);
    let has_ready_pod = |service: &&Service| {
        slices.for_service(service).iter().any(|slice| slice.endpoints.iter().flatten().any(is_ready))
    };
    !own.is_empty() && own.iter().copied().all(is_pending) && (keeps_ports || !own.iter().any(has_ready_pod))
}

/// The LoadBalancer Services of the Helm release that created the class. Any tenant can set the release's labels, so
/// the Service must be in the release's namespace. If the class does not name it, as after `helm template`, that is
/// `kube-system` or the namespace with the chart's name.
pub fn load_balancers_of<'a>(class: &IngressClass, services: &'a [Arc<Service>]) -> Vec<&'a Service> {
    let release = |metadata: &ObjectMeta| RELEASE_LABELS.map(|name| metadata.labels.as_ref()?.get(name).cloned());
    let expected = release(&class.metadata);
    if expected.contains(&None) {
        return Vec::new();
    }
    let namespace = class.metadata.annotations.as_ref().and_then(|all| all.get("meta.helm.sh/release-namespace"));
    let is_trusted = |actual: &str| match namespace {
        Some(namespace) => namespace == actual,
        None => actual == "kube-system" || expected[0].as_deref() == Some(actual),
    };
    let belongs = |service: &&Service| {
        service.spec.as_ref().is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"))
            && service.metadata.namespace.as_deref().is_some_and(is_trusted)
            && release(&service.metadata) == expected
    };
    services.iter().map(Arc::as_ref).filter(belongs).collect()
}

/// Whether a LoadBalancer Service has no address.
pub fn is_pending(service: &Service) -> bool {
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    status.and_then(|status| status.ingress.as_ref()).is_none_or(Vec::is_empty)
        && service.spec.as_ref().and_then(|spec| spec.external_ips.as_ref()).is_none_or(Vec::is_empty)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn class_waits_until_its_controller_can_get_the_ports() {
        let labels = json!({"app.kubernetes.io/name": "traefik", "app.kubernetes.io/instance": "traefik-edge"});
        let metadata = json!({"labels": labels, "annotations": {"meta.helm.sh/release-namespace": "edge"}});
        let class: IngressClass = serde_json::from_value(json!({"metadata": metadata})).unwrap();
        let waits = |namespace: &str, addresses: Value, ready: bool, keeps_ports: bool| {
            let service = json!({
                "metadata": {"namespace": namespace, "name": "traefik", "labels": labels},
                "spec": {"type": "LoadBalancer"},
                "status": {"loadBalancer": {"ingress": addresses}},
            });
            let slice = json!({
                "metadata": {"namespace": namespace, "labels": {"kubernetes.io/service-name": "traefik"}},
                "addressType": "IPv4",
                "endpoints": [{"addresses": ["10.42.0.5"], "conditions": {"ready": ready}}],
            });
            let services = [Arc::new(serde_json::from_value(service).unwrap())];
            is_waiting(&class, &services, &[Arc::new(serde_json::from_value(slice).unwrap())], keeps_ports)
        };
        assert!(waits("edge", json!([]), false, false), "no pod is ready");
        assert!(waits("edge", json!([]), true, true), "the built-in proxy keeps the ports");
        assert!(!waits("edge", json!([]), true, false), "the built-in proxy can close the ports");
        assert!(!waits("edge", json!([{"ip": "192.0.2.1"}]), false, true), "the Service has an address");
        assert!(!waits("tenant", json!([]), false, true), "the Service belongs to another release");
    }

    #[test]
    fn a_tenant_cannot_add_a_service_to_a_release_without_a_namespace() {
        let labels = json!({"app.kubernetes.io/name": "ingress-nginx", "app.kubernetes.io/instance": "edge"});
        let class: IngressClass = serde_json::from_value(json!({"metadata": {"labels": labels}})).unwrap();
        for (namespace, waits) in [("ingress-nginx", true), ("kube-system", true), ("tenant", false)] {
            let service =
                json!({"metadata": {"namespace": namespace, "labels": labels}, "spec": {"type": "LoadBalancer"}});
            let services = [Arc::new(serde_json::from_value(service).unwrap())];
            assert_eq!(is_waiting(&class, &services, &[], false), waits, "{namespace}");
        }
    }
}
