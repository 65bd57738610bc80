//! Selects the server certificate by SNI name: first among the hosts that certificates are configured for, then among
//! the SANs of certificates without hosts. Other names get a self-signed fallback certificate.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use rustls::client::verify_server_name;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{DEFAULT_VERSIONS, Error, ServerConfig, SupportedCipherSuite};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use super::active_config::ActiveConfig;
use super::table::{Certificate, TlsProtocolConfig};

#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("invalid PEM data in the TLS certificate or key")]
    Pem(#[from] rustls::pki_types::pem::Error),
    #[error("the certificate and key do not match, or their type is not supported")]
    Key(#[from] rustls::Error),
    #[error("the PEM data contains no certificate")]
    Empty,
}

impl Certificate {
    /// The configured hosts for which the certificate is not valid.
    pub fn uncovered_hosts(&self) -> Result<Vec<&str>, CertificateError> {
        let key = certified(&self.chain, &self.key)?;
        Ok(self.hosts.iter().map(String::as_str).filter(|host| !is_valid_for(&key, host)).collect())
    }

    /// The DNS names in the certificate's SANs.
    pub fn own_hosts(&self) -> Result<Vec<String>, CertificateError> {
        Ok(dns_sans(&certified(&self.chain, &self.key)?))
    }
}

fn certified(chain: &str, key: &str) -> Result<CertifiedKey, CertificateError> {
    let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<Vec<_>, _>>()?;
    if chain.is_empty() {
        return Err(CertificateError::Empty);
    }
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())?;
    Ok(CertifiedKey::from_der(chain, key, &ring::default_provider())?)
}

/// Whether the certificate is valid for `host`, which may start with `*.`.
fn is_valid_for(key: &CertifiedKey, host: &str) -> bool {
    let host = host.replacen('*', "any", 1);
    let Ok(certificate) = key.end_entity_cert().and_then(ParsedCertificate::try_from) else { return false };
    ServerName::try_from(host).is_ok_and(|name| verify_server_name(&certificate, &name).is_ok())
}

/// The DNS names in the certificate's SANs, in lower case.
fn dns_sans(key: &CertifiedKey) -> Vec<String> {
    let Some((_, certificate)) = key.cert.first().and_then(|der| parse_x509_certificate(der).ok()) else {
        return Vec::new();
    };
    let names = certificate.subject_alternative_name().ok().flatten();
    let names = names.into_iter().flat_map(|names| &names.value.general_names).filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    names.collect()
}

#[derive(Default)]
pub(crate) struct Certificates {
    named: HashMap<String, Arc<CertifiedKey>>,
    /// Certificates without configured hosts, indexed by SAN. There may be thousands, and clients can request any name.
    others: HashMap<String, Arc<CertifiedKey>>,
}

impl Certificates {
    /// Skips invalid certificates. If two are for the same host, the first wins.
    pub(crate) fn new(list: &[Certificate]) -> Self {
        let mut all = Self::default();
        for one in list {
            let Ok(key) = certified(&one.chain, &one.key).map(Arc::new) else { continue };
            for host in &one.hosts {
                all.named.entry(host.clone()).or_insert_with(|| Arc::clone(&key));
            }
            let own = if one.hosts.is_empty() { dns_sans(&key) } else { Vec::new() };
            for name in own {
                all.others.entry(name).or_insert_with(|| Arc::clone(&key));
            }
        }
        all
    }

    /// The certificate for a host, or else the default one, which is stored under `*`.
    pub(crate) fn find(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let wild = name.split_once('.').map(|(_, domain)| format!("*.{domain}"));
        let places = [&self.named, &self.others];
        let mut found = places.into_iter().filter_map(|keys| keys.get(name).or_else(|| keys.get(wild.as_ref()?)));
        found.next().or_else(|| self.named.get("*")).cloned()
    }
}

