//! What is to be done for a chart next. Pure.
//!
//! A chart in `kube-system` is installed by the cluster's administrators, and with all rights. Anywhere else it has its
//! namespace's alone, unless the namespace is labelled otherwise: the account that a job runs as is there for everybody who may
//! make pods in its namespace.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Namespace, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::helm::{HelmChart, HelmChartCondition, HelmChartConfig, HelmChartStatus};

use super::Settings;
use super::order::{self, Order, hash_of, name, namespace, target};
use crate::job::view::finished;

pub(super) const SYSTEM: &str = "kube-system";
/// On a namespace whose charts may install anywhere.
const WIDE: &str = "rk.io/cluster-charts";
/// Upstream's: what it holds, a cluster that comes from k3s holds already.
pub(super) const FINALIZER: &str = "wrangler.cattle.io/on-helm-chart-remove";
const FINALIZERS: [&str; 2] = [FINALIZER, "wrangler.cattle.io/helm-controller"];
/// Says which of several controllers of these kinds a chart is for.
pub(super) const MANAGED_BY: &str = "helmcharts.cattle.io/managed-by";
pub(super) const MANAGER: &str = "helm-controller";
const UNMANAGED: &str = "helmcharts.helm.cattle.io/unmanaged";
/// Between upgrades of a release that has failed, by the policy `retry`: each is a revision, and runs the chart's hooks.
pub(super) const AGAIN: Duration = Duration::from_secs(5 * 60);

/// A chart and all that its job depends on.
pub(super) struct Around<'a> {
    pub(super) chart: &'a HelmChart,
    pub(super) config: Option<&'a HelmChartConfig>,
    /// Whose changes upgrade the release; those that are there.
    pub(super) secrets: &'a [Arc<Secret>],
    pub(super) namespace: Option<&'a Namespace>,
    pub(super) install: Option<&'a Job>,
    pub(super) removal: Option<&'a Job>,
    /// Its state as Helm has it, once a job is complete.
    pub(super) release: Option<&'a str>,
    pub(super) settings: &'a Settings,
    pub(super) now: Timestamp,
}

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Nothing,
    /// Hold the chart until its release is uninstalled.
    Claim,
    /// It cannot be installed as it is; reason of the event, and the state.
    Refuse(&'static str, HelmChartStatus),
    /// Take a job away with its pods; its end brings the chart up again.
    Clear(String),
    Start(Box<Order>),
    Tell(HelmChartStatus),
    /// Remove what was made for the chart, and let it go.
    Finish,
    /// The same, as k3s does, though the release is still there; what its owner is told.
    Abandon(String),
}

impl Around<'_> {
    /// Whether the job may do everything.
    pub(super) fn is_wide(&self) -> bool {
        let labels = self.namespace.and_then(|namespace| namespace.metadata.labels.as_ref());
        namespace(self.chart) == SYSTEM || labels.and_then(|labels| labels.get(WIDE)).is_some_and(|on| on == "true")
    }

    /// The further configuration's, else the chart's.
    pub(super) fn failure_policy(&self) -> &str {
        let given = self.config.map(|config| &config.spec.failure_policy).into_iter();
        given.chain([&self.chart.spec.failure_policy]).find(|text| !text.is_empty()).map_or("reinstall", String::as_str)
    }

    /// Until a release that its job has left failed gets another one. By other policies such a job fails itself.
    pub(super) fn until_retry(&self) -> Option<Duration> {
        let job = self.install.filter(|_| self.release == Some("failed") && self.failure_policy() == "retry")?;
        let ended = job.status.as_ref()?.completion_time.as_ref()?;
        Some(AGAIN.saturating_sub(self.now.duration_since(ended.0).try_into().unwrap_or_default()))
    }

    /// Why the chart cannot be installed: reason and message.
    pub(super) fn refusal(&self) -> Option<(&'static str, String)> {
        let (spec, home) = (&self.chart.spec, namespace(self.chart));
        if !matches!(spec.helm_version.as_str(), "" | "v3") {
            let version = &spec.helm_version;
            return Some((
                "UnsupportedVersion",
                format!("Unsupported Helm version {version}: only v3 charts are supported"),
            ));
        }
        (!self.is_wide() && target(self.chart) != home).then(|| {
            let text = format!(
                "charts of namespace {home} install into {home} alone, not into {}: move the HelmChart to {SYSTEM}, or have an \
                 administrator run `kubectl label namespace {home} {WIDE}=true`",
                target(self.chart)
            );
            ("ForbiddenNamespace", text)
        })
    }
}

