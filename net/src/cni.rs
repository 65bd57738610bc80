//! Third-party pod networks: the runtime side of the CNI specification, 0.3.0 to 1.1.0.
//!
//! [`Cni`] runs the plugins of a [`Network`] for a pod, persists their configuration and results (`records`), and
//! passes both again when the pod is deleted. If a [`NetworkAttachment`] allows it, rk uses its built-in implementation
//! of `bridge`, `macvlan`, `ipvlan`, `vlan` and `host-device` (`secondary_interfaces`) instead of a plugin binary.
//!
//! Invariants: a record is on disk before the first plugin runs; plugins are killed after a timeout, and none survives
//! the next start of rk; their output is bounded. `node` makes all calls for a pod from that pod's own task.

mod exec;
mod network;
mod records;

pub use crate::compat::in_cni::*;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

pub use self::network::{Network, NetworkError};

use self::network::{is_name, kind_of};
use self::records::{AttachmentRecord, Records};
use crate::error::NetError;
use crate::links::{NetlinkContext as _, raise_loopback};
use crate::netns::Netns;
use crate::secondary_interfaces::{self, Device, ExtraError};

/// Plugins may wait for their daemon or for a remote IPAM service.
const ADD_DEL_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for all other commands.
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, thiserror::Error)]
pub enum CniError {
    #[error("plugin type={kind:?} name={network:?} failed ({}): {reason}", verb.to_lowercase())]
    Plugin { kind: String, network: String, verb: &'static str, reason: String },
    #[error("network {network}: CNI plugin {kind} not found in {places}")]
    NoPlugin { network: String, kind: String, places: String },
    #[error("network {network}")]
    Extra { network: String, source: ExtraError },
    #[error("invalid pod ID {0:?}")]
    Id(String),
    #[error(transparent)]
    Net(#[from] NetError),
}

/// An interface to add to a pod, and its network.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NetworkAttachment {
    /// The interface name inside the pod.
    pub interface: String,
    pub network: Network,
    /// Whether rk may use its built-in implementation of a plugin.
    pub own: bool,
    /// `CNI_ARGS`.
    pub args: Vec<(String, String)>,
    /// `runtimeConfig` values, such as `portMappings`, for plugins that declare the capability.
    pub runtime: Map<String, Value>,
}

/// An interface that has been added to a pod.
#[derive(Clone, Debug, PartialEq)]
pub struct AttachedInterface {
    pub interface: String,
    pub network: String,
    pub ips: Vec<IpNet>,
    pub mac: Option<String>,
    pub dns: Value,
}

/// See the module's documentation. Cheap to clone.
#[derive(Clone)]
pub struct Cni {
    inner: Arc<Inner>,
}

struct Inner {
    host: Netns,
    programs: Vec<PathBuf>,
    records: Records,
}

impl std::fmt::Debug for Cni {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cni").field("programs", &self.inner.programs).finish_non_exhaustive()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CniCommand {
    Add,
    Del,
    Check,
    Version,
    Status,
    Gc,
}

impl CniCommand {
    fn name(self) -> &'static str {
        match self {
            Self::Add => "ADD",
            Self::Del => "DEL",
            Self::Check => "CHECK",
            Self::Version => "VERSION",
            Self::Status => "STATUS",
            Self::Gc => "GC",
        }
    }

    fn timeout(self) -> Duration {
        if matches!(self, Self::Add | Self::Del) { ADD_DEL_TIMEOUT } else { QUERY_TIMEOUT }
    }
}

/// The pod that a plugin is called for.
#[derive(Clone, Copy)]
struct CallTarget<'a> {
    pod: &'a str,
    /// `None` if the namespace no longer exists.
    netns: Option<&'a Path>,
    attachment: &'a NetworkAttachment,
}

impl Cni {
    /// Operates in the network namespace of the calling thread. `programs` lists the plugin directories in search
    /// order; `records` is the directory for attachment records.
    pub fn open(programs: Vec<PathBuf>, records: PathBuf) -> Result<Self, NetError> {
        let (host, records) = (Netns::current()?, Records::open(records)?);
        let cni = Self { inner: Arc::new(Inner { host, programs, records }) };
        let pods = cni.inner.records.pods().into_iter().filter(|pod| !cni.is_complete(pod));
        exec::kill_orphans(&cni.cni_path(), &pods.collect::<Vec<_>>());
        Ok(cni)
    }

