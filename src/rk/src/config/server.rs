//! Resolves the flags of `rk server` and reconciles them with the cluster's settings.

use super::cluster::ClusterFlags;
use super::ip_families::AddressPair;
use super::node::{NodeConfig, resolve_node};
use super::timings::Timings;
use super::{audit, server_url, tls};
use crate::address::{self, AddressSource};
use crate::cli::server::{ServerArgs, TimeoutArgs, TlsArgs};
use anyhow::{Context, bail, ensure};
use jiff::SignedDuration;
use membership::members::api_vip::VipSetting;
use membership::members::local_state::{ClusterSettings, LocalClusterState, has_store};
use membership::network_settings::ClusterNetwork;
use membership::options::{LocalServer, ServerOptions};
use rustls::SupportedCipherSuite;
use rustls::crypto::ring::DEFAULT_CIPHER_SUITES;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

#[derive(Debug)]
pub(crate) struct ServerConfig {
    /// The server's name, even if it runs no node.
    pub(crate) name: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) state_dir: PathBuf,
    pub(crate) release_key: PathBuf,
    pub(crate) cgroup_root: String,
    pub(crate) listen: SocketAddr,
    pub(crate) advertise: IpAddr,
    /// Whether `--advertise-address` was set. If not, the address follows the host's.
    pub(crate) advertise_given: bool,
    /// The host's address at startup.
    pub(crate) own: IpAddr,
    /// The IPv6 address from `--node-ip`, if any.
    pub(crate) own_ipv6: Option<Ipv6Addr>,
    pub(crate) address_source: AddressSource,
    /// How `advertise` is selected. It differs from `own` if IPv4 is the secondary family.
    pub(crate) advertise_source: AddressSource,
    /// The value of `--api-vip`. The setting in the datastore may differ.
    pub(crate) api_vip: Option<VipSetting>,
    pub(crate) tls_sans: Vec<String>,
    /// The cipher suites that the API server accepts.
    pub(crate) cipher_suites: Vec<SupportedCipherSuite>,
    pub(crate) network: ClusterNetwork,
    pub(crate) node_ports: RangeInclusive<u16>,
    /// The cluster-wide settings from flags.
    pub(crate) cluster_flags: ClusterFlags,
    pub(crate) agent_certificate_life: SignedDuration,
    /// The servers to join, as `https://HOST:PORT`. Empty if this server creates a cluster or is already a member.
    pub(crate) servers: Vec<String>,
    pub(crate) token: Option<String>,
    pub(crate) agent_token: Option<String>,
    pub(crate) kubeconfig: PathBuf,
    pub(crate) kubeconfig_mode: u32,
    /// The group ID of the kubeconfig file.
    pub(crate) kubeconfig_group: Option<u32>,
    /// The address of the etcd-compatible API, if enabled.
    pub(crate) etcd_listen: Option<SocketAddr>,
    /// Whether the nodes enforce NetworkPolicies.
    pub(crate) network_policies: bool,
    /// Whether the nodes serve Ingresses.
    pub(crate) ingress: bool,
    /// Whether this server serves the dashboard.
    pub(crate) dashboard: bool,
    /// `None` with `--disable-agent`.
    pub(crate) node: Option<NodeConfig>,
    pub(crate) timings: Timings,
    pub(crate) demo: bool,
    pub(crate) snapshots: backup::snapshot::SnapshotSettings,
    pub(crate) backups: backup::repository::BackupSchedule,
    pub(crate) sign_in: super::auth_config::AuthSettings,
    pub(crate) encryption: apiserver::EncryptionConfiguration,
    pub(crate) component_files: super::component_files::ComponentFiles,
    /// `None` without an audit log.
    pub(crate) audit: Option<apiserver::AuditSettings>,
    pub(crate) waits: TimeoutArgs,
    /// The values of `--disable`: components and manifest names.
    pub(crate) disable: Vec<String>,
    /// The nodes' directory for local volumes. `None` with `--disable local-storage`.
    pub(crate) local_storage: Option<String>,
    /// Whether `--default-local-storage-path` is set.
    pub(crate) has_storage_path: bool,
    /// `None` with `--disable servicelb`.
    pub(crate) load_balancers: Option<controllers::AddressPool>,
    /// The image that runs Helm for HelmCharts. `None` with `--disable helm-controller`.
    pub(crate) helm_image: Option<String>,
}

impl LocalServer for ServerConfig {
    /// Adopts the cluster's or the persisted settings. A conflicting flag is an error, unless `change` allows a single
    /// server to override them.
    fn adopt(&mut self, settings: &ClusterSettings, change: bool) -> anyhow::Result<()> {
        let settings = if change {
            self.cluster_flags.override_settings(settings)?
        } else {
            self.cluster_flags.check_against(settings)?
        };
        self.node_ports = settings.node_ports();
        self.network = settings.network;
        self.select_addresses()
    }

