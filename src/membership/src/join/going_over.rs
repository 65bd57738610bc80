//! Agents of servers that run no node of their own: nothing that they see says that the cluster has gone over to WireGuard, or back
//! ([`super::renewal`] goes by the keys of servers' nodes). So such a server has them ask for new certificates, and with these comes
//! what the network is.

use super::certificates::request_from;
use super::renewal::SERVER;
use crate::network::PodNetwork;
use client::Api;
use client::backoff::Backoff;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::{ListParams, PatchParams};
use objects::nodes::WIREGUARD;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const PAUSES: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));

/// Asks those that have another network than this server, and tries until that has worked.
pub async fn ask(client: Client, network: PodNetwork, stop: CancellationToken) {
    let trying = async {
        let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
        while let Err(error) = once(&client, network).await {
            tracing::debug!(error = %client::chain(&error), "agents have not been asked to take the cluster's network yet");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    stop.run_until_cancelled(trying).await;
}

async fn once(client: &Client, network: PodNetwork) -> kube::Result<()> {
    let nodes: Api<Node> = Api::all(client.clone());
    let request = request_from(Timestamp::now());
    for node in nodes.list(&ListParams::default()).await?.into_iter().filter(|node| is_behind(node, network)) {
        let name = node.metadata.name.unwrap_or_default();
        client::retry::optional(nodes.patch(&name, &PatchParams::default(), &request).await)?;
    }
    Ok(())
}

fn is_behind(node: &Node, network: PodNetwork) -> bool {
    let is_server = node.metadata.labels.as_ref().is_some_and(|all| all.contains_key(SERVER));
    let has_key = node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(WIREGUARD));
    !is_server && network.is_own() && has_key != (network == PodNetwork::Wireguard)
}

#[cfg(test)]
mod tests {
    use super::super::certificates::WANTED;
    use super::*;
    use client::testing::FakeApi;
    use serde_json::json;

    #[tokio::test]
    async fn agents_with_another_network_are_asked_and_no_others() {
        let api = FakeApi::new();
        let nodes = [
            json!({"metadata": {"name": "plain"}}),
            json!({"metadata": {"name": "wired", "annotations": {WIREGUARD: "key:1"}}}),
            json!({"metadata": {"name": "server", "labels": {SERVER: "true"}}}),
        ];
        for node in nodes {
            api.put(&serde_json::from_value::<Node>(node).unwrap()).unwrap();
        }
        let asked = || {
            let is_asked = |node: &Node| node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(WANTED));
            let asked = api.list::<Node>().into_iter().filter(is_asked);
            asked.filter_map(|node| node.metadata.name).collect::<Vec<_>>()
        };
        once(&api.client(), PodNetwork::Cni).await.unwrap();
        assert!(asked().is_empty());
        once(&api.client(), PodNetwork::Wireguard).await.unwrap();
        assert_eq!(asked(), ["plain"]);
        once(&api.client(), PodNetwork::Rk).await.unwrap();
        assert_eq!(asked(), ["plain", "wired"]);
    }
}
