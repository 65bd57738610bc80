//! TLS for all who call a server: rustls with ring, TLS 1.3 among our own. Whoever speaks a protocol that is
//! negotiated (HTTP/2) sets `alpn_protocols` on what it gets here.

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
    #[error("CA certificate cannot be read")]
    Ca(#[source] PemError),
    #[error("no usable CA certificate")]
    NoCa,
    #[error("no use can be made of the CA certificate")]
    Verifier(#[from] rustls::client::VerifierBuilderError),
    #[error("client certificate or key cannot be read")]
    Identity(#[source] PemError),
    #[error("TLS configuration")]
    Rustls(#[from] rustls::Error),
}

/// Trusts the certificates in `ca_pem` and nobody else; shows `identity` when there is one. This machine's clock may be
/// behind.
pub fn trusting(ca_pem: &[u8], identity: Option<Identity<'_>>) -> Result<ClientConfig, TlsError> {
    let builder = verifier(ca_pem)?.into_builder(&[&rustls::version::TLS13])?;
    match identity {
        Some(identity) => show(builder, identity),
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

fn show(
    builder: ConfigBuilder<ClientConfig, WantsClientCert>,
    Identity { cert_pem, key_pem }: Identity<'_>,
) -> Result<ClientConfig, TlsError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(cert_pem).collect();
    let key = PrivateKeyDer::from_pem_slice(key_pem).map_err(TlsError::Identity)?;
    Ok(builder.with_client_auth_cert(chain.map_err(TlsError::Identity)?, key)?)
}

/// For services that are not ours: trusts the machine's authorities, and those in `own`.
pub fn public(own: Option<&[u8]>) -> Result<ClientConfig, TlsError> {
    let mut roots = egress::authorities();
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

/// Takes any server for whom it says it is: for those who check the answer by other means, and for probes, which ask
/// whether a server lives and not who it is.
pub fn unverified() -> Result<ClientConfig, rustls::Error> {
    Verifier::any_certificate().into_config()
}
