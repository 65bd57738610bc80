//! TLS settings for client connections: client certificates, versions and cipher suites.

use serde::{Deserialize, Serialize};

/// Client certificate authentication settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientAuthConfig {
    /// The CA bundle in PEM. If it is empty, no certificate is valid.
    pub authorities: String,
    /// CRLs in PEM, one per CA.
    pub revoked: Option<String>,
    /// Maximum number of intermediate certificates.
    pub depth: usize,
    pub demand: ClientAuthMode,
    /// Whether to pass the certificate to the backend.
    pub passed: bool,
    /// Restricts access by certificate subject.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named: Option<SubjectFilter>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security: Option<TlsProtocolConfig>,
}

impl ClientAuthConfig {
    /// The effective CA bundle.
    pub(crate) fn ca_bundle(&self) -> &str {
        self.named.as_ref().map_or(&self.authorities, |named| &named.authorities)
    }

    /// Whether the handshake requests a client certificate.
    pub(crate) fn requests_certificate(&self) -> bool {
        self.demand != ClientAuthMode::Nothing || !self.ca_bundle().is_empty()
    }
}

/// Authorizes clients by their certificate's subject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubjectFilter {
    /// Replaces the CA bundle in [`ClientAuthConfig`], which is left empty so that older nodes, which ignore subjects,
    /// fail closed.
    pub authorities: String,
    /// An unanchored regular expression for the subject, such as `CN=anna,O=Shop`.
    pub subject: String,
}

/// The allowed TLS versions and cipher suites.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsProtocolConfig {
    /// Require TLS 1.3.
    pub is_latest: bool,
    /// TLS 1.2 cipher suite names. Empty allows all supported suites.
    pub suites: Vec<String>,
}

/// How client certificates are enforced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientAuthMode {
    /// The handshake fails without a valid certificate.
    Connection,
    /// Requests without a valid certificate get an error response.
    Answer,
    /// A certificate is optional, but must be valid if presented.
    Optional,
    /// Like `Optional`, but any issuer is accepted.
    AnyAuthority,
    /// Not enforced; the backend decides.
    Nothing,
}
