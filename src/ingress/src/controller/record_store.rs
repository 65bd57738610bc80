//! Stores the controller's records as labelled ConfigMaps in `kube-system`, which only administrators can change. All
//! servers read them, and the leader writes them.

use crate::hosts::records::RecordData;
use client::backoff::Backoff;
use client::{Api, Informer, Informers, Scope, retry};
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Client;
use kube::api::{DeleteParams, PostParams};
use std::sync::Arc;
use std::time::Duration;

pub(super) const NAMESPACE: &str = "kube-system";
const LABEL: (&str, &str) = ("rk.io/ingress-record", "true");
/// How long to wait for the informer to see a write.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(5);
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));

pub(super) fn informer(informers: &Informers) -> Informer<ConfigMap> {
    informers.scoped(Scope { labels: Some(format!("{}={}", LABEL.0, LABEL.1)), ..Scope::namespace(NAMESPACE) })
}

/// The back-off for failed writes.
pub(super) fn backoff() -> Backoff {
    Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1)
}

/// Whether a write failed only because it was based on an outdated record.
pub(super) fn is_outdated(error: &kube::Error) -> bool {
    retry::is_conflict(error) || retry::is_not_found(error)
}

#[derive(Clone)]
pub(super) struct RecordStore {
    client: Client,
    pub(super) maps: Informer<ConfigMap>,
}

impl RecordStore {
    pub(super) fn new(client: Client, informers: &Informers) -> Self {
        Self { client, maps: informer(informers) }
    }

    /// Writes ConfigMaps in order, and deletes those without data. Fails if one has changed since `known` was listed.
    /// Returns when the informer has seen the writes, so that the next update is based on them.
    pub(super) async fn write(&self, known: &[Arc<ConfigMap>], changes: Vec<(String, RecordData)>) -> kube::Result<()> {
        let api: Api<ConfigMap> = Api::namespaced(self.client.clone(), NAMESPACE);
        let mut last = None;
        for (name, data) in changes {
            if data.is_empty() {
                retry::optional(api.delete(&name, &DeleteParams::default()).await)?;
                continue;
            }
            let (data, parameters) = (Some(data), PostParams::default());
            let written = match known.iter().find(|map| map.metadata.name.as_ref() == Some(&name)) {
                Some(stored) => {
                    api.replace(&name, &parameters, &ConfigMap { data, ..ConfigMap::clone(stored) }).await?
                }
                None => {
                    let labels = Some([(LABEL.0.to_owned(), LABEL.1.to_owned())].into());
                    let metadata = ObjectMeta { name: Some(name.clone()), labels, ..ObjectMeta::default() };
                    api.create(&parameters, &ConfigMap { metadata, data, ..ConfigMap::default() }).await?
                }
            };
            last = Some((name, written.data));
        }
        if let Some((name, data)) = last {
            tokio::time::timeout(OBSERVE_TIMEOUT, self.maps.until(NAMESPACE, &name, |map| map.data == data)).await.ok();
        }
        Ok(())
    }
}
