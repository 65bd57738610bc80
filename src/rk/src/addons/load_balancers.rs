//! Configuration of the built-in LoadBalancer controller and its address pool.

use anyhow::{anyhow, ensure};
use controllers::AddressPool;
use membership::network_settings::ClusterNetwork;

/// The component name for `--disable`, as in k3s.
pub(crate) const PART: &str = "servicelb";
const FLAG: &str = "--load-balancer-pool";

/// The address pool, or `None` if the controller is disabled. An empty pool means the nodes' own addresses.
pub(crate) fn resolve(
    disable: &[String],
    pool: &[String],
    network: &ClusterNetwork,
) -> anyhow::Result<Option<AddressPool>> {
    let pool = AddressPool::parse(pool.iter().map(String::as_str)).map_err(|error| anyhow!("{FLAG}: {error}"))?;
    for (what, range) in network.ranges() {
        ensure!(!pool.overlaps(range), "{FLAG} overlaps {range}, the CIDR for the cluster's {what}");
    }
    let is_off = disable.iter().any(|part| part == PART);
    ensure!(!is_off || pool.is_empty(), "{FLAG} cannot be used with --disable {PART}: remove one of them");
    Ok((!is_off).then_some(pool))
}

#[cfg(test)]
mod tests {
    use super::*;
    use membership::network_settings::{PodNetwork, SecondaryCidrs};
    use std::net::Ipv4Addr;

    #[test]
    fn pool_must_not_overlap_cluster_cidrs() {
        let network = ClusterNetwork {
            cluster_cidr: "10.42.0.0/16".parse().unwrap(),
            service_cidr: "10.43.0.0/16".parse().unwrap(),
            dns: Ipv4Addr::new(10, 43, 0, 10).into(),
            domain: "cluster.local".to_owned(),
            second: Some(SecondaryCidrs {
                cluster_cidr: "fd42::/48".parse().unwrap(),
                service_cidr: "fd43::/112".parse().unwrap(),
            }),
            pods: PodNetwork::Rk,
            no_kube_proxy: false,
        };
        let ask = |disable: &[&str], pool: &[&str]| {
            let owned = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
            resolve(&owned(disable), &owned(pool), &network).map_err(|error| error.to_string())
        };
        assert_eq!(ask(&["traefik"], &[]), Ok(Some(AddressPool::default())));
        assert_eq!(ask(&[PART], &[]), Ok(None));
        assert!(
            ask(&[], &["192.0.2.1-192.0.2.9", "192.0.2.20"]).unwrap().unwrap().contains(Ipv4Addr::new(192, 0, 2, 20))
        );
        assert!(ask(&[], &["10.0.0.0/8"]).unwrap_err().contains("for the cluster's pods"));
        assert!(ask(&[], &["fd43::7"]).unwrap_err().contains("for the cluster's services"));
        assert!(ask(&[], &["home"]).unwrap_err().contains("--load-balancer-pool: \"home\""));
        assert!(ask(&[PART], &["192.0.2.1"]).unwrap_err().contains("--disable servicelb"));
    }
}
