//! An agent with `--metered-link` leaves the probes between nodes, and joins them again without the flag.

use nix::sys::signal::Signal;
use rk_tests::cluster::START;
use rk_tests::{Cluster, need, until};

/// Waits until the agent publishes its key only in `annotation`, and its Lease has this duration.
fn wait_for_link(cluster: &Cluster, annotation: &str, lease_seconds: &str) {
    cluster.kubectl(|kubectl| {
        let annotations = ["get", "node", "edge", "-o", "jsonpath={.metadata.annotations}"];
        let keys = ["rk.io/probe-key", "rk.io/metered-link-key"];
        kubectl.until(START, &annotations, |all| keys.iter().all(|key| all.contains(key) == (*key == annotation)));

        let duration = ["get", "lease", "edge", "-n", "kube-node-lease", "-o", "jsonpath={.spec.leaseDurationSeconds}"];
        kubectl.until(START, &duration, |seconds| seconds == lease_seconds);
    });
}

/// Reads the agent's metrics through its tunnel. It counts unreachable peers only while it sends probes.
fn wait_for_probes(cluster: &Cluster, is_expected: bool) {
    until("the agent's metrics", START, || {
        let metrics = cluster.kubectl(|kubectl| kubectl.run(&["get", "--raw", "/api/v1/nodes/edge/proxy/metrics"]))?;
        anyhow::ensure!(metrics.contains("rk_unreachable_peers") == is_expected, "{metrics}");

        Ok(())
    });
}

#[test]
fn metered_link_can_be_set_and_removed() {
    if !need::met("metered_link_can_be_set_and_removed", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::start(&[]);

    cluster.agent("edge", &["--metered-link"]);

    wait_for_link(&cluster, "rk.io/metered-link-key", "120");
    wait_for_probes(&cluster, false);

    cluster.agents[0].stop(Signal::SIGTERM);
    cluster.agents[0].drop_flags("--metered-link");
    cluster.agents[0].start();

    wait_for_link(&cluster, "rk.io/probe-key", "40");
    wait_for_probes(&cluster, true);
}