    /// The address at which other servers reach this one. Port 0 means not yet bound.
    fn own_address(&self) -> String {
        SocketAddr::new(self.advertise, self.listen.port()).to_string()
    }
}

impl ServerConfig {
    /// The options with which this server joins its cluster.
    pub(crate) fn join_options(&self) -> ServerOptions {
        ServerOptions {
            name: self.name.clone(),
            data_dir: self.data_dir.clone(),
            servers: self.servers.clone(),
            token: self.token.clone(),
            agent_token: self.agent_token.clone(),
        }
    }

    /// The settings that must be the same on every server.
    pub(crate) fn cluster_settings(&self) -> ClusterSettings {
        ClusterSettings {
            network: self.network.clone(),
            node_ports: (*self.node_ports.start(), *self.node_ports.end()),
        }
    }

    /// Selects an advertise address in the primary IP family, because it becomes the endpoint of the `kubernetes`
    /// Service.
    fn select_addresses(&mut self) -> anyhow::Result<()> {
        if !self.network.is_ipv6_primary() {
            return address::check_ipv4(self.own, &self.address_source);
        }
        if self.listen.ip() == Ipv4Addr::UNSPECIFIED {
            self.listen.set_ip(Ipv6Addr::UNSPECIFIED.into());
        }
        if self.advertise_given {
            let ip = self.advertise;
            ensure!(ip.is_ipv6(), "--advertise-address {ip} is IPv4, but the cluster's primary IP family is IPv6");
        } else {
            (self.advertise, self.advertise_source) = address::by_ipv6(self.own, self.own_ipv6, &self.address_source)?;
        }
        if self.network.is_ipv6_only() {
            (self.own, self.address_source) = address::by_ipv6(self.own, self.own_ipv6, &self.address_source)?;
        }
        self.node.as_mut().map_or(Ok(()), |node| node.select_address(&self.network))
    }

    #[expect(clippy::too_many_lines, reason = "it names every flag, so that none can be forgotten")]
    pub(crate) fn resolve(args: ServerArgs) -> anyhow::Result<Self> {
        let backups = crate::cli::backups::schedule(&args)?;
        let ServerArgs {
            node,
            bind_address,
            https_listen_port,
            advertise_address,
            api_vip,
            tls_san,
            tls,
            server,
            witness: _,
            agent_token,
            agent_token_file,
            cluster_cidr,
            service_cidr,
            service_node_port_range,
            agent_certificate_life,
            cluster_dns,
            cluster_domain,
            network,
            disable_kube_proxy,
            write_kubeconfig,
            write_kubeconfig_mode,
            write_kubeconfig_group,
            etcd_listen,
            snapshots,
            backups: _,
            sign_in,
            encryption,
            component_files,
            audit,
            waits,
            disable,
            helm_job_image,
            default_local_storage_path,
            load_balancer_pool,
            disable_network_policy,
            disable_agent,
            demo,
        } = args;
        ensure!(!(demo && disable_agent), "--demo needs a node on this host: remove --disable-agent");
        let (node, token) = resolve_node(node)?;
        let disable = disabled_components(disable, &node.data_dir.join("server/manifests"));
        let cluster_flags = ClusterFlags {
            dns: Some(AddressPair::last(cluster_dns)),
            domain: cluster_domain,
            pods: network,
            no_kube_proxy: disable_kube_proxy,
            node_ports: service_node_port_range.as_deref().map(parse_port_range).transpose()?,
            ..ClusterFlags::ranges(cluster_cidr, service_cidr)
        };
        let settings = cluster_settings(&cluster_flags, &node, !server.is_empty())?;
        check_demo_network(demo, &settings)?;
        let advertise_address = advertise_address.or_else(|| external_address(&node, &settings));
        let mut config = Self {
            name: node.name.clone(),
            data_dir: node.data_dir.clone(),
            state_dir: node.state_dir.clone(),
            release_key: node.release_key.clone(),
            cgroup_root: node.cgroup_root.clone(),
            listen: SocketAddr::new(bind_address, https_listen_port),
            advertise: advertise_address.unwrap_or(node.ip),
            advertise_given: advertise_address.is_some(),
            own: node.ip,
            own_ipv6: node.ip6,
            address_source: node.address_source.clone(),
            advertise_source: node.address_source.clone(),
            api_vip,
            tls_sans: tls_san.iter().map(|name| parse_tls_san(name)).collect::<anyhow::Result<_>>()?,
            cipher_suites: cipher_suites(&tls)?,
            node_ports: settings.node_ports(),
            load_balancers: crate::addons::load_balancers::resolve(&disable, &load_balancer_pool, &settings.network)?,
            network: settings.network,
            cluster_flags,
            agent_certificate_life: parse_life(&agent_certificate_life)?,
            servers: server.iter().map(|url| server_url(url)).collect::<anyhow::Result<_>>()?,
            token,
            agent_token: agent_token.map_or_else(|| read_token(agent_token_file), |token| Ok(Some(token)))?,
            kubeconfig: write_kubeconfig,
            kubeconfig_mode: file_mode(&write_kubeconfig_mode)?,
            kubeconfig_group: write_kubeconfig_group.map(|group| membership::kubeconfig::group(&group)).transpose()?,
            etcd_listen,
            snapshots: backup::snapshot::SnapshotSettings::resolve(snapshots.into(), &node.data_dir)?,
            backups,
            sign_in: super::auth_config::AuthSettings::resolve(sign_in)?,
            encryption: super::encryption::resolve(encryption)?,
            component_files: super::component_files::resolve(&component_files)?,
            audit: audit::resolve(audit, &node.data_dir)?,
            waits,
            helm_image: crate::addons::helm_charts::resolve(&disable, helm_job_image),
            has_storage_path: default_local_storage_path.is_some(),
            local_storage: crate::addons::local_storage::resolve(&disable, default_local_storage_path, &node.data_dir)?,
            network_policies: !disable_network_policy,
            ingress: crate::addons::ingress_class::is_enabled(&disable),
            dashboard: crate::web::dashboard::is_enabled(&disable),
            disable,
            timings: node.timings,
            node: (!disable_agent).then_some(node),
            demo,
        };
        config.select_addresses()?;
        Ok(config)
    }
}

