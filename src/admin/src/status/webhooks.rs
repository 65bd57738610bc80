//! Reports admission webhooks without ready endpoints. They block all requests that match their rules.

use super::report::Finding;
use crate::requests::{Failure, Fetched, Requests};
use futures::future::try_join_all;
use serde_json::Value;

const KINDS: [&str; 2] = ["validatingwebhookconfigurations", "mutatingwebhookconfigurations"];

#[derive(Debug, PartialEq, Eq)]
struct Webhook<'l> {
    kind: &'static str,
    configuration: &'l str,
    namespace: &'l str,
    service: &'l str,
}

pub(super) async fn unavailable(api: &Requests) -> Fetched<Vec<Finding>> {
    let mut found = Vec::new();
    for kind in KINDS {
        let path = format!("/apis/admissionregistration.k8s.io/v1/{kind}");
        let list = api.get::<Value>(&path).await?;
        let requested = fail_closed(kind, &list).into_iter().map(|webhook| async move {
            let Webhook { namespace, service, .. } = webhook;
            let place = format!("/api/v1/namespaces/{namespace}/services/{service}");
            // An ExternalName Service has no endpoints to check.
            if api.optional::<Value>(&place).await?.is_some_and(|known| known["spec"]["type"] == "ExternalName") {
                return Ok::<_, Failure>(None);
            }
            let path = format!(
                "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices?labelSelector=kubernetes.io/service-name%3D{service}"
            );
            let slices = api.get::<Value>(&path).await?;
            Ok((!has_ready_endpoint(&slices)).then(|| finding(&webhook)))
        });
        found.extend(try_join_all(requested).await?.into_iter().flatten());
    }
    Ok(found)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The webhooks whose failurePolicy is not Ignore, once for each Service of a configuration.
fn fail_closed<'l>(kind: &'static str, list: &'l Value) -> Vec<Webhook<'l>> {
    let mut found = Vec::new();
    for configuration in items(&list["items"]) {
        for webhook in items(&configuration["webhooks"]).filter(|webhook| webhook["failurePolicy"] != "Ignore") {
            let service = &webhook["clientConfig"]["service"];
            let text = |value: &'l Value| value.as_str().unwrap_or_default();
            let webhook = Webhook {
                kind,
                configuration: text(&configuration["metadata"]["name"]),
                namespace: text(&service["namespace"]),
                service: text(&service["name"]),
            };
            if !webhook.service.is_empty() && !found.contains(&webhook) {
                found.push(webhook);
            }
        }
    }
    found
}

fn has_ready_endpoint(slices: &Value) -> bool {
    items(&slices["items"]).flat_map(|slice| items(&slice["endpoints"])).any(|one| one["conditions"]["ready"] != false)
}

fn finding(Webhook { kind, configuration, namespace, service }: &Webhook<'_>) -> Finding {
    let what = format!(
        "admission webhook {configuration} is unavailable because its Service {namespace}/{service} has no \
         ready pods: requests that match its rules are rejected"
    );
    Finding::new(
        what,
        format!("fix the Service's pods; if the webhook was uninstalled: rk kubectl delete {kind} {configuration}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn reports_fail_closed_webhooks_without_endpoints() {
        let hook = |policy: &str, service: &str| {
            let service = json!({"namespace": "tools", "name": service});
            json!({"failurePolicy": policy, "clientConfig": {"service": service}})
        };
        let hooks = [
            hook("Fail", "check"),
            hook("Fail", "check"),
            hook("Ignore", "idle"),
            json!({"clientConfig": {"url": "u"}}),
        ];
        let list = json!({"items": [{"metadata": {"name": "policy"}, "webhooks": hooks}]});
        let found = fail_closed(KINDS[0], &list);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(finding(&found[0]).next.ends_with("rk kubectl delete validatingwebhookconfigurations policy"));
        let slices = |ready: &Value| json!({"items": [{"endpoints": [{"conditions": {"ready": ready}}]}]});
        assert!(
            has_ready_endpoint(&slices(&true.into())) && has_ready_endpoint(&slices(&Value::Null)),
            "unknown counts as ready"
        );
        assert!(!has_ready_endpoint(&slices(&false.into())) && !has_ready_endpoint(&json!({"items": []})));
    }
}
