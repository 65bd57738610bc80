//! Encodes NodeMetrics and PodMetrics exactly as metrics-server does.

use std::{collections::BTreeMap, sync::Arc};

use http::Response;
use jiff::Timestamp;
use objects::{
    columns::{Column, definitions},
    quantity::{Format, Quantity},
    status::Status,
    strategy::deletion::rfc3339,
};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{
    persistence::{
        cache::{CacheEntry, packed::PackedLabels},
        table_and_metadata::{self, IncludeObject},
    },
    state::request_scope::RequestScope,
    support::{
        body::Body,
        negotiate::{Encoding, ResponseFormat, View},
        node_stats::{NodeUsage, ResourceUsage},
    },
    verbs::{request_context::RequestContext, respond},
};

const QUANTITY: Column = Column { format: "quantity", ..Column::new("", "string") };
const COLUMNS: &[Column] = &[
    Column { description: "Name of the resource", ..Column::NAME },
    Column { name: "cpu", ..QUANTITY },
    Column { name: "memory", ..QUANTITY },
    Column { format: "duration", ..Column::new("Window", "string") },
];

/// One NodeMetrics or PodMetrics.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MetricsItem<'e> {
    /// Omitted for list items.
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<&'e str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    api_version: Option<&'e str>,
    metadata: Metadata<'e>,
    timestamp: String,
    window: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    usage: Option<Amounts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    containers: Option<Vec<Container<'e>>>,
    #[serde(skip)]
    sum: Amounts,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Metadata<'e> {
    name: &'e str,
    #[serde(skip_serializing_if = "str::is_empty")]
    namespace: &'e str,
    creation_timestamp: String,
    #[serde(skip_serializing_if = "PackedLabels::is_empty")]
    labels: &'e PackedLabels,
}

#[derive(Debug, Serialize)]
struct Container<'e> {
    name: &'e str,
    usage: Amounts,
}

#[derive(Clone, Debug, Serialize)]
struct Amounts {
    #[serde(serialize_with = "text")]
    cpu: Quantity,
    #[serde(serialize_with = "text")]
    memory: Quantity,
}

fn text<S: serde::Serializer>(quantity: &Quantity, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(quantity)
}

impl Amounts {
    /// `None` if there is no CPU rate yet.
    fn from_usage(used: &ResourceUsage) -> Option<Amounts> {
        let memory = i64::try_from(used.memory.working_set_bytes).unwrap_or(i64::MAX);
        let cpu = format!("{}n", used.cpu.usage_nano_cores?).parse().ok()?;
        Some(Amounts { cpu, memory: Quantity::new(memory, Format::BinarySi) })
    }
}

/// Formats a duration as Go does.
fn duration(milliseconds: u64) -> String {
    let (minutes, rest) = (milliseconds / 60_000, milliseconds % 60_000);
    let seconds = format!("{}.{:03}", rest / 1000, rest % 1000);
    let seconds = seconds.trim_end_matches('0').trim_end_matches('.');
    if minutes == 0 { format!("{seconds}s") } else { format!("{minutes}m{seconds}s") }
}

impl<'e> MetricsItem<'e> {
    fn new(entry: &'e CacheEntry, used: &ResourceUsage, sum: Amounts) -> MetricsItem<'e> {
        MetricsItem {
            kind: None,
            api_version: None,
            metadata: Metadata {
                name: entry.name(),
                namespace: entry.namespace(),
                creation_timestamp: rfc3339(Timestamp::now()),
                labels: &entry.projection.labels,
            },
            timestamp: rfc3339(used.cpu.time),
            window: duration(used.cpu.window_milliseconds),
            usage: None,
            containers: None,
            sum,
        }
    }

    pub(super) fn for_node(entry: &'e CacheEntry, node_usage: &'e Arc<NodeUsage>) -> Option<MetricsItem<'e>> {
        let amounts = Amounts::from_usage(&node_usage.node)?;
        Some(MetricsItem { usage: Some(amounts.clone()), ..MetricsItem::new(entry, &node_usage.node, amounts) })
    }

