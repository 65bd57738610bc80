//! The server's own node.

use super::{Running, Server};
use crate::addons::demo;
use crate::config::ServerConfig;
use crate::process::progress::Progress;
use crate::supervisor::{moves, node_tunnels, worker};
use anyhow::{Context, ensure};
use client::{Api, Scope};
use k8s_openapi::api::core::v1::Node as NodeObject;
use kube::Client;
use kube::api::{Patch, PatchParams};
use node::http::port;
use objects::nodes::is_ready;
use pki::Identity;

impl Server {
    /// To be called on the node's threads, where all stays that it begins.
    pub(super) async fn start_node(
        &self,
        config: &ServerConfig,
        progress: &Progress,
        running: &mut Running,
    ) -> anyhow::Result<()> {
        let Some(node_config) = &config.node else { return Ok(()) };
        let client = self.client(&Identity::node(&node_config.name));
        let informers = self.informers.clone();
        let scope = Some(Scope::all());
        let stop = running.stop.clone();
        let worker = match worker::start(node_config, &config.network, client, informers, scope, stop).await {
            // That was to be expected, and the API has other machines that need it.
            Err(error) if node_config.unfit.is_some() => {
                tracing::error!(error = format!("{error:#}"), "this server goes on without its node");
                return Ok(());
            }
            started => started?,
        };
        let worker = running.worker.insert(worker);
        worker.node.serve_kubelet_port(port::Authority::Own(self.ca.clone()));
        self.dialer.set_local(&node_config.name, worker.node.clone());
        tokio::spawn(moves::tell(worker.node.clone(), running.own.subscribe(), running.stop.clone()));
        node_tunnels::share_images(&self.ca, self.local_address(config), worker);
        let advertise = self.api.advertised();
        let (node, own, stop) = (worker.node.clone(), self.informers.clone(), running.stop.clone());
        tokio::spawn(node_tunnels::keep(self.ca.clone(), advertise, node, own, stop));
        mark_control_plane(&self.doorkeeper(), &node_config.name).await?;
        if !config.network.pods.is_own() {
            // Its plugins come as pods, or by hand, and need this server for that.
            progress.step(&format!("node {} up; it is ready once its CNI plugins are", node_config.name));
            return Ok(());
        }
        let is_up = self.informers.of::<NodeObject>().until("", &node_config.name, is_ready).await;
        ensure!(is_up, "the node did not become ready");
        progress.step(&format!("node {} ready", node_config.name));
        if config.demo {
            demo::build_image(worker.runtime.images().clone()).await?;
            demo::run(&self.administrator(), &self.informers, config, progress).await?;
        }
        Ok(())
    }
}

/// The node is shown with its role. By the server: a node may not give itself a label that places pods.
async fn mark_control_plane(client: &Client, node: &str) -> anyhow::Result<()> {
    let labels = serde_json::json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": "true"}}});
    let nodes: Api<NodeObject> = Api::all(client.clone());
    nodes.patch(node, &PatchParams::default(), &Patch::Merge(labels)).await.context("label the node")?;
    Ok(())
}
