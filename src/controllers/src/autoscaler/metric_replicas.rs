//! Computes the replica count and the status for a single HPA metric.

use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, ExternalMetricSource, ExternalMetricStatus, MetricSpec, MetricStatus, MetricTarget,
    MetricValueStatus, ObjectMetricSource, ObjectMetricStatus, PodsMetricSource, PodsMetricStatus,
    ResourceMetricStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use objects::quantity::Quantity;

use super::failure::HpaError;
use super::metrics_client::{DescribedObject, MetricsClient};
use super::replicas::{self, CurrentScale};
use super::target;
use crate::controller_ref;

/// The replica count that one metric recommends.
#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) replicas: i32,
    /// The metric's name in rescale events.
    pub(super) metric: String,
    pub(super) status: MetricStatus,
}

/// Why a metric gives no recommendation.
#[derive(Debug)]
pub(super) struct MetricError {
    /// The reason of the condition and the event.
    pub(super) reason: &'static str,
    pub(super) failure: HpaError,
    /// The failed operation, which prefixes the error in the summary event.
    pub(super) operation: String,
}

/// The inputs for evaluating metrics.
pub(super) struct MetricEvaluator<'r> {
    pub(super) metrics: MetricsClient<'r>,
    pub(super) present: CurrentScale<'r>,
    /// The target's current replicas; [`CurrentScale`] has the desired count.
    pub(super) running: i32,
    /// Selects the pods.
    pub(super) selector: &'r str,
}

