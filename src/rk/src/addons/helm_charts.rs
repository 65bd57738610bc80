//! Whether rk installs HelmCharts, by which image, and what the jobs are told of proxies and the API.

use crate::manifests;
use kube::Client;
use membership::network::ClusterNetwork;
use std::net::{Ipv4Addr, SocketAddr};
use tokio_util::sync::CancellationToken;

/// As k3s's users write it.
pub(crate) const PART: &str = "helm-controller";
/// That of k3s v1.36.
pub(crate) const IMAGE: &str = "docker.io/rancher/klipper-helm:v0.13.3-build20260727";
const PROXIES: [&str; 3] = ["all_proxy", "http_proxy", "https_proxy"];
const EXEMPT: &str = "no_proxy";

/// The image for jobs; nothing where charts are left to others.
pub(crate) fn resolve(disable: &[String], image: String) -> Option<String> {
    (!disable.iter().any(|part| part == PART)).then_some(image)
}

/// Where programs of a server reach the API that listens so.
pub(crate) fn own_way(listen: SocketAddr) -> SocketAddr {
    if listen.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, listen.port()).into() } else { listen }
}

/// The variables of this process, as far as they are texts.
pub(crate) fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// The proxies of this process' `environment`, for pods: what is of the cluster is called without them.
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
    // Programs differ in which of them they read.
    proxies.extend([EXEMPT.to_owned(), EXEMPT.to_uppercase()].map(|name| (name, list.clone())));
    proxies.sort();
    proxies
}

/// Defines the kinds, and tries until that has worked. Those that are there stay as they are.
pub(crate) async fn define(client: Client, wanted: bool, stop: CancellationToken) {
    if wanted {
        manifests::provide(client, embedded::HELM_DEFINITIONS, "the kinds of HelmCharts", stop).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use membership::network::PodNetwork;

    #[test]
    fn it_is_switched_off_by_the_name_that_k3s_has() {
        let ask = |part: &str| resolve(&[part.to_owned()], "i".to_owned());
        assert_eq!((ask("traefik").as_deref(), ask("helm-controller")), (Some("i"), None));
    }

    #[test]
    fn jobs_call_the_cluster_without_a_proxy() {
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
