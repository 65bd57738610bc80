//! Reads a release's status from Helm's storage. A completed Job proves nothing: the image exits successfully after a
//! failed uninstall or a failed retried upgrade.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::ListParams;
use kube::core::metadata::PartialObjectMeta;
use objects::helm::HelmChart;

use super::job_spec::{name, target};
use crate::context::Context;

/// Limit on the revisions to read, of up to 1 MB each. Helm keeps ten, so more do not come from Helm.
const MAX_REVISIONS: u16 = 16;

/// The release status after the Job, such as `deployed`. `None` if there is no release or it was modified later: a user
/// who can write it must not be able to trigger a privileged Job.
pub(super) async fn state(context: &Context, chart: &HelmChart, job: &Job) -> kube::Result<Option<String>> {
    // The request would always fail, and block fixing or deleting the chart.
    if !objects::names::dns1123_label(target(chart)).is_empty() {
        return Ok(None);
    }
    let selector = format!("owner=helm,name={},status!=superseded", name(chart));
    let own = ListParams::default().labels(&selector).limit(MAX_REVISIONS.into());
    let revisions: Vec<ObjectMeta> = if chart.spec.driver.starts_with("configmap") {
        let all = context.api::<PartialObjectMeta<ConfigMap>>(target(chart)).list(&own).await?;
        all.into_iter().map(|one| one.metadata).collect()
    } else {
        let all = context.api::<PartialObjectMeta<Secret>>(target(chart)).list(&own).await?;
        all.into_iter().map(|one| one.metadata).collect()
    };
    let written = |meta: &ObjectMeta| meta.resource_version.as_deref().and_then(|text| text.parse::<u64>().ok());
    if revisions.len() >= usize::from(MAX_REVISIONS)
        || revisions.iter().any(|revision| written(revision) > written(&job.metadata))
    {
        return Ok(None);
    }
    let labels = revisions.into_iter().filter_map(|revision| revision.labels);
    let newest = labels.max_by_key(|labels| labels.get("version").and_then(|number| number.parse::<u64>().ok()));
    Ok(newest.and_then(|mut labels| labels.remove("status")))
}
