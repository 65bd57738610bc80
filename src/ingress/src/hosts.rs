//! Host name ownership. Anyone who serves one path of a host can obtain certificates for the whole host, so each host
//! belongs to one namespace: the first that used the host, or a wildcard domain above it, and still uses it. The order
//! is read from [`records`], because an object's age says nothing about when a host was added to it. Administrators can
//! share and assign hosts with IngressClass annotations.

pub(crate) mod acme_solvers;
mod auth_providers;
mod gateway_routes;
pub(crate) mod precedence;
pub(crate) mod records;
#[cfg(test)]
pub(crate) mod test_cluster;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{Ingress, IngressClass, IngressSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::gateway::Listener;
use objects::traefik::IngressRouteSpec;
use parking_lot::Mutex;
use proxy::{Certificate, ROUTE_NAMESPACES_ONLY};

use self::acme_solvers::is_solver_ingress;
use self::gateway_routes::RouteClaim;
use self::records::{HostRecords, HostUse};
use super::annotations::additional_hosts;
use super::classes::is_own;
use super::compile::age;
use super::gateways::Gateways;
use super::namespace_budgets::Budgets;
use super::table_entries::{TableEntries, host_owner_entry};
use super::traefik::{SECURE_ENTRY_POINT, Traefik, hosts, matches_any_host};

/// The IngressClass annotation that lists shared hosts, or `*` for all. A wildcard entry shares only the wildcard
/// itself, and the hosts under it keep their owners.
pub(super) const SHARED: &str = "rk.io/shared-hosts";
/// The IngressClass annotation that assigns hosts to namespaces, such as `shop.example=shop`. It overrides records.
const ASSIGNED: &str = "rk.io/host-owners";

/// The name under which rules without a host are recorded.
const ANY_HOST: &str = ":*";

/// The position of a host that is not recorded yet. It follows all recorded positions.
const UNRECORDED: u64 = u64::MAX;

/// The limit on a host's length, because ownership is checked for each of its parent domains.
pub(super) const MAX_HOST_LENGTH: usize = 253;

/// The limit on the [cost](host_cost) of a namespace's hosts, which is about 150,000 ordinary ones. A route's hosts count
/// for each of its listeners.
const MAX_CLAIM_COST: usize = 4 << 20;

/// The work of deciding who owns a host. Each of its parent domains is looked up.
fn host_cost(host: &str) -> usize {
    16 + host.len() * host.split('.').count() / 8
}

#[derive(Default)]
pub struct Hosts {
    records: HostRecords,
    owners: BTreeMap<String, HostOwner>,
    shared: BTreeSet<String>,
    /// The namespace that an administrator has assigned each host to.
    assigned: BTreeMap<String, String>,
    /// Hosts that Ingresses have in addition to those of their rules.
    aliases: BTreeSet<String>,
    /// The hosts and ports in use, by namespace and name, whether or not the namespace owns them.
    uses: BTreeMap<(String, String), UseOrder>,
    /// The lowest position of each name in `uses`.
    earliest: BTreeMap<String, u64>,
    /// The namespaces that have a Gateway or ListenerSet.
    gateway_namespaces: BTreeSet<String>,
    /// The namespaces that route each host through a Gateway.
    route_claims: BTreeMap<String, BTreeMap<RouteClaim, UseOrder>>,
    /// False until a release that records routes has done so.
    has_route_records: bool,
    /// The cost of each namespace's hosts.
    costs: BTreeMap<String, usize>,
    /// What the hosts of authentication URLs stand for, by namespace and host. The compilation adds them.
    auth_providers: Mutex<BTreeMap<(String, String), String>>,
}

/// Orders the objects that use a host, earliest first. Every server computes the same order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct UseOrder {
    /// The recorded position of the object's namespace.
    position: u64,
    /// The object's resourceVersion, until the position is recorded. An edit therefore counts from when it was made.
    revision: u64,
    /// Orders the objects of one namespace, and all objects of a cluster that has no records yet.
    age: String,
}

