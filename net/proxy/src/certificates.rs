//! Which certificate a client is shown: by the name that it asks for, of the hosts that certificates are said to be for, and of
//! the names in those that are for none in particular. Who asks for another gets one that nobody believes.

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

use super::live::Live;
use super::table::{Certificate, Security};

#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("it is not PEM")]
    Pem(#[from] rustls::pki_types::pem::Error),
    #[error("certificate and key do not go together, or are of an unknown kind")]
    Key(#[from] rustls::Error),
    #[error("there is no certificate in it")]
    Empty,
}

impl Certificate {
    /// Hosts of its list that the certificate does not name.
    pub fn strange_hosts(&self) -> Result<Vec<&str>, CertificateError> {
        let key = certified(&self.chain, &self.key)?;
        Ok(self.hosts.iter().map(String::as_str).filter(|host| !names(&key, host)).collect())
    }

    /// The hosts that the certificate names itself.
    pub fn own_hosts(&self) -> Result<Vec<String>, CertificateError> {
        Ok(own_names(&certified(&self.chain, &self.key)?))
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

/// Whether the certificate is for a host, which may begin with `*.`.
fn names(key: &CertifiedKey, host: &str) -> bool {
    let host = host.replacen('*', "any", 1);
    let Ok(certificate) = key.end_entity_cert().and_then(ParsedCertificate::try_from) else { return false };
    ServerName::try_from(host).is_ok_and(|name| verify_server_name(&certificate, &name).is_ok())
}

/// The hosts that a certificate names, in lower case.
fn own_names(key: &CertifiedKey) -> Vec<String> {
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
    /// By the names in them, for those that are for whatever they name. There may be thousands, and strangers ask for any name.
    others: HashMap<String, Arc<CertifiedKey>>,
}

impl Certificates {
    /// Those that cannot be used are left out. Of two for a host the first has it.
    pub(crate) fn new(list: &[Certificate]) -> Self {
        let mut all = Self::default();
        for one in list {
            let Ok(key) = certified(&one.chain, &one.key).map(Arc::new) else { continue };
            for host in &one.hosts {
                all.named.entry(host.clone()).or_insert_with(|| Arc::clone(&key));
            }
            let own = if one.hosts.is_empty() { own_names(&key) } else { Vec::new() };
            for name in own {
                all.others.entry(name).or_insert_with(|| Arc::clone(&key));
            }
        }
        all
    }

    /// The one for a host, else the one for `*`, which is for all that have none.
    pub(crate) fn find(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let wild = name.split_once('.').map(|(_, domain)| format!("*.{domain}"));
        let places = [&self.named, &self.others];
        let mut found = places.into_iter().filter_map(|keys| keys.get(name).or_else(|| keys.get(wild.as_ref()?)));
        found.next().or_else(|| self.named.get("*")).cloned()
    }
}

pub(crate) struct Resolver {
    /// What is in force has, in what it asks of clients, this resolver.
    live: Weak<ArcSwap<Live>>,
    fallback: Arc<CertifiedKey>,
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl Resolver {
    pub(crate) fn new(live: &Arc<ArcSwap<Live>>) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        let own = rcgen::generate_simple_self_signed(vec!["no-certificate.invalid".to_owned()])?;
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(own.signing_key.serialize_der()));
        let fallback = CertifiedKey::from_der(vec![own.cert.der().clone()], key, &ring::default_provider())?;
        Ok(Self { live: Arc::downgrade(live), fallback: Arc::new(fallback) })
    }

    /// TLS for HTTP, with the certificates that are in force.
    pub(crate) fn serving(
        self: &Arc<Self>,
        clients: Arc<dyn ClientCertVerifier>,
        security: &Security,
    ) -> Result<ServerConfig, Error> {
        let (mut provider, latest) = (ring::default_provider(), [&TLS13]);
        let is_wanted = |suite: &SupportedCipherSuite| {
            let name = format!("{:?}", suite.suite());
            // Some leave out the hash where a suite has but one.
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
    fn a_client_is_shown_the_certificate_of_its_host() {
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
    fn what_does_not_go_together_is_told() {
        let (one, other) = (certificate(&["a.example", "*.a.example"], &[]), certificate(&["b.example"], &[]));
        let hosts = ["a.example", "*.a.example", "b.example"].map(str::to_owned).to_vec();
        let all = Certificate { hosts, ..one.clone() };
        assert_eq!(all.strange_hosts().unwrap(), ["b.example"]);
        let mixed = Certificate { key: other.key, ..one.clone() };
        assert!(matches!(mixed.strange_hosts(), Err(CertificateError::Key(_))));
        let empty = Certificate { chain: String::new(), ..one };
        assert!(matches!(empty.strange_hosts(), Err(CertificateError::Empty)));
    }
}
