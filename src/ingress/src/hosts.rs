//! Host name ownership. Anyone who serves one path of a host can obtain certificates for the whole host, so each host
//! belongs to one namespace: that of the oldest Ingress, Gateway or route that names the host or a wildcard domain
//! above it. Administrators can share hosts with an IngressClass annotation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{Ingress, IngressClass, IngressSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use proxy::Certificate;

use super::annotations::additional_hosts;
use super::classes::is_own;
use super::compile::age;
use super::gateways::{Gateways, ListenerSetView};
use super::namespace_budgets::Budgets;
use super::table_delta::{TableEntries, host_owner_entry};
use super::traefik::{Traefik, hosts};

/// The IngressClass annotation that lists shared hosts, or `*` for all. A wildcard entry shares only the wildcard
/// itself, and the hosts under it keep their owners.
pub(super) const SHARED: &str = "rk.io/shared-hosts";

/// The limit on a host's length, because ownership is checked for each of its parent domains.
pub(super) const MAX_HOST_LENGTH: usize = 253;

#[derive(Default)]
pub struct Hosts {
    owners: BTreeMap<String, HostOwner>,
    shared: BTreeSet<String>,
    /// Hosts that Ingresses have in addition to those of their rules.
    aliases: BTreeSet<String>,
}

#[derive(Clone)]
struct HostOwner {
    age: String,
    namespace: String,
    /// The namespaces of the route's Gateways. Routes that those Gateways accept may use the host too.
    gateways: BTreeSet<String>,
}

impl Hosts {
    /// Computes ownership from all objects that rk serves.
    pub fn new(ingresses: &[Arc<Ingress>], classes: &[Arc<IngressClass>], gateways: &Gateways) -> Self {
        let own = classes.iter().filter(|class| is_own(class));
        let listed = own.filter_map(|class| class.metadata.annotations.as_ref()?.get(SHARED));
        let shared = listed.flat_map(|hosts| hosts.split(',')).map(|host| host.trim().to_ascii_lowercase()).collect();
        let mut all = Self { shared, ..Self::default() };
        for ingress in ingresses {
            let spec = ingress.spec.as_ref();
            let rules =
                spec.into_iter().flat_map(|spec| spec.rules.iter().flatten()).filter_map(|rule| rule.host.as_ref());
            let tls =
                spec.into_iter().flat_map(|spec| spec.tls.iter().flatten()).flat_map(|tls| tls.hosts.iter().flatten());
            all.claim(rules.chain(tls), &ingress.metadata, BTreeSet::new());
        }
        all.claim_gateway_hosts(gateways);
        all.claim_aliases(ingresses);
        all
    }

    /// Claims alias hosts. As in nginx, a rule for a host takes precedence over an alias, even if the rule is newer.
    fn claim_aliases(&mut self, ingresses: &[Arc<Ingress>]) {
        let wanted = ingresses.iter().map(|ingress| (ingress, additional_hosts(ingress)));
        let wanted: Vec<_> = wanted.filter(|(_, hosts)| !hosts.is_empty()).collect();
        if wanted.is_empty() {
            return;
        }
        let rules = ingresses.iter().filter_map(|ingress| ingress.spec.as_ref()?.rules.as_ref()).flatten();
        let named: BTreeSet<String> = rules.filter_map(|rule| Some(rule.host.as_ref()?.to_ascii_lowercase())).collect();
        for (ingress, mut hosts) in wanted {
            let home = ingress.metadata.namespace.as_deref().unwrap_or_default();
            let is_own = |host: &String| self.owners.get(host).is_none_or(|holder| holder.namespace == home);
            hosts.retain(|host| !named.contains(host) && (is_own(host) || self.aliases.contains(host)));
            self.claim(hosts.iter(), &ingress.metadata, BTreeSet::new());
            self.aliases.extend(hosts);
        }
    }

    /// Whether the host may be used as an alias.
    pub(super) fn is_alias(&self, host: &str) -> bool {
        self.aliases.contains(host)
    }

    /// Adds the hosts of Traefik routes.
    pub fn with_traefik(mut self, traefik: &Traefik) -> Self {
        for route in &traefik.routes {
            self.claim(hosts(&route.spec).iter(), &route.metadata, BTreeSet::new());
        }
        for route in &traefik.tcp_routes {
            self.claim(hosts(&route.spec).iter(), &route.metadata, BTreeSet::new());
        }
        self
    }

