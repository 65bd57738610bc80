//! Orders the objects that compete for a shared host, a port, or the requests for any host. The order is separate for
//! each host, so that an edit to one host of an object changes nothing on its other hosts.

use std::collections::BTreeMap;
use std::iter::{once, once_with};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{ANY_HOST, Hosts};

/// Groups items by their [`Hosts::precedence`], and keeps their order within each group.
pub(crate) fn by_precedence<T>(items: Vec<T>, precedence: impl Fn(&T) -> String) -> BTreeMap<String, Vec<T>> {
    let mut groups: BTreeMap<String, Vec<T>> = BTreeMap::new();
    for item in items {
        groups.entry(precedence(&item)).or_default().push(item);
    }
    groups
}

impl Hosts {
    /// The namespace's position for a port, if another namespace used the port earlier.
    pub(crate) fn later_position(&self, meta: &ObjectMeta, port: &str) -> Option<u64> {
        let (earliest, own) = self.positions(meta.namespace.as_deref().unwrap_or_default(), port.to_owned())?;
        (earliest < own).then_some(own)
    }

    /// The earliest position of a host or port, and the namespace's position. `None` if the namespace does not use it.
    fn positions(&self, namespace: &str, name: String) -> Option<(u64, u64)> {
        let earliest = *self.earliest.get(&name)?;
        Some((earliest, self.uses.get(&(namespace.to_owned(), name))?.position))
    }

    /// A key that sorts the winner of a conflict on `host` first. It is the object's `age`, unless another namespace
    /// used the host earlier. The object then counts as created when `namespace` began to use the host.
    ///
    /// `host` can also be a recorded port, or `None` for any host. If the namespace does not name the host, its
    /// wildcard or its rule without a host counts.
    pub(crate) fn precedence(&self, age: &str, namespace: &str, host: Option<&str>) -> String {
        // Gateway routes write wildcards as `**` in the proxy's table.
        let host = host.unwrap_or(ANY_HOST).replacen("**", "*", 1).to_ascii_lowercase();
        let domains = host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
        let mut names = once(host.clone()).chain(domains).chain(once_with(|| ANY_HOST.to_owned()));
        let found = names.find_map(|name| self.positions(namespace, name));
        let Some((_, position)) = found.filter(|(earliest, own)| earliest < own) else { return age.to_owned() };
        let time = i64::try_from(position / 1000).ok().and_then(|second| Timestamp::from_second(second).ok());
        // `~` sorts after every time, and after the objects that were created in the same second.
        let later = format!("{}~{position:020}/{age}", time.map(|time| time.to_string()).unwrap_or_default());
        later.max(age.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::ByteString;
    use k8s_openapi::api::core::v1::Secret;
    use proxy::internal::Table;
    use serde_json::json;

    use super::*;
    use crate::hosts::test_cluster::Cluster;

    const KINDS: [&str; 4] = ["Ingress", "IngressRoute", "IngressRouteTCP", "HTTPRoute"];

    /// The namespace of the first route or tunnel for the host.
    fn winner<'t>(table: &'t Table, host: Option<&str>) -> &'t str {
        let route = table.routes.iter().find(|route| route.host.as_deref() == host);
        let tunnel = table.tunnels.iter().find(|tunnel| tunnel.host.as_deref() == host);
        let owner = route.map(|route| &route.owner).or(tunnel.map(|tunnel| &tunnel.namespaces[0]));
        owner.unwrap().split('/').next().unwrap()
    }

    #[test]
    fn adding_a_host_changes_nothing_on_other_hosts() {
        for kind in KINDS {
            let mut cluster = Cluster::with_gateways(&["infra"]);
            cluster.route(kind, "a", "infra", &["one.x"]);
            cluster.route(kind, "b", "infra", &["one.x", "two.x"]);
            let table = cluster.route(kind, "a", "infra", &["one.x", "two.x"]);
            assert_eq!(["one.x", "two.x"].map(|host| winner(&table, Some(host))), ["a", "b"], "{kind}");
        }
    }

    #[test]
    fn adding_a_host_does_not_give_another_host_to_a_route_of_another_kind() {
        let mut cluster = Cluster::with_gateways(&["infra"]);
        cluster.route("HTTPRoute", "a", "infra", &["one.x"]);
        cluster.route("GRPCRoute", "b", "infra", &["one.x"]);
        cluster.route("HTTPRoute", "c", "infra", &["two.x"]);
        let table = cluster.route("HTTPRoute", "a", "infra", &["one.x", "two.x"]);
        assert_eq!(["one.x", "two.x"].map(|host| winner(&table, Some(host))), ["a", "c"]);
    }

