//! A server's client certificate for connections to other servers. The server issues it with the cluster CA and renews
//! it, when due, before connecting.

use crate::join::client::verified_tls;
use crate::join::client_certificate::RotatingClientCert;
use jiff::Timestamp;
use pki::{Ca, Identity, Leaf};
use rustls::ClientConfig;
use std::sync::{Arc, Mutex, PoisonError};

pub struct PeerCredentials {
    ca: Ca,
    leaf: Leaf,
    presented: Arc<RotatingClientCert>,
    /// The certificate that is presented, PEM.
    certificate: Mutex<String>,
}

impl PeerCredentials {
    pub fn issue(ca: &Ca, name: &str) -> anyhow::Result<Arc<Self>> {
        let leaf = Leaf::Client(Identity::server(name));
        let pair = ca.issue(&leaf, Timestamp::now())?;
        let presented = RotatingClientCert::new(&pair)?;
        Ok(Arc::new(Self { ca: ca.clone(), leaf, presented, certificate: Mutex::new(pair.cert_pem) }))
    }

    /// Renews the certificate if it is due. Call before connecting.
    pub fn refresh(&self) -> anyhow::Result<()> {
        self.refresh_at(Timestamp::now())
    }

    fn refresh_at(&self, now: Timestamp) -> anyhow::Result<()> {
        let mut certificate = self.certificate.lock().unwrap_or_else(PoisonError::into_inner);
        if self.ca.is_due(&certificate, now) {
            let pair = self.ca.issue(&self.leaf, now)?;
            self.presented.set(&pair)?;
            *certificate = pair.cert_pem;
        }
        Ok(())
    }

    /// A TLS configuration that trusts only the cluster CA and presents this certificate.
    pub(crate) fn client_tls(&self) -> anyhow::Result<ClientConfig> {
        verified_tls(self.ca.cert_pem(), Some(&self.presented))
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
        assert!(!pki::leaf::due_for_renewal(&credentials.certificate.lock().unwrap(), later));
    }
}
