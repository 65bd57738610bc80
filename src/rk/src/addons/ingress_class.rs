//! The IngressClass and the GatewayClass `rk`, by which charts and people find the built-in proxy, and the kinds of the Gateway
//! API and of Traefik. What is there stays as it is: who wants another default class takes the annotation off.

use crate::manifests;
use client::Api;
use client::backoff::Backoff;
use ingress::controller::Ingresses;
use k8s_openapi::api::networking::v1::IngressClass;
use kube::Client;
use kube::api::DeleteParams;
use objects::gateway::GatewayClass;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// As rk has it, and as k3s's users write it.
const NAMES: [&str; 2] = ["ingress", "traefik"];
const CLASS: &str = "rk";
/// The first attempt comes before the API answers.
const PAUSES: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// Where kinds are refused, they may be for ever.
const LONGEST_PAUSE: Duration = Duration::from_secs(600);

/// Whether Ingresses are rk's to serve, by the values of `--disable`.
pub(crate) fn is_wanted(disable: &[String]) -> bool {
    !disable.iter().any(|part| NAMES.contains(&part.as_str()))
}

/// Makes the classes, or removes them, and tries until that has worked.
pub(crate) async fn settle(client: Client, wanted: bool, ingresses: Ingresses, stop: CancellationToken) {
    let trying = async {
        let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
        while let Err(error) = once(&client, wanted).await {
            tracing::debug!(error = format!("{error:#}"), "the class of Ingresses is not settled yet");
            tokio::time::sleep(backoff.next_delay()).await;
        }
        if wanted {
            define_more(&client, || ingresses.gateways_are_defined()).await;
        }
    };
    stop.run_until_cancelled(trying).await;
}

/// Makes the kinds that are missing. Gateways are `defined` whether or not somebody refuses some of these: the Gateway API comes with a
/// policy that does, in clusters where it was installed before.
async fn define_more(client: &Client, defined: impl FnOnce()) {
    let (mut outcome, mut backoff) = (define(client).await, Backoff::new(PAUSES.0, LONGEST_PAUSE));
    defined();
    while let Err(error) = outcome {
        tracing::debug!(error = format!("{error:#}"), "some kinds of routes are not defined yet");
        tokio::time::sleep(backoff.next_delay()).await;
        outcome = define(client).await;
    }
}

async fn define(client: &Client) -> anyhow::Result<()> {
    let gateways = manifests::supply(client, embedded::GATEWAY_DEFINITIONS).await;
    gateways.and(manifests::supply(client, embedded::TRAEFIK_DEFINITIONS).await)
}

async fn once(client: &Client, wanted: bool) -> anyhow::Result<()> {
    if wanted {
        manifests::supply(client, embedded::INGRESS_CLASS).await?;
        // The class can be made where there are Gateways, whatever else is refused.
        manifests::supply(client, embedded::GATEWAY_DEFINITIONS).await.ok();
        return manifests::supply(client, embedded::GATEWAY_CLASS).await;
    }
    let classes: Api<IngressClass> = Api::all(client.clone());
    client::retry::optional(classes.delete(CLASS, &DeleteParams::default()).await)?;
    // Its kind may be gone, or have come with another controller.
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
    async fn gateways_are_served_where_further_kinds_are_refused() {
        // This one makes nothing by a patch.
        let (client, defined) = (FakeApi::new().client(), Notify::new());
        tokio::select! {
            () = define_more(&client, || defined.notify_one()) => panic!("they are refused"),
            told = tokio::time::timeout(Duration::from_secs(60), defined.notified()) => assert!(told.is_ok()),
        }
    }

    #[test]
    fn users_of_k3s_switch_it_off_by_the_name_they_know() {
        let ask = |parts: &[&str]| is_wanted(&parts.iter().map(|part| (*part).to_owned()).collect::<Vec<_>>());
        assert!(ask(&[]) && ask(&["servicelb"]));
        assert!(!ask(&["servicelb", "traefik"]) && !ask(&["ingress"]));
    }
}
