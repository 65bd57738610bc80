//! The HorizontalPodAutoscaler controller. Each HPA is reconciled every 15 s and when its spec changes.
//! [`metric_replicas`] computes a replica count per metric, [`limits`] applies bounds and stabilization, and [`target`]
//! scales.
//!
//! Conditions, events and their messages match upstream.

mod failure;
mod limits;
mod metric_replicas;
mod metrics_client;
mod overlap;
mod replicas;
mod target;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Change, EventRecorder, EventType, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    HPAScalingRules, HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus,
    MetricStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, Time};
use kube::api::PostParams;
use objects::pods::AnyPod;
use objects::pods::CachedPod;
use objects::quantity::Quantity;
use objects::selector::Selector;
use parking_lot::Mutex;

use self::failure::HpaError;
use self::limits::{ScaleHistory, min_replicas};
use self::metric_replicas::{MetricError, MetricEvaluator, Proposal};
use self::metrics_client::MetricsClient;
use self::overlap::Selectors;
use self::replicas::{CurrentScale, Tolerances};
use self::target::ScaleTarget;
use crate::conditions;
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};

/// The sync period, which matches the metrics resolution.
const INTERVAL: Duration = Duration::from_secs(15);
/// The default tolerance around a metric's target.
const TOLERANCE: f64 = 0.1;

/// Every metric is queried in every sync, and all HPAs share a few workers.
const MAX_METRICS: usize = 100;

const ABLE: &str = "AbleToScale";
const ACTIVE: &str = "ScalingActive";
const LIMITED: &str = "ScalingLimited";
/// Distinguishes workloads that the HPA scaled to zero from those that a user scaled to zero.
const SCALED_TO_ZERO: &str = "ScaledToZero";

/// Per-HPA state between syncs.
#[derive(Default)]
struct HpaState {
    history: ScaleHistory,
}

struct Controller {
    context: Context,
    autoscalers: Informer<HorizontalPodAutoscaler>,
    pods: Informer<CachedPod>,
    states: Mutex<HashMap<ObjectKey, HpaState>>,
    selectors: Mutex<Selectors>,
    events: EventRecorder,
}

pub(crate) fn start(context: &Context) {
    let (autoscalers, pods) = (context.informers.of::<HorizontalPodAutoscaler>(), context.informers.of::<CachedPod>());
    let queue = context.queue("horizontalpodautoscaler");
    context.feed(&autoscalers, &queue, |change| match change {
        // Ignore the controller's own status updates.
        Change::Modified { old, new } if old.spec == new.spec => Vec::new(),
        _ => vec![ObjectKey::of(&**change.object())],
    });
    let ready = vec![synced(&autoscalers), synced(&pods)];
    let events = context.recorder("horizontal-pod-autoscaler");
    let controller = Controller {
        context: context.clone(),
        autoscalers,
        pods,
        states: Mutex::default(),
        selectors: Mutex::default(),
        events,
    };
    context.run(queue, controller, ready);
}

impl Controller {
    fn with_state<T>(&self, key: &ObjectKey, with: impl FnOnce(&mut HpaState) -> T) -> T {
        with(self.states.lock().entry(key.clone()).or_default())
    }

    /// Records `selector` for this HPA and returns all HPAs that select any of `pods`.
    fn hpas_selecting(&self, key: &ObjectKey, selector: &Selector, pods: &[Arc<CachedPod>]) -> Vec<ObjectKey> {
        let mut selectors = self.selectors.lock();
        selectors.insert(key, selector);
        selectors.selecting(&key.namespace, pods)
    }

