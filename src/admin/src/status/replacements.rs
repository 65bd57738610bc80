//! Reports built-in components that are only half replaced: cluster DNS, the Ingress proxy and the volume provisioner.

use super::report::Finding;
use crate::requests::{Fetched, Requests};
use futures::future::try_join;
use ingress::controller::handover::{is_pending, load_balancers_of};
use k8s_openapi::List;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::networking::v1::IngressClass;
use kube::ResourceExt;
use node::network::dns::replacement;
use std::sync::Arc;

/// The controllers whose IngressClass takes routes from rk, and a part of the name of their image.
const CONTROLLERS: [(&str, &str); 2] =
    [("traefik.io/ingress-controller", "traefik"), ("k8s.io/ingress-nginx", "nginx")];
/// `--disable local-storage` deletes this class.
const SNAPSHOT_CLASS_PATH: &str = "/apis/snapshot.storage.k8s.io/v1/volumesnapshotclasses/local-path";

pub(super) async fn findings(api: &Requests, pods: &[Pod], services: &[Arc<Service>]) -> Fetched<Vec<Finding>> {
    let (classes, snapshot_class) = try_join(
        api.get::<List<IngressClass>>("/apis/networking.k8s.io/v1/ingressclasses"),
        api.optional::<serde_json::Value>(SNAPSHOT_CLASS_PATH),
    )
    .await?;
    let ready: Vec<&Pod> = pods.iter().filter(|pod| is_ready(pod)).collect();
    let mut findings = Vec::from_iter(dns(services, &ready));
    // `--disable ingress` deletes this class.
    if classes.items.iter().any(|class| class.name_any() == "rk") {
        findings.extend(classes.items.iter().filter_map(|class| ingress_controller(class, services, &ready)));
    }
    findings.extend(snapshot_class.and_then(|_| second_provisioner(&ready)));
    Ok(findings)
}

fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn has_image(pod: &Pod, part: &str) -> bool {
    let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    containers.any(|container| container.image.as_ref().is_some_and(|image| image.contains(part)))
}

fn dns(services: &[Arc<Service>], ready: &[&Pod]) -> Option<Finding> {
    let address = replacement::expected_address(services)?;
    let Some((_, service)) = replacement::find(services) else {
        return Some(Finding::new(
            "--disable coredns is set, but there is no replacement: the built-in DNS server still responds".to_owned(),
            format!("create a DNS Service in kube-system with a selector and clusterIP {address}, or remove the flag"),
        ));
    };
    let selector = service.spec.as_ref()?.selector.as_ref()?;
    let is_selected = |pod: &&Pod| {
        pod.metadata.namespace == service.metadata.namespace
            && selector.iter().all(|(name, value)| pod.labels().get(name) == Some(value))
    };
    let name = service.metadata.name.as_deref()?;
    (!ready.iter().any(is_selected)).then(|| {
        Finding::new(
            format!("cluster DNS is down: Service kube-system/{name} has no ready pods"),
            format!("fix its pods; to use the built-in DNS server: rk kubectl -n kube-system delete service {name}"),
        )
    })
}

fn ingress_controller(class: &IngressClass, services: &[Arc<Service>], ready: &[&Pod]) -> Option<Finding> {
    const NAME_LABEL: &str = "app.kubernetes.io/name";
    let controller = class.spec.as_ref()?.controller.as_deref()?;
    let (_, image) = CONTROLLERS.iter().find(|(name, _)| *name == controller)?;
    let (name, load_balancers) = (class.name_any(), load_balancers_of(class, services));
    let label = class.labels().get(NAME_LABEL);
    let is_controller =
        |pod: &&Pod| has_image(pod, image) || (label.is_some() && pod.labels().get(NAME_LABEL) == label);
    let has_ready_pod = ready.iter().any(is_controller);
    if let Some(service) = load_balancers.first().filter(|_| load_balancers.iter().copied().all(is_pending)) {
        let (namespace, service) = (service.namespace().unwrap_or_default(), service.name_any());
        // rk closes ports 80 and 443 by itself once the controller is ready, unless rk has routes of its own.
        let next = if has_ready_pod {
            format!(
                "rk kubectl -n {namespace} describe service {service}; if the Ingress proxy uses ports 80 and 443, move \
                 rk's routes to this class, or set --disable ingress on all servers"
            )
        } else {
            format!(
                "the controller has no ready pod, so rk still serves its routes: rk kubectl -n {namespace} get pods"
            )
        };
        let what = format!(
            "the controller of IngressClass {name} gets no traffic: Service {namespace}/{service} has no address"
        );
        return Some(Finding::new(what, next));
    }
    (!has_ready_pod).then(|| {
        Finding::new(
            format!("the routes of IngressClass {name} are not served: its controller has no ready pod"),
            format!("start the controller; to have rk serve the routes: rk kubectl delete ingressclass {name}"),
        )
    })
}