    #[test]
    fn certificates_have_the_precedence_of_each_host() {
        let (mut cluster, now) = (Cluster::default(), Timestamp::now());
        let ca = pki::Ca::from_pem(&pki::Ca::generate("test", now).unwrap()).unwrap();
        let [of_a, of_b] = ["a", "b"].map(|namespace| {
            let dns_names = vec!["one.x".to_owned(), "two.x".to_owned()];
            let leaf = pki::Leaf::Server { common_name: namespace.to_owned(), dns_names, addresses: Vec::new() };
            let pair = ca.issue(&leaf, now).unwrap();
            let data = [("tls.crt", &pair.cert_pem), ("tls.key", &pair.key_pem)];
            let data = data.map(|(key, pem)| (key.to_owned(), ByteString(pem.clone().into_bytes())));
            let secret = Secret { data: Some(data.into()), ..Secret::default() };
            cluster.secrets.insert(namespace.to_owned(), Arc::new(secret));
            pair.cert_pem.clone()
        });
        cluster.route("Ingress", "a", "", &["one.x"]);
        cluster.route("Ingress", "b", "", &["one.x", "two.x"]);
        let table = cluster.route("Ingress", "a", "", &["one.x", "two.x"]);
        for (host, chain) in [("one.x", of_a), ("two.x", of_b)] {
            let first = table.certificates.iter().find(|one| one.hosts.iter().any(|name| name == host));
            assert_eq!(first.unwrap().chain, chain, "{host}");
        }
    }

    #[test]
    fn editing_an_older_route_does_not_take_requests_for_any_host() {
        let http = ["Ingress", "IngressRoute", "HTTPRoute"];
        let pairs = http.into_iter().flat_map(|older| http.map(|live| (older, live)));
        for (older, live) in pairs.chain([("IngressRouteTCP", "IngressRouteTCP")]) {
            let mut cluster = Cluster::with_gateways(&["a", "b"]);
            cluster.route(older, "a", "a", &["mine.x"]);
            cluster.route(live, "b", "b", &[]);
            assert_eq!(winner(&cluster.route(older, "a", "a", &[]), None), "b", "{older} against {live}");
        }
    }

    #[test]
    fn routes_without_a_host_on_one_gateway_are_ordered_by_creation_time() {
        let mut cluster = Cluster::with_gateways(&["infra"]);
        cluster.route("HTTPRoute", "a", "infra", &["mine.x"]);
        cluster.route("HTTPRoute", "b", "infra", &[]);
        assert_eq!(winner(&cluster.route("HTTPRoute", "a", "infra", &[]), None), "a");
    }

    #[test]
    fn route_that_conflicts_with_another_kind_reserves_no_host() {
        let mut cluster = Cluster::with_gateways(&["infra"]);
        cluster.route("HTTPRoute", "a", "infra", &["one.x"]);
        cluster.route("GRPCRoute", "b", "infra", &["two.x", "one.x"]);
        cluster.route("HTTPRoute", "c", "infra", &["two.x"]);
        let table = cluster.route("GRPCRoute", "d", "infra", &["two.x"]);
        assert_eq!(["one.x", "two.x"].map(|host| winner(&table, Some(host))), ["a", "c"]);
    }

    #[test]
    fn route_with_a_host_of_another_namespace_reserves_no_host() {
        let mut cluster = Cluster::with_gateways(&["infra"]);
        cluster.shared = Some("two.x");
        cluster.route("Ingress", "a", "", &["one.x"]);
        cluster.route("GRPCRoute", "b", "infra", &["one.x", "two.x"]);
        let table = cluster.route("HTTPRoute", "c", "infra", &["two.x"]);
        assert_eq!(winner(&table, Some("two.x")), "c");
    }

    #[test]
    fn route_that_names_the_host_of_its_listener_comes_first() {
        let allowed = json!({"namespaces": {"from": "All"}});
        let listener =
            json!({"name": "http", "port": 80, "protocol": "HTTP", "hostname": "shop.x", "allowedRoutes": allowed});
        for (kind, hosts) in [("HTTPRoute", &[][..]), ("HTTPRoute", &["*.x"][..]), ("GRPCRoute", &[][..])] {
            let mut cluster = Cluster::default();
            cluster.write("Gateway", "infra", json!({"gatewayClassName": "rk", "listeners": [listener]}));
            cluster.route(kind, "a", "infra", hosts);
            let table = cluster.route("HTTPRoute", "b", "infra", &["shop.x"]);
            assert_eq!(winner(&table, Some("shop.x")), "b", "{kind} {hosts:?}");
        }
        let mut cluster = Cluster::default();
        cluster.write("Gateway", "infra", json!({"gatewayClassName": "rk", "listeners": [listener]}));
        cluster.route("HTTPRoute", "a", "infra", &[]);
        assert_eq!(winner(&cluster.route("Ingress", "b", "", &["shop.x"]), Some("shop.x")), "a");
    }
}
