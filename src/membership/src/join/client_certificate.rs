//! The agent's rotating client certificate. Each new connection of the tunnel and the API client presents the current
//! one.

use anyhow::Context;
use parking_lot::RwLock;
use pki::KeyCert;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::sync::Arc;

#[derive(Debug)]
pub struct RotatingClientCert {
    current: RwLock<Arc<CertifiedKey>>,
}

impl RotatingClientCert {
    pub fn new(pair: &KeyCert) -> anyhow::Result<Arc<Self>> {
        Ok(Arc::new(Self { current: RwLock::new(Arc::new(certified_key(pair)?)) }))
    }

    pub fn set(&self, pair: &KeyCert) -> anyhow::Result<()> {
        *self.current.write() = Arc::new(certified_key(pair)?);
        Ok(())
    }
}

impl ResolvesClientCert for RotatingClientCert {
    fn resolve(&self, _authorities: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current.read().clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// A key and its certificate chain in rustls' form.
pub fn certified_key(pair: &KeyCert) -> anyhow::Result<CertifiedKey> {
    let chain = CertificateDer::pem_slice_iter(pair.cert_pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    let key = PrivateKeyDer::from_pem_slice(pair.key_pem.as_bytes()).context("cannot parse the private key")?;
    let key = rustls::crypto::ring::sign::any_supported_type(&key)?;
    Ok(CertifiedKey::new(chain.context("cannot parse the certificate")?, key))
}
