//! The flags of `rk server`, and how they agree with the settings of its cluster.

use super::cluster::Given;
use super::families::Addresses;
use super::node::{NodeConfig, resolve_node};
use super::{audit, server_url, tls};
use crate::address::{self, Wish};
use crate::cli::server::{ServerArgs, TlsArgs, WaitArgs};
use anyhow::{Context, bail, ensure};
use jiff::SignedDuration;
use membership::members::kept::{Kept, Settings, has_store};
use membership::network::ClusterNetwork;
use membership::options::{LocalServer, ServerOptions};
use rustls::SupportedCipherSuite;
use rustls::crypto::ring::DEFAULT_CIPHER_SUITES;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

#[derive(Debug)]
pub(crate) struct ServerConfig {
    /// Of this machine, whether or not it is a node.
    pub(crate) name: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) listen: SocketAddr,
    pub(crate) advertise: IpAddr,
    /// By --advertise-address; else it is the machine's own, and changes with it.
    pub(crate) advertise_given: bool,
    /// This machine's address at the start, and what was said of it.
    pub(crate) own: IpAddr,
    /// Its IPv6 address beside that, if one was said.
    pub(crate) own6: Option<Ipv6Addr>,
    pub(crate) wish: Wish,
    /// The same for `advertise`, which is another address where IPv4 is the cluster's second family.
    pub(crate) front_wish: Wish,
    pub(crate) tls_sans: Vec<String>,
    /// By which clients of the API may come.
    pub(crate) cipher_suites: Vec<SupportedCipherSuite>,
    pub(crate) network: ClusterNetwork,
    pub(crate) node_ports: RangeInclusive<u16>,
    /// What was said of the settings that hold for the whole cluster.
    pub(crate) given: Given,
    pub(crate) agent_certificate_life: SignedDuration,
    /// Of the cluster to join, `https://HOST:PORT`; none: this server begins one, or is of one already.
    pub(crate) servers: Vec<String>,
    pub(crate) token: Option<String>,
    pub(crate) agent_token: Option<String>,
    pub(crate) kubeconfig: PathBuf,
    pub(crate) kubeconfig_mode: u32,
    /// Number of the group that it belongs to.
    pub(crate) kubeconfig_group: Option<u32>,
    /// Where etcd's interface is served, if it is.
    pub(crate) etcd_listen: Option<SocketAddr>,
    /// Whether the nodes enforce them.
    pub(crate) network_policies: bool,
    /// Whether the nodes serve Ingresses.
    pub(crate) ingress: bool,
    /// Whether this server shows it.
    pub(crate) dashboard: bool,
    /// `None` with `--disable-agent`.
    pub(crate) node: Option<NodeConfig>,
    pub(crate) demo: bool,
    pub(crate) snapshots: backup::snapshot::Settings,
    pub(crate) sign_in: super::sign_in::Settings,
    pub(crate) encryption: apiserver::EncryptionConfiguration,
    /// `None` without an audit log.
    pub(crate) audit: Option<apiserver::AuditSettings>,
    pub(crate) waits: WaitArgs,
    /// The values of `--disable`: names of manifests, too.
    pub(crate) disable: Vec<String>,
    /// The nodes' folder for local volumes; `None` with `--disable local-storage`.
    pub(crate) local_storage: Option<String>,
    /// `None` with `--disable servicelb`.
    pub(crate) load_balancers: Option<controllers::AddressPool>,
    /// Runs Helm for HelmCharts; `None` with `--disable helm-controller`.
    pub(crate) helm_image: Option<String>,
}

impl LocalServer for ServerConfig {
    /// Takes over settings that the cluster has, or that were kept. A flag that says something else is an error, unless
    /// this server is alone and may `change` them.
    fn adopt(&mut self, settings: &Settings, change: bool) -> anyhow::Result<()> {
        let settings = if change { self.given.over(settings)? } else { self.given.agree_with(settings)? };
        self.node_ports = settings.node_ports();
        self.network = settings.network;
        self.settle_in()
    }

    /// Where other servers reach this one; port 0 is none yet.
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
    pub(crate) fn cluster_settings(&self) -> Settings {
        Settings { network: self.network.clone(), node_ports: (*self.node_ports.start(), *self.node_ports.end()) }
    }

