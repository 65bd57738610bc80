//! Power failures: whatever rk has acknowledged must be on the disk, and not only in the page cache.
#![expect(clippy::panic, reason = "a broken expectation ends the test that has it")]

use rk_tests::cluster::Machine;
use rk_tests::image::Image;
use rk_tests::process::check;
use rk_tests::{Cluster, disk, need};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const SERVER_FILES: &[&str] = &[
    "node-name",
    "server/token",
    "server/node-token",
    "server/tls/ca.crt",
    "server/tls/ca.key",
    "server/tls/service-account.key",
];
const AGENT_FILES: &[&str] =
    &["node-name", "agent/pki/machine-secret", "agent/pki/ca.crt", "agent/pki/client.crt", "agent/pki/client.key"];

fn run(command: &mut Command) -> String {
    check(command, None).unwrap_or_else(|error| panic!("{error:#}"))
}

fn images(machine: &Machine, arguments: &[&str]) -> String {
    let mut command = machine.rk(&["images"]);
    command.args(arguments).arg("--data-dir").arg(machine.data_dir());
    command.arg("--state-dir").arg(machine.folder.join("run"));
    run(command.arg("--registries").arg(machine.folder.join("registries.yaml")))
}

fn import(machine: &Machine, name: &str) {
    let archive = machine.folder.join("image.tar");
    fs::write(&archive, Image::busybox().docker_archive(name)).expect("write the archive");
    images(machine, &["import", &archive.display().to_string()]);
}

fn read_all(data_dir: &Path, names: &[&str]) -> Vec<String> {
    let read = |name: &&str| fs::read_to_string(data_dir.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
    names.iter().map(read).collect()
}

/// Runs a script in the imported image on `node`, and returns its output. The server's pods mount the PVC.
fn run_pod(cluster: &Cluster, name: &str, node: &str, script: &str) -> String {
    let volume = if node == "server" { "persistentVolumeClaim: {claimName: data}" } else { "emptyDir: {}" };
    let manifest = format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  restartPolicy: Never
  nodeSelector: {{kubernetes.io/hostname: {node}}}
  volumes: [{{name: data, {volume}}}]
  containers:
  - name: main
    image: rk.local/app:1
    imagePullPolicy: Never
    command: [sh, -c, '{script}']
    env: [{{name: WORD, valueFrom: {{secretKeyRef: {{name: word, key: word}}}}}}]
    volumeMounts: [{{name: data, mountPath: /data}}]
"
    );
    cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["create", "-f", "-"], &manifest);
        kubectl.until(TIMEOUT, &["get", "pod", name, "-o=jsonpath={.status.phase}"], |phase| phase == "Succeeded");
        kubectl.until(TIMEOUT, &["logs", name], |_| true)
    })
}

const PVC: &str = "apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
";

#[test]
fn acknowledged_changes_survive_a_power_cut() {
    if !need::met("acknowledged_changes_survive_a_power_cut", &[need::CLUSTER, disk::NEEDS].concat()) {
        return;
    }
    let mut cluster = Cluster::prepare(&[]);
    cluster.server.use_own_disk();
    cluster.server.start();
    cluster.api_answers();
    cluster.node_ready("server");
    let agent = cluster.prepare_agent("edge", &[]);
    agent.use_own_disk();
    agent.start();
    let agent_data = agent.data_dir();
    let server_data = cluster.server.data_dir();
    cluster.node_ready("edge");
    let identities = || (read_all(&server_data, SERVER_FILES), read_all(&agent_data, AGENT_FILES));
    let before = identities();

    // Each cut follows its operation directly. While rk is stopped, `rk images` opens the image store itself.
    let agent = &mut cluster.agents[0];
    import(agent, "rk.local/app:1");
    agent.cut_power();
    assert!(images(agent, &["ls"]).contains("rk.local/app:1"), "the imported image is lost");
    images(agent, &["rm", "rk.local/app:1"]);
    agent.cut_power();
    assert!(!images(agent, &["ls"]).contains("rk.local/app:1"), "the removed image is back");
    import(agent, "rk.local/app:1");
    agent.cut_power();

    import(&cluster.server, "rk.local/app:1");
    cluster.kubectl(|kubectl| {
        kubectl.ok(&["create", "secret", "generic", "word", "--from-literal=word=intact"]);
        kubectl.ok_with(&["create", "-f", "-"], PVC);
    });
    run_pod(&cluster, "writer", "server", "echo $WORD | dd of=/data/word conv=fsync");
    // A second name replaces the record of an existing image.
    import(&cluster.server, "rk.local/app:2");
    cluster.server.cut_power();
    assert!(images(&cluster.server, &["ls"]).contains("rk.local/app:2"), "the second name is lost");
    assert!(identities() == before, "a key, certificate, token or node name has changed");

    cluster.server.start();
    cluster.agents[0].drop_flags("--token");
    cluster.agents[0].start();
    cluster.api_answers();
    assert_eq!(run_pod(&cluster, "reader", "server", "echo $WORD; cat /data/word"), "intact\nintact\n");
    assert_eq!(run_pod(&cluster, "on-agent", "edge", "echo $WORD"), "intact\n");
    assert!(identities() == before, "a key, certificate, token or node name was replaced at the start");
}