    /// Adds an interface to the pod. After an error, [`Cni::disconnect`] removes whatever was created.
    pub async fn connect(
        &self,
        pod: &str,
        netns: &Path,
        wire: NetworkAttachment,
    ) -> Result<AttachedInterface, CniError> {
        if !is_name(pod) {
            return Err(CniError::Id(pod.to_owned()));
        }
        self.inner.records.begin(pod, netns, wire.clone())?;
        let (at, mut result) = (CallTarget { pod, netns: Some(netns), attachment: &wire }, None);
        for plugin in &wire.network.plugins {
            let response = self.call(CniCommand::Add, at, plugin, result.as_ref()).await?;
            // A chained plugin may print no result.
            result = if response.is_null() { result } else { Some(response) };
        }
        let result = result.unwrap_or_else(|| json!({}));
        self.inner.records.set_result(pod, &result)?;
        Ok(attached_interface(&wire, &result))
    }

    /// Marks the pod's network setup as complete.
    pub fn complete(&self, pod: &str) -> Result<(), CniError> {
        Ok(self.inner.records.complete(pod)?)
    }

    /// Whether the pod's network setup was completed during the current boot.
    pub fn is_complete(&self, pod: &str) -> bool {
        self.inner.records.is_complete(pod)
    }

    /// Brings up the pod's loopback interface, which a network's plugins do not do.
    pub async fn begin(&self, netns: &Path) -> Result<(), CniError> {
        let doing = || "bring up a pod's loopback interface".to_owned();
        let route = Netns::open(netns)?.route().doing(doing)?;
        Ok(raise_loopback(&route).await.doing(doing)?)
    }

    /// The pod's interfaces in creation order, or `None` until setup is complete.
    pub fn wires(&self, pod: &str) -> Option<Vec<AttachedInterface>> {
        let record = self.inner.records.get(pod).filter(|_| self.is_complete(pod))?;
        Some(
            record
                .wires
                .iter()
                .filter_map(|held| Some(attached_interface(&held.wire, held.result.as_ref()?)))
                .collect(),
        )
    }

    /// Removes the pod's interfaces, newest first. Call it while the pod's namespace still exists, so that host devices
    /// get their names back. Succeeds if the pod has no interfaces.
    pub async fn disconnect(&self, pod: &str) -> Result<(), CniError> {
        let Some(record) = self.inner.records.get(pod) else { return Ok(()) };
        self.inner.records.begin_removal(pod);
        for AttachmentRecord { wire: attachment, result } in record.wires.iter().rev() {
            let at = CallTarget { pod, netns: record.netns(), attachment };
            for plugin in attachment.network.plugins.iter().rev() {
                self.call(CniCommand::Del, at, plugin, result.as_ref()).await?;
            }
            self.inner.records.removed(pod);
        }
        Ok(())
    }

    /// Runs CNI CHECK and returns the pods that fail it.
    pub async fn check(&self) -> Vec<(String, CniError)> {
        let mut wrong = Vec::new();
        for pod in self.inner.records.pods().into_iter().filter(|pod| self.is_complete(pod)) {
            if let Err(error) = self.check_one(&pod).await {
                wrong.push((pod, error));
            }
        }
        wrong
    }

    async fn check_one(&self, pod: &str) -> Result<(), CniError> {
        let Some(record) = self.inner.records.get(pod) else { return Ok(()) };
        for AttachmentRecord { wire: attachment, result } in
            record.wires.iter().filter(|held| held.wire.network.can_check())
        {
            let at = CallTarget { pod, netns: record.netns(), attachment };
            for plugin in &attachment.network.plugins {
                self.call(CniCommand::Check, at, plugin, result.as_ref()).await?;
            }
        }
        Ok(())
    }

    /// Checks that the network is ready for pods: its plugins exist and support its version, and those that implement
    /// STATUS succeed.
    pub async fn status(&self, network: &Network) -> Result<(), CniError> {
        for plugin in &network.plugins {
            let program = self.program(network, kind_of(plugin))?;
            let request = network.request(plugin, &Map::new(), None);
            let output = self.run(CniCommand::Version, network, &program, &[], &request).await?;
            if let Some(known) = output["supportedVersions"].as_array()
                && !known.iter().any(|version| version == network.version())
            {
                let known = known.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(", ");
                return Err(CniError::Plugin {
                    kind: kind_of(plugin).to_owned(),
                    network: network.name.clone(),
                    verb: CniCommand::Version.name(),
                    reason: format!("cniVersion {} is not supported; the plugin supports {known}", network.version()),
                });
            }
            if network.has_status() {
                self.run(CniCommand::Status, network, &program, &[], &request).await?;
            }
        }
        Ok(())
    }

