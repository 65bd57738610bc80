//! The cluster CA, which signs every leaf certificate.
//!
//! `ca.crt` holds the trusted certificates: one, or several during CA rotation ([`crate::ca_rotation`]). The first
//! identifies the cluster, and join tokens contain its hash. `ca.key` holds the signing key, followed by the
//! cross-signed certificates that are appended to each leaf for peers that trust only a previous CA.

use crate::files::{self, FileError};
use crate::leaf::{self, CLOCK_SKEW, Identity, KeyCert, Leaf};
use crate::request::Grant;
use crate::subject;
use jiff::{SignedDuration, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use time::OffsetDateTime;

/// Long enough to outlive the hosts. Leaf certificates are renewed automatically at two thirds of their lifetime.
const CA_LIFE: SignedDuration = SignedDuration::from_hours(24 * 365 * 30);
/// An earlier time can only come from a clock that resets to 1970 at boot.
const EARLIEST: Timestamp = Timestamp::constant(1_767_225_600, 0);
const LEAF_LIFE: SignedDuration = SignedDuration::from_hours(24 * 365);
/// Backdating of certificates for CSRs, as in upstream's signers. The cluster's own certificates use `CLOCK_SKEW`.
const GRANT_SKEW: SignedDuration = SignedDuration::from_mins(5);
const SHORT_LIFE: SignedDuration = SignedDuration::from_hours(8);
/// The object identifier of an organization's name.
const ORGANIZATION: [u64; 4] = [2, 5, 4, 10];

/// An error from loading the CA or signing with it.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("certificate generation failed")]
    Generate(#[from] rcgen::Error),
    #[error("cannot generate the pod's private key")]
    Key(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("{0} is not a PEM certificate")]
    Pem(&'static str),
    #[error("the CA key matches none of the CA certificates: restore ca.crt and ca.key from the same backup")]
    ForeignKey,
    #[error("{present} exists without {missing}: restore it from a backup, or remove both to make a new cluster CA")]
    HalfPair { present: String, missing: String },
    #[error("a name in the certificate is not ASCII: {0:?}")]
    Name(String),
    #[error("{0} is in more than two groups; this certificate supports at most two organizations")]
    Groups(String),
    #[error("the time {0} is out of range for a certificate")]
    Time(Timestamp),
}

/// The cluster CA. Cheap to clone. A rotation applies to all clones.
#[derive(Clone)]
pub struct Ca {
    first: Arc<Inner>,
    /// See [`Ca::with_last_known_time`].
    last_known_time: Timestamp,
}

pub(crate) struct Inner {
    /// The trust bundle.
    pub(crate) cert_pem: String,
    /// The first certificate of the bundle.
    cert_der: CertificateDer<'static>,
    pub(crate) key_pem: String,
    /// The cross-signed certificates appended to each leaf, as PEM.
    pub(crate) chain_pem: String,
    pub(crate) issuer: Issuer<'static, KeyPair>,
    /// The certificate of the signing key.
    pub(crate) signer: CertificateDer<'static>,
    /// A lower bound for the current time: when the CA was created.
    created: Timestamp,
    /// Leaf certificates issued before this time are due for renewal.
    pub(crate) renewed: Timestamp,
    /// The next generation. Generations are never removed, so that borrowed references stay valid.
    pub(crate) next: OnceLock<Box<Inner>>,
}

impl Inner {
    pub(crate) fn new(pair: &KeyCert, renewed: Timestamp) -> Result<Self, CaError> {
        let malformed = || CaError::Pem("the CA certificate");
        let trusted: Vec<_> = CertificateDer::pem_slice_iter(pair.cert_pem.as_bytes()).flatten().collect();
        let cert_der = trusted.first().cloned().ok_or_else(malformed)?;
        let key = KeyPair::from_pem(&pair.key_pem)?;
        let signer = trusted.into_iter().find(|der| leaf::is_of_key(der, key.public_key_raw()));
        let signer = signer.ok_or(CaError::ForeignKey)?;
        let issuer = Issuer::from_ca_cert_der(&signer, key)?;
        let (start, end) = leaf::validity(&leaf::pem(&signer)).ok_or_else(malformed)?;
        let created = end.saturating_sub(CA_LIFE).map_err(|_| CaError::Time(end))?.max(start);
        let shown = CertificateDer::pem_slice_iter(pair.key_pem.as_bytes()).flatten();
        Ok(Self {
            cert_pem: pair.cert_pem.clone(),
            cert_der,
            key_pem: pair.key_pem.clone(),
            chain_pem: shown.map(|der| leaf::pem(&der)).collect(),
            issuer,
            signer,
            created,
            renewed,
            next: OnceLock::new(),
        })
    }
}

impl std::fmt::Debug for Ca {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Ca").field("hash", &crate::token::ca_hash(self.cert_der())).finish()
    }
}

impl Ca {
    /// A new CA, as key and certificate.
    pub fn generate(common_name: &str, now: Timestamp) -> Result<KeyCert, CaError> {
        let key = KeyPair::generate()?;
        let certificate = Self::describe(common_name, now)?.self_signed(&key)?;
        Ok(KeyCert { key_pem: key.serialize_pem(), cert_pem: certificate.pem() })
    }

    /// The parameters of a CA certificate.
    pub(crate) fn describe(common_name: &str, now: Timestamp) -> Result<CertificateParams, CaError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = name_of(common_name, &[])?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages =
            vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
        // Valid from the epoch, so that no clock can be earlier.
        set_validity(&mut params, Timestamp::UNIX_EPOCH, now.max(EARLIEST), CA_LIFE)?;
        Ok(params)
    }

    pub fn from_pem(pair: &KeyCert) -> Result<Self, CaError> {
        Ok(Self { first: Arc::new(Inner::new(pair, Timestamp::MIN)?), last_known_time: Timestamp::MIN })
    }

    /// Sets a time that is known to have passed. It counts instead of a clock that is earlier than the CA's creation,
    /// so that a host that boots in 1970 does not issue certificates that have already expired.
    #[doc(hidden)]
    pub fn with_last_known_time(self, last_known_time: Timestamp) -> Self {
        Self { last_known_time, ..self }
    }

    /// The current generation.
    pub(crate) fn current(&self) -> &Inner {
        let mut present = &*self.first;
        while let Some(next) = present.next.get() {
            present = next;
        }
        present
    }

    /// Loads `<name>.crt` and `<name>.key` from `dir`, or creates them if neither exists.
    pub fn load_or_create(dir: &Path, name: &str, common_name: &str, now: Timestamp) -> Result<Self, CaError> {
        let (key_path, cert_path) = (dir.join(format!("{name}.key")), dir.join(format!("{name}.crt")));
        let half = |present: &Path, missing: &Path| CaError::HalfPair {
            present: present.display().to_string(),
            missing: missing.display().to_string(),
        };
        match (files::read_if_present(&key_path)?, files::read_if_present(&cert_path)?) {
            (Some(key_pem), Some(cert_pem)) => Self::from_pem(&KeyCert { key_pem, cert_pem }),
            // The key is written first. A key without a certificate means that creation was interrupted and nothing was
            // signed.
            (_, None) => {
                let pair = Self::generate(common_name, now)?;
                files::write_private(&key_path, pair.key_pem.as_bytes())?;
                files::write_private(&cert_path, pair.cert_pem.as_bytes())?;
                Self::from_pem(&pair)
            }
            (None, Some(_)) => Err(half(&cert_path, &key_path)),
        }
    }

    /// The certificates that are trusted.
    pub fn cert_pem(&self) -> &str {
        &self.current().cert_pem
    }

    /// The certificate that identifies the cluster.
    pub fn cert_der(&self) -> &[u8] {
        &self.current().cert_der
    }

    /// The content of `ca.key`.
    pub fn key_pem(&self) -> &str {
        &self.current().key_pem
    }

    /// Backdates the certificate by `skew`. If the clock is earlier than the CA's creation, the lifetime counts from
    /// that creation instead. Peers with a correct clock can then accept the certificate, and it is renewed once the
    /// local clock is corrected.
    fn set_validity(
        &self,
        params: &mut CertificateParams,
        now: Timestamp,
        skew: SignedDuration,
        lifetime: SignedDuration,
    ) -> Result<(), CaError> {
        let start = now.saturating_sub(skew).map_err(|_| CaError::Time(now))?;
        let created = self.current().created;
        set_validity(params, start, if now < created { created.max(self.last_known_time) } else { now }, lifetime)
    }

    /// Generates a key and issues a certificate for it.
    pub fn issue(&self, leaf: &Leaf, now: Timestamp) -> Result<KeyCert, CaError> {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::default();
        describe(&mut params, leaf)?;
        self.set_validity(&mut params, now, CLOCK_SKEW, LEAF_LIFE)?;
        let present = self.current();
        let certificate = params.signed_by(&key, &present.issuer)?;
        Ok(KeyCert { key_pem: key.serialize_pem(), cert_pem: certificate.pem() + &present.chain_pem })
    }

    /// Issues a certificate for a CSR's key, valid for `life`. Only the key is taken from the CSR; the subject and
    /// names come from `leaf`.
    pub fn sign_request(
        &self,
        request_pem: &str,
        leaf: &Leaf,
        now: Timestamp,
        life: SignedDuration,
    ) -> Result<String, CaError> {
        let mut request = CertificateSigningRequestParams::from_pem(request_pem)?;
        let mut params = CertificateParams::default();
        describe(&mut params, leaf)?;
        self.set_validity(&mut params, now, CLOCK_SKEW, life)?;
        request.params = params;
        let present = self.current();
        Ok(request.signed_by(&present.issuer)?.pem() + &present.chain_pem)
    }

    /// Signs a request with its own subject, SANs and key, and the usages and lifetime of `grant`.
    pub fn grant_request(&self, request_pem: &str, grant: &Grant, now: Timestamp) -> Result<String, CaError> {
        let mut request = CertificateSigningRequestParams::from_pem(request_pem)?;
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.subject_alt_names = std::mem::take(&mut request.params.subject_alt_names);
        params.key_usages = grant.usages.keys.clone();
        params.extended_key_usages = grant.usages.extended.clone();
        // Backdating counts towards the requested duration, except for short-lived certificates.
        let lost = if grant.lifetime < SHORT_LIFE { SignedDuration::ZERO } else { GRANT_SKEW };
        self.set_validity(&mut params, now, GRANT_SKEW, grant.lifetime - lost)?;
        request.params = params;
        let present = self.current();
        let certificate = request.signed_by(&present.issuer)?;
        let certificate = subject::of_request(request_pem, certificate.der(), present.issuer.key())?;
        Ok(leaf::pem(&certificate) + &present.chain_pem)
    }
}

