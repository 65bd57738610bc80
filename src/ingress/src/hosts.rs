//! Whose a host is. Who serves a path of a host can get certificates for all of it, so a host belongs to one namespace: that of the
//! oldest Ingress, Gateway or route that names it, or `*.` and a domain above it. Administrators may let several have it, by the
//! IngressClass.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{Ingress, IngressClass, IngressSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use proxy::Certificate;

use super::annotations::hosts_beside;
use super::budgets::Budgets;
use super::classes::is_own;
use super::compile::age;
use super::gateways::{Gateways, Set};
use super::pieces::{Pieces, held};
use super::traefik::{Traefik, hosts};

/// Of an IngressClass: hosts that are not one namespace's; `*` for all. One with `*.` is shared itself, and those below it are whose
/// they are.
pub(super) const SHARED: &str = "rk.io/shared-hosts";

/// Characters of one: whose it is depends on each domain above it.
pub(super) const LONGEST: usize = 253;

#[derive(Default)]
pub struct Hosts {
    holders: BTreeMap<String, Holder>,
    shared: BTreeSet<String>,
    /// Those that Ingresses have beside the hosts of their rules.
    beside: BTreeSet<String>,
}

#[derive(Clone)]
struct Holder {
    age: String,
    namespace: String,
    /// Namespaces of the Gateways that a route belongs to. What these let in may have the host, too.
    gateways: BTreeSet<String>,
}

