//! `metrics.k8s.io`: what nodes and pods use of processors and memory, for `kubectl top` and autoscalers. Nothing is stored
//! and nothing collected: [`crate::plain::summaries`] asks the nodes when somebody asks us, and [`history`] what they remember. Which objects
//! there are, with which labels, the watch cache knows.
//!
//! Who installs metrics-server has that one: the rows are gone as long as an APIService names somebody else for them.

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

use self::wire::Item;
use crate::{
    admission::Api,
    plain::{body::Body, negotiate, summaries::NodeUsage},
    state::place::Place,
    stored::{
        cache::{Entry, KindCache},
        registry::usage::GROUP,
        selection::Selection,
    },
    verbs::call::Call,
};

/// Nodes asked at the same time.
const SIDE_BY_SIDE: usize = 64;

/// Answers a get or a list.
pub(super) async fn answer(call: &Call, place: &Place<'_>, verb: Verb) -> Result<Response<Body>, Status> {
    let form = negotiate::form(call.headers(), &call.query, false)?;
    let of_pods = place.resource.kind.is_namespaced();
    let plural = if of_pods { "pods" } else { "nodes" };
    let cache = call.api.hub.kind(plural)?;
    let entries = if verb == Verb::Get {
        let found = cache.get_in(place.namespace, place.name);
        vec![found.ok_or_else(|| Status::not_found(Qualified::new("", plural), place.name))?]
    } else {
        let described = call.api.registry.load().find("v1", plural).cloned().ok_or_else(Status::unknown_path)?;
        let selection = Selection::of(&call.query, &described)?;
        cache.list(place.namespace, |entry| selection.matches(entry)).entries
    };
    let entries: Vec<(Arc<Entry>, String)> = entries
        .into_iter()
        .filter_map(|entry| {
            let node = if of_pods { node_of(&cache, &entry)?.to_owned() } else { entry.name().to_owned() };
            Some((entry, node))
        })
        .collect();
    let figures = ask(call, &entries).await;
    let items: Vec<Item<'_>> = entries
        .iter()
        .filter_map(|(entry, node)| {
            let figures = figures.get(node.as_str())?;
            if of_pods { Item::of_pod(entry, figures) } else { Item::of_node(entry, figures) }
        })
        .collect();
    if verb == Verb::List {
        return wire::list(call, place, &items, form);
    }
    let missing = || match place.namespace {
        "" => Status::not_found(Qualified::new(GROUP, "nodemetrics"), place.name),
        namespace => Status::not_found(Qualified::new(GROUP, "podmetrics"), &format!("{namespace}/{}", place.name)),
    };
    wire::one(call, place, items.into_iter().next().ok_or_else(missing)?, form)
}

/// The node that a running pod is on.
fn node_of<'e>(cache: &KindCache, pod: &'e Entry) -> Option<&'e str> {
    let field = |label: &str| pod.projection.fields.get(cache.projector().position(label)?).map(|value| &**value);
    field("status.phase").filter(|phase| *phase == "Running")?;
    field("spec.nodeName").filter(|node| !node.is_empty())
}

/// What the nodes of these objects say. Who does not answer is left out.
async fn ask(call: &Call, entries: &[(Arc<Entry>, String)]) -> HashMap<String, Arc<NodeUsage>> {
    let nodes: BTreeSet<String> = entries.iter().map(|(_, node)| node.clone()).collect();
    let asked = nodes.into_iter().map(|node| ask_one(call.api.clone(), node));
    let answers: Vec<Option<_>> = stream::iter(asked).buffer_unordered(SIDE_BY_SIDE).collect().await;
    answers.into_iter().flatten().collect()
}

async fn ask_one(api: Arc<Api>, node: String) -> Option<(String, Arc<NodeUsage>)> {
    let usage = api.usage.of(&node).await?;
    Some((node, usage))
}