    /// Has this server be reached by the cluster's first address family: that is what the Service `kubernetes` leads to.
    fn settle_in(&mut self) -> anyhow::Result<()> {
        if !self.network.begins_with_ipv6() {
            return address::check_ipv4(self.own, &self.wish);
        }
        if self.listen.ip() == Ipv4Addr::UNSPECIFIED {
            self.listen.set_ip(Ipv6Addr::UNSPECIFIED.into());
        }
        if self.advertise_given {
            let ip = self.advertise;
            ensure!(
                ip.is_ipv6(),
                "--advertise-address {ip} is IPv4, and the first address family of this cluster is IPv6"
            );
        } else {
            (self.advertise, self.front_wish) = address::by_ipv6(self.own, self.own6, &self.wish)?;
        }
        if self.network.is_ipv6_alone() {
            (self.own, self.wish) = address::by_ipv6(self.own, self.own6, &self.wish)?;
        }
        self.node.as_mut().map_or(Ok(()), |node| node.settle_in(&self.network))
    }

    pub(crate) fn resolve(args: ServerArgs) -> anyhow::Result<Self> {
        let ServerArgs {
            node,
            bind_address,
            https_listen_port,
            advertise_address,
            tls_san,
            tls,
            server,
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
            sign_in,
            encryption,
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
        ensure!(!(demo && disable_agent), "--demo needs a node on this box: leave out --disable-agent");
        let (node, token) = resolve_node(node)?;
        let disable = switched_off(disable, &node.data_dir.join("server/manifests"));
        let given = Given {
            dns: Some(Addresses::last(cluster_dns)),
            domain: cluster_domain,
            pods: network,
            no_kube_proxy: disable_kube_proxy,
            node_ports: service_node_port_range.as_deref().map(parse_port_range).transpose()?,
            ..Given::ranges(cluster_cidr, service_cidr)
        };
        // Whether the flags agree with the cluster is for `adopt` to say.
        let settings = match Kept::load(&node.data_dir).ok().flatten() {
            Some(kept) => given.over(&kept.settings)?,
            // A store of before settings were kept is of a cluster that had IPv4.
            None if has_store(&node.data_dir) => given.over(&Given::defaults())?,
            None => {
                ensure!(
                    !server.is_empty() || given.has_ranges() || !address::may_get_ipv4(node.ip, &node.wish, &uptime()),
                    "this machine has just started and has no IPv4 address yet: a cluster that begins now would have IPv6 alone for \
                     ever. If that is meant, say so with --cluster-cidr fd42::/48, or start it in a minute"
                );
                given.begin(node.ip)?
            }
        };
        ensure!(!demo || settings.network.pods.is_own(), "--demo needs rk's own pod network: leave out --network");
        let load_balancers = crate::addons::load_balancers::resolve(&disable, &load_balancer_pool, &settings.network)?;
        let mut config = Self {
            name: node.name.clone(),
            data_dir: node.data_dir.clone(),
            listen: SocketAddr::new(bind_address, https_listen_port),
            advertise: advertise_address.unwrap_or(node.ip),
            advertise_given: advertise_address.is_some(),
            own: node.ip,
            own6: node.ip6,
            wish: node.wish.clone(),
            front_wish: node.wish.clone(),
            tls_sans: tls_san.iter().map(|name| certified_name(name)).collect::<anyhow::Result<_>>()?,
            cipher_suites: cipher_suites(&tls)?,
            node_ports: settings.node_ports(),
            network: settings.network,
            given,
            agent_certificate_life: parse_life(&agent_certificate_life)?,
            servers: server.iter().map(|url| server_url(url)).collect::<anyhow::Result<_>>()?,
            token,
            agent_token: agent_token.map_or_else(|| read_token(agent_token_file), |token| Ok(Some(token)))?,
            kubeconfig: write_kubeconfig,
            kubeconfig_mode: file_mode(&write_kubeconfig_mode)?,
            kubeconfig_group: write_kubeconfig_group.map(|group| membership::kubeconfig::group(&group)).transpose()?,
            etcd_listen,
            snapshots: backup::snapshot::Settings::resolve(snapshots.into(), &node.data_dir)?,
            sign_in: super::sign_in::Settings::resolve(sign_in)?,
            encryption: super::encryption::resolve(encryption)?,
            audit: audit::resolve(audit, &node.data_dir)?,
            waits,
            load_balancers,
            helm_image: crate::addons::helm_charts::resolve(&disable, helm_job_image),
            local_storage: crate::addons::local_storage::resolve(&disable, default_local_storage_path, &node.data_dir)?,
            network_policies: !disable_network_policy,
            ingress: crate::addons::ingress_class::is_wanted(&disable),
            dashboard: crate::web::dashboard::is_wanted(&disable),
            disable,
            node: (!disable_agent).then_some(node),
            demo,
        };
        config.settle_in()?;
        Ok(config)
    }
}

/// Parts that flags switch off, or marks as k3s's users make them for its own manifests: `traefik.yaml.skip`, where there is no
/// `traefik.yaml` of somebody's that it could mean.
fn switched_off(mut parts: Vec<String>, manifests: &Path) -> Vec<String> {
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

/// Programs that write YAML anew make 420 of 0644: as a mode it lets somebody write who may not read.
fn file_mode(given: &str) -> anyhow::Result<u32> {
    let sound = |mode: &u32| *mode <= 0o777 && ![6, 3, 0].iter().any(|class| matches!((*mode >> class) & 0o7, 1..=3));
    let mode = u32::from_str_radix(given.trim_start_matches("0o"), 8).ok().filter(sound);
    mode.with_context(|| {
        let meant = given.parse::<u32>().ok().filter(sound);
        let way_out = meant.map(|mode| format!(": give \"{mode:04o}\"")).unwrap_or_default();
        format!("--write-kubeconfig-mode {given:?} is no octal mode of a file to be read{way_out}")
    })
}

/// A name or address for the server's certificate, which says neither how nor at which port the server is reached.
fn certified_name(given: &str) -> anyhow::Result<String> {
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
    let way_out = host.map(|host| format!(": give {host}")).unwrap_or_default();
    bail!("--tls-san {given:?} is neither a host name nor an address{way_out}")
}

fn read_token(path: Option<PathBuf>) -> anyhow::Result<Option<String>> {
    let text = path.map(|path| pki::files::read(&path)).transpose().context("--agent-token-file")?;
    Ok(text.map(|text| text.trim().to_owned()))
}

fn parse_port_range(text: &str) -> anyhow::Result<RangeInclusive<u16>> {
    text.split_once('-')
        .and_then(|(first, last)| Some(first.trim().parse().ok()?..=last.trim().parse().ok()?))
        .filter(|range: &RangeInclusive<u16>| !range.is_empty() && *range.start() > 0)
        .with_context(|| format!("--service-node-port-range {text:?} must look like 30000-32767"))
}

fn parse_life(text: &str) -> anyhow::Result<SignedDuration> {
    let life = objects::duration::parse(text).ok().filter(|life| *life >= SignedDuration::from_secs(10));
    life.with_context(|| format!("--agent-certificate-life {text:?} must look like 8760h, and be 10s or more"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_for_k3ss_own_manifests_switch_parts_off() {
        let folder = std::env::temp_dir().join(format!("rk-switched-off-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        for file in ["traefik.yaml.skip", "local-storage.yaml.skip", "local-storage.yaml", "own.yaml.skip"] {
            std::fs::write(folder.join(file), "").unwrap();
        }
        let parts = switched_off(vec!["dashboard".to_owned()], &folder);
        std::fs::remove_dir_all(&folder).unwrap();
        assert_eq!(parts, ["dashboard", "traefik"], "who has such a file himself means that");
    }

    #[test]
    fn a_mode_that_became_a_decimal_number_is_refused() {
        for (given, mode) in [("0600", 0o600), ("644", 0o644), ("0o640", 0o640), ("700", 0o700)] {
            assert_eq!(file_mode(given).unwrap(), mode);
        }
        for (bad, end) in [("420", ": give \"0644\""), ("384", ": give \"0600\""), ("u=rw", "read"), ("01644", "read")]
        {
            let error = file_mode(bad).unwrap_err().to_string();
            assert!(error.contains(bad) && error.ends_with(end), "{error}");
        }
    }

    #[test]
    fn a_certificate_is_for_names_and_addresses() {
        for (given, name) in
            [("k8s.lab", "k8s.lab"), ("*.lab", "*.lab"), ("10.0.0.1", "10.0.0.1"), ("[fd00::1]", "fd00::1")]
        {
            assert_eq!(certified_name(given).unwrap(), name);
        }
        for (bad, name) in
            [("https://k8s.lab:6443", "k8s.lab"), ("k8s.lab:6443", "k8s.lab"), ("https://[fd00::1]/", "fd00::1")]
        {
            let error = certified_name(bad).unwrap_err().to_string();
            assert!(error.contains(bad) && error.ends_with(&format!(": give {name}")), "{error}");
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
    fn lives_of_certificates_are_durations_of_some_length() {
        assert_eq!(parse_life("36h").unwrap(), SignedDuration::from_hours(36));
        for bad in ["", "1", "9s", "-5h", "a year"] {
            assert!(parse_life(bad).unwrap_err().to_string().contains("--agent-certificate-life"), "{bad}");
        }
    }
}
