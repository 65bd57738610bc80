//! Settings that hold for the whole cluster: what the flags say of them, beside what the cluster has.

use super::families::{self, Addresses, Ranges};
use anyhow::{bail, ensure};
use membership::members::kept::Settings;
use membership::network::{ClusterNetwork, PodNetwork, nth_address};
use std::fmt::Display;
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// What was said; the rest is the cluster's, or by default.
#[derive(Debug, Clone, Default)]
pub(crate) struct Given {
    pub(crate) cluster_cidr: Ranges,
    pub(crate) service_cidr: Ranges,
    /// That of the first address family counts.
    pub(crate) dns: Option<Addresses>,
    pub(crate) domain: Option<String>,
    pub(crate) pods: Option<PodNetwork>,
    pub(crate) no_kube_proxy: Option<bool>,
    pub(crate) node_ports: Option<RangeInclusive<u16>>,
}

impl Given {
    /// What the flags of the ranges say.
    pub(crate) fn ranges(pods: Vec<Ranges>, services: Vec<Ranges>) -> Self {
        Self { cluster_cidr: Ranges::last(pods), service_cidr: Ranges::last(services), ..Self::default() }
    }

    /// Whether anything was said of pods' or Services' addresses.
    pub(crate) fn has_ranges(&self) -> bool {
        self.cluster_cidr.first().or(self.service_cidr.first()).is_some()
    }

    /// Of a cluster for which nothing was said.
    pub(crate) fn defaults() -> Settings {
        Self::usual(false)
    }

