//! The CA certificates used to verify clients or backends. A leaf certificate that is itself in the bundle is also
//! trusted, because users often configure the same self-signed certificate on both sides.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::parse_x509_certificate;

#[derive(Debug)]
pub(crate) struct CaBundle {
    pub(crate) roots: Arc<RootCertStore>,
    pub(crate) listed: Vec<CertificateDer<'static>>,
}

impl CaBundle {
    /// Parses a PEM bundle, skipping invalid certificates.
    pub(crate) fn from_pem(pem: &str) -> Self {
        let listed: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(listed.iter().cloned());
        Self { roots: Arc::new(roots), listed }
    }

    pub(crate) fn from_system_roots(roots: RootCertStore) -> Self {
        Self { roots: Arc::new(roots), listed: Vec::new() }
    }

    /// Whether the certificate itself is in the bundle and currently valid.
    pub(crate) fn contains_valid(&self, certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
        let is_current = || {
            let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
            parse_x509_certificate(certificate).is_ok_and(|(_, parsed)| {
                let validity = parsed.validity();
                (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&now)
            })
        };
        self.listed.iter().any(|one| one[..] == certificate[..]) && is_current()
    }
}

/// Whether a PEM bundle contains a certificate that is usable as a trust anchor.
pub fn has_ca_certificate(pem: &str) -> bool {
    !CaBundle::from_pem(pem).roots.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn trusts_listed_leaf_certificate_until_it_expires() {
        let own = rcgen::generate_simple_self_signed(vec!["a.example".to_owned()]).unwrap();
        let other = rcgen::generate_simple_self_signed(vec!["a.example".to_owned()]).unwrap();
        let all = CaBundle::from_pem(&format!("a note\n{}", own.cert.pem()));
        assert!(
            all.contains_valid(own.cert.der(), UnixTime::now())
                && !all.contains_valid(other.cert.der(), UnixTime::now())
        );
        assert!(!all.contains_valid(own.cert.der(), UnixTime::since_unix_epoch(Duration::ZERO)), "before it was made");
        assert!(has_ca_certificate(&own.cert.pem()));
        for nothing in ["", "rubbish", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"] {
            assert!(!has_ca_certificate(nothing), "{nothing:?}");
        }
    }
}
