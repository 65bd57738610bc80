//! TLS settings for outbound calls: trust roots and client certificates.

use egress::tls::{Exemption, Verifier};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{Error as PemError, PemObject},
    },
};
use thiserror::Error;

/// The server certificates to trust.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TrustRoots {
    /// Those issued by the CAs in the host's trust store.
    System,
    /// Only those issued by the CAs in this PEM bundle.
    Bundle(String),
    /// Any certificate, without verification.
    Insecure,
}

/// A client certificate with its key, PEM.
pub(crate) struct ClientIdentity {
    pub(crate) certificate: String,
    pub(crate) key: String,
}

/// Why TLS cannot be set up.
#[derive(Debug, Error)]
pub enum TlsError {
    /// The PEM bundle has no certificate, or an invalid one.
    #[error("the CA bundle contains no valid certificate")]
    Authority,
    /// The host has no trust store.
    #[error("this host has no CA trust store: install ca-certificates, or configure the service's CA certificate")]
    Machine,
    /// The client certificate or its key is invalid.
    #[error("cannot read the client certificate or its key")]
    Identity(#[source] PemError),
    /// rustls rejected the configuration.
    #[error("cannot set up TLS for connections to the remote server")]
    Rustls(#[from] rustls::Error),
}

/// Parses a CA bundle. Every certificate must be valid.
pub(crate) fn parse_ca_bundle(pem: &str) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(certificate.map_err(|_| TlsError::Authority)?).map_err(|_| TlsError::Authority)?;
    }
    if roots.is_empty() { Err(TlsError::Authority) } else { Ok(roots) }
}

fn system_roots() -> Result<RootCertStore, TlsError> {
    let roots = egress::system_roots();
    if roots.is_empty() { Err(TlsError::Machine) } else { Ok(roots) }
}

pub(crate) fn config(trust: &TrustRoots, identity: Option<&ClientIdentity>) -> Result<ClientConfig, TlsError> {
    let verifier = match trust {
        TrustRoots::System => Verifier::new(system_roots()?),
        TrustRoots::Bundle(pem) => {
            // Like upstream, accept a webhook that serves the very certificate in its CA bundle.
            let pinned = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect();
            Verifier::new(parse_ca_bundle(pem)?).with_pinned(pinned, Exemption::IssuerAndUsage)
        }
        TrustRoots::Insecure => Verifier::any_certificate(),
    };
    let builder = verifier.into_builder(rustls::DEFAULT_VERSIONS)?;
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(ClientIdentity { certificate, key }) => {
            let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate.as_bytes()).collect();
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(TlsError::Identity)?;
            builder.with_client_auth_cert(chain.map_err(TlsError::Identity)?, key)?
        }
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}