    fn claim_gateway_hosts(&mut self, gateways: &Gateways) {
        let all = gateways.own();
        let sets = gateways.sets(&all);
        let mut own = BTreeSet::new();
        for gateway in &all {
            let hosts = gateway.spec.listeners.iter().filter_map(|listener| listener.hostname.as_ref());
            self.claim(hosts, &gateway.metadata, BTreeSet::new());
            own.insert((gateway.metadata.namespace.as_deref(), gateway.metadata.name.as_deref()));
        }
        for ListenerSetView { gateway, .. } in sets.iter().filter(|set| set.is_allowed) {
            let hosts = gateway.spec.listeners.iter().filter_map(|listener| listener.hostname.as_ref());
            self.claim(hosts, &gateway.metadata, BTreeSet::new());
            own.insert((gateway.metadata.namespace.as_deref(), gateway.metadata.name.as_deref()));
        }
        for guest in gateways.route_views() {
            let home = guest.meta.namespace.as_deref();
            let parents = guest.parents.iter().map(|to| (to.namespace.as_deref().or(home), Some(to.name.as_str())));
            let own = parents.filter(|parent| own.contains(parent));
            let through: BTreeSet<String> = own.filter_map(|(namespace, _)| namespace.map(str::to_owned)).collect();
            if !through.is_empty() {
                self.claim(guest.hosts.iter(), guest.meta, through);
            }
        }
    }

