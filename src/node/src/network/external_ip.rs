//! Publishes `--network-external-ip` in a Node annotation, which the other nodes read.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::{Api, format_error};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use crate::network::NetworkContext;
use crate::network::pod_cidrs::{address_of_type, is_server};

/// On a server, it applies to all nodes.
pub(super) const ANNOTATION: &str = "rk.io/network-external-ip";
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Finds the external IPs at which nodes receive VXLAN packets.
#[derive(Clone, Copy)]
pub(super) struct ExternalEndpoints {
    applies_to_all: bool,
}

impl ExternalEndpoints {
    pub(super) fn new(nodes: &[Arc<Node>]) -> Self {
        Self { applies_to_all: nodes.iter().any(|node| is_server(node) && is_set(node)) }
    }

    /// The node's external IP in the IP family of `family`, if the flag applies to the node.
    pub(super) fn of(self, node: &Node, family: IpAddr) -> Option<IpAddr> {
        if self.applies_to_all || is_set(node) { address_of_type(node, "ExternalIP", &family.into()) } else { None }
    }
}

fn is_set(node: &Node) -> bool {
    node.metadata.annotations.as_ref().and_then(|all| all.get(ANNOTATION)).is_some_and(|value| value == "true")
}

/// Keeps the annotation equal to the flag until the node stops.
pub(crate) fn start(context: &Arc<NetworkContext>, is_enabled: bool) {
    let (tasks, stop, context) = (&context.tasks, context.stop.clone(), Arc::clone(context));
    tasks.spawn(stop.run_until_cancelled_owned(async move {
        let (api, name) = (Api::<Node>::all(context.client.clone()), &context.config.name);
        let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION: is_enabled.then_some("true")}}}));
        while context.node.until("", name, |node| is_set(node) != is_enabled).await {
            if let Err(error) = api.patch(name, &PatchParams::default(), &patch).await {
                tracing::debug!(error = %format_error(&error), "cannot publish --network-external-ip; retrying");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }));
}
