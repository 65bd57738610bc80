//! The cluster's network where others make it: what stands first in the folder of CNI configurations. Until something does, and its
//! plugins say that they can work, the node is not ready. inotify tells of changes; only plugins that are not ready are asked again.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::chain;
use futures::future::BoxFuture;
use net::cni::{Cni, Network};

use crate::http::logs::watch::{self, Changes};
use crate::network::{NetworkContext, sleep};

const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// Files are written in several steps, which are looked at together.
const GATHER: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum State {
    /// Why, for people.
    Waits(String),
    Ready(Arc<Network>),
}

/// Follows the folder for ever.
pub(crate) fn task(context: &Arc<NetworkContext>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(async move {
        if let (Some(cni), Some(folder)) = (&context.wires.cni, &context.wires.folder) {
            // DNS and the node's port need no network of pods.
            context.health.send_modify(|health| health.network = true);
            run(&context, cni, folder).await;
        }
    })
}

async fn run(context: &NetworkContext, cni: &Cni, folder: &Path) {
    let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
    let mut changes = None;
    let mut looked_over = false;
    loop {
        // Before the look, so that nothing is missed.
        changes = changes.or_else(|| follow(folder));
        let (state, again) = look(cni, folder).await;
        let network = if let State::Ready(network) = &state { Some(network.clone()) } else { None };
        take(context, state);
        if let Some(network) = network.filter(|_| !looked_over) {
            looked_over = true;
            look_over(cni, &network).await;
        }
        let pause = (again || changes.is_none()).then(|| backoff.next_delay());
        tokio::select! {
            () = changed(&mut changes) => {
                tokio::time::sleep(GATHER).await;
                backoff.reset();
            }
            () = sleep(pause) => {}
        }
    }
}

/// After a start of rk: what former pods have left goes, and whose network has suffered meanwhile is told.
async fn look_over(cni: &Cni, network: &Network) {
    if let Err(error) = cni.collect(network).await {
        tracing::warn!(error = %chain(&error), "what former pods had of the network may be left");
    }
    for (uid, error) in cni.check().await {
        tracing::warn!(uid, error = %chain(&error), "a pod's network is not as it was made");
    }
}

fn follow(folder: &Path) -> Option<Changes> {
    let changes = std::fs::create_dir_all(folder).and_then(|()| watch::watch(Some(folder)));
    changes
        .inspect_err(
            |error| tracing::warn!(folder = %folder.display(), %error, "cannot be told of network configurations"),
        )
        .ok()
}

async fn changed(changes: &mut Option<Changes>) {
    match changes {
        Some(changes) => changes.changed().await,
        None => std::future::pending().await,
    }
}

/// What there is now, and whether it may be another without a change in the folder.
async fn look(cni: &Cni, folder: &Path) -> (State, bool) {
    let network = match Network::first_in(folder) {
        Ok(network) => network,
        Err(error) => return (State::Waits(chain(&error)), false),
    };
    match cni.status(&network).await {
        Ok(()) => (State::Ready(Arc::new(network)), false),
        Err(error) => (State::Waits(chain(&error)), true),
    }
}

fn take(context: &NetworkContext, state: State) {
    let is_new = context.wires.state.send_if_modified(|current| {
        let is_new = *current != state;
        current.clone_from(&state);
        is_new
    });
    if !is_new {
        return;
    }
    match &state {
        State::Ready(network) => tracing::info!(network = network.name(), "pods are connected by plugins"),
        State::Waits(why) => tracing::warn!(why, "pods get no network yet"),
    }
    // The node's status is written anew, and pods that were waiting can go on.
    context.health.send_modify(|_| {});
    context.workers.wake_all();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_network_counts_once_its_plugins_are_there() {
        let folder = tempfile::tempdir().unwrap();
        let (programs, conf) = (folder.path().join("bin"), folder.path().join("net.d"));
        let cni = Cni::open(vec![programs.clone()], folder.path().join("records")).unwrap();
        assert_eq!(look(&cni, &conf).await, (State::Waits("cni plugin not initialized".into()), false));
        std::fs::create_dir_all(&conf).unwrap();
        std::fs::write(conf.join("10-lab.conf"), r#"{"name": "lab", "type": "lab-plugin"}"#).unwrap();
        let (state, again) = look(&cni, &conf).await;
        assert!(again && matches!(&state, State::Waits(why) if why.contains("no plugin lab-plugin")), "{state:?}");
        std::fs::create_dir_all(&programs).unwrap();
        std::os::unix::fs::symlink("/bin/true", programs.join("lab-plugin")).unwrap();
        assert!(matches!(look(&cni, &conf).await, (State::Ready(network), false) if network.name() == "lab"));
    }
}
