//! Executes a CNI plugin binary: writes the request to stdin, reads the result from stdout, and kills the plugin after
//! a timeout.
//!
//! rk is multi-threaded and must not fork. Given an absolute path and no change of user or working directory, the
//! standard library uses `posix_spawn`.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::time::timeout;

const PLUGIN_PATH_ENV: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Limit for each of stdout and stderr.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
/// A killed process exits once the kernel finishes its current system call.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct PluginOutput {
    pub(super) succeeded: bool,
    pub(super) output: Vec<u8>,
    pub(super) stderr: Vec<u8>,
}

/// Runs the plugin in rk's own network namespace. The error is a human-readable message.
pub(super) async fn run(
    program: &Path,
    environment: &[(&str, String)],
    request: &[u8],
    time_limit: Duration,
) -> Result<PluginOutput, String> {
    let mut command = Command::new(program);
    // Do not pass on rk's environment, which may contain a token.
    command.env_clear().env("PATH", PLUGIN_PATH_ENV).envs(environment.iter().map(|(name, value)| (name, value)));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.kill_on_drop(true).process_group(0);
    let mut child = command.spawn().map_err(|error| format!("cannot start {}: {error}", program.display()))?;
    let group = child.id().and_then(|id| i32::try_from(id).ok());
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let write = async {
        if let Some(mut stdin) = stdin {
            // A plugin that exits without reading stdin reports its own error.
            stdin.write_all(request).await.ok();
        }
    };
    let talk = async {
        let ((), output, complaint) = tokio::join!(write, read_bounded(stdout), read_bounded(stderr));
        child.wait().await.map(|status| PluginOutput { succeeded: status.success(), output, stderr: complaint })
    };
    match timeout(time_limit, talk).await {
        Ok(response) => response.map_err(|error| error.to_string()),
        Err(_) => {
            // Kill its children too.
            if let Some(group) = group {
                killpg(Pid::from_raw(group), Signal::SIGKILL).ok();
            }
            Err(format!("timed out after {} seconds", time_limit.as_secs()))
        }
    }
}

/// Kills the plugins that a previous rk process started for these pods, which would otherwise race with the cleanup.
/// `cni_path` is the `CNI_PATH` that they were given.
pub(super) fn kill_orphans(cni_path: &str, pods: &[String]) {
    let deadline = Instant::now() + KILL_TIMEOUT;
    while !pods.is_empty() {
        let left = find_orphans(cni_path, pods);
        if left.is_empty() {
            return;
        }
        if Instant::now() > deadline {
            tracing::warn!(
                processes = left.len(),
                "CNI plugins started by a previous rk process did not exit after being killed"
            );
            return;
        }
        for process in left {
            kill(process, Signal::SIGKILL).ok();
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Finds plugins and their children by their environment. Exited processes have an empty environment.
fn find_orphans(cni_path: &str, pods: &[String]) -> Vec<Pid> {
    let is_one = |environment: &[u8]| {
        let all: Vec<&[u8]> = environment.split(|byte| *byte == 0).collect();
        let has = |name: &str, value: &str| {
            let wanted = format!("{name}={value}");
            all.contains(&wanted.as_bytes())
        };
        has("CNI_PATH", cni_path) && pods.iter().any(|pod| has("CNI_CONTAINERID", pod))
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let found = processes.filter_map(|process| {
        let number: i32 = process.file_name().to_str()?.parse().ok()?;
        let environment = fs::read(process.path().join("environ")).ok()?;
        is_one(&environment).then(|| Pid::from_raw(number))
    });
    found.collect()
}

async fn read_bounded(stream: Option<impl AsyncRead + Unpin>) -> Vec<u8> {
    let mut kept = Vec::new();
    let Some(mut stream) = stream else { return kept };
    if (&mut stream).take(MAX_OUTPUT_BYTES).read_to_end(&mut kept).await.is_ok() {
        // Discard the rest: a plugin blocked on a write would never exit.
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.ok();
    }
    kept
}
