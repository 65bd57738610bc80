//! Detects whether the whole host is shutting down or only rk.

use crate::process::{logging, stop};
use client::{Informers, ObjectKey, Scope};
use k8s_openapi::api::core::v1::Pod;
use node::Node;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// OpenRC's current or next runlevel.
const OPENRC_RUNLEVEL_FILE: &str = "/run/openrc/softlevel";
/// Part of every shutdown: reboot, halt, kexec and container stop. `systemctl is-system-running` is unreliable, because
/// it reports `starting` if the host shuts down during boot.
const TARGET: &str = "shutdown.target";
/// systemd is slowest when a shutdown begins. Giving up would leave the pods to be killed. With a forced stop of the
/// replicas, this fits in the 30 seconds of the shutdown hook.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(15);
/// With the rest of the stop, this fits in the 60 seconds of the OpenRC service and the 90 of the systemd unit.
const HOST_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(55);
/// How long a server keeps the API available for the nodes that take over its replicated volumes.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// The time for a ready pod to reach the EndpointSlices and the nodes, which do not acknowledge it.
const ENDPOINT_PROPAGATION: Duration = Duration::from_secs(1);

/// Gracefully stops the pods if the host is shutting down. Otherwise they keep running. Returns the message to print.
/// Only a server has a `control_plane`.
pub(super) async fn stop_pods_if_host_shuts_down(
    node: Option<&Node>,
    control_plane: Option<&Informers>,
) -> &'static str {
    if let Some(node) = node
        && is_host_shutting_down().await
    {
        tracing::info!("the host is shutting down; stopping its pods");

        if stop::postpone(HOST_SHUTDOWN_TIMEOUT, Box::pin(shut_down(node, control_plane))).await.is_none() {
            tracing::warn!("the pods and volumes did not stop in time; continuing the shutdown");
        }

        return "stopping because the host is shutting down";
    }

    "stopping; containers keep running (rk kill-all stops them)"
}

/// Runs after the rk service has stopped. Replicas remain if that was before the shutdown, or if rk was stuck.
pub(crate) async fn run_hook() -> anyhow::Result<()> {
    logging::start(0, logging::Format::Text)?;

    if is_host_shutting_down().await {
        node::stop_abandoned_replicas().await;
    }

    Ok(())
}

async fn shut_down(node: &Node, control_plane: Option<&Informers>) {
    let moved_claims = node.shut_down().await;
    let Some(informers) = control_plane else { return };

    // The cluster may have no quorum without this server, and a node needs the API to start a pod.
    let takeover = async {
        for claim in &moved_claims {
            wait_for_replacement(informers, claim, &node.config().name).await;
        }

        node.replica_peers_are_independent().await;

        if !moved_claims.is_empty() {
            tokio::time::sleep(ENDPOINT_PROPAGATION).await;
        }
    };

    if tokio::time::timeout(TAKEOVER_TIMEOUT, takeover).await.is_err() {
        tracing::warn!("the other nodes have not taken over all replicated volumes yet; continuing the shutdown");
    }
}

async fn wait_for_replacement(informers: &Informers, claim: &ObjectKey, node: &str) {
    let mut changes = informers.scoped::<Pod>(Scope::namespace(claim.namespace.as_str())).subscribe();

    while changes.next().await.is_some_and(|change| !is_ready_replacement(change.object(), &claim.name, node)) {}
}

/// A Service gets the new endpoint only if the API is still available when the pod becomes ready.
fn is_ready_replacement(pod: &Pod, claim: &str, old_node: &str) -> bool {
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());

    node != Some(old_node)
        && objects::pods::uses_claim(pod, claim)
        && conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

async fn is_host_shutting_down() -> bool {
    // When PID 1 of a container exits, all its processes die.
    if std::process::id() == 1 {
        return true;
    }
    if let Ok(level) = tokio::fs::read_to_string(OPENRC_RUNLEVEL_FILE).await {
        return is_shutdown_runlevel(&level);
    }

    let mut command = Command::new("systemctl");
    command.args(["list-jobs", "--no-legend", TARGET]).stdin(Stdio::null()).kill_on_drop(true);

    // `output` starts the program at once, which can also be slow. The block defers that until the deadline has moved.
    let Some(output) = stop::allow_overrun(SYSTEMCTL_TIMEOUT, async { command.output().await }).await else {
        tracing::warn!("systemd does not respond; assuming that the host is not shutting down");
        return false;
    };

    output.is_ok_and(|output| has_shutdown_job(&String::from_utf8_lossy(&output.stdout)))
}

/// Whether systemd has a start job for the shutdown target.
fn has_shutdown_job(jobs: &str) -> bool {
    jobs.lines().any(|job| job.split_whitespace().skip(1).take(2).eq([TARGET, "start"]))
}

fn is_shutdown_runlevel(level: &str) -> bool {
    matches!(level.trim(), "shutdown" | "reboot")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_is_ready_on_another_node_with_the_same_pvc() {
        let is_replacement = |node: &str, claim: &str, ready: &str| {
            let volume = serde_json::json!({"name": "v", "persistentVolumeClaim": {"claimName": claim}});
            let pod = serde_json::json!({
                "spec": {"nodeName": node, "containers": [], "volumes": [volume]},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            });

            is_ready_replacement(&serde_json::from_value(pod).unwrap(), "data", "old")
        };

        assert!(is_replacement("new", "data", "True"));
        assert!(!is_replacement("old", "data", "True"));
        assert!(!is_replacement("new", "other", "True"));
        assert!(!is_replacement("new", "data", "False"));
    }

    #[test]
    fn detects_host_shutdown() {
        assert!(is_shutdown_runlevel("shutdown\n") && is_shutdown_runlevel("reboot"));
        assert!(!is_shutdown_runlevel("default\n") && !is_shutdown_runlevel("single") && !is_shutdown_runlevel(""));
        assert!(has_shutdown_job("1301 rk.service stop running\n1250 shutdown.target start waiting\n"));
        assert!(
            !has_shutdown_job("1250 rk.service restart running\n")
                && !has_shutdown_job("No jobs listed.\n")
                && !has_shutdown_job("")
        );
    }
}
