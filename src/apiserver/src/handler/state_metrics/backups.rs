//! Metrics of each volume's backups and of their verification, from the ConfigMap [`objects::backup_status`].

use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use objects::backup_status::{NAME, NAMESPACE};
use serde::{Deserialize, Deserializer};

use super::{
    families::{KindMetrics, Samples, gauge, render},
    values::{flag, seconds},
};
use crate::{admission::Api, support::body::BoxError, verbs::rest::offload};

#[derive(Deserialize)]
struct StatusConfigMap {
    data: Results,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Results {
    #[serde(deserialize_with = "from_json_text")]
    volumes: Vec<Volume>,
    last_verify_time: Option<Timestamp>,
    last_verify_failure_time: Option<Timestamp>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Volume {
    name: String,
    namespace: String,
    claim: String,
    last_backup_time: Option<Timestamp>,
    error: Option<String>,
    unsupported: Option<String>,
}

fn from_json_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Volume>, D::Error> {
    serde_json::from_str(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

fn each_volume(status: &StatusConfigMap, samples: &mut Samples<'_>, value: fn(&Volume) -> Option<f64>) {
    for volume in &status.data.volumes {
        let Volume { name, namespace, claim, .. } = volume;
        if let Some(value) = value(volume) {
            let labels = [("namespace", namespace), ("persistentvolumeclaim", claim), ("persistentvolume", name)];
            samples.put(&labels.map(|(label, text)| (label, text.as_str())), value);
        }
    }
}

const BACKUPS: &KindMetrics<StatusConfigMap> = &KindMetrics {
    labels: |_, _| {},
    families: &[
        gauge(
            "rk_backup_volume_last_success_timestamp_seconds",
            "When the newest backup with the volume's data started, or 0 if there is none.",
            |status, s| {
                each_volume(status, s, |volume| {
                    volume.unsupported.is_none().then(|| seconds(volume.last_backup_time).unwrap_or(0.0))
                });
            },
        ),
        gauge("rk_backup_volume_failed", "Whether the last backup failed to save the volume.", |status, s| {
            each_volume(status, s, |volume| volume.unsupported.is_none().then(|| flag(volume.error.is_some())));
        }),
        gauge("rk_backup_volume_unsupported", "A volume of a type that backups do not save.", |status, s| {
            each_volume(status, s, |volume| volume.unsupported.is_some().then_some(1.0));
        }),
        gauge(
            "rk_backup_verification_last_success_timestamp_seconds",
            "When all data of the scheduled backups was last verified.",
            |status, s| s.value(seconds(status.data.last_verify_time)),
        ),
        gauge("rk_backup_verification_failed", "Whether the last scheduled verification failed.", |status, s| {
            s.put(&[], flag(status.data.last_verify_failure_time.is_some()));
        }),
    ],
};

pub(super) async fn text(api: Arc<Api>) -> Result<Bytes, BoxError> {
    let entry = api.watch_cache.kind("configmaps")?.get_in(NAMESPACE, NAME).filter(|entry| !entry.undecryptable);
    let size = entry.as_ref().map_or(0, |entry| entry.value.len());
    Ok(offload::run(api.limiter.for_long_work(), size, async { render(entry.as_slice(), BACKUPS) }).await.into())
}
