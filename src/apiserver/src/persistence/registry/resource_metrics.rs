//! The registry rows of `metrics.k8s.io`, which [`crate::verbs::virtual_resources::resource_metrics`] serves in two
//! identical versions. They count as custom rows, because upstream's discovery and OpenAPI data do not include them.

use std::sync::Arc;

use objects::kinds::{Kind, Scope, Text, Verb};
use serde_json::{Value, json};

use crate::persistence::{
    cache::Projector,
    crd::{CustomResource, strategy::unstored},
    registry::{Resource, SchemaRef},
    strategies::StrategyRef,
};

pub(crate) const GROUP: &str = "metrics.k8s.io";
/// `kubectl top` and autoscalers request v1beta1.
pub(crate) const VERSIONS: [&str; 2] = ["v1", "v1beta1"];
const VERBS: &[Verb] = &[Verb::Get, Verb::List];

/// The resources of the metrics API, for the registry.
pub(crate) fn rows() -> Vec<Resource> {
    let usage = json!({
        "type": "object",
        "description": "The memory usage is the memory working set.",
        "additionalProperties": {"x-kubernetes-int-or-string": true},
    });
    let container = json!({"type": "object", "required": ["name", "usage"], "properties": {"name": {"type": "string"}, "usage": usage}});
    let containers = json!({"type": "array", "items": container});
    let of_version = |version| {
        [
            row(version, "NodeMetrics", "nodes", Scope::Cluster, ("usage", &usage)),
            row(version, "PodMetrics", "pods", Scope::Namespaced, ("containers", &containers)),
        ]
    };
    VERSIONS.into_iter().flat_map(of_version).collect()
}

fn row(
    version: &'static str,
    kind: &'static str,
    plural: &'static str,
    scope: Scope,
    (usage_field, schema): (&str, &Value),
) -> Resource {
    let kind = Kind {
        group: Text::Borrowed(GROUP),
        version: Text::Borrowed(version),
        kind: Text::Borrowed(kind),
        list_kind: Text::Owned(format!("{kind}List")),
        plural: Text::Borrowed(plural),
        // Empty, as in metrics-server, because "pod" and "node" name other resources.
        singular: Text::Borrowed(""),
        short_names: Vec::new(),
        categories: Vec::new(),
        scope,
        verbs: VERBS,
        subresources: Vec::new(),
        storage_prefix: Text::Owned(format!("{GROUP}/{plural}")),
        storage_group: Text::Borrowed(GROUP),
        storage_version: Text::Borrowed(version),
        schema: Text::Owned(format!("io.k8s.metrics.pkg.apis.metrics.{version}.{kind}")),
        custom: true,
    };
    let mut properties = json!({
        "timestamp": {"type": "string", "format": "date-time"},
        "window": {"type": "string", "description": "The metrics are averages over this interval before the timestamp."},
    });
    properties[usage_field] = schema.clone();
    let open_api =
        json!({"type": "object", "required": ["timestamp", "window", usage_field], "properties": properties});
    let schema = SchemaRef::Custom(Arc::default());
    let open_api = open_api.to_string().into();
    let custom = CustomResource {
        definition: String::new(),
        crd_revision: String::new(),
        open_api,
        deprecation: None,
        converter: None,
        schemas: Arc::default(),
        is_first_generation: true,
        schema_id: 0,
    };
    Resource {
        api_version: kind.api_version(),
        storage_api_version: kind.storage_api_version(),
        strategy: StrategyRef::Custom(Arc::new(unstored(&kind, schema.clone()))),
        schema,
        projector: Projector::default(),
        same_shape: true,
        json_shape: None,
        custom: Some(Arc::new(custom)),
        kind,
    }
}