    /// Removes the interfaces of all pods not in `alive` and returns the failures. Used for cleanup after a restart;
    /// the next cleanup retries the failures.
    pub async fn retain(&self, alive: &BTreeSet<String>) -> Vec<(String, CniError)> {
        let mut left = Vec::new();
        for pod in self.inner.records.pods().into_iter().filter(|pod| !alive.contains(pod)) {
            if let Err(error) = self.disconnect(&pod).await {
                left.push((pod, error));
            }
        }
        left
    }

    /// Runs CNI GC, if the network supports it, to release the resources of pods that disappeared without a DEL.
    pub async fn collect(&self, network: &Network) -> Result<(), CniError> {
        if !network.supports_gc() {
            return Ok(());
        }
        let records =
            self.inner.records.pods().into_iter().filter_map(|pod| Some((self.inner.records.get(&pod)?, pod)));
        let valid: Vec<Value> = records
            .flat_map(|(record, pod)| record.wires.into_iter().map(move |held| (pod.clone(), held.wire)))
            .filter(|(_, wire)| wire.network.name() == network.name())
            .map(|(pod, wire)| json!({"containerID": pod, "ifname": wire.interface}))
            .collect();
        for plugin in &network.plugins {
            let program = self.program(network, kind_of(plugin))?;
            let mut request = network.request(plugin, &Map::new(), None);
            request.insert("cni.dev/valid-attachments".to_owned(), json!(valid));
            self.run(CniCommand::Gc, network, &program, &[], &request).await?;
        }
        Ok(())
    }

    /// Moves the pod's default route to `interface`. Traffic to `inside` keeps its previous route.
    pub async fn lead_out(
        &self,
        netns: &Path,
        interface: &str,
        gateways: &[IpAddr],
        inside: &[IpNet],
    ) -> Result<(), CniError> {
        Ok(secondary_interfaces::set_default_route(&Netns::open(netns)?, interface, gateways, inside).await?)
    }

    async fn call(
        &self,
        verb: CniCommand,
        at: CallTarget<'_>,
        plugin: &Map<String, Value>,
        previous: Option<&Value>,
    ) -> Result<Value, CniError> {
        let network = &at.attachment.network;
        let request = network.request(plugin, &at.attachment.runtime, previous);
        let device = at.attachment.own.then(|| Device::from_request(&request));
        if let Some(Ok(device)) = &device {
            let made = Box::pin(self.call_builtin(verb, at, device)).await;
            return made.map_err(|source| CniError::Extra { network: network.name.clone(), source });
        }
        let program = match (self.program(network, kind_of(plugin)), device) {
            (Ok(program), _) => program,
            // Either nothing was created, or the network was replaced and its plugin is gone.
            (Err(error), _) if verb == CniCommand::Del => {
                tracing::debug!(pod = at.pod, %error, "skipping CNI DEL for pod: plugin not found");
                return Ok(Value::Null);
            }
            // The built-in plugin would have handled this, except for an unsupported option.
            (Err(_), Some(Err(source))) if !matches!(source, ExtraError::Kind(_)) => {
                return Err(CniError::Extra { network: network.name.clone(), source });
            }
            (Err(error), _) => return Err(error),
        };
        let args: Vec<String> = at.attachment.args.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let environment = [
            ("CNI_CONTAINERID", at.pod.to_owned()),
            ("CNI_NETNS", at.netns.map(|path| path.display().to_string()).unwrap_or_default()),
            ("CNI_IFNAME", at.attachment.interface.clone()),
            ("CNI_ARGS", args.join(";")),
        ];
        self.run(verb, network, &program, &environment, &request).await
    }

