//! Records a server's failing scheduled snapshots in a ConfigMap, for `rk status`.
//!
//! Each key is the name of a server whose last attempt has failed. Its value is the time and the error. While all
//! attempts succeed, nothing is written, so that an idle cluster still needs no new snapshot.

use anyhow::Context;
use client::Api;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use std::time::Duration;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "rk-snapshot-failures";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the server's last attempt, possibly before a restart, has failed.
pub(super) async fn has_failed(client: &Client, server: &str) -> bool {
    let api = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE);
    let Ok(Ok(Some(map))) = tokio::time::timeout(TIMEOUT, api.get_opt(NAME)).await else { return false };
    lists(&map, server)
}

fn lists(map: &ConfigMap, server: &str) -> bool {
    map.data.as_ref().is_some_and(|data| data.contains_key(server))
}

/// Records the server's failure, or removes it if `failure` is `None`.
pub(super) async fn record(client: &Client, server: &str, failure: Option<&str>) {
    let api = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE);
    let value = failure.map(|error| format!("{:.0}: {error:.1000}", Timestamp::now()));
    let write = async {
        let existing = api.get_opt(NAME).await?;
        if value.is_none() && !existing.as_ref().is_some_and(|map| lists(map, server)) {
            return Ok(());
        }
        if existing.is_none() {
            let metadata = ObjectMeta { name: Some(NAME.to_owned()), ..ObjectMeta::default() };
            match api.create_meta(&PostParams::default(), &ConfigMap { metadata, ..ConfigMap::default() }).await {
                Err(error) if !client::retry::is_already_exists(&error) => return Err(error),
                _ => {}
            }
        }
        let patch = Patch::Merge(serde_json::json!({"data": {server: value}}));
        api.patch_meta(NAME, &PatchParams::default(), &patch).await.map(drop)
    };
    let written = tokio::time::timeout(TIMEOUT, Box::pin(write)).await;
    if let Err(error) = written.context("the API server did not respond in time").and_then(|written| Ok(written?)) {
        tracing::warn!(error = format!("{error:#}"), "cannot update the ConfigMap {NAMESPACE}/{NAME}");
    }
}
