//! Fields and sample formats that several kinds share.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Wire;
use objects::quantity::Quantity;
use serde::Deserialize;

use super::families::{Labels, Samples};

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Meta {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) uid: String,
    pub(super) generation: Option<f64>,
    pub(super) creation_timestamp: Option<Timestamp>,
    pub(super) deletion_timestamp: Option<Timestamp>,
    pub(super) owner_references: Vec<Owner>,
    #[serde(rename = "labels")]
    pub(super) alert_labels: AlertLabels,
}

/// The only label that the standard alerts use.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct AlertLabels {
    pub(super) excluded_from_alerts: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Owner {
    pub(super) kind: String,
    pub(super) name: String,
    pub(super) controller: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Condition {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) status: String,
    pub(super) reason: String,
    pub(super) last_transition_time: Option<Timestamp>,
}

pub(super) type Amounts = BTreeMap<String, Wire>;

impl Meta {
    /// Writes the `namespace` label and the label that is named after the kind.
    pub(super) fn labels(&self, kind: &str, labels: &mut Labels<'_>) {
        if !self.namespace.is_empty() {
            labels.put("namespace", &self.namespace);
        }
        labels.put(kind, &self.name);
    }

    pub(super) fn created(&self) -> Option<f64> {
        seconds(self.creation_timestamp)
    }

    pub(super) fn owners(&self, samples: &mut Samples<'_>) {
        for owner in &self.owner_references {
            let controls = if owner.controller { "true" } else { "false" };
            samples.put(
                &[("owner_kind", &owner.kind), ("owner_name", &owner.name), ("owner_is_controller", controls)],
                1.0,
            );
        }
        if self.owner_references.is_empty() {
            samples.put(&[("owner_kind", ""), ("owner_name", ""), ("owner_is_controller", "")], 1.0);
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "samples are floating point in this format")]
pub(super) fn seconds(time: Option<Timestamp>) -> Option<f64> {
    time.map(|time| time.as_second() as f64)
}

pub(super) fn flag(value: bool) -> f64 {
    f64::from(u8::from(value))
}

/// Three samples for each condition: whether it is true, false or unknown.
pub(super) fn conditions(conditions: &[Condition], samples: &mut Samples<'_>) {
    for condition in conditions {
        for status in ["true", "false", "unknown"] {
            let holds = condition.status.eq_ignore_ascii_case(status);
            samples.put(&[("condition", &condition.kind), ("status", status)], flag(holds));
        }
    }
}

/// One sample for each resource, in whole units.
pub(super) fn amounts(amounts: &Amounts, more: &[(&str, &str)], samples: &mut Samples<'_>) {
    for (name, amount) in amounts {
        let unit = match name.as_str() {
            "cpu" => "core",
            "memory" | "storage" | "ephemeral-storage" => "byte",
            _ if name.starts_with("hugepages-") || name.starts_with("attachable-volumes-") => "byte",
            _ => "integer",
        };
        let label: String = name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
        let mut labels = more.to_vec();
        labels.extend([("resource", label.as_str()), ("unit", unit)]);
        samples.put(&labels, Quantity::of(amount).as_f64());
    }
}

pub(super) fn amount(amounts: &Amounts, name: &str) -> Option<f64> {
    amounts.get(name).map(|amount| Quantity::of(amount).as_f64())
}
