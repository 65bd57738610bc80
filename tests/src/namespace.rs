//! A server with a namespace that kubectl uses by default.

use crate::cluster::{Cluster, START};
use crate::kubectl::Kubectl;
use std::path::PathBuf;

/// A namespace and a kubeconfig that defaults to it.
#[derive(Debug)]
pub struct TestNamespace {
    pub cluster: Cluster,
    kubeconfig: PathBuf,
}

impl TestNamespace {
    /// Creates the namespace `name` on a new server without a node.
    pub fn bare(name: &str) -> Self {
        Self::new(name, Cluster::start(&["--disable-agent"]))
    }

    /// On a new server whose node is Ready, with the busybox test image.
    pub fn with_node(name: &str) -> Self {
        Self::new(name, Cluster::ready())
    }

    pub fn new(name: &str, cluster: Cluster) -> Self {
        // kubectl keeps its discovery cache next to the kubeconfig, so both kubeconfigs share it.
        let kubeconfig = cluster.server.folder.join("namespace.yaml");
        std::fs::copy(cluster.server.kubeconfig(), &kubeconfig).expect("copy the kubeconfig");
        let namespace = Self { cluster, kubeconfig };
        namespace.kubectl(|kubectl| {
            kubectl.ok(&["create", "namespace", name]);
            kubectl.ok(&["config", "set-context", "--current", &format!("--namespace={name}")]);
            // No pod is admitted until the default ServiceAccount exists.
            kubectl.until(START, &["get", "serviceaccount", "default", "-o=name"], |_| true);
        });
        namespace
    }

    /// Runs kubectl on the server's host, in this namespace.
    pub fn kubectl<T>(&self, use_it: impl FnOnce(&Kubectl<'_>) -> T) -> T {
        use_it(&Kubectl::on(&self.cluster.server.host, &self.kubeconfig))
    }
}
