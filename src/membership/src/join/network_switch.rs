//! Notifies agents of a switch to or from WireGuard when the servers run no nodes.
//!
//! Agents normally detect the switch from the keys on the servers' Nodes ([`super::renewal`]). Without those Nodes, the
//! server requests a certificate renewal, whose response carries the network settings.

use super::certificates::renewal_patch;
use super::renewal::CONTROL_PLANE_LABEL;
use crate::network_settings::PodNetwork;
use client::Api;
use client::backoff::Backoff;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::{ListParams, PatchParams};
use objects::nodes::WIREGUARD;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));

/// Requests a renewal from agents on a different backend, retrying until it succeeds.
pub async fn notify_agents(client: Client, network: PodNetwork, stop: CancellationToken) {
    let trying = async {
        let mut backoff = Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1);
        while let Err(error) = request_renewals(&client, network).await {
            tracing::debug!(error = %client::format_error(&error), "cannot notify agents of the pod network backend; retrying");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    stop.run_until_cancelled(trying).await;
}

async fn request_renewals(client: &Client, network: PodNetwork) -> kube::Result<()> {
    let nodes: Api<Node> = Api::all(client.clone());
    let request = renewal_patch(Timestamp::now());
    for node in nodes.list(&ListParams::default()).await?.into_iter().filter(|node| is_behind(node, network)) {
        let name = node.metadata.name.unwrap_or_default();
        client::retry::optional(nodes.patch(&name, &PatchParams::default(), &request).await)?;
    }
    Ok(())
}

fn is_behind(node: &Node, network: PodNetwork) -> bool {
    let is_server = node.metadata.labels.as_ref().is_some_and(|all| all.contains_key(CONTROL_PLANE_LABEL));
    let has_key = node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(WIREGUARD));
    !is_server && network.is_built_in() && has_key != (network == PodNetwork::Wireguard)
}

#[cfg(test)]
mod tests {
    use super::super::certificates::RENEW_ANNOTATION;
    use super::*;
    use client::testing::FakeApi;
    use serde_json::json;

    #[tokio::test]
    async fn notifies_only_agents_on_another_backend() {
        let api = FakeApi::new();
        let nodes = [
            json!({"metadata": {"name": "plain"}}),
            json!({"metadata": {"name": "wired", "annotations": {WIREGUARD: "key:1"}}}),
            json!({"metadata": {"name": "server", "labels": {CONTROL_PLANE_LABEL: "true"}}}),
        ];
        for node in nodes {
            api.put(&serde_json::from_value::<Node>(node).unwrap()).unwrap();
        }
        let asked = || {
            let is_asked =
                |node: &Node| node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(RENEW_ANNOTATION));
            let asked = api.list::<Node>().into_iter().filter(is_asked);
            asked.filter_map(|node| node.metadata.name).collect::<Vec<_>>()
        };
        request_renewals(&api.client(), PodNetwork::Cni).await.unwrap();
        assert!(asked().is_empty());
        request_renewals(&api.client(), PodNetwork::Wireguard).await.unwrap();
        assert_eq!(asked(), ["plain"]);
        request_renewals(&api.client(), PodNetwork::Rk).await.unwrap();
        assert_eq!(asked(), ["plain", "wired"]);
    }
}
