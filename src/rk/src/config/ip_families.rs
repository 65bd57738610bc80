//! Dual-stack flag values, such as `--cluster-cidr 10.42.0.0/16,fd42::/48`.
//!
//! As in k3s, the two values can be comma-separated, given in repeated flags, or listed in the configuration file. The
//! last value of each IP family wins. The family listed first is the cluster's primary family.

use anyhow::ensure;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use membership::network_settings::SecondaryCidrs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// At most one value for each IP family.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DualStackValue<F, S> {
    pub(crate) v4: Option<F>,
    pub(crate) v6: Option<S>,
    /// Whether the IPv6 value was listed first.
    v6_first: bool,
}

pub(crate) type CidrPair = DualStackValue<Ipv4Net, Ipv6Net>;
pub(crate) type AddressPair = DualStackValue<Ipv4Addr, Ipv6Addr>;

impl<F: FromStr, S: FromStr> FromStr for DualStackValue<F, S> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut both = Self { v4: None, v6: None, v6_first: false };
        for part in text.split(',').map(str::trim) {
            let before = if let Ok(four) = part.parse::<F>() {
                both.v4.replace(four).is_some()
            } else if let Ok(six) = part.parse::<S>() {
                both.v6_first = both.v4.is_none();
                both.v6.replace(six).is_some()
            } else {
                return Err(format!("{part:?} is not a valid IPv4 or IPv6 value"));
            };
            if before {
                return Err("expected at most one IPv4 and one IPv6 value".to_owned());
            }
        }
        Ok(both)
    }
}

impl<F, S> DualStackValue<F, S> {
    pub(crate) fn last(given: impl IntoIterator<Item = Self>) -> Self {
        let none = Self { v4: None, v6: None, v6_first: false };
        given.into_iter().fold(none, |before, now| Self {
            v6_first: match (&now.v4, &now.v6) {
                (Some(_), Some(_)) => now.v6_first,
                (None, Some(_)) => before.v4.is_none(),
                _ => before.v6_first,
            },
            v4: now.v4.or(before.v4),
            v6: now.v6.or(before.v6),
        })
    }
}

impl CidrPair {
    fn both(&self) -> (Option<IpNet>, Option<IpNet>) {
        (self.v4.map(IpNet::V4), self.v6.map(|six| IpNet::V6(six.trunc())))
    }

    /// The CIDR that was listed first.
    pub(super) fn first(&self) -> Option<IpNet> {
        let (four, six) = self.both();
        if self.v6_first { six } else { four.or(six) }
    }

    /// Returns the CIDR in the same IP family as `like`, and the CIDR in the other family.
    pub(super) fn split_by_family(&self, like: IpNet) -> (Option<IpNet>, Option<IpNet>) {
        let (four, six) = self.both();
        if is_ipv6(like) { (six, four) } else { (four, six) }
    }
}

impl AddressPair {
    /// The addresses in the order given.
    pub(super) fn all(&self) -> Vec<IpAddr> {
        let (four, six) = (self.v4.map(IpAddr::V4), self.v6.map(IpAddr::V6));
        let both = if self.v6_first { [six, four] } else { [four, six] };
        both.into_iter().flatten().collect()
    }

    /// The address in the same IP family as `range`, or the only address.
    pub(super) fn in_family_of(&self, range: IpNet) -> Option<IpAddr> {
        let all = self.all();
        all.iter().find(|ip| ip.is_ipv6() == is_ipv6(range)).or(all.first()).copied()
    }
}

pub(super) fn is_ipv6(range: IpNet) -> bool {
    matches!(range, IpNet::V6(_))
}

/// "IPv4" or "IPv6".
pub(super) fn name(range: IpNet) -> &'static str {
    if is_ipv6(range) { "IPv6" } else { "IPv4" }
}

/// The default pod and Service CIDRs.
pub(super) const fn default_cidrs(ipv6: bool) -> (IpNet, IpNet) {
    const fn four(second: u8) -> IpNet {
        IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(10, second, 0, 0), 16))
    }
    const fn six(first: u16, length: u8) -> IpNet {
        IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0), length))
    }
    if ipv6 { (six(0xfd42, 48), six(0xfd43, 112)) } else { (four(42), four(43)) }
}

/// Combines the flags with the existing secondary family. Dual-stack needs both a pod and a Service CIDR.
pub(super) fn secondary_cidrs(
    pods: Option<IpNet>,
    services: Option<IpNet>,
    known: Option<SecondaryCidrs>,
) -> anyhow::Result<Option<SecondaryCidrs>> {
    let pods = pods.or_else(|| known.map(|known| known.cluster_cidr));
    let services = services.or_else(|| known.map(|known| known.service_cidr));
    let lacks = |has: &str, range: IpNet, lacks: &str, such: IpNet| {
        let family = name(range);
        anyhow::anyhow!("{has} has an {family} CIDR ({range}) but {lacks} has none: add one, such as {such}")
    };
    let (cluster_cidr, service_cidr) = match (pods, services) {
        (None, None) => return Ok(None),
        (Some(pods), Some(services)) => (pods, services),
        (Some(pods), None) => {
            return Err(lacks("--cluster-cidr", pods, "--service-cidr", default_cidrs(is_ipv6(pods)).1));
        }
        (None, Some(services)) => {
            return Err(lacks("--service-cidr", services, "--cluster-cidr", default_cidrs(is_ipv6(services)).0));
        }
    };
    check(cluster_cidr, service_cidr)?;
    Ok(Some(SecondaryCidrs { cluster_cidr, service_cidr }))
}

