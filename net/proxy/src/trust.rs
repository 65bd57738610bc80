//! TLS with backends that have to prove who they are ([`Secured`]). It is set up once for a setting, however often the table around
//! it changes; connections are shared by those alone that have the very same one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use egress::tls::{Exemption, SubjectAltName, Verifier};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};

use super::authorities::Authorities;
use super::pool::speaking;
use super::table::{AltName, Secured};

pub(crate) struct Trust {
    /// No other has it, now or later.
    pub(crate) number: u64,
    asked: Secured,
    /// What the backend is asked for.
    pub(crate) name: ServerName<'static>,
    http1: Arc<ClientConfig>,
    http2: Arc<ClientConfig>,
    /// For whatever is spoken within.
    pub(crate) any: Arc<ClientConfig>,
}

impl Trust {
    /// `None`: there is no such connection. `system` has the authorities of this machine.
    pub(crate) fn new(asked: Secured, system: fn() -> RootCertStore) -> Option<Self> {
        static MADE: AtomicU64 = AtomicU64::new(0);
        let name = ServerName::try_from(asked.host.clone()).ok()?;
        let listed = asked.authorities.as_deref().map(Authorities::read);
        let Authorities { roots, listed } = listed.unwrap_or_else(|| Authorities::of_system(system()));
        let names = asked.names.iter().map(|name| match name {
            AltName::Host(host) => SubjectAltName::Host(host.clone()),
            AltName::Uri(uri) => SubjectAltName::Uri(uri.clone()),
        });
        let verifier = Verifier::new(roots).with_pinned(listed, Exemption::IssuerAndUsage).with_names(names.collect());
        let builder = verifier.into_builder(rustls::DEFAULT_VERSIONS).ok()?;
        let any = match &asked.own {
            None => builder.with_no_client_auth(),
            Some(own) => {
                let chain = CertificateDer::pem_slice_iter(own.chain.as_bytes()).collect::<Result<Vec<_>, _>>().ok()?;
                builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(own.key.as_bytes()).ok()?).ok()?
            }
        };
        let (http1, http2) = (speaking(&any, b"http/1.1"), speaking(&any, b"h2"));
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        Some(Self { number, asked, name, http1, http2, any: Arc::new(any) })
    }

    /// Whether it was made for this.
    pub(crate) fn is_for(&self, asked: &Secured) -> bool {
        self.asked == *asked
    }

    pub(crate) fn http(&self, is_second: bool) -> &Arc<ClientConfig> {
        if is_second { &self.http2 } else { &self.http1 }
    }
}
