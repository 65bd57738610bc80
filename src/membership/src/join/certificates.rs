//! Which certificates the cluster's machines have, and until when: `rk certificate check`. Servers tell of their own, and of
//! nodes' what was noted when they were issued.

use super::server::{Joins, Refusal, claim_of};
use client::Api;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;
use kube::api::{ListParams, Patch, PatchParams};
use pki::{Ca, leaf, token};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// On the Secret that ties a node's name to its machine.
const END: &str = "rk.io/certificate-end";
const AUTHORITY: &str = "rk.io/certificate-authority";
/// On a Node: when its agent is to have new certificates, if those that it has are older.
pub(crate) const WANTED: &str = objects::nodes::KEYS_FROM;

/// One certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    pub holder: String,
    /// `None`: it was issued by a version that did not note it.
    pub end: Option<Timestamp>,
    /// Beginning of the hash of the authority that signed it.
    pub authority: Option<String>,
}

impl Held {
    /// As a certificate (PEM) says it.
    pub fn of(holder: String, cert_pem: &str, ca: &Ca) -> Self {
        let end = leaf::validity(cert_pem).map(|(_, end)| end);
        Self { holder, end, authority: ca.signer_of(cert_pem).map(|authority| short(&authority)) }
    }
}

/// Enough of an authority's hash to tell it from another.
pub(crate) fn short(authority: &[u8]) -> String {
    token::ca_hash(authority).chars().take(12).collect()
}

/// Has a node's agent ask for certificates, if those that it has are older than that.
pub(super) fn request_from(now: Timestamp) -> Patch<Value> {
    // Certificates have whole seconds: one of this second may be from before.
    let from = (now + SignedDuration::from_secs(1)).to_string();
    Patch::Merge(json!({ "metadata": { "annotations": { WANTED: from } } }))
}

impl Joins {
    /// Notes what a node was given. It is for people: a failure costs a line of a table.
    pub(super) async fn note(&self, claim: &str, cert_pem: &str) {
        let held = Held::of(String::new(), cert_pem, &self.ca);
        let annotations = json!({ END: held.end.map(|end| end.to_string()), AUTHORITY: held.authority });
        let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
        if let Err(error) = self.secrets().patch(claim, &PatchParams::default(), &patch).await {
            tracing::debug!(error = %client::chain(&error), "when a node's certificate ends was not noted");
        }
    }

    /// What agents hold, of those that are nodes now.
    pub(crate) async fn held_by_nodes(&self) -> Result<Vec<Held>, Refusal> {
        let nodes: Api<Node> = Api::all(self.client.clone());
        let mut held = Vec::new();
        for node in nodes.list(&ListParams::default()).await.map_err(Refusal::Store)? {
            let name = node.metadata.name.unwrap_or_default();
            held.extend(self.noted(&name).await?);
        }
        Ok(held)
    }

    /// `None`: a server's own node, which never joined.
    async fn noted(&self, node: &str) -> Result<Option<Held>, Refusal> {
        let claim = self.secrets().get_opt(&claim_of(node)).await.map_err(Refusal::Store)?;
        Ok(claim.map(|claim| {
            let noted = claim.metadata.annotations.unwrap_or_default();
            let end = noted.get(END).and_then(|end| end.parse().ok());
            Held { holder: format!("node {node}"), end, authority: noted.get(AUTHORITY).cloned() }
        }))
    }

    /// Has every agent ask for new certificates, but those that have one of `authority`.
    pub(crate) async fn ask_for_renewal(&self, now: Timestamp, authority: Option<&str>) -> Result<(), Refusal> {
        let nodes: Api<Node> = Api::all(self.client.clone());
        let patch = request_from(now);
        for node in nodes.list(&ListParams::default()).await.map_err(Refusal::Store)? {
            let name = node.metadata.name.unwrap_or_default();
            if authority.is_some()
                && self.noted(&name).await?.is_some_and(|held| held.authority.as_deref() == authority)
            {
                continue;
            }
            let patched = nodes.patch(&name, &PatchParams::default(), &patch).await;
            client::retry::optional(patched).map_err(Refusal::Store)?;
        }
        Ok(())
    }
}
