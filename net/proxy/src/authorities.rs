//! Whose word on a certificate counts that another side shows, a client or a backend. A certificate that is on the list itself is
//! believed, too: people make one that has signed itself, and name it on both sides.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::parse_x509_certificate;

#[derive(Debug)]
pub(crate) struct Authorities {
    pub(crate) roots: Arc<RootCertStore>,
    pub(crate) listed: Vec<CertificateDer<'static>>,
}

impl Authorities {
    /// What can be read of a list in PEM.
    pub(crate) fn read(pem: &str) -> Self {
        let listed: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(listed.iter().cloned());
        Self { roots: Arc::new(roots), listed }
    }

    /// Those of the machine.
    pub(crate) fn of_system(roots: RootCertStore) -> Self {
        Self { roots: Arc::new(roots), listed: Vec::new() }
    }

    /// Whether the certificate itself is on the list, and of today.
    pub(crate) fn list(&self, certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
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

/// Whether a list in PEM has a certificate that can vouch for others.
pub fn has_authority(pem: &str) -> bool {
    !Authorities::read(pem).roots.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn who_is_listed_himself_is_believed_while_his_certificate_lasts() {
        let own = rcgen::generate_simple_self_signed(vec!["a.example".to_owned()]).unwrap();
        let other = rcgen::generate_simple_self_signed(vec!["a.example".to_owned()]).unwrap();
        let all = Authorities::read(&format!("a note\n{}", own.cert.pem()));
        assert!(all.list(own.cert.der(), UnixTime::now()) && !all.list(other.cert.der(), UnixTime::now()));
        assert!(!all.list(own.cert.der(), UnixTime::since_unix_epoch(Duration::ZERO)), "before it was made");
        assert!(has_authority(&own.cert.pem()));
        for nothing in ["", "rubbish", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"] {
            assert!(!has_authority(nothing), "{nothing:?}");
        }
    }
}
