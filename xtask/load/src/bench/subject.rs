//! The server under test, with its own host and directories, which are removed on drop.

use std::fmt;
use std::fs;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::Signal;
use rk_tests::process::{Background, check};
use rk_tests::{Host, Network};
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

use super::api::Target;

/// The image of measured pods, made of Debian's static busybox.
pub(crate) const IMAGE: &str = "rk.local/busybox:bench";
pub(crate) const NODE: &str = "bench";
const START: Duration = Duration::from_secs(60);

/// The run was stopped by Ctrl-C or SIGTERM. This is not a test failure.
#[derive(Debug)]
pub(crate) struct Interrupted;

impl fmt::Display for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("interrupted")
    }
}

impl std::error::Error for Interrupted {}

/// The host and directories of one rk process. Dropping it runs `rk kill-all`.
struct Installation {
    rk: PathBuf,
    host: Host,
    folder: PathBuf,
    /// The state directory, on a file system that is cleared on reboot, as in a real installation.
    state: TempDir,
    cgroup: String,
    /// Runs at the lowest CPU priority.
    low_priority: bool,
}

/// Fields are dropped in order: processes, installations, the directory, then the network.
pub(crate) struct Subject {
    process: Option<Background>,
    agents: Vec<Agent>,
    place: Installation,
    folder: TempDir,
    network: Network,
    /// Extra flags for the next start.
    pub(crate) flags: Vec<&'static str>,
}

/// A further node of the subject's cluster.
struct Agent {
    process: Background,
    place: Installation,
}

impl Installation {
    fn new(rk: &Path, host: Host, folder: PathBuf, cgroup: String) -> anyhow::Result<Self> {
        fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        // This machine's own configuration must not be read.
        fs::write(folder.join("config.yaml"), "{}\n").context("cannot write an empty configuration")?;
        Ok(Self {
            rk: rk.to_owned(),
            host,
            folder,
            state: temporary_directory(Path::new("/run"))?,
            cgroup,
            low_priority: false,
        })
    }

    fn data_dir(&self) -> PathBuf {
        self.folder.join("data")
    }

    /// An rk command that uses this installation's directories.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.host.command(if self.low_priority { "nice".as_ref() } else { self.rk.as_os_str() });
        if self.low_priority {
            command.args(["-n", "19"]).arg(&self.rk);
        }
        command.args(arguments).args(["--cgroup-root", &self.cgroup]);
        command.arg("--data-dir").arg(self.data_dir()).arg("--state-dir").arg(self.state.path());
        command
    }

    /// Starts a server or an agent.
    fn start(&self, arguments: &[&str]) -> Background {
        let mut command = self.command(arguments);
        command.arg("--registries").arg(self.folder.join("registries.yaml"));
        command.arg("--config").arg(self.folder.join("config.yaml"));
        command.arg("--log-dir").arg(self.folder.join("log"));
        // Older versions have no flag for this, and ignore the variable.
        command.env("RK_KUBELET_DIR", self.folder.join("kubelet"));
        // A service does not have these variables. With them, the first error reads and sorts all unwind tables.
        command.env_remove("RUST_BACKTRACE").env_remove("RUST_LIB_BACKTRACE");
        Background::start(command, &self.folder.join("rk.log"))
    }

    /// Imports the pods' image.
    fn import_busybox(&self) -> anyhow::Result<()> {
        let archive = self.folder.join("busybox.tar");
        rk_tests::image::busybox(&archive, IMAGE);
        let mut command = self.command(&["images", "import"]);
        command.arg("--registries").arg(self.folder.join("registries.yaml")).arg(&archive);
        check(&mut command, None).map(drop)
    }
}

impl Drop for Installation {
    fn drop(&mut self) {
        if let Err(error) = check(&mut self.command(&["kill-all"]), None) {
            eprintln!("cleanup failed: {error:#}");
        }
    }
}

pub(super) fn temporary_directory(dir: &Path) -> anyhow::Result<TempDir> {
    let made = tempfile::Builder::new().prefix("rkb").tempdir_in(dir);
    made.with_context(|| format!("cannot create a directory in {}", dir.display()))
}

impl Subject {
    /// Creates the host and the directories, without starting the server.
    pub(crate) fn prepare(rk: &Path, dir: &Path) -> anyhow::Result<Self> {
        let folder = temporary_directory(dir)?;
        let mut network = Network::new();
        let name = folder.path().file_name().context("the folder has a name")?.to_string_lossy().into_owned();
        let place = Installation::new(rk, network.host(), folder.path().to_owned(), format!("/{name}"))?;
        Ok(Self { process: None, agents: Vec::new(), place, folder, network, flags: Vec::new() })
    }

    /// Starts the server, and returns the time just before the start.
    pub(crate) fn start(&mut self) -> Instant {
        let kubeconfig = self.kubeconfig_path().display().to_string();
        let mut arguments = vec!["server", "--node-name", NODE, "--write-kubeconfig", &kubeconfig];
        arguments.extend(&self.flags);
        let before = Instant::now();
        self.process = Some(self.place.start(&arguments));
        before
    }

    /// Starts an agent on its own host. It runs at low CPU priority, because in production it would have its own
    /// machine.
    pub(crate) fn join(&mut self, name: &str) -> anyhow::Result<()> {
        self.join_with(name, &[])
    }