    /// `None` while any container has no metrics, because a partial sum would mislead.
    pub(super) fn for_pod(entry: &'e CacheEntry, node_usage: &'e Arc<NodeUsage>) -> Option<MetricsItem<'e>> {
        let pod = node_usage.pod(&entry.key, &entry.projection.uid)?;
        let shortest = pod.containers.iter().min_by_key(|container| container.used.cpu.window_milliseconds)?;
        let containers = pod.containers.iter().map(|container| {
            let usage = Amounts::from_usage(&container.used)?;
            Some(Container { name: &container.name, usage })
        });
        let containers: Vec<Container<'e>> = containers.collect::<Option<_>>()?;
        let sum = Amounts {
            cpu: containers.iter().map(|container| container.usage.cpu).sum(),
            memory: containers.iter().map(|container| container.usage.memory).sum(),
        };
        Some(MetricsItem { containers: Some(containers), ..MetricsItem::new(entry, &shortest.used, sum) })
    }

    fn row(&self, include: IncludeObject) -> Result<Value, Status> {
        let sum = [self.sum.cpu, self.sum.memory].map(|quantity| quantity.to_string());
        let mut row = json!({"cells": [self.metadata.name, sum[0], sum[1], self.window]});
        if include != IncludeObject::None {
            let object = self.value()?;
            row["object"] =
                if include == IncludeObject::Object { object } else { table_and_metadata::partial(&object) };
        }
        Ok(row)
    }

    fn value(&self) -> Result<Value, Status> {
        serde_json::to_value(self).map_err(Status::internal)
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct List<'l, 'e> {
    kind: &'l str,
    api_version: &'l str,
    metadata: BTreeMap<&'l str, &'l str>,
    items: &'l [MetricsItem<'e>],
}

pub(super) fn list(
    call: &RequestContext,
    scope: &RequestScope<'_>,
    items: &[MetricsItem<'_>],
    form: ResponseFormat,
) -> Result<Response<Body>, Status> {
    let (kind, api_version) = (&*scope.resource.kind.list_kind, scope.resource.api_version.as_str());
    let whole = List { kind, api_version, metadata: BTreeMap::new(), items };
    if (form.view, form.encoding) == (View::Full, Encoding::Json) {
        let written = serde_json::to_vec(&whole).map_err(Status::internal)?;
        return Ok(respond::bytes(call, 200, form.encoding, written.into()));
    }
    let shown = match form.view {
        View::Full => serde_json::to_value(&whole).map_err(Status::internal)?,
        View::Table => table(call, items)?,
        View::PartialMetadata | View::PartialMetadataList => {
            let items = items.iter().map(|item| Ok(table_and_metadata::partial(&item.value()?)));
            let items = items.collect::<Result<Vec<_>, Status>>()?;
            json!({"kind": "PartialObjectMetadataList", "apiVersion": "meta.k8s.io/v1", "metadata": {}, "items": items})
        }
    };
    send(call, shown, form)
}

pub(super) fn one(
    call: &RequestContext,
    scope: &RequestScope<'_>,
    item: MetricsItem<'_>,
    form: ResponseFormat,
) -> Result<Response<Body>, Status> {
    let shown = match form.view {
        View::Table => table(call, &[item])?,
        View::PartialMetadata | View::PartialMetadataList => table_and_metadata::partial(&item.value()?),
        View::Full => {
            let (kind, api_version) = (Some(&*scope.resource.kind.kind), Some(scope.resource.api_version.as_str()));
            MetricsItem { kind, api_version, ..item }.value()?
        }
    };
    send(call, shown, form)
}

fn table(call: &RequestContext, items: &[MetricsItem<'_>]) -> Result<Value, Status> {
    let include = IncludeObject::from_query(&call.query);
    let rows = items.iter().map(|item| item.row(include)).collect::<Result<Vec<_>, _>>()?;
    Ok(json!({
        "kind": "Table",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": {},
        "columnDefinitions": definitions(COLUMNS),
        "rows": rows,
    }))
}

fn send(call: &RequestContext, mut shown: Value, form: ResponseFormat) -> Result<Response<Body>, Status> {
    if form.beta {
        table_and_metadata::into_beta(&mut shown);
    }
    Ok(respond::bytes(call, 200, form.encoding, respond::encode(&shown, form.encoding)?.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_window_like_go() {
        for (milliseconds, text) in [(15_000, "15s"), (13_557, "13.557s"), (60_000, "1m0s"), (61_500, "1m1.5s")] {
            assert_eq!(duration(milliseconds), text);
        }
    }
}
