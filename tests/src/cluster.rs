//! A test cluster of real rk processes: a server, further servers and agents, each with its own host and directories.

use crate::disk::Disk;
use crate::effects;
use crate::host::{Host, Network};
use crate::kubectl::Kubectl;
use crate::process::Background;
use nix::sys::signal::Signal;
use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// The startup timeout on a busy machine. The benchmarks measure the real startup time.
pub const START: Duration = Duration::from_secs(60);

/// One rk process with its host and directories.
#[derive(Debug)]
pub struct Machine {
    /// The node name and server name.
    pub name: String,
    pub host: Host,
    pub folder: PathBuf,
    /// `None` while stopped.
    pub process: Option<Background>,
    arguments: Vec<String>,
    disk: Option<Disk>,
    /// Why the final audit does not compare this machine with the API.
    audit_exemption: Option<&'static str>,
}

/// A server machine.
pub type Server = Machine;

/// Dropping the cluster runs the [audit of effects](crate::effects), unless the test has already failed.
///
/// Fields are declared in drop order: processes, then directories, then the network.
#[derive(Debug)]
pub struct Cluster {
    pub server: Server,
    /// Servers that joined the first one.
    pub servers: Vec<Server>,
    pub agents: Vec<Machine>,
    folder: TempDir,
    network: Network,
}

impl Machine {
    fn new(host: Host, folder: PathBuf, arguments: Vec<String>) -> Self {
        std::fs::create_dir_all(&folder).expect("make the machine's folder");
        let name = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Self { name, host, folder, process: None, arguments, disk: None, audit_exemption: None }
    }

    /// kubectl on this machine, against its own server.
    pub fn kubectl<T>(&self, use_it: impl FnOnce(&Kubectl<'_>) -> T) -> T {
        let kubeconfig = self.kubeconfig();
        use_it(&Kubectl { host: Some(&self.host), kubeconfig: &kubeconfig })
    }

    /// Starts a machine that is expected to exit with an error, and returns its log.
    pub fn refused(&mut self) -> String {
        self.start();
        self.ends_by_itself()
    }

    /// Waits until rk exits with an error. Returns its log and starts a new one.
    pub fn ends_by_itself(&mut self) -> String {
        let process = self.process.as_mut().expect("it was started");
        let status = crate::until("rk ends by itself", START, || process.ended().ok_or("it runs"));
        assert!(!status.success(), "{status}");
        let log = self.log();
        self.process = None;
        std::fs::remove_file(self.folder.join("rk.log")).expect("start a new log");
        log
    }

    /// Waits until this server's API is ready.
    pub fn api_answers(&self) {
        // curl takes a third of kubectl's CPU time.
        crate::until(&format!("{} has started", self.name), START, || {
            let kubeconfig = std::fs::read_to_string(self.kubeconfig()).map_err(|error| error.to_string())?;
            let url = kubeconfig.lines().find_map(|line| line.trim().strip_prefix("server: ")).ok_or("no URL")?;
            let mut curl = self.host.command("curl");
            curl.args(["--silent", "--show-error", "--insecure", "--noproxy", "*", "--max-time", "10"]);
            curl.args(["--write-out", " %{http_code}", &format!("{url}/readyz")]);
            let response = crate::process::check(&mut curl, None).map_err(|error| format!("{error:#}"))?;
            // The server may refuse anonymous requests.
            if response.ends_with(" 200") || response.ends_with(" 401") { Ok(()) } else { Err(response) }
        });
        self.kubectl(|kubectl| kubectl.until(START, &["get", "--raw", "/readyz"], |text| text == "ok"));
    }

    /// An `rk member` command on this machine, against its own server.
    pub fn member(&self, arguments: &[&str]) -> Command {
        let mut command = self.rk(&["member"]);
        command.args(arguments).arg("--kubeconfig").arg(self.kubeconfig());
        command
    }

    /// An `rk snapshot` command on this machine.
    pub fn snapshot(&self, arguments: &[&str]) -> Command {
        let mut command = self.rk(&["snapshot"]);
        command.arg("--data-dir").arg(self.data_dir()).args(["--node-name", &self.name]).args(arguments);
        command.env("KUBECONFIG", self.kubeconfig());
        command
    }

    /// This server's URL.
    pub fn url(&self) -> String {
        format!("https://{}:6443", self.host.address)
    }

    /// An rk command on this host.
    pub fn rk(&self, arguments: &[&str]) -> Command {
        let mut command = self.host.command(crate::rk());
        command.args(arguments);
        command
    }

    pub fn start(&mut self) {
        self.start_executable(&crate::rk());
    }

    /// Starts another executable of rk, as after an upgrade.
    pub fn start_executable(&mut self, executable: &Path) {
        let mut command = self.host.command(executable);
        command.args(&self.arguments);
        self.process = Some(Background::start(command, &self.folder.join("rk.log")));
    }

    /// Starts rk with `directory` at the front of its `PATH`.
    pub fn start_with_programs(&mut self, directory: &Path) {
        let path = format!("{}:{}", directory.display(), std::env::var("PATH").unwrap_or_default());
        let mut command = self.host.command(crate::rk());
        command.args(&self.arguments).env("PATH", path);

        self.process = Some(Background::start(command, &self.folder.join("rk.log")));
    }

    /// Removes the flags with this prefix for the next start.
    pub fn drop_flags(&mut self, beginning: &str) {
        self.arguments.retain(|flag| !flag.starts_with(beginning));
    }

    /// Adds a flag for the next start. It overrides an earlier value.
    pub fn set_flag(&mut self, flag: &str) {
        self.arguments.push(flag.to_owned());
    }

    /// The last value of a flag that was given as `--name=value`.
    pub(crate) fn flag(&self, name: &str) -> Option<&str> {
        let prefix = format!("--{name}=");
        self.arguments.iter().rev().find_map(|flag| flag.strip_prefix(&prefix))
    }

    /// Keeps the final audit from comparing this machine with the API. Use it only if the test ends in a state in which
    /// they must differ.
    pub fn exempt_from_audit(&mut self, reason: &'static str) {
        self.audit_exemption = Some(reason);
    }

    pub(crate) fn audit_exemption(&self) -> Option<&'static str> {
        self.audit_exemption
    }

