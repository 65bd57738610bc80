//! CA rotation on a running cluster.
//!
//! The cluster starts with CA A. `successor` adds CA B to the trust bundle, and B signs from then on. After the leaf
//! certificates are renewed, `alone` removes A from the bundle.
//!
//! B is cross-signed by A, and that certificate is presented with every leaf. Clients that trust only A, such as a pod
//! that read `ca.crt` long ago or a node that was off, therefore accept what B signs, and no step has to wait for them.
//! The last step only stops the servers from accepting client certificates signed by A.
//!
//! `rk certificate` drives this through the datastore.

use crate::authority::{Ca, CaError, Inner};
use crate::leaf::{self, KeyCert};
use jiff::Timestamp;
use rcgen::KeyPair;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

impl Ca {
    /// Creates the next CA and adds it to the trust bundle.
    pub fn successor(&self, common_name: &str, now: Timestamp) -> Result<KeyCert, CaError> {
        let (present, key) = (self.current(), KeyPair::generate()?);
        let mut params = Self::describe(common_name, now)?;
        let own = params.self_signed(&key)?.pem();
        params.use_authority_key_identifier_extension = true;
        let by_former = params.signed_by(&key, &present.issuer)?.pem();
        Ok(KeyCert {
            cert_pem: [&present.cert_pem, &own].map(String::as_str).concat(),
            key_pem: [&key.serialize_pem(), &by_former, &present.chain_pem].map(String::as_str).concat(),
        })
    }

    /// The signing CA without its predecessors. `None` if there are no predecessors.
    pub fn alone(&self) -> Option<KeyCert> {
        let present = self.current();
        let cert_pem = leaf::pem(&present.signer);
        (self.trusted().len() > 1).then(|| KeyCert { cert_pem, key_pem: present.key_pem.clone() })
    }

    /// The current contents of `ca.crt` and `ca.key`.
    pub fn pair(&self) -> KeyCert {
        let present = self.current();
        KeyCert { cert_pem: present.cert_pem.clone(), key_pem: present.key_pem.clone() }
    }

    /// Leaf certificates issued before this time are due for renewal.
    pub fn renewed(&self) -> Timestamp {
        self.current().renewed
    }

