//! Tracks the primary network of an external CNI plugin: the first configuration in the CNI configuration directory.
//! The node is not ready until a configuration exists and its plugins report that they are ready. Changes are detected
//! with inotify; only plugins that are not ready are polled.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::format_error;
use futures::future::BoxFuture;
use net::cni::{Cni, Network};

use super::bridge_netfilter;
use crate::http::logs::watch::{self, DirWatch};
use crate::network::{NetworkContext, sleep};

const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Files are written in several steps, so changes within this time are handled together.
const DEBOUNCE: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum PrimaryNetworkState {
    /// The network is not ready, with a human-readable reason.
    NotReady(String),
    Ready(Arc<Network>),
}

/// Watches the directory. Never returns.
pub(crate) fn task(context: &Arc<NetworkContext>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(async move {
        if let (Some(cni), Some(dir)) = (&context.cni_networks.cni, &context.cni_networks.config_dir) {
            // The DNS server and the kubelet port do not depend on the pod network.
            context.health.send_modify(|health| health.network_ready = true);
            bridge_netfilter::ensure(context.net.config().services).await;
            run(&context, cni, dir).await;
        }
    })
}

async fn run(context: &NetworkContext, cni: &Cni, dir: &Path) {
    let mut backoff = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut changes = None;
    let mut checked = false;
    loop {
        // Watch before reading, so that no change is missed.
        changes = changes.or_else(|| watch_dir(dir));
        let (state, again) = load_state(cni, dir).await;
        let network = if let PrimaryNetworkState::Ready(network) = &state { Some(network.clone()) } else { None };
        publish_state(context, state);
        if let Some(network) = network.filter(|_| !checked) {
            checked = true;
            collect_and_check(cni, &network).await;
        }
        let delay = (again || changes.is_none()).then(|| backoff.next_delay());
        tokio::select! {
            () = changed(&mut changes) => {
                tokio::time::sleep(DEBOUNCE).await;
                backoff.reset();
            }
            () = sleep(delay) => {}
        }
    }
}

/// After rk starts: garbage-collects the attachments of deleted pods, and logs the pods whose network fails its check.
async fn collect_and_check(cni: &Cni, network: &Network) {
    if let Err(error) = cni.collect(network).await {
        tracing::warn!(error = %format_error(&error), "CNI garbage collection failed; resources of deleted pods may remain");
    }
    for (uid, error) in cni.check().await {
        tracing::warn!(uid, error = %format_error(&error), "CNI check failed for a pod's network");
    }
}

fn watch_dir(dir: &Path) -> Option<DirWatch> {
    let changes = std::fs::create_dir_all(dir).and_then(|()| watch::watch(Some(dir)));
    changes
        .inspect_err(
            |error| tracing::warn!(directory = %dir.display(), %error, "cannot watch the CNI configuration directory"),
        )
        .ok()
}

async fn changed(changes: &mut Option<DirWatch>) {
    match changes {
        Some(changes) => changes.changed().await,
        None => std::future::pending().await,
    }
}

/// The current state, and whether it can change without a change in the directory.
async fn load_state(cni: &Cni, dir: &Path) -> (PrimaryNetworkState, bool) {
    let network = match Network::first_in(dir) {
        Ok(network) => network,
        Err(error) => return (PrimaryNetworkState::NotReady(format_error(&error)), false),
    };
    match cni.status(&network).await {
        Ok(()) => (PrimaryNetworkState::Ready(Arc::new(network)), false),
        Err(error) => (PrimaryNetworkState::NotReady(format_error(&error)), true),
    }
}

fn publish_state(context: &NetworkContext, state: PrimaryNetworkState) {
    let is_new = context.cni_networks.state.send_if_modified(|current| {
        let is_new = *current != state;
        current.clone_from(&state);
        is_new
    });
    if !is_new {
        return;
    }
    match &state {
        PrimaryNetworkState::Ready(network) => tracing::info!(network = network.name(), "CNI network is ready"),
        PrimaryNetworkState::NotReady(why) => tracing::warn!(why, "CNI network is not ready; pods cannot start"),
    }
    // Trigger a node status update, and wake the waiting pods.
    context.health.send_modify(|_| {});
    context.workers.wake_all();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn network_is_ready_once_its_plugins_exist() {
        let dir = tempfile::tempdir().unwrap();
        let (programs, conf) = (dir.path().join("bin"), dir.path().join("net.d"));
        let cni = Cni::open(vec![programs.clone()], dir.path().join("records")).unwrap();
        assert_eq!(
            load_state(&cni, &conf).await,
            (PrimaryNetworkState::NotReady("cni plugin not initialized".into()), false)
        );
        std::fs::create_dir_all(&conf).unwrap();
        std::fs::write(conf.join("10-lab.conf"), r#"{"name": "lab", "type": "lab-plugin"}"#).unwrap();
        let (state, again) = load_state(&cni, &conf).await;
        assert!(
            again && matches!(&state, PrimaryNetworkState::NotReady(why) if why.contains("lab-plugin not found")),
            "{state:?}"
        );
        std::fs::create_dir_all(&programs).unwrap();
        std::os::unix::fs::symlink("/bin/true", programs.join("lab-plugin")).unwrap();
        assert!(
            matches!(load_state(&cni, &conf).await, (PrimaryNetworkState::Ready(network), false) if network.name() == "lab")
        );
    }
}