    pub fn stop(&mut self, signal: Signal) {
        if let Some(mut process) = self.process.take() {
            process.end(signal);
        }
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.folder.join("rk.log")).unwrap_or_default()
    }

    /// The network namespace of a pod on this machine.
    ///
    /// # Panics
    /// When it cannot be opened.
    pub fn pod_namespace(&self, uid: &str) -> File {
        File::open(self.folder.join("run/netns").join(uid)).expect("open the pod's namespace")
    }

    pub fn data_dir(&self) -> PathBuf {
        self.folder.join("data")
    }

    #[doc(hidden)]
    pub fn cgroup_root(&self) -> String {
        cgroup_root(&self.folder)
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.folder.join("rk.yaml")
    }

    /// Writes the busybox test image to the directory that is imported at startup.
    pub fn lay_down_busybox(&self) {
        let images = self.data_dir().join("agent/images");
        std::fs::create_dir_all(&images).expect("make the images folder");
        crate::image::busybox(&images.join("busybox.tar"), crate::image::NAME);
    }

    /// Puts the data directory on a disk of its own. Call it before the first start.
    pub fn use_own_disk(&mut self) {
        self.disk = Some(Disk::new(&self.data_dir()));
    }

    /// Kills rk and its pods, and drops all unwritten data and the state directory.
    ///
    /// # Panics
    /// Without [`Machine::use_own_disk`].
    pub fn cut_power(&mut self) {
        self.stop(Signal::SIGKILL);

        let disk = self.disk.as_ref().expect("the machine has its own disk");
        disk.lose_unwritten_data(&mut self.kill_all());

        // The directory does not exist if rk has not run since the last power failure.
        let state = self.folder.join("run");
        if state.exists() {
            std::fs::remove_dir_all(state).expect("delete the state directory");
        }
    }

    /// Removes every pod, container, mount, link and cgroup this machine still has.
    fn clear(&mut self) {
        self.stop(Signal::SIGKILL);
        if let Err(error) = crate::process::check(&mut self.kill_all(), None) {
            eprintln!("{error:#}");
        }
    }

    /// Stops everything on this machine and deletes its data directory and kubeconfig, as a new disk does.
    pub fn wipe(&mut self) {
        self.clear();
        std::fs::remove_dir_all(self.data_dir()).expect("delete the data directory");
        // An agent has no kubeconfig.
        drop(std::fs::remove_file(self.kubeconfig()));
    }

    /// `rk kill-all` for this machine, not yet run.
    pub fn kill_all(&self) -> Command {
        let mut command = self.rk(&["kill-all"]);
        command.arg("--data-dir").arg(self.data_dir()).arg("--state-dir").arg(self.folder.join("run"));
        command.args(["--cgroup-root", &cgroup_root(&self.folder)]);
        command
    }
}

