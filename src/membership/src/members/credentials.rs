//! A server's client certificate for connections to other servers. The server issues it with the cluster CA and renews
//! it, when due, before connecting.

use crate::https::HttpsClient;
use crate::join::client::verified_tls;
use crate::join::client_certificate::RotatingClientCert;
use jiff::Timestamp;
use parking_lot::Mutex;
use pki::{Ca, Identity, KeyCert, Leaf};
use rustls::ClientConfig;
use std::sync::Arc;

pub struct PeerCredentials {
    source: Source,
    presented: Arc<RotatingClientCert>,
    /// The certificate that is presented, PEM.
    certificate: Mutex<String>,
}

enum Source {
    OwnCa {
        ca: Ca,
        leaf: Leaf,
    },
    /// A witness has only the CA certificates.
    Fixed {
        ca_pem: String,
    },
}

impl PeerCredentials {
    pub fn issue(ca: &Ca, name: &str) -> anyhow::Result<Arc<Self>> {
        let leaf = Leaf::Client(Identity::server(name));
        let pair = ca.issue(&leaf, Timestamp::now())?;
        Self::new(Source::OwnCa { ca: ca.clone(), leaf }, &pair)
    }

    /// Credentials that are never renewed.
    pub(crate) fn fixed(ca_pem: &str, pair: &KeyCert) -> anyhow::Result<Arc<Self>> {
        Self::new(Source::Fixed { ca_pem: ca_pem.to_owned() }, pair)
    }

    fn new(source: Source, pair: &KeyCert) -> anyhow::Result<Arc<Self>> {
        let presented = RotatingClientCert::new(pair)?;
        Ok(Arc::new(Self { source, presented, certificate: Mutex::new(pair.cert_pem.clone()) }))
    }

    /// Renews the certificate if it is due. Call before connecting.
    pub fn refresh(&self) -> anyhow::Result<()> {
        self.refresh_at(Timestamp::now())
    }

    fn refresh_at(&self, now: Timestamp) -> anyhow::Result<()> {
        let mut certificate = self.certificate.lock();
        if let Source::OwnCa { ca, leaf } = &self.source
            && ca.is_due(&certificate, now)
        {
            let pair = ca.issue(leaf, now)?;
            self.presented.set(&pair)?;
            *certificate = pair.cert_pem;
        }
        Ok(())
    }

    /// A client of the API server at `server` (`https://HOST:PORT`) that presents this certificate.
    pub fn api_client(&self, server: &str) -> anyhow::Result<HttpsClient> {
        self.refresh()?;
        Ok(HttpsClient::new(server, self.client_tls()?).by_name())
    }

    /// A TLS configuration that trusts only the cluster CA and presents this certificate.
    pub(crate) fn client_tls(&self) -> anyhow::Result<ClientConfig> {
        let ca_pem = match &self.source {
            Source::OwnCa { ca, .. } => ca.cert_pem(),
            Source::Fixed { ca_pem } => ca_pem,
        };
        verified_tls(ca_pem, Some(&self.presented))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::SignedDuration;
    use rustls::client::ResolvesClientCert;

    #[test]
    fn renews_the_certificate_before_connecting() {
        let now = Timestamp::now();
        let ca = Ca::from_pem(&Ca::generate("rk-test", now).unwrap()).unwrap();
        let credentials = PeerCredentials::issue(&ca, "a").unwrap();
        let shown = || credentials.presented.resolve(&[], &[]).unwrap().cert[0].clone();
        let first = shown();
        credentials.refresh_at(now + SignedDuration::from_hours(24 * 200)).unwrap();
        assert_eq!(first, shown());
        let later = now + SignedDuration::from_hours(24 * 300);
        credentials.refresh_at(later).unwrap();
        assert_ne!(first, shown());
        assert!(!pki::leaf::due_for_renewal(&credentials.certificate.lock(), later));
    }
}
