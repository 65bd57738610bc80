//! Decides the next step for a HelmChart. No I/O.
//!
//! Charts in `kube-system` run as `cluster-admin`. Other charts are limited to their own namespace unless it is
//! labelled otherwise, because anyone who can create pods there can use the Job's ServiceAccount.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Namespace, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::helm::{HelmChart, HelmChartCondition, HelmChartConfig, HelmChartStatus};

use super::Settings;
use super::job_spec::{self, JobResources, hash_of, name, namespace, target};
use crate::job::accessors::finished;

pub(super) const SYSTEM: &str = "kube-system";
/// The label of a namespace whose charts may install into any namespace.
const CLUSTER_CHARTS_LABEL: &str = "rk.io/cluster-charts";
/// Upstream's finalizer, which charts migrated from k3s already have.
pub(super) const FINALIZER: &str = "wrangler.cattle.io/on-helm-chart-remove";
const FINALIZERS: [&str; 2] = [FINALIZER, "wrangler.cattle.io/helm-controller"];
/// Selects the controller that manages a chart, if there are several.
pub(super) const MANAGED_BY: &str = "helmcharts.cattle.io/managed-by";
pub(super) const MANAGER: &str = "helm-controller";
const UNMANAGED: &str = "helmcharts.helm.cattle.io/unmanaged";
/// Delay between upgrades of a failed release under the `retry` policy. Each one creates a revision and runs the
/// chart's hooks.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// A chart and all that its job depends on.
pub(super) struct ChartInputs<'a> {
    pub(super) chart: &'a HelmChart,
    pub(super) config: Option<&'a HelmChartConfig>,
    /// The existing Secrets whose changes trigger an upgrade.
    pub(super) secrets: &'a [Arc<Secret>],
    pub(super) namespace: Option<&'a Namespace>,
    pub(super) install: Option<&'a Job>,
    pub(super) removal: Option<&'a Job>,
    /// Helm's release status, once a Job is complete.
    pub(super) release: Option<&'a str>,
    pub(super) settings: &'a Settings,
    pub(super) now: Timestamp,
}

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Nothing,
    /// Add the finalizer that holds the chart until its release is uninstalled.
    AddFinalizer,
    /// The chart cannot be installed: the event reason and the new status.
    Reject(&'static str, HelmChartStatus),
    /// Delete a Job and its pods. The deletion enqueues the chart again.
    DeleteJob(String),
    Start(Box<JobResources>),
    UpdateStatus(HelmChartStatus),
    /// Delete the chart's objects and remove the finalizer.
    Finish,
    /// Like `Finish`, but the release remains, as in k3s. Holds the warning message.
    Abandon(String),
}

impl ChartInputs<'_> {
    /// Whether the Job runs as `cluster-admin`.
    pub(super) fn is_cluster_wide(&self) -> bool {
        let labels = self.namespace.and_then(|namespace| namespace.metadata.labels.as_ref());
        namespace(self.chart) == SYSTEM
            || labels.and_then(|labels| labels.get(CLUSTER_CHARTS_LABEL)).is_some_and(|on| on == "true")
    }

    /// The HelmChartConfig's policy, else the chart's.
    pub(super) fn failure_policy(&self) -> &str {
        let given = self.config.map(|config| &config.spec.failure_policy).into_iter();
        given.chain([&self.chart.spec.failure_policy]).find(|text| !text.is_empty()).map_or("reinstall", String::as_str)
    }

    /// Time until a failed release is retried. Under other policies the Job itself fails.
    pub(super) fn until_retry(&self) -> Option<Duration> {
        let job = self.install.filter(|_| self.release == Some("failed") && self.failure_policy() == "retry")?;
        let ended = job.status.as_ref()?.completion_time.as_ref()?;
        Some(RETRY_INTERVAL.saturating_sub(self.now.duration_since(ended.0).try_into().unwrap_or_default()))
    }

    /// Why the chart cannot be installed: reason and message.
    pub(super) fn rejection(&self) -> Option<(&'static str, String)> {
        let (spec, home) = (&self.chart.spec, namespace(self.chart));
        if !matches!(spec.helm_version.as_str(), "" | "v3") {
            let version = &spec.helm_version;
            return Some((
                "UnsupportedVersion",
                format!("Unsupported Helm version {version}: only v3 charts are supported"),
            ));
        }
        (!self.is_cluster_wide() && target(self.chart) != home).then(|| {
            let text = format!(
                "HelmCharts in namespace {home} can install only into {home}, not into {}: move the HelmChart \
                 to {SYSTEM}, or have an administrator run `kubectl label namespace {home} \
                 {CLUSTER_CHARTS_LABEL}=true`",
                target(self.chart)
            );
            ("ForbiddenNamespace", text)
        })
    }
}

