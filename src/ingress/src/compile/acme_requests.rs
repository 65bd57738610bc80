//! The certificates that Ingresses request through ACME, and the issuer that an IngressClass configures.

use std::sync::Arc;

use k8s_openapi::api::networking::v1::IngressClass;

use super::super::classes;

/// IngressClass annotations with the ACME directory URL and the account's email address.
pub(super) const ACME_DIRECTORY: &str = "rk.io/acme-directory";
const EMAIL: &str = "rk.io/acme-email";
/// The ACME challenge type: `http-01` or `tls-alpn-01`. By default the second is tried if the first fails.
const CHALLENGE: &str = "rk.io/acme-challenge";
/// The Ingress annotation that requests ACME certificates.
pub(super) const TLS_ACME: &str = "kubernetes.io/tls-acme";
/// The Ingress annotations that request certificates from cert-manager.
pub(super) const CERT_MANAGER_ISSUERS: [&str; 2] = ["cert-manager.io/issuer", "cert-manager.io/cluster-issuer"];
/// The annotation of a Secret whose certificate was issued through ACME.
pub const ISSUED: &str = "rk.io/acme-issued";

/// A certificate that an Ingress requests through ACME.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcmeCertificate {
    pub namespace: String,
    pub ingress: String,
    pub secret: String,
    pub hosts: Vec<String>,
    /// The certificate issued earlier. It is empty if it was issued for other hosts.
    pub chain: Option<String>,
}

/// The ACME issuer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcmeIssuer {
    pub directory: String,
    pub email: Option<String>,
    pub challenge: Option<String>,
}

/// The ACME issuer configured on an rk IngressClass.
pub(super) fn acme_issuer(classes: &[Arc<IngressClass>]) -> Option<AcmeIssuer> {
    classes.iter().filter(|class| classes::is_own(class)).find_map(|class| {
        let annotations = class.metadata.annotations.as_ref()?;
        let (email, challenge) = (annotations.get(EMAIL).cloned(), annotations.get(CHALLENGE).cloned());
        Some(AcmeIssuer { directory: annotations.get(ACME_DIRECTORY)?.clone(), email, challenge })
    })
}
