//! Reconciles the cluster-wide settings from flags with those that the cluster already has.

use super::ip_families::{self, AddressPair, CidrPair};
use anyhow::{bail, ensure};
use membership::members::local_state::ClusterSettings;
use membership::network_settings::{ClusterNetwork, PodNetwork, nth_address};
use std::fmt::Display;
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// The cluster-wide settings that were set by flags. Unset values come from the cluster or the defaults.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterFlags {
    pub(crate) cluster_cidr: CidrPair,
    pub(crate) service_cidr: CidrPair,
    /// Only the address of the primary IP family is used.
    pub(crate) dns: Option<AddressPair>,
    pub(crate) domain: Option<String>,
    pub(crate) pods: Option<PodNetwork>,
    pub(crate) no_kube_proxy: Option<bool>,
    pub(crate) node_ports: Option<RangeInclusive<u16>>,
}

impl ClusterFlags {
    /// Builds the settings from `--cluster-cidr` and `--service-cidr` alone.
    pub(crate) fn ranges(pods: Vec<CidrPair>, services: Vec<CidrPair>) -> Self {
        Self { cluster_cidr: CidrPair::last(pods), service_cidr: CidrPair::last(services), ..Self::default() }
    }

    /// Whether a pod or Service CIDR was set.
    pub(crate) fn has_ranges(&self) -> bool {
        self.cluster_cidr.first().or(self.service_cidr.first()).is_some()
    }

    /// The settings of a cluster created without flags.
    pub(crate) fn defaults() -> ClusterSettings {
        Self::default_settings(false)
    }

    fn default_settings(ipv6: bool) -> ClusterSettings {
        let (cluster_cidr, service_cidr) = ip_families::default_cidrs(ipv6);
        ClusterSettings {
            network: ClusterNetwork {
                cluster_cidr,
                service_cidr,
                dns: nth_address(service_cidr, 10),
                domain: "cluster.local".to_owned(),
                second: None,
                pods: PodNetwork::Rk,
                no_kube_proxy: false,
            },
            node_ports: (30000, 32767),
        }
    }

    /// The settings of a new cluster. Without CIDR flags, the IP family is that of the host's address.
    pub(crate) fn for_new_cluster(&self, own: IpAddr) -> anyhow::Result<ClusterSettings> {
        let (pods, services) = (self.cluster_cidr.first(), self.service_cidr.first());
        if let (Some(pods), Some(services)) = (pods, services) {
            ensure!(
                ip_families::is_ipv6(pods) == ip_families::is_ipv6(services),
                "--cluster-cidr starts with {pods} but --service-cidr starts with {services}: both must list \
                 the same IP family first, which becomes the cluster's primary family"
            );
        }
        self.apply_to(&Self::default_settings(pods.or(services).map_or(own.is_ipv6(), ip_families::is_ipv6)))
    }

    /// Applies the flags over the settings of a single-server cluster.
    pub(crate) fn override_settings(&self, base: &ClusterSettings) -> anyhow::Result<ClusterSettings> {
        self.check_primary_family(&base.network)?;
        self.apply_to(base)
    }

    fn apply_to(&self, base: &ClusterSettings) -> anyhow::Result<ClusterSettings> {
        let Self { dns, domain, pods, no_kube_proxy, node_ports, .. } = self.clone();
        let (cluster_cidr, more_pods) = self.cluster_cidr.split_by_family(base.network.cluster_cidr);
        let (service_cidr, more_services) = self.service_cidr.split_by_family(base.network.service_cidr);
        let second = ip_families::secondary_cidrs(more_pods, more_services, base.network.second)?;
        let cluster_cidr = cluster_cidr.unwrap_or(base.network.cluster_cidr);
        // The DNS address follows a changed Service CIDR.
        let kept_dns = service_cidr.is_none_or(|given| given == base.network.service_cidr).then_some(base.network.dns);
        let service_cidr = service_cidr.unwrap_or(base.network.service_cidr);
        let dns = dns
            .and_then(|dns| dns.in_family_of(service_cidr))
            .or(kept_dns)
            .unwrap_or_else(|| nth_address(service_cidr, 10));
        ip_families::check(cluster_cidr, service_cidr)?;
        ensure!(service_cidr.contains(&dns), "--cluster-dns {dns} is not in --service-cidr {service_cidr}");
        let domain = domain.unwrap_or_else(|| base.network.domain.clone());
        let node_ports = node_ports.map_or(base.node_ports, |range| (*range.start(), *range.end()));
        let pods = pods.unwrap_or(base.network.pods);
        ensure!(
            pods.is_built_in() || !ip_families::is_ipv6(cluster_cidr),
            "--network {pods} requires IPv4 as the primary IP family: list an IPv4 CIDR first in \
             --cluster-cidr and --service-cidr"
        );
        let no_kube_proxy = no_kube_proxy.unwrap_or(base.network.no_kube_proxy);
        let network = ClusterNetwork { cluster_cidr, service_cidr, dns, domain, second, pods, no_kube_proxy };
        Ok(ClusterSettings { network, node_ports })
    }

