//! The API port's serving certificate. It covers all of this server's names and addresses and carries its peer
//! identity. It is renewed during the first handshake after it becomes due.

use crate::config::ServerConfig;
use host::startup_requirements;
use jiff::Timestamp;
use membership::join::client_certificate::certified_key;
use membership::network_settings::nth_address;
use parking_lot::RwLock;
use pki::{Ca, Identity, Leaf};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct ServingCertificate {
    ca: Ca,
    leaf: RwLock<Leaf>,
    current: RwLock<IssuedCertificate>,
}

#[derive(Debug, Clone)]
struct IssuedCertificate {
    key: Arc<CertifiedKey>,
    pem: Arc<str>,
}

impl ServingCertificate {
    pub(super) fn issue(config: &ServerConfig, ca: &Ca) -> anyhow::Result<Arc<Self>> {
        let leaf = leaf(config);
        let current = IssuedCertificate::issue(ca, &leaf, Timestamp::now())?;
        Ok(Arc::new(Self { ca: ca.clone(), leaf: RwLock::new(leaf), current: RwLock::new(current) }))
    }

    /// The certificate's SANs.
    pub(super) fn names(&self) -> Vec<String> {
        let Leaf::Peer { dns_names, addresses, .. } = self.leaf() else { return Vec::new() };
        dns_names.into_iter().chain(addresses.iter().map(IpAddr::to_string)).collect()
    }

    fn leaf(&self) -> Leaf {
        self.leaf.read().clone()
    }

    /// Adds an IP SAN and reissues the certificate.
    pub(super) fn add_address(&self, ip: IpAddr) {
        let mut leaf = self.leaf.write();
        let Leaf::Peer { addresses, .. } = &mut *leaf else { return };
        if addresses.contains(&ip) {
            return;
        }
        addresses.push(ip);
        let wanted = leaf.clone();
        drop(leaf);
        self.renew(&wanted, Timestamp::now());
    }

    /// The certificate that a client would see now, PEM.
    pub(super) fn pem(&self) -> String {
        self.at(Timestamp::now());
        self.current.read().pem.to_string()
    }

    fn at(&self, now: Timestamp) -> Arc<CertifiedKey> {
        let current = self.current.read().clone();
        if !self.ca.is_due(&current.pem, now) {
            return current.key;
        }
        self.renew(&self.leaf(), now).unwrap_or(current.key)
    }

    /// Returns `None` on failure, and keeps the current certificate.
    fn renew(&self, leaf: &Leaf, now: Timestamp) -> Option<Arc<CertifiedKey>> {
        match IssuedCertificate::issue(&self.ca, leaf, now) {
            Ok(renewed) => {
                tracing::info!("renewed the API server's serving certificate");
                *self.current.write() = renewed.clone();
                Some(renewed.key)
            }
            Err(error) => {
                tracing::error!(error = format!("{error:#}"), "cannot renew the API server's serving certificate");
                None
            }
        }
    }
}

impl ResolvesServerCert for ServingCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.at(Timestamp::now()))
    }
}

impl IssuedCertificate {
    fn issue(ca: &Ca, leaf: &Leaf, now: Timestamp) -> anyhow::Result<Self> {
        let pair = ca.issue(leaf, now)?;
        Ok(Self { key: Arc::new(certified_key(&pair)?), pem: pair.cert_pem.into() })
    }
}

fn leaf(config: &ServerConfig) -> Leaf {
    let domain = &config.network.domain;
    let mut dns_names: Vec<String> =
        ["localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc"].map(str::to_owned).to_vec();
    dns_names.push(format!("kubernetes.default.svc.{domain}"));
    dns_names.push(config.name.clone());
    let mut addresses = vec![
        IpAddr::V4(Ipv4Addr::LOCALHOST),
        startup_requirements::local_address(config.listen).ip(),
        nth_address(config.network.service_cidr, 1),
        config.advertise,
    ];
    let listening = [Some(config.listen), config.etcd_listen].into_iter().flatten().map(|address| address.ip());
    addresses.extend(listening.filter(|ip| !ip.is_unspecified()));
    addresses.push(config.own);
    addresses.extend(config.own_ipv6.map(IpAddr::V6));
    addresses.extend(config.node.iter().flat_map(|node| &node.external_ips));
    for san in &config.tls_sans {
        match san.parse() {
            Ok(address) => addresses.push(address),
            Err(_) => dns_names.push(san.clone()),
        }
    }
    addresses.sort();
    addresses.dedup();
    Leaf::Peer { identity: Identity::server(&config.name), dns_names, addresses }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::SignedDuration;

    #[test]
    fn renews_due_certificate_during_handshake() {
        let now = Timestamp::now();
        let ca = Ca::from_pem(&Ca::generate("rk-test", now).unwrap()).unwrap();
        let leaf = Leaf::Peer { identity: Identity::server("a"), dns_names: vec!["a".into()], addresses: Vec::new() };
        let current = RwLock::new(IssuedCertificate::issue(&ca, &leaf, now).unwrap());
        let serving = ServingCertificate { ca, leaf: RwLock::new(leaf), current };
        let first = serving.at(now);
        assert!(Arc::ptr_eq(&first, &serving.at(now + SignedDuration::from_hours(24 * 200))));
        let later = now + SignedDuration::from_hours(24 * 300);
        let renewed = serving.at(later);
        assert!(!Arc::ptr_eq(&first, &renewed) && Arc::ptr_eq(&renewed, &serving.at(later)));
    }

    #[test]
    fn adds_new_address_to_certificate_immediately() {
        let now = Timestamp::now();
        let ca = Ca::from_pem(&Ca::generate("rk-test", now).unwrap()).unwrap();
        let leaf = Leaf::Peer { identity: Identity::server("a"), dns_names: vec!["a".into()], addresses: Vec::new() };
        let current = RwLock::new(IssuedCertificate::issue(&ca, &leaf, now).unwrap());
        let serving = ServingCertificate { ca, leaf: RwLock::new(leaf), current };
        let before = serving.pem();
        let ip = IpAddr::from([10, 0, 0, 2]);
        serving.add_address(ip);
        assert!(serving.names().contains(&ip.to_string()) && serving.pem() != before);
        let renewed = serving.pem();
        serving.add_address(ip);
        assert_eq!(serving.pem(), renewed, "nothing is new");
    }
}
