//! The cluster's DNS records by owner name. The caller builds the zone, and replaces it or applies a [`ZoneDelta`].

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_proto::rr::RecordType;
use serde::{Deserialize, Serialize};

/// One record's data. Names are absolute, with or without the trailing dot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Record {
    A(Ipv4Addr),
    Aaaa(Ipv6Addr),
    Srv { port: u16, target: String },
    Ptr(String),
    Cname(String),
    Txt(String),
}

impl Record {
    pub(super) fn kind(&self) -> RecordType {
        match self {
            Self::A(_) => RecordType::A,
            Self::Aaaa(_) => RecordType::AAAA,
            Self::Srv { .. } => RecordType::SRV,
            Self::Ptr(_) => RecordType::PTR,
            Self::Cname(_) => RecordType::CNAME,
            Self::Txt(_) => RecordType::TXT,
        }
    }
}

/// All records of the cluster domain, and the PTR records of its addresses.
///
/// Names that are derived from an address (`10-42-0-7.default.pod.cluster.local`) need no record.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Zone {
    domain: String,
    records: HashMap<String, Vec<Record>>,
    /// Further copies of records, which are not served. A record exists until each copy is removed.
    #[serde(default)]
    duplicates: HashMap<String, Vec<Record>>,
    /// Empty non-terminals, which get NODATA instead of NXDOMAIN, and the number of names below each.
    parents: HashMap<String, usize>,
}

/// The records to add to a zone and to remove from it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneDelta(BTreeMap<String, Vec<(Record, i32)>>);

impl ZoneDelta {
    /// Adds `copies` of a record, or removes them if the number is negative.
    pub fn change(&mut self, name: &str, record: Record, copies: i32) {
        self.0.entry(normalize_name(name)).or_default().push((record, copies));
    }

