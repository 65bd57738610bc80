//! Builds the cluster's DNS records from Services and EndpointSlices, following the Kubernetes DNS specification 1.1.0.
//! Pure. Pod names are derived from their addresses and need no record.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use client::ObjectKey;
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use net::dns::{Record, Zone};

use objects::endpoints::{self, SlicesByService};

use crate::network::service_changes::Translated;

/// The maximum number of records per namespace. A headless Service has records for every combination of port and
/// endpoint, which can be tens of thousands, and every node holds the whole zone.
pub(super) const MAX_RECORDS_PER_NAMESPACE: usize = 100_000;

/// Builds the whole zone.
pub fn build(domain: &str, services: &[Arc<Service>], slices: &[Arc<EndpointSlice>]) -> Zone {
    build_within_bounds(domain, services, slices).0
}

/// Like [`build`], and also returns the namespaces that exceed the record limit. Some of their Services are omitted.
pub fn build_within_bounds(
    domain: &str,
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
) -> (Zone, BTreeSet<String>) {
    let mut zone = Zone::new(domain);
    let (entries, full) = entries_within_bounds(domain, services, slices);
    entries.iter().for_each(|(_, entry)| entry.add_to(&mut zone));
    (zone, full)
}

/// The A or AAAA record for an address.
pub(super) fn address_record(ip: IpAddr) -> Record {
    match ip {
        IpAddr::V4(ip) => Record::A(ip),
        IpAddr::V6(ip) => Record::Aaaa(ip),
    }
}

/// One record of the zone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Entry {
    Name(String, Record),
    /// A PTR record: the address and its name.
    Reverse(IpAddr, String),
}

impl Entry {
    pub(super) fn add_to(&self, zone: &mut Zone) {
        match self {
            Self::Name(name, record) => zone.add(name, record.clone()),
            Self::Reverse(ip, name) => zone.add_reverse(*ip, name),
        }
    }
}

/// Returns all records, grouped by Service. The result may contain duplicates.
pub fn entries(domain: &str, services: &[Arc<Service>], slices: &[Arc<EndpointSlice>]) -> Vec<Entry> {
    entries_within_bounds(domain, services, slices).0.into_iter().map(|(_, entry)| entry).collect()
}

/// The records of each Service. The limit per namespace counts only these Services.
pub(super) fn translate(
    domain: &str,
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
) -> Vec<Translated<Vec<Entry>>> {
    let empty =
        |service: &Arc<Service>| Translated { key: ObjectKey::of(&**service), output: Vec::<Entry>::new(), cost: 0 };
    let mut all: Vec<_> = services.iter().map(empty).collect();
    for (index, entry) in entries_within_bounds(domain, services, slices).0 {
        all[index].output.push(entry);
        all[index].cost += 1;
    }
    all
}

/// The records, each with the index of its Service, and the namespaces that exceed the limit.
fn entries_within_bounds(
    domain: &str,
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
) -> (Vec<(usize, Entry)>, BTreeSet<String>) {
    let slices = SlicesByService::new(slices);
    let mut records = RecordBuilder { entries: Vec::new(), index: 0, remaining: 0, domain };
    let mut remaining_by_namespace: HashMap<&str, usize> = HashMap::new();
    // The endpoints of Services with a cluster IP come last, so that Service names survive if the limit is reached.
    let parts =
        [false, true].into_iter().flat_map(|pods| services.iter().enumerate().map(move |service| (service, pods)));
    for ((index, service), pods) in parts {
        let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
        let remaining = remaining_by_namespace.entry(namespace).or_insert(MAX_RECORDS_PER_NAMESPACE);
        if *remaining == 0 {
            continue;
        }
        (records.index, records.remaining) = (index, *remaining);
        if pods {
            records.endpoint_names(service, slices.for_service(service));
        } else {
            records.service(service, slices.for_service(service));
        }
        *remaining = records.remaining;
    }
    let full = remaining_by_namespace
        .into_iter()
        .filter(|(_, remaining)| *remaining == 0)
        .map(|(namespace, _)| namespace.to_owned());
    (records.entries, full.collect())
}

struct RecordBuilder<'a> {
    entries: Vec<(usize, Entry)>,
    /// The index of the current Service.
    index: usize,
    /// The number of records that this namespace may still add.
    remaining: usize,
    domain: &'a str,
}

