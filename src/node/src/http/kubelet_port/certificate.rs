//! The kubelet's serving certificate for the node's addresses. It is issued on the first connection, and again when it
//! is due for renewal or the cluster's CAs change.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use client::{Api, format_error};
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

use crate::http::kubelet_port::PortContext;

const SIGNER: &str = "kubernetes.io/kubelet-serving";
const MONTH: Duration = Duration::from_secs(30 * 24 * 3600);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// The control plane signs within milliseconds or not at all. The last delay is 2.5 seconds.
const INITIAL_POLL_DELAY: Duration = Duration::from_millis(20);
const MAX_POLLS: u32 = 8;

/// The issuer of the node's serving certificate.
pub enum ServingCertIssuer {
    /// This host is a server and has the CA's key.
    Own(Ca),
    /// The control plane signs a CertificateSigningRequest. The value is the trusted CA bundle in PEM format.
    ControlPlane(String),
}

#[derive(Debug, thiserror::Error)]
pub(super) enum CertificateError {
    #[error("cannot issue the kubelet serving certificate")]
    Issue(#[from] pki::CaError),
    #[error("cannot request a kubelet serving certificate")]
    Api(#[source] Box<kube::Error>),
    #[error("CertificateSigningRequest {0} is not signed: approve it with `kubectl certificate approve {0}`")]
    Unsigned(String),
    #[error("cannot parse a certificate for the kubelet port")]
    Pem(#[from] pem::Error),
    #[error("cannot load the cluster's CA certificates")]
    ClientCas(#[from] VerifierBuilderError),
    #[error("cannot build the TLS configuration of the kubelet port")]
    Tls(#[from] rustls::Error),
}

pub(super) struct ServingCertificate {
    context: Arc<PortContext>,
    issuer: ServingCertIssuer,
    cached: Mutex<Option<CachedTlsConfig>>,
}

struct CachedTlsConfig {
    tls: Arc<ServerConfig>,
    ca_bundle: String,
    addresses: Vec<IpAddr>,
    renew_at: Instant,
    clock_jumps: u64,
}

impl ServingCertificate {
    pub(super) fn new(context: &Arc<PortContext>, issuer: ServingCertIssuer) -> ServingCertificate {
        ServingCertificate { context: context.clone(), issuer, cached: Mutex::default() }
    }

    /// The TLS configuration for a new connection.
    pub(super) async fn tls(&self) -> Result<Arc<ServerConfig>, CertificateError> {
        let mut cached = self.cached.lock().await;
        let cas = match &self.issuer {
            ServingCertIssuer::Own(ca) => ca.cert_pem(),
            ServingCertIssuer::ControlPlane(pem) => pem.as_str(),
        };
        let (now, clock_jumps) = (Instant::now(), *client::clock::jumps().borrow());
        // The node's address may have changed.
        let mut addresses = self.context.ips();
        addresses.extend(self.context.config.external_ips());
        let is_good = |cached: &&CachedTlsConfig| {
            cached.ca_bundle == cas
                && cached.addresses == addresses
                && cached.renew_at > now
                && cached.clock_jumps == clock_jumps
        };
        if let Some(cached) = cached.as_ref().filter(is_good) {
            return Ok(cached.tls.clone());
        }
        let (pair, good_for) = self.issue(&addresses).await?;
        let tls = Arc::new(tls_config(cas, &pair, &self.context.config.cipher_suites)?);
        self.context.metrics.set_serving_certificate(&pair.cert_pem);
        *cached = Some(CachedTlsConfig {
            tls: tls.clone(),
            ca_bundle: cas.to_owned(),
            addresses,
            renew_at: now + good_for,
            clock_jumps,
        });
        Ok(tls)
    }

    async fn issue(&self, addresses: &[IpAddr]) -> Result<(KeyCert, Duration), CertificateError> {
        let common_name = Identity::node(&self.context.config.name).user;
        let leaf = Leaf::Server { common_name, dns_names: Vec::new(), addresses: addresses.to_vec() };
        let now = Timestamp::now();
        if let ServingCertIssuer::Own(ca) = &self.issuer {
            return Ok((ca.issue(&leaf, now)?, MONTH));
        }
        match self.request_certificate(addresses).await {
            Ok(pair) => Ok((pair, MONTH)),
            Err(error) => {
                tracing::warn!(error = %format_error(&error), "using a self-signed certificate on the kubelet port; clients must skip TLS verification");
                self.context.metrics.serving_renew_errors.fetch_add(1, Relaxed);
                let own = Ca::from_pem(&Ca::generate("rk-node", now)?)?;
                Ok((own.issue(&leaf, now)?, DAY))
            }
        }
    }

    async fn request_certificate(&self, addresses: &[IpAddr]) -> Result<KeyCert, CertificateError> {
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
        // This happens once a month, so polling is enough.
        for attempt in 0..MAX_POLLS {
            tokio::time::sleep(INITIAL_POLL_DELAY * 2_u32.pow(attempt)).await;
            let found = requests.get(&name).await.map_err(failed)?;
            let signed = found.status.and_then(|status| status.certificate).filter(|pem| !pem.0.is_empty());
            if let Some(ByteString(pem)) = signed {
                return Ok(KeyCert { key_pem, cert_pem: String::from_utf8_lossy(&pem).into_owned() });
            }
        }
        Err(CertificateError::Unsigned(name))
    }
}

/// Clients may present a certificate signed by `cas`, but need not.
fn tls_config(cas: &str, pair: &KeyCert, suites: &[SupportedCipherSuite]) -> Result<ServerConfig, CertificateError> {
    let provider = Arc::new(CryptoProvider { cipher_suites: suites.to_vec(), ..ring::default_provider() });
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(cas.as_bytes()) {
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
    fn builds_tls_config_from_cluster_certificate() {
        let now = Timestamp::now();
        let ca = Ca::from_pem(&Ca::generate("rk-test", now).unwrap()).unwrap();
        let leaf =
            Leaf::Server { common_name: "n".into(), dns_names: Vec::new(), addresses: vec![[10, 0, 0, 1].into()] };
        let pair = ca.issue(&leaf, now).unwrap();
        let tls = tls_config(ca.cert_pem(), &pair, &ring::DEFAULT_CIPHER_SUITES[..1]).unwrap();
        assert_eq!(tls.alpn_protocols, [b"http/1.1".to_vec()]);
        assert_eq!(tls.crypto_provider().cipher_suites, ring::DEFAULT_CIPHER_SUITES[..1]);
    }
}
