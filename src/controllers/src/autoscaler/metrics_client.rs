//! Client for `metrics.k8s.io` (served by the API server) and for `custom.metrics.k8s.io` and `external.metrics.k8s.io`
//! (served by adapters). Values are converted to milli-units.

use std::collections::BTreeMap;

use client::informer::escape;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Wire;
use kube::api::ListParams;
use kube::core::Request;
use objects::duration;
use objects::quantity::Quantity;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::failure::HpaError;
use super::replicas::{PodMetric, PodMetrics};

/// The default for metrics without a window.
const WINDOW: SignedDuration = SignedDuration::from_mins(1);
const RESOURCE: &str = "/apis/metrics.k8s.io/v1beta1";
const EXTERNAL: &str = "/apis/external.metrics.k8s.io/v1beta1";
/// The newest first: adapters serve one of them or both.
const CUSTOM: [&str; 2] = ["/apis/custom.metrics.k8s.io/v1beta2", "/apis/custom.metrics.k8s.io/v1beta1"];

/// Adapters written in Go send null for an empty list or an unknown time.
#[derive(Deserialize)]
struct List<T> {
    items: Option<Vec<T>>,
}

#[derive(Deserialize)]
struct PodUsage {
    metadata: Named,
    timestamp: Option<Timestamp>,
    #[serde(default)]
    window: String,
    containers: Option<Vec<ContainerUsage>>,
}

#[derive(Deserialize)]
struct Named {
    name: String,
}

#[derive(Deserialize)]
struct ContainerUsage {
    name: String,
    usage: BTreeMap<String, Wire>,
}

/// A value of a custom or external metric.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Value {
    described_object: Option<Named>,
    timestamp: Option<Timestamp>,
    #[serde(alias = "window")]
    window_seconds: Option<i64>,
    value: Wire,
}

/// Queries metrics in one namespace.
pub(super) struct MetricsClient<'c> {
    pub(super) client: &'c kube::Client,
    pub(super) namespace: &'c str,
}

/// An object that a custom metric describes.
pub(super) struct DescribedObject<'d> {
    /// Such as `ingresses.networking.k8s.io`.
    pub(super) resource: &'d str,
    pub(super) name: &'d str,
    pub(super) namespaced: bool,
}

