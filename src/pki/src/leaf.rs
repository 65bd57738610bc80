//! The contents of leaf certificates: client identities, server names and validity.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::{SignedDuration, Timestamp};
use std::net::IpAddr;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::x509::X509Name;

/// Certificates are backdated by this much, to tolerate clock skew on joining nodes.
pub(crate) const CLOCK_SKEW: SignedDuration = SignedDuration::from_hours(2);
/// The user name prefix of server certificates. The server name follows.
pub const SERVER_USER: &str = "system:rk:server:";
/// The group of the cluster's servers and of its witness. It is never granted through a CertificateSigningRequest.
pub const SERVERS: &str = "system:rk:servers";

/// The user name prefix and group of node certificates.
const NODE_USER: &str = "system:node:";
const NODES: &str = "system:nodes";

/// A Kubernetes identity as certificates carry it: user in the common name, groups in organizations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub user: String,
    pub groups: Vec<String>,
}

impl Identity {
    pub fn new(user: &str, groups: &[&str]) -> Self {
        Self { user: user.to_owned(), groups: groups.iter().map(|&group| group.to_owned()).collect() }
    }

    /// Returns the identity that the Node authorizer expects of a node.
    pub fn node(name: &str) -> Self {
        Self::new(&format!("{NODE_USER}{name}"), &[NODES])
    }

    /// The identity with which servers authenticate to each other.
    pub fn server(name: &str) -> Self {
        Self::new(&format!("{SERVER_USER}{name}"), &[SERVERS])
    }

    /// The node name, if this is a node identity.
    pub fn node_name(&self) -> Option<&str> {
        let node = self.groups.iter().any(|group| group == NODES);
        self.user.strip_prefix(NODE_USER).filter(|name| node && !name.is_empty())
    }

    /// The server name, if this is a server identity.
    pub fn server_name(&self) -> Option<&str> {
        let member = self.groups.iter().any(|group| group == SERVERS);
        self.user.strip_prefix(SERVER_USER).filter(|name| member && !name.is_empty())
    }

    /// Reads the identity from a client certificate (DER). Returns `None` if the certificate is invalid or has no user
    /// name.
    pub fn of_certificate(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        Self::of_subject(certificate.subject())
    }

    /// Reads the requested identity from a certificate signing request (PEM).
    pub(crate) fn of_request(pem: &str) -> Option<Self> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).ok()?;
        let (_, request) = X509CertificationRequest::from_der(&pem.contents).ok()?;
        Self::of_subject(&request.certification_request_info.subject)
    }

    fn of_subject(subject: &X509Name<'_>) -> Option<Self> {
        let user = subject.iter_common_name().next()?.as_str().ok()?.to_owned();
        let groups = subject.iter_organization().filter_map(|group| group.as_str().ok().map(str::to_owned)).collect();
        Some(Self { user, groups })
    }
}

/// The kind of certificate to issue.
#[derive(Debug, Clone)]
pub enum Leaf {
    Client(Identity),
    Server {
        common_name: String,
        dns_names: Vec<String>,
        addresses: Vec<IpAddr>,
    },
    /// A serving certificate that also carries a server identity.
    Peer {
        identity: Identity,
        dns_names: Vec<String>,
        addresses: Vec<IpAddr>,
    },
}

/// A private key and the certificate for it, both PEM. `Debug` shows neither.
#[derive(Clone)]
pub struct KeyCert {
    pub key_pem: String,
    pub cert_pem: String,
}

impl std::fmt::Debug for KeyCert {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("KeyCert(…)")
    }
}

/// Returns when the cluster CA issued a certificate (DER), by the issuing server's clock. Returns `None` if the
/// certificate cannot be parsed.
pub fn issued(der: &[u8]) -> Option<Timestamp> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let start = Timestamp::from_second(certificate.validity().not_before.timestamp()).ok()?;
    start.checked_add(CLOCK_SKEW).ok()
}

/// Encodes a DER certificate as PEM.
pub fn pem(der: &[u8]) -> String {
    armor("CERTIFICATE", der)
}

/// Encodes DER as a PEM block with the given label.
pub(crate) fn armor(label: &str, der: &[u8]) -> String {
    let encoded = STANDARD.encode(der);
    let mut text = format!("-----BEGIN {label}-----\n");
    for line in encoded.as_bytes().chunks(64) {
        text.extend(line.iter().map(|byte| char::from(*byte)));
        text.push('\n');
    }
    text + &format!("-----END {label}-----\n")
}

/// Whether a certificate (DER) is for that public key.
pub(crate) fn is_of_key(der: &[u8], key: &[u8]) -> bool {
    X509Certificate::from_der(der).is_ok_and(|(_, found)| *found.public_key().subject_public_key.data == *key)
}

/// Whether the issuer of the certificate (PEM) is the subject of the CA certificate (DER). The signature is not
/// verified.
pub fn is_signed_by(cert_pem: &str, ca: &[u8]) -> bool {
    let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(cert_pem.as_bytes()) else { return false };
    let (Ok(leaf), Ok((_, ca))) = (pem.parse_x509(), X509Certificate::from_der(ca)) else { return false };
    leaf.issuer().as_raw() == ca.subject().as_raw()
}

/// A certificate's notBefore and notAfter. `None` if it cannot be parsed.
pub fn validity(cert_pem: &str) -> Option<(Timestamp, Timestamp)> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(cert_pem.as_bytes()).ok()?;
    let certificate = pem.parse_x509().ok()?;
    let at = |seconds: i64| Timestamp::from_second(seconds).ok();
    let validity = certificate.validity();
    Some((at(validity.not_before.timestamp())?, at(validity.not_after.timestamp())?))
}

/// Whether a certificate is past two thirds of its lifetime, not yet valid because the clock went back, or unparsable.
pub fn due_for_renewal(cert_pem: &str, now: Timestamp) -> bool {
    validity(cert_pem).is_none_or(|(start, end)| {
        let (start, end) = (start.as_second(), end.as_second());
        let now = now.as_second();
        now < start || now >= start + (end - start) / 3 * 2
    })
}

/// Whether a certificate has expired or cannot be parsed.
pub fn expired(cert_pem: &str, now: Timestamp) -> bool {
    validity(cert_pem).is_none_or(|(_, end)| now >= end)
}