    /// Like [`ZoneDelta::change`], for the reverse name of `ip`, pointing at `name`.
    pub fn change_reverse(&mut self, ip: IpAddr, name: &str, copies: i32) {
        self.change(&reverse(ip), Record::Ptr(name.to_owned()), copies);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The result of a zone lookup.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LookupResult<'a> {
    Records(&'a [Record]),
    /// A name that encodes an IP address.
    Address(IpAddr),
    /// The name exists, possibly only as a parent of other names (NODATA).
    NoData,
    NoSuchName,
    /// The name is outside the cluster zone.
    OutOfZone,
}

/// The schema version of the Kubernetes DNS specification that is served.
const DNS_SCHEMA_VERSION: &str = "1.1.0";

impl Zone {
    /// An empty zone for `domain` (`cluster.local`).
    pub fn new(domain: &str) -> Self {
        let mut zone = Self {
            domain: normalize_name(domain),
            records: HashMap::new(),
            duplicates: HashMap::new(),
            parents: HashMap::new(),
        };
        let domain = zone.domain.clone();
        zone.parents.extend([domain.clone(), format!("svc.{domain}"), format!("pod.{domain}")].map(|name| (name, 1)));
        zone.add(&format!("dns-version.{domain}"), Record::Txt(DNS_SCHEMA_VERSION.into()));
        zone
    }

    pub fn domain(&self) -> &str {
        &self.domain
    }

    /// Adds a record under an absolute name (`web.default.svc.cluster.local`). Duplicates are served once.
    pub fn add(&mut self, name: &str, record: Record) {
        let name = normalize_name(name);
        if !self.records.contains_key(&name) {
            self.count_parents(&name, 1);
        }
        self.records.entry(name).or_insert_with(|| Vec::with_capacity(1)).push(record);
    }

    /// Applies the changes. The work depends only on the names that they concern.
    pub fn apply(&mut self, delta: ZoneDelta) {
        for (name, changes) in delta.0 {
            let old = self.records.remove(&name);
            let existed = old.is_some();
            let old = old.into_iter().chain(self.duplicates.remove(&name)).flatten().map(|record| (record, 1));
            let mut counts: BTreeMap<Record, i32> = BTreeMap::new();
            for (record, copies) in old.chain(changes) {
                *counts.entry(record).or_default() += copies;
            }
            counts.retain(|_, copies| *copies > 0);
            let duplicates: Vec<Record> =
                counts.iter().flat_map(|(record, copies)| (1..*copies).map(move |_| record.clone())).collect();
            if !duplicates.is_empty() {
                self.duplicates.insert(name.clone(), duplicates);
            }
            self.count_parents(&name, isize::from(!counts.is_empty()) - isize::from(existed));
            if !counts.is_empty() {
                self.records.insert(name, counts.into_keys().collect());
            }
        }
    }

    fn count_parents(&mut self, mut name: &str, change: isize) {
        while let Some((_, parent)) = name.split_once('.')
            && self.covers(parent)
        {
            let count = self.parents.entry(parent.to_owned()).or_default();
            *count = count.saturating_add_signed(change);
            if *count == 0 {
                self.parents.remove(parent);
            }
            name = parent;
        }
    }

    /// Sets duplicate records aside. Done once at the end, because a headless Service may have tens of thousands under
    /// one name.
    pub(super) fn dedup_records(&mut self) {
        for (name, records) in &mut self.records {
            records.sort_unstable();
            for pair in records.windows(2).filter(|pair| pair[0] == pair[1]) {
                self.duplicates.entry(name.clone()).or_default().push(pair[0].clone());
            }
            records.dedup();
        }
    }

    /// Adds the reverse name of `ip`, pointing at `name`.
    pub fn add_reverse(&mut self, ip: impl Into<IpAddr>, name: &str) {
        self.add(&reverse(ip.into()), Record::Ptr(name.to_owned()));
    }

    /// Looks up a name in lower case without the trailing dot.
    pub(super) fn find(&self, name: &str) -> LookupResult<'_> {
        if let Some(records) = self.records.get(name) {
            return LookupResult::Records(records);
        }
        if !self.covers(name) {
            return LookupResult::OutOfZone;
        }
        if self.parents.contains_key(name) {
            return LookupResult::NoData;
        }
        let pod = name.strip_suffix(&self.domain).and_then(|rest| rest.strip_suffix(".pod."));
        match pod.map(|pod| pod.split_once('.').unwrap_or(("", pod))) {
            // The name is a namespace. The zone does not know whether it exists.
            Some(("", namespace)) if !namespace.is_empty() => LookupResult::NoData,
            Some((dashed, namespace)) if !namespace.contains('.') => {
                address(dashed).map_or(LookupResult::NoSuchName, LookupResult::Address)
            }
            _ => LookupResult::NoSuchName,
        }
    }

    /// Whether the name is the cluster domain or below it.
    fn covers(&self, name: &str) -> bool {
        name.strip_suffix(&self.domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    }
}

/// `7.0.42.10.in-addr.arpa`, or the nibble format under `ip6.arpa`.
fn reverse(ip: IpAddr) -> String {
    match ip {
        IpAddr::V4(ip) => {
            let [a, b, c, d] = ip.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa")
        }
        IpAddr::V6(ip) => {
            let halves = ip.octets().into_iter().rev().flat_map(|byte| [byte & 0xf, byte >> 4]);
            halves.map(|half| format!("{half:x}.")).chain(["ip6.arpa".to_owned()]).collect()
        }
    }
}

/// Parses a dashed address such as `10-42-0-7` or `fd00--7`.
fn address(dashed: &str) -> Option<IpAddr> {
    let v4 = dashed.replace('-', ".").parse().map(IpAddr::V4);
    v4.or_else(|_| dashed.replace('-', ":").parse().map(IpAddr::V6)).ok()
}

/// Normalizes a name for storage and comparison: lower case, without the trailing dot.
pub(super) fn normalize_name(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    fn zone() -> Zone {
        let mut zone = Zone::new("Cluster.Local.");
        zone.add("Web.default.svc.cluster.local.", Record::A(Ipv4Addr::new(10, 43, 0, 7)));
        zone.add_reverse(Ipv4Addr::new(10, 43, 0, 7), "web.default.svc.cluster.local");
        zone
    }

    #[test]
    fn parents_of_names_exist_without_data() {
        let zone = zone();
        assert!(matches!(zone.find("web.default.svc.cluster.local"), LookupResult::Records([Record::A(_)])));
        for parent in ["default.svc.cluster.local", "svc.cluster.local", "cluster.local", "default.pod.cluster.local"] {
            assert_eq!(zone.find(parent), LookupResult::NoData, "{parent}");
        }
        assert_eq!(zone.find("db.default.svc.cluster.local"), LookupResult::NoSuchName);
        assert_eq!(zone.find("web.default.svc.cluster.local.default.svc.cluster.local"), LookupResult::NoSuchName);
    }

    #[test]
    fn similar_suffix_is_out_of_zone() {
        let zone = zone();
        for name in ["example.org", "notcluster.local", "local", "8.0.43.10.in-addr.arpa", "arpa"] {
            assert_eq!(zone.find(name), LookupResult::OutOfZone, "{name}");
        }
        assert!(matches!(zone.find("7.0.43.10.in-addr.arpa"), LookupResult::Records([Record::Ptr(_)])));
    }

    #[test]
    fn deduplicates_records() {
        let mut zone = zone();
        let (one, other) = (Record::A(Ipv4Addr::new(10, 43, 0, 7)), Record::A(Ipv4Addr::new(10, 43, 0, 8)));
        for record in [&other, &one, &other] {
            zone.add("web.default.svc.cluster.local", record.clone());
        }
        zone.dedup_records();
        assert_eq!(zone.find("web.default.svc.cluster.local"), LookupResult::Records(&[one, other]));
    }

    #[test]
    fn ipv6_addresses_have_reverse_names_too() {
        let mut zone = zone();
        let ip: Ipv6Addr = "fd43::1:a7".parse().unwrap();
        zone.add("web.default.svc.cluster.local", Record::Aaaa(ip));
        zone.add_reverse(ip, "web.default.svc.cluster.local");
        let name = format!("7.a.0.0.1.0.0.0.{}3.4.d.f.ip6.arpa", "0.".repeat(20));
        assert!(matches!(zone.find(&name), LookupResult::Records([Record::Ptr(_)])), "{name}");
        assert!(matches!(
            zone.find("web.default.svc.cluster.local"),
            LookupResult::Records([Record::A(_), Record::Aaaa(_)])
        ));
    }

    #[test]
    fn pod_names_are_derived_from_address() {
        let zone = zone();
        let found = |name: &str| match zone.find(&format!("{name}.pod.cluster.local")) {
            LookupResult::Address(ip) => Some(ip.to_string()),
            _ => None,
        };
        assert_eq!(found("10-42-0-7.default").as_deref(), Some("10.42.0.7"));
        assert_eq!(found("fd00--7.default").as_deref(), Some("fd00::7"));
        assert_eq!(found("10-42-0.default"), None);
        assert_eq!(found("10-42-0-7.a.b"), None);
    }

    #[test]
    fn deltas_equal_a_rebuilt_zone() {
        let (mut rng, mut zone, mut all) = (StdRng::seed_from_u64(1), Zone::new("test"), Vec::new());
        let names = ["a.x.svc.test", "p.a.x.svc.test", "b.x.svc.test", "a.y.svc.test", "node"];
        for round in 0..500 {
            let mut delta = ZoneDelta::default();
            for _ in 0..3 {
                if rng.random_range(0..12_usize) < all.len() {
                    let (name, record): (&str, Record) = all.swap_remove(rng.random_range(0..all.len()));
                    delta.change(name, record, -1);
                } else {
                    let name = names[rng.random_range(0..names.len())];
                    let record = Record::A(Ipv4Addr::new(10, 0, 0, rng.random_range(0..2)));
                    delta.change(name, record.clone(), 1);
                    all.push((name, record));
                }
            }
            zone.apply(delta);
            let mut rebuilt = Zone::new("test");
            all.iter().for_each(|(name, record)| rebuilt.add(name, record.clone()));
            rebuilt.dedup_records();
            assert_eq!(zone.records, rebuilt.records);
            assert_eq!((&zone.duplicates, &zone.parents), (&rebuilt.duplicates, &rebuilt.parents));
            if round % 10 == 0 {
                zone = rebuilt;
            }
        }
    }
}