    fn claim<'h>(&mut self, hosts: impl Iterator<Item = &'h String>, meta: &ObjectMeta, gateways: BTreeSet<String>) {
        let holder = HostOwner { age: age(meta), namespace: meta.namespace.clone().unwrap_or_default(), gateways };
        for host in hosts.filter(|host| !host.is_empty()).map(|host| host.to_ascii_lowercase()) {
            if self.owners.get(&host).is_none_or(|other| holder.age < other.age) {
                self.owners.insert(host, holder.clone());
            }
        }
    }

    /// The oldest object that names the host or a wildcard domain that contains it.
    fn owner(&self, host: &str) -> Option<&HostOwner> {
        if self.shared.contains("*") {
            return None;
        }
        let domains = host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
        let names = std::iter::once(host.to_owned()).chain(domains).take_while(|name| !self.shared.contains(name));
        names.filter_map(|name| self.owners.get(&name)).min_by(|one, other| one.age.cmp(&other.age))
    }

    /// The table entries that tell nodes which namespace gets a host's unmatched requests. Call this before anything
    /// else uses the budgets. A namespace then loses hosts only if their names alone exceed its budget, which leaves no
    /// space for their paths either.
    pub(super) fn table_entries(&self, budgets: &Budgets) -> TableEntries {
        let mut pieces = TableEntries::new();
        for host in self.owners.keys().chain(&self.shared).filter(|_| !self.shared.contains("*")) {
            let holder = self.owner(host);
            let namespaces = holder.into_iter().flat_map(|holder| holder.gateways.iter().chain([&holder.namespace]));
            let namespaces: Vec<String> = namespaces.cloned().collect();
            if holder.is_none_or(|holder| budgets.try_reserve(&holder.namespace, &(host, &namespaces), 0)) {
                pieces.extend([host_owner_entry(host, &namespaces)]);
            }
        }
        pieces
    }

    /// The namespace that owns the host, unless one of `namespaces` may use it.
    pub(super) fn conflicting_owner(&self, host: &str, namespaces: &[&str]) -> Option<&str> {
        // Gateway routes write wildcards as `**` in the proxy's table.
        let holder = self.owner(&host.replacen("**", "*", 1))?;
        let is_for = |namespace: &&str| holder.namespace == **namespace || holder.gateways.contains(*namespace);
        (!namespaces.iter().any(is_for)).then_some(holder.namespace.as_str())
    }

    /// Whether any object that rk serves names the host or a wildcard domain that contains it.
    pub(super) fn has(&self, host: &str) -> bool {
        let mut domains = host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
        self.owners.contains_key(host) || domains.any(|domain| self.owners.contains_key(&domain))
    }

    /// Restricts a certificate that is listed without hosts to the Ingress's hosts. An Ingress that serves any host
    /// gets all hosts that no other namespace owns. Returns whether any host remains.
    pub(super) fn narrow(&self, namespace: &str, spec: &IngressSpec, certificate: &mut Certificate) -> bool {
        let rules = || spec.rules.iter().flatten().map(|rule| rule.host.as_deref().unwrap_or_default());
        let is_for_any = spec.default_backend.is_some() || rules().any(str::is_empty);
        let is_free = |host: &String| self.conflicting_owner(host, &[namespace]).is_none();
        if is_for_any {
            let own = certificate.own_hosts().unwrap_or_default();
            if own.iter().all(is_free) {
                return true;
            }
            certificate.hosts = own;
        } else {
            certificate.hosts = rules().map(str::to_ascii_lowercase).collect();
            let strange = certificate.uncovered_hosts().unwrap_or_default();
            let strange: BTreeSet<String> = strange.into_iter().map(str::to_owned).collect();
            certificate.hosts.retain(|host| !strange.contains(host));
        }
        certificate.hosts.retain(is_free);
        !certificate.hosts.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Each namespace names its host one day after the previous one.
    fn hosts(named: &[(&str, &str)], shared: &str) -> Hosts {
        let ingress = |(day, (namespace, host)): (usize, &(&str, &str))| -> Arc<Ingress> {
            let made = format!("2026-01-{:02}T00:00:00Z", day + 1);
            let metadata = json!({"namespace": namespace, "name": "web", "creationTimestamp": made});
            Arc::new(
                serde_json::from_value(json!({"metadata": metadata, "spec": {"rules": [{"host": host}]}})).unwrap(),
            )
        };
        let ingresses: Vec<Arc<Ingress>> = named.iter().enumerate().map(ingress).collect();
        let metadata = json!({"name": "rk", "annotations": {SHARED: shared}});
        let class = json!({"metadata": metadata, "spec": {"controller": "rk.io/ingress"}});
        Hosts::new(&ingresses, &[Arc::new(serde_json::from_value(class).unwrap())], &Gateways::default())
    }

    #[test]
    fn wildcard_owner_gets_hosts_without_an_older_owner() {
        let all = hosts(&[("old", "pay.x"), ("shop", "*.x"), ("thief", "new.x"), ("thief", "*.new.x")], "");
        for (host, wanted) in [
            ("pay.x", Some("old")),
            ("*.x", Some("shop")),
            ("new.x", Some("shop")),
            ("**.new.x", Some("shop")),
            ("a.b.x", Some("shop")),
            ("x", None),
        ] {
            assert_eq!(all.conflicting_owner(host, &["thief"]), wanted, "{host}");
        }
        assert!(
            all.conflicting_owner("pay.x", &["old"]).is_none() && all.conflicting_owner("*.x", &["shop"]).is_none()
        );
    }

    #[test]
    fn certificate_without_hosts_covers_its_ingress_hosts() {
        let now = jiff::Timestamp::now();
        let ca = pki::Ca::from_pem(&pki::Ca::generate("test", now).unwrap()).unwrap();
        let dns_names = ["a.x", "b.x", "pay.x"].map(str::to_owned).to_vec();
        let leaf = pki::Leaf::Server { common_name: "test".to_owned(), dns_names, addresses: Vec::new() };
        let pair = ca.issue(&leaf, now).unwrap();
        let all = hosts(&[("pay", "pay.x"), ("shop", "a.x")], "");
        let left = |rules: serde_json::Value| {
            let (chain, key) = (pair.cert_pem.clone(), pair.key_pem.clone());
            let mut certificate = Certificate { hosts: Vec::new(), chain, key };
            let spec: IngressSpec = serde_json::from_value(json!({"rules": rules})).unwrap();
            all.narrow("shop", &spec, &mut certificate).then(|| certificate.hosts.join(" "))
        };
        assert_eq!(left(json!([{"host": "A.x"}, {"host": "c.x"}, {"host": "pay.x"}])).as_deref(), Some("a.x"));
        assert_eq!(left(json!([{"host": "c.x"}])), None);
        assert_eq!(left(json!([{}])).as_deref(), Some("a.x b.x"), "one for any host has what is nobody else's");
    }

    #[test]
    fn shared_wildcard_leaves_hosts_to_their_owners() {
        let named = [("shop", "*.x"), ("pay", "pay.x")];
        let all = hosts(&named, "*.x");
        assert_eq!(
            (all.conflicting_owner("pay.x", &["shop"]), all.conflicting_owner("new.x", &["thief"])),
            (Some("pay"), None)
        );
        let told = all.table_entries(&Budgets::default());
        assert_eq!(
            told,
            TableEntries::from([host_owner_entry("*.x", &[]), host_owner_entry("pay.x", &["pay".to_owned()])])
        );
        assert!(hosts(&named, "*").table_entries(&Budgets::default()).is_empty());
    }
}
