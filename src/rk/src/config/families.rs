//! Flags that may have a value of each address family, such as `--cluster-cidr 10.42.0.0/16,fd42::/48`. As with k3s, the two stand in
//! one text, or the flag is given twice, or the file has a list. Of each family the last one counts, as of any other flag; the one that
//! stands first is the cluster's first.

use anyhow::ensure;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use membership::network::Second;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// What one text says.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Both<F, S> {
    pub(crate) four: Option<F>,
    pub(crate) six: Option<S>,
    /// IPv6 stood first.
    six_leads: bool,
}

pub(crate) type Ranges = Both<Ipv4Net, Ipv6Net>;
pub(crate) type Addresses = Both<Ipv4Addr, Ipv6Addr>;

impl<F: FromStr, S: FromStr> FromStr for Both<F, S> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut both = Self { four: None, six: None, six_leads: false };
        for part in text.split(',').map(str::trim) {
            let before = if let Ok(four) = part.parse::<F>() {
                both.four.replace(four).is_some()
            } else if let Ok(six) = part.parse::<S>() {
                both.six_leads = both.four.is_none();
                both.six.replace(six).is_some()
            } else {
                return Err(format!("{part:?} is neither of IPv4 nor of IPv6"));
            };
            if before {
                return Err("it takes one of IPv4 and one of IPv6 at most".to_owned());
            }
        }
        Ok(both)
    }
}

impl<F, S> Both<F, S> {
    pub(crate) fn last(given: impl IntoIterator<Item = Self>) -> Self {
        let none = Self { four: None, six: None, six_leads: false };
        given.into_iter().fold(none, |before, now| Self {
            six_leads: match (&now.four, &now.six) {
                (Some(_), Some(_)) => now.six_leads,
                (None, Some(_)) => before.four.is_none(),
                _ => before.six_leads,
            },
            four: now.four.or(before.four),
            six: now.six.or(before.six),
        })
    }
}

impl Ranges {
    fn both(&self) -> (Option<IpNet>, Option<IpNet>) {
        (self.four.map(IpNet::V4), self.six.map(|six| IpNet::V6(six.trunc())))
    }

    /// The one that stands first.
    pub(super) fn first(&self) -> Option<IpNet> {
        let (four, six) = self.both();
        if self.six_leads { six } else { four.or(six) }
    }

    /// The range of the same family as `like`, and the one of the other.
    pub(super) fn beside(&self, like: IpNet) -> (Option<IpNet>, Option<IpNet>) {
        let (four, six) = self.both();
        if is_ipv6(like) { (six, four) } else { (four, six) }
    }
}

impl Addresses {
    /// In their order.
    pub(super) fn all(&self) -> Vec<IpAddr> {
        let (four, six) = (self.four.map(IpAddr::V4), self.six.map(IpAddr::V6));
        let both = if self.six_leads { [six, four] } else { [four, six] };
        both.into_iter().flatten().collect()
    }

    /// The one of the same family as `range`, or the only one.
    pub(super) fn like(&self, range: IpNet) -> Option<IpAddr> {
        let all = self.all();
        all.iter().find(|ip| ip.is_ipv6() == is_ipv6(range)).or(all.first()).copied()
    }
}

pub(super) fn is_ipv6(range: IpNet) -> bool {
    matches!(range, IpNet::V6(_))
}

/// As people call it.
pub(super) fn name(range: IpNet) -> &'static str {
    if is_ipv6(range) { "IPv6" } else { "IPv4" }
}

/// The ranges of a cluster for which nothing else was said, for pods and for Services.
pub(super) const fn usual(ipv6: bool) -> (IpNet, IpNet) {
    const fn four(second: u8) -> IpNet {
        IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(10, second, 0, 0), 16))
    }
    const fn six(first: u16, length: u8) -> IpNet {
        IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0), length))
    }
    if ipv6 { (six(0xfd42, 48), six(0xfd43, 112)) } else { (four(42), four(43)) }
}

