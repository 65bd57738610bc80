//! The worker's steps for creating a pod sandbox, in this order: volumes, namespaces, network.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use client::{EventType, format_error};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{HostAlias, Pod};
use net::{Bandwidth, NetError, PodAddr, PodAttach};
use runtime::{RuntimeError, block_in_place, dir_tree};

use super::runtime_class;
use super::worker::PodWorker;
use crate::network::cni_networks::{self, CniNetworkError};
use crate::network::dns::replacement;
use crate::plan::actions::NewSandbox;
use crate::plan::view::PodView;
use crate::spec::hosts_and_dns::{self, ClusterDns, Hostname, HostnameError, ResolvConf};
use crate::spec::{pod as spec, resources};
use crate::volumes::VolumeError;

/// How long volumes wait for the objects that they refer to.
const OBJECTS_TIMEOUT: Duration = Duration::from_secs(30);
const INITIAL_RETRY_DELAY: SignedDuration = SignedDuration::from_millis(500);
const MAX_RETRY_DELAY: SignedDuration = SignedDuration::from_secs(122);
/// The longest delay between the end of a volume's restore and the start of its pods.
const MAINTENANCE_RETRY_DELAY: SignedDuration = SignedDuration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum SandboxError {
    #[error("volume {name}")]
    Volume { name: String, source: VolumeError },
    #[error("timed out waiting for the condition")]
    ObjectsTimeout,
    #[error("the pod's network policies are not known yet: they have not been received from a server")]
    Policies,
    #[error(transparent)]
    Handler(#[from] runtime_class::RuntimeClassError),
    #[error(transparent)]
    Hostname(#[from] HostnameError),
    #[error("cannot write the pod's files")]
    Files(#[source] io::Error),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Network(#[from] NetError),
    #[error(transparent)]
    Cni(#[from] CniNetworkError),
}

impl PodWorker {
    /// Creates the sandbox, or schedules a retry.
    pub(super) async fn create_sandbox(&mut self, pod: &Arc<Pod>, new: NewSandbox) {
        // Pod termination interrupts only the waiting. Steps that create something run to completion, so that nothing
        // is left half-created.
        let ending = self.termination_requested();
        let ready = tokio::select! {
            ready = self.prepare(pod) => ready,
            () = ending => return,
        };
        let result = match ready {
            Ok(hostname) => {
                let made = self.try_sandbox(pod, new, &hostname).await;
                self.context.metrics.record_start("pod", spec::has_user_namespace(pod), made.is_ok());
                made
            }
            Err(error) => Err(error),
        };
        match result {
            Ok(()) => self.sandbox_retry = None,
            Err(error) => {
                self.report_sandbox_error(pod, &error);
                if let SandboxError::Volume { source, .. } = &error
                    && let Some(verdict) = source.pod_failure()
                {
                    self.reject(verdict);
                    return;
                }
                self.needs_network = matches!(
                    error,
                    SandboxError::Network(NetError::NotReady) | SandboxError::Cni(CniNetworkError::NotReady(_))
                );
                let longest = match &error {
                    SandboxError::Volume { source, .. } if source.is_maintenance() => MAINTENANCE_RETRY_DELAY,
                    _ => MAX_RETRY_DELAY,
                };
                let delay = self.sandbox_retry.map_or(INITIAL_RETRY_DELAY, |(_, delay)| (delay * 2).min(longest));
                let now = Timestamp::now();
                self.sandbox_retry = Some((now.checked_add(delay).unwrap_or(now), delay));
            }
        }
    }

    fn report_sandbox_error(&self, pod: &Pod, error: &SandboxError) {
        let warn = |reason: &str, message: String| self.context.pod_event(pod, EventType::Warning, reason, message);
        match error {
            SandboxError::Volume { name, source } => {
                warn("FailedMount", source.event_message(name));
            }
            SandboxError::ObjectsTimeout => {
                warn(
                    "FailedMount",
                    "Unable to attach or mount volumes: timed out waiting for the condition".to_owned(),
                );
            }
            SandboxError::Network(NetError::NotReady) => {
                let text = "network is not ready: container runtime network not ready: the node has no pod CIDR yet";
                warn("NetworkNotReady", text.to_owned());
            }
            SandboxError::Cni(CniNetworkError::NotReady(why)) => {
                let text = format!("network is not ready: container runtime network not ready: {why}");
                warn("NetworkNotReady", text);
            }
            other => warn("FailedCreatePodSandBox", format!("Failed to create pod sandbox: {}", format_error(other))),
        }
        tracing::warn!(namespace = pod.metadata.namespace, name = pod.metadata.name, error = %format_error(error), "pod cannot start yet");
    }

    async fn prepare(&mut self, pod: &Arc<Pod>) -> Result<Hostname, SandboxError> {
        runtime_class::check(&self.context, pod).await?;
        let hostname = hosts_and_dns::hostname(pod, &self.context.config.cluster_domain)?;
        let directory = self.context.config.pod_root(&self.uid);
        block_in_place::run(|| super::directory::create(&directory)).map_err(SandboxError::Files)?;
        self.ensure_volumes(pod).await?;
        let host_network = pod.spec.as_ref().and_then(|s| s.host_network) == Some(true);
        if !host_network && !self.context.policies.wait_for_pod(&self.uid).await {
            return Err(SandboxError::Policies);
        }
        Ok(hostname)
    }

    async fn try_sandbox(&mut self, pod: &Arc<Pod>, new: NewSandbox, hostname: &Hostname) -> Result<(), SandboxError> {
        let id = self.pod_id();
        if new == NewSandbox::Again {
            let text = "Pod sandbox changed, it will be killed and re-created.";
            self.context.pod_event(pod, EventType::Normal, "SandboxChanged", text);
            self.context.cni_networks.detach(&self.uid).await.map_err(CniNetworkError::from)?;
            self.context.net.detach(&self.uid).await?;
            self.context.metrics.runtime_operation("remove_podsandbox", self.context.runtime.remove_pod(&id)).await?;
            self.sync_state.pod_ips.clear();
        }
        let view = self.view();
        block_in_place::run(|| mark_incomplete(&self.hosts_file(), &view)).map_err(SandboxError::Files)?;
        block_in_place::run(|| self.write_files(pod, hostname)).map_err(SandboxError::Files)?;
        let config = &self.context.config;
        let mut wanted = spec::runtime_spec(pod, hostname, &self.host_hostname(), &config.cgroup_parent);
        wanted.annotations.insert("rk.io/node".to_owned(), config.name.clone());
        let status =
            self.context.metrics.runtime_operation("run_podsandbox", self.context.runtime.run_pod(wanted)).await?;
        let limits = resources::pod_with_pids_limit(pod, config.pod_pids_limit);
        if let Err(error) = self.context.runtime.ensure_cgroup(&status.cgroup_path, &limits) {
            tracing::warn!(uid = %self.uid, error = %format_error(&error), "cannot apply pod-level cgroup limits");
        }
        let host_network = pod.spec.as_ref().and_then(|s| s.host_network) == Some(true);
        self.sync_state.pod_ips = if host_network {
            self.limit_bandwidth(pod, &status.netns).await;
            self.host_ips()
        } else {
            self.connect(pod, status.netns).await?
        };
        block_in_place::run(|| self.write_hosts(pod, hostname)).map_err(SandboxError::Files)
    }

    /// Attaches the pod to its networks and returns its addresses on the primary one. The remains of a previous attempt
    /// are removed first.
    async fn connect(&self, pod: &Pod, netns: PathBuf) -> Result<Vec<String>, SandboxError> {
        self.context.cni_networks.detach(&self.uid).await.map_err(CniNetworkError::from)?;
        if self.context.cni_networks.has_external_primary() {
            return Ok(Box::pin(cni_networks::attach_all(&self.context.network_context, pod, &netns)).await?);
        }
        let ips = self.ips(&self.attach(pod, netns.clone()).await?);
        if let Err(error) =
            Box::pin(cni_networks::attach_secondary(&self.context.network_context, pod, &netns, &ips)).await
        {
            // A pod is attached to all of its networks or to none.
            self.context.net.detach(&self.uid).await?;
            return Err(error.into());
        }
        Ok(ips)
    }

    /// Attaches the pod to rk's network. Host port conflicts are recorded as events.
    async fn attach(&self, pod: &Pod, netns: PathBuf) -> Result<PodAddr, NetError> {
        let (net, host_ports) = (&self.context.net, spec::host_ports(pod));
        let attach = PodAttach { pod_id: self.uid.clone(), netns: netns.clone(), host_ports: host_ports.clone() };
        let address = net.attach(attach).await?;
        self.limit_bandwidth(pod, &netns).await;
        for conflict in net.port_conflicts(&host_ports).await {
            self.context.pod_event(pod, EventType::Warning, "HostPortConflict", conflict.to_string());
        }
        Ok(address)
    }

    /// Applies the pod's bandwidth annotations. Failures are recorded as events.
    async fn limit_bandwidth(&self, pod: &Pod, netns: &Path) {
        let (limits, mut problems) = spec::bandwidth(pod);
        if limits != Bandwidth::default()
            && let Err(error) = self.context.net.limit_bandwidth(&self.uid, netns, limits).await
        {
            problems.push(format_error(&error));
        }
        for why in problems {
            self.context.pod_event(pod, EventType::Warning, "BandwidthNotLimited", why);
        }
    }

    /// Sets up the volumes once per worker; afterwards they are only refreshed. An ephemeral container may need a
    /// volume that was unused before.
    pub(super) async fn ensure_volumes(&mut self, pod: &Arc<Pod>) -> Result<(), VolumesError> {
        if !self.volumes_ready {
            self.volumes.mounted.clear();
        } else if self.volumes.are_complete(pod) {
            return Ok(());
        }
        self.context.workers.begin_volume_wait(&self.uid, None);
        let result = self.set_up_volumes(pod).await;
        match &result {
            Ok(()) => self.context.workers.end_volume_wait(&self.uid),
            Err(error) => self.context.workers.begin_volume_wait(&self.uid, Some(error.message())),
        }
        result
    }

    async fn set_up_volumes(&mut self, pod: &Arc<Pod>) -> Result<(), VolumesError> {
        let held =
            tokio::time::timeout(OBJECTS_TIMEOUT, self.volumes.watch_references(&self.context.volume_context, pod))
                .await;
        if let Some((name, error)) = self.volumes.referenced.refusal() {
            return Err(VolumesError(Some((name, error.into()))));
        }
        held.map_err(|_| VolumesError(None))?;
        let env = self.volume_env();
        self.volumes.set_up(&self.context.volume_context, pod, &env).await.map_err(|e| VolumesError(Some(e)))?;
        self.volumes_ready = true;
        Ok(())
    }

    /// The kernel's host name, which a pod on the host's network shares. It can differ from the node's name.
    fn host_hostname(&self) -> String {
        let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
        name.unwrap_or_else(|| self.context.machine.hostname.clone())
    }

    fn write_files(&self, pod: &Pod, hostname: &Hostname) -> io::Result<()> {
        let config = &self.context.config;
        let root = config.pod_root(&self.uid);
        fs::create_dir_all(&root)?;
        let host_network = pod.spec.as_ref().and_then(|s| s.host_network) == Some(true);
        let kernel = if host_network { self.host_hostname() } else { hostname.kernel.clone() };
        fs::write(root.join("hostname"), format!("{kernel}\n"))?;
        let own_dns = replacement::find(&self.context.services.list()).map(|(address, _)| vec![address]);
        let servers: Vec<String> =
            own_dns.as_ref().unwrap_or(&config.cluster_dns).iter().map(ToString::to_string).collect();
        let fallback = config.dns_elsewhere.filter(|_| own_dns.is_none()).map(|ip| ip.to_string());
        let dns = ClusterDns { servers: &servers, spare: fallback.as_deref(), domain: &config.cluster_domain };
        let host = ResolvConf::parse(&host_resolver(config));
        fs::write(root.join("resolv.conf"), hosts_and_dns::resolv_conf(pod, &dns, &host).render())
    }

    /// Rewrites the pod's hosts file with its current addresses.
    pub(super) fn update_hosts_file(&self, pod: &Pod) {
        let Ok(hostname) = hosts_and_dns::hostname(pod, &self.context.config.cluster_domain) else { return };
        if let Err(error) = block_in_place::run(|| self.write_hosts(pod, &hostname)) {
            tracing::debug!(uid = %self.uid, %error, "cannot update the pod's hosts file");
        }
    }

    fn write_hosts(&self, pod: &Pod, hostname: &Hostname) -> io::Result<()> {
        let spec = pod.spec.as_ref();
        let aliases: &[HostAlias] = spec.and_then(|s| s.host_aliases.as_deref()).unwrap_or_default();
        let text = if spec.and_then(|s| s.host_network) == Some(true) {
            hosts_and_dns::host_network_hosts(&host_text(Path::new("/etc/hosts")).unwrap_or_default(), aliases)
        } else {
            hosts_and_dns::hosts(&self.sync_state.pod_ips, hostname, aliases)
        };
        let file = self.hosts_file();
        if file.exists() {
            // Write in place, because the containers have this file mounted.
            return fs::write(&file, text);
        }
        let new = file.with_extension("new");
        fs::write(&new, text)?;
        fs::rename(&new, &file)
    }

    /// The hosts file exists once the sandbox is complete.
    pub(super) fn hosts_file(&self) -> PathBuf {
        self.context.config.pod_root(&self.uid).join("etc-hosts")
    }
}

/// Removes the hosts file, which marks the sandbox as complete. It may date from before a reboot, and an interrupted
/// attempt would then pass for complete without its limits or second address. Running containers keep their file.
fn mark_incomplete(hosts: &Path, view: &PodView) -> io::Result<()> {
    if view.any_alive() { Ok(()) } else { dir_tree::remove(hosts) }
}

/// The volume that could not be set up. `None`: the referenced objects were not received in time.
pub(super) struct VolumesError(Option<(String, VolumeError)>);

impl From<VolumesError> for SandboxError {
    fn from(error: VolumesError) -> SandboxError {
        match error.0 {
            Some((name, source)) => SandboxError::Volume { name, source },
            None => SandboxError::ObjectsTimeout,
        }
    }
}

impl VolumesError {
    pub(super) fn message(&self) -> String {
        match &self.0 {
            Some((name, error)) => error.event_message(name),
            None => "Unable to attach or mount volumes: timed out waiting for the condition".to_owned(),
        }
    }
}

/// The host's resolver configuration. With systemd-resolved it is the upstream one, because pods cannot reach the stub
/// resolver.
fn host_resolver(config: &crate::config::NodeConfig) -> String {
    let text = host_text(&config.resolv_conf).unwrap_or_default();
    let stub = ResolvConf::parse(&text).nameservers.iter().all(|s| s == "127.0.0.53");
    let real = || host_text(Path::new("/run/systemd/resolve/resolv.conf")).ok();
    if stub { real().unwrap_or(text) } else { text }
}

/// Reads a file whose comments may be in any encoding.
fn host_text(path: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(path)?).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::view::{ContainerView, InstanceState};

    #[test]
    fn latin_1_comment_does_not_hide_nameservers() {
        let folder = tempfile::tempdir().unwrap();
        let resolv_conf = folder.path().join("resolv.conf");
        fs::write(&resolv_conf, b"# B\xfcro\nnameserver 192.0.2.1\n").unwrap();
        let config = crate::config::NodeConfig { resolv_conf, ..Default::default() };
        assert_eq!(ResolvConf::parse(&host_resolver(&config)).nameservers, ["192.0.2.1"]);
    }

    #[test]
    fn stale_hosts_file_does_not_mark_sandbox_complete() {
        let folder = tempfile::tempdir().unwrap();
        let hosts = folder.path().join("etc-hosts");
        fs::write(&hosts, "10.42.0.2 web").unwrap();
        let text = String::new;
        let (started_at, attempt) = (Timestamp::UNIX_EPOCH, 0);
        let (state, name) = (InstanceState::Running { started_at }, "web".to_owned());
        let running = ContainerView { id: text(), name, attempt, state, image: text(), image_id: text() };
        mark_incomplete(&hosts, &PodView { containers: vec![running], ..PodView::default() }).unwrap();
        assert!(hosts.exists(), "a container has it");
        mark_incomplete(&hosts, &PodView::default()).unwrap();
        assert!(!hosts.exists());
        mark_incomplete(&hosts, &PodView::default()).unwrap();
    }
}
