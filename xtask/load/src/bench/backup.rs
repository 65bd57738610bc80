//! Compares `rk backup create` with `restic backup` on a volume whose files have not changed. rk also saves the cluster
//! state, and restic reads only the volume's directory.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::Context as _;
use rk_tests::need::{Need, met};
use rk_tests::process::check;
use serde_json::{Value, json};

use super::latency::Latencies;
use super::report::Report;
use super::start;
use super::subject::{IMAGE, Subject};

const DIRECTORIES: usize = 100;
const FILES_PER_DIRECTORY: usize = 500;
const FILE_BYTES: usize = 4096;
const TIMES: usize = 5;
const PASSWORD: &str = "benchmark";

pub(super) fn run(rk: &Path, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    super::progress("backups");
    let mut subject = start::ready(rk, dir)?;
    let volume = create_volume(rk, &subject)?;
    fill(&volume).context("cannot fill the volume")?;
    let mut own = subject.host().command(rk);
    own.args(["backup", "create", "--repository"]).arg(subject.folder().join("rk-repository"));
    own.env("RK_DATA_DIR", subject.data_dir()).env("KUBECONFIG", subject.kubeconfig_path());
    own.env("RK_BACKUP_PASSWORD", PASSWORD);
    let mut commands = vec![(own, Latencies::default())];
    if met("bench of restic", &[Need::Program("restic")]) {
        check(restic(&subject).arg("init"), None)?;
        let mut peer = restic(&subject);
        peer.args(["backup", "--quiet"]).arg(&volume);
        commands.push((peer, Latencies::default()));
    }
    // The commands alternate, so that background load affects them equally. The first round saves all data.
    for round in 0..=TIMES {
        for (command, latencies) in &mut commands {
            let started = Instant::now();
            check(command, None)?;
            if round > 0 {
                latencies.add(started.elapsed());
            }
        }
    }
    let medians: Vec<_> = commands.iter().map(|(_, latencies)| latencies.percentile(50)).collect();
    let what = format!("backup of {} unchanged files, median of {TIMES}", DIRECTORIES * FILES_PER_DIRECTORY);
    report.add(&what, medians[0], "ms", medians.get(1).map(|peer| peer.round()));
    if let Some(peer) = medians.get(1) {
        report.add("… restic", *peer, "ms", None);
    }
    subject.stop()
}

fn restic(subject: &Subject) -> Command {
    let mut command = subject.host().command("restic");
    command.env("RESTIC_REPOSITORY", subject.folder().join("restic-repository")).env("RESTIC_PASSWORD", PASSWORD);
    command.env("RESTIC_CACHE_DIR", subject.folder().join("restic-cache"));
    command
}

/// Starts a pod with a new volume, and returns the volume's directory.
fn create_volume(rk: &Path, subject: &Subject) -> anyhow::Result<PathBuf> {
    let kubectl = |arguments: &[&str], input: Option<&str>| {
        let mut command = subject.host().command(rk);
        command.arg("kubectl").args(arguments).env("KUBECONFIG", subject.kubeconfig_path());
        check(command.env("HOME", subject.folder()), input)
    };
    let pvc = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let container = json!({"name": "main", "image": IMAGE, "command": ["tail", "-f", "/dev/null"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "data"}, "spec": {
        "containers": [container], "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}});
    for object in [pvc, pod] {
        kubectl(&["apply", "-f", "-"], Some(&object.to_string()))?;
    }
    kubectl(&["wait", "--for=condition=Ready", "pod/data", "--timeout=120s"], None)?;
    let volumes: Value = serde_json::from_str(&kubectl(&["get", "pv", "-o", "json"], None)?)?;
    let spec = &volumes["items"][0]["spec"];
    let path = spec["hostPath"]["path"].as_str().or(spec["local"]["path"].as_str());
    Ok(path.context("the PersistentVolume has no path")?.into())
}

fn fill(volume: &Path) -> std::io::Result<()> {
    let (mut random, mut content) = (File::open("/dev/urandom")?, [0; FILE_BYTES]);
    for directory in (0..DIRECTORIES).map(|number| volume.join(number.to_string())) {
        fs::create_dir(&directory)?;
        for number in 0..FILES_PER_DIRECTORY {
            random.read_exact(&mut content)?;
            fs::write(directory.join(number.to_string()), content)?;
        }
    }
    Ok(())
}