pub(crate) struct Resolver {
    /// Weak, because the active configuration holds this resolver in its client certificate settings.
    live: Weak<ArcSwap<ActiveConfig>>,
    fallback: Arc<CertifiedKey>,
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl Resolver {
    pub(crate) fn new(live: &Arc<ArcSwap<ActiveConfig>>) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        let own = rcgen::generate_simple_self_signed(vec!["no-certificate.invalid".to_owned()])?;
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(own.signing_key.serialize_der()));
        let fallback = CertifiedKey::from_der(vec![own.cert.der().clone()], key, &ring::default_provider())?;
        Ok(Self { live: Arc::downgrade(live), fallback: Arc::new(fallback) })
    }

    /// Builds the TLS server configuration for HTTP, using the active certificates.
    pub(crate) fn server_config(
        self: &Arc<Self>,
        clients: Arc<dyn ClientCertVerifier>,
        security: &TlsProtocolConfig,
    ) -> Result<ServerConfig, Error> {
        let (mut provider, latest) = (ring::default_provider(), [&TLS13]);
        let is_wanted = |suite: &SupportedCipherSuite| {
            let name = format!("{:?}", suite.suite());
            // Some cipher suite names omit the hash if there is only one choice.
            let mut names = security.suites.iter();
            matches!(suite, SupportedCipherSuite::Tls13(_))
                || names.any(|wanted| name.strip_prefix(&**wanted).is_some_and(|rest| matches!(rest, "" | "_SHA256")))
        };
        if !security.suites.is_empty() {
            provider.cipher_suites.retain(is_wanted);
        }
        let versions = if security.is_latest { &latest[..] } else { DEFAULT_VERSIONS };
        let builder = ServerConfig::builder_with_provider(Arc::new(provider));
        let builder = builder.with_protocol_versions(versions)?.with_client_cert_verifier(clients);
        let mut config = builder.with_cert_resolver(Arc::clone(self) as Arc<dyn ResolvesServerCert>);
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(config)
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name().map(str::to_ascii_lowercase).unwrap_or_default();
        let found = self.live.upgrade().and_then(|live| live.load().certificates.find(&name));
        Some(found.unwrap_or_else(|| Arc::clone(&self.fallback)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(names: &[&str], hosts: &[&str]) -> Certificate {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let own = rcgen::generate_simple_self_signed(names).unwrap();
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        Certificate { hosts, chain: own.cert.pem(), key: own.signing_key.serialize_pem() }
    }

    #[test]
    fn selects_certificate_by_sni() {
        let list = [
            certificate(&["a.example"], &["a.example"]),
            certificate(&["*.example"], &["*.example"]),
            certificate(&["b.test", "*.b.test"], &[]),
            Certificate { hosts: vec!["c.test".to_owned()], chain: "?".to_owned(), key: String::new() },
        ];
        let all = Certificates::new(&list);
        let shown = |name: &str| all.find(name).map(|key| key.cert[0].clone());
        let of = |at: usize| CertificateDer::from_pem_slice(list[at].chain.as_bytes()).ok();
        assert_eq!(shown("a.example"), of(0));
        assert_eq!(shown("x.example"), of(1));
        assert_eq!(shown("x.y.example"), None);
        assert_eq!([shown("b.test"), shown("x.b.test")], [of(2), of(2)]);
        assert_eq!(shown("x.y.b.test"), None);
        assert_eq!(shown("c.test"), None);
        let all = Certificates::new(&[list[0].clone(), certificate(&["spare.example"], &["*"])]);
        assert!(all.find("x.y").is_some() && all.find("").is_some(), "one is for all that have none");
        assert_eq!(all.find("a.example").map(|key| key.cert[0].clone()), of(0));
    }

    #[test]
    fn reports_mismatched_key_and_hosts() {
        let (one, other) = (certificate(&["a.example", "*.a.example"], &[]), certificate(&["b.example"], &[]));
        let hosts = ["a.example", "*.a.example", "b.example"].map(str::to_owned).to_vec();
        let all = Certificate { hosts, ..one.clone() };
        assert_eq!(all.uncovered_hosts().unwrap(), ["b.example"]);
        let mixed = Certificate { key: other.key, ..one.clone() };
        assert!(matches!(mixed.uncovered_hosts(), Err(CertificateError::Key(_))));
        let empty = Certificate { chain: String::new(), ..one };
        assert!(matches!(empty.uncovered_hosts(), Err(CertificateError::Empty)));
    }
}
