//! Answers ACME TLS-ALPN-01 challenges (RFC 8737). The challenge certificate is only served to clients that offer just
//! the `acme-tls/1` protocol, and no application data follows.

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
/// The path of HTTP-01 challenges (RFC 8555 section 8.3).
const HTTP01_PATH: &str = "/.well-known/acme-challenge";
const DIGEST_BYTES: usize = 32;

/// Whether a route only serves HTTP-01 challenges. ACME servers have neither passwords nor client certificates.
pub fn is_acme_challenge_path(path: &PathRule) -> bool {
    match path {
        PathRule::Exact(path) | PathRule::Prefix(path) => is_below(path, HTTP01_PATH),
        PathRule::Pattern(_) | PathRule::Rest => false,
    }
}

/// Whether the path is that of one HTTP-01 challenge. Its token is in base64url.
#[doc(hidden)]
pub fn is_acme_token_path(path: &str) -> bool {
    let token = path.strip_prefix(HTTP01_PATH).and_then(|rest| rest.strip_prefix('/')).unwrap_or_default();
    !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

/// `digest` is the base64url SHA-256 of the key authorization.
pub(crate) fn acceptor(host: &str, digest: &str) -> Result<TlsAcceptor, BoxError> {
    let digest = BASE64_URL_SAFE_NO_PAD.decode(digest)?;
    if digest.len() != DIGEST_BYTES {
        return Err("the ACME key authorization digest has the wrong length".into());
    }
    let mut parameters = CertificateParams::new(vec![host.to_owned()])?;
    parameters.custom_extensions.push(CustomExtension::new_acme_identifier(&digest));
    let key = KeyPair::generate()?;
    let own = parameters.self_signed(&key)?;
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
    // The usual constructors parse the certificate and reject the unknown extension.
    let certified = CertifiedKey::new(vec![own.der().clone()], ring::sign::any_supported_type(&key)?);
    let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions()?.with_no_client_auth();
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}
