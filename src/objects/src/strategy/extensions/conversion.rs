//! Validation of a CRD's `spec.conversion`.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceConversion, CustomResourceDefinitionSpec, WebhookClientConfig,
};

use crate::field::{Errors, Path};
use crate::validation::{one_of, webhook_client_config};

pub(super) fn validate(errors: &mut Errors, path: &Path<'_>, conversion: &CustomResourceConversion) {
    one_of(errors, &path.child("strategy"), &conversion.strategy, &["None", "Webhook"]);
    let webhook = &path.child("webhook");
    match (conversion.strategy.as_str(), &conversion.webhook) {
        ("None", Some(_)) => errors.forbidden(webhook, "should not be set when strategy is not set to Webhook"),
        ("Webhook", None) => {
            errors.required(&webhook.child("clientConfig"), "required when strategy is set to Webhook")
        }
        ("Webhook", Some(hook)) => {
            let versions = webhook.child("conversionReviewVersions");
            webhook_client_config::review_versions(errors, &versions, &hook.conversion_review_versions, "");
            match &hook.client_config {
                None => errors.required(&webhook.child("clientConfig"), "required when strategy is set to Webhook"),
                Some(client) if client.url.is_some() == client.service.is_some() => {
                    errors.required(&webhook.child("clientConfig"), "exactly one of url or service is required");
                }
                Some(_) => {}
            }
        }
        _ => {}
    }
}

/// Validates the webhook's client config if it is new or changed.
pub(super) fn validate_client_config(
    errors: &mut Errors,
    new: &CustomResourceDefinitionSpec,
    old: Option<&CustomResourceDefinitionSpec>,
) {
    let Some(client) = client(new) else { return };
    if old.and_then(self::client).is_some_and(|old| (&old.url, &old.service) == (&client.url, &client.service)) {
        return;
    }
    let path = Path::root("spec.conversion.webhook.clientConfig");
    if let Some(url) = client.url.as_deref().filter(|url| !url.starts_with("https://")) {
        let scheme = url.split_once("://").map_or("", |(scheme, _)| scheme);
        let detail = "'https' is the only allowed URL scheme; desired format: https://host[/path]";
        errors.invalid(&path.child("url"), scheme, detail);
    }
    if let Some(service) = &client.service {
        webhook_client_config::service(errors, &path.child("service"), &service.name, &service.namespace, service.port);
    }
    let target = client.service.as_ref().and_then(|service| service.path.as_deref());
    if let Some(target) = target.filter(|target| !target.is_empty() && !target.starts_with('/')) {
        errors.invalid(&path.child("service.path"), target, "must start with a '/'");
    }
    webhook_client_config::validate_endpoint(errors, &path, client.url.as_deref(), target);
}

fn client(spec: &CustomResourceDefinitionSpec) -> Option<&WebhookClientConfig> {
    spec.conversion.as_ref()?.webhook.as_ref()?.client_config.as_ref()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn validates_client_config_only_when_changed() {
        let spec = |client: serde_json::Value| -> CustomResourceDefinitionSpec {
            let webhook = json!({"clientConfig": client, "conversionReviewVersions": ["v1"]});
            let conversion = json!({"strategy": "Webhook", "webhook": webhook});
            let names = json!({"plural": "foos", "kind": "Foo"});
            let spec = json!({"group": "a.example", "names": names, "scope": "Cluster", "versions": [],
                "conversion": conversion});
            serde_json::from_value(spec).unwrap()
        };
        let count = |new: &CustomResourceDefinitionSpec, old: Option<&CustomResourceDefinitionSpec>| {
            let mut errors = Errors::default();
            validate_client_config(&mut errors, new, old);
            errors.len()
        };
        let service = |path: &str| spec(json!({"service": {"namespace": "n", "name": "s", "path": path}}));
        assert_eq!(count(&service("/convert"), None), 0);
        assert_eq!(count(&service("convert"), None), 1);
        assert_eq!(count(&spec(json!({"url": "http://a.example"})), None), 1);
        let port = |port: i32| spec(json!({"service": {"namespace": "n", "name": "s", "port": port}}));
        assert_eq!((count(&port(443), None), count(&port(0), None), count(&port(65_536), None)), (0, 1, 1));
        assert_eq!((count(&port(0), Some(&port(0))), count(&spec(json!({"service": {}})), None)), (0, 2));
        let wrong = spec(json!({"url": "https://a.example/b?c=d"}));
        assert_eq!((count(&wrong, None), count(&wrong, Some(&service("/convert")))), (1, 1));
        assert_eq!(count(&wrong, Some(&wrong)), 0);
    }
}