/// Generates a key and a CSR for it. The signer decides the subject and names (see [`Ca::sign_request`]).
pub fn signing_request() -> Result<(String, String), CaError> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let request = params.serialize_request(&key)?;
    Ok((key.serialize_pem(), request.pem()?))
}

/// Generates a key (PEM) and a CSR (DER) for `hosts`, to be signed by a public CA.
pub fn host_request(hosts: &[String]) -> Result<(String, Vec<u8>), CaError> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    let request = params.serialize_request(&key)?;
    Ok((key.serialize_pem(), request.der().to_vec()))
}

/// Generates a key and a CSR for a node's serving certificate, with the subject that the
/// `kubernetes.io/kubelet-serving` signer requires.
pub fn serving_request(node: &Identity, addresses: &[IpAddr]) -> Result<(String, String), CaError> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    params.distinguished_name = name_of(&node.user, &node.groups)?;
    params.subject_alt_names = addresses.iter().copied().map(SanType::IpAddress).collect();
    let request = params.serialize_request(&key)?;
    Ok((key.serialize_pem(), request.pem()?))
}

/// Loads the PKCS#8 P-256 key for signing service account tokens from `path`, and creates it if it is missing.
pub fn load_or_create_signing_key(path: &Path) -> Result<String, CaError> {
    if let Some(pem) = files::read_if_present(path)? {
        return Ok(pem);
    }
    let pem = KeyPair::generate()?.serialize_pem();
    files::write_private(path, pem.as_bytes())?;
    Ok(pem)
}