    /// Returns the trusted CA (DER) that signed a certificate (PEM), if any.
    pub fn signer_of(&self, cert_pem: &str) -> Option<CertificateDer<'static>> {
        self.trusted().into_iter().find(|authority| leaf::is_signed_by(cert_pem, authority))
    }

    /// The trusted certificates as DER. The first identifies the cluster.
    pub fn trusted(&self) -> Vec<CertificateDer<'static>> {
        CertificateDer::pem_slice_iter(self.cert_pem().as_bytes()).flatten().collect()
    }

    /// The certificate (DER) of the signing CA.
    pub fn signer(&self) -> &[u8] {
        &self.current().signer
    }

    /// Switches all clones to `pair`. Leaf certificates issued before `renewed` become due. Returns false if nothing
    /// changed.
    pub fn adopt(&self, pair: &KeyCert, renewed: Timestamp) -> Result<bool, CaError> {
        let present = self.current();
        if present.cert_pem == pair.cert_pem && present.key_pem == pair.key_pem && present.renewed == renewed {
            return Ok(false);
        }
        let mut next = Box::new(Inner::new(pair, renewed)?);
        // If another thread appended a generation first, append after it.
        let mut last = present;
        while let Err(refused) = last.next.set(next) {
            next = refused;
            last = self.current();
        }
        Ok(true)
    }

    /// Whether a leaf needs renewal: because of its age, its issuer, or a requested rotation.
    pub fn is_due(&self, cert_pem: &str, now: Timestamp) -> bool {
        let present = self.current();
        let unwanted = || {
            let issued = CertificateDer::from_pem_slice(cert_pem.as_bytes()).ok().and_then(|der| leaf::issued(&der));
            // If the clock is behind, a new certificate would be due as well.
            now >= present.renewed && issued.is_none_or(|issued| issued.as_second() < present.renewed.as_second())
        };
        leaf::due_for_renewal(cert_pem, now) || !leaf::is_signed_by(cert_pem, &present.signer) || unwanted()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leaf::{Identity, Leaf};
    use jiff::SignedDuration;
    use x509_parser::prelude::{FromDer, X509Certificate};

    fn now() -> Timestamp {
        "2026-06-01T00:00:00Z".parse().unwrap()
    }

    fn ca() -> Ca {
        Ca::from_pem(&Ca::generate("rk-test", now()).unwrap()).unwrap()
    }

    /// Whether a chain (PEM, leaf first) verifies up to the given CA.
    fn chains_to(chain: &str, authority: &[u8]) -> bool {
        let chain: Vec<_> = CertificateDer::pem_slice_iter(chain.as_bytes()).map(Result::unwrap).collect();
        let links = chain.iter().map(AsRef::as_ref).zip(chain.iter().skip(1).map(AsRef::as_ref).chain([authority]));
        links.into_iter().all(|(signed, by): (&[u8], &[u8])| {
            let (_, signed) = X509Certificate::from_der(signed).unwrap();
            let (_, by) = X509Certificate::from_der(by).unwrap();
            signed.verify_signature(Some(by.public_key())).is_ok()
        })
    }

    #[test]
    fn clients_of_the_old_ca_trust_certificates_of_the_new_one() {
        let ca = ca();
        let (user, former) = (ca.clone(), ca.cert_der().to_vec());
        assert!(ca.alone().is_none());
        let leaf = Leaf::Client(Identity::node("edge"));
        let old = ca.issue(&leaf, now()).unwrap().cert_pem;
        assert!(ca.adopt(&ca.successor("rk-test 2", now()).unwrap(), Timestamp::MIN).unwrap());
        let new = user.issue(&leaf, now()).unwrap().cert_pem;
        assert!(chains_to(&old, &former) && chains_to(&new, &former));
        assert!(leaf::is_signed_by(&new, user.signer()) && user.signer() != former);
        assert_eq!((user.trusted().len(), user.cert_der()), (2, former.as_slice()), "tokens stay good");
        assert!(user.is_due(&old, now()) && !user.is_due(&new, now()));
        // After a second rotation, the chain still leads to the first CA.
        ca.adopt(&ca.successor("rk-test 3", now()).unwrap(), Timestamp::MIN).unwrap();
        let alone = ca.alone().unwrap();
        ca.adopt(&alone, Timestamp::MIN).unwrap();
        assert_eq!(ca.trusted(), [CertificateDer::from(ca.signer().to_vec())]);
        assert!(chains_to(&ca.issue(&leaf, now()).unwrap().cert_pem, &former));
        assert!(!ca.adopt(&alone, Timestamp::MIN).unwrap());
    }

    #[test]
    fn requested_rotation_makes_leaves_due() {
        let (ca, leaf, hour) = (ca(), Leaf::Client(Identity::node("edge")), SignedDuration::from_hours(1));
        let before = ca.issue(&leaf, now()).unwrap().cert_pem;
        let pair = KeyCert { cert_pem: ca.cert_pem().to_owned(), key_pem: ca.key_pem().to_owned() };
        ca.adopt(&pair, now() + hour).unwrap();
        assert!(!ca.is_due(&before, now()), "by this clock it is not yet time");
        assert!(ca.is_due(&before, now() + hour));
        let after = ca.issue(&leaf, now() + hour).unwrap().cert_pem;
        assert!(!ca.is_due(&after, now() + hour));
    }

    #[test]
    fn rejects_a_key_of_another_ca() {
        let pair = KeyCert { cert_pem: ca().cert_pem().to_owned(), key_pem: ca().key_pem().to_owned() };
        assert!(Ca::from_pem(&pair).unwrap_err().to_string().contains("same backup"));
    }
}