    async fn write(
        &self,
        autoscaler: &HorizontalPodAutoscaler,
        status: HorizontalPodAutoscalerStatus,
    ) -> Result<(), ReconcileError> {
        if autoscaler.status.as_ref() == Some(&status) {
            return Ok(());
        }
        let key = ObjectKey::of(autoscaler);
        let written = HorizontalPodAutoscaler { status: Some(status), ..autoscaler.clone() };
        let api = self.context.api::<HorizontalPodAutoscaler>(&key.namespace);
        client::retry::optional(api.replace_status(&key.name, &PostParams::default(), &written).await)?;
        Ok(())
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(autoscaler) = self.autoscalers.get_key(&key) else {
            self.states.lock().remove(&key);
            self.selectors.lock().remove(&key);
            return Ok(Next::Done);
        };
        let status = autoscaler.status.clone().unwrap_or_default();
        let mut look = HpaSync { controller: self, autoscaler: &autoscaler, key: &key, status, now: Timestamp::now() };
        look.run().await;
        self.write(&autoscaler, look.status).await?;
        // Retrying sooner does not help when metrics are missing.
        Ok(Next::After(INTERVAL))
    }
}

/// One reconciliation of an HPA and the resulting status.
struct HpaSync<'l> {
    controller: &'l Controller,
    autoscaler: &'l HorizontalPodAutoscaler,
    key: &'l ObjectKey,
    status: HorizontalPodAutoscalerStatus,
    now: Timestamp,
}

/// The desired replica count, the reason and the metric statuses.
struct ScaleDecision {
    replicas: i32,
    reason: String,
    metrics: Option<Vec<MetricStatus>>,
}

impl ScaleDecision {
    fn bound(replicas: i32, reason: &str) -> Option<ScaleDecision> {
        Some(ScaleDecision { replicas, reason: reason.to_owned(), metrics: None })
    }
}