fn describe(params: &mut CertificateParams, leaf: &Leaf) -> Result<(), CaError> {
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    match leaf {
        Leaf::Client(Identity { user, groups }) => {
            params.distinguished_name = name_of(user, groups)?;
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        }
        Leaf::Server { common_name, dns_names, addresses } => {
            params.distinguished_name = name_of(common_name, &[])?;
            serve(params, dns_names, addresses)?;
        }
        Leaf::Peer { identity: Identity { user, groups }, dns_names, addresses } => {
            params.distinguished_name = name_of(user, groups)?;
            serve(params, dns_names, addresses)?;
        }
    }
    Ok(())
}

fn serve(params: &mut CertificateParams, dns_names: &[String], addresses: &[IpAddr]) -> Result<(), CaError> {
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    for name in dns_names {
        let name = name.as_str().try_into().map_err(|_| CaError::Name(name.clone()))?;
        params.subject_alt_names.push(SanType::DnsName(name));
    }
    params.subject_alt_names.extend(addresses.iter().copied().map(SanType::IpAddress));
    Ok(())
}

/// The second organization is set by OID, because rcgen allows each attribute type only once.
fn name_of(common_name: &str, organizations: &[String]) -> Result<DistinguishedName, CaError> {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    let types = [DnType::OrganizationName, DnType::CustomDnType(ORGANIZATION.to_vec())];
    if organizations.len() > types.len() {
        return Err(CaError::Groups(common_name.to_owned()));
    }
    for (kind, group) in types.into_iter().zip(organizations) {
        name.push(kind, group.as_str());
    }
    Ok(name)
}

