//! A machine whose new executable fails its trial or crash-loops after it returns to the old one, and its pods keep running.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rk_tests::cluster::START;
use rk_tests::need::{self, Need};
use rk_tests::process::{check, output};
use rk_tests::releases::{Kind, Release, Releases, probe};
use rk_tests::{Cluster, is_long_form, until, workload};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// Includes the upload and the checksums of a debug executable on a busy machine.
const ROLLOUT: Duration = Duration::from_secs(300);

/// A single server without a service manager. Fields are in drop order.
struct Site {
    cluster: Cluster,
    releases: Releases,
    executable: PathBuf,
    /// A script that starts the executable.
    service: PathBuf,
}

impl Site {
    fn start() -> Self {
        let releases = Releases::new();
        let executable = releases.install("server");
        let mut cluster = Cluster::prepare(&[&format!("--release-key={}", releases.key().display())]).with_busybox();
        // The usual limit of a service, which rk raises for itself.
        let service = cluster.server.folder.join("service");
        let script = format!("#!/bin/sh\nulimit -Sn 1024\nexec {} \"$@\"\n", executable.display());
        let mut write = Command::new("sh");
        check(write.args(["-c", "cat >$0; chmod +x $0"]).arg(&service), Some(&script)).expect("write a script");
        cluster.server.start_executable(&service);
        cluster.api_answers();
        cluster.node_ready("server");
        Self { cluster, releases, executable, service }
    }

    /// Starts a pod, and returns its soft limit of open files.
    fn run_pod(&self, name: &str) -> String {
        self.cluster.kubectl(|kubectl| {
            kubectl.ok_with(&["apply", "-f", "-"], &workload::client(name, "server"));
            kubectl.ok(&["wait", "--for=condition=Ready", &format!("pod/{name}"), "--timeout=120s"]);
            kubectl.ok(&["exec", name, "--", "sh", "-c", "ulimit -n"])
        })
    }

    fn container(&self) -> String {
        let path = "-o=jsonpath={.status.containerStatuses[*]['containerID', 'restartCount']}";
        self.cluster.kubectl(|kubectl| kubectl.until(START, &["get", "pod", "before", path], |_| true))
    }

    fn rk(&self, arguments: &[&str]) -> Command {
        let mut command = self.cluster.server.rk(arguments);
        command.env("KUBECONFIG", self.cluster.server.kubeconfig()).env("RK_RELEASE_KEY", self.releases.key());
        command
    }

    fn upgrade(&self, release: &Release, flags: &[&str]) {
        let mut command = self.rk(&["upgrade", "--no-wait", "--from"]);
        check(command.arg(&release.directory).args(flags), None).expect("the command succeeds");
    }

    /// Waits for the end of the rollout, and returns the plan's phase and message.
    fn result(&self) -> String {
        let path = "-o=jsonpath={.metadata.generation} {.status['observedGeneration', 'phase', 'message']}";
        let has_ended = |text: &str| {
            let words: Vec<_> = text.split(' ').collect();
            matches!(words[..], [generation, observed, "Failed" | "Succeeded", ..] if generation == observed)
        };
        self.cluster.kubectl(|kubectl| kubectl.until(ROLLOUT, &["get", "upgradeplan", "cluster", path], has_ended))
    }

    fn pid(&self) -> u32 {
        self.cluster.server.process.as_ref().expect("the server was started").pid()
    }

    /// Starts a trial that stays healthy and unconfirmed, and returns its process once its API is ready.
    fn start_long_trial(&self, release: &Release) -> Pid {
        self.upgrade(release, &["--health-timeout=1h", "--min-ready=50m"]);
        let version = format!("+rk{}", release.version);
        self.cluster.kubectl(|kubectl| kubectl.until(ROLLOUT, &["get", "nodes"], |text| text.contains(&version)));
        let parent = format!("\nPPid:\t{}\n", self.pid());
        let processes = fs::read_dir("/proc").expect("list the processes").flatten();
        let mut children = processes
            .filter(|entry| fs::read_to_string(entry.path().join("status")).is_ok_and(|text| text.contains(&parent)));
        let child = children.find_map(|entry| entry.file_name().to_str()?.parse().ok());
        Pid::from_raw(child.expect("the watchdog has a child"))
    }

    /// The files beside the installed executable.
    fn files(&self) -> Vec<String> {
        let entries = fs::read_dir(self.executable.parent().expect("a directory")).expect("list the directory");
        let mut names: Vec<_> = entries.flatten().map(|entry| entry.file_name().display().to_string()).collect();
        names.sort();
        names
    }

