//! `metrics.k8s.io`: the CPU and memory usage of nodes and pods, for `kubectl top` and autoscalers. Nothing is stored
//! or scraped in advance: [`crate::support::node_stats`] queries the nodes on request, and [`history`] fetches their
//! recorded history. The objects and their labels come from the watch cache.
//!
//! An installed metrics-server takes over: these resources are not served while an APIService delegates the group.

pub(crate) mod history;
mod wire;

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use futures::{StreamExt, stream};
use http::Response;
use objects::{
    kinds::Verb,
    status::{Qualified, Status},
};

use self::wire::MetricsItem;
use crate::{
    admission::Api,
    persistence::{
        cache::{CacheEntry, KindCache},
        registry::resource_metrics::GROUP,
        selection::Selection,
    },
    state::request_scope::RequestScope,
    support::{body::Body, negotiate, node_stats::NodeUsage},
    verbs::request_context::RequestContext,
};

/// The number of nodes that are queried concurrently.
const MAX_CONCURRENT_FETCHES: usize = 64;

/// Serves a get or a list.
pub(super) async fn serve(
    call: &RequestContext,
    scope: &RequestScope<'_>,
    verb: Verb,
) -> Result<Response<Body>, Status> {
    let form = negotiate::response_format(call.headers(), &call.query, false)?;
    let of_pods = scope.resource.kind.is_namespaced();
    let plural = if of_pods { "pods" } else { "nodes" };
    let cache = call.api.watch_cache.kind(plural)?;
    let entries = if verb == Verb::Get {
        let found = cache.get_in(scope.namespace, scope.name);
        vec![found.ok_or_else(|| Status::not_found(Qualified::new("", plural), scope.name))?]
    } else {
        let described = call.api.registry.load().find("v1", plural).cloned().ok_or_else(Status::unknown_path)?;
        let selection = Selection::from_query(&call.query, &described)?;
        cache.list(scope.namespace, |entry| selection.matches(entry)).entries
    };
    let entries: Vec<(Arc<CacheEntry>, String)> = entries
        .into_iter()
        .filter_map(|entry| {
            let node = if of_pods { node_of(&cache, &entry)?.to_owned() } else { entry.name().to_owned() };
            Some((entry, node))
        })
        .collect();
    let node_usage = fetch_usage(call, &entries).await;
    let items: Vec<MetricsItem<'_>> = entries
        .iter()
        .filter_map(|(entry, node)| {
            let node_usage = node_usage.get(node.as_str())?;
            if of_pods { MetricsItem::for_pod(entry, node_usage) } else { MetricsItem::for_node(entry, node_usage) }
        })
        .collect();
    if verb == Verb::List {
        return wire::list(call, scope, &items, form);
    }
    let missing = || match scope.namespace {
        "" => Status::not_found(Qualified::new(GROUP, "nodemetrics"), scope.name),
        namespace => Status::not_found(Qualified::new(GROUP, "podmetrics"), &format!("{namespace}/{}", scope.name)),
    };
    wire::one(call, scope, items.into_iter().next().ok_or_else(missing)?, form)
}

/// The node that a running pod is on.
fn node_of<'e>(cache: &KindCache, pod: &'e CacheEntry) -> Option<&'e str> {
    let field = |label: &str| pod.projection.fields.get(cache.projector().position(label)?);
    field("status.phase").filter(|phase| *phase == "Running")?;
    field("spec.nodeName").filter(|node| !node.is_empty())
}

/// The usage from the nodes of these objects. Nodes that do not respond are omitted.
async fn fetch_usage(call: &RequestContext, entries: &[(Arc<CacheEntry>, String)]) -> HashMap<String, Arc<NodeUsage>> {
    let nodes: BTreeSet<String> = entries.iter().map(|(_, node)| node.clone()).collect();
    let fetches = nodes.into_iter().map(|node| fetch_node_usage(call.api.clone(), node));
    let results: Vec<Option<_>> = stream::iter(fetches).buffer_unordered(MAX_CONCURRENT_FETCHES).collect().await;
    results.into_iter().flatten().collect()
}

async fn fetch_node_usage(api: Arc<Api>, node: String) -> Option<(String, Arc<NodeUsage>)> {
    let usage = api.node_stats.usage(&node).await?;
    Some((node, usage))
}
