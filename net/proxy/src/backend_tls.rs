//! Verified TLS to backends. A client configuration is built once per distinct setting and survives table updates.
//! Connections are only shared between routes with the same one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use egress::tls::{Exemption, SubjectAltName, Verifier};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};

use super::ca_bundle::CaBundle;
use super::pool::with_alpn;
use super::table::{AltName, BackendTlsConfig};

pub(crate) struct BackendTlsClient {
    /// A unique ID that is never reused.
    pub(crate) id: u64,
    config: BackendTlsConfig,
    /// The SNI name.
    pub(crate) name: ServerName<'static>,
    http1: Arc<ClientConfig>,
    http2: Arc<ClientConfig>,
    /// Without ALPN, for any application protocol.
    pub(crate) any: Arc<ClientConfig>,
}

impl BackendTlsClient {
    /// `None` if the settings are invalid. `system` loads the system CA certificates.
    pub(crate) fn new(config: BackendTlsConfig, system: fn() -> RootCertStore) -> Option<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let name = ServerName::try_from(config.host.clone()).ok()?;
        let listed = config.authorities.as_deref().map(CaBundle::from_pem);
        let CaBundle { roots, listed } = listed.unwrap_or_else(|| CaBundle::from_system_roots(system()));
        let names = config.names.iter().map(|name| match name {
            AltName::Host(host) => SubjectAltName::Host(host.clone()),
            AltName::Uri(uri) => SubjectAltName::Uri(uri.clone()),
        });
        let verifier = Verifier::new(roots).with_pinned(listed, Exemption::IssuerAndUsage).with_names(names.collect());
        let builder = verifier.into_builder(rustls::DEFAULT_VERSIONS).ok()?;
        let any = match &config.own {
            None => builder.with_no_client_auth(),
            Some(own) => {
                let chain = CertificateDer::pem_slice_iter(own.chain.as_bytes()).collect::<Result<Vec<_>, _>>().ok()?;
                builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(own.key.as_bytes()).ok()?).ok()?
            }
        };
        let (http1, http2) = (with_alpn(&any, b"http/1.1"), with_alpn(&any, b"h2"));
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Some(Self { id, config, name, http1, http2, any: Arc::new(any) })
    }

    /// Whether it was built from these settings.
    pub(crate) fn is_for(&self, tls_config: &BackendTlsConfig) -> bool {
        self.config == *tls_config
    }

    pub(crate) fn http(&self, is_http2: bool) -> &Arc<ClientConfig> {
        if is_http2 { &self.http2 } else { &self.http1 }
    }
}
