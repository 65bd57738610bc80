//! Creates, updates and deletes the objects that belong to a HelmChart, and no others.

use client::Api;
use client::retry::{is_already_exists, optional};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::core::Status;
use kube::core::metadata::PartialObjectMeta;
use objects::helm::HelmChart;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::job_spec::{LABEL, name};

/// Creates or replaces an object of the chart. `known` reads the existing object, which the user of `api` may not.
pub(super) async fn upsert<K>(
    known: &Api<PartialObjectMeta<K>>,
    api: &Api<K>,
    chart: &HelmChart,
    object: &K,
) -> kube::Result<()>
where
    K: Resource<DynamicType = ()> + Clone + Serialize + DeserializeOwned,
{
    match api.create(&PostParams::default(), object).await {
        Err(error) if is_already_exists(&error) => {}
        made => return made.map(drop),
    }
    let name = object.meta().name.clone().unwrap_or_default();
    let found = known.get(&name).await?.metadata;
    if !belongs_to(&found, chart) {
        let why = format!("{} \"{name}\" already exists and does not belong to this HelmChart", K::kind(&()));
        return Err(kube::Error::Api(Status::failure(&why, "Forbidden").with_code(403).boxed()));
    }
    let mut object = object.clone();
    // Replace only the object that was checked.
    object.meta_mut().resource_version = found.resource_version;
    api.replace(&name, &PostParams::default(), &object).await.map(drop)
}

/// Creates the object if it does not exist, so that user changes are kept.
pub(super) async fn create_if_absent<K: Serialize + DeserializeOwned>(
    api: &Api<K>,
    object: serde_json::Value,
) -> kube::Result<()> {
    let object: K = serde_json::from_slice(object.to_string().as_bytes()).map_err(kube::Error::SerdeError)?;
    match api.create(&PostParams::default(), &object).await {
        Err(error) if is_already_exists(&error) => Ok(()),
        made => made.map(drop),
    }
}

/// Whether the object belongs to the chart. The name alone proves nothing.
pub(super) fn belongs_to(meta: &ObjectMeta, chart: &HelmChart) -> bool {
    meta.labels.as_ref().and_then(|labels| labels.get(LABEL)).is_some_and(|of| of == name(chart))
}

/// Deletes an object of the chart. `known` reads the object, which the user of `api` may not.
pub(super) async fn remove<K>(
    known: &Api<PartialObjectMeta<K>>,
    api: &Api<K>,
    chart: &HelmChart,
    name: &str,
) -> kube::Result<()> {
    let found = known.get_opt(name).await?.map(|object| object.metadata);
    let Some(meta) = found.filter(|meta| belongs_to(meta, chart)) else { return Ok(()) };
    let only = Preconditions { uid: meta.uid, resource_version: None };
    let params = DeleteParams { preconditions: Some(only), ..DeleteParams::background() };
    optional(api.delete(name, &params).await).map(drop)
}
