//! Recognizes HTTP-01 solvers: the temporary Ingresses and HTTPRoutes that serve only ACME challenges. A solver never
//! owns a host. Only a solver in `kube-system` may use the host of another namespace.
//!
//! Labels are ignored, because any tenant can set them, and each ACME client has its own.

use k8s_openapi::api::networking::v1::{IngressRule, IngressSpec};
use objects::gateway::{HTTPRouteMatch, HTTPRouteRule};
use proxy::is_acme_token_path;

use crate::gateways::{RouteRules, RouteView};

fn is_non_empty_and_all<T>(items: &[T], predicate: impl Fn(&T) -> bool) -> bool {
    !items.is_empty() && items.iter().all(predicate)
}

fn is_single_host(host: &str) -> bool {
    !host.is_empty() && !host.starts_with('*')
}

pub(crate) fn is_solver_ingress(spec: &IngressSpec) -> bool {
    let is_solver_rule = |rule: &IngressRule| {
        let paths = rule.http.as_ref().map(|http| http.paths.as_slice()).unwrap_or_default();
        rule.host.as_deref().is_some_and(is_single_host)
            && is_non_empty_and_all(paths, |path| path.path.as_deref().is_some_and(is_acme_token_path))
    };

    spec.default_backend.is_none()
        && spec.tls.as_ref().is_none_or(Vec::is_empty)
        && is_non_empty_and_all(spec.rules.as_deref().unwrap_or_default(), is_solver_rule)
}

pub(crate) fn is_solver_route(route: &RouteView<'_>) -> bool {
    let RouteRules::Http(rules) = route.rules else { return false };
    let is_challenge =
        |one: &HTTPRouteMatch| one.path.as_ref().and_then(|path| path.value.as_deref()).is_some_and(is_acme_token_path);
    let is_solver_rule = |rule: &HTTPRouteRule| is_non_empty_and_all(&rule.matches, is_challenge);

    is_non_empty_and_all(route.hosts, |host| is_single_host(host)) && is_non_empty_and_all(rules, is_solver_rule)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proxy::internal::Table;
    use serde_json::{Value, json};

    use crate::hosts::test_cluster::Cluster;

    const CHALLENGE: &str = "/.well-known/acme-challenge/a-B_1";
    /// The kind of the routes, and the hostname of the Gateway's listener.
    const CASES: [(&str, Option<&str>); 4] =
        [("Ingress", None), ("HTTPRoute", None), ("HTTPRoute", Some("*.x")), ("HTTPRoute", Some("shop.x"))];

    fn cluster(hostname: Option<&str>) -> Cluster {
        let allowed = json!({"namespaces": {"from": "All"}});
        let listener =
            json!({"name": "http", "port": 80, "protocol": "HTTP", "hostname": hostname, "allowedRoutes": allowed});
        let mut cluster = Cluster::without_shared_hosts();
        cluster.write("Gateway", "infra", json!({"gatewayClassName": "rk", "listeners": [listener]}));
        cluster
    }

    fn spec(kind: &str, path: &str) -> Value {
        if kind == "Ingress" {
            let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
            let paths = json!([{"path": path, "pathType": "Exact", "backend": backend}]);
            return json!({"rules": [{"host": "shop.x", "http": {"paths": paths}}]});
        }

        let matches = json!([{"path": {"type": "Exact", "value": path}}]);
        let rule = json!({"matches": matches, "backendRefs": [{"name": "web", "port": 80}]});
        json!({"parentRefs": [{"name": "web", "namespace": "infra"}], "hostnames": ["shop.x"], "rules": [rule]})
    }

    fn served(table: &Table) -> Vec<&str> {
        let namespaces: BTreeSet<_> = table.routes.iter().filter_map(|route| route.owner.split('/').next()).collect();
        namespaces.into_iter().collect()
    }

    #[test]
    fn only_kube_system_solves_challenges_for_other_namespaces() {
        for (kind, hostname) in CASES {
            let mut cluster = cluster(hostname);
            cluster.write(kind, "a", spec(kind, "/"));
            cluster.write(kind, "b", spec(kind, CHALLENGE));

            let table = cluster.write(kind, "kube-system", spec(kind, CHALLENGE));
            assert_eq!(served(&table), ["a", "kube-system"], "{kind} {hostname:?}");

            for path in ["/login", "/.well-known/acme-challenge/", "/.well-known/acme-challenge/a/b"] {
                let table = cluster.write(kind, "kube-system", spec(kind, path));
                assert_eq!(served(&table), ["a"], "{kind} {hostname:?} {path}");
            }
        }
    }

    #[test]
    fn earlier_solver_leaves_the_host_to_the_site() {
        for (kind, hostname) in CASES {
            for (namespace, expected) in [("b", &["a"][..]), ("kube-system", &["a", "kube-system"])] {
                let mut cluster = cluster(hostname);
                let table = cluster.write(kind, namespace, spec(kind, CHALLENGE));
                assert_eq!(served(&table), [namespace], "{kind} {hostname:?}");

                let table = cluster.write(kind, "a", spec(kind, "/"));
                assert_eq!(served(&table), expected, "{kind} {hostname:?}");
            }
        }
    }

    #[test]
    fn solver_does_not_displace_an_alias() {
        let mut cluster = Cluster::without_shared_hosts();
        cluster.write("Ingress", "b", spec("Ingress", CHALLENGE));
        cluster.annotate("Ingress", "a", json!({"nginx.ingress.kubernetes.io/server-alias": "shop.x"}));

        let table = cluster.route("Ingress", "a", "", &["main.x"]);
        assert_eq!(table.hosts["shop.x"], ["a"]);
        assert_eq!(served(&table), ["a"]);
    }
}
