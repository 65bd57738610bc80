//! Compares `rk backup create` with `restic backup` on a volume of small files: the first backup, and backups of
//! unchanged files. rk also saves the cluster state, and restic reads only the volume's directory.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use rk_tests::need::{Need, met};
use rk_tests::process::{Background, check};
use serde_json::{Value, json};

use super::report::Report;
use super::subject::{IMAGE, Subject};
use super::{processes, start};

const FILES_PER_DIRECTORY: usize = 500;
/// The limit for the number of files with content, because the disk holds three copies of them.
const MAX_FILES_WITH_CONTENT: usize = 50_000;
const PASSWORD: &str = "benchmark";
/// The budget for rk's first backup, as a multiple of restic's time.
const FIRST_BACKUP_RATIO: f64 = 1.5;
/// rk treats a file that is younger than a second as one that is still changing.
const FILE_AGE: Duration = Duration::from_secs(2);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// The contents of the volume, and the number of backups after the first.
struct Case {
    files: usize,
    file_bytes: usize,
    repeats: usize,
}

/// What one backup took.
struct Usage {
    seconds: f64,
    /// For rk, this includes the server with its node.
    cpu_seconds: f64,
    /// The peak resident memory of the command.
    peak_kib: u64,
}

pub(super) fn run(rk: &Path, dir: &Path, files: usize, report: &mut Report) -> anyhow::Result<()> {
    super::progress("backups");
    let has_restic = met("bench of restic", &[Need::Program("restic")]);
    let empty = Case { files, file_bytes: 0, repeats: 1 };
    let with_content = Case { files: files.min(MAX_FILES_WITH_CONTENT), file_bytes: 4096, repeats: 5 };

    for case in [empty, with_content] {
        let mut subject = start::ready(rk, dir)?;
        let volume = create_volume(rk, &subject)?;
        fill(&volume, &case).context("cannot fill the volume")?;
        if has_restic {
            check(restic(&subject).arg("init"), None)?;
        }

        // The commands alternate, so that background load affects them equally.
        let mut own = Vec::new();
        let mut peer = Vec::new();
        for _ in 0..=case.repeats {
            own.push(back_up_with_rk(rk, &subject)?);
            if has_restic {
                let mut command = restic(&subject);
                command.args(["backup", "--quiet"]).arg(&volume);
                peer.push(measure(command, &subject)?);
            }
        }

        add_rows(report, &case, &own, &peer);
        subject.stop()?;
    }
    Ok(())
}

/// Each list starts with the first backup. `peer` is empty without restic.
fn add_rows(report: &mut Report, case: &Case, own: &[Usage], peer: &[Usage]) {
    let files = format!("{} files of {} bytes", case.files, case.file_bytes);
    for (name, backups) in [("rk", own), ("restic", peer)] {
        let Some((first, repeated)) = backups.split_first() else { continue };
        report.add(&format!("first backup of {files}, {name}"), first.seconds, "s", None);
        report.add("… CPU time", first.cpu_seconds, "s", None);
        report.add_size("… peak memory of the command", first.peak_kib);

        let mut seconds: Vec<_> = repeated.iter().map(|usage| usage.seconds).collect();
        seconds.sort_by(f64::total_cmp);
        let what = format!("… repeated with unchanged files, median of {}", seconds.len());
        report.add(&what, seconds[seconds.len() / 2], "s", None);
    }

    if let Some((own, peer)) = own.first().zip(peer.first()) {
        let what = format!("first backup of {files}, rk's time ÷ restic's");
        report.add(&what, own.seconds / peer.seconds, "×", Some(FIRST_BACKUP_RATIO));
    }
}

fn back_up_with_rk(rk: &Path, subject: &Subject) -> anyhow::Result<Usage> {
    let mut command = subject.host().command(rk);
    command.args(["backup", "create", "--repository"]).arg(subject.folder().join("rk-repository"));
    command.env("RK_DATA_DIR", subject.data_dir()).env("KUBECONFIG", subject.kubeconfig_path());
    command.env("RK_BACKUP_PASSWORD", PASSWORD);

    let server_seconds = || processes::cpu_seconds(subject.pid()?).context("cannot read the server's CPU time");
    let before = server_seconds()?;
    let mut usage = measure(command, subject)?;
    usage.cpu_seconds += server_seconds()? - before;
    Ok(usage)
}

/// Runs a command. The kernel drops the peak memory when a process exits, so it is read while the command runs.
fn measure(command: Command, subject: &Subject) -> anyhow::Result<Usage> {
    let cpu_before = cpu_time_of_children()?;
    let started = Instant::now();
    let mut process = Background::start(command, &subject.folder().join("backups.log"));

    let mut peak_kib = 0;
    let status = loop {
        peak_kib = peak_kib.max(peak_resident_kib(process.pid()).unwrap_or(0));
        match process.ended() {
            Some(status) => break status,
            None => sleep(SAMPLE_INTERVAL),
        }
    };
    let seconds = started.elapsed().as_secs_f64();
    ensure!(status.success(), "a backup failed: {status}\n{}", process.log());

    let cpu_seconds = cpu_time_of_children()?.saturating_sub(cpu_before).as_secs_f64();
    Ok(Usage { seconds, cpu_seconds, peak_kib })
}

/// Only children that have ended count.
fn cpu_time_of_children() -> anyhow::Result<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let micros = (usage.user_time() + usage.system_time()).num_microseconds();
    Ok(Duration::from_micros(micros.unsigned_abs()))
}

fn peak_resident_kib(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    value.split_whitespace().next()?.parse().ok()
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

/// Writes files with random content, and leaves them on disk and idle.
fn fill(volume: &Path, case: &Case) -> anyhow::Result<()> {
    let mut random = File::open("/dev/urandom")?;
    let mut content = vec![0; case.file_bytes];
    for number in 0..case.files {
        let directory = volume.join((number / FILES_PER_DIRECTORY).to_string());
        if number.is_multiple_of(FILES_PER_DIRECTORY) {
            fs::create_dir(&directory)?;
        }
        random.read_exact(&mut content)?;
        fs::write(directory.join((number % FILES_PER_DIRECTORY).to_string()), &content)?;
    }

    check(Command::new("sync").arg("--file-system").arg(volume), None)?;
    sleep(FILE_AGE);
    Ok(())
}
