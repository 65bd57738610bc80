//! Verifies client certificates that are outside their validity period by this server's clock.
//!
//! A certificate that is not yet valid is accepted. A host without a real-time clock boots in 1970, or at the time it
//! lost power, so all existing certificates appear to be from the future, and rejecting them gains nothing.
//!
//! An expired certificate is rejected unless it belongs to a node or a witness. One that was off until its certificate
//! expired can still prove its identity with it; [`super::certificate`] describes what that permits.

use std::sync::Arc;

use arc_swap::ArcSwap;
use pki::Identity;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    pki_types::{CertificateDer, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};

/// Wraps a verifier, which can be replaced at runtime, and relaxes its validity period check.
#[derive(Debug)]
pub(crate) struct LenientValidityVerifier(ArcSwap<Arc<dyn ClientCertVerifier>>);

impl LenientValidityVerifier {
    pub(crate) fn new(verifier: Arc<dyn ClientCertVerifier>) -> LenientValidityVerifier {
        LenientValidityVerifier(ArcSwap::from_pointee(verifier))
    }

    pub(crate) fn replace(&self, verifier: Arc<dyn ClientCertVerifier>) {
        self.0.store(Arc::new(verifier));
    }
}

impl ClientCertVerifier for LenientValidityVerifier {
    fn offer_client_auth(&self) -> bool {
        self.0.load().offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.0.load().client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Without hints, a client sends its certificate whichever CA issued it.
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verifier = self.0.load();
        match verifier.verify_client_cert(leaf, chain, now) {
            Err(Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. })) => {
                verifier.verify_client_cert(leaf, chain, not_before)
            }
            Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }))
                if is_renewable(leaf) =>
            {
                verifier.verify_client_cert(leaf, chain, not_after)
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.load().verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.load().verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.load().supported_verify_schemes()
    }
}

fn is_renewable(leaf: &CertificateDer<'_>) -> bool {
    Identity::of_certificate(leaf)
        .is_some_and(|identity| super::certificate::expired_user(&identity.user, &identity.groups).is_some())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use jiff::Timestamp;
    use pki::{Ca, Leaf};
    use rustls::{RootCertStore, pki_types::pem::PemObject, server::WebPkiClientVerifier};

    use super::*;
    use crate::access::authn::certificate;

    #[test]
    fn accepts_not_yet_valid_and_rejects_expired_except_for_nodes() {
        let made: Timestamp = "2026-06-01T00:00:00Z".parse().unwrap();
        let ca = Ca::from_pem(&Ca::generate("rk-test", made).unwrap()).unwrap();
        let issue = |identity: Identity| {
            let pair = ca.issue(&Leaf::Client(identity), made).unwrap();
            CertificateDer::from_pem_slice(pair.cert_pem.as_bytes()).unwrap()
        };
        let (admin, node) = (issue(Identity::new("admin", &["system:masters"])), issue(Identity::node("edge")));
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from(ca.cert_der().to_vec())).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = LenientValidityVerifier::new(
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build().unwrap(),
        );
        let at = |leaf: &CertificateDer<'_>, time: &str| {
            let seconds = time.parse::<Timestamp>().unwrap().as_second();
            let now = UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(seconds).unwrap()));
            verifier.verify_client_cert(leaf, &[], now).is_ok()
        };
        assert!(at(&admin, "1970-01-01T00:00:10Z") && at(&admin, "2026-06-02T00:00:00Z"));
        assert!(!at(&admin, "2028-01-01T00:00:00Z") && at(&node, "2028-01-01T00:00:00Z"));
        let user = |time: &str| certificate::user_of(&node, time.parse().unwrap()).unwrap();
        assert_eq!(user("2026-06-02T00:00:00Z").node_name(), Some("edge"));
        let late = user("2028-01-01T00:00:00Z");
        assert_eq!((late.name.as_str(), late.node_name()), ("system:rk:expired-node:edge", None));
        assert!(!late.in_group("system:nodes"));
    }
}
