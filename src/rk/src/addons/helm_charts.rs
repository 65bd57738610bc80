//! Configuration of the built-in Helm controller: whether it runs, its job image, and the jobs' proxy and API settings.

use crate::manifests;
use kube::Client;
use membership::network_settings::ClusterNetwork;
use std::net::{Ipv4Addr, SocketAddr};
use tokio_util::sync::CancellationToken;

/// The component name for `--disable`, as in k3s.
pub(crate) const PART: &str = "helm-controller";
/// The image of k3s v1.36.
pub(crate) const IMAGE: &str = "docker.io/rancher/klipper-helm:v0.13.3-build20260727";
const PROXIES: [&str; 3] = ["all_proxy", "http_proxy", "https_proxy"];
const EXEMPT: &str = "no_proxy";

/// The job image, or `None` if the controller is disabled.
pub(crate) fn resolve(disable: &[String], image: String) -> Option<String> {
    (!disable.iter().any(|part| part == PART)).then_some(image)
}

/// The address at which local processes reach an API server that listens on `listen`.
pub(crate) fn local_api_address(listen: SocketAddr) -> SocketAddr {
    if listen.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, listen.port()).into() } else { listen }
}

/// The environment variables that are valid UTF-8.
pub(crate) fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// The proxy variables for Helm jobs, with the cluster's addresses added to `NO_PROXY`.
pub(crate) fn proxies(
    environment: impl IntoIterator<Item = (String, String)>,
    network: &ClusterNetwork,
) -> Vec<(String, String)> {
    let known = |name: &str| PROXIES.contains(&name) || name == EXEMPT;
    let given = environment.into_iter().filter(|(name, value)| known(&name.to_lowercase()) && !value.is_empty());
    let (exempt, mut proxies): (Vec<_>, Vec<_>) = given.partition(|(name, _)| name.eq_ignore_ascii_case(EXEMPT));
    if proxies.is_empty() {
        return Vec::new();
    }
    let ranges = network.ranges().into_iter().map(|(_, range)| range.to_string());
    let own = ranges.chain([".svc".into(), network.domain.clone()]);
    let list = exempt.into_iter().map(|(_, list)| list).chain(own).collect::<Vec<_>>().join(",");
    // Set both spellings, because programs differ in which they read.
    proxies.extend([EXEMPT.to_owned(), EXEMPT.to_uppercase()].map(|name| (name, list.clone())));
    proxies.sort();
    proxies
}

/// Creates the missing CRDs, retrying until it succeeds.
pub(crate) async fn define(client: Client, wanted: bool, stop: CancellationToken) {
    if wanted {
        manifests::create_missing_with_retry(client, embedded::HELM_DEFINITIONS, "the HelmChart CRDs", stop).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use membership::network_settings::PodNetwork;

    #[test]
    fn disabled_by_the_k3s_component_name() {
        let ask = |part: &str| resolve(&[part.to_owned()], "i".to_owned());
        assert_eq!((ask("traefik").as_deref(), ask("helm-controller")), (Some("i"), None));
    }

    #[test]
    fn jobs_bypass_the_proxy_for_cluster_addresses() {
        let network = ClusterNetwork {
            cluster_cidr: "10.42.0.0/16".parse().unwrap(),
            service_cidr: "10.43.0.0/16".parse().unwrap(),
            dns: Ipv4Addr::new(10, 43, 0, 10).into(),
            domain: "cluster.local".to_owned(),
            second: None,
            pods: PodNetwork::Rk,
            no_kube_proxy: false,
        };
        let ask = |given: &[(&str, &str)]| {
            proxies(given.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())), &network)
        };
        assert!(ask(&[("PATH", "/bin"), ("NO_PROXY", "lab"), ("http_proxy", "")]).is_empty());
        let told = ask(&[("HTTPS_PROXY", "http://p:1"), ("NO_PROXY", "lab"), ("PATH", "/bin")]);
        let list = "lab,10.42.0.0/16,10.43.0.0/16,.svc,cluster.local";
        let expected = [("HTTPS_PROXY", "http://p:1"), ("NO_PROXY", list), ("no_proxy", list)];
        assert_eq!(told, expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
}
