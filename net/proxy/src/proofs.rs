//! Shows an authority of certificates whose a host is, by a certificate that says so (RFC 8737). Only who asks for nothing but that
//! protocol gets it, and nothing else is spoken in it.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::TlsAcceptor;

use super::body::BoxError;
use super::path::is_below;
use super::table::PathRule;

pub(crate) const PROTOCOL: &[u8] = b"acme-tls/1";
/// Where authorities ask by HTTP (RFC 8555 section 8.3).
const PLACE: &str = "/.well-known/acme-challenge";
/// Bytes of a digest.
const LENGTH: usize = 32;

/// Whether a route is for authorities that ask by HTTP, and nothing else. They have neither passwords nor certificates.
pub fn is_for_proofs(path: &PathRule) -> bool {
    match path {
        PathRule::Exact(path) | PathRule::Prefix(path) => is_below(path, PLACE),
        PathRule::Pattern(_) | PathRule::Rest => false,
    }
}

/// `digest`: of what the authority wants to see.
pub(crate) fn acceptor(host: &str, digest: &str) -> Result<TlsAcceptor, BoxError> {
    let digest = BASE64_URL_SAFE_NO_PAD.decode(digest)?;
    if digest.len() != LENGTH {
        return Err("what an authority is to see is no digest".into());
    }
    let mut parameters = CertificateParams::new(vec![host.to_owned()])?;
    parameters.custom_extensions.push(CustomExtension::new_acme_identifier(&digest));
    let key = KeyPair::generate()?;
    let own = parameters.self_signed(&key)?;
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
    // Not by the usual ways, which look into the certificate and do not know the extension.
    let certified = CertifiedKey::new(vec![own.der().clone()], ring::sign::any_supported_type(&key)?);
    let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions()?.with_no_client_auth();
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}