    fn usual(ipv6: bool) -> Settings {
        let (cluster_cidr, service_cidr) = families::usual(ipv6);
        Settings {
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

    /// Of a cluster that begins with these. Where nothing is said of its ranges, they are of the family of this machine's address.
    pub(crate) fn begin(&self, own: IpAddr) -> anyhow::Result<Settings> {
        let (pods, services) = (self.cluster_cidr.first(), self.service_cidr.first());
        if let (Some(pods), Some(services)) = (pods, services) {
            ensure!(
                families::is_ipv6(pods) == families::is_ipv6(services),
                "--cluster-cidr begins with {pods} and --service-cidr with {services}: the family that stands first is the cluster's \
                 first, so it must be the same in both"
            );
        }
        self.laid_over(&Self::usual(pods.or(services).map_or(own.is_ipv6(), families::is_ipv6)))
    }

    /// These before those of the cluster that this server is alone in.
    pub(crate) fn over(&self, base: &Settings) -> anyhow::Result<Settings> {
        self.keep_first(&base.network)?;
        self.laid_over(base)
    }

    fn laid_over(&self, base: &Settings) -> anyhow::Result<Settings> {
        let Self { dns, domain, pods, no_kube_proxy, node_ports, .. } = self.clone();
        let (cluster_cidr, more_pods) = self.cluster_cidr.beside(base.network.cluster_cidr);
        let (service_cidr, more_services) = self.service_cidr.beside(base.network.service_cidr);
        let second = families::second(more_pods, more_services, base.network.second)?;
        let cluster_cidr = cluster_cidr.unwrap_or(base.network.cluster_cidr);
        // The DNS service's address moves with the range.
        let kept_dns = service_cidr.is_none_or(|given| given == base.network.service_cidr).then_some(base.network.dns);
        let service_cidr = service_cidr.unwrap_or(base.network.service_cidr);
        let dns =
            dns.and_then(|dns| dns.like(service_cidr)).or(kept_dns).unwrap_or_else(|| nth_address(service_cidr, 10));
        families::check(cluster_cidr, service_cidr)?;
        ensure!(service_cidr.contains(&dns), "--cluster-dns {dns} is not in --service-cidr {service_cidr}");
        let domain = domain.unwrap_or_else(|| base.network.domain.clone());
        let node_ports = node_ports.map_or(base.node_ports, |range| (*range.start(), *range.end()));
        let pods = pods.unwrap_or(base.network.pods);
        ensure!(
            pods.is_own() || !families::is_ipv6(cluster_cidr),
            "--network {pods} takes a cluster whose first family is IPv4: give --cluster-cidr and --service-cidr an IPv4 range first"
        );
        let no_kube_proxy = no_kube_proxy.unwrap_or(base.network.no_kube_proxy);
        let network = ClusterNetwork { cluster_cidr, service_cidr, dns, domain, second, pods, no_kube_proxy };
        Ok(Settings { network, node_ports })
    }

    /// Refuses what no cluster can become: nodes, Services and pods have addresses of its first family.
    fn keep_first(&self, network: &ClusterNetwork) -> anyhow::Result<()> {
        let flags = [
            ("--cluster-cidr", &self.cluster_cidr, network.cluster_cidr),
            ("--service-cidr", &self.service_cidr, network.service_cidr),
        ];
        for (flag, given, has) in flags {
            let (own, other) = given.beside(has);
            if let Some(other) = other
                && network.is_ipv6_alone()
            {
                bail!("{flag}: this cluster has IPv6 alone, and gets no IPv4 addresses any more: leave out {other}");
            }
            if let Some(first) = given.first().filter(|first| families::is_ipv6(*first) != families::is_ipv6(has)) {
                let (family, own) = (families::name(has), own.unwrap_or(has));
                bail!(
                    "{flag} begins with {first}, but the first address family of this cluster is {family}, which never changes: give \
                     {flag} {own},{first}"
                );
            }
        }
        Ok(())
    }

    /// The cluster's settings, if nothing that was said contradicts them. A second family may come to a cluster that has none.
    pub(crate) fn agree_with(&self, cluster: &Settings) -> anyhow::Result<Settings> {
        let Self { dns, domain, pods, no_kube_proxy, node_ports, .. } = self;
        let network = &cluster.network;
        self.keep_first(network)?;
        let (cluster_cidr, more_pods) = self.cluster_cidr.beside(network.cluster_cidr);
        let (service_cidr, more_services) = self.service_cidr.beside(network.service_cidr);
        agree("--cluster-cidr", cluster_cidr.as_ref(), &network.cluster_cidr)?;
        agree("--service-cidr", service_cidr.as_ref(), &network.service_cidr)?;
        if let Some(second) = &network.second {
            agree("--cluster-cidr", more_pods.as_ref(), &second.cluster_cidr)?;
            agree("--service-cidr", more_services.as_ref(), &second.service_cidr)?;
        }
        agree("--cluster-dns", dns.and_then(|dns| dns.like(network.service_cidr)).as_ref(), &network.dns)?;
        agree("--cluster-domain", domain.as_ref(), &network.domain)?;
        // Servers go over from one of rk's own to the other one by one.
        let pods = match pods {
            Some(given) if given.is_own() && network.pods.is_own() => *given,
            given => {
                agree("--network", given.as_ref(), &network.pods)?;
                network.pods
            }
        };
        agree("--disable-kube-proxy", no_kube_proxy.as_ref(), &network.no_kube_proxy)?;
        let range = |first: u16, last: u16| format!("{first}-{last}");
        let node_ports = node_ports.as_ref().map(|given| range(*given.start(), *given.end()));
        agree("--service-node-port-range", node_ports.as_ref(), &range(cluster.node_ports.0, cluster.node_ports.1))?;
        let second = families::second(more_pods, more_services, network.second)?;
        Ok(Settings { network: ClusterNetwork { second, pods, ..network.clone() }, ..cluster.clone() })
    }
}

fn agree<T: PartialEq + Display>(flag: &str, given: Option<&T>, cluster: &T) -> anyhow::Result<()> {
    let Some(given) = given.filter(|given| *given != cluster) else { return Ok(()) };
    anyhow::bail!("{flag} is {given}, but the cluster has {cluster}, the same on all servers: leave the flag out")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Ipv4Addr, Ipv6Addr};

    const FOUR: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    const SIX: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));

    fn net(text: &str) -> Ranges {
        text.parse().unwrap()
    }

    fn given(pods: &str, services: &str) -> Given {
        let ranges = |text: &str| if text.is_empty() { Vec::new() } else { vec![net(text)] };
        Given::ranges(ranges(pods), ranges(services))
    }

    #[test]
    fn flags_go_before_what_was_kept_and_dns_moves_with_its_range() {
        let defaults = Given::defaults();
        assert_eq!(Given::default().over(&defaults).unwrap(), defaults);
        let moved = Given { service_cidr: net("10.96.0.0/12"), ..Given::default() }.over(&defaults).unwrap();
        assert_eq!(moved.network.dns.to_string(), "10.96.0.10");
        let kept = Given { domain: Some("lab".into()), ..Given::default() }.over(&moved).unwrap();
        assert_eq!((kept.network.domain.as_str(), kept.network.dns), ("lab", moved.network.dns));
        let overlapping = Given { cluster_cidr: net("10.0.0.0/8"), ..Given::default() }.over(&defaults);
        assert!(overlapping.unwrap_err().to_string().contains("overlap"));
        let both = Given { dns: "fd43::b,10.43.0.11".parse().ok(), ..Given::default() }.over(&defaults).unwrap();
        assert_eq!(both.network.dns.to_string(), "10.43.0.11", "that of the first family");
        let outside = Given { dns: "10.1.1.1".parse().ok(), ..Given::default() }.over(&defaults);
        assert!(outside.unwrap_err().to_string().contains("--cluster-dns"));
    }

    #[test]
    fn a_flag_that_contradicts_the_cluster_is_refused_with_both_values() {
        let cluster = Given::defaults();
        let same = Given { cluster_cidr: net("10.42.0.0/16"), node_ports: Some(30000..=32767), ..Given::default() };
        assert_eq!(same.agree_with(&cluster).unwrap(), cluster);
        let other = Given { node_ports: Some(20000..=20100), ..Given::default() };
        let error = other.agree_with(&cluster).unwrap_err().to_string();
        for part in ["--service-node-port-range", "20000-20100", "30000-32767"] {
            assert!(error.contains(part), "{error}");
        }
        let error = Given { domain: Some("lab".into()), ..Given::default() }.agree_with(&cluster).unwrap_err();
        assert!(error.to_string().contains("lab") && error.to_string().contains("cluster.local"), "{error}");
    }

    #[test]
    fn who_connects_pods_is_kept_and_not_written_by_default() {
        let cni = Given { pods: Some(PodNetwork::Cni), ..Given::default() }.over(&Given::defaults()).unwrap();
        assert_eq!(Given::default().over(&cni).unwrap().network.pods, PodNetwork::Cni);
        assert_eq!(serde_json::from_value::<Settings>(serde_json::to_value(&cni).unwrap()).unwrap(), cni);
        let error = Given { pods: Some(PodNetwork::Rk), ..Given::default() }.agree_with(&cni).unwrap_err().to_string();
        assert!(error.contains("--network is rk, but the cluster has cni"), "{error}");
    }

    #[test]
    fn a_living_cluster_may_go_over_to_other_networks_of_rks_and_back() {
        let given = |pods| Given { pods: Some(pods), ..Given::default() };
        let wired = given(PodNetwork::Wireguard).agree_with(&Given::defaults()).unwrap();
        assert_eq!(wired.network.pods, PodNetwork::Wireguard);
        assert_eq!(Given::default().agree_with(&wired).unwrap(), wired, "it is kept");
        assert_eq!(given(PodNetwork::Rk).agree_with(&wired).unwrap(), Given::defaults());
        let direct = given(PodNetwork::HostGw).agree_with(&wired).unwrap();
        assert!(serde_json::to_string(&direct).unwrap().contains("\"host-gw\""), "as people write it");
        assert_eq!(serde_json::from_value::<Settings>(serde_json::to_value(&direct).unwrap()).unwrap(), direct);
        let error = given(PodNetwork::Cni).agree_with(&wired).unwrap_err().to_string();
        assert!(error.contains("--network is cni, but the cluster has wireguard"), "{error}");
    }

    #[test]
    fn a_second_family_joins_a_living_cluster_and_is_one_on_all_servers() {
        let cluster = Given::defaults();
        let both = given("10.42.0.0/16,fd42::7/48", "10.43.0.0/16,fd43::/112");
        let wider = both.agree_with(&cluster).unwrap();
        let second = wider.network.second.unwrap();
        assert_eq!(
            (second.cluster_cidr.to_string(), second.service_cidr.to_string()),
            ("fd42::/48".into(), "fd43::/112".into())
        );
        assert_eq!(Given::default().agree_with(&wider).unwrap(), wider);
        assert_eq!(given("10.42.0.0/16", "10.43.0.0/16").agree_with(&wider).unwrap(), wider, "it says nothing of IPv6");
        let other = given("10.42.0.0/16,fd44::/48", "10.43.0.0/16,fd43::/112");
        let error = other.agree_with(&wider).unwrap_err().to_string();
        assert!(error.contains("fd44::/48") && error.contains("fd42::/48"), "{error}");
        assert!(other.over(&wider).is_ok(), "who is alone may change it");
    }

    #[test]
    fn what_was_kept_before_there_was_a_second_family_is_read_and_written_as_ever() {
        let before = r#"{"cluster_cidr":"10.42.0.0/16","service_cidr":"10.43.0.0/16","dns":"10.43.0.10","domain":"cluster.local"}"#;
        let network: ClusterNetwork = serde_json::from_str(before).unwrap();
        assert_eq!(network, Given::defaults().network);
        assert_eq!(serde_json::to_string(&network).unwrap(), before);
    }

    #[test]
    fn a_cluster_begins_with_the_families_that_are_given_or_with_that_of_its_machine() {
        let begins = |given: Given, own| {
            let network = given.begin(own).unwrap().network;
            let second = network.second.map(|second| format!(" {}", second.cluster_cidr)).unwrap_or_default();
            format!("{} {}{second}", network.cluster_cidr, network.dns)
        };
        assert_eq!(begins(Given::default(), FOUR), "10.42.0.0/16 10.43.0.10");
        assert_eq!(begins(Given::default(), SIX), "fd42::/48 fd43::a");
        assert_eq!(begins(given("fd00::/56", ""), FOUR), "fd00::/56 fd43::a");
        assert_eq!(begins(given("", "10.96.0.0/12"), SIX), "10.42.0.0/16 10.96.0.10");
        let six_first = given("fd42::/48,10.42.0.0/16", "fd43::/112,10.43.0.0/16");
        assert_eq!(begins(six_first, FOUR), "fd42::/48 fd43::a 10.42.0.0/16");
        for (pods, services, words) in [
            ("fd42::/48", "10.43.0.0/16", "the same in both"),
            ("fd42::/48,10.42.0.0/16", "fd43::/112", "--service-cidr has none"),
            ("fd42::/80", "", "too small"),
        ] {
            let error = given(pods, services).begin(FOUR).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
        let plugins = Given { pods: Some(PodNetwork::Cni), ..Given::default() };
        assert!(plugins.begin(SIX).unwrap_err().to_string().contains("--network cni takes"));
    }

    #[test]
    fn the_first_family_of_a_cluster_stays() {
        let (four, six) = (Given::defaults(), Given::default().begin(SIX).unwrap());
        for (given, cluster, words) in [
            (given("fd42::/48", ""), &four, "give --cluster-cidr 10.42.0.0/16,fd42::/48"),
            (given("fd42::/48,10.1.0.0/16", ""), &four, "give --cluster-cidr 10.1.0.0/16,fd42::/48"),
            (given("", "fd43::/112"), &four, "give --service-cidr 10.43.0.0/16,fd43::/112"),
            (given("10.42.0.0/16", ""), &six, "leave out 10.42.0.0/16"),
            (given("fd42::/48,10.42.0.0/16", ""), &six, "leave out 10.42.0.0/16"),
        ] {
            for refused in [given.over(cluster), given.agree_with(cluster)] {
                let error = refused.unwrap_err().to_string();
                assert!(error.contains(words), "{error}");
            }
        }
        assert_eq!(given("fd42::/48", "fd43::/112").agree_with(&six).unwrap(), six);
        assert_eq!(serde_json::from_value::<Settings>(serde_json::to_value(&six).unwrap()).unwrap(), six);
    }
}