impl Hosts {
    /// Of all that is rk's to serve.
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
        all.claim_by(gateways);
        all.claim_beside(ingresses);
        all
    }

    /// Who has a rule for a host goes before those who have it beside another, however young the rule is, as by nginx.
    fn claim_beside(&mut self, ingresses: &[Arc<Ingress>]) {
        let wanted = ingresses.iter().map(|ingress| (ingress, hosts_beside(ingress)));
        let wanted: Vec<_> = wanted.filter(|(_, hosts)| !hosts.is_empty()).collect();
        if wanted.is_empty() {
            return;
        }
        let rules = ingresses.iter().filter_map(|ingress| ingress.spec.as_ref()?.rules.as_ref()).flatten();
        let named: BTreeSet<String> = rules.filter_map(|rule| Some(rule.host.as_ref()?.to_ascii_lowercase())).collect();
        for (ingress, mut hosts) in wanted {
            let home = ingress.metadata.namespace.as_deref().unwrap_or_default();
            let is_own = |host: &String| self.holders.get(host).is_none_or(|holder| holder.namespace == home);
            hosts.retain(|host| !named.contains(host) && (is_own(host) || self.beside.contains(host)));
            self.claim(hosts.iter(), &ingress.metadata, BTreeSet::new());
            self.beside.extend(hosts);
        }
    }

    /// Whether an Ingress may have the host beside those of its rules.
    pub(super) fn is_beside(&self, host: &str) -> bool {
        self.beside.contains(host)
    }

    /// With those that IngressRoutes name.
    pub fn and(mut self, traefik: &Traefik) -> Self {
        for route in &traefik.routes {
            self.claim(hosts(&route.spec).iter(), &route.metadata, BTreeSet::new());
        }
        for route in &traefik.tcp_routes {
            self.claim(hosts(&route.spec).iter(), &route.metadata, BTreeSet::new());
        }
        self
    }

    fn claim_by(&mut self, gateways: &Gateways) {
        let all = gateways.own();
        let sets = gateways.sets(&all);
        let mut own = BTreeSet::new();
        for gateway in &all {
            let hosts = gateway.spec.listeners.iter().filter_map(|listener| listener.hostname.as_ref());
            self.claim(hosts, &gateway.metadata, BTreeSet::new());
            own.insert((gateway.metadata.namespace.as_deref(), gateway.metadata.name.as_deref()));
        }
        for Set { gateway, .. } in sets.iter().filter(|set| set.is_allowed) {
            let hosts = gateway.spec.listeners.iter().filter_map(|listener| listener.hostname.as_ref());
            self.claim(hosts, &gateway.metadata, BTreeSet::new());
            own.insert((gateway.metadata.namespace.as_deref(), gateway.metadata.name.as_deref()));
        }
        for guest in gateways.guests() {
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
        let holder = Holder { age: age(meta), namespace: meta.namespace.clone().unwrap_or_default(), gateways };
        for host in hosts.filter(|host| !host.is_empty()).map(|host| host.to_ascii_lowercase()) {
            if self.holders.get(&host).is_none_or(|other| holder.age < other.age) {
                self.holders.insert(host, holder.clone());
            }
        }
    }

    /// Who was the first to name a host, or all of a domain that it is in.
    fn first(&self, host: &str) -> Option<&Holder> {
        if self.shared.contains("*") {
            return None;
        }
        let domains = host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
        let names = std::iter::once(host.to_owned()).chain(domains).take_while(|name| !self.shared.contains(name));
        names.filter_map(|name| self.holders.get(&name)).min_by(|one, other| one.age.cmp(&other.age))
    }

    /// For nodes: whose requests are that no path of a host takes. It is asked before anything else takes of the budgets: so a
    /// namespace loses hosts only where their names alone are too much for nodes, and then it has no room for their paths either.
    pub(super) fn pieces(&self, budgets: &Budgets) -> Pieces {
        let mut pieces = Pieces::new();
        for host in self.holders.keys().chain(&self.shared).filter(|_| !self.shared.contains("*")) {
            let holder = self.first(host);
            let namespaces = holder.into_iter().flat_map(|holder| holder.gateways.iter().chain([&holder.namespace]));
            let namespaces: Vec<String> = namespaces.cloned().collect();
            if holder.is_none_or(|holder| budgets.take(&holder.namespace, &(host, &namespaces), 0)) {
                pieces.extend([held(host, &namespaces)]);
            }
        }
        pieces
    }

    /// The namespace whose a host is, where it is not for one of `namespaces`.
    pub(super) fn holder(&self, host: &str, namespaces: &[&str]) -> Option<&str> {
        // As routes of Gateways have it in the proxy's table.
        let holder = self.first(&host.replacen("**", "*", 1))?;
        let is_for = |namespace: &&str| holder.namespace == **namespace || holder.gateways.contains(*namespace);
        (!namespaces.iter().any(is_for)).then_some(holder.namespace.as_str())
    }

    /// Whether anything that is rk's to serve names a host, or all of a domain that it is in.
    pub(super) fn has(&self, host: &str) -> bool {
        let mut domains = host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
        self.holders.contains_key(host) || domains.any(|domain| self.holders.contains_key(&domain))
    }

    /// Leaves a certificate, which the Ingress lists for no host in particular, to the hosts that the Ingress has. One that serves any
    /// host has all that are not another namespace's. Whether there is any.
    pub(super) fn narrow(&self, namespace: &str, spec: &IngressSpec, certificate: &mut Certificate) -> bool {
        let rules = || spec.rules.iter().flatten().map(|rule| rule.host.as_deref().unwrap_or_default());
        let is_for_any = spec.default_backend.is_some() || rules().any(str::is_empty);
        let is_free = |host: &String| self.holder(host, &[namespace]).is_none();
        if is_for_any {
            let own = certificate.own_hosts().unwrap_or_default();
            if own.iter().all(is_free) {
                return true;
            }
            certificate.hosts = own;
        } else {
            certificate.hosts = rules().map(str::to_ascii_lowercase).collect();
            let strange = certificate.strange_hosts().unwrap_or_default();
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

    /// Each namespace names its host a day after the one before.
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
    fn who_has_a_domain_has_the_hosts_that_nobody_had_before() {
        let all = hosts(&[("old", "pay.x"), ("shop", "*.x"), ("thief", "new.x"), ("thief", "*.new.x")], "");
        for (host, wanted) in [
            ("pay.x", Some("old")),
            ("*.x", Some("shop")),
            ("new.x", Some("shop")),
            ("**.new.x", Some("shop")),
            ("a.b.x", Some("shop")),
            ("x", None),
        ] {
            assert_eq!(all.holder(host, &["thief"]), wanted, "{host}");
        }
        assert!(all.holder("pay.x", &["old"]).is_none() && all.holder("*.x", &["shop"]).is_none());
    }

    #[test]
    fn a_certificate_for_no_host_in_particular_is_for_those_of_its_ingress() {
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
    fn a_domain_that_is_shared_leaves_hosts_to_those_who_name_them() {
        let named = [("shop", "*.x"), ("pay", "pay.x")];
        let all = hosts(&named, "*.x");
        assert_eq!((all.holder("pay.x", &["shop"]), all.holder("new.x", &["thief"])), (Some("pay"), None));
        let told = all.pieces(&Budgets::default());
        assert_eq!(told, Pieces::from([held("*.x", &[]), held("pay.x", &["pay".to_owned()])]));
        assert!(hosts(&named, "*").pieces(&Budgets::default()).is_empty());
    }
}
