//! Creates the `kube-dns` Service of the built-in DNS server, or frees its address for a replacement.

use crate::manifests;
use client::Api;
use client::backoff::Backoff;
use client::retry::optional;
use k8s_openapi::api::core::v1::Service;
use kube::Client;
use kube::api::{DeleteParams, Preconditions};
use node::network::dns::replacement::{ADDRESS_ANNOTATION, MARKER, NAMESPACE, SERVICE};
use serde_json::json;
use std::net::IpAddr;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The component name for `--disable`, as in k3s.
pub(crate) const PART: &str = "coredns";
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Applies the setting, retrying until it succeeds.
pub(crate) async fn ensure(client: Client, enabled: bool, address: IpAddr, stop: CancellationToken) {
    let trying = async {
        let mut backoff = Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1);
        while let Err(error) = sync(&client, enabled, address).await {
            tracing::warn!(error = format!("{error:#}"), "cannot update the cluster DNS Service; retrying");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    stop.run_until_cancelled(trying).await;
}

async fn sync(client: &Client, enabled: bool, address: IpAddr) -> anyhow::Result<()> {
    let services: Api<Service> = Api::namespaced(client.clone(), NAMESPACE);
    if enabled {
        optional(services.delete(MARKER, &DeleteParams::default()).await)?;
        return manifests::apply(client, &embedded::KUBE_DNS.replace("${CLUSTER_DNS}", &address.to_string())).await;
    }
    let marker = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": NAMESPACE, "name": MARKER, "annotations": {ADDRESS_ANNOTATION: address}},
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
