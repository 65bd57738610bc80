//! Client TLS configurations (rustls with ring). Connections within the cluster use TLS 1.3. Callers that need HTTP/2
//! set `alpn_protocols` on the result.

use egress::tls::Verifier;
use rustls::client::WantsClientCert;
use rustls::pki_types::pem::{Error as PemError, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};

/// A client certificate chain and its key, both PEM.
#[derive(Clone, Copy)]
pub struct Identity<'a> {
    pub cert_pem: &'a [u8],
    pub key_pem: &'a [u8],
}

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot parse the CA certificate")]
    Ca(#[source] PemError),
    #[error("no usable CA certificate")]
    NoCa,
    #[error("cannot build a verifier from the CA certificate")]
    Verifier(#[from] rustls::client::VerifierBuilderError),
    #[error("cannot parse the client certificate or key")]
    Identity(#[source] PemError),
    #[error("invalid TLS configuration")]
    Rustls(#[from] rustls::Error),
}

/// Trusts only the certificates in `ca_pem` and presents `identity`, if given. Tolerates a local clock that is behind.
pub fn trusting(ca_pem: &[u8], identity: Option<Identity<'_>>) -> Result<ClientConfig, TlsError> {
    let builder = verifier(ca_pem)?.into_builder(&[&rustls::version::TLS13])?;
    match identity {
        Some(identity) => with_client_certificate(builder, identity),
        None => Ok(builder.with_no_client_auth()),
    }
}

fn verifier(ca_pem: &[u8]) -> Result<Verifier, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca_pem) {
        roots.add(certificate.map_err(TlsError::Ca)?)?;
    }
    if roots.is_empty() {
        return Err(TlsError::NoCa);
    }
    Ok(Verifier::new(roots).allow_not_yet_valid())
}

fn with_client_certificate(
    builder: ConfigBuilder<ClientConfig, WantsClientCert>,
    Identity { cert_pem, key_pem }: Identity<'_>,
) -> Result<ClientConfig, TlsError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(cert_pem).collect();
    let key = PrivateKeyDer::from_pem_slice(key_pem).map_err(TlsError::Identity)?;
    Ok(builder.with_client_auth_cert(chain.map_err(TlsError::Identity)?, key)?)
}

/// For external services: trusts the system CAs and those in `own`.
pub fn public(own: Option<&[u8]>) -> Result<ClientConfig, TlsError> {
    let mut roots = egress::system_roots();
    for certificate in own.into_iter().flat_map(CertificateDer::pem_slice_iter) {
        roots.add(certificate.map_err(TlsError::Ca)?)?;
    }
    if roots.is_empty() {
        return Err(TlsError::NoCa);
    }
    let mut tls = Verifier::new(roots).into_config()?;
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(tls)
}

/// Skips certificate verification. For callers that authenticate the response by other means, and for probes.
pub fn unverified() -> Result<ClientConfig, rustls::Error> {
    Verifier::any_certificate().into_config()
}