fn check_demo_network(demo: bool, settings: &ClusterSettings) -> anyhow::Result<()> {
    let is_built_in = settings.network.pods.is_built_in();
    ensure!(!demo || is_built_in, "--demo needs the built-in pod network: remove --network");
    Ok(())
}

/// The address that a server behind NAT advertises unless `--advertise-address` names one.
fn external_address(node: &NodeConfig, settings: &ClusterSettings) -> Option<IpAddr> {
    let is_primary = |ip: &IpAddr| ip.is_ipv6() == settings.network.is_ipv6_primary();
    node.external_ips.iter().copied().find(is_primary).filter(|_| node.network_external_ip)
}

/// The persisted settings with the flags applied, or those of a new cluster. `adopt` checks later whether the flags
/// match the cluster.
fn cluster_settings(flags: &ClusterFlags, node: &NodeConfig, is_joining: bool) -> anyhow::Result<ClusterSettings> {
    match LocalClusterState::load(&node.data_dir).ok().flatten() {
        Some(state) => flags.override_settings(&state.settings),
        // A datastore that predates persisted settings belongs to an IPv4 cluster.
        None if has_store(&node.data_dir) => flags.override_settings(&ClusterFlags::defaults()),
        None => {
            ensure!(
                is_joining || flags.has_ranges() || !address::may_get_ipv4(node.ip, &node.address_source, &uptime()),
                "this host has just booted and has no IPv4 address yet, so a new cluster would be permanently \
                 IPv6-only: retry in a minute, or confirm IPv6-only with --cluster-cidr fd42::/48"
            );
            flags.for_new_cluster(node.ip)
        }
    }
}

/// Adds the components disabled by k3s-style skip files, such as `traefik.yaml.skip`, unless the user has a manifest of
/// that name.
fn disabled_components(mut parts: Vec<String>, manifests: &Path) -> Vec<String> {
    let is_there = |name: String| manifests.join(name).exists();
    let is_marked = |part: &&str| is_there(format!("{part}.yaml.skip")) && !is_there(format!("{part}.yaml"));
    parts.extend(["traefik", "local-storage"].into_iter().filter(is_marked).map(str::to_owned));
    parts
}

fn cipher_suites(args: &TlsArgs) -> anyhow::Result<Vec<SupportedCipherSuite>> {
    let names = args.tls_cipher_suites.as_deref().unwrap_or_default();
    let mut suites = DEFAULT_CIPHER_SUITES.to_vec();
    tls::at_least(&args.tls_min_version, &mut suites).context("--tls-min-version")?;
    tls::only(names, &mut suites).context("--tls-cipher-suites")?;
    tls::warn_of_weak(names);
    Ok(suites)
}

fn uptime() -> String {
    std::fs::read_to_string("/proc/uptime").unwrap_or_default()
}