    /// Like [`Self::join`], with extra flags for the agent.
    pub(super) fn join_with(&mut self, name: &str, flags: &[&str]) -> anyhow::Result<()> {
        let token =
            fs::read_to_string(self.data_dir().join("server/node-token")).context("cannot read the nodes' token")?;
        let server = format!("https://{}:6443", self.host().address);
        let (folder, cgroup) = (self.folder.path().join(name), format!("{}-{name}", self.place.cgroup));
        let mut place = Installation::new(&self.place.rk, self.network.host(), folder, cgroup)?;
        place.low_priority = true;
        let arguments = ["agent", "--node-name", name, "--server", &server, "--token", token.trim()];
        let process = place.start(&[&arguments[..], flags].concat());
        let agent = Agent { process, place };
        self.agents.push(agent);
        Ok(())
    }

    /// Imports the pods' image on all nodes, which must be Ready.
    pub(crate) fn import_busybox(&self) -> anyhow::Result<()> {
        let mut places = self.agents.iter().map(|agent| &agent.place).chain([&self.place]);
        places.try_for_each(Installation::import_busybox)
    }

    pub(crate) fn pid(&self) -> anyhow::Result<u32> {
        self.process.as_ref().map(Background::pid).context("the server is not running")
    }

    /// The process, host and state directory of the last agent.
    pub(super) fn last_agent(&self) -> Option<(u32, &Host, &Path)> {
        self.agents.last().map(|agent| (agent.process.pid(), &agent.place.host, agent.place.state.path()))
    }

    /// The server's `--cgroup-root`.
    pub(super) fn cgroup(&self) -> &str {
        &self.place.cgroup
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.place.data_dir()
    }

    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    pub(crate) fn state_dir(&self) -> &Path {
        self.place.state.path()
    }

    /// Opens the network namespace of a pod on any node.
    pub(super) fn pod_namespace(&self, uid: &str) -> anyhow::Result<fs::File> {
        let places = self.agents.iter().map(|agent| &agent.place).chain([&self.place]);
        let mut files = places.map(|place| fs::File::open(place.state.path().join("netns").join(uid)));
        files.find_map(Result::ok).with_context(|| format!("cannot open the network namespace of pod {uid}"))
    }

    pub(crate) fn host(&self) -> &Host {
        &self.place.host
    }

    pub(crate) fn kubeconfig_path(&self) -> PathBuf {
        self.folder.path().join("rk.yaml")
    }

    /// The administrator's kubeconfig, as soon as the server has written it.
    pub(crate) fn kubeconfig(&mut self) -> anyhow::Result<Target> {
        let deadline = Instant::now() + START;
        let path = self.kubeconfig_path();
        loop {
            match fs::read_to_string(&path) {
                Ok(text) if !text.is_empty() => return Target::parse(&text),
                _ if Instant::now() > deadline => bail!("no kubeconfig within {START:?}; log:\n{}", self.log()),
                _ => std::thread::park_timeout(Duration::from_millis(2)),
            }
            if let Some(status) = self.process.as_mut().context("the server was not started")?.ended() {
                bail!("the server ended with {status}; log:\n{}", self.log());
            }
        }
    }

    pub(crate) fn log(&self) -> String {
        let log = fs::read_to_string(self.folder.path().join("rk.log")).unwrap_or_default();
        let skipped = log.lines().count().saturating_sub(40);
        log.lines().skip(skipped).flat_map(|line| [line, "\n"]).collect()
    }

    /// Runs `work` to completion on this host.
    pub(crate) fn inside<T: Send>(&self, work: impl Future<Output = anyhow::Result<T>> + Send) -> anyhow::Result<T> {
        on(self.host(), work).with_context(|| format!("log of the server:\n{}", self.log()))
    }

    /// Stops the server gracefully. Fails if it does not exit successfully.
    pub(crate) fn stop(&mut self) -> anyhow::Result<()> {
        let Some(mut process) = self.process.take() else { return Ok(()) };
        let status = process.end(Signal::SIGTERM);
        if status.success() { Ok(()) } else { bail!("the server ended with {status} when told to stop") }
    }

    /// Sends SIGKILL. Fails if the server has already exited.
    pub(crate) fn kill(&mut self) -> anyhow::Result<()> {
        let mut process = self.process.take().context("the server is not running")?;
        if let Some(status) = process.ended() {
            bail!("the server has ended with {status}; log:\n{}", self.log());
        }
        process.end(Signal::SIGKILL);
        Ok(())
    }

    /// Keeps the directory for debugging.
    pub(crate) fn keep(&mut self) -> &Path {
        self.folder.disable_cleanup(true);
        self.folder.path()
    }
}

/// Runs `work` to completion on a thread in the host's network namespace. Ctrl-C and SIGTERM become errors, so that
/// cleanup runs.
pub(crate) fn on<T: Send>(host: &Host, work: impl Future<Output = anyhow::Result<T>> + Send) -> anyhow::Result<T> {
    let namespace = host.network_namespace();
    let on_host = move || {
        setns(namespace, CloneFlags::CLONE_NEWNET).context("cannot enter the host's namespace")?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let mut told = signal(SignalKind::terminate())?;
            tokio::select! {
                done = work => done,
                asked = tokio::signal::ctrl_c() => { asked?; Err(Interrupted.into()) }
                _ = told.recv() => Err(Interrupted.into()),
            }
        })
    };
    std::thread::scope(|scope| match scope.spawn(on_host).join() {
        Ok(done) => done,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}
