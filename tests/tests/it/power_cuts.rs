//! Power failures: whatever rk has acknowledged must be on the disk, and not only in the page cache.
#![expect(clippy::panic, reason = "a broken expectation ends the test that has it")]

use nix::sys::signal::Signal;
use rk_tests::Cluster;
use rk_tests::cluster::Machine;
use rk_tests::image::Image;
use rk_tests::need::{self, Need};
use rk_tests::process::check;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const NEEDS: &[Need] = &[Need::Program("mke2fs"), Need::File("/dev/loop-control")];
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

/// A data directory on a loop device. The backing file holds only what the file system has written to the device.
pub(crate) struct Disk {
    backing: TempDir,
    mount_point: PathBuf,
}

impl Disk {
    pub(crate) fn new(machine: &Machine) -> Self {
        let disk = Self { backing: tempfile::tempdir().expect("create a directory"), mount_point: machine.data_dir() };
        fs::create_dir_all(&disk.mount_point).expect("create the mount point");
        run(Command::new("mke2fs").args(["-qF", "-t", "ext4"]).arg(disk.file()).arg("1G"));
        disk.mount();
        disk
    }

    fn file(&self) -> PathBuf {
        self.backing.path().join("disk")
    }

    /// The options turn off the periodic commit and the flush on rename, which would hide a missing fsync.
    fn mount(&self) {
        let options = "loop,commit=600,noauto_da_alloc,noinit_itable";
        run(Command::new("mount").args(["-o", options]).arg(self.file()).arg(&self.mount_point));
    }

    /// Kills rk and its pods, and drops all unwritten data and the state directory.
    pub(crate) fn cut_power(&self, machine: &mut Machine) {
        machine.stop(Signal::SIGKILL);
        let copy = self.backing.path().join("copy");
        run(Command::new("cp").arg("--sparse=always").arg(self.file()).arg(&copy));
        run(&mut machine.kill_all());
        run(Command::new("umount").arg("--lazy").arg(&self.mount_point));
        run(Command::new("rm").arg("-rf").arg(machine.folder.join("run")));
        fs::rename(copy, self.file()).expect("replace the disk");
        self.mount();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Err(error) = check(Command::new("umount").arg("--lazy").arg(&self.mount_point), None) {
            eprintln!("{error:#}");
        }
    }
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
    if !need::met("acknowledged_changes_survive_a_power_cut", &[need::CLUSTER, NEEDS].concat()) {
        return;
    }
    let mut cluster = Cluster::prepare(&[]);
    let server_disk = Disk::new(&cluster.server);
    cluster.server.start();
    cluster.api_answers();
    cluster.node_ready("server");
    let mut agent_disk = None;
    cluster.agent_with("edge", &[], |agent| agent_disk = Some(Disk::new(agent)));
    let agent_disk = agent_disk.expect("the agent has a disk");
    cluster.node_ready("edge");
    let identities =
        || (read_all(&server_disk.mount_point, SERVER_FILES), read_all(&agent_disk.mount_point, AGENT_FILES));
    let before = identities();

    // Each cut follows its operation directly. While rk is stopped, `rk images` opens the image store itself.
    let agent = &mut cluster.agents[0];
    import(agent, "rk.local/app:1");
    agent_disk.cut_power(agent);
    assert!(images(agent, &["ls"]).contains("rk.local/app:1"), "the imported image is lost");
    images(agent, &["rm", "rk.local/app:1"]);
    agent_disk.cut_power(agent);
    assert!(!images(agent, &["ls"]).contains("rk.local/app:1"), "the removed image is back");
    import(agent, "rk.local/app:1");
    agent_disk.cut_power(agent);

    import(&cluster.server, "rk.local/app:1");
    cluster.kubectl(|kubectl| {
        kubectl.ok(&["create", "secret", "generic", "word", "--from-literal=word=intact"]);
        kubectl.ok_with(&["create", "-f", "-"], PVC);
    });
    run_pod(&cluster, "writer", "server", "echo $WORD | dd of=/data/word conv=fsync");
    // A second name replaces the record of an existing image.
    import(&cluster.server, "rk.local/app:2");
    server_disk.cut_power(&mut cluster.server);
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