/// Parses an octal mode. Tools that rewrite YAML turn 0644 into 420, which is detected because it grants write without
/// read access.
fn file_mode(given: &str) -> anyhow::Result<u32> {
    let sound = |mode: &u32| *mode <= 0o777 && ![6, 3, 0].iter().any(|class| matches!((*mode >> class) & 0o7, 1..=3));
    let mode = u32::from_str_radix(given.trim_start_matches("0o"), 8).ok().filter(sound);
    mode.with_context(|| {
        let meant = given.parse::<u32>().ok().filter(sound);
        let way_out = meant.map(|mode| format!(": use \"{mode:04o}\"")).unwrap_or_default();
        format!("--write-kubeconfig-mode {given:?} is not the octal mode of a readable file{way_out}")
    })
}

/// Validates a SAN: a host name or IP address without scheme or port.
fn parse_tls_san(given: &str) -> anyhow::Result<String> {
    let name = given.trim();
    let bare = name.trim_start_matches('[').trim_end_matches(']');
    if bare.parse::<IpAddr>().is_ok() {
        return Ok(bare.to_owned());
    }
    if !name.contains(['/', ':']) {
        return Ok(name.to_owned());
    }
    let url = if name.contains("://") { name.to_owned() } else { format!("https://{name}") };
    let host = url::Url::parse(&url).ok().and_then(|url| Some(url.host_str()?.trim_matches(['[', ']']).to_owned()));
    let way_out = host.map(|host| format!(": use {host}")).unwrap_or_default();
    bail!("--tls-san {given:?} is neither a host name nor an IP address{way_out}")
}

fn read_token(path: Option<PathBuf>) -> anyhow::Result<Option<String>> {
    path.map(|path| membership::token_file::read(&path)).transpose().context("--agent-token-file")
}

fn parse_port_range(text: &str) -> anyhow::Result<RangeInclusive<u16>> {
    text.split_once('-')
        .and_then(|(first, last)| Some(first.trim().parse().ok()?..=last.trim().parse().ok()?))
        .filter(|range: &RangeInclusive<u16>| !range.is_empty() && *range.start() > 0)
        .with_context(|| format!("--service-node-port-range {text:?} must look like 30000-32767"))
}

fn parse_life(text: &str) -> anyhow::Result<SignedDuration> {
    let life =
        host::duration::parse_signed(text).with_context(|| format!("invalid --agent-certificate-life {text:?}"))?;
    ensure!(life >= SignedDuration::from_secs(10), "--agent-certificate-life {text:?} must be at least 10s");
    Ok(life)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k3s_skip_files_disable_components() {
        let folder = std::env::temp_dir().join(format!("rk-switched-off-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        for file in ["traefik.yaml.skip", "local-storage.yaml.skip", "local-storage.yaml", "own.yaml.skip"] {
            std::fs::write(folder.join(file), "").unwrap();
        }
        let parts = disabled_components(vec!["dashboard".to_owned()], &folder);
        std::fs::remove_dir_all(&folder).unwrap();
        assert_eq!(parts, ["dashboard", "traefik"], "who has such a file himself means that");
    }

    #[test]
    fn rejects_a_mode_converted_to_decimal() {
        for (given, mode) in [("0600", 0o600), ("644", 0o644), ("0o640", 0o640), ("700", 0o700)] {
            assert_eq!(file_mode(given).unwrap(), mode);
        }
        for (bad, end) in [("420", ": use \"0644\""), ("384", ": use \"0600\""), ("u=rw", "file"), ("01644", "file")] {
            let error = file_mode(bad).unwrap_err().to_string();
            assert!(error.contains(bad) && error.ends_with(end), "{error}");
        }
    }

    #[test]
    fn tls_san_must_be_a_name_or_address() {
        for (given, name) in
            [("k8s.lab", "k8s.lab"), ("*.lab", "*.lab"), ("10.0.0.1", "10.0.0.1"), ("[fd00::1]", "fd00::1")]
        {
            assert_eq!(parse_tls_san(given).unwrap(), name);
        }
        for (bad, name) in
            [("https://k8s.lab:6443", "k8s.lab"), ("k8s.lab:6443", "k8s.lab"), ("https://[fd00::1]/", "fd00::1")]
        {
            let error = parse_tls_san(bad).unwrap_err().to_string();
            assert!(error.contains(bad) && error.ends_with(&format!(": use {name}")), "{error}");
        }
    }

    #[test]
    fn port_ranges_are_checked() {
        assert_eq!(parse_port_range("30000-32767").unwrap(), 30000..=32767);
        for bad in ["", "1", "5-4", "0-10", "a-b", "1-70000"] {
            assert!(parse_port_range(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn certificate_lifetime_has_a_minimum() {
        assert_eq!(parse_life("1d12h").unwrap(), SignedDuration::from_hours(36));
        for bad in ["", "1", "9s", "-5h", "a year"] {
            assert!(parse_life(bad).unwrap_err().to_string().contains("--agent-certificate-life"), "{bad}");
        }
    }
}
