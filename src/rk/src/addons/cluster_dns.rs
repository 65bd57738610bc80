//! Creates the `kube-dns` Service of the built-in DNS server, or frees its address for a replacement.
//!
//! The Service, or the marker in its place, also publishes what enforces network policies, for `rk net why`. The API
//! server's warning about DNS rules reads the Service's host address, and nodes read whether to run DNS pods.

use crate::manifests;
use client::Api;
use client::backoff::Backoff;
use client::retry::optional;
use k8s_openapi::api::core::v1::Service;
use kube::Client;
use kube::api::{DeleteParams, Preconditions};
use membership::network_settings::{ClusterNetwork, PodNetwork};
use node::network::dns::replacement::{
    ADDRESS_ANNOTATION, DNS_POD_ANNOTATION, HOST_ADDRESS_ANNOTATION, MARKER, NAMESPACE, POLICIES_ANNOTATION, SERVICE,
};
use objects::volumes::annotation;
use serde_json::json;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The component name for `--disable`, as in k3s.
pub(crate) const PART: &str = "coredns";
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// The node's DNS address when pods use CNI plugins. NodeLocal DNSCache uses the same one.
pub(crate) const NODE_LOCAL_DNS: Ipv4Addr = Ipv4Addr::new(169, 254, 20, 10);

/// The address that pods query instead of the Service's. A replacement Service proxy has no endpoints for the Service.
pub(crate) fn host_address(network: &ClusterNetwork) -> Option<IpAddr> {
    (!network.pods.is_built_in() && network.no_kube_proxy).then_some(NODE_LOCAL_DNS.into())
}

/// The value of [`POLICIES_ANNOTATION`].
pub(crate) fn policy_enforcer(network: PodNetwork, network_policies: bool) -> &'static str {
    match network {
        PodNetwork::Cni => "cni",
        _ if network_policies => "rk",
        _ => "disabled",
    }
}

/// Applies the setting, retrying until it succeeds.
pub(crate) async fn ensure(
    client: Client,
    enabled: bool,
    network: ClusterNetwork,
    enforcer: &'static str,
    stop: CancellationToken,
) {
    let trying = async {
        let mut backoff = Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1);
        while let Err(error) = sync(&client, enabled, &network, enforcer).await {
            tracing::warn!(error = format!("{error:#}"), "cannot update the cluster DNS Service; retrying");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    stop.run_until_cancelled(trying).await;
}

async fn sync(client: &Client, enabled: bool, network: &ClusterNetwork, enforcer: &str) -> anyhow::Result<()> {
    let address = network.dns;
    let services: Api<Service> = Api::namespaced(client.clone(), NAMESPACE);
    if enabled {
        optional(services.delete(MARKER, &DeleteParams::default()).await)?;

        let existing = services.get_opt(SERVICE).await?;
        let dns_pods =
            (!network.pods.is_built_in()).then(|| !network.no_kube_proxy && wants_dns_pods(existing.as_ref()));
        return manifests::apply(client, &service_manifest(address, enforcer, dns_pods)).await;
    }

    let annotations = json!({ADDRESS_ANNOTATION: address, POLICIES_ANNOTATION: enforcer});
    let marker = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": NAMESPACE, "name": MARKER, "annotations": annotations},
        "spec": {"clusterIP": "None"},
    });
    manifests::apply(client, &marker.to_string()).await?;
    if let Some(service) = services.get_opt(SERVICE).await?.filter(is_built_in) {
        let unchanged = Preconditions { uid: None, resource_version: service.metadata.resource_version };
        optional(services.delete(SERVICE, &DeleteParams::default().preconditions(unchanged)).await)?;
    }
    tracing::info!(%address, "the built-in DNS server responds until a Service in kube-system has this cluster IP");
    Ok(())
}

/// A new cluster gets DNS pods. The policies of an earlier release's cluster may allow only the host address, so its
/// administrator must enable them.
fn wants_dns_pods(existing: Option<&Service>) -> bool {
    existing.is_none_or(|service| annotation(&service.metadata, DNS_POD_ANNOTATION) == Some("true"))
}

/// `dns_pods` is `None` for rk's own network.
fn service_manifest(address: IpAddr, enforcer: &str, dns_pods: Option<bool>) -> String {
    let mut metadata = format!("\nmetadata:\n  annotations:\n    {POLICIES_ANNOTATION}: {enforcer}\n");
    if let Some(dns_pods) = dns_pods {
        metadata +=
            &format!("    {HOST_ADDRESS_ANNOTATION}: {NODE_LOCAL_DNS}\n    {DNS_POD_ANNOTATION}: \"{dns_pods}\"\n");
    }

    embedded::KUBE_DNS.replace("${CLUSTER_DNS}", &address.to_string()).replace("\nmetadata:\n", &metadata)
}

/// Whether rk created the Service, and no replacement has been applied over it.
fn is_built_in(service: &Service) -> bool {
    let has_selector = service.spec.as_ref().is_some_and(|spec| spec.selector.is_some());
    !has_selector && manifests::is_from_manifest(&service.metadata)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn the_service_publishes_what_enforces_policies() {
        for (network, enabled, expected) in [
            (PodNetwork::Wireguard, true, "rk"),
            (PodNetwork::Rk, false, "disabled"),
            (PodNetwork::Cni, true, "cni"),
            (PodNetwork::Cni, false, "cni"),
        ] {
            let manifest = service_manifest([10, 43, 0, 10].into(), policy_enforcer(network, enabled), None);
            assert!(manifest.contains(&format!("    rk.io/network-policies: {expected}\n  name:")), "{manifest}");
        }
    }

    #[test]
    fn only_a_new_cluster_gets_dns_pods_by_default() {
        assert!(wants_dns_pods(None));

        for (annotations, expected) in [
            (json!({}), false),
            (json!({DNS_POD_ANNOTATION: "false"}), false),
            (json!({DNS_POD_ANNOTATION: "true"}), true),
        ] {
            let service = serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
            assert_eq!(wants_dns_pods(Some(&service)), expected, "{annotations}");
        }
    }

    #[test]
    fn a_replacement_is_not_taken_for_the_built_in_service() {
        let check = |manager: &str, selector: Value| {
            let service =
                json!({"metadata": {"managedFields": [{"manager": manager}]}, "spec": {"selector": selector}});
            is_built_in(&serde_json::from_value(service).unwrap())
        };
        assert!(check("rk-manifests", Value::Null));
        assert!(!check("rk-manifests", json!({"k8s-app": "kube-dns"})) && !check("helm", Value::Null));
    }
}