fn cgroup_root(folder: &Path) -> String {
    let name = |path: Option<&Path>| path.and_then(Path::file_name).unwrap_or_default().to_string_lossy().into_owned();
    format!("/rk-test-{}-{}", name(folder.parent()).trim_start_matches('.'), name(Some(folder)))
}

fn directory_flags(folder: &Path) -> Vec<String> {
    let path = |name: &str| folder.join(name).display().to_string();
    let flag = |name: &str, value: String| format!("--{name}={value}");
    vec![
        flag("data-dir", path("data")),
        flag("state-dir", path("run")),
        flag("registries", path("registries.yaml")),
        flag("log-dir", path("log")),
        flag("kubelet-dir", path("kubelet")),
        flag("cgroup-root", cgroup_root(folder)),
    ]
}

impl Cluster {
    /// Starts a server with the `extra` flags, and waits until its API is ready.
    pub fn start(extra: &[&str]) -> Self {
        let mut cluster = Self::prepare(extra);
        cluster.server.start();
        cluster.api_answers();
        cluster
    }

    /// A started server whose node is Ready, with the busybox test image.
    pub fn ready() -> Self {
        Self::ready_with(&[])
    }

    /// Like [`Cluster::ready`], with the `extra` flags.
    pub fn ready_with(extra: &[&str]) -> Self {
        let mut cluster = Self::prepare(extra).with_busybox();
        cluster.server.start();
        cluster.api_answers();
        cluster.node_ready("server");
        cluster
    }

    /// A server that is not started yet.
    pub fn prepare(extra: &[&str]) -> Self {
        let folder = tempfile::Builder::new().prefix("rk").tempdir_in("/tmp").expect("make a temporary folder");
        let mut network = Network::new();
        let place = folder.path().join("server");
        let kubeconfig = format!("--write-kubeconfig={}", place.join("rk.yaml").display());
        let mut arguments = vec!["server".to_owned(), "--node-name=server".to_owned(), kubeconfig];
        arguments.extend(directory_flags(&place));
        arguments.extend(extra.iter().map(|&flag| flag.to_owned()));
        let server = Machine::new(network.host(), place, arguments);
        Self { server, servers: Vec::new(), agents: Vec::new(), folder, network }
    }

    /// Waits until the API is ready.
    pub fn api_answers(&self) {
        self.server.api_answers();
    }

    /// Waits until a node is Ready.
    pub fn node_ready(&self, name: &str) {
        let path = "-o=jsonpath={.status.conditions[?(@.type=='Ready')].status}";
        self.kubectl(|kubectl| kubectl.until(START, &["get", "node", name, path], |text| text == "True"));
    }

    /// Prepares a server on a new host that will join through the first server. It is not started.
    pub fn further_server(&mut self, name: &str, extra: &[&str]) -> &mut Server {
        let token = std::fs::read_to_string(self.server.data_dir().join("server/token")).expect("read the token");
        let place = self.folder.path().join(name);
        let mut arguments = vec!["server".to_owned(), format!("--node-name={name}")];
        arguments.push(format!("--write-kubeconfig={}", place.join("rk.yaml").display()));
        arguments.push(format!("--server={}", self.server.url()));
        arguments.push(format!("--token={}", token.trim()));
        arguments.extend(directory_flags(&place));
        arguments.extend(extra.iter().map(|&flag| flag.to_owned()));
        let machine = Machine::new(self.network.host(), place, arguments);
        self.servers.push(machine);
        self.servers.last_mut().expect("just pushed")
    }

