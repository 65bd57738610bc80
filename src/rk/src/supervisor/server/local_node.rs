//! The server's own node.

use super::Server;
use super::node_connection::{self, NodeConnection};
use crate::addons::demo;
use crate::config::ServerConfig;
use crate::process::progress::Progress;
use crate::supervisor::node_startup::{self, Worker};
use crate::supervisor::{address_change, node_tunnels};
use anyhow::{Context, ensure};
use client::backoff::Backoff;
use client::{Api, Scope};
use k8s_openapi::api::core::v1::Node as NodeObject;
use kube::Client;
use kube::api::{Patch, PatchParams};
use node::http::kubelet_port;
use objects::nodes::is_ready;
use std::net::IpAddr;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The parts of the node that have started.
#[derive(Default)]
pub(super) struct LocalNode {
    pub(super) connection: Option<NodeConnection>,
    pub(super) worker: Option<Worker>,
}

/// What the node gets from the rest of the server.
pub(super) struct NodeSignals {
    /// Cancelled once the API server has started.
    pub(super) api_started: CancellationToken,
    /// This machine's address.
    pub(super) address: watch::Receiver<IpAddr>,
    pub(super) stop: CancellationToken,
}

impl LocalNode {
    /// Waits for the node's tasks after the stop.
    pub(super) async fn stopped(&self) {
        if let Some(worker) = &self.worker {
            worker.node.stopped().await;
        }
        if let Some(connection) = &self.connection {
            connection.close().await;
        }
    }
}

impl Server {
    /// Starts the node. With other servers in the cluster, it does not wait for the API server, so that its pods start
    /// from the offline cache without quorum. Must be called on the node's runtime, so that its tasks run there.
    pub(super) async fn start_node(
        &self,
        config: &ServerConfig,
        joining: bool,
        progress: &Progress,
        signals: NodeSignals,
        local: &mut LocalNode,
    ) -> anyhow::Result<()> {
        let Some(node_config) = &config.node else {
            remove(config);
            return Ok(());
        };
        let has_peers = self.has_peers().await;
        if joining || !has_peers || !node_config.offline_start {
            signals.api_started.cancelled().await;
        }
        let connection = self.connect_node(config, node_config, has_peers, &signals).await?;
        let NodeSignals { api_started, address, stop } = signals;
        let informers = local.connection.insert(connection).informers.clone();
        let client = informers.client().clone();
        let scope = Some(Scope::fields(format!("spec.nodeName={}", node_config.name)));
        let starting = node_startup::start(node_config, &config.network, client, informers, scope, stop.clone());
        let worker = match starting.await {
            // The preflight checks predicted this. Keep serving the API for the other nodes.
            Err(error) if node_config.preflight_errors.is_some() => {
                tracing::error!(
                    error = format!("{error:#}"),
                    "cannot start the local node; the server continues without it"
                );
                return Ok(());
            }
            started => started?,
        };
        let worker = local.worker.insert(worker);
        worker.node.serve_kubelet_port(kubelet_port::ServingCertIssuer::Own(self.ca.clone()));
        self.dialer.set_local(&node_config.name, worker.node.clone());
        tokio::spawn(address_change::update_node_address(worker.node.clone(), address, stop.clone()));
        api_started.cancelled().await;
        node_tunnels::share_images(&self.ca, self.local_address(config), worker);
        let advertise = self.api.advertised();
        let (node, own) = (worker.node.clone(), self.informers.clone());
        tokio::spawn(node_tunnels::run(self.ca.clone(), advertise, node, own, stop));
        // After an offline start, the node registers in the background.
        let nodes = worker.node.informers().of::<NodeObject>();
        nodes.synced_from_server().await;
        ensure!(nodes.until("", &node_config.name, |_| true).await, "this server's local node did not register");
        mark_control_plane(&self.join_client(), &node_config.name).await?;
        if !config.network.pods.is_built_in() {
            // The CNI plugins are installed as pods or by hand, which needs this server to be running.
            progress.step(&format!(
                "node {} started; it becomes Ready once its CNI plugins are installed",
                node_config.name
            ));
            return Ok(());
        }
        let is_up = nodes.until("", &node_config.name, is_ready).await;
        ensure!(is_up, "this server's local node did not become ready");
        progress.step(&format!("node {} ready", node_config.name));
        if config.demo {
            demo::build_image(worker.runtime.images().clone()).await?;
            demo::run(&self.manifests_client(), &self.informers, config, node_config, progress).await?;
        }
        Ok(())
    }
}

/// Removes the offline cache and the data plane processes of a server that no longer runs a node.
pub(super) fn remove(config: &ServerConfig) {
    node_connection::remove_cache(config);
    node_startup::remove_data_plane(&config.data_dir, &config.state_dir, &config.cgroup_root);
}

/// Sets the control plane role label. The server does this, because a node may not set it on itself. Retries while
/// the datastore is unavailable, because an exit would take another voter from a cluster that has just lost its leader.
async fn mark_control_plane(client: &Client, node: &str) -> anyhow::Result<()> {
    let labels = serde_json::json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": "true"}}});
    let (nodes, patch) = (Api::<NodeObject>::all(client.clone()), Patch::Merge(labels));
    let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
    loop {
        match nodes.patch(node, &PatchParams::default(), &patch).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 429 | 500..) => {
                tracing::warn!(error = status.message, "cannot label the node; retrying");
            }
            result => return result.map(drop).context("cannot label the node"),
        }
        backoff.sleep().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::testing::{Failure, FakeApi};

    #[tokio::test(start_paused = true)]
    async fn labels_the_node_after_the_loss_of_the_leader() {
        let (api, mut node) = (FakeApi::new(), NodeObject::default());
        node.metadata.name = Some("s1".to_owned());
        api.put(&node).unwrap();
        api.fail_once("PATCH", "nodes/s1", Failure::new(503, "ServiceUnavailable", "no leader"));
        api.fail_once("PATCH", "nodes/s1", Failure::new(504, "Timeout", "the result of the write is unknown"));
        mark_control_plane(&api.client(), "s1").await.unwrap();
        let labels = api.get::<NodeObject>("", "s1").unwrap().metadata.labels.unwrap();
        assert_eq!(labels["node-role.kubernetes.io/control-plane"], "true");
    }

    #[tokio::test(start_paused = true)]
    async fn does_not_retry_a_rejected_label() {
        let error = mark_control_plane(&FakeApi::new().client(), "missing").await.unwrap_err();
        assert_eq!(error.to_string(), "cannot label the node");
    }
}