impl MetricsClient<'_> {
    /// Resource usage of the selected pods, or of one container in each. Pods with incomplete metrics are omitted.
    pub(super) async fn resource(
        &self,
        resource: &str,
        container: Option<&str>,
        selector: &str,
    ) -> Result<PodMetrics, HpaError> {
        let path = format!("{RESOURCE}/namespaces/{}/pods", self.namespace);
        let found: Vec<PodUsage> = self
            .get(&path, &[("labelSelector", selector)])
            .await
            .map_err(|error| HpaError::from(error).context("unable to fetch metrics from resource metrics API"))?;
        if found.is_empty() {
            return Err(HpaError::new("no metrics returned from resource metrics API"));
        }
        let mut metrics = PodMetrics::new();
        for pod in found {
            let value = match container {
                Some(name) => Some(self.container_usage(&pod, name, resource)?),
                None => pod.containers.iter().flatten().map(|one| millis(one, resource)).sum(),
            };
            let (window, at) = (duration::parse(&pod.window).unwrap_or(WINDOW), pod.timestamp.unwrap_or_default());
            metrics.extend(value.map(|value| (pod.metadata.name, PodMetric { value, at, window })));
        }
        Ok(metrics)
    }

    fn container_usage(&self, pod: &PodUsage, name: &str, resource: &str) -> Result<i64, HpaError> {
        let container = pod.containers.iter().flatten().find(|container| container.name == name);
        container.and_then(|container| millis(container, resource)).ok_or_else(|| {
            let (namespace, pod) = (self.namespace, &pod.metadata.name);
            HpaError::new(format!("container {name} not present in metrics for pod {namespace}/{pod}"))
        })
    }

    /// A custom metric of the selected pods.
    pub(super) async fn pods_metric(
        &self,
        metric: &str,
        selector: &str,
        metric_selector: &str,
    ) -> Result<PodMetrics, HpaError> {
        let path = format!("namespaces/{}/pods/*/{}", self.namespace, escape(metric));
        let found =
            self.custom(&path, &[("labelSelector", selector), ("metricLabelSelector", metric_selector)]).await?;
        let named = found.into_iter().filter_map(|value| {
            let window = value.window_seconds.map_or(WINDOW, SignedDuration::from_secs);
            let at = value.timestamp.unwrap_or_default();
            let metric = PodMetric { value: Quantity::of(&value.value).millis(), at, window };
            Some((value.described_object?.name, metric))
        });
        Ok(named.collect())
    }

    /// A custom metric of one object.
    pub(super) async fn object_metric(
        &self,
        metric: &str,
        object: &DescribedObject<'_>,
        metric_selector: &str,
    ) -> Result<i64, HpaError> {
        let (name, metric) = (escape(object.name), escape(metric));
        let path = match (object.resource, object.namespaced) {
            ("namespaces", _) => format!("namespaces/{}/metrics/{metric}", self.namespace),
            (resource, true) => format!("namespaces/{}/{resource}/{name}/{metric}", self.namespace),
            (resource, false) => format!("{resource}/{name}/{metric}"),
        };
        let found = self.custom(&path, &[("metricLabelSelector", metric_selector)]).await?;
        let none = || HpaError::new("no metrics returned from custom metrics API");
        found.first().map(|value| Quantity::of(&value.value).millis()).ok_or_else(none)
    }

    /// The sum of an external metric's series.
    pub(super) async fn external(&self, metric: &str, metric_selector: &str) -> Result<i64, HpaError> {
        let path = format!("{EXTERNAL}/namespaces/{}/{}", self.namespace, escape(metric));
        let found: Vec<Value> = self
            .get(&path, &[("labelSelector", metric_selector)])
            .await
            .map_err(|error| HpaError::from(error).context("unable to fetch metrics from external metrics API"))?;
        if found.is_empty() {
            return Err(HpaError::new("no metrics returned from external metrics API"));
        }
        Ok(found.iter().map(|value| Quantity::of(&value.value).millis()).fold(0, i64::saturating_add))
    }

    async fn custom(&self, path: &str, query: &[(&str, &str)]) -> Result<Vec<Value>, HpaError> {
        let mut refused = None;
        for root in CUSTOM {
            match self.get(&format!("{root}/{path}"), query).await {
                Ok(found) if found.is_empty() => {
                    refused = None;
                    break;
                }
                Ok(found) => return Ok(found),
                // Try the older version; its error names what is missing.
                Err(error) if client::retry::is_not_found(&error) => refused = Some(error),
                Err(error) => {
                    refused = Some(error);
                    break;
                }
            }
        }
        Err(refused.map_or_else(
            || HpaError::new("no metrics returned from custom metrics API"),
            |error| HpaError::from(error).context("unable to fetch metrics from custom metrics API"),
        ))
    }

    async fn get<T: DeserializeOwned>(&self, path: &str, query: &[(&str, &str)]) -> kube::Result<Vec<T>> {
        let mut target = path.to_owned();
        for (name, value) in query.iter().filter(|(_, value)| !value.is_empty()) {
            let before = if target.contains('?') { '&' } else { '?' };
            target.push_str(&format!("{before}{name}={}", escape(value)));
        }
        let mut request = Request::new(path).list(&ListParams::default()).map_err(kube::Error::BuildRequest)?;
        if let Ok(uri) = target.parse() {
            *request.uri_mut() = uri;
        }
        let response = self.client.request_text(request).await?;
        items(&response).map_err(kube::Error::SerdeError)
    }
}

fn items<T: DeserializeOwned>(response: &str) -> serde_json::Result<Vec<T>> {
    let list: List<T> = serde_json::from_str(response)?;
    Ok(list.items.unwrap_or_default())
}

fn millis(container: &ContainerUsage, resource: &str) -> Option<i64> {
    container.usage.get(resource).map(|amount| Quantity::of(amount).millis())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_of_custom_metrics_are_read() {
        for window in ["windowSeconds", "window"] {
            let text = format!(
                r#"{{"items": [{{"describedObject": {{"kind": "Pod", "name": "p"}}, "metricName": "qps",
                "timestamp": "2026-01-02T03:04:05Z", "{window}": 30, "value": "1500m"}}]}}"#
            );
            let found: Vec<Value> = items(&text).unwrap();
            let value = &found[0];
            assert_eq!((value.window_seconds, Quantity::of(&value.value).millis()), (Some(30), 1500));
        }
    }

    #[test]
    fn accepts_null_fields_from_adapters() {
        assert!(items::<Value>(r#"{"items": null}"#).unwrap().is_empty());
        let found: Vec<Value> =
            items(r#"{"items": [{"metricName": "qps", "timestamp": null, "value": "3"}]}"#).unwrap();
        assert_eq!((found[0].timestamp, Quantity::of(&found[0].value).millis()), (None, 3000));
        let usage = r#"{"items": [{"metadata": {"name": "p"}, "timestamp": null, "containers": null}]}"#;
        assert!(items::<PodUsage>(usage).unwrap()[0].containers.is_none());
    }
}
