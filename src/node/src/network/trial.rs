//! Whether pods can run here, as the node's condition `Ready` tells.
//!
//! What a container needs is tried before the node starts, by `rk`. What is left, a namespace on the bridge, is tried here
//! as soon as there is one. The outcome holds until the machine restarts: a [`Mark`] keeps it, so that a restart of rk alone
//! costs nothing. Called by [`crate::network`] and [`crate::node_status`].

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use client::chain;

use crate::config::NodeConfig;
use crate::network::NetworkContext;

const NO_RANGE: &str = "the node has no pod range yet";
const NOT_TRIED: &str = "the pod network is being tried";

/// A file that says that pods could run here. It counts until the machine restarts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mark {
    file: PathBuf,
    text: String,
}

impl Mark {
    /// `subject` names all that the outcome depends on: with another one the mark is not set.
    pub fn new(state_dir: &Path, subject: &str) -> Self {
        let start = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Self { file: state_dir.join("trial"), text: format!("{}\n{subject}\n", start.trim()) }
    }

    pub fn is_set(&self) -> bool {
        fs::read_to_string(&self.file).is_ok_and(|text| text == self.text)
    }

    fn set(&self) {
        if let Err(error) = fs::write(&self.file, &self.text) {
            tracing::debug!(file = %self.file.display(), %error, "the next start tries again whether pods can run");
        }
    }
}

/// What is known of this node.
#[derive(Debug)]
pub(crate) struct Trial {
    /// Why containers cannot be made, if rk was started in spite of that.
    unfit: Option<String>,
    mark: Option<Mark>,
    network: Mutex<Network>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Network {
    Untried,
    Works,
    Fails(String),
}

impl Trial {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        let proven = config.mark.as_ref().is_some_and(Mark::is_set);
        let network = if proven { Network::Works } else { Network::Untried };
        Self { unfit: config.unfit.clone(), mark: config.mark.clone(), network: Mutex::new(network) }
    }

    fn network(&self) -> Network {
        self.network.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn settle(&self, network: Network) {
        if let (Network::Works, None, Some(mark)) = (&network, &self.unfit, &self.mark) {
            mark.set();
        }
        *self.network.lock().unwrap_or_else(PoisonError::into_inner) = network;
    }

    /// Why the node is not ready, in the kubelet's words.
    pub(crate) fn problem(&self, has_range: bool) -> Option<String> {
        self.problem_with(match self.network() {
            _ if !has_range => Some(NO_RANGE.to_owned()),
            Network::Works => None,
            Network::Untried => Some(NOT_TRIED.to_owned()),
            Network::Fails(reason) => Some(reason),
        })
    }

    /// The same, for what is wrong with the pods' network.
    pub(crate) fn problem_with(&self, network: Option<String>) -> Option<String> {
        if let Some(unfit) = &self.unfit {
            let message = unfit.replace('\n', "; ");
            return Some(format!(
                "container runtime not ready: RuntimeReady=false reason:RuntimeNotReady message:{message}"
            ));
        }
        network.map(|message| {
            format!(
                "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady message:{message}"
            )
        })
    }
}

/// Whether pods get a network, once the node has its range. Tried until it works, and not again after that.
pub(crate) async fn network_works(context: &NetworkContext) -> bool {
    if context.trial.network() == Network::Works {
        return true;
    }
    let outcome = match context.net.try_pod().await {
        Ok(()) => Network::Works,
        Err(error) => Network::Fails(chain(&error)),
    };
    let works = outcome == Network::Works;
    if let Network::Fails(reason) = &outcome {
        tracing::error!(reason, "pods get no network here, and the node is not ready; trying again");
    }
    context.trial.settle(outcome);
    if !works {
        // The node's status is written anew, with the reason.
        context.health.send_modify(|_| {});
    }
    works
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trial(folder: &Path, subject: &str, unfit: Option<&str>) -> Trial {
        let (mark, unfit) = (Some(Mark::new(folder, subject)), unfit.map(str::to_owned));
        Trial::new(&NodeConfig { mark, unfit, ..NodeConfig::default() })
    }

    #[test]
    fn a_node_is_ready_once_the_trial_has_passed_and_after_a_restart_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let first = trial(folder.path(), "/data", None);
        assert!(first.problem(false).unwrap().ends_with("message:the node has no pod range yet"));
        assert!(first.problem(true).unwrap().starts_with("container runtime network not ready: NetworkReady=false"));
        first.settle(Network::Fails("no bridge".into()));
        assert!(first.problem(true).unwrap().ends_with("message:no bridge"));
        first.settle(Network::Works);
        assert_eq!(first.problem(true), None);
        assert_eq!(trial(folder.path(), "/data", None).problem(true), None);
        assert!(trial(folder.path(), "/other", None).problem(true).is_some(), "another folder was never tried");
    }

    #[test]
    fn a_machine_that_cannot_run_containers_is_never_ready_and_never_marked() {
        let folder = tempfile::tempdir().unwrap();
        let unfit = trial(folder.path(), "/data", Some("no memory cgroup\nno overlay"));
        unfit.settle(Network::Works);
        let problem = unfit.problem(true).unwrap();
        assert!(problem.starts_with("container runtime not ready: RuntimeReady=false"), "{problem}");
        assert!(problem.ends_with("message:no memory cgroup; no overlay"), "{problem}");
        assert!(!Mark::new(folder.path(), "/data").is_set());
    }
}