    /// Starts a joining server, and waits until its API is ready.
    pub fn join_server(&mut self, name: &str, extra: &[&str]) -> &mut Server {
        let server = self.further_server(name, extra);
        server.start();
        server.api_answers();
        server
    }

    /// All servers, starting with the first.
    pub fn all_servers(&mut self) -> impl Iterator<Item = &mut Server> {
        std::iter::once(&mut self.server).chain(&mut self.servers)
    }

    /// All servers and agents.
    pub fn machines(&self) -> impl Iterator<Item = &Machine> {
        std::iter::once(&self.server).chain(&self.servers).chain(&self.agents)
    }

    /// Runs the final audit now, for a test whose last steps stop the cluster.
    pub fn audit_early(&mut self) {
        effects::audit(self);

        let machines = std::iter::once(&mut self.server).chain(&mut self.servers).chain(&mut self.agents);
        machines.for_each(|machine| machine.exempt_from_audit("it was audited earlier"));
    }

    /// Starts an agent named `name` on its own host, with the server's token.
    pub fn agent(&mut self, name: &str, extra: &[&str]) -> &mut Machine {
        self.agent_with(name, extra, |_| {})
    }

    /// Like [`Cluster::agent`], but `prepare` can write files before the agent starts.
    pub fn agent_with(&mut self, name: &str, extra: &[&str], prepare: impl FnOnce(&Machine)) -> &mut Machine {
        let machine = self.prepare_agent(name, extra);
        prepare(machine);
        machine.start();
        machine
    }

    /// Prepares an agent on a new host. It is not started.
    pub fn prepare_agent(&mut self, name: &str, extra: &[&str]) -> &mut Machine {
        let token = std::fs::read_to_string(self.server.data_dir().join("server/node-token")).expect("read the token");
        let place = self.folder.path().join(name);
        let mut arguments = vec!["agent".to_owned(), format!("--node-name={name}")];
        arguments.push(format!("--server=https://{}:6443", self.server.host.address));
        arguments.push(format!("--token={}", token.trim()));
        arguments.extend(directory_flags(&place));
        arguments.extend(extra.iter().map(|&flag| flag.to_owned()));
        self.agents.push(Machine::new(self.network.host(), place, arguments));
        self.agents.last_mut().expect("just pushed")
    }

    /// Runs kubectl on the server's host.
    pub fn kubectl<T>(&self, use_it: impl FnOnce(&Kubectl<'_>) -> T) -> T {
        let kubeconfig = self.server.kubeconfig();
        use_it(&Kubectl { host: Some(&self.server.host), kubeconfig: &kubeconfig })
    }

    /// The server of that name.
    ///
    /// # Panics
    /// When there is none.
    pub fn named(&mut self, name: &str) -> &mut Server {
        self.all_servers().find(|server| server.name == name).expect("there is such a server")
    }

    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Adds a host without rk to the network.
    pub fn client_host(&mut self) -> Host {
        self.network.host()
    }

    /// Puts the busybox test image, `rk.local/busybox:test`, in the server's images directory.
    pub fn with_busybox(self) -> Self {
        self.server.lay_down_busybox();
        self
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Benchmarks and fault-injection runs have their own checks.
        let is_audited = !std::thread::panicking() && crate::is_test();
        let audit = is_audited.then(|| catch_unwind(AssertUnwindSafe(|| effects::audit(self))));

        if matches!(audit, Some(Err(_))) {
            self.machines().filter_map(|machine| machine.process.as_ref()).for_each(Background::tell_log);
        }

        self.agents.iter_mut().for_each(Machine::clear);
        self.servers.iter_mut().for_each(Machine::clear);
        self.server.clear();

        match audit {
            Some(Ok(())) => self.machines().for_each(effects::assert_nothing_is_left),
            Some(Err(panic)) => resume_unwind(panic),
            None => {}
        }
    }
}
