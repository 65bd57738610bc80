//! Whom a call to a service of others trusts, and what it shows of itself.

use egress::tls::{Exemption, Verifier};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{Error as PemError, PemObject},
    },
};
use thiserror::Error;

/// Whose certificates are believed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Trust {
    /// Those of the authorities that this machine trusts.
    Machine,
    /// Those of the authorities in this PEM text, and no others.
    Only(String),
    /// Any.
    Anybody,
}

/// A client certificate with its key, PEM.
pub(crate) struct Identity {
    pub(crate) certificate: String,
    pub(crate) key: String,
}

/// Why TLS cannot be set up.
#[derive(Debug, Error)]
pub enum TlsError {
    /// A PEM text without a certificate, or with a broken one.
    #[error("there is no usable certificate authority in it")]
    Authority,
    /// This machine has no list of authorities.
    #[error(
        "this machine has no list of certificate authorities: install ca-certificates, or name the service's own one"
    )]
    Machine,
    /// The client's own certificate or key.
    #[error("the client certificate or its key cannot be read")]
    Identity(#[source] PemError),
    /// Refused by rustls.
    #[error("TLS cannot be set up with it")]
    Rustls(#[from] rustls::Error),
}

/// The authorities in a PEM text; all must be of use.
pub(crate) fn authorities(pem: &str) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(certificate.map_err(|_| TlsError::Authority)?).map_err(|_| TlsError::Authority)?;
    }
    if roots.is_empty() { Err(TlsError::Authority) } else { Ok(roots) }
}

fn of_machine() -> Result<RootCertStore, TlsError> {
    let roots = egress::authorities();
    if roots.is_empty() { Err(TlsError::Machine) } else { Ok(roots) }
}

pub(crate) fn config(trust: &Trust, identity: Option<&Identity>) -> Result<ClientConfig, TlsError> {
    let verifier = match trust {
        Trust::Machine => Verifier::new(of_machine()?),
        Trust::Only(pem) => {
            // Like upstream, accept a webhook that serves the very certificate in its CA bundle.
            let pinned = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect();
            Verifier::new(authorities(pem)?).with_pinned(pinned, Exemption::IssuerAndUsage)
        }
        Trust::Anybody => Verifier::any_certificate(),
    };
    let builder = verifier.into_builder(rustls::DEFAULT_VERSIONS)?;
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(Identity { certificate, key }) => {
            let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate.as_bytes()).collect();
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(TlsError::Identity)?;
            builder.with_client_auth_cert(chain.map_err(TlsError::Identity)?, key)?
        }
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}
