//! Tracks the expiry and issuer of node certificates for `rk certificate check`. They are recorded in annotations when
//! a certificate is issued.

use super::server::{JoinError, JoinService, password_secret_name};
use client::Api;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;
use kube::api::{ListParams, Patch, PatchParams};
use pki::{Ca, leaf, token};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Annotations on the node's password Secret.
const EXPIRY_ANNOTATION: &str = "rk.io/certificate-end";
const ISSUER_ANNOTATION: &str = "rk.io/certificate-authority";
/// A Node annotation with a time. The agent renews certificates issued before it.
pub(crate) const RENEW_ANNOTATION: &str = objects::nodes::KEYS_FROM;

/// One certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateInfo {
    pub holder: String,
    /// `None` if an older version issued the certificate and did not record it.
    pub end: Option<Timestamp>,
    /// A prefix of the issuing CA's hash.
    pub authority: Option<String>,
}

impl CertificateInfo {
    pub fn from_pem(holder: String, cert_pem: &str, ca: &Ca) -> Self {
        let end = leaf::validity(cert_pem).map(|(_, end)| end);
        Self { holder, end, authority: ca.signer_of(cert_pem).map(|authority| short_ca_hash(&authority)) }
    }
}

/// A prefix of the CA's hash, long enough to tell CAs apart.
pub(crate) fn short_ca_hash(authority: &[u8]) -> String {
    token::ca_hash(authority).chars().take(12).collect()
}

/// The Node patch that makes the agent renew certificates issued before `now`.
pub(super) fn renewal_patch(now: Timestamp) -> Patch<Value> {
    // Round up, because certificate times have whole seconds.
    let from = (now + SignedDuration::from_secs(1)).to_string();
    Patch::Merge(json!({ "metadata": { "annotations": { RENEW_ANNOTATION: from } } }))
}

impl JoinService {
    /// Records a node's new certificate. This is only for display, so failures are just logged.
    pub(super) async fn record_certificate(&self, claim: &str, cert_pem: &str) {
        let info = CertificateInfo::from_pem(String::new(), cert_pem, &self.ca);
        let annotations =
            json!({ EXPIRY_ANNOTATION: info.end.map(|end| end.to_string()), ISSUER_ANNOTATION: info.authority });
        let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
        if let Err(error) = self.secrets().patch(claim, &PatchParams::default(), &patch).await {
            tracing::debug!(error = %client::format_error(&error), "cannot record the expiry of the node's certificate");
        }
    }

    /// The certificates of all current agents.
    pub(crate) async fn node_certificates(&self) -> Result<Vec<CertificateInfo>, JoinError> {
        let nodes: Api<Node> = Api::all(self.client.clone());
        let mut info = Vec::new();
        for node in nodes.list(&ListParams::default()).await.map_err(JoinError::Store)? {
            let name = node.metadata.name.unwrap_or_default();
            info.extend(self.recorded_certificate(&name).await?);
        }
        Ok(info)
    }

    /// `None` for a server's own node, which never joined.
    async fn recorded_certificate(&self, node: &str) -> Result<Option<CertificateInfo>, JoinError> {
        let claim = self.secrets().get_opt(&password_secret_name(node)).await.map_err(JoinError::Store)?;
        Ok(claim.map(|claim| {
            let noted = claim.metadata.annotations.unwrap_or_default();
            let end = noted.get(EXPIRY_ANNOTATION).and_then(|end| end.parse().ok());
            CertificateInfo { holder: format!("node {node}"), end, authority: noted.get(ISSUER_ANNOTATION).cloned() }
        }))
    }

    /// Makes all agents renew their certificates, except those already issued by `authority`.
    pub(crate) async fn request_renewal(&self, now: Timestamp, authority: Option<&str>) -> Result<(), JoinError> {
        let nodes: Api<Node> = Api::all(self.client.clone());
        let patch = renewal_patch(now);
        for node in nodes.list(&ListParams::default()).await.map_err(JoinError::Store)? {
            let name = node.metadata.name.unwrap_or_default();
            if authority.is_some()
                && self.recorded_certificate(&name).await?.is_some_and(|info| info.authority.as_deref() == authority)
            {
                continue;
            }
            let patched = nodes.patch(&name, &PatchParams::default(), &patch).await;
            client::retry::optional(patched).map_err(JoinError::Store)?;
        }
        Ok(())
    }
}