/// The second family, of what was given for it and what there is: it takes addresses for pods and for Services.
pub(super) fn second(
    pods: Option<IpNet>,
    services: Option<IpNet>,
    known: Option<Second>,
) -> anyhow::Result<Option<Second>> {
    let pods = pods.or_else(|| known.map(|known| known.cluster_cidr));
    let services = services.or_else(|| known.map(|known| known.service_cidr));
    let lacks = |has: &str, range: IpNet, lacks: &str, such: IpNet| {
        let family = name(range);
        anyhow::anyhow!("{has} has {family} addresses ({range}) and {lacks} has none: add some to it, such as {such}")
    };
    let (cluster_cidr, service_cidr) = match (pods, services) {
        (None, None) => return Ok(None),
        (Some(pods), Some(services)) => (pods, services),
        (Some(pods), None) => return Err(lacks("--cluster-cidr", pods, "--service-cidr", usual(is_ipv6(pods)).1)),
        (None, Some(services)) => {
            return Err(lacks("--service-cidr", services, "--cluster-cidr", usual(is_ipv6(services)).0));
        }
    };
    check(cluster_cidr, service_cidr)?;
    Ok(Some(Second { cluster_cidr, service_cidr }))
}

/// Whether a cluster can have these ranges, which are of one family.
pub(super) fn check(cluster_cidr: IpNet, service_cidr: IpNet) -> anyhow::Result<()> {
    if is_ipv6(cluster_cidr) {
        ensure!(
            cluster_cidr.prefix_len() <= 64,
            "--cluster-cidr {cluster_cidr} is too small: every node gets a /64 of it, so that a /48 does for 65,536 nodes"
        );
        ensure!(
            service_cidr.prefix_len() <= 120,
            "--service-cidr {service_cidr} is too small: give a range of 256 addresses or more, such as a /112"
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

    /// What the values between the bars come to, the first family first.
    fn ranges(values: &str) -> Result<String, String> {
        let given = values.split('|').filter(|value| !value.is_empty()).map(str::parse);
        let both = Ranges::last(given.collect::<Result<Vec<Ranges>, _>>()?);
        let other = both.first().and_then(|first| both.beside(first).1);
        let texts = both.first().into_iter().chain(other).map(|range| range.to_string());
        Ok(texts.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn two_families_are_given_in_any_form_of_k3s_and_in_any_order() {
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
    fn what_is_no_range_is_said() {
        for (given, words) in [
            ("10.1.0.0/16,10.2.0.0/16", "one of IPv4"),
            ("10.1.0.0/16,", "\"\" is neither"),
            ("home", "\"home\" is neither"),
        ] {
            let error = ranges(given).unwrap_err();
            assert!(error.contains(words), "{given}: {error}");
        }
    }

    #[test]
    fn the_second_family_is_whole() {
        let range = |text: &str| Some(text.parse().unwrap());
        let known = second(range("fd42::/48"), range("fd43::/112"), None).unwrap();
        assert_eq!(known.map(|known| known.cluster_cidr), range("fd42::/48"));
        assert_eq!(second(None, None, known).unwrap(), known);
        assert_eq!(second(None, None, None).unwrap(), None);
        for (pods, services, words) in [
            ("fd42::/48", "", "--service-cidr has none: add some to it, such as fd43::/112"),
            ("", "fd43::/112", "--cluster-cidr has none: add some to it, such as fd42::/48"),
            ("10.42.0.0/16", "", "has IPv4 addresses (10.42.0.0/16) and --service-cidr has none"),
            ("fd42::/80", "fd43::/112", "too small"),
            ("fd42::/48", "fd42::/112", "overlap"),
        ] {
            let [pods, services] = [pods, services].map(|text| text.parse().ok());
            assert!(second(pods, services, None).unwrap_err().to_string().contains(words), "{words}");
        }
    }

    #[test]
    fn a_node_has_an_address_of_each_family_in_any_order() {
        let both: Addresses = "2001:db8::1,192.0.2.1".parse().unwrap();
        assert_eq!((both.four, both.six), ("192.0.2.1".parse().ok(), "2001:db8::1".parse().ok()));
        let text = |ips: Vec<IpAddr>| ips.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        assert_eq!(text(both.all()), "2001:db8::1 192.0.2.1", "as they were given");
        let like = |range: &str| text(both.like(range.parse().unwrap()).into_iter().collect());
        assert_eq!([like("10.43.0.0/16"), like("fd43::/112")], ["192.0.2.1", "2001:db8::1"]);
    }
}
