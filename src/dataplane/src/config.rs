//! The configuration of each kind of worker. Only a worker of rk's own version receives it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use net::AnnouncerRole;
use net::dns::{Custom, Zone};
use proxy::Table;
use rustls::RootCertStore;
use rustls::pki_types::TrustAnchor;
use serde::{Deserialize, Serialize};

/// A worker's whole configuration, apart from its sockets.
#[derive(Serialize, Deserialize)]
pub enum Config {
    Proxy {
        table: Box<Table>,
        ports: BTreeMap<u16, ListenerMode>,
        system_roots: SystemRoots,
    },
    /// Needs a UDP and a TCP socket on one address. A second pair, whose UDP socket has a `destination`, is optional.
    Dns {
        zone: Zone,
        custom: Custom,
    },
    /// Needs the ARP and the NDP socket, unless it is empty.
    Announcer(BTreeMap<IpAddr, AnnouncerRole>),
}

/// How the proxy serves a TCP port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerMode {
    pub tls: bool,
    /// Whether the port only serves the routes that name it.
    pub dedicated: bool,
}

impl Config {
    /// Reads the host's CA bundle if a backend is verified against it, because the proxy cannot read files.
    pub fn proxy(table: Table, ports: BTreeMap<u16, ListenerMode>) -> Self {
        let needs_roots = table.secured.values().any(|backend| backend.authorities.is_none());
        let system_roots = if needs_roots { egress::system_roots().into() } else { SystemRoots::default() };
        Self::Proxy { table: Box::new(table), ports, system_roots }
    }
}

/// The host's CA certificates.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct SystemRoots(Vec<Root>);

#[derive(Clone, Serialize, Deserialize)]
struct Root {
    subject: Vec<u8>,
    key: Vec<u8>,
    name_constraints: Option<Vec<u8>>,
}

impl From<RootCertStore> for SystemRoots {
    fn from(store: RootCertStore) -> Self {
        let root = |anchor: &TrustAnchor<'_>| Root {
            subject: anchor.subject.to_vec(),
            key: anchor.subject_public_key_info.to_vec(),
            name_constraints: anchor.name_constraints.as_deref().map(<[u8]>::to_vec),
        };
        Self(store.roots.iter().map(root).collect())
    }
}

impl From<SystemRoots> for RootCertStore {
    fn from(roots: SystemRoots) -> Self {
        let anchor = |root: Root| TrustAnchor {
            subject: root.subject.into(),
            subject_public_key_info: root.key.into(),
            name_constraints: root.name_constraints.map(Into::into),
        };
        roots.0.into_iter().map(anchor).collect()
    }
}

#[cfg(test)]
mod tests {
    use net::dns::{Block, FixedRecord, FixedResponse, Rewrite};

    use super::*;

    #[test]
    fn ca_certificates_survive_serialization() {
        let anchor = TrustAnchor {
            subject: vec![1].into(),
            subject_public_key_info: vec![2].into(),
            name_constraints: Some(vec![3].into()),
        };
        let text = serde_json::to_string(&SystemRoots::from(RootCertStore { roots: vec![anchor.clone()] })).unwrap();
        assert_eq!(RootCertStore::from(serde_json::from_str::<SystemRoots>(&text).unwrap()).roots, [anchor]);
    }

    #[test]
    fn custom_dns_rules_survive_serialization() {
        let records = ["60 IN A 192.0.2.1", "AAAA 2001:db8::1", "5 CNAME xn--bcher-kva.example", "CNAME _a.example."];
        let records = records.map(|text| FixedRecord::parse(text).unwrap()).to_vec();
        let block = Block {
            rewrites: vec![Rewrite::new("regex", r"(.*)\.old", "{1}.new", true).unwrap()],
            refusals: vec![FixedResponse::new("AAAA", "NXDOMAIN", Vec::new(), &["^a"]).unwrap().with(records)],
            ..Block::default()
        };
        let custom = Custom { blocks: vec![block] };
        let copy: Custom = serde_json::from_str(&serde_json::to_string(&custom).unwrap()).unwrap();
        assert_eq!(format!("{copy:?}"), format!("{custom:?}"));
    }
}