impl UseOrder {
    /// Follows the order of every object.
    const LAST: Self = Self { position: UNRECORDED, revision: u64::MAX, age: String::new() };
}

struct HostOwner {
    order: UseOrder,
    namespace: String,
    usage: Usage,
    /// The namespaces of the route's Gateways. They may use the host too.
    gateways: BTreeSet<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Usage {
    Serves,
    /// The owner leaves the host's requests to the routes that its Gateways allow.
    Listens,
}

impl HostOwner {
    fn includes(&self, namespace: &str) -> bool {
        self.namespace == namespace || self.gateways.contains(namespace)
    }
}

/// The hosts of an Ingress's rules and certificates.
pub(super) fn ingress_hosts(ingress: &Ingress) -> impl Iterator<Item = &String> {
    let spec = ingress.spec.as_ref();
    let rules = spec.into_iter().flat_map(|spec| spec.rules.iter().flatten()).filter_map(|rule| rule.host.as_ref());
    let tls = spec.into_iter().flat_map(|spec| spec.tls.iter().flatten()).flat_map(|tls| tls.hosts.iter().flatten());
    rules.chain(tls)
}

/// The name under which an Ingress is recorded if it has a default backend or a rule without a host.
fn any_host(ingress: &Ingress) -> Option<String> {
    let spec = ingress.spec.as_ref()?;
    let has_no_host = spec.rules.iter().flatten().any(|rule| rule.host.as_ref().is_none_or(String::is_empty));
    (has_no_host || spec.default_backend.is_some()).then(|| ANY_HOST.to_owned())
}

/// The name under which a listener's port is recorded, unless all Gateways share the port.
pub(super) fn listener_port(listener: &Listener) -> Option<String> {
    let protocol = if listener.protocol == "UDP" { "udp" } else { "tcp" };
    (!matches!(listener.port, 80 | 443)).then(|| format!(":{}/{protocol}", listener.port))
}

/// The name under which an entry point of a Traefik TCP or UDP route is recorded.
pub(super) fn entry_point(name: &str) -> String {
    format!(":{}", name.to_ascii_lowercase())
}

fn entry_points(spec: &IngressRouteSpec) -> Vec<String> {
    spec.entry_points.iter().map(|name| entry_point(name)).collect()
}

impl Hosts {
    /// Computes ownership from all objects that rk serves, as if nothing were recorded: the oldest object wins.
    pub fn new(ingresses: &[Arc<Ingress>], classes: &[Arc<IngressClass>], gateways: &Gateways) -> Self {
        Self::from_records(HostRecords::default(), ingresses, classes, gateways)
    }

    pub(crate) fn from_records(
        records: HostRecords,
        ingresses: &[Arc<Ingress>],
        classes: &[Arc<IngressClass>],
        gateways: &Gateways,
    ) -> Self {
        let listed = |key: &'static str| {
            let own = classes.iter().filter(|class| is_own(class));
            let lists = own.filter_map(move |class| class.metadata.annotations.as_ref()?.get(key));
            lists.flat_map(|list| list.split(',')).map(|item| item.trim().to_ascii_lowercase())
        };
        let mut all = Self { records, shared: listed(SHARED).collect(), ..Self::default() };
        for item in listed(ASSIGNED) {
            let Some((host, namespace)) = item.split_once('=') else { continue };
            // This entry reserves the host until an object of the namespace replaces it.
            let order = UseOrder::LAST;
            let owner =
                HostOwner { order, namespace: namespace.to_owned(), usage: Usage::Listens, gateways: BTreeSet::new() };
            all.owners.insert(host.to_owned(), owner);
            all.assigned.insert(host.to_owned(), namespace.to_owned());
        }
        all.claim_gateway_hosts(gateways);
        for ingress in ingresses {
            if ingress.spec.as_ref().is_some_and(is_solver_ingress) {
                all.charge_hosts(ingress_hosts(ingress), &ingress.metadata);
                continue;
            }

            all.claim(ingress_hosts(ingress), &ingress.metadata);
            all.use_ports(any_host(ingress), &ingress.metadata);
        }
        all.claim_aliases(ingresses);
        all
    }