fn second_provisioner(ready: &[&Pod]) -> Option<Finding> {
    let is_duplicate = |pod: &&&Pod| {
        let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
        let mut words = containers.flat_map(|one| one.command.iter().chain(&one.args).flatten());
        // Rancher's chart gives the provisioner another name.
        has_image(pod, "local-path-provisioner") && !words.any(|word| word.starts_with("--provisioner-name"))
    };
    let pod = ready.iter().find(is_duplicate)?;
    let (namespace, name) = (pod.metadata.namespace.as_deref()?, pod.metadata.name.as_deref()?);
    Some(Finding::new(
        format!("pod {namespace}/{name} and the built-in provisioner both provision local-path volumes"),
        "set --disable local-storage on all servers, or uninstall local-path-provisioner".to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    fn object<T: DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    fn pod(image: &str, arguments: &[&str]) -> Pod {
        let metadata = json!({"namespace": "kube-system", "name": "p", "labels": {"app": image}});
        object(
            json!({"metadata": metadata, "spec": {"containers": [{"name": "c", "image": image, "args": arguments}]}}),
        )
    }

    #[test]
    fn reports_a_missing_or_unready_dns_replacement() {
        let annotations = json!({replacement::ADDRESS_ANNOTATION: "10.43.0.10"});
        let marker = json!({"namespace": "kube-system", "name": replacement::MARKER, "annotations": annotations});
        let spec = json!({"clusterIP": "10.43.0.10", "selector": {"app": "coredns"}, "ports": [{"port": 53}]});
        let service = json!({"metadata": {"namespace": "kube-system", "name": "dns"}, "spec": spec});
        let services: [Arc<Service>; 2] = [json!({"metadata": marker}), service].map(|one| Arc::new(object(one)));
        assert!(dns(&services[1..], &[]).is_none());
        assert!(dns(&services[..1], &[]).unwrap().next.contains("clusterIP 10.43.0.10"));
        assert!(dns(&services, &[&pod("other", &[])]).unwrap().what.contains("no ready pods"));
        assert!(dns(&services, &[&pod("coredns", &[])]).is_none());
    }

    #[test]
    fn reports_a_class_without_a_controller() {
        let class: IngressClass =
            object(json!({"metadata": {"name": "traefik"}, "spec": {"controller": CONTROLLERS[0].0}}));
        assert!(ingress_controller(&class, &[], &[]).unwrap().what.contains("are not served"));
        assert!(ingress_controller(&class, &[], &[&pod("traefik:v3", &[])]).is_none());
    }

    #[test]
    fn advises_to_disable_ingress_only_if_the_controller_is_ready() {
        let labels = json!({"app.kubernetes.io/name": "traefik", "app.kubernetes.io/instance": "traefik"});
        let metadata = json!({"namespace": "kube-system", "name": "traefik", "labels": labels});
        let class: IngressClass = object(json!({"metadata": metadata, "spec": {"controller": CONTROLLERS[0].0}}));
        let services = [Arc::new(object(json!({"metadata": metadata, "spec": {"type": "LoadBalancer"}})))];
        let advice = |ready: &[&Pod]| ingress_controller(&class, &services, ready).unwrap().next;
        assert!(advice(&[&pod("traefik:v3", &[])]).contains("--disable ingress"));
        assert!(advice(&[]).contains("no ready pod") && !advice(&[]).contains("--disable"));
    }

    #[test]
    fn reports_a_provisioner_with_the_same_name() {
        let image = "rancher/local-path-provisioner:v0.0.31";
        assert!(second_provisioner(&[&pod(image, &["start"])]).is_some());
        assert!(second_provisioner(&[&pod(image, &["--provisioner-name", "other"]), &pod("web", &[])]).is_none());
    }
}
