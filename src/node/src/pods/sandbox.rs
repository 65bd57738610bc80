//! Makes a pod's surroundings, in this order: volumes, namespaces, network. Part of the worker.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use client::{EventType, chain};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{HostAlias, Pod};
use net::{Bandwidth, NetError, PodAddr, PodAttach};
use runtime::{RuntimeError, apart, tree};

use super::handler;
use super::worker::Worker;
use crate::network::wires::{self, WireError};
use crate::plan::actions::NewSandbox;
use crate::plan::view::PodView;
use crate::spec::files::{self, ClusterDns, Hostname, HostnameError, ResolvConf};
use crate::spec::{pod as spec, resources};
use crate::volumes::VolumeError;

/// How long volumes may wait for the API to tell of their objects.
const OBJECTS_DEADLINE: Duration = Duration::from_secs(30);
const FIRST_RETRY: SignedDuration = SignedDuration::from_millis(500);
const MAX_RETRY: SignedDuration = SignedDuration::from_secs(122);

#[derive(Debug, thiserror::Error)]
enum SandboxError {
    #[error("volume {name}")]
    Volume { name: String, source: VolumeError },
    #[error("timed out waiting for the condition")]
    Objects,
    #[error("the network policies for the pod are not known yet: no server tells of them")]
    Policies,
    #[error(transparent)]
    Handler(#[from] handler::HandlerError),
    #[error(transparent)]
    Hostname(#[from] HostnameError),
    #[error("cannot write the pod's files")]
    Files(#[source] io::Error),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Network(#[from] NetError),
    #[error(transparent)]
    Wires(#[from] WireError),
}

impl Worker {
    /// Makes the sandbox, or arranges for another try.
    pub(super) async fn make_sandbox(&mut self, pod: &Arc<Pod>, new: NewSandbox) {
        // Only the waiting is cut short by the pod's end; what makes things is seen through, so that nothing is left
        // half made.
        let ending = self.ending();
        let ready = tokio::select! {
            ready = self.prepare(pod) => ready,
            () = ending => return,
        };
        let result = match ready {
            Ok(hostname) => {
                let made = self.try_sandbox(pod, new, &hostname).await;
                self.context.deeds.begun("pod", spec::has_own_users(pod), made.is_ok());
                made
            }
            Err(error) => Err(error),
        };
        match result {
            Ok(()) => self.sandbox_retry = None,
            Err(error) => {
                self.tell(pod, &error);
                if let SandboxError::Volume { source, .. } = &error
                    && let Some(verdict) = source.verdict()
                {
                    self.reject(verdict);
                    return;
                }
                self.needs_network = matches!(
                    error,
                    SandboxError::Network(NetError::NotReady) | SandboxError::Wires(WireError::NotReady(_))
                );
                let pause = self.sandbox_retry.map_or(FIRST_RETRY, |(_, pause)| (pause * 2).min(MAX_RETRY));
                let now = Timestamp::now();
                self.sandbox_retry = Some((now.checked_add(pause).unwrap_or(now), pause));
            }
        }
    }

    fn tell(&self, pod: &Pod, error: &SandboxError) {
        let warn = |reason: &str, message: String| self.context.pod_event(pod, EventType::Warning, reason, message);
        match error {
            SandboxError::Volume { name, source } => {
                warn("FailedMount", source.told(name));
            }
            SandboxError::Objects => {
                warn(
                    "FailedMount",
                    "Unable to attach or mount volumes: timed out waiting for the condition".to_owned(),
                );
            }
            SandboxError::Network(NetError::NotReady) => {
                let text = "network is not ready: container runtime network not ready: the node has no pod range yet";
                warn("NetworkNotReady", text.to_owned());
            }
            SandboxError::Wires(WireError::NotReady(why)) => {
                let text = format!("network is not ready: container runtime network not ready: {why}");
                warn("NetworkNotReady", text);
            }
            other => warn("FailedCreatePodSandBox", format!("Failed to create pod sandbox: {}", chain(other))),
        }
        tracing::warn!(namespace = pod.metadata.namespace, name = pod.metadata.name, error = %chain(error), "pod cannot start yet");
    }

    async fn prepare(&mut self, pod: &Arc<Pod>) -> Result<Hostname, SandboxError> {
        handler::check(&self.context, pod).await?;
        let hostname = files::hostname(pod, &self.context.config.cluster_domain)?;
        self.ready_volumes(pod).await?;
        let host_network = pod.spec.as_ref().and_then(|s| s.host_network) == Some(true);
        if !host_network && !self.context.policies.includes(&self.uid).await {
            return Err(SandboxError::Policies);
        }
        Ok(hostname)
    }

    async fn try_sandbox(&mut self, pod: &Arc<Pod>, new: NewSandbox, hostname: &Hostname) -> Result<(), SandboxError> {
        let id = self.pod_id();
        if new == NewSandbox::Again {
            let text = "Pod sandbox changed, it will be killed and re-created.";
            self.context.pod_event(pod, EventType::Normal, "SandboxChanged", text);
            self.context.wires.leave(&self.uid).await.map_err(WireError::from)?;
            self.context.net.detach(&self.uid).await?;
            self.context.deeds.asked("remove_podsandbox", self.context.runtime.remove_pod(&id)).await?;
            self.memory.pod_ips.clear();
        }
        let view = self.view();
        apart::run(|| begin(&self.hosts_file(), &view)).map_err(SandboxError::Files)?;
        apart::run(|| self.write_files(pod, hostname)).map_err(SandboxError::Files)?;
        let config = &self.context.config;
        let mut wanted = spec::runtime_spec(pod, hostname, &self.context.machine.hostname, &config.cgroup_parent);
        wanted.annotations.insert("rk.io/node".to_owned(), config.name.clone());
        let status = self.context.deeds.asked("run_podsandbox", self.context.runtime.run_pod(wanted)).await?;
        let limits = resources::pod_within(pod, config.pod_pids_limit);
        if let Err(error) = self.context.runtime.ensure_cgroup(&status.cgroup_path, &limits) {
            tracing::warn!(uid = %self.uid, error = %chain(&error), "pod-level limits are not in force");
        }
        let host_network = pod.spec.as_ref().and_then(|s| s.host_network) == Some(true);
        self.memory.pod_ips = if host_network {
            self.slow_down(pod, &status.netns).await;
            self.host_ips()
        } else {
            self.connect(pod, status.netns).await?
        };
        apart::run(|| self.write_hosts(pod, hostname)).map_err(SandboxError::Files)
    }

    /// Puts the pod on its networks; its addresses in the first. What is left of another attempt goes before.
    async fn connect(&self, pod: &Pod, netns: PathBuf) -> Result<Vec<String>, SandboxError> {
        self.context.wires.leave(&self.uid).await.map_err(WireError::from)?;
        if self.context.wires.are_of_others() {
            return Ok(Box::pin(wires::join(&self.context.network_context, pod, &netns)).await?);
        }
        let ips = self.ips(&self.attach(pod, netns.clone()).await?);
        if let Err(error) = Box::pin(wires::join_further(&self.context.network_context, pod, &netns, &ips)).await {
            // It has all of them or none.
            self.context.net.detach(&self.uid).await?;
            return Err(error.into());
        }
        Ok(ips)
    }

    /// Puts the pod on rk's network. Its owner hears of host ports that others have.
    async fn attach(&self, pod: &Pod, netns: PathBuf) -> Result<PodAddr, NetError> {
        let (net, host_ports) = (&self.context.net, spec::host_ports(pod));
        let attach = PodAttach { pod_id: self.uid.clone(), netns: netns.clone(), host_ports: host_ports.clone() };
        let address = net.attach(attach).await?;
        self.slow_down(pod, &netns).await;
        for conflict in net.port_conflicts(&host_ports).await {
            self.context.pod_event(pod, EventType::Warning, "HostPortConflict", conflict.to_string());
        }
        Ok(address)
    }

    /// Limits what the pod receives and sends, if its annotations say so. Its owner hears of it if that cannot be.
    async fn slow_down(&self, pod: &Pod, netns: &Path) {
        let (limits, mut wrong) = spec::bandwidth(pod);
        if limits != Bandwidth::default()
            && let Err(error) = self.context.net.slow_down(&self.uid, netns, limits).await
        {
            wrong.push(chain(&error));
        }
        for why in wrong {
            self.context.pod_event(pod, EventType::Warning, "BandwidthNotLimited", why);
        }
    }

    /// The volumes, once per life of this worker; afterwards they are kept current. A debugger may want one that nobody had before.
    pub(super) async fn ready_volumes(&mut self, pod: &Arc<Pod>) -> Result<(), VolumesError> {
        if !self.volumes_ready {
            self.volumes.mounted.clear();
        } else if self.volumes.are_complete(pod) {
            return Ok(());
        }
        let held = tokio::time::timeout(OBJECTS_DEADLINE, self.volumes.hold(&self.context.volume_context, pod)).await;
        held.map_err(|_| VolumesError(None))?;
        let around = self.surroundings();
        self.volumes.set_up(&self.context.volume_context, pod, &around).await.map_err(|e| VolumesError(Some(e)))?;
        self.volumes_ready = true;
        Ok(())
    }

    fn write_files(&self, pod: &Pod, hostname: &Hostname) -> io::Result<()> {
        let config = &self.context.config;
        let root = config.pod_root(&self.uid);
        fs::create_dir_all(&root)?;
        let host_network = pod.spec.as_ref().and_then(|s| s.host_network) == Some(true);
        let kernel = if host_network { &self.context.machine.hostname } else { &hostname.kernel };
        fs::write(root.join("hostname"), format!("{kernel}\n"))?;
        let servers: Vec<String> = config.cluster_dns.iter().map(ToString::to_string).collect();
        let spare = config.dns_elsewhere.map(|ip| ip.to_string());
        let dns = ClusterDns { servers: &servers, spare: spare.as_deref(), domain: &config.cluster_domain };
        let host = ResolvConf::parse(&host_resolver(config));
        fs::write(root.join("resolv.conf"), files::resolv_conf(pod, &dns, &host).render())
    }

    /// Leads the pod's own name to the addresses that it has now.
    pub(super) fn renew_hosts(&self, pod: &Pod) {
        let Ok(hostname) = files::hostname(pod, &self.context.config.cluster_domain) else { return };
        if let Err(error) = apart::run(|| self.write_hosts(pod, &hostname)) {
            tracing::debug!(uid = %self.uid, %error, "the pod's hosts file has its former addresses");
        }
    }

    fn write_hosts(&self, pod: &Pod, hostname: &Hostname) -> io::Result<()> {
        let spec = pod.spec.as_ref();
        let aliases: &[HostAlias] = spec.and_then(|s| s.host_aliases.as_deref()).unwrap_or_default();
        let text = if spec.and_then(|s| s.host_network) == Some(true) {
            files::host_network_hosts(&host_text(Path::new("/etc/hosts")).unwrap_or_default(), aliases)
        } else {
            files::hosts(&self.memory.pod_ips, hostname, aliases)
        };
        let file = self.hosts_file();
        if file.exists() {
            // The containers' own.
            return fs::write(&file, text);
        }
        let new = file.with_extension("new");
        fs::write(&new, text)?;
        fs::rename(&new, &file)
    }

    /// It is there once the pod's surroundings are complete.
    pub(super) fn hosts_file(&self) -> PathBuf {
        self.context.config.pod_root(&self.uid).join("etc-hosts")
    }
}

/// Takes away what says that the pod's surroundings are complete: it may be of an earlier start of the machine, and an attempt that is
/// cut off would pass for a whole one, without a limit or a second address. Containers that run keep their file.
fn begin(hosts: &Path, view: &PodView) -> io::Result<()> {
    if view.any_alive() { Ok(()) } else { tree::remove(hosts) }
}

/// The volume that is not to be had; `None`: the API did not tell in time.
pub(super) struct VolumesError(Option<(String, VolumeError)>);

impl From<VolumesError> for SandboxError {
    fn from(error: VolumesError) -> SandboxError {
        match error.0 {
            Some((name, source)) => SandboxError::Volume { name, source },
            None => SandboxError::Objects,
        }
    }
}

impl VolumesError {
    pub(super) fn message(&self) -> String {
        match &self.0 {
            Some((name, error)) => error.told(name),
            None => "Unable to attach or mount volumes: timed out waiting for the condition".to_owned(),
        }
    }
}

/// The host's resolver configuration; behind systemd-resolved, the real one, for a stub is of no use to pods.
fn host_resolver(config: &crate::config::NodeConfig) -> String {
    let text = host_text(&config.resolv_conf).unwrap_or_default();
    let stub = ResolvConf::parse(&text).nameservers.iter().all(|s| s == "127.0.0.53");
    let real = || host_text(Path::new("/run/systemd/resolve/resolv.conf")).ok();
    if stub { real().unwrap_or(text) } else { text }
}

/// A file whose remarks may be in any encoding.
fn host_text(path: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(path)?).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::view::{ContainerView, State};

    #[test]
    fn a_remark_in_latin_1_costs_no_name_server() {
        let folder = tempfile::tempdir().unwrap();
        let resolv_conf = folder.path().join("resolv.conf");
        fs::write(&resolv_conf, b"# B\xfcro\nnameserver 192.0.2.1\n").unwrap();
        let config = crate::config::NodeConfig { resolv_conf, ..crate::NodeConfig::default() };
        assert_eq!(ResolvConf::parse(&host_resolver(&config)).nameservers, ["192.0.2.1"]);
    }

    #[test]
    fn a_hosts_file_of_an_earlier_start_completes_no_pod() {
        let folder = tempfile::tempdir().unwrap();
        let hosts = folder.path().join("etc-hosts");
        fs::write(&hosts, "10.42.0.2 web").unwrap();
        let text = String::new;
        let (started_at, attempt) = (Timestamp::UNIX_EPOCH, 0);
        let (state, name) = (State::Running { started_at }, "web".to_owned());
        let running = ContainerView { id: text(), name, attempt, state, image: text(), image_id: text() };
        begin(&hosts, &PodView { containers: vec![running], ..PodView::default() }).unwrap();
        assert!(hosts.exists(), "a container has it");
        begin(&hosts, &PodView::default()).unwrap();
        assert!(!hosts.exists());
        begin(&hosts, &PodView::default()).unwrap();
    }
}
