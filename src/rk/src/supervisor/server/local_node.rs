//! The server's own node.

use super::{Components, Server};
use crate::addons::demo;
use crate::config::ServerConfig;
use crate::process::progress::Progress;
use crate::supervisor::{address_change, node_startup, node_tunnels};
use anyhow::{Context, ensure};
use client::{Api, Scope};
use k8s_openapi::api::core::v1::Node as NodeObject;
use kube::Client;
use kube::api::{Patch, PatchParams};
use node::http::kubelet_port;
use objects::nodes::is_ready;
use pki::Identity;

impl Server {
    /// Must be called on the node's runtime, so that the tasks it spawns run there.
    pub(super) async fn start_node(
        &self,
        config: &ServerConfig,
        progress: &Progress,
        running: &mut Components,
    ) -> anyhow::Result<()> {
        let Some(node_config) = &config.node else { return Ok(()) };
        let client = self.client(&Identity::node(&node_config.name));
        let informers = self.informers.clone();
        let scope = Some(Scope::all());
        let stop = running.stop.clone();
        let worker = match node_startup::start(node_config, &config.network, client, informers, scope, stop).await {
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
        let worker = running.worker.insert(worker);
        worker.node.serve_kubelet_port(kubelet_port::ServingCertIssuer::Own(self.ca.clone()));
        self.dialer.set_local(&node_config.name, worker.node.clone());
        tokio::spawn(address_change::update_node_address(
            worker.node.clone(),
            running.own.subscribe(),
            running.stop.clone(),
        ));
        node_tunnels::share_images(&self.ca, self.local_address(config), worker);
        let advertise = self.api.advertised();
        let (node, own, stop) = (worker.node.clone(), self.informers.clone(), running.stop.clone());
        tokio::spawn(node_tunnels::run(self.ca.clone(), advertise, node, own, stop));
        mark_control_plane(&self.join_client(), &node_config.name).await?;
        if !config.network.pods.is_built_in() {
            // The CNI plugins are installed as pods or by hand, which needs this server to be running.
            progress.step(&format!(
                "node {} started; it becomes Ready once its CNI plugins are installed",
                node_config.name
            ));
            return Ok(());
        }
        let is_up = self.informers.of::<NodeObject>().until("", &node_config.name, is_ready).await;
        ensure!(is_up, "this server's local node did not become ready");
        progress.step(&format!("node {} ready", node_config.name));
        if config.demo {
            demo::build_image(worker.runtime.images().clone()).await?;
            demo::run(&self.manifests_client(), &self.informers, config, &node_config.name, progress).await?;
        }
        Ok(())
    }
}

/// Sets the control plane role label. The server does this, because a node may not set it on itself.
async fn mark_control_plane(client: &Client, node: &str) -> anyhow::Result<()> {
    let labels = serde_json::json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": "true"}}});
    let nodes: Api<NodeObject> = Api::all(client.clone());
    nodes.patch(node, &PatchParams::default(), &Patch::Merge(labels)).await.context("label the node")?;
    Ok(())
}