    async fn call_builtin(&self, verb: CniCommand, at: CallTarget<'_>, device: &Device) -> Result<Value, ExtraError> {
        let owner = secondary_interfaces::Owner { pod: at.pod, interface: &at.attachment.interface };
        let netns = at.netns.map(Netns::open).transpose()?;
        match (verb, netns) {
            (CniCommand::Add, Some(netns)) => {
                let path = at.netns.map(|path| path.display().to_string()).unwrap_or_default();
                let made = device.add(&self.inner.host, &netns, owner).await?;
                Ok(made.result(at.attachment.network.version(), &at.attachment.interface, &path))
            }
            (CniCommand::Check, Some(netns)) => device.check(&netns, owner).await.map(|()| Value::Null),
            (CniCommand::Del, netns) => {
                device.remove(&self.inner.host, netns.as_ref(), owner).await.map(|()| Value::Null)
            }
            _ => Ok(Value::Null),
        }
    }

    fn program(&self, network: &Network, kind: &str) -> Result<PathBuf, CniError> {
        let mut found = self.inner.programs.iter().map(|dir| dir.join(kind));
        found.find(|path| path.is_file()).ok_or_else(|| CniError::NoPlugin {
            network: network.name.clone(),
            kind: kind.to_owned(),
            places: self.cni_path(),
        })
    }

    fn cni_path(&self) -> String {
        self.inner.programs.iter().map(|dir| dir.display().to_string()).collect::<Vec<_>>().join(":")
    }

    async fn run(
        &self,
        verb: CniCommand,
        network: &Network,
        program: &Path,
        environment: &[(&str, String)],
        request: &Map<String, Value>,
    ) -> Result<Value, CniError> {
        let common = [("CNI_COMMAND", verb.name().to_owned()), ("CNI_PATH", self.cni_path())];
        let environment: Vec<(&str, String)> = common.iter().chain(environment).cloned().collect();
        let request = Value::Object(request.clone()).to_string();
        let response = exec::run(program, &environment, request.as_bytes(), verb.timeout()).await;
        let read = response.and_then(|response| parse_output(verb, &response));
        read.map_err(|reason| CniError::Plugin {
            kind: program.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            network: network.name.clone(),
            verb: verb.name(),
            reason,
        })
    }
}

/// Parses a plugin's output into its result or its error message.
fn parse_output(verb: CniCommand, response: &exec::PluginOutput) -> Result<Value, String> {
    let output = serde_json::from_slice::<Value>(&response.output);
    if response.succeeded {
        // Other commands return no result.
        let blank = response.output.iter().all(u8::is_ascii_whitespace);
        return if !matches!(verb, CniCommand::Add | CniCommand::Version) || blank {
            Ok(Value::Null)
        } else {
            output.map_err(|e| format!("plugin output is not valid JSON: {e}"))
        };
    }
    let output = output.unwrap_or_default();
    let text = |key: &str| output.get(key).and_then(Value::as_str).filter(|text| !text.is_empty());
    let Some(message) = text("msg") else {
        let stderr = String::from_utf8_lossy(&response.stderr);
        return Err(shortened(if stderr.trim().is_empty() { "no error output" } else { stderr.trim() }));
    };
    let details = text("details").map(|details| format!("; {details}")).unwrap_or_default();
    let code = output.get("code").map(|code| format!(" (code {code})")).unwrap_or_default();
    Err(shortened(&format!("{message}{details}")) + &code)
}

/// Truncates the text to fit into an event.
fn shortened(text: &str) -> String {
    const MAX_MESSAGE_CHARS: usize = 600;
    if text.chars().count() <= MAX_MESSAGE_CHARS {
        text.to_owned()
    } else {
        text.chars().take(MAX_MESSAGE_CHARS).chain(['…']).collect()
    }
}

fn attached_interface(wire: &NetworkAttachment, result: &Value) -> AttachedInterface {
    let list = |key: &str| result.get(key).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let interfaces = list("interfaces");
    let is_inside = |interface: &Value| interface["sandbox"].as_str().is_some_and(|sandbox| !sandbox.is_empty());
    // The result may also list addresses of host-side interfaces.
    let of_pod = |ip: &&Value| {
        let index = ip.get("interface").and_then(Value::as_u64).and_then(|index| usize::try_from(index).ok());
        index.and_then(|index| interfaces.get(index)).is_none_or(is_inside)
    };
    let address = |ip: &Value| ip["address"].as_str()?.parse().ok();
    let own = interfaces.iter().find(|one| is_inside(one) && one["name"] == wire.interface.as_str());
    AttachedInterface {
        interface: wire.interface.clone(),
        network: wire.network.name.clone(),
        ips: list("ips").iter().filter(of_pod).filter_map(address).collect(),
        mac: own.and_then(|one| Some(one["mac"].as_str()?.to_owned())),
        dns: result.get("dns").cloned().unwrap_or_else(|| json!({})),
    }
}