    /// Claims alias hosts. As in nginx, a rule for a host takes precedence over an alias, unless the rule is in another
    /// namespace and the alias was recorded first.
    fn claim_aliases(&mut self, ingresses: &[Arc<Ingress>]) {
        let wanted = ingresses.iter().map(|ingress| (ingress, additional_hosts(ingress)));
        let wanted: Vec<_> = wanted.filter(|(_, hosts)| !hosts.is_empty()).collect();
        if wanted.is_empty() {
            return;
        }
        let sites =
            ingresses.iter().filter_map(|ingress| ingress.spec.as_ref()).filter(|spec| !is_solver_ingress(spec));
        let rules = sites.flat_map(|spec| spec.rules.iter().flatten());
        let named: BTreeSet<String> = rules.filter_map(|rule| Some(rule.host.as_ref()?.to_ascii_lowercase())).collect();
        for (ingress, mut hosts) in wanted {
            let home = ingress.metadata.namespace.as_deref().unwrap_or_default();
            hosts.retain(|host| match self.owners.get(host).filter(|owner| owner.namespace != home) {
                _ if self.aliases.contains(host) => true,
                Some(other) => self.position(home, host) < other.order.position,
                None => !named.contains(host),
            });
            self.claim(hosts.iter(), &ingress.metadata);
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
            self.claim(hosts(&route.spec).iter(), &route.metadata);
            if matches_any_host(&route.spec) {
                self.add_use(ANY_HOST, &route.metadata);
            }
        }
        for route in &traefik.tcp_routes {
            self.claim(hosts(&route.spec).iter(), &route.metadata);
            self.use_ports(entry_points(&route.spec), &route.metadata);
            let names = &route.spec.entry_points;
            let uses_443 = names.is_empty() || names.iter().any(|name| name == SECURE_ENTRY_POINT);
            if uses_443 && matches_any_host(&route.spec) {
                self.add_use(ANY_HOST, &route.metadata);
            }
        }
        for route in &traefik.udp_routes {
            self.use_ports(entry_points(&route.spec), &route.metadata);
        }
        self
    }

