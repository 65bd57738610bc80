//! The certificate that the node's port shows, for the node's own address: made when somebody first asks for it, and anew when
//! it is due or the cluster trusts other authorities.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use client::{Api, chain};
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec};
use kube::api::{ObjectMeta, PostParams};
use pki::{Ca, Identity, KeyCert, Leaf};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig, SupportedCipherSuite};
use tokio::sync::Mutex;

use crate::http::port::PortContext;

const SIGNER: &str = "kubernetes.io/kubelet-serving";
const MONTH: Duration = Duration::from_secs(30 * 24 * 3600);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// The control plane signs within milliseconds, or not at all. The last pause is two and a half seconds.
const FIRST_LOOK: Duration = Duration::from_millis(20);
const LOOKS: u32 = 8;

/// Who certifies this node.
pub enum Authority {
    /// This machine is a server, and has the authority's key.
    Own(Ca),
    /// The control plane, by a certificate signing request; the authorities that are trusted, PEM.
    ControlPlane(String),
}

#[derive(Debug, thiserror::Error)]
pub(super) enum CertificateError {
    #[error("cannot make a certificate")]
    Issue(#[from] pki::CaError),
    #[error("cannot ask for a certificate")]
    Api(#[source] Box<kube::Error>),
    #[error("request {0} is not signed: `kubectl certificate approve {0}` lets it through")]
    Unsigned(String),
    #[error("a certificate cannot be read")]
    Pem(#[from] pem::Error),
    #[error("no use can be made of the cluster's authorities")]
    Authorities(#[from] VerifierBuilderError),
    #[error("TLS configuration")]
    Tls(#[from] rustls::Error),
}

pub(super) struct Certificate {
    context: Arc<PortContext>,
    authority: Authority,
    held: Mutex<Option<Held>>,
}

struct Held {
    tls: Arc<ServerConfig>,
    authorities: String,
    addresses: Vec<IpAddr>,
    until: Instant,
}

impl Certificate {
    pub(super) fn new(context: &Arc<PortContext>, authority: Authority) -> Certificate {
        Certificate { context: context.clone(), authority, held: Mutex::default() }
    }

    /// What a connection is accepted with now.
    pub(super) async fn tls(&self) -> Result<Arc<ServerConfig>, CertificateError> {
        let mut held = self.held.lock().await;
        let authorities = match &self.authority {
            Authority::Own(ca) => ca.cert_pem(),
            Authority::ControlPlane(pem) => pem.as_str(),
        };
        let now = Instant::now();
        // The node may have moved.
        let mut addresses = self.context.ips();
        addresses.extend(self.context.config.external_ips());
        let is_good = |held: &&Held| held.authorities == authorities && held.addresses == addresses && held.until > now;
        if let Some(held) = held.as_ref().filter(is_good) {
            return Ok(held.tls.clone());
        }
        let (pair, good_for) = self.make(&addresses).await?;
        let tls = Arc::new(configuration(authorities, &pair, &self.context.config.cipher_suites)?);
        self.context.deeds.certified(&pair.cert_pem);
        *held = Some(Held { tls: tls.clone(), authorities: authorities.to_owned(), addresses, until: now + good_for });
        Ok(tls)
    }

    async fn make(&self, addresses: &[IpAddr]) -> Result<(KeyCert, Duration), CertificateError> {
        let common_name = Identity::node(&self.context.config.name).user;
        let leaf = Leaf::Server { common_name, dns_names: Vec::new(), addresses: addresses.to_vec() };
        let now = Timestamp::now();
        if let Authority::Own(ca) = &self.authority {
            return Ok((ca.issue(&leaf, now)?, MONTH));
        }
        match self.ask(addresses).await {
            Ok(pair) => Ok((pair, MONTH)),
            Err(error) => {
                tracing::warn!(error = %chain(&error), "the node's port has a certificate of its own: clients must not verify it");
                self.context.deeds.uncertified.fetch_add(1, Relaxed);
                let own = Ca::from_pem(&Ca::generate("rk-node", now)?)?;
                Ok((own.issue(&leaf, now)?, DAY))
            }
        }
    }

    async fn ask(&self, addresses: &[IpAddr]) -> Result<KeyCert, CertificateError> {
        let (key_pem, request) =
            pki::authority::serving_request(&Identity::node(&self.context.config.name), addresses)?;
        let spec = CertificateSigningRequestSpec {
            request: ByteString(request.into_bytes()),
            signer_name: SIGNER.to_owned(),
            usages: Some(["digital signature", "server auth"].map(str::to_owned).to_vec()),
            ..CertificateSigningRequestSpec::default()
        };
        let metadata = ObjectMeta { generate_name: Some("csr-".to_owned()), ..ObjectMeta::default() };
        let requests: Api<CertificateSigningRequest> = Api::all(self.context.client.clone());
        let failed = |error| CertificateError::Api(Box::new(error));
        let wanted = CertificateSigningRequest { metadata, spec, status: None };
        let created = requests.create(&PostParams::default(), &wanted).await.map_err(failed)?;
        let name = created.metadata.name.unwrap_or_default();
        // Once in a month: no reason to watch.
        for look in 0..LOOKS {
            tokio::time::sleep(FIRST_LOOK * 2_u32.pow(look)).await;
            let found = requests.get(&name).await.map_err(failed)?;
            let signed = found.status.and_then(|status| status.certificate).filter(|pem| !pem.0.is_empty());
            if let Some(ByteString(pem)) = signed {
                return Ok(KeyCert { key_pem, cert_pem: String::from_utf8_lossy(&pem).into_owned() });
            }
        }
        Err(CertificateError::Unsigned(name))
    }
}

/// Clients may show a certificate of `authorities`, and need none.
fn configuration(
    authorities: &str,
    pair: &KeyCert,
    suites: &[SupportedCipherSuite],
) -> Result<ServerConfig, CertificateError> {
    let provider = Arc::new(CryptoProvider { cipher_suites: suites.to_vec(), ..ring::default_provider() });
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(authorities.as_bytes()) {
        roots.add(certificate?)?;
    }
    let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone());
    let clients = clients.allow_unauthenticated().build()?;
    let chain = CertificateDer::pem_slice_iter(pair.cert_pem.as_bytes()).collect::<Result<Vec<_>, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(pair.key_pem.as_bytes())?;
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let mut tls = builder.with_client_cert_verifier(clients).with_single_cert(chain, key)?;
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(tls)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_of_the_cluster_makes_a_server() {
        let now = Timestamp::now();
        let ca = Ca::from_pem(&Ca::generate("rk-test", now).unwrap()).unwrap();
        let leaf =
            Leaf::Server { common_name: "n".into(), dns_names: Vec::new(), addresses: vec![[10, 0, 0, 1].into()] };
        let pair = ca.issue(&leaf, now).unwrap();
        let tls = configuration(ca.cert_pem(), &pair, &ring::DEFAULT_CIPHER_SUITES[..1]).unwrap();
        assert_eq!(tls.alpn_protocols, [b"http/1.1".to_vec()]);
        assert_eq!(tls.crypto_provider().cipher_suites, ring::DEFAULT_CIPHER_SUITES[..1]);
    }
}