pub(super) fn step(inputs: &ChartInputs<'_>) -> Result<Step, serde_json::Error> {
    let chart = inputs.chart;
    if is_managed_elsewhere(&chart.metadata) {
        return Ok(Step::Nothing);
    }
    if is_terminating(&chart.metadata) {
        return if has_our_finalizer(&chart.metadata) { remove(inputs) } else { Ok(Step::Nothing) };
    }
    if is_empty(chart) {
        return Ok(Step::Nothing);
    }
    if let Some((reason, message)) = inputs.rejection() {
        return Ok(Step::Reject(reason, status(&chart.status.job_name, false, Some((reason, message)))));
    }
    if !has_our_finalizer(&chart.metadata) {
        return Ok(Step::AddFinalizer);
    }
    let order = job_spec::to_install(inputs)?;
    Ok(match inputs.install {
        None => Step::Start(Box::new(order)),
        Some(job) if is_terminating(&job.metadata) => Step::Nothing,
        Some(job) if hash_of(job) != hash_of(&order.job) => Step::DeleteJob(job_spec::install(name(chart))),
        Some(_) if inputs.until_retry() == Some(Duration::ZERO) => Step::DeleteJob(job_spec::install(name(chart))),
        Some(_) if inputs.release == Some("failed") => {
            let why =
                format!("The release has failed: run `helm history {} -n {}` for details", name(chart), target(chart));
            Step::UpdateStatus(created(chart, &job_spec::install(name(chart)), Some(("Release failed", why))))
        }
        Some(job) => Step::UpdateStatus(status_from_job(chart, job)),
    })
}

fn remove(inputs: &ChartInputs<'_>) -> Result<Step, serde_json::Error> {
    let chart = inputs.chart;
    let is_new = chart.status.job_name.is_empty() && inputs.install.is_none() && inputs.removal.is_none();
    if is_new || is_empty(chart) || inputs.rejection().is_some() {
        return Ok(Step::Finish);
    }
    if let Some(job) = inputs.install {
        return Ok(if is_terminating(&job.metadata) {
            Step::Nothing
        } else {
            Step::DeleteJob(job_spec::install(name(chart)))
        });
    }
    Ok(match inputs.removal {
        None => Step::Start(Box::new(job_spec::to_remove(inputs)?)),
        Some(job) if is_terminating(&job.metadata) => Step::Nothing,
        Some(job) if is_complete(job) => inputs.release.map_or(Step::Finish, |state| {
            let command = format!("helm uninstall {} -n {} --no-hooks", name(chart), target(chart));
            Step::Abandon(format!(
                "Helm could not uninstall the release, which is {state}: run `{command}` to remove it"
            ))
        }),
        Some(job) => Step::UpdateStatus(status_from_job(chart, job)),
    })
}

pub(super) fn is_complete(job: &Job) -> bool {
    finished(job).is_some_and(|end| end.type_ == "Complete")
}

/// The finalizers that are left when the release is gone.
pub(super) fn without_ours(meta: &ObjectMeta) -> Vec<String> {
    let others = meta.finalizers.iter().flatten().filter(|held| !FINALIZERS.contains(&held.as_str()));
    others.cloned().collect()
}

fn has_our_finalizer(meta: &ObjectMeta) -> bool {
    meta.finalizers.iter().flatten().any(|held| FINALIZERS.contains(&held.as_str()))
}

fn is_terminating(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some()
}

fn is_empty(chart: &HelmChart) -> bool {
    chart.spec.chart.is_empty() && chart.spec.chart_content.is_empty()
}

fn is_managed_elsewhere(meta: &ObjectMeta) -> bool {
    let note = |name: &str| meta.annotations.as_ref().and_then(|notes| notes.get(name));
    note(UNMANAGED).is_some() || note(MANAGED_BY).is_some_and(|manager| manager != MANAGER)
}

/// Derives the HelmChart status from its Job.
fn status_from_job(chart: &HelmChart, job: &Job) -> HelmChartStatus {
    let failed = finished(job).is_some_and(|end| end.type_ == "Failed");
    let why = "Job has reached configured number of retries without succeeding".to_owned();
    let job = job.metadata.name.as_deref().unwrap_or_default();
    created(chart, job, failed.then_some(("Job failed", why)))
}

pub(super) fn created(chart: &HelmChart, job: &str, failure: Option<(&str, String)>) -> HelmChartStatus {
    let mut status = status(job, true, failure);
    if let Some(first) = status.conditions.first_mut() {
        first.reason = "Job created".to_owned();
        first.message = format!("Applying HelmChart using Job {}/{job}", namespace(chart));
    }
    status
}

pub(super) fn status(job: &str, created: bool, failure: Option<(&str, String)>) -> HelmChartStatus {
    let truth = |is: bool| String::from(if is { "True" } else { "False" });
    let created =
        HelmChartCondition { type_: "JobCreated".to_owned(), status: truth(created), ..HelmChartCondition::default() };
    let failed = HelmChartCondition {
        type_: "Failed".to_owned(),
        status: truth(failure.is_some()),
        ..HelmChartCondition::default()
    };
    let failed = match failure {
        Some((reason, message)) => HelmChartCondition { reason: reason.to_owned(), message, ..failed },
        None => failed,
    };
    HelmChartStatus { job_name: job.to_owned(), conditions: vec![created, failed] }
}

/// Describes the chart's source for events.
pub(super) fn source(chart: &HelmChart) -> String {
    let spec = &chart.spec;
    let version = if spec.version.is_empty() { "latest stable version" } else { spec.version.as_str() };
    if !spec.chart_content.is_empty() {
        "inline spec.chartContent".to_owned()
    } else if spec.chart.starts_with("oci://") {
        format!("{version} from OCI registry {}", spec.chart)
    } else if spec.chart.contains("://") {
        spec.chart.clone()
    } else {
        format!("{} {version} from chart repository {}", spec.chart, spec.repo)
    }
}