impl RecordBuilder<'_> {
    fn push(&mut self, entry: Entry) {
        if let Some(left) = self.remaining.checked_sub(1) {
            self.remaining = left;
            self.entries.push((self.index, entry));
        }
    }

    fn add(&mut self, name: &str, record: Record) {
        self.push(Entry::Name(name.to_owned(), record));
    }

    fn service_name(&self, service: &Service) -> String {
        let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
        let name = service.metadata.name.as_deref().unwrap_or_default();
        format!("{name}.{namespace}.svc.{}", self.domain)
    }

    fn service(&mut self, service: &Service, slices: &[&EndpointSlice]) {
        let Some(spec) = service.spec.as_ref() else { return };
        let owner = self.service_name(service);
        if spec.type_.as_deref() == Some("ExternalName") {
            if let Some(target) = spec.external_name.as_deref().filter(|t| !t.is_empty()) {
                self.external(&owner, target);
            }
        } else if spec.cluster_ip.as_deref() == Some("None") {
            self.endpoints(&owner, slices, true);
        } else {
            self.cluster_ip_records(&owner, spec);
        }
    }

    /// A CNAME record, or an address record if `externalName` is an IP address.
    fn external(&mut self, owner: &str, target: &str) {
        let record = match target.parse() {
            Ok(ip) => address_record(ip),
            Err(_) => Record::Cname(target.to_owned()),
        };
        self.add(owner, record);
    }

    fn cluster_ip_records(&mut self, owner: &str, spec: &ServiceSpec) {
        let texts = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
        let mut addressed = false;
        for ip in texts.filter_map(|text| text.parse().ok()) {
            addressed = true;
            self.add(owner, address_record(ip));
            self.push(Entry::Reverse(ip, owner.to_owned()));
        }
        // A Service has no records until its cluster IP is allocated.
        for port in spec.ports.iter().flatten().filter(|_| addressed) {
            if let Ok(number) = u16::try_from(port.port) {
                self.srv(owner, port.name.as_deref(), port.protocol.as_deref(), number, owner);
            }
        }
    }

    /// CoreDNS goes beyond the specification and also names the endpoints of a Service with a cluster IP. StatefulSet
    /// pods are found by these names whatever their Service type.
    fn endpoint_names(&mut self, service: &Service, slices: &[&EndpointSlice]) {
        let Some(spec) = service.spec.as_ref() else { return };
        let address = spec.cluster_ip.as_deref().and_then(|text| text.parse::<IpAddr>().ok());
        if address.is_some() && spec.type_.as_deref() != Some("ExternalName") {
            self.endpoints(&self.service_name(service), slices, false);
        }
    }

    /// Adds a name for each ready endpoint. With `publishNotReadyAddresses`, the slices mark all endpoints as ready.
    /// The name of a headless Service resolves to the same addresses.
    fn endpoints(&mut self, owner: &str, slices: &[&EndpointSlice], headless: bool) {
        for slice in slices {
            let endpoints = slice.endpoints.iter().flatten().filter(|e| endpoints::is_ready(e));
            for endpoint in endpoints {
                if self.remaining == 0 {
                    return;
                }
                let Some(ip) = endpoints::address::<IpAddr>(endpoint) else { continue };
                let own = endpoint.hostname.clone().filter(|h| !h.is_empty());
                let leads_back = headless || own.is_some();
                let label = own.unwrap_or_else(|| ip.to_string().replace(['.', ':'], "-"));
                let host = format!("{label}.{owner}");
                self.add(&host, address_record(ip));
                if leads_back {
                    self.push(Entry::Reverse(ip, host.clone()));
                }
                if headless {
                    self.add(owner, address_record(ip));
                    self.ports(owner, slice, &host);
                }
            }
        }
    }

    fn ports(&mut self, owner: &str, slice: &EndpointSlice, host: &str) {
        for port in slice.ports.iter().flatten() {
            if let Some(number) = port.port.and_then(|p| u16::try_from(p).ok()) {
                self.srv(owner, port.name.as_deref(), port.protocol.as_deref(), number, host);
            }
        }
    }

    /// Adds SRV records. A named port has its own name. As in CoreDNS, all ports are also listed under the Service's
    /// name, which applications use for peer discovery.
    fn srv(&mut self, owner: &str, port: Option<&str>, protocol: Option<&str>, number: u16, target: &str) {
        let record = Record::Srv { port: number, target: target.to_owned() };
        if let Some(port) = port.filter(|p| !p.is_empty()) {
            let protocol = protocol.unwrap_or("TCP").to_ascii_lowercase();
            self.add(&format!("_{port}._{protocol}.{owner}"), record.clone());
        }
        self.add(owner, record);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn records(spec: Value, endpoints: Value) -> Vec<String> {
        let service = json!({"metadata": {"namespace": "prod", "name": "db"}, "spec": spec});
        let slice = json!({"metadata": {"namespace": "prod", "name": "db-1", "labels": {"kubernetes.io/service-name": "db"}},
            "addressType": "IPv4", "ports": [{"name": "sql", "port": 5432}], "endpoints": endpoints});
        let services = [Arc::new(serde_json::from_value(service).unwrap())];
        let slices = [Arc::new(serde_json::from_value(slice).unwrap())];
        let line = |entry| match entry {
            Entry::Reverse(ip, name) => format!("{ip} PTR {name}"),
            Entry::Name(name, Record::A(ip)) => format!("{name} A {ip}"),
            Entry::Name(name, Record::Aaaa(ip)) => format!("{name} AAAA {ip}"),
            Entry::Name(name, Record::Cname(target)) => format!("{name} CNAME {target}"),
            Entry::Name(name, Record::Srv { port, target }) => format!("{name} SRV {port} {target}"),
            Entry::Name(name, other) => format!("{name} {other:?}"),
        };
        entries("cluster.local", &services, &slices).into_iter().map(line).collect()
    }

    #[test]
    fn cluster_ip_has_address_ptr_and_srv_records() {
        let ports = json!([{"name": "sql", "port": 5432, "targetPort": 9}, {"port": 80}, {"name": "q", "port": 53, "protocol": "UDP"}]);
        let found = records(
            json!({"clusterIP": "10.43.7.1", "clusterIPs": ["10.43.7.1", "fd00::1"], "ports": ports}),
            json!([]),
        );
        for expected in [
            "db.prod.svc.cluster.local A 10.43.7.1",
            "db.prod.svc.cluster.local AAAA fd00::1",
            "10.43.7.1 PTR db.prod.svc.cluster.local",
            "fd00::1 PTR db.prod.svc.cluster.local",
            "_sql._tcp.db.prod.svc.cluster.local SRV 5432 db.prod.svc.cluster.local",
            "_q._udp.db.prod.svc.cluster.local SRV 53 db.prod.svc.cluster.local",
            "db.prod.svc.cluster.local SRV 5432 db.prod.svc.cluster.local",
            "db.prod.svc.cluster.local SRV 80 db.prod.svc.cluster.local",
        ] {
            assert!(found.contains(&expected.to_owned()), "{expected} in {found:#?}");
        }
        assert_eq!(found.iter().filter(|r| r.contains(" SRV 80 ")).count(), 1, "{found:#?}");
    }

    #[test]
    fn headless_service_has_record_per_ready_endpoint() {
        let endpoints = json!([
            {"addresses": ["10.42.0.7"], "hostname": "db-0"},
            {"addresses": ["10.42.0.8"], "conditions": {"ready": true}},
            {"addresses": ["10.42.0.9"], "conditions": {"ready": false}},
        ]);
        let found = records(json!({"clusterIP": "None", "ports": [{"name": "sql", "port": 1}]}), endpoints);
        for expected in [
            "db.prod.svc.cluster.local A 10.42.0.7",
            "db.prod.svc.cluster.local A 10.42.0.8",
            "db-0.db.prod.svc.cluster.local A 10.42.0.7",
            "10-42-0-8.db.prod.svc.cluster.local A 10.42.0.8",
            "10.42.0.7 PTR db-0.db.prod.svc.cluster.local",
            "_sql._tcp.db.prod.svc.cluster.local SRV 5432 db-0.db.prod.svc.cluster.local",
            "db.prod.svc.cluster.local SRV 5432 db-0.db.prod.svc.cluster.local",
        ] {
            assert!(found.contains(&expected.to_owned()), "{expected} in {found:#?}");
        }
        assert!(!found.iter().any(|r| r.contains("10.42.0.9")), "{found:#?}");
    }

    #[test]
    fn endpoints_of_cluster_ip_service_have_names() {
        let endpoints = json!([
            {"addresses": ["10.42.0.7"], "hostname": "db-0"},
            {"addresses": ["10.42.0.8"]},
            {"addresses": ["10.42.0.9"], "conditions": {"ready": false}},
        ]);
        let found = records(json!({"clusterIP": "10.43.7.1"}), endpoints);
        let wanted = [
            "db.prod.svc.cluster.local A 10.43.7.1",
            "10.43.7.1 PTR db.prod.svc.cluster.local",
            "db-0.db.prod.svc.cluster.local A 10.42.0.7",
            "10.42.0.7 PTR db-0.db.prod.svc.cluster.local",
            "10-42-0-8.db.prod.svc.cluster.local A 10.42.0.8",
        ];
        assert_eq!(found, wanted);
    }

    #[test]
    fn headless_service_has_records_for_both_families() {
        let service = json!({"metadata": {"namespace": "prod", "name": "db"}, "spec": {"clusterIP": "None"}});
        let slice = |kind: &str, endpoints: Value| {
            let meta = json!({"namespace": "prod", "name": kind.to_lowercase(), "labels": {"kubernetes.io/service-name": "db"}});
            Arc::new(
                serde_json::from_value(json!({"metadata": meta, "addressType": kind, "endpoints": endpoints})).unwrap(),
            )
        };
        let slices = [
            slice("IPv4", json!([{"addresses": ["10.42.0.7"], "hostname": "db-0"}])),
            slice("IPv6", json!([{"addresses": ["fd42::7"], "hostname": "db-0"}, {"addresses": ["fd42::8"]}])),
            slice("FQDN", json!([{"addresses": ["db.example.org"]}])),
        ];
        let found = entries("cluster.local", &[Arc::new(serde_json::from_value(service).unwrap())], &slices);
        let (four, six): (IpAddr, IpAddr) = ("10.42.0.7".parse().unwrap(), "fd42::7".parse().unwrap());
        let host = "db-0.db.prod.svc.cluster.local";
        for ip in [four, six] {
            assert!(found.contains(&Entry::Name(host.to_owned(), address_record(ip))), "{ip} in {found:#?}");
            assert!(found.contains(&Entry::Reverse(ip, host.to_owned())), "{ip} in {found:#?}");
        }
        let unnamed = "fd42--8.db.prod.svc.cluster.local";
        assert!(found.iter().any(|entry| matches!(entry, Entry::Name(name, _) if name == unnamed)), "{found:#?}");
    }

    #[test]
    fn records_per_namespace_are_limited() {
        let headless = |namespace: &str, name: &str| -> Arc<Service> {
            let service = json!({"metadata": {"namespace": namespace, "name": name}, "spec": {"clusterIP": "None"}});
            Arc::new(serde_json::from_value(service).unwrap())
        };
        let slice = |namespace: &str, name: &str, ports: usize| -> Arc<EndpointSlice> {
            let ports: Vec<Value> = (0..ports).map(|n| json!({"name": format!("p{n}"), "port": 1 + n})).collect();
            let endpoints: Vec<Value> = (0..100).map(|n| json!({"addresses": [format!("10.42.0.{n}")]})).collect();
            let labels = json!({"kubernetes.io/service-name": name});
            let slice = json!({"metadata": {"namespace": namespace, "name": name, "labels": labels},
                "addressType": "IPv4", "ports": ports, "endpoints": endpoints});
            Arc::new(serde_json::from_value(slice).unwrap())
        };
        let services = [headless("a", "one"), headless("a", "two"), headless("b", "web")];
        let slices = [slice("a", "one", 600), slice("a", "two", 600), slice("b", "web", 1)];
        let (entries, full) = entries_within_bounds("cluster.local", &services, &slices);
        // Each endpoint has two address records, one PTR record and two SRV records.
        assert_eq!(entries.len(), MAX_RECORDS_PER_NAMESPACE + 100 * 5);
        assert_eq!(full, BTreeSet::from(["a".to_owned()]));
    }

    #[test]
    fn external_name_is_a_cname() {
        let found = records(json!({"type": "ExternalName", "externalName": "db.example.org"}), json!([]));
        assert_eq!(found, ["db.prod.svc.cluster.local CNAME db.example.org"]);
    }

    #[test]
    fn service_without_address_has_no_record() {
        assert!(records(json!({"ports": [{"name": "sql", "port": 1}]}), json!([])).is_empty());
    }
}
