//! TLS with backends that have to prove who they are ([`Secured`]). It is set up once for a setting, however often the table around
//! it changes; connections are shared by those alone that have the very same one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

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
        let provider = Arc::new(ring::default_provider());
        let verifier = Verifier {
            authorities: listed.unwrap_or_else(|| Authorities::of_system(system())),
            names: asked.names.clone(),
            algorithms: provider.signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().ok()?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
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

#[derive(Debug)]
struct Verifier {
    authorities: Authorities,
    /// One of them must be in the certificate; none: the name that the backend was asked for.
    names: Vec<AltName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        asked_for: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(own)?;
        if !self.authorities.list(own, now) {
            let roots = &self.authorities.roots;
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, others, now, self.algorithms.all)?;
        }
        if self.names.is_empty() {
            verify_server_name(&parsed, asked_for)?;
        } else if !self.names.iter().any(|name| has_name(own, &parsed, name)) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn has_name(own: &CertificateDer<'_>, parsed: &ParsedCertificate<'_>, wanted: &AltName) -> bool {
    if let AltName::Host(host) = wanted
        && let Ok(name) = ServerName::try_from(host.as_str())
    {
        return verify_server_name(parsed, &name).is_ok();
    }
    // One with `*` stands there as it is written.
    let Ok((_, certificate)) = parse_x509_certificate(own) else { return false };
    let names = certificate.subject_alternative_name().ok().flatten();
    let mut names = names.into_iter().flat_map(|names| &names.value.general_names);
    names.any(|name| match (name, wanted) {
        (GeneralName::DNSName(name), AltName::Host(host)) => name.eq_ignore_ascii_case(host),
        (GeneralName::URI(name), AltName::Uri(uri)) => *name == uri.as_str(),
        _ => false,
    })
}