impl MetricEvaluator<'_> {
    pub(super) async fn propose(&self, spec: &MetricSpec) -> Result<Proposal, MetricError> {
        let (reason, operation, found) = if let Some(source) = &spec.resource {
            let found = self.resource(&source.name, None, &source.target).await;
            let status = |current| MetricStatus {
                resource: Some(ResourceMetricStatus { name: source.name.clone(), current }),
                ..MetricStatus::default()
            };
            ("FailedGetResourceMetric", format!("{} resource", source.name), found.map(|found| found.with(status)))
        } else if let Some(source) = &spec.container_resource {
            let found = self.resource(&source.name, Some(&source.container), &source.target).await;
            let status = |current| MetricStatus {
                container_resource: Some(ContainerResourceMetricStatus {
                    container: source.container.clone(),
                    name: source.name.clone(),
                    current,
                }),
                ..MetricStatus::default()
            };
            let operation = format!("{} container", source.name);
            ("FailedGetContainerResourceMetric", operation, found.map(|found| found.with(status)))
        } else if let Some(source) = &spec.pods {
            ("FailedGetPodsMetric", "pods".to_owned(), self.pods(source).await)
        } else if let Some(source) = &spec.object {
            ("FailedGetObjectMetric", "object".to_owned(), self.object(source).await)
        } else if let Some(source) = &spec.external {
            let operation = format!("{} external", source.metric.name);
            ("FailedGetExternalMetric", operation, self.external(source).await)
        } else {
            let failure = HpaError::new(format!("unknown metric source type \"{}\"", spec.type_));
            ("InvalidMetricSourceType", spec.type_.clone(), Err(failure))
        };
        let operation = format!("failed to get {operation} metric value");
        let proposal = found.map_err(|failure| MetricError { reason, failure, operation })?;
        Ok(Proposal { status: MetricStatus { type_: spec.type_.clone(), ..proposal.status }, ..proposal })
    }

    async fn resource(
        &self,
        name: &str,
        container: Option<&str>,
        target: &MetricTarget,
    ) -> Result<PartialProposal, HpaError> {
        let what = if container.is_some() { "container resource" } else { "resource" };
        let metrics = async {
            let found = self.metrics.resource(name, container, self.selector).await;
            found.map_err(|failure| failure.context(format!("unable to get metrics for resource {name}")))
        };
        if let Some(average) = &target.average_value {
            let find = async {
                let target = Quantity::of(average).millis();
                Ok::<_, HpaError>(replicas::by_average(&self.present, metrics.await?, name == "cpu", target)?)
            };
            let found: Result<(i32, i64), HpaError> = find.await;
            let (replicas, average) =
                found.map_err(|failure| failure.context(format!("failed to get {name} usage")))?;
            return Ok(PartialProposal { replicas, metric: format!("{name} {what}"), current: averaging(average) });
        }
        let Some(target) = target.average_utilization else {
            let text = "invalid resource metric source: neither an average utilization target nor an average value (usage) target was set";
            return Err(HpaError::new(text));
        };
        let find = async {
            Ok::<_, HpaError>(replicas::by_utilization(&self.present, metrics.await?, name, container, target)?)
        };
        let found: Result<replicas::UtilizationReplicas, HpaError> = find.await;
        let found = found.map_err(|failure| failure.context(format!("failed to get {name} utilization")))?;
        Ok(PartialProposal {
            replicas: found.replicas,
            metric: format!("{name} {what} utilization (percentage of request)"),
            current: MetricValueStatus { average_utilization: Some(found.percent), ..averaging(found.average) },
        })
    }

    async fn pods(&self, source: &PodsMetricSource) -> Result<Proposal, HpaError> {
        let name = &source.metric.name;
        let metric_selector = selector(source.metric.selector.as_ref())?;
        let find = async {
            let metrics = self.metrics.pods_metric(name, self.selector, &metric_selector).await?;
            let target = amount(source.target.average_value.as_ref())?;
            Ok::<_, HpaError>(replicas::by_average(&self.present, metrics, false, target)?)
        };
        let found: Result<(i32, i64), HpaError> = find.await;
        let (replicas, average) = found.map_err(|failure| failure.context(format!("unable to get metric {name}")))?;
        let status = PodsMetricStatus { metric: source.metric.clone(), current: averaging(average) };
        let status = MetricStatus { pods: Some(status), ..MetricStatus::default() };
        Ok(Proposal { replicas, metric: format!("pods metric {name}"), status })
    }

    async fn object(&self, source: &ObjectMetricSource) -> Result<Proposal, HpaError> {
        let (name, object) = (&source.metric.name, &source.described_object);
        let metric_selector = selector(source.metric.selector.as_ref())?;
        let find = async {
            let (resource, namespaced) = target::resource(self.metrics.client, object).await?;
            let resource = if resource.group.is_empty() {
                resource.plural
            } else {
                format!("{}.{}", resource.plural, resource.group)
            };
            let described = DescribedObject { resource: &resource, name: &object.name, namespaced };
            self.metrics.object_metric(name, &described, &metric_selector).await
        };
        let found: Result<i64, HpaError> = find.await;
        let usage = found.map_err(|failure| {
            let (kind, namespace) = (&object.kind, self.metrics.namespace);
            let place = format!("on {kind} {namespace}/{}", object.name);
            HpaError::new(format!("unable to get metric {name}: {failure} {place}"))
        })?;
        let (replicas, metric, current) = match &source.target.average_value {
            Some(_) => self.per_pod_target(usage, &source.target, name, source.metric.selector.as_ref())?,
            None => {
                let replicas = self.total(usage, &source.target)?;
                (replicas, format!("{} metric {name}", object.kind), total(usage))
            }
        };
        let status = ObjectMetricStatus { described_object: object.clone(), metric: source.metric.clone(), current };
        let status = MetricStatus { object: Some(status), ..MetricStatus::default() };
        Ok(Proposal { replicas, metric, status })
    }

    async fn external(&self, source: &ExternalMetricSource) -> Result<Proposal, HpaError> {
        let (name, chosen) = (&source.metric.name, source.metric.selector.as_ref());
        let metric_selector = selector(chosen)?;
        let usage = self.metrics.external(name, &metric_selector).await.map_err(|failure| {
            let (namespace, chosen) = (self.metrics.namespace, as_go_prints(chosen));
            failure.context(format!("unable to get external metric {namespace}/{name}/{chosen}"))
        })?;
        let (replicas, metric, current) = match &source.target.average_value {
            Some(_) => self.per_pod_target(usage, &source.target, name, chosen)?,
            None => {
                let replicas = self.total(usage, &source.target)?;
                (replicas, format!("external metric {name}({})", as_go_prints(chosen)), total(usage))
            }
        };
        let status = ExternalMetricStatus { metric: source.metric.clone(), current };
        let status = MetricStatus { external: Some(status), ..MetricStatus::default() };
        Ok(Proposal { replicas, metric, status })
    }

    /// For an `AverageValue` target.
    fn per_pod_target(
        &self,
        usage: i64,
        target: &MetricTarget,
        name: &str,
        chosen: Option<&LabelSelector>,
    ) -> Result<(i32, String, MetricValueStatus), HpaError> {
        let target = amount(target.average_value.as_ref())?;
        let (replicas, average) = replicas::by_per_pod_value(self.running, self.present.tolerances, usage, target);
        Ok((replicas, format!("external metric {name}({})", as_go_prints(chosen)), averaging(average)))
    }

    /// For a `Value` target.
    fn total(&self, usage: i64, target: &MetricTarget) -> Result<i32, HpaError> {
        let found = replicas::by_total(&self.present, usage, amount(target.value.as_ref())?);
        found.map_err(|unknown| HpaError::from(unknown).context("unable to calculate ready pods"))
    }
}

