//! What Helm has noted of a chart's release. A job that is complete proves nothing: the image ends well after an uninstall, or an
//! upgrade that is tried again, however these went.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::ListParams;
use kube::core::metadata::PartialObjectMeta;
use objects::helm::HelmChart;

use super::order::{name, target};
use crate::context::Context;

/// Revisions that are read, of up to a megabyte each. Helm keeps ten: so many are somebody else's work.
const MOST: u16 = 16;

/// The state in which a job has left it, in Helm's word, such as `deployed`. None without a release, and where somebody has written
/// to it since: who may do that is not to call for a job with all rights.
pub(super) async fn state(context: &Context, chart: &HelmChart, job: &Job) -> kube::Result<Option<String>> {
    // To ask would fail for ever, and keep the chart from being mended or removed.
    if !objects::names::dns1123_label(target(chart)).is_empty() {
        return Ok(None);
    }
    let selector = format!("owner=helm,name={},status!=superseded", name(chart));
    let own = ListParams::default().labels(&selector).limit(MOST.into());
    let revisions: Vec<ObjectMeta> = if chart.spec.driver.starts_with("configmap") {
        let all = context.api::<PartialObjectMeta<ConfigMap>>(target(chart)).list(&own).await?;
        all.into_iter().map(|one| one.metadata).collect()
    } else {
        let all = context.api::<PartialObjectMeta<Secret>>(target(chart)).list(&own).await?;
        all.into_iter().map(|one| one.metadata).collect()
    };
    let written = |meta: &ObjectMeta| meta.resource_version.as_deref().and_then(|text| text.parse::<u64>().ok());
    if revisions.len() >= usize::from(MOST)
        || revisions.iter().any(|revision| written(revision) > written(&job.metadata))
    {
        return Ok(None);
    }
    let labels = revisions.into_iter().filter_map(|revision| revision.labels);
    let newest = labels.max_by_key(|labels| labels.get("version").and_then(|number| number.parse::<u64>().ok()));
    Ok(newest.and_then(|mut labels| labels.remove("status")))
}
