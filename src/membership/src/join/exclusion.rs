//! Nodes that are shut out for good, and let in again: the server's side of `rk node`. The list is the API server's, which
//! refuses their certificates ([`apiserver::Exclusions`]); here they are kept from joining anew.

use super::server::{Joins, Refusal, claim_of, hash, machine_of};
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

impl Joins {
    /// Refuses names that are shut out, and machines, whatever they call themselves.
    pub(super) async fn check_excluded(&self, node: &str, machine_secret: &str) -> Result<(), Refusal> {
        let list = self.exclusions.current().await.map_err(Refusal::List)?;
        let machine = hash(machine_secret);
        let of_machine = list.iter().find(|(_, found)| found.machine.as_ref() == Some(&machine));
        let of_name = list.get_key_value(node).filter(|(_, found)| !found.lifted);
        match of_name.or(of_machine) {
            Some((name, _)) => Err(Refusal::Excluded(name.clone())),
            None => Ok(()),
        }
    }

    pub async fn excluded(&self) -> Result<Vec<Excluded>, Refusal> {
        let list = self.exclusions.current().await.map_err(Refusal::List)?;
        let out = list.into_iter().filter(|(_, found)| !found.lifted);
        Ok(out.map(|(name, found)| Excluded { name, since: found.at }).collect())
    }

    /// Refuses the node's certificate from now on, keeps its machine from joining, and deletes its Node object.
    pub async fn exclude(&self, node: &str) -> Result<Excluded, Refusal> {
        if self.store.members().iter().any(|known| known.member.name == node) {
            return Err(Refusal::IsServer(node.to_owned()));
        }
        let claim = self.secrets().get_opt(&claim_of(node)).await.map_err(Refusal::Store)?;
        if claim.is_none() && !self.node_exists(node).await? {
            return Err(Refusal::NoSuchNode(node.to_owned()));
        }
        let since = Timestamp::now();
        self.exclusions.exclude(node, claim.as_ref().and_then(machine_of), since).await.map_err(Refusal::List)?;
        let nodes: Api<Node> = Api::all(self.client.clone());
        optional(nodes.delete(node, &DeleteParams::default()).await).map_err(Refusal::Store)?;
        tracing::info!(%node, "node is shut out of the cluster");
        Ok(Excluded { name: node.to_owned(), since })
    }

    /// Lets a machine join under the name again, this one or another. Certificates from before stay refused.
    pub async fn admit(&self, node: &str) -> Result<(), Refusal> {
        if !self.exclusions.lift(node).await.map_err(Refusal::List)? {
            return Err(Refusal::NotExcluded(node.to_owned()));
        }
        optional(self.secrets().delete(&claim_of(node), &DeleteParams::default()).await).map_err(Refusal::Store)?;
        tracing::info!(%node, "node may join again");
        Ok(())
    }
}