    /// Rejects a change of the primary IP family, which existing nodes, Services and pods use.
    fn check_primary_family(&self, network: &ClusterNetwork) -> anyhow::Result<()> {
        let flags = [
            ("--cluster-cidr", &self.cluster_cidr, network.cluster_cidr),
            ("--service-cidr", &self.service_cidr, network.service_cidr),
        ];
        for (flag, given, has) in flags {
            let (own, other) = given.split_by_family(has);
            if let Some(other) = other
                && network.is_ipv6_only()
            {
                bail!("{flag}: IPv4 cannot be added to an IPv6-only cluster: remove {other}");
            }
            if let Some(first) = given.first().filter(|first| ip_families::is_ipv6(*first) != ip_families::is_ipv6(has))
            {
                let (family, own) = (ip_families::name(has), own.unwrap_or(has));
                bail!(
                    "{flag} starts with {first}, but the cluster's primary IP family is {family} and cannot be \
                     changed: use {flag} {own},{first}"
                );
            }
        }
        Ok(())
    }

    /// Returns the cluster's settings if no flag contradicts them. A secondary IP family may be added.
    pub(crate) fn check_against(&self, cluster: &ClusterSettings) -> anyhow::Result<ClusterSettings> {
        let Self { dns, domain, pods, no_kube_proxy, node_ports, .. } = self;
        let network = &cluster.network;
        self.check_primary_family(network)?;
        let (cluster_cidr, more_pods) = self.cluster_cidr.split_by_family(network.cluster_cidr);
        let (service_cidr, more_services) = self.service_cidr.split_by_family(network.service_cidr);
        ensure_same("--cluster-cidr", cluster_cidr.as_ref(), &network.cluster_cidr)?;
        ensure_same("--service-cidr", service_cidr.as_ref(), &network.service_cidr)?;
        if let Some(second) = &network.second {
            ensure_same("--cluster-cidr", more_pods.as_ref(), &second.cluster_cidr)?;
            ensure_same("--service-cidr", more_services.as_ref(), &second.service_cidr)?;
        }
        ensure_same(
            "--cluster-dns",
            dns.and_then(|dns| dns.in_family_of(network.service_cidr)).as_ref(),
            &network.dns,
        )?;
        ensure_same("--cluster-domain", domain.as_ref(), &network.domain)?;
        // Servers switch between the built-in network backends one at a time.
        let pods = match pods {
            Some(given) if given.is_built_in() && network.pods.is_built_in() => *given,
            given => {
                ensure_same("--network", given.as_ref(), &network.pods)?;
                network.pods
            }
        };
        ensure_same("--disable-kube-proxy", no_kube_proxy.as_ref(), &network.no_kube_proxy)?;
        let range = |first: u16, last: u16| format!("{first}-{last}");
        let node_ports = node_ports.as_ref().map(|given| range(*given.start(), *given.end()));
        ensure_same(
            "--service-node-port-range",
            node_ports.as_ref(),
            &range(cluster.node_ports.0, cluster.node_ports.1),
        )?;
        let second = ip_families::secondary_cidrs(more_pods, more_services, network.second)?;
        Ok(ClusterSettings { network: ClusterNetwork { second, pods, ..network.clone() }, ..cluster.clone() })
    }
}

