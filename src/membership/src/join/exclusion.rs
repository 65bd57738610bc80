//! The server's side of `rk node`: permanently excludes nodes and admits them again. The API server rejects their
//! certificates ([`apiserver::Exclusions`]), and this module stops them from rejoining.

use super::server::{JoinError, JoinService, hash, password_secret_name, stored_hash};
use client::Api;
use client::retry::optional;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::api::DeleteParams;
use serde::{Deserialize, Serialize};

/// One row of `rk node excluded`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Excluded {
    pub name: String,
    pub since: Timestamp,
}

impl JoinService {
    /// Rejects an excluded node name, and an excluded machine under any name.
    pub(super) async fn check_excluded(&self, node: &str, machine_secret: &str) -> Result<(), JoinError> {
        let list = self.exclusions.current().await.map_err(JoinError::List)?;
        let machine = hash(machine_secret);
        let of_machine = list.iter().find(|(_, found)| found.machine.as_ref() == Some(&machine));
        let of_name = list.get_key_value(node).filter(|(_, found)| !found.lifted);
        match of_name.or(of_machine) {
            Some((name, _)) => Err(JoinError::Excluded(name.clone())),
            None => Ok(()),
        }
    }

    pub async fn excluded(&self) -> Result<Vec<Excluded>, JoinError> {
        let list = self.exclusions.current().await.map_err(JoinError::List)?;
        let out = list.into_iter().filter(|(_, found)| !found.lifted);
        Ok(out.map(|(name, found)| Excluded { name, since: found.at }).collect())
    }

    /// Revokes the node's certificate, blocks its machine from joining, and deletes its Node object.
    pub async fn exclude(&self, node: &str) -> Result<Excluded, JoinError> {
        if self.store.members().iter().any(|known| known.member.name == node) {
            return Err(JoinError::IsServer(node.to_owned()));
        }
        let claim = self.secrets().get_opt(&password_secret_name(node)).await.map_err(JoinError::Store)?;
        if claim.is_none() && !self.node_exists(node).await? {
            return Err(JoinError::NoSuchNode(node.to_owned()));
        }
        let since = Timestamp::now();
        self.exclusions.exclude(node, claim.as_ref().and_then(stored_hash), since).await.map_err(JoinError::List)?;
        let nodes: Api<Node> = Api::all(self.client.clone());
        optional(nodes.delete(node, &DeleteParams::default()).await).map_err(JoinError::Store)?;
        tracing::info!(%node, "node excluded from the cluster");
        Ok(Excluded { name: node.to_owned(), since })
    }

    /// Allows any machine to join under this name again. Earlier certificates stay revoked.
    pub async fn admit(&self, node: &str) -> Result<(), JoinError> {
        if !self.exclusions.lift(node).await.map_err(JoinError::List)? {
            return Err(JoinError::NotExcluded(node.to_owned()));
        }
        optional(self.secrets().delete(&password_secret_name(node), &DeleteParams::default()).await)
            .map_err(JoinError::Store)?;
        tracing::info!(%node, "node may join again");
        Ok(())
    }
}
