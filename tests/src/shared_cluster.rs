//! A namespace on a server that several tests share, because starting a server takes longer than a few kubectl
//! commands. Tests that change or inspect the whole server start their own ([`Cluster::start`]).

use crate::cluster::{Cluster, START};
use crate::kubectl::Kubectl;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// The shared servers in use: one without a node, and one with a node and the busybox test image.
static BARE: Mutex<Weak<Cluster>> = Mutex::new(Weak::new());
static WITH_NODE: Mutex<Weak<Cluster>> = Mutex::new(Weak::new());

/// A namespace and a kubeconfig that defaults to it. The server stops when the last one is dropped.
#[derive(Debug)]
pub struct Corner {
    pub cluster: Arc<Cluster>,
    kubeconfig: PathBuf,
}

impl Corner {
    /// Creates the namespace `name`, which must be unique, on a server without a node.
    pub fn bare(name: &str) -> Self {
        Self::new(name, &BARE, || Cluster::start(&["--disable-agent"]))
    }

    /// On a server whose node is Ready, with the busybox test image.
    pub fn with_node(name: &str) -> Self {
        Self::new(name, &WITH_NODE, Cluster::ready)
    }

    fn new(name: &str, place: &Mutex<Weak<Cluster>>, start: impl FnOnce() -> Cluster) -> Self {
        let cluster = {
            // Hold the lock during startup, so that concurrent tests get the same server.
            let mut running = place.lock().unwrap_or_else(PoisonError::into_inner);
            running.upgrade().unwrap_or_else(|| {
                let cluster = Arc::new(start());
                *running = Arc::downgrade(&cluster);
                cluster
            })
        };
        // kubectl keeps its discovery cache next to the kubeconfig.
        let folder = cluster.server.folder.join("corners").join(name);
        std::fs::create_dir_all(&folder).expect("make a folder");
        let kubeconfig = folder.join("kubeconfig");
        std::fs::copy(cluster.server.kubeconfig(), &kubeconfig).expect("copy the kubeconfig");
        let corner = Self { cluster, kubeconfig };
        corner.kubectl(|kubectl| {
            kubectl.ok(&["create", "namespace", name]);
            kubectl.ok(&["config", "set-context", "--current", &format!("--namespace={name}")]);
            // No pod is admitted until the default ServiceAccount exists.
            kubectl.until(START, &["get", "serviceaccount", "default", "-o=name"], |_| true);
        });
        corner
    }

    /// Runs kubectl on the server's host, in this namespace.
    pub fn kubectl<T>(&self, use_it: impl FnOnce(&Kubectl<'_>) -> T) -> T {
        use_it(&Kubectl::on(&self.cluster.server.host, &self.kubeconfig))
    }
}

impl Drop for Corner {
    fn drop(&mut self) {
        // The last user stops the server, which then prints its own log.
        if std::thread::panicking() && Arc::strong_count(&self.cluster) > 1 {
            self.cluster.server.process.iter().for_each(crate::process::Background::tell_log);
        }
    }
}
