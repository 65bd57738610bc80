//! The self-test pod: a static pod that exists only in memory, for the duration of one `rk gpu test`. It needs no API
//! server and no kubeconfig, so it also runs on an agent.
//!
//! It must not disturb workloads, so it differs from other static pods:
//! - It has no mirror pod. Its status goes to the caller.
//! - It reserves no resources except its devices, so it preempts nothing.
//! - A pod that is already bound to the node and needs its devices waits for them instead of being rejected.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use objects::pods::is_terminal;
use serde_json::Value;
use tokio::sync::watch;

use super::{SOURCE_ANNOTATION, StaticPodContext, is_from_source, manifest};

const SELF_TEST: &str = "self-test";
/// A process that hangs in a driver may never exit.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// The current self-test pod.
#[derive(Default)]
pub(crate) struct SelfTestSource {
    pub(super) pod: watch::Sender<Option<Arc<Pod>>>,
    /// The same pod with its latest status.
    observed: watch::Sender<Pod>,
    running: tokio::sync::Mutex<()>,
}

impl SelfTestSource {
    /// Ignores the status of a previous pod that is still terminating.
    pub(crate) fn set_status(&self, uid: Option<&str>, status: &PodStatus) {
        self.observed.send_if_modified(|pod| {
            let is_current = pod.metadata.uid.as_deref() == uid;
            if is_current {
                pod.status = Some(status.clone());
            }
            is_current
        });
    }
}

pub(crate) fn is_self_test(pod: &Pod) -> bool {
    is_from_source(pod, SELF_TEST)
}

/// What a self-test pod did before it ended or was stopped.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct SelfTestOutcome {
    pub status: PodStatus,
    /// The output lines of the pod's first container.
    pub output: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("invalid self-test pod: {0}")]
pub struct InvalidSelfTestPod(String);

/// Whether the pod has finished, or its container cannot be created. A self-test does not wait for retries.
fn has_ended(pod: &Pod) -> bool {
    let containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let mut reasons = containers.filter_map(|container| container.state.as_ref()?.waiting.as_ref()?.reason.as_deref());
    is_terminal(pod) || reasons.any(|reason| reason.contains("Err"))
}

fn parse(manifest: &Value, node: &str, now: Timestamp) -> Result<Pod, InvalidSelfTestPod> {
    // The path is a part of the UID, so each run has its own UID.
    let path = format!("{SELF_TEST}/{now}");
    let pod = manifest::read(manifest.to_string().as_bytes(), Path::new(&path), node, now);
    let mut pod = pod.map_err(|error| InvalidSelfTestPod(error.to_string()))?;
    pod.metadata.annotations.get_or_insert_default().insert(SOURCE_ANNOTATION.to_owned(), SELF_TEST.to_owned());
    Ok(pod)
}

/// See `run_self_test_pod` of the node. `log_path` finds the log of the pod's first container.
pub(crate) async fn run(
    context: &StaticPodContext,
    manifest: &Value,
    stop: impl Future<Output = ()>,
    log_path: impl Fn(&Pod) -> Option<PathBuf>,
) -> Result<SelfTestOutcome, InvalidSelfTestPod> {
    let source = &context.static_pods.self_test;
    let _running = source.running.lock().await;
    let pod = Arc::new(parse(manifest, &context.config.name, Timestamp::now())?);
    source.observed.send_replace(Pod::clone(&pod));
    let mut observed = source.observed.subscribe();
    source.pod.send_replace(Some(pod.clone()));
    tokio::select! {
        _ended = async { observed.wait_for(has_ended).await.is_ok() } => {}
        () = stop => {}
    }
    let status = observed.borrow().status.clone().unwrap_or_default();
    let output = read_output(log_path(&pod)).await.unwrap_or_default();

    let mut removals = context.workers.removals();
    source.pod.send_replace(None);
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let removed = async { while context.workers.has(uid) && removals.changed().await.is_ok() {} };
    if tokio::time::timeout(REMOVAL_TIMEOUT, removed).await.is_err() {
        tracing::warn!(name = pod.metadata.name, "the self-test pod is still terminating");
    }
    Ok(SelfTestOutcome { status, output })
}

/// Returns `None` if the container has not started.
async fn read_output(log_path: Option<PathBuf>) -> Option<Vec<String>> {
    let log = tokio::fs::read(log_path?).await.ok()?;
    // Each line has a timestamp, the stream, a tag and the text.
    let text = |line: &str| line.splitn(4, ' ').nth(3).map(str::to_owned);
    Some(String::from_utf8_lossy(&log).lines().filter_map(text).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_annotation_does_not_make_another_pod_a_self_test_pod() {
        let object = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "test", "annotations": {SOURCE_ANNOTATION: SELF_TEST}},
            "spec": {"containers": [{"name": "main", "image": "test"}]},
        });
        let now = Timestamp::UNIX_EPOCH;
        let mut pod = parse(&object, "node", now).unwrap();
        assert!(is_self_test(&pod));
        let from_file = manifest::read(object.to_string().as_bytes(), Path::new("test.json"), "node", now).unwrap();
        assert!(!is_self_test(&from_file));
        pod.metadata.uid = Some("0b0f3c5e-6d1a-4c0e-9f3b-2a7d8e4c1f60".to_owned());
        assert!(!is_self_test(&pod), "a pod from the API");
    }
}
