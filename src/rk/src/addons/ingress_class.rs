//! Creates the IngressClass, GatewayClass and Service of the built-in proxy, and the Gateway API and Traefik CRDs.
//! Existing objects are not modified, so an administrator can remove the default-class annotation or replace a CRD.

use crate::manifests;
use client::Api;
use client::backoff::Backoff;
use ingress::controller::IngressServer;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::IngressClass;
use kube::Client;
use kube::api::DeleteParams;
use node::network::proxy_service;
use objects::gateway::GatewayClass;
use serde_json::json;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The component names for `--disable`: rk's and k3s's.
const NAMES: [&str; 2] = ["ingress", "traefik"];
const CLASS: &str = "rk";
/// The first attempt may run before the API server is ready.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// A CRD may be rejected permanently.
const MAX_CRD_BACKOFF: Duration = Duration::from_secs(600);

/// Whether the built-in Ingress controller is enabled, given the values of `--disable`.
pub(crate) fn is_enabled(disable: &[String]) -> bool {
    !disable.iter().any(|part| NAMES.contains(&part.as_str()))
}

/// Creates or removes the classes, retrying until it succeeds.
pub(crate) async fn ensure(client: Client, wanted: bool, ingresses: IngressServer, stop: CancellationToken) {
    let trying = async {
        let mut backoff = Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1);
        while let Err(error) = sync(&client, wanted).await {
            tracing::debug!(
                error = format!("{error:#}"),
                "cannot sync the built-in IngressClass and GatewayClass; retrying"
            );
            tokio::time::sleep(backoff.next_delay()).await;
        }
        if wanted {
            let crds = ensure_crds(&client, || ingresses.gateways_are_defined());
            tokio::join!(Box::pin(crds), Box::pin(ensure_service(&client)));
        }
    };
    stop.run_until_cancelled(trying).await;
}

/// Creates missing CRDs. `defined` is called even if some are rejected, as the admission policy of an existing Gateway
/// API installation does.
async fn ensure_crds(client: &Client, defined: impl FnOnce()) {
    let (mut outcome, mut backoff) = (define(client).await, Backoff::new(BACKOFF_RANGE.0, MAX_CRD_BACKOFF));
    defined();
    while let Err(error) = outcome {
        tracing::debug!(error = format!("{error:#}"), "cannot create some Gateway API or Traefik CRDs; retrying");
        tokio::time::sleep(backoff.next_delay()).await;
        outcome = define(client).await;
    }
}

/// Creates the proxy's Service if it is missing. A quota or an admission policy may reject it permanently.
async fn ensure_service(client: &Client) {
    let ports = json!([{"name": "web", "port": 80}, {"name": "websecure", "port": 443}]);
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": proxy_service::NAMESPACE, "name": proxy_service::NAME},
        "spec": {"ipFamilyPolicy": "PreferDualStack", "ports": ports},
    });
    let (manifest, mut backoff) = (service.to_string(), Backoff::new(BACKOFF_RANGE.1, MAX_CRD_BACKOFF));
    while let Err(error) = manifests::create_missing(client, &manifest).await {
        tracing::warn!(error = format!("{error:#}"), "cannot create the Service of the Ingress proxy; retrying");
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn define(client: &Client) -> anyhow::Result<()> {
    let gateways = manifests::create_missing(client, embedded::GATEWAY_DEFINITIONS).await;
    gateways.and(manifests::create_missing(client, embedded::TRAEFIK_DEFINITIONS).await)
}

async fn sync(client: &Client, wanted: bool) -> anyhow::Result<()> {
    if wanted {
        manifests::create_missing(client, embedded::INGRESS_CLASS).await?;
        // The GatewayClass needs only its own CRD, so ignore other failures.
        manifests::create_missing(client, embedded::GATEWAY_DEFINITIONS).await.ok();
        return manifests::create_missing(client, embedded::GATEWAY_CLASS).await;
    }
    let services: Api<Service> = Api::namespaced(client.clone(), proxy_service::NAMESPACE);
    client::retry::optional(services.delete(proxy_service::NAME, &DeleteParams::default()).await)?;
    let classes: Api<IngressClass> = Api::all(client.clone());
    client::retry::optional(classes.delete(CLASS, &DeleteParams::default()).await)?;
    // The CRD may be missing or may belong to another controller.
    let classes: Api<GatewayClass> = Api::all(client.clone());
    client::retry::optional(classes.delete(CLASS, &DeleteParams::default()).await)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::testing::FakeApi;
    use tokio::sync::Notify;

    #[tokio::test(start_paused = true)]
    async fn serves_gateways_even_if_other_crds_are_rejected() {
        // The fake server does not create objects on PATCH.
        let (client, defined) = (FakeApi::new().client(), Notify::new());
        tokio::select! {
            () = ensure_crds(&client, || defined.notify_one()) => panic!("they are refused"),
            told = tokio::time::timeout(Duration::from_secs(60), defined.notified()) => assert!(told.is_ok()),
        }
    }

    #[test]
    fn disabled_by_the_k3s_component_name() {
        let ask = |parts: &[&str]| is_enabled(&parts.iter().map(|part| (*part).to_owned()).collect::<Vec<_>>());
        assert!(ask(&[]) && ask(&["servicelb"]));
        assert!(!ask(&["servicelb", "traefik"]) && !ask(&["ingress"]));
    }
}