    /// The service's process must run the installed executable.
    fn assert_runs(&self, version: &str) {
        let inode = |path: PathBuf| fs::metadata(path).expect("find the executable").ino();
        assert_eq!(inode(format!("/proc/{}/exe", self.pid()).into()), inode(self.executable.clone()));
        assert_eq!(probe(&self.executable)["version"], version);
    }

    #[track_caller]
    fn assert_rolled_back(&self, reason: &str) {
        let result = self.result();
        assert!(result.contains(" Failed ") && result.contains(reason), "{result}");
        self.assert_runs(env!("CARGO_PKG_VERSION"));
        assert_eq!(self.files(), ["rk"]);
        let version = concat!("+rk", env!("CARGO_PKG_VERSION"));
        self.cluster.kubectl(|kubectl| kubectl.until(START, &["get", "nodes"], |text| text.contains(version)));
    }
}

fn has_exited(process: Pid) -> Result<(), &'static str> {
    // An orphan stays a zombie until it is reaped.
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    let threads = fs::read_dir(format!("/proc/{process}/task")).map_or(0, Iterator::count);
    if stat.is_empty() || (stat.contains(") Z ") && threads <= 1) { Ok(()) } else { Err("it runs") }
}

#[test]
fn only_a_healthy_executable_is_installed() {
    if !need::met("only_a_healthy_executable_is_installed", &[need::CLUSTER, &[Need::Program("openssl")]].concat()) {
        return;
    }
    let mut site = Site::start();
    let open_files = site.run_pod("before");
    assert!(open_files.trim().parse::<u64>().unwrap() > 1024, "{open_files}");
    let container = site.container();

    site.upgrade(&site.releases.release(Kind::DoesNotStart), &[]);
    site.assert_rolled_back("exited before it was healthy (exit status: 1)");
    site.upgrade(&site.releases.release(Kind::NeverHealthy), &["--health-timeout=10s", "--min-ready=0s"]);
    site.assert_rolled_back("was not healthy after 10 s");

    // All of rk's processes die during a trial, as in a power cut.
    let good = site.releases.release(Kind::Good);
    let trial = site.start_long_trial(&good);
    let refused = output(&mut site.rk(&["secrets-encrypt", "enable"]), None).expect("run rk");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("is being upgraded"), "{refused:?}");
    site.cluster.server.stop(Signal::SIGKILL);
    until("the trial dies with its watchdog", START, || has_exited(trial));
    site.cluster.server.start_executable(&site.service);
    site.assert_rolled_back("was interrupted before it was healthy");

    if is_long_form() {
        kill(site.start_long_trial(&good), Signal::SIGABRT).expect("crash the trial");
        site.assert_rolled_back("SIGABRT");
        let trial = site.start_long_trial(&good);
        assert!(site.cluster.server.process.take().expect("it runs").end(Signal::SIGTERM).success());
        has_exited(trial).expect("the watchdog waits for the trial");
        site.cluster.server.start_executable(&site.service);
        site.assert_rolled_back("was stopped before it was healthy");
    }

    site.upgrade(&good, &["--min-ready=0s"]);
    let result = site.result();
    assert!(result.contains(" Succeeded "), "{result}");
    site.assert_runs(&good.version);
    assert_eq!(site.files(), ["rk", "rk.previous"]);
    assert_eq!(probe(&site.executable.with_extension("previous"))["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(site.container(), container);
    assert_eq!(site.run_pod("after"), open_files);

    // The installed version crash-loops, and there is no other server to notice that.
    for _ in 0..3 {
        site.cluster.api_answers();
        site.cluster.server.stop(Signal::SIGKILL);
        site.cluster.server.start_executable(&site.service);
    }
    let phase = ["get", "upgradeplan", "cluster", "-o=jsonpath={.status.phase}"];
    site.cluster.kubectl(|kubectl| kubectl.until(ROLLOUT, &phase, |phase| phase == "Failed"));
    site.assert_rolled_back("crashed 3 times after it was installed");
    assert_eq!(site.container(), container);

    // The server has recorded that it encrypts, and does not start with a format of a newer version.
    let formats = site.cluster.server.data_dir().join("server/formats");
    assert!(formats.join("secrets-encryption").exists());
    site.cluster.audit_early();
    site.cluster.server.stop(Signal::SIGTERM);
    fs::write(formats.join("future"), "Disable the future feature.").expect("record a format");
    let log = site.cluster.server.refused();
    assert!(log.contains("prepare the downgrade: Disable the future feature."), "{log}");
}