impl HpaSync<'_> {
    fn set(&mut self, type_: &str, holds: bool, reason: &str, message: impl Into<String>) {
        let condition = HorizontalPodAutoscalerCondition {
            type_: type_.to_owned(),
            status: if holds { "True" } else { "False" }.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.into()),
            ..HorizontalPodAutoscalerCondition::default()
        };
        conditions::set(self.status.conditions.get_or_insert_default(), condition, self.now);
    }

    fn warn(&self, reason: &str, message: impl Into<String>) {
        self.controller.events.event(self.autoscaler, EventType::Warning, reason, message);
    }

    async fn run(&mut self) {
        let (client, reference) = (&self.controller.context.client, &self.autoscaler.spec.scale_target_ref);
        let target = match ScaleTarget::find(client, &self.key.namespace, reference).await {
            Ok(target) => target,
            Err(failure) => {
                let message = format!("the HPA controller was unable to get the target's current scale: {failure}");
                self.warn("FailedGetScale", failure.to_string());
                return self.set(ABLE, false, "FailedGetScale", message);
            }
        };
        let message = "the HPA controller was able to get the target's current scale";
        self.set(ABLE, true, "SucceededGetScale", message);
        let (current, now) = (target.spec_replicas(), self.now);
        self.controller.with_state(self.key, |memory| memory.history.begin(current, now));
        self.status.current_replicas = Some(current);
        let Some(decision) = self.decide(&target).await else { return };
        if decision.replicas != current && !self.scale(&target, &decision).await {
            return;
        }
        self.status.desired_replicas = decision.replicas;
        self.status.current_metrics = decision.metrics;
    }

    /// Returns whether the target was scaled.
    async fn scale(&mut self, target: &ScaleTarget, decision: &ScaleDecision) -> bool {
        let (from, to, reason) = (target.spec_replicas(), decision.replicas, &decision.reason);
        if let Err(failure) = target.scale(to).await {
            self.warn("FailedRescale", format!("New size: {to}; reason: {reason}; error: {failure}"));
            let message = format!("the HPA controller was unable to update the target scale: {failure}");
            self.set(ABLE, false, "FailedUpdateScale", message);
            return false;
        }
        let message = format!("the HPA controller was able to update the target scale to {to}");
        self.set(ABLE, true, "SucceededRescale", message);
        match to {
            0 => self.set(SCALED_TO_ZERO, true, "ScaledToZero", "the HPA controller scaled the workload to zero"),
            _ => self.set(
                SCALED_TO_ZERO,
                false,
                "NotScaledToZero",
                "the HPA controller did not scale the workload to zero",
            ),
        }
        let message = format!("New size: {to}; reason: {reason}");
        self.controller.events.event(self.autoscaler, EventType::Normal, "SuccessfulRescale", message);
        let now = self.now;
        self.controller.with_state(self.key, |memory| memory.history.scaled(from, to, now));
        self.status.last_scale_time = Some(Time(now));
        true
    }

    /// Returns `None` if the metrics are insufficient.
    async fn decide(&mut self, target: &ScaleTarget) -> Option<ScaleDecision> {
        let (spec, current) = (&self.autoscaler.spec, target.spec_replicas());
        let is_at_rest = conditions::is_true(self.status.conditions.as_deref().unwrap_or_default(), SCALED_TO_ZERO);
        if current == 0 && !is_at_rest {
            let message = "scaling is disabled since the replica count of the target is zero";
            self.set(ACTIVE, false, "ScalingDisabled", message);
            return ScaleDecision::bound(0, "");
        }
        if current > spec.max_replicas {
            return ScaleDecision::bound(spec.max_replicas, "Current number of replicas above Spec.MaxReplicas");
        }
        if current < min_replicas(spec) {
            return ScaleDecision::bound(min_replicas(spec), "Current number of replicas below Spec.MinReplicas");
        }
        let (proposal, metrics) = self.compute_replicas_for_metrics(target).await?;
        let reason = if proposal.replicas > current {
            format!("{} above target", proposal.metric)
        } else {
            "All metrics below target".to_owned()
        };
        let now = self.now;
        let settle = |memory: &mut HpaState| memory.history.normalize(spec, current, proposal.replicas, now);
        let normalized = self.controller.with_state(self.key, settle);
        self.set(ABLE, true, normalized.able.0, normalized.able.1);
        self.set(LIMITED, normalized.limited, normalized.limit.0, normalized.limit.1);
        Some(ScaleDecision { replicas: normalized.replicas, reason, metrics: Some(metrics) })
    }

    /// Returns the highest replica count over all metrics, and each metric's status.
    async fn compute_replicas_for_metrics(&mut self, target: &ScaleTarget) -> Option<(Proposal, Vec<MetricStatus>)> {
        let count = self.autoscaler.spec.metrics.as_ref().map_or(0, Vec::len);
        if count > MAX_METRICS {
            let message = format!("spec.metrics has {count} metrics, but at most {MAX_METRICS} are supported");
            self.warn("TooManyMetrics", message.clone());
            self.set(ACTIVE, false, "TooManyMetrics", message);
            return None;
        }
        let (selector, pods) = self.pods(target)?;
        let round = MetricEvaluator {
            metrics: MetricsClient { client: &self.controller.context.client, namespace: &self.key.namespace },
            present: CurrentScale {
                replicas: target.spec_replicas(),
                pods: &pods,
                tolerances: tolerances(self.autoscaler),
                now: self.now,
            },
            running: target.status_replicas(),
            selector: &selector,
        };
        let (mut most, mut statuses, mut errors) = (None::<Proposal>, Vec::new(), Vec::new());
        for spec in self.autoscaler.spec.metrics.iter().flatten() {
            match round.propose(spec).await {
                Ok(proposal) => {
                    statuses.push(proposal.status.clone());
                    if most.as_ref().is_none_or(|most| proposal.replicas > most.replicas) {
                        most = Some(proposal);
                    }
                }
                Err(refusal) => {
                    // Keep the entry: clients match statuses to metrics by position.
                    statuses.push(MetricStatus { type_: spec.type_.clone(), ..MetricStatus::default() });
                    self.warn(refusal.reason, refusal.failure.to_string());
                    errors.push(refusal);
                }
            }
        }
        // Do not scale down while a metric is unavailable.
        let most = most.filter(|most| errors.is_empty() || most.replicas >= target.spec_replicas());
        let Some(most) = most else {
            self.report_metric_errors(&errors, statuses.len());
            return None;
        };
        let message = format!("the HPA was able to successfully calculate a replica count from {}", most.metric);
        self.set(ACTIVE, true, "ValidMetricFound", message);
        Some((most, statuses))
    }

    fn report_metric_errors(&mut self, errors: &[MetricError], all: usize) {
        let Some(first) = errors.first() else { return };
        let message = format!("the HPA was unable to compute the replica count: {}", first.failure);
        self.set(ACTIVE, false, first.reason, message);
        let (count, why) = (errors.len(), first.failure.clone().context(&first.operation));
        let message = format!("invalid metrics ({count} invalid out of {all}), first error is: {why}");
        self.warn("FailedComputeMetricsReplicas", message);
    }

    /// The target's label selector and the pods that it selects.
    fn pods(&mut self, target: &ScaleTarget) -> Option<(String, Vec<Arc<CachedPod>>)> {
        match self.selected(target.selector()) {
            Ok(pods) => Some((target.selector().to_owned(), pods)),
            Err((reason, failure)) => {
                self.warn(reason, failure.to_string());
                let (reason, message) = match reason {
                    "SelectorRequired" => {
                        ("InvalidSelector", "the HPA target's scale is missing a selector".to_owned())
                    }
                    _ => (reason, failure.to_string()),
                };
                self.set(ACTIVE, false, reason, message);
                self.warn("FailedComputeMetricsReplicas", failure.to_string());
                None
            }
        }
    }

    fn selected(&self, text: &str) -> Result<Vec<Arc<CachedPod>>, (&'static str, HpaError)> {
        if text.is_empty() {
            return Err(("SelectorRequired", HpaError::new("selector is required")));
        }
        let selector = Selector::parse(text).map_err(|error| {
            let text = format!("couldn't convert selector into a corresponding internal selector object: {error}");
            ("InvalidSelector", HpaError::new(text))
        })?;
        // The label index finds the pods that match the equality requirements.
        let keys = selector.requirements().iter().map(|requirement| requirement.key());
        let exact = keys.filter_map(|key| Some((key.to_owned(), selector.exact(key)?.to_owned())));
        let indexed = LabelSelector { match_labels: Some(exact.collect()), match_expressions: None };
        let mut pods = self.controller.pods.by_label(Some(self.key.namespace.as_str()), &indexed).unwrap_or_default();
        pods.retain(|pod| is_chosen(&selector, pod));
        let masters = self.controller.hpas_selecting(self.key, &selector, &pods);
        if masters.len() > 1 {
            let names: Vec<String> = masters.iter().map(|key| format!("{{{} {}}}", key.name, key.namespace)).collect();
            let names = names.join(" ");
            let text = format!("pods by selector {text} are controlled by multiple HPAs: [{names}]");
            return Err(("AmbiguousSelector", HpaError::new(text)));
        }
        Ok(pods)
    }
}

