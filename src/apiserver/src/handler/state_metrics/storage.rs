//! State metrics of PVCs, PVs and ResourceQuotas.

use objects::quantity::Quantity;
use serde::Deserialize;

use super::{
    families::{KindMetrics, gauge},
    values::{Amounts, Meta, amount},
};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Storage {
    metadata: Meta,
    spec: StorageSpec,
    status: Phase,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct StorageSpec {
    storage_class_name: String,
    volume_name: String,
    volume_mode: String,
    access_modes: Vec<String>,
    resources: Requests,
    capacity: Amounts,
    claim_ref: Option<Claim>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Requests {
    requests: Amounts,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Claim {
    name: String,
    namespace: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Phase {
    phase: String,
}

pub(super) const CLAIMS: &KindMetrics<Storage> = &KindMetrics {
    labels: |claim, labels| claim.metadata.labels("persistentvolumeclaim", labels),
    families: &[
        gauge("kube_persistentvolumeclaim_info", "Information about persistent volume claim.", |claim, s| {
            let spec = &claim.spec;
            let labels = [
                ("storageclass", spec.storage_class_name.as_str()),
                ("volumename", &spec.volume_name),
                ("volumemode", &spec.volume_mode),
            ];
            s.put(&labels, 1.0);
        }),
        gauge("kube_persistentvolumeclaim_created", "Unix creation timestamp", |claim, s| {
            s.value(claim.metadata.created());
        }),
        gauge(
            "kube_persistentvolumeclaim_labels",
            "The excluded_from_alerts label of the persistent volume claim.",
            |claim, s| {
                let mark = &claim.metadata.alert_labels.excluded_from_alerts;
                if !mark.is_empty() {
                    s.put(&[("label_excluded_from_alerts", mark)], 1.0);
                }
            },
        ),
        gauge(
            "kube_persistentvolumeclaim_status_phase",
            "The phase the persistent volume claim is currently in.",
            |claim, s| s.one_of("phase", &["Lost", "Bound", "Pending"], &claim.status.phase),
        ),
        gauge(
            "kube_persistentvolumeclaim_resource_requests_storage_bytes",
            "The capacity of storage requested by the persistent volume claim.",
            |claim, s| s.value(amount(&claim.spec.resources.requests, "storage")),
        ),
        gauge(
            "kube_persistentvolumeclaim_access_mode",
            "The access mode(s) specified by the persistent volume claim.",
            |claim, s| {
                for mode in &claim.spec.access_modes {
                    s.put(&[("access_mode", mode)], 1.0);
                }
            },
        ),
    ],
};

pub(super) const VOLUMES: &KindMetrics<Storage> = &KindMetrics {
    labels: |volume, labels| volume.metadata.labels("persistentvolume", labels),
    families: &[
        gauge("kube_persistentvolume_info", "Information about persistentvolume.", |volume, s| {
            s.put(&[("storageclass", &volume.spec.storage_class_name)], 1.0);
        }),
        gauge("kube_persistentvolume_created", "Unix creation timestamp", |volume, s| {
            s.value(volume.metadata.created());
        }),
        gauge("kube_persistentvolume_capacity_bytes", "Persistentvolume capacity in bytes.", |volume, s| {
            s.value(amount(&volume.spec.capacity, "storage"));
        }),
        gauge(
            "kube_persistentvolume_status_phase",
            "The phase indicates if a volume is available, bound to a claim, or released by a claim.",
            |volume, s| {
                s.one_of("phase", &["Pending", "Available", "Bound", "Released", "Failed"], &volume.status.phase);
            },
        ),
        gauge(
            "kube_persistentvolume_claim_ref",
            "Information about the Persistent Volume Claim Reference.",
            |volume, s| {
                if let Some(claim) = &volume.spec.claim_ref {
                    s.put(&[("name", &claim.name), ("claim_namespace", &claim.namespace)], 1.0);
                }
            },
        ),
    ],
};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Quota {
    metadata: Meta,
    status: QuotaStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct QuotaStatus {
    hard: Amounts,
    used: Amounts,
}

pub(super) const QUOTAS: &KindMetrics<Quota> = &KindMetrics {
    labels: |quota, labels| quota.metadata.labels("resourcequota", labels),
    families: &[
        gauge("kube_resourcequota", "Information about resource quota.", |quota, s| {
            for (kind, amounts) in [("hard", &quota.status.hard), ("used", &quota.status.used)] {
                for (resource, amount) in amounts {
                    s.put(&[("resource", resource), ("type", kind)], Quantity::of(amount).as_f64());
                }
            }
        }),
        gauge("kube_resourcequota_created", "Unix creation timestamp", |quota, s| s.value(quota.metadata.created())),
    ],
};
