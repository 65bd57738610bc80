//! Whether pods can run on this node, as its `Ready` condition reports.
//!
//! The `rk` executable runs the container self-test before the node starts. The remaining test, attaching a network
//! namespace to the bridge, runs here as soon as the bridge exists. The result is valid until the host reboots and is
//! stored in a [`SelfTestMarker`], so a restart of rk alone does not repeat it. Called by [`crate::network`] and
//! [`crate::node_status`].

use std::fs;
use std::path::{Path, PathBuf};

use client::format_error;
use parking_lot::Mutex;

use crate::config::NodeConfig;
use crate::network::NetworkContext;

const NO_POD_CIDR: &str = "the node has no pod CIDR yet";
const NOT_TESTED: &str = "the pod network self-test has not finished yet";

/// A file that records a successful self-test. It is valid until the host reboots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelfTestMarker {
    file: PathBuf,
    text: String,
}

impl SelfTestMarker {
    /// `subject` describes everything that the result depends on. A marker with a different subject does not count.
    pub fn new(state_dir: &Path, subject: &str) -> Self {
        let start = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Self { file: state_dir.join("trial"), text: format!("{}\n{subject}\n", start.trim()) }
    }

    pub fn is_set(&self) -> bool {
        fs::read_to_string(&self.file).is_ok_and(|text| text == self.text)
    }

    fn set(&self) {
        if let Err(error) = fs::write(&self.file, &self.text) {
            tracing::debug!(file = %self.file.display(), %error, "cannot record the self-test result; it will run again at the next start");
        }
    }
}

/// The self-test results of this node.
#[derive(Debug)]
pub(crate) struct RuntimeReadiness {
    /// Why containers cannot be created, if rk was started anyway.
    runtime_problem: Option<String>,
    marker: Option<SelfTestMarker>,
    network: Mutex<NetworkTest>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum NetworkTest {
    Pending,
    Passed,
    Failed(String),
}

impl RuntimeReadiness {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        let proven = config.mark.as_ref().is_some_and(SelfTestMarker::is_set);
        let network = if proven { NetworkTest::Passed } else { NetworkTest::Pending };
        Self { runtime_problem: config.unfit.clone(), marker: config.mark.clone(), network: Mutex::new(network) }
    }

    fn network(&self) -> NetworkTest {
        self.network.lock().clone()
    }

    fn set_network_result(&self, network: NetworkTest) {
        if let (NetworkTest::Passed, None, Some(marker)) = (&network, &self.runtime_problem, &self.marker) {
            marker.set();
        }
        *self.network.lock() = network;
    }

    /// Returns the reason why the node is not ready, in the kubelet's wording.
    pub(crate) fn problem(&self, has_pod_cidr: bool) -> Option<String> {
        self.problem_with(match self.network() {
            _ if !has_pod_cidr => Some(NO_POD_CIDR.to_owned()),
            NetworkTest::Passed => None,
            NetworkTest::Pending => Some(NOT_TESTED.to_owned()),
            NetworkTest::Failed(reason) => Some(reason),
        })
    }

    /// Like `problem`, with the given pod network problem.
    pub(crate) fn problem_with(&self, network: Option<String>) -> Option<String> {
        if let Some(unfit) = &self.runtime_problem {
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

/// Whether pods can get a network, once the node has its pod CIDR. The test is repeated until it passes, and not
/// afterwards.
pub(crate) async fn network_works(context: &NetworkContext) -> bool {
    if context.runtime_readiness.network() == NetworkTest::Passed {
        return true;
    }
    let outcome = match context.net.try_pod().await {
        Ok(()) => NetworkTest::Passed,
        Err(error) => NetworkTest::Failed(format_error(&error)),
    };
    let works = outcome == NetworkTest::Passed;
    if let NetworkTest::Failed(reason) = &outcome {
        tracing::error!(reason, "pod network self-test failed, so the node is not ready; retrying");
    }
    context.runtime_readiness.set_network_result(outcome);
    if !works {
        // Trigger a status update with the new reason.
        context.health.send_modify(|_| {});
    }
    works
}

#[cfg(test)]
mod tests {
    use super::*;

    fn readiness(dir: &Path, subject: &str, unfit: Option<&str>) -> RuntimeReadiness {
        let (marker, unfit) = (Some(SelfTestMarker::new(dir, subject)), unfit.map(str::to_owned));
        RuntimeReadiness::new(&NodeConfig { mark: marker, unfit, ..NodeConfig::default() })
    }

    #[test]
    fn node_is_ready_after_self_test_and_at_once_after_restart() {
        let dir = tempfile::tempdir().unwrap();
        let first = readiness(dir.path(), "/data", None);
        assert!(first.problem(false).unwrap().ends_with("message:the node has no pod CIDR yet"));
        assert!(first.problem(true).unwrap().starts_with("container runtime network not ready: NetworkReady=false"));
        first.set_network_result(NetworkTest::Failed("no bridge".into()));
        assert!(first.problem(true).unwrap().ends_with("message:no bridge"));
        first.set_network_result(NetworkTest::Passed);
        assert_eq!(first.problem(true), None);
        assert_eq!(readiness(dir.path(), "/data", None).problem(true), None);
        assert!(readiness(dir.path(), "/other", None).problem(true).is_some(), "another folder was never tried");
    }

    #[test]
    fn host_that_cannot_run_containers_is_never_ready_or_marked() {
        let dir = tempfile::tempdir().unwrap();
        let unfit = readiness(dir.path(), "/data", Some("no memory cgroup\nno overlay"));
        unfit.set_network_result(NetworkTest::Passed);
        let problem = unfit.problem(true).unwrap();
        assert!(problem.starts_with("container runtime not ready: RuntimeReady=false"), "{problem}");
        assert!(problem.ends_with("message:no memory cgroup; no overlay"), "{problem}");
        assert!(!SelfTestMarker::new(dir.path(), "/data").is_set());
    }
}