pub(super) fn step(around: &Around<'_>) -> Result<Step, serde_json::Error> {
    let chart = around.chart;
    if is_for_others(&chart.metadata) {
        return Ok(Step::Nothing);
    }
    if is_leaving(&chart.metadata) {
        return if is_held(&chart.metadata) { remove(around) } else { Ok(Step::Nothing) };
    }
    if is_empty(chart) {
        return Ok(Step::Nothing);
    }
    if let Some((reason, message)) = around.refusal() {
        return Ok(Step::Refuse(reason, status(&chart.status.job_name, false, Some((reason, message)))));
    }
    if !is_held(&chart.metadata) {
        return Ok(Step::Claim);
    }
    let order = order::to_install(around)?;
    Ok(match around.install {
        None => Step::Start(Box::new(order)),
        Some(job) if is_leaving(&job.metadata) => Step::Nothing,
        Some(job) if hash_of(job) != hash_of(&order.job) => Step::Clear(order::install(name(chart))),
        Some(_) if around.until_retry() == Some(Duration::ZERO) => Step::Clear(order::install(name(chart))),
        Some(_) if around.release == Some("failed") => {
            let why = format!("The release has failed: `helm history {} -n {}` says why", name(chart), target(chart));
            Step::Tell(created(chart, &order::install(name(chart)), Some(("Release failed", why))))
        }
        Some(job) => Step::Tell(told(chart, job)),
    })
}

fn remove(around: &Around<'_>) -> Result<Step, serde_json::Error> {
    let chart = around.chart;
    let is_new = chart.status.job_name.is_empty() && around.install.is_none() && around.removal.is_none();
    if is_new || is_empty(chart) || around.refusal().is_some() {
        return Ok(Step::Finish);
    }
    if let Some(job) = around.install {
        return Ok(if is_leaving(&job.metadata) { Step::Nothing } else { Step::Clear(order::install(name(chart))) });
    }
    Ok(match around.removal {
        None => Step::Start(Box::new(order::to_remove(around)?)),
        Some(job) if is_leaving(&job.metadata) => Step::Nothing,
        Some(job) if is_complete(job) => around.release.map_or(Step::Finish, |state| {
            let command = format!("helm uninstall {} -n {} --no-hooks", name(chart), target(chart));
            Step::Abandon(format!("Helm could not uninstall the release, which is {state}: `{command}` removes it"))
        }),
        Some(job) => Step::Tell(told(chart, job)),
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

fn is_held(meta: &ObjectMeta) -> bool {
    meta.finalizers.iter().flatten().any(|held| FINALIZERS.contains(&held.as_str()))
}

fn is_leaving(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some()
}

fn is_empty(chart: &HelmChart) -> bool {
    chart.spec.chart.is_empty() && chart.spec.chart_content.is_empty()
}

fn is_for_others(meta: &ObjectMeta) -> bool {
    let note = |name: &str| meta.annotations.as_ref().and_then(|notes| notes.get(name));
    note(UNMANAGED).is_some() || note(MANAGED_BY).is_some_and(|manager| manager != MANAGER)
}

/// What the chart's status says of its job.
fn told(chart: &HelmChart, job: &Job) -> HelmChartStatus {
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

/// Where the chart comes from, for people.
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