fn ensure_same<T: PartialEq + Display>(flag: &str, given: Option<&T>, cluster: &T) -> anyhow::Result<()> {
    let Some(given) = given.filter(|given| *given != cluster) else { return Ok(()) };
    anyhow::bail!("{flag} is {given}, but the cluster uses {cluster} and all servers must match: remove the flag")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Ipv4Addr, Ipv6Addr};

    const FOUR: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    const SIX: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));

    fn net(text: &str) -> CidrPair {
        text.parse().unwrap()
    }

    fn given(pods: &str, services: &str) -> ClusterFlags {
        let ranges = |text: &str| if text.is_empty() { Vec::new() } else { vec![net(text)] };
        ClusterFlags::ranges(ranges(pods), ranges(services))
    }

    #[test]
    fn flags_override_saved_settings_and_dns_follows_the_cidr() {
        let defaults = ClusterFlags::defaults();
        assert_eq!(ClusterFlags::default().override_settings(&defaults).unwrap(), defaults);
        let moved = ClusterFlags { service_cidr: net("10.96.0.0/12"), ..ClusterFlags::default() }
            .override_settings(&defaults)
            .unwrap();
        assert_eq!(moved.network.dns.to_string(), "10.96.0.10");
        let kept =
            ClusterFlags { domain: Some("lab".into()), ..ClusterFlags::default() }.override_settings(&moved).unwrap();
        assert_eq!((kept.network.domain.as_str(), kept.network.dns), ("lab", moved.network.dns));
        let overlapping =
            ClusterFlags { cluster_cidr: net("10.0.0.0/8"), ..ClusterFlags::default() }.override_settings(&defaults);
        assert!(overlapping.unwrap_err().to_string().contains("overlap"));
        let both = ClusterFlags { dns: "fd43::b,10.43.0.11".parse().ok(), ..ClusterFlags::default() }
            .override_settings(&defaults)
            .unwrap();
        assert_eq!(both.network.dns.to_string(), "10.43.0.11", "that of the first family");
        let outside =
            ClusterFlags { dns: "10.1.1.1".parse().ok(), ..ClusterFlags::default() }.override_settings(&defaults);
        assert!(outside.unwrap_err().to_string().contains("--cluster-dns"));
    }

    #[test]
    fn rejects_a_flag_that_contradicts_the_cluster() {
        let cluster = ClusterFlags::defaults();
        let same = ClusterFlags {
            cluster_cidr: net("10.42.0.0/16"),
            node_ports: Some(30000..=32767),
            ..ClusterFlags::default()
        };
        assert_eq!(same.check_against(&cluster).unwrap(), cluster);
        let other = ClusterFlags { node_ports: Some(20000..=20100), ..ClusterFlags::default() };
        let error = other.check_against(&cluster).unwrap_err().to_string();
        for part in ["--service-node-port-range", "20000-20100", "30000-32767"] {
            assert!(error.contains(part), "{error}");
        }
        let error =
            ClusterFlags { domain: Some("lab".into()), ..ClusterFlags::default() }.check_against(&cluster).unwrap_err();
        assert!(error.to_string().contains("lab") && error.to_string().contains("cluster.local"), "{error}");
    }

    #[test]
    fn network_backend_is_persisted_unless_default() {
        let cni = ClusterFlags { pods: Some(PodNetwork::Cni), ..ClusterFlags::default() }
            .override_settings(&ClusterFlags::defaults())
            .unwrap();
        assert_eq!(ClusterFlags::default().override_settings(&cni).unwrap().network.pods, PodNetwork::Cni);
        assert_eq!(serde_json::from_value::<ClusterSettings>(serde_json::to_value(&cni).unwrap()).unwrap(), cni);
        let error = ClusterFlags { pods: Some(PodNetwork::Rk), ..ClusterFlags::default() }
            .check_against(&cni)
            .unwrap_err()
            .to_string();
        assert!(error.contains("--network is rk, but the cluster uses cni"), "{error}");
    }

    #[test]
    fn running_cluster_can_switch_built_in_network_backends() {
        let given = |pods| ClusterFlags { pods: Some(pods), ..ClusterFlags::default() };
        let wired = given(PodNetwork::Wireguard).check_against(&ClusterFlags::defaults()).unwrap();
        assert_eq!(wired.network.pods, PodNetwork::Wireguard);
        assert_eq!(ClusterFlags::default().check_against(&wired).unwrap(), wired, "it is kept");
        assert_eq!(given(PodNetwork::Rk).check_against(&wired).unwrap(), ClusterFlags::defaults());
        let direct = given(PodNetwork::HostGw).check_against(&wired).unwrap();
        assert!(serde_json::to_string(&direct).unwrap().contains("\"host-gw\""), "as people write it");
        assert_eq!(serde_json::from_value::<ClusterSettings>(serde_json::to_value(&direct).unwrap()).unwrap(), direct);
        let error = given(PodNetwork::Cni).check_against(&wired).unwrap_err().to_string();
        assert!(error.contains("--network is cni, but the cluster uses wireguard"), "{error}");
    }

    #[test]
    fn dual_stack_can_be_added_and_must_match_on_all_servers() {
        let cluster = ClusterFlags::defaults();
        let both = given("10.42.0.0/16,fd42::7/48", "10.43.0.0/16,fd43::/112");
        let wider = both.check_against(&cluster).unwrap();
        let second = wider.network.second.unwrap();
        assert_eq!(
            (second.cluster_cidr.to_string(), second.service_cidr.to_string()),
            ("fd42::/48".into(), "fd43::/112".into())
        );
        assert_eq!(ClusterFlags::default().check_against(&wider).unwrap(), wider);
        assert_eq!(
            given("10.42.0.0/16", "10.43.0.0/16").check_against(&wider).unwrap(),
            wider,
            "it says nothing of IPv6"
        );
        let other = given("10.42.0.0/16,fd44::/48", "10.43.0.0/16,fd43::/112");
        let error = other.check_against(&wider).unwrap_err().to_string();
        assert!(error.contains("fd44::/48") && error.contains("fd42::/48"), "{error}");
        assert!(other.override_settings(&wider).is_ok(), "who is alone may change it");
    }

    #[test]
    fn single_stack_settings_keep_their_stored_format() {
        let before = r#"{"cluster_cidr":"10.42.0.0/16","service_cidr":"10.43.0.0/16","dns":"10.43.0.10","domain":"cluster.local"}"#;
        let network: ClusterNetwork = serde_json::from_str(before).unwrap();
        assert_eq!(network, ClusterFlags::defaults().network);
        assert_eq!(serde_json::to_string(&network).unwrap(), before);
    }

    #[test]
    fn new_cluster_takes_families_from_flags_or_host() {
        let begins = |given: ClusterFlags, own| {
            let network = given.for_new_cluster(own).unwrap().network;
            let second = network.second.map(|second| format!(" {}", second.cluster_cidr)).unwrap_or_default();
            format!("{} {}{second}", network.cluster_cidr, network.dns)
        };
        assert_eq!(begins(ClusterFlags::default(), FOUR), "10.42.0.0/16 10.43.0.10");
        assert_eq!(begins(ClusterFlags::default(), SIX), "fd42::/48 fd43::a");
        assert_eq!(begins(given("fd00::/56", ""), FOUR), "fd00::/56 fd43::a");
        assert_eq!(begins(given("", "10.96.0.0/12"), SIX), "10.42.0.0/16 10.96.0.10");
        let six_first = given("fd42::/48,10.42.0.0/16", "fd43::/112,10.43.0.0/16");
        assert_eq!(begins(six_first, FOUR), "fd42::/48 fd43::a 10.42.0.0/16");
        for (pods, services, words) in [
            ("fd42::/48", "10.43.0.0/16", "the same IP family first"),
            ("fd42::/48,10.42.0.0/16", "fd43::/112", "--service-cidr has none"),
            ("fd42::/80", "", "too small"),
        ] {
            let error = given(pods, services).for_new_cluster(FOUR).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
        let plugins = ClusterFlags { pods: Some(PodNetwork::Cni), ..ClusterFlags::default() };
        assert!(plugins.for_new_cluster(SIX).unwrap_err().to_string().contains("--network cni requires"));
    }

    #[test]
    fn primary_ip_family_cannot_change() {
        let (four, six) = (ClusterFlags::defaults(), ClusterFlags::default().for_new_cluster(SIX).unwrap());
        for (given, cluster, words) in [
            (given("fd42::/48", ""), &four, "use --cluster-cidr 10.42.0.0/16,fd42::/48"),
            (given("fd42::/48,10.1.0.0/16", ""), &four, "use --cluster-cidr 10.1.0.0/16,fd42::/48"),
            (given("", "fd43::/112"), &four, "use --service-cidr 10.43.0.0/16,fd43::/112"),
            (given("10.42.0.0/16", ""), &six, "remove 10.42.0.0/16"),
            (given("fd42::/48,10.42.0.0/16", ""), &six, "remove 10.42.0.0/16"),
        ] {
            for refused in [given.override_settings(cluster), given.check_against(cluster)] {
                let error = refused.unwrap_err().to_string();
                assert!(error.contains(words), "{error}");
            }
        }
        assert_eq!(given("fd42::/48", "fd43::/112").check_against(&six).unwrap(), six);
        assert_eq!(serde_json::from_value::<ClusterSettings>(serde_json::to_value(&six).unwrap()).unwrap(), six);
    }
}