/// Tests with shell scripts as CNI plugins that record their input.
#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::{Read as _, Write as _};
    use std::os::unix::fs::PermissionsExt as _;
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::{Child, Command, Stdio};

    use super::*;

    /// Records its command and stdin, and replies as `answer` specifies.
    const PLUGIN: &str = "#!/bin/sh\n\
    request=$(cat)\n\
    echo \"$CNI_COMMAND $CNI_CONTAINERID $CNI_IFNAME $CNI_ARGS ${0##*/} $request\" >>\"${0%/*}/log\"\n\
    test ! -e \"$0.fails\" || { cat \"$0.fails\"; exit 1; }\n\
    test \"$CNI_COMMAND\" != VERSION || test ! -e \"$0.versions\" || cat \"$0.versions\"\n\
    test \"$CNI_COMMAND\" != ADD || cat \"$0.answer\"\n";

    struct Fixture {
        dir: tempfile::TempDir,
    }

    impl Fixture {
        fn new() -> Self {
            Self { dir: tempfile::tempdir().unwrap() }
        }

        fn plugin(&self, name: &str, answer: &str) {
            let (path, text) = (self.dir.path().join(name), self.dir.path().join("plugin"));
            fs::write(&text, PLUGIN).unwrap();
            // Copy in a child process: a file open for writing cannot be executed, and concurrent tests could inherit
            // the descriptor.
            let made = std::process::Command::new("install").args(["-m", "755"]).args([&text, &path]).status().unwrap();
            assert!(made.success());
            fs::write(path.with_extension("answer"), answer).unwrap();
        }

        fn open(&self) -> Cni {
            Cni::open(vec![self.dir.path().to_owned()], self.dir.path().join("records")).unwrap()
        }

        /// Returns the plugins that were called, each with its CNI command.
        fn calls(&self) -> Vec<String> {
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            let call = |line: &str| {
                let words: Vec<&str> = line.split(' ').collect();
                format!("{} {}", words[0], words[4])
            };
            log.lines().map(call).collect()
        }
    }

    fn wire(network: &str) -> NetworkAttachment {
        NetworkAttachment {
            interface: "eth0".into(),
            network: Network::parse(network, "lab").unwrap(),
            own: false,
            args: vec![("K8S_POD_NAME".into(), "web".into())],
            runtime: Map::new(),
        }
    }

    const TWO: &str = r#"{"cniVersion": "1.0.0", "plugins": [{"type": "first"}, {"type": "second"}]}"#;
    const ANSWER: &str = r#"{"cniVersion": "1.0.0", "interfaces": [{"name": "veth1"}, {"name": "eth0", "mac": "0a:58:0a:01:00:05",
    "sandbox": "/proc/self/ns/net"}], "ips": [{"address": "10.1.0.5/24", "interface": 1}, {"address": "10.1.0.1/24", "interface": 0}]}"#;

    #[tokio::test]
    async fn passes_previous_result_to_del_after_restart() {
        let bench = Fixture::new();
        bench.plugin("first", ANSWER);
        bench.plugin("second", ANSWER);
        let cni = bench.open();
        let netns = Path::new("/proc/self/ns/net");
        let wired = cni.connect("pod-1", netns, wire(TWO)).await.unwrap();
        assert_eq!(wired.ips, ["10.1.0.5/24".parse().unwrap()]);
        assert_eq!(wired.mac.as_deref(), Some("0a:58:0a:01:00:05"));
        assert_eq!(cni.wires("pod-1"), None, "more may have been wanted");
        cni.complete("pod-1").unwrap();
        let mode = fs::metadata(bench.dir.path().join("records/pod-1.json")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);

        let cni = bench.open();
        assert_eq!(cni.wires("pod-1"), Some(vec![wired]));
        assert!(cni.retain(&BTreeSet::from(["pod-1".to_owned()])).await.is_empty());
        assert!(cni.check().await.is_empty());
        assert!(cni.retain(&BTreeSet::new()).await.is_empty());
        assert_eq!(cni.wires("pod-1"), None);
        assert_eq!(
            bench.calls(),
            ["ADD first", "ADD second", "CHECK first", "CHECK second", "DEL second", "DEL first"]
        );
        let log = fs::read_to_string(bench.dir.path().join("log")).unwrap();
        let told: Vec<bool> = log.lines().map(|line| line.contains("prevResult")).collect();
        assert_eq!(told, [false, true, true, true, true, true]);
        assert!(log.starts_with("ADD pod-1 eth0 K8S_POD_NAME=web first {"), "{log}");
    }

    #[tokio::test]
    async fn kills_orphaned_plugin_before_cleanup() {
        let bench = Fixture::new();
        bench.plugin("first", ANSWER);
        let cni = bench.open();
        for pod in ["half", "whole"] {
            cni.connect(pod, Path::new("/proc/self/ns/net"), wire(r#"{"type": "first"}"#)).await.unwrap();
        }
        cni.complete("whole").unwrap();
        let begin = |pod: &str| -> Child {
            let mut command = Command::new("cat");
            command.env("CNI_PATH", bench.dir.path()).env("CNI_CONTAINERID", pod);
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            // A reply proves that it is running.
            child.stdin.as_mut().unwrap().write_all(b"x").unwrap();
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            child
        };
        let mut begun = ["half", "whole"].map(begin);
        drop(bench.open());
        // Closing stdin makes the survivors exit.
        let ends = begun.each_mut().map(|child| child.wait().unwrap().signal());
        assert_eq!(ends, [Some(9), None]);
    }

    #[tokio::test]
    async fn reports_plugin_error_and_rolls_back() {
        let bench = Fixture::new();
        bench.plugin("first", ANSWER);
        bench.plugin("second", ANSWER);
        let fails = bench.dir.path().join("second.fails");
        fs::write(&fails, r#"{"code": 11, "msg": "try again later", "details": "no lease"}"#).unwrap();
        let cni = bench.open();
        let error = cni.connect("a", Path::new("/proc/self/ns/net"), wire(TWO)).await.unwrap_err().to_string();
        assert_eq!(error, r#"plugin type="second" name="lab" failed (add): try again later; no lease (code 11)"#);
        assert!(cni.disconnect("a").await.is_err(), "it is remembered until the plugin has heard of it");
        fs::remove_file(fails).unwrap();
        cni.disconnect("a").await.unwrap();
        assert_eq!(bench.calls(), ["ADD first", "ADD second", "DEL second", "DEL second", "DEL first"]);
    }

    #[tokio::test]
    async fn reports_plugin_with_unsupported_version() {
        let bench = Fixture::new();
        bench.plugin("first", "");
        fs::write(bench.dir.path().join("first.versions"), r#"{"supportedVersions": ["0.3.1", "0.4.0"]}"#).unwrap();
        let network = |version: &str| {
            Network::parse(&format!(r#"{{"type": "first", "cniVersion": "{version}"}}"#), "lab").unwrap()
        };
        bench.open().status(&network("0.4.0")).await.unwrap();
        let error = bench.open().status(&network("1.0.0")).await.unwrap_err().to_string();
        assert!(error.ends_with("cniVersion 1.0.0 is not supported; the plugin supports 0.3.1, 0.4.0"), "{error}");
    }

    #[tokio::test]
    async fn reports_missing_plugin_with_search_path() {
        let bench = Fixture::new();
        let network = Network::parse(r#"{"type": "calico"}"#, "lab").unwrap();
        let error = bench.open().status(&network).await.unwrap_err().to_string();
        assert!(
            error.contains("CNI plugin calico not found in ") && error.contains(&*bench.dir.path().to_string_lossy()),
            "{error}"
        );
    }

    #[tokio::test]
    async fn runs_check_status_and_gc_when_supported() {
        let bench = Fixture::new();
        bench.plugin("first", ANSWER);
        let cni = bench.open();
        let network = r#"{"cniVersion": "1.1.0", "type": "first"}"#;
        cni.connect("a", Path::new("/proc/self/ns/net"), wire(network)).await.unwrap();
        let network = Network::parse(network, "lab").unwrap();
        cni.status(&network).await.unwrap();
        cni.collect(&network).await.unwrap();
        assert_eq!(bench.calls(), ["ADD first", "VERSION first", "STATUS first", "GC first"]);
        let log = fs::read_to_string(bench.dir.path().join("log")).unwrap();
        assert!(log.contains(r#""cni.dev/valid-attachments":[{"containerID":"a","ifname":"eth0"}]"#), "{log}");
    }
}
