//! Collects the logs, the versions, the output of `rk check` and the state of this machine.

use super::settings::{Flags, SERVICES};
use super::{Bundle, BundleOptions, Content, MAX_FILE_BYTES};
use crate::admin_socket::AdminClient;
use crate::local_machine::{LocalMachine, Role};
use crate::requests::{Deadline, Failure, Fetched};
use anyhow::{Context, ensure};
use futures::future::join3;
use host::terminal::format_table;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::io::AsyncReadExt;
use tokio::process::Command;

/// The first line of a log whose start is missing.
pub(super) const TRUNCATED: &str = "(earlier lines are omitted)\n";
/// Files of the kernel and the distribution that hold no secrets.
const HOST_FILES: [&str; 11] = [
    "/etc/os-release",
    "/proc/version",
    "/proc/uptime",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/pressure/cpu",
    "/proc/pressure/io",
    "/proc/pressure/memory",
    "/proc/net/dev",
    "/proc/net/route",
    "/proc/net/if_inet6",
];
/// The flags of the service that `rk check` has too.
const CHECK_FLAGS: [&str; 8] = [
    "config",
    "cgroup-root",
    "node-name",
    "https-listen-port",
    "cluster-cidr",
    "service-cidr",
    "network",
    "disable-agent",
];

/// Replaces the characters that are unusual in a file name.
pub(super) fn file_name(text: &str) -> String {
    text.replace(|letter: char| !letter.is_ascii_alphanumeric() && !"-.".contains(letter), "_")
}

pub(super) async fn collect(machine: &LocalMachine, options: &BundleOptions, deadline: Deadline) -> Bundle {
    let (copy, given) = (machine.clone(), options.log_file.clone());
    let (files, journal, containers) = join3(
        deadline.blocking(move || files(&copy, given)),
        deadline.limit(Box::pin(journal())),
        deadline.limit(Box::pin(containers(&options.state_dir))),
    )
    .await;
    let mut bundle = Bundle::default();
    match files {
        Ok(files) => bundle.merge(files),
        Err(failure) => bundle.gap("log files and host.txt", failure),
    }
    match journal {
        Ok(text) => bundle.add("logs/journal.log", Ok(Content::Text(text))),
        Err(_) if bundle.files.iter().any(|(name, _)| name.starts_with("logs/")) => {}
        Err(failure) => bundle.gap("logs", format!("{failure}, and no log file was found; pass --log-file")),
    }
    if machine.role != Some(Role::Witness) {
        bundle.add("containers.txt", containers.map(Content::Text));
    }
    bundle
}

fn files(machine: &LocalMachine, given: Vec<PathBuf>) -> Bundle {
    let mut bundle = Bundle::default();
    let role = machine.role.map_or("none", Role::name);
    let process = machine.process.map_or("not running".to_owned(), |process| process.to_string());
    let (version, architecture, data_dir) = (host::version(), std::env::consts::ARCH, machine.data_dir.display());
    let mut text =
        format!("rk {version} {architecture}\nrole: {role}\nprocess: {process}\ndata directory: {data_dir}\n");
    for path in HOST_FILES {
        let content = fs::read_to_string(path).unwrap_or_else(|error| format!("{error}\n"));
        text.push_str(&format!("\n# {path}\n{content}"));
    }
    bundle.add("host.txt", Ok(Content::Text(text)));

    // Without a service manager, the log is the file to which the standard error of rk is redirected.
    let redirected = machine.process.and_then(|process| fs::read_link(format!("/proc/{process}/fd/2")).ok());
    let usual = SERVICES.iter().map(|service| PathBuf::from(format!("/var/log/{service}.log"))).chain(redirected);
    let logs: BTreeSet<PathBuf> = usual.filter(|path| path.is_absolute() && path.is_file()).chain(given).collect();
    for path in logs {
        let name = format!("logs/{}", file_name(path.to_string_lossy().trim_start_matches(['/', '.'])));
        bundle.add(&name, tail(&path, MAX_FILE_BYTES as u64).map(Content::Text).map_err(Failure::of));
    }
    bundle
}

/// The end of a file. A partial first line is dropped, because a part of a secret would not be recognized.
fn tail(path: &Path, limit: u64) -> io::Result<String> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let (mut file, mut bytes, start) = (File::open(path)?, Vec::new(), metadata.len().saturating_sub(limit));
    file.seek(SeekFrom::Start(start))?;
    file.take(metadata.len() - start).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    if start == 0 {
        return Ok(text.into_owned());
    }
    Ok(format!("{TRUNCATED}{}", text.split_once('\n').map_or("", |(_, rest)| rest)))
}

/// The newest entries of rk's services, oldest first.
async fn journal() -> anyhow::Result<String> {
    let mut command = Command::new("journalctl");
    command.args(["--no-pager", "--quiet", "--reverse", "--all", "--output=short-iso-precise"]);
    command.args(SERVICES.map(|service| format!("--unit={service}")));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
    let mut child = command.spawn().context("cannot run journalctl")?;
    let (output, mut bytes) = (child.stdout.take().context("journalctl has no output")?, Vec::new());
    output.take(MAX_FILE_BYTES as u64).read_to_end(&mut bytes).await?;
    ensure!(!bytes.is_empty(), "the journal has no entries of rk");
    let text = String::from_utf8_lossy(&bytes);
    let lines = text.split_inclusive('\n').rev().filter(|line| line.ends_with('\n'));
    let note = (bytes.len() == MAX_FILE_BYTES).then_some(TRUNCATED);
    Ok(note.into_iter().chain(lines).collect())
}

/// The runtime's containers, which are known without the API server.
async fn containers(state_dir: &Path) -> anyhow::Result<String> {
    let absent = || format!("no node is running with the state directory {}", state_dir.display());
    let pods = AdminClient::connect(state_dir).await?.with_context(absent)?.containers().await?;
    let mut rows = vec![["POD", "CONTAINER", "STATE", "ATTEMPT", "CREATED", "IMAGE"].map(str::to_owned)];
    for pod in pods {
        rows.extend(pod.containers.into_iter().map(|container| {
            let (state, created) = (format!("{:?}", container.state), format!("{:.0}", container.created_at));
            let pod = format!("{}/{}", pod.namespace, pod.name);
            [pod, container.name, state, container.attempt.to_string(), created, container.image]
        }));
    }
    Ok(format_table(&rows))
}

/// Runs `rk check` in its own process, because it parses the configuration file, and can block on a failing disk.
pub(super) async fn check(machine: &LocalMachine, flags: &Flags, deadline: Deadline) -> Fetched<Content> {
    let mut command = Command::new("/proc/self/exe");
    command.args(["check", if machine.role == Some(Role::Agent) { "agent" } else { "server" }]);
    for (name, value) in CHECK_FLAGS.iter().filter_map(|name| flags.get_key_value(*name)) {
        command.arg(format!("--{name}={}", if value.is_empty() && name == "disable-agent" { "true" } else { value }));
    }
    command.args((machine.role == Some(Role::Witness)).then_some("--disable-agent=true"));
    command.arg("--data-dir").arg(&machine.data_dir).stdin(Stdio::null()).kill_on_drop(true);
    let output = deadline.limit(command.output()).await?;
    Ok(Content::Text(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_starts_with_a_whole_line() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        fs::write(&log, "first line\nsecond\n").unwrap();
        assert_eq!(tail(&log, 100).unwrap(), "first line\nsecond\n");
        assert_eq!(tail(&log, 10).unwrap(), "(earlier lines are omitted)\nsecond\n");
        assert!(tail(directory.path(), 100).is_err());
    }
}
