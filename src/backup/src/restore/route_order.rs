//! Orders the routes of a restored namespace. A public route for `/` also serves `/admin` for as long as the protected
//! route for `/admin` is missing, so it must come later. No I/O.

use crate::json_objects::{group_kind, text};
use serde_json::Value;
use std::cmp::Reverse;

/// Parts of the names of the Ingress annotations that can restrict access.
const RESTRICTIONS: [&str; 5] = ["auth", "source-range", "snippet", "middlewares", "tls.options"];

/// The position of a route: restricted routes first, and then the more specific ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RouteOrder {
    pub(super) is_public: bool,
    shortest_path: Reverse<usize>,
}

impl RouteOrder {
    /// `None` if the object is not a route.
    pub(super) fn of(object: &Value) -> Option<Self> {
        let ((group, kind), spec) = (group_kind(object), &object["spec"]);
        let (is_restricted, shortest_path) = match (group.as_str(), kind.as_str()) {
            ("networking.k8s.io", "Ingress") => {
                let mut names = object["metadata"]["annotations"].as_object().into_iter().flat_map(|all| all.keys());
                let paths = items(&spec["rules"]).flat_map(|rule| items(&rule["http"]["paths"]));
                let shortest = paths.map(|path| text(path, "/path").len()).min();
                let is_restricted = names.any(|name| RESTRICTIONS.iter().any(|part| name.contains(part)));
                (is_restricted, shortest.filter(|_| spec["defaultBackend"].is_null()))
            }
            ("traefik.io" | "traefik.containo.us", "IngressRoute") => {
                let has_middlewares = items(&spec["routes"]).any(|route| items(&route["middlewares"]).next().is_some());
                let path =
                    |route| text(route, "/match").split('`').find(|part| part.starts_with('/')).map_or(0, str::len);
                (has_middlewares, items(&spec["routes"]).map(path).min())
            }
            ("gateway.networking.k8s.io", "HTTPRoute" | "GRPCRoute") => (false, None),
            _ => return None,
        };
        Some(Self { is_public: !is_restricted, shortest_path: Reverse(shortest_path.unwrap_or_default()) })
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn protected_paths_come_before_the_routes_that_would_serve_them() {
        let ingress = |path: &str, annotation: &str| {
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"annotations": {annotation: ""}},
                "spec": {"rules": [{"http": {"paths": [{"path": path}]}}]}})
        };
        let routes = [
            ingress("/admin/keys", "nginx.ingress.kubernetes.io/auth-type"),
            json!({"apiVersion": "traefik.io/v1alpha1", "kind": "IngressRoute",
                "spec": {"routes": [{"match": "Host(`a`) && PathPrefix(`/admin`)", "middlewares": [{"name": "auth"}]}]}}),
            ingress("/", "traefik.ingress.kubernetes.io/router.middlewares"),
            ingress("/a/long/public/path", "note"),
            json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute"}),
        ];
        let order = routes.map(|route| RouteOrder::of(&route).unwrap());
        assert!(order.is_sorted_by(|one, other| one < other), "{order:?}");
        assert_eq!(order.map(|one| one.is_public), [false, false, false, true, true]);
    }
}