    fn claim<'h>(&mut self, hosts: impl Iterator<Item = &'h String>, meta: &ObjectMeta) {
        self.claim_as(Usage::Serves, hosts, meta, &BTreeSet::new());
    }

    fn claim_as<'h>(
        &mut self,
        usage: Usage,
        hosts: impl Iterator<Item = &'h String>,
        meta: &ObjectMeta,
        gateways: &BTreeSet<String>,
    ) {
        let namespace = meta.namespace.as_deref().unwrap_or_default();
        for host in hosts.filter(|host| !host.is_empty()).map(|host| host.to_ascii_lowercase()) {
            if !self.charge(namespace, host_cost(&host)) {
                return;
            }
            let order = self.add_use(&host, meta);
            if usage == Usage::Serves {
                self.claim_from_own_listeners(&host, meta);
            }
            let is_first = self.owners.get(&host).is_none_or(|other| order < other.order);
            if is_first && self.assigned_namespace(&host).is_none_or(|assigned| assigned == namespace) {
                let owner = HostOwner { order, namespace: namespace.to_owned(), usage, gateways: gateways.clone() };
                self.owners.insert(host, owner);
            }
        }
    }

    /// Returns whether the namespace is still within its limit.
    fn charge(&mut self, namespace: &str, cost: usize) -> bool {
        *self.costs.entry(namespace.to_owned()).or_default() += cost;
        !self.is_over_limit(namespace)
    }

    /// Counts hosts toward the namespace's limit without claiming them.
    fn charge_hosts<'h>(&mut self, hosts: impl Iterator<Item = &'h String>, meta: &ObjectMeta) {
        let cost = hosts.map(|host| host_cost(host)).sum();
        self.charge(meta.namespace.as_deref().unwrap_or_default(), cost);
    }

    /// Whether the namespace names too many hosts. Its routes are then refused.
    pub(crate) fn is_over_limit(&self, namespace: &str) -> bool {
        self.costs.get(namespace).is_some_and(|cost| *cost > MAX_CLAIM_COST)
    }

    /// The namespace that an administrator has assigned the host, or a domain above it, to.
    pub(crate) fn assigned_namespace(&self, host: &str) -> Option<&str> {
        self.deciding_names(host).last().and_then(|name| self.assigned.get(name)).map(String::as_str)
    }

    pub(crate) fn is_shared(&self, host: &str) -> bool {
        self.shared.contains("*") || self.shared.contains(host)
    }

    /// Ports have no owner, but the records decide conflicts over them.
    fn use_ports(&mut self, ports: impl IntoIterator<Item = String>, meta: &ObjectMeta) {
        for port in ports {
            self.add_use(&port, meta);
        }
    }

    fn add_use(&mut self, name: &str, meta: &ObjectMeta) -> UseOrder {
        self.add_use_at(self.position(meta.namespace.as_deref().unwrap_or_default(), name), name, meta)
    }

    fn add_use_at(&mut self, position: u64, name: &str, meta: &ObjectMeta) -> UseOrder {
        let namespace = meta.namespace.clone().unwrap_or_default();
        let revision = meta.resource_version.as_ref().filter(|_| position == UNRECORDED && self.records.exist());
        let revision = revision.and_then(|text| text.parse().ok()).unwrap_or_default();
        let order = UseOrder { position, revision, age: age(meta) };
        let earliest = self.earliest.entry(name.to_owned()).or_insert(position);
        *earliest = position.min(*earliest);
        let known = self.uses.entry((namespace, name.to_owned())).or_insert_with(|| order.clone());
        if order < *known {
            known.clone_from(&order);
        }
        order
    }

    /// When the namespace first used the host. A wildcard counts for the hosts under it, so that a namespace keeps
    /// those that it names when it removes the wildcard.
    fn position(&self, namespace: &str, host: &str) -> u64 {
        let domains = self.deciding_names(host);
        let names = std::iter::once(host).chain(domains.iter().map(String::as_str));
        names.filter_map(|name| self.records.position(namespace, name)).min().unwrap_or(UNRECORDED)
    }

    /// The host and the wildcard domains that contain it, most specific first. The list ends before a shared name and
    /// after an assigned name.
    fn deciding_names(&self, host: &str) -> Vec<String> {
        let domains = host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
        let names = std::iter::once(host.to_owned()).chain(domains);
        let mut names: Vec<String> = names.take_while(|name| !self.is_shared(name)).collect();
        if let Some(at) = names.iter().position(|name| self.assigned.contains_key(name)) {
            names.truncate(at + 1);
        }
        names
    }

    /// The earliest user of the host or of a wildcard domain that contains it.
    fn owner(&self, host: &str) -> Option<&HostOwner> {
        let names = self.deciding_names(host);
        names.iter().filter_map(|name| self.owners.get(name)).min_by(|one, other| one.order.cmp(&other.order))
    }

    /// What to record, earliest first. Call this after the compilation.
    pub(crate) fn uses(&self) -> Vec<HostUse> {
        let mut uses: Vec<_> = self.uses.iter().collect();
        uses.sort_by_key(|(_, order)| *order);
        let uses = uses.into_iter().map(|((namespace, name), order)| HostUse {
            namespace: namespace.clone(),
            name: name.clone(),
            position: Some(order.position).filter(|position| *position != UNRECORDED),
        });
        // These come first, so that a full record does not drop them.
        self.auth_provider_uses().into_iter().chain(uses).collect()
    }

    /// The table entries that tell nodes which namespace gets a host's unmatched requests. Call this before anything
    /// else uses the budgets. A namespace then loses hosts only if their names alone exceed its budget, which leaves no
    /// space for their paths either.
    pub(super) fn table_entries(&self, budgets: &Budgets) -> TableEntries {
        let mut pieces = TableEntries::new();
        let hosts: BTreeSet<&String> = self.owners.keys().chain(self.route_claims.keys()).chain(&self.shared).collect();
        let hosts = hosts.into_iter().filter(|_| !self.shared.contains("*"));
        let all: BTreeMap<&str, Vec<String>> = hosts.map(|host| (host.as_str(), self.namespaces_of(host))).collect();
        for (host, namespaces) in &all {
            // Nodes fall back to the nearest wildcard. So the refused hosts below it do not fill its owner's budget.
            let mut domains = host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
            let inherited = domains.find_map(|domain| all.get(domain.as_str()).filter(|_| domain != *host));
            if inherited != Some(namespaces)
                && namespaces.first().is_none_or(|first| budgets.try_reserve(first, &(host, namespaces), 0))
            {
                pieces.extend([host_owner_entry(host, namespaces)]);
            }
        }
        for namespace in self.costs.keys().filter(|namespace| self.is_over_limit(namespace)) {
            budgets.exhaust(namespace);
        }
        pieces
    }

    /// All namespaces that may serve the host, starting with the one that routes it. Empty if any namespace may.
    fn namespaces_of(&self, host: &str) -> Vec<String> {
        let Some(owner) = self.owner(host) else { return Vec::new() };
        let own = std::iter::once(&owner.namespace).chain(&owner.gateways).map(String::as_str);
        let (mut all, mut seen) = (self.route_namespaces(host, owner), BTreeSet::new());
        all.extend(own);
        all.retain(|namespace| seen.insert(*namespace));
        if all.iter().any(|namespace| self.gateway_namespaces.contains(*namespace)) {
            all.push(ROUTE_NAMESPACES_ONLY);
        }
        all.into_iter().map(str::to_owned).collect()
    }

    /// The namespace that owns the host, unless one of `namespaces` may use it.
    pub(super) fn conflicting_owner(&self, host: &str, namespaces: &[&str]) -> Option<&str> {
        // Routes write a wildcard for any number of labels as `**` in the proxy's table.
        let owner = self.owner(&host.replacen("**", "*", 1))?;
        (!namespaces.iter().any(|namespace| owner.includes(namespace))).then_some(owner.namespace.as_str())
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
    use jiff::Timestamp;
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
        let now = Timestamp::now();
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

    /// Ingresses that are created and edited, and their records.
    #[derive(Default)]
    struct History {
        ingresses: BTreeMap<String, Arc<Ingress>>,
        annotations: serde_json::Value,
        records: HostRecords,
        revision: u64,
    }

    impl History {
        /// Creates or edits the namespace's Ingress. Each write is one day after the previous one.
        fn write(&mut self, namespace: &str, hosts: &[&str], alias: &str) {
            self.revision += 1;
            let created = self.ingresses.get(namespace).map(|one| json!(one.metadata.creation_timestamp));
            let metadata = json!({
                "namespace": namespace, "name": "web", "resourceVersion": self.revision.to_string(),
                "creationTimestamp": created.unwrap_or_else(|| json!(self.now().to_string())),
                "annotations": {"nginx.ingress.kubernetes.io/server-alias": alias},
            });
            let rules: Vec<_> = hosts.iter().map(|host| json!({"host": host})).collect();
            let ingress = serde_json::from_value(json!({"metadata": metadata, "spec": {"rules": rules}})).unwrap();
            self.ingresses.insert(namespace.to_owned(), Arc::new(ingress));
        }

        fn now(&self) -> Timestamp {
            format!("2026-01-{:02}T00:00:00Z", self.revision).parse().unwrap()
        }

        fn record(&mut self) {
            self.records = self.records.updated(&self.hosts().uses(), self.now());
        }

        fn write_and_record(&mut self, writes: &[(&str, &[&str])]) {
            for (namespace, hosts) in writes {
                self.write(namespace, hosts, "");
                self.record();
            }
        }

        fn hosts(&self) -> Hosts {
            let class = json!({"metadata": {"annotations": self.annotations}, "spec": {"controller": "rk.io/ingress"}});
            let classes = [Arc::new(serde_json::from_value(class).unwrap())];
            let ingresses: Vec<_> = self.ingresses.values().cloned().collect();
            Hosts::from_records(self.records.clone(), &ingresses, &classes, &Gateways::default())
        }

        fn owner(&self, host: &str) -> String {
            self.hosts().conflicting_owner(host, &[]).unwrap_or_default().to_owned()
        }
    }

    #[test]
    fn editing_an_older_object_does_not_take_a_host() {
        for (taken, is_recorded) in [("shop.x", true), ("*.x", true), ("shop.x", false), ("*.x", false)] {
            let mut history = History::default();
            history.write_and_record(&[("a", &["mine.x"])]);
            history.write("b", &["shop.x"], "");
            if is_recorded {
                history.record();
            }
            history.write("a", &[taken], "");
            assert_eq!(history.owner("shop.x"), "b", "{taken}");
            history.record();
            history.write_and_record(&[("b", &["shop.x", "other.y"])]);
            assert_eq!(history.owner("shop.x"), "b", "{taken}");
            history.write_and_record(&[("b", &[]), ("b", &["shop.x"])]);
            assert_eq!(history.owner("shop.x"), "a", "ownership ends when the host is no longer used");
        }
    }

    #[test]
    fn first_records_keep_the_owners_by_age() {
        let mut history = History::default();
        history.write("b", &["mine.x"], "");
        history.write("a", &["shop.x"], "");
        history.write("b", &["shop.x"], "");
        assert_eq!(history.owner("shop.x"), "b");
        history.record();
        assert_eq!(history.owner("shop.x"), "b");
    }

    #[test]
    fn hosts_under_a_removed_wildcard_stay_with_their_namespace() {
        let mut history = History::default();
        history.write_and_record(&[("b", &["*.x"]), ("a", &["*.x", "pay.x"]), ("b", &["pay.x"])]);
        assert_eq!([history.owner("pay.x"), history.owner("new.x")], ["b", "a"]);
    }

    #[test]
    fn shared_wildcard_gives_no_right_to_hosts_under_it() {
        let mut history = History { annotations: json!({SHARED: "*.x"}), ..History::default() };
        history.write_and_record(&[("a", &["*.x"]), ("b", &["pay.x"]), ("a", &["*.x", "pay.x"])]);
        assert_eq!(history.owner("pay.x"), "b");
    }

    #[test]
    fn rule_does_not_take_an_alias_of_another_namespace() {
        let mut history = History::default();
        history.write_and_record(&[("a", &["mine.x"])]);
        history.write("b", &["shop.x"], "www.x");
        history.record();
        history.write_and_record(&[("a", &["www.x"])]);
        assert!(history.owner("www.x") == "b" && history.hosts().is_alias("www.x"));
        history.write("a", &["mine.x"], "shop.x");
        assert!(history.owner("shop.x") == "b" && !history.hosts().is_alias("shop.x"));
    }

    #[test]
    fn administrator_moves_and_reserves_hosts() {
        let mut history = History::default();
        history.write_and_record(&[("a", &["*.x", "shop.x", "old.y"]), ("b", &["shop.x"])]);
        history.annotations = json!({ASSIGNED: "shop.x=b, *.y=c,pay.y=d"});
        assert_eq!(["shop.x", "new.x", "old.y", "pay.y"].map(|host| history.owner(host)), ["b", "a", "c", "d"]);
    }

    #[test]
    fn edited_object_counts_as_newer_on_a_shared_host() {
        let mut history = History { annotations: json!({SHARED: "shop.x"}), ..History::default() };
        history.write_and_record(&[("a", &["mine.x"]), ("b", &["shop.x"])]);
        history.write("a", &["shop.x"], "");
        let order = |history: &History| {
            let (hosts, mut all) = (history.hosts(), history.ingresses.iter().collect::<Vec<_>>());
            all.sort_by_key(|(namespace, one)| hosts.precedence(&age(&one.metadata), namespace, Some("shop.x")));
            all.into_iter().map(|(namespace, _)| namespace.clone()).collect::<Vec<_>>()
        };
        assert_eq!(order(&history), ["b", "a"]);
        history.record();
        history.write_and_record(&[("c", &["shop.x"])]);
        assert_eq!(order(&history), ["b", "a", "c"]);
    }
}