/// A [`Proposal`] whose metric status is not complete yet.
struct PartialProposal {
    replicas: i32,
    metric: String,
    current: MetricValueStatus,
}

impl PartialProposal {
    fn with(self, status: impl FnOnce(MetricValueStatus) -> MetricStatus) -> Proposal {
        Proposal { replicas: self.replicas, metric: self.metric, status: status(self.current) }
    }
}

/// The target amount. Validation guarantees that it is above zero.
fn amount(target: Option<&k8s_openapi::apimachinery::pkg::api::resource::Quantity>) -> Result<i64, HpaError> {
    let amount = target.map(|target| Quantity::of(target).millis()).filter(|amount| *amount > 0);
    amount.ok_or_else(|| {
        HpaError::new("invalid metric source: neither a value target nor an average value target was set")
    })
}

fn averaging(amount: i64) -> MetricValueStatus {
    let average_value = Some(Quantity::from_millis(amount).to_wire());
    MetricValueStatus { average_value, ..MetricValueStatus::default() }
}

fn total(amount: i64) -> MetricValueStatus {
    MetricValueStatus { value: Some(Quantity::from_millis(amount).to_wire()), ..MetricValueStatus::default() }
}

/// Formats a selector for a query string; empty for none.
fn selector(selector: Option<&LabelSelector>) -> Result<String, HpaError> {
    let Some(selector) = selector else { return Ok(String::new()) };
    controller_ref::selector(selector)
        .map(|parsed| parsed.to_string())
        .map_err(|error| HpaError::new(error.to_string()))
}

/// Formats a selector as Go prints it, because users search for upstream's event text.
fn as_go_prints(selector: Option<&LabelSelector>) -> String {
    let Some(selector) = selector else { return "nil".to_owned() };
    let labels = selector.match_labels.iter().flatten().map(|(key, value)| format!("{key}: {value},"));
    let expressions = selector.match_expressions.iter().flatten().map(|one| {
        let values = one.values.as_deref().unwrap_or_default().join(" ");
        format!("LabelSelectorRequirement{{Key:{},Operator:{},Values:[{values}],}},", one.key, one.operator)
    });
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{}}},MatchExpressions:[]LabelSelectorRequirement{{{}}},}}",
        labels.collect::<String>(),
        expressions.collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn selectors_look_as_in_upstreams_events() {
        let labels: LabelSelector = serde_json::from_value(json!({"matchLabels": {"queue": "a"}})).unwrap();
        let shown =
            "&LabelSelector{MatchLabels:map[string]string{queue: a,},MatchExpressions:[]LabelSelectorRequirement{},}";
        assert_eq!(as_go_prints(Some(&labels)), shown);
        assert_eq!(as_go_prints(None), "nil");
    }
}
