//! Handles references to Traefik objects in other namespaces, which need a ReferenceGrant in rk.
//!
//! Traefik always allows them in Ingress annotations, so those get a grant. It allows them in its own kinds only with
//! `allowCrossNamespace`, which is off in k3s by default, so those get a warning.

use crate::json_objects::{qualified_name, text};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const GROUP: &str = "traefik.io";
/// The Ingress annotations that hold references, with the kind that they refer to.
const ANNOTATIONS: [(&str, &str); 2] = [
    ("traefik.ingress.kubernetes.io/router.middlewares", "Middleware"),
    ("traefik.ingress.kubernetes.io/router.tls.options", "TLSOption"),
];

fn namespace(object: &Value) -> &str {
    text(object, "/metadata/namespace")
}

fn is_traefik(object: &Value) -> bool {
    text(object, "/apiVersion").split_once('/').is_some_and(|(group, _)| group == GROUP)
}

/// Traefik's objects by kind and by their name in references, `NAMESPACE-NAME@kubernetescrd`.
fn by_reference(objects: &[Value]) -> BTreeMap<(&str, String), &Value> {
    let mut targets = BTreeMap::new();
    for object in objects.iter().filter(|object| is_traefik(object)) {
        let reference = format!("{}-{}@kubernetescrd", namespace(object), text(object, "/metadata/name"));
        targets.insert((text(object, "/kind"), reference), object);
    }
    targets
}

/// ReferenceGrants for exactly the Middlewares and TLSOptions that Ingresses use from other namespaces.
pub(super) fn reference_grants(objects: &[Value]) -> Vec<Value> {
    let targets = by_reference(objects);
    let mut needed: BTreeMap<(&str, &str), BTreeSet<(&str, &str)>> = BTreeMap::new();
    for ingress in objects.iter().filter(|object| object["kind"] == "Ingress") {
        for (annotation, kind) in ANNOTATIONS {
            for reference in ingress["metadata"]["annotations"][annotation].as_str().unwrap_or_default().split(',') {
                if let Some(&target) = targets.get(&(kind, reference.trim().to_owned()))
                    && namespace(target) != namespace(ingress)
                {
                    let names = needed.entry((namespace(target), namespace(ingress))).or_default();
                    names.insert((kind, text(target, "/metadata/name")));
                }
            }
        }
    }
    let mut grants = Vec::new();
    for ((home, from), names) in needed {
        let to: Vec<_> = names.iter().map(|(kind, name)| json!({"group": GROUP, "kind": kind, "name": name})).collect();
        grants.push(json!({"apiVersion": "gateway.networking.k8s.io/v1beta1", "kind": "ReferenceGrant",
            "metadata": {"namespace": home, "name": format!("k3s-ingresses-{from}")},
            "spec": {"from": [{"group": "networking.k8s.io", "kind": "Ingress", "namespace": from}], "to": to}}));
    }
    grants
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Warnings for routes and chains that use a Middleware or TLSOption from another namespace.
pub(super) fn warnings(objects: &[Value]) -> BTreeSet<String> {
    let targets = by_reference(objects);
    let mut warnings = BTreeSet::new();
    for object in objects.iter().filter(|object| is_traefik(object)) {
        let (kind, spec) = (text(object, "/kind"), &object["spec"]);
        let middleware = if kind == "IngressRouteTCP" { "MiddlewareTCP" } else { "Middleware" };
        let in_routes = items(&spec["routes"]).flat_map(|route| items(&route["middlewares"]));
        let middlewares = in_routes.chain(items(&spec["chain"]["middlewares"])).map(|one| (middleware, one));
        for (target_kind, reference) in middlewares.chain([("TLSOption", &spec["tls"]["options"])]) {
            let name = text(reference, "/name");
            let target = targets.get(&(target_kind, name.to_owned())).copied();
            let home = target.map_or_else(|| text(reference, "/namespace"), namespace);
            if !home.is_empty() && home != namespace(object) {
                warnings.insert(format!(
                    "{kind} {} uses {target_kind} {name} from namespace {home}: requests are denied unless a \
                     ReferenceGrant in {home} permits it",
                    qualified_name(object)
                ));
            }
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn traefik(kind: &str, namespace: &str, name: &str, spec: &Value) -> Value {
        json!({"apiVersion": "traefik.io/v1alpha1", "kind": kind, "metadata": {"namespace": namespace, "name": name}, "spec": spec})
    }

    #[test]
    fn grants_only_what_ingresses_use_from_other_namespaces() {
        let middlewares = [("my-common", "secure"), ("my-common", "unused"), ("shop", "own")];
        let mut objects = middlewares.map(|(home, name)| traefik("Middleware", home, name, &json!({}))).to_vec();
        let list = "shop-own@kubernetescrd, my-common-secure@kubernetescrd,missing@file";
        let annotation = ANNOTATIONS[0].0;
        objects.push(json!({"kind": "Ingress", "metadata": {"namespace": "shop", "annotations": {annotation: list}}}));
        let grants = reference_grants(&objects);
        assert_eq!(grants.iter().map(qualified_name).collect::<Vec<_>>(), ["my-common/k3s-ingresses-shop"]);
        let expected = json!({"from": [{"group": "networking.k8s.io", "kind": "Ingress", "namespace": "shop"}],
            "to": [{"group": "traefik.io", "kind": "Middleware", "name": "secure"}]});
        assert_eq!(grants[0]["spec"], expected);
    }

    #[test]
    fn warns_about_routes_and_chains_that_cross_namespaces() {
        let route = json!({"routes": [{"middlewares": [{"name": "own"}, {"name": "secure", "namespace": "common"}]}]});
        let chain = json!({"chain": {"middlewares": [{"name": "common-secure@kubernetescrd"}]}});
        let objects = [
            traefik("Middleware", "common", "secure", &json!({})),
            traefik("IngressRoute", "shop", "web", &route),
            traefik("IngressRoute", "common", "web", &route),
            traefik("Middleware", "shop", "all", &chain),
        ];
        let found: Vec<_> = warnings(&objects).into_iter().collect();
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].starts_with("IngressRoute shop/web uses Middleware secure from namespace common"));
        assert!(found[1].starts_with("Middleware shop/all uses"));
    }
}