/// Valid from `start` until `now + lifetime`.
fn set_validity(
    params: &mut CertificateParams,
    start: Timestamp,
    now: Timestamp,
    lifetime: SignedDuration,
) -> Result<(), CaError> {
    let at = |time: Timestamp| OffsetDateTime::from_unix_timestamp(time.as_second()).map_err(|_| CaError::Time(time));
    params.not_before = at(start)?;
    params.not_after = at(now.saturating_add(lifetime).map_err(|_| CaError::Time(now))?)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leaf::{due_for_renewal, expired, validity};
    use crate::request::{Request, Usages};
    use x509_parser::prelude::*;

    fn now() -> Timestamp {
        "2026-01-02T03:04:05Z".parse().unwrap()
    }

    fn ca() -> Ca {
        Ca::from_pem(&Ca::generate("rk-test", now()).unwrap()).unwrap()
    }

    fn der(pem: &str) -> Vec<u8> {
        CertificateDer::from_pem_slice(pem.as_bytes()).unwrap().to_vec()
    }

    #[test]
    fn a_certificate_from_1970_is_valid_at_the_last_known_time() {
        let last = now() + SignedDuration::from_hours(24 * 1000);
        let (ca, leaf) = (ca().with_last_known_time(last), Leaf::Client(Identity::new("a", &[])));
        let end = |at| validity(&ca.issue(&leaf, at).unwrap().cert_pem).unwrap().1;
        assert_eq!([end(Timestamp::UNIX_EPOCH), end(now())], [last + LEAF_LIFE, now() + LEAF_LIFE]);
    }

    #[test]
    fn client_certificates_carry_user_and_group_and_verify_against_the_ca() {
        let ca = ca();
        let leaf = ca.issue(&Leaf::Client(Identity::node("edge-1")), now()).unwrap();
        let der = der(&leaf.cert_pem);
        assert_eq!(Identity::of_certificate(&der), Some(Identity::node("edge-1")));
        let (_, certificate) = X509Certificate::from_der(&der).unwrap();
        let (_, authority) = X509Certificate::from_der(ca.cert_der()).unwrap();
        certificate.verify_signature(Some(authority.public_key())).unwrap();
        assert!(certificate.extended_key_usage().unwrap().unwrap().value.client_auth);
        assert!(!certificate.extended_key_usage().unwrap().unwrap().value.server_auth);
    }

    #[test]
    fn peer_certificate_names_the_server_and_has_no_client_auth() {
        let identity = Identity::server("one");
        let leaf =
            Leaf::Peer { identity: identity.clone(), dns_names: vec!["localhost".into()], addresses: Vec::new() };
        let der = der(&ca().issue(&leaf, now()).unwrap().cert_pem);
        let read = Identity::of_certificate(&der).unwrap();
        assert_eq!(read.server_name(), Some("one"));
        let (_, certificate) = X509Certificate::from_der(&der).unwrap();
        let usage = certificate.extended_key_usage().unwrap().unwrap().value;
        assert!(usage.server_auth && !usage.client_auth);
        assert_eq!(Identity::node("one").server_name(), None);
        assert_eq!(Identity::new("system:rk:server:one", &["system:nodes"]).server_name(), None, "the group counts");
        assert_eq!(Identity::new("system:rk:server:", &["system:rk:servers"]).server_name(), None);
    }

    #[test]
    fn sign_request_ignores_csr_subject() {
        let (_key, request) = signing_request().unwrap();
        let pem = ca().sign_request(&request, &Leaf::Client(Identity::node("edge-2")), now(), LEAF_LIFE).unwrap();
        assert_eq!(Identity::of_certificate(&der(&pem)), Some(Identity::node("edge-2")));
    }

    #[test]
    fn grant_request_keeps_subject_and_applies_usages_and_lifetime() {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["web.example.com".to_owned()]).unwrap();
        params.distinguished_name = name_of("jane", &["dev".to_owned(), "ops".to_owned()]).unwrap();
        let pem = params.serialize_request(&key).unwrap().pem().unwrap();
        let asked = Request::parse(&pem).unwrap();
        assert_eq!(asked.subject, Identity::new("jane", &["dev", "ops"]));
        assert_eq!(asked.dns_names, ["web.example.com"]);
        let usages = Usages::named(["client auth", "digital signature"]).unwrap();
        let grant = Grant { usages, lifetime: SignedDuration::from_hours(2) };
        let der = der(&ca().grant_request(&pem, &grant, now()).unwrap());
        assert_eq!(Identity::of_certificate(&der), Some(asked.subject));
        let (_, certificate) = X509Certificate::from_der(&der).unwrap();
        let held = |der: &[u8]| {
            let (_, certificate) = X509Certificate::from_der(der).unwrap();
            let validity = certificate.validity();
            [validity.not_before, validity.not_after].map(|time| time.timestamp() - now().as_second())
        };
        assert_eq!(held(&der), [-300, 7200]);
        let day = Grant { lifetime: SignedDuration::from_hours(24), ..grant };
        let long = super::tests::der(&ca().grant_request(&pem, &day, now()).unwrap());
        assert_eq!(held(&long), [-300, 86_400 - 300]);
        assert!(certificate.extended_key_usage().unwrap().unwrap().value.client_auth);
        assert!(!certificate.is_ca());
        assert_eq!(Usages::named(["flying"]).unwrap_err(), "flying");
    }

    #[test]
    fn grant_request_keeps_all_groups() {
        let groups = ["dev", "ops", "on-call", "release"];
        let request = subject::tests::request("jane", &groups);
        assert_eq!(Request::parse(&request).unwrap().subject, Identity::new("jane", &groups));
        let grant = Grant { usages: Usages::named(["client auth"]).unwrap(), lifetime: SignedDuration::from_hours(2) };
        let ca = ca();
        let der = der(&ca.grant_request(&request, &grant, now()).unwrap());
        assert_eq!(Identity::of_certificate(&der), Some(Identity::new("jane", &groups)));
        let (_, certificate) = X509Certificate::from_der(&der).unwrap();
        let (_, authority) = X509Certificate::from_der(ca.cert_der()).unwrap();
        certificate.verify_signature(Some(authority.public_key())).unwrap();
    }

    #[test]
    fn renewal_is_due_after_two_thirds_of_lifetime() {
        let leaf = ca().issue(&Leaf::Client(Identity::new("admin", &["system:masters"])), now()).unwrap();
        assert!(!due_for_renewal(&leaf.cert_pem, now() + SignedDuration::from_hours(24 * 240)));
        assert!(due_for_renewal(&leaf.cert_pem, now() + SignedDuration::from_hours(24 * 245)));
        assert!(due_for_renewal("garbage", now()));
    }

    #[test]
    fn certificates_tolerate_one_hour_of_clock_skew() {
        let (ca, hour) = (ca(), SignedDuration::from_hours(1));
        let leaf = ca.issue(&Leaf::Client(Identity::node("edge")), now()).unwrap();
        for pem in [ca.cert_pem(), leaf.cert_pem.as_str()] {
            let (start, end) = validity(pem).unwrap();
            assert!(start <= now() - hour && end >= now() + hour);
        }
        assert!(!due_for_renewal(&leaf.cert_pem, now() - hour) && !due_for_renewal(&leaf.cert_pem, now() + hour));
        assert!(!expired(&leaf.cert_pem, now()) && expired(&leaf.cert_pem, now() + LEAF_LIFE + hour));
    }

    #[test]
    fn ca_created_in_1970_works_after_the_clock_is_set() {
        let first = Timestamp::UNIX_EPOCH + SignedDuration::from_secs(20);
        let ca = Ca::from_pem(&Ca::generate("rk-test", first).unwrap()).unwrap();
        assert!(!expired(ca.cert_pem(), now() + SignedDuration::from_hours(24 * 365 * 20)));
        let leaf = Leaf::Client(Identity::node("edge"));
        let early = ca.issue(&leaf, first).unwrap().cert_pem;
        assert!(!due_for_renewal(&early, first) && !expired(&early, EARLIEST + SignedDuration::from_hours(24 * 300)));
        assert!(due_for_renewal(&early, now()), "the clock has been set");
    }

    #[test]
    fn clock_reset_to_1970_triggers_one_renewal() {
        let ca = ca();
        let leaf = Leaf::Client(Identity::node("edge"));
        let before = ca.issue(&leaf, now() + SignedDuration::from_hours(24 * 30)).unwrap().cert_pem;
        let boot = Timestamp::UNIX_EPOCH + SignedDuration::from_secs(20);
        assert!(due_for_renewal(&before, boot), "whoever checks it here would say that it does not hold yet");
        assert!(validity(ca.cert_pem()).unwrap().0 <= boot);
        let renewed = ca.issue(&leaf, boot).unwrap().cert_pem;
        assert!(!due_for_renewal(&renewed, boot));
        assert!(!expired(&renewed, now() + SignedDuration::from_hours(24 * 300)) && due_for_renewal(&renewed, now()));
    }

    #[test]
    fn ca_persists_and_incomplete_key_pair_is_rejected() {
        let dir = std::env::temp_dir().join(format!("rk-pki-ca-{}", std::process::id()));
        let made = Ca::load_or_create(&dir, "ca", "rk", now()).unwrap();
        let read = Ca::load_or_create(&dir, "ca", "rk", now()).unwrap();
        assert_eq!(made.cert_der(), read.cert_der());
        std::fs::remove_file(dir.join("ca.key")).unwrap();
        let error = Ca::load_or_create(&dir, "ca", "rk", now()).unwrap_err();
        assert!(error.to_string().contains("ca.crt exists without"), "{error}");
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