/// Validates the pod and Service CIDRs of one IP family.
pub(super) fn check(cluster_cidr: IpNet, service_cidr: IpNet) -> anyhow::Result<()> {
    if is_ipv6(cluster_cidr) {
        ensure!(
            cluster_cidr.prefix_len() <= 64,
            "--cluster-cidr {cluster_cidr} is too small: each node gets a /64, so a /48 is enough for 65,536 nodes"
        );
        ensure!(
            service_cidr.prefix_len() <= 120,
            "--service-cidr {service_cidr} is too small: use a CIDR with at least 256 addresses, such as a /112"
        );
    }
    ensure!(
        !cluster_cidr.contains(&service_cidr.network()) && !service_cidr.contains(&cluster_cidr.network()),
        "--cluster-cidr {cluster_cidr} and --service-cidr {service_cidr} overlap"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `|`-separated flag values and prints the result, primary family first.
    fn ranges(values: &str) -> Result<String, String> {
        let given = values.split('|').filter(|value| !value.is_empty()).map(str::parse);
        let both = CidrPair::last(given.collect::<Result<Vec<CidrPair>, _>>()?);
        let other = both.first().and_then(|first| both.split_by_family(first).1);
        let texts = both.first().into_iter().chain(other).map(|range| range.to_string());
        Ok(texts.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn accepts_dual_stack_in_every_k3s_form_and_order() {
        for (given, outcome) in [
            ("", ""),
            ("10.1.0.0/16", "10.1.0.0/16"),
            ("10.1.0.0/16, fd42::/48", "10.1.0.0/16 fd42::/48"),
            ("10.1.0.0/16|fd42::/48", "10.1.0.0/16 fd42::/48"),
            ("10.1.0.0/16,fd42::/48|10.2.0.0/16", "10.2.0.0/16 fd42::/48"),
            ("fd42::7/48", "fd42::/48"),
            ("fd42::/48,10.1.0.0/16", "fd42::/48 10.1.0.0/16"),
            ("fd42::/48|10.1.0.0/16", "fd42::/48 10.1.0.0/16"),
        ] {
            assert_eq!(ranges(given).as_deref(), Ok(outcome), "{given}");
        }
    }

    #[test]
    fn rejects_invalid_cidrs() {
        for (given, words) in [
            ("10.1.0.0/16,10.2.0.0/16", "at most one IPv4"),
            ("10.1.0.0/16,", "\"\" is not a valid"),
            ("home", "\"home\" is not a valid"),
        ] {
            let error = ranges(given).unwrap_err();
            assert!(error.contains(words), "{given}: {error}");
        }
    }

    #[test]
    fn secondary_family_needs_both_cidrs() {
        let range = |text: &str| Some(text.parse().unwrap());
        let known = secondary_cidrs(range("fd42::/48"), range("fd43::/112"), None).unwrap();
        assert_eq!(known.map(|known| known.cluster_cidr), range("fd42::/48"));
        assert_eq!(secondary_cidrs(None, None, known).unwrap(), known);
        assert_eq!(secondary_cidrs(None, None, None).unwrap(), None);
        for (pods, services, words) in [
            ("fd42::/48", "", "--service-cidr has none: add one, such as fd43::/112"),
            ("", "fd43::/112", "--cluster-cidr has none: add one, such as fd42::/48"),
            ("10.42.0.0/16", "", "has an IPv4 CIDR (10.42.0.0/16) but --service-cidr has none"),
            ("fd42::/80", "fd43::/112", "too small"),
            ("fd42::/48", "fd42::/112", "overlap"),
        ] {
            let [pods, services] = [pods, services].map(|text| text.parse().ok());
            assert!(secondary_cidrs(pods, services, None).unwrap_err().to_string().contains(words), "{words}");
        }
    }

    #[test]
    fn accepts_one_node_ip_per_family_in_any_order() {
        let both: AddressPair = "2001:db8::1,192.0.2.1".parse().unwrap();
        assert_eq!((both.v4, both.v6), ("192.0.2.1".parse().ok(), "2001:db8::1".parse().ok()));
        let text = |ips: Vec<IpAddr>| ips.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        assert_eq!(text(both.all()), "2001:db8::1 192.0.2.1", "as they were given");
        let like = |range: &str| text(both.in_family_of(range.parse().unwrap()).into_iter().collect());
        assert_eq!([like("10.43.0.0/16"), like("fd43::/112")], ["192.0.2.1", "2001:db8::1"]);
    }
}