/// Whether a pod counts for the target. Mirror pods that a node creates must not affect scaling.
fn is_chosen(selector: &Selector, pod: &CachedPod) -> bool {
    pod.is_selectable() && selector.matches_labels(pod.metadata.labels.as_ref())
}

fn tolerances(autoscaler: &HorizontalPodAutoscaler) -> Tolerances {
    let behavior = autoscaler.spec.behavior.as_ref();
    let of = |rules: Option<&HPAScalingRules>| {
        rules.and_then(|rules| rules.tolerance.as_ref()).map_or(TOLERANCE, |own| Quantity::of(own).as_f64())
    };
    Tolerances {
        down: of(behavior.and_then(|behavior| behavior.scale_down.as_ref())),
        up: of(behavior.and_then(|behavior| behavior.scale_up.as_ref())),
    }
}

/// The HPA controller against the fake API server.
#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::{Failure, FakeApi};
    use k8s_openapi::api::apps::v1::Deployment;
    use k8s_openapi::api::core::v1::{Container, ResourceRequirements};
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;
    use crate::pods::fixture::{at, labelled, ready};

    fn run(fake: &FakeApi) {
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        start(&Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new()));
    }

    /// A deployment with two pods.
    fn cluster() -> FakeApi {
        let fake = FakeApi::new();
        let deployment: Deployment = serde_json::from_value(json!({
            "metadata": {"name": "web", "namespace": "ns"},
            "spec": {"replicas": 2, "selector": {"matchLabels": {"app": "web"}}, "template": {}},
            "status": {"replicas": 2},
        }))
        .unwrap();
        fake.put(&deployment).unwrap();
        for name in ["a", "b"] {
            let mut pod = labelled(ready(name, "n", 0), &[("app", "web")]);
            let requests = Some([("cpu".to_owned(), Quantity::from_millis(100).to_wire())].into());
            let resources = Some(ResourceRequirements { requests, ..ResourceRequirements::default() });
            pod.spec.as_mut().unwrap().containers =
                vec![Container { name: "c".into(), resources, ..Container::default() }];
            pod.status.as_mut().unwrap().start_time = Some(Time(at(0)));
            fake.put(&pod).unwrap();
        }
        fake
    }

    fn autoscaler(name: &str) -> HorizontalPodAutoscaler {
        let target = json!({"type": "Utilization", "averageUtilization": 50});
        let spec = json!({
            "minReplicas": 1,
            "maxReplicas": 5,
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
            "metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": target}}],
        });
        serde_json::from_value(json!({"metadata": {"name": name, "namespace": "ns"}, "spec": spec})).unwrap()
    }

    /// The message of a condition with this reason, once it is there.
    async fn condition_message(fake: &FakeApi, name: &str, reason: &str) -> String {
        let told = fake.wait_for(|fake| {
            let conditions = fake.get::<HorizontalPodAutoscaler>("ns", name)?.status?.conditions?;
            conditions.into_iter().find(|condition| condition.reason.as_deref() == Some(reason))?.message
        });
        told.await.unwrap_or_else(|| panic!("{name} is not said to be {reason}"))
    }

    fn replicas(fake: &FakeApi) -> Option<i32> {
        fake.get::<Deployment>("ns", "web")?.spec.replicas
    }

    #[tokio::test]
    async fn a_busy_deployment_gets_more_pods() {
        let fake = cluster();
        for name in ["a", "b"] {
            let usage = json!({
                "apiVersion": "metrics.k8s.io/v1beta1",
                "metadata": {"name": name, "namespace": "ns", "labels": {"app": "web"}},
                "timestamp": "2026-01-02T03:04:05Z",
                "window": "15s",
                "containers": [{"name": "c", "usage": {"cpu": "100m", "memory": "1Mi"}}],
            });
            fake.put_untyped("pods", &usage).unwrap();
        }
        fake.put(&autoscaler("web")).unwrap();
        run(&fake);
        fake.wait_for(|fake| replicas(fake).filter(|replicas| *replicas == 4)).await.expect("twice the pods");
        let message = condition_message(&fake, "web", "ValidMetricFound").await;
        let metric = "cpu resource utilization (percentage of request)";
        assert_eq!(message, format!("the HPA was able to successfully calculate a replica count from {metric}"));
        let status = fake.get::<HorizontalPodAutoscaler>("ns", "web").and_then(|found| found.status).unwrap();
        assert_eq!((status.current_replicas, status.desired_replicas), (Some(2), 4));
        let shown = status.current_metrics.and_then(|metrics| metrics.into_iter().next()?.resource);
        assert_eq!(shown.and_then(|shown| shown.current.average_utilization), Some(100));
    }

    #[tokio::test]
    async fn scaling_retries_on_status_conflict() {
        let fake = cluster();
        fake.fail_once("PUT", "/deployments/web/scale", Failure::new(409, "Conflict", "a pod has become ready"));
        let mut small = autoscaler("web");
        small.spec.max_replicas = 1;
        fake.put(&small).unwrap();
        run(&fake);
        fake.wait_for(|fake| replicas(fake).filter(|replicas| *replicas == 1)).await.expect("fewer pods");
    }

    /// Changes the HPA to trigger a sync.
    fn widen(fake: &FakeApi, name: &str) {
        let mut autoscaler = fake.get::<HorizontalPodAutoscaler>("ns", name).unwrap();
        autoscaler.spec.max_replicas += 1;
        fake.put(&autoscaler).unwrap();
    }

    #[tokio::test]
    async fn scales_to_zero_and_back() {
        let fake = cluster();
        let queue = |length: &str| {
            let value = json!({
                "apiVersion": "external.metrics.k8s.io/v1beta1",
                "metadata": {"name": "jobs", "namespace": "ns"},
                "metricName": "queue",
                "timestamp": "2026-01-02T03:04:05Z",
                "value": length,
            });
            fake.put_untyped("queue", &value).unwrap();
        };
        queue("0");
        let mut resting = autoscaler("web");
        let metric = json!({"metric": {"name": "queue"}, "target": {"type": "AverageValue", "averageValue": "5"}});
        let down = json!({"stabilizationWindowSeconds": 0, "policies": [{"type": "Percent", "value": 100, "periodSeconds": 15}]});
        resting.spec.min_replicas = Some(0);
        resting.spec.metrics = serde_json::from_value(json!([{"type": "External", "external": metric}])).unwrap();
        resting.spec.behavior = serde_json::from_value(json!({"scaleDown": down})).unwrap();
        fake.put(&resting).unwrap();
        run(&fake);
        fake.wait_for(|fake| replicas(fake).filter(|replicas| *replicas == 0)).await.expect("no pods");
        assert_eq!(
            condition_message(&fake, "web", "ScaledToZero").await,
            "the HPA controller scaled the workload to zero"
        );
        queue("12");
        widen(&fake, "web");
        fake.wait_for(|fake| replicas(fake).filter(|replicas| *replicas == 3)).await.expect("a pod for each five");
        condition_message(&fake, "web", "NotScaledToZero").await;
        // A manual scale to zero disables autoscaling.
        let mut deployment = fake.get::<Deployment>("ns", "web").unwrap();
        deployment.spec.replicas = Some(0);
        fake.put(&deployment).unwrap();
        widen(&fake, "web");
        condition_message(&fake, "web", "ScalingDisabled").await;
        assert_eq!(replicas(&fake), Some(0));
    }

    #[tokio::test]
    async fn missing_metrics_block_scaling_and_set_condition() {
        let fake = cluster();
        fake.put(&autoscaler("web")).unwrap();
        run(&fake);
        let message = condition_message(&fake, "web", "FailedGetResourceMetric").await;
        let why = "unable to get metrics for resource cpu: no metrics returned from resource metrics API";
        assert_eq!(
            message,
            format!("the HPA was unable to compute the replica count: failed to get cpu utilization: {why}")
        );
        assert_eq!(replicas(&fake), Some(2));
    }

    #[tokio::test]
    async fn rejects_overlapping_selectors() {
        let fake = cluster();
        fake.put(&autoscaler("one")).unwrap();
        run(&fake);
        condition_message(&fake, "one", "FailedGetResourceMetric").await;
        fake.put(&autoscaler("two")).unwrap();
        let message = condition_message(&fake, "two", "AmbiguousSelector").await;
        assert_eq!(message, "pods by selector app=web are controlled by multiple HPAs: [{one ns} {two ns}]");
    }

    #[tokio::test]
    async fn rejects_too_many_metrics() {
        let fake = cluster();
        let mut greedy = autoscaler("web");
        let metrics = greedy.spec.metrics.take().unwrap_or_default();
        greedy.spec.metrics = Some(metrics.into_iter().cycle().take(5_000).collect());
        fake.put(&greedy).unwrap();
        run(&fake);
        let message = condition_message(&fake, "web", "TooManyMetrics").await;
        assert_eq!(message, "spec.metrics has 5000 metrics, but at most 100 are supported");
    }

    #[test]
    fn ignores_mirror_pods() {
        let selector = Selector::parse("app=web").unwrap();
        let mut shown = labelled(ready("web", "n", 0), &[("app", "web")]);
        assert!(is_chosen(&selector, &shown));
        shown.metadata.annotations = Some([("kubernetes.io/config.mirror".to_owned(), "x".to_owned())].into());
        assert!(!is_chosen(&selector, &shown));
    }
}
