//! ComponentStatuses, computed on request. The store is checked with a linearizable read. The scheduler and controllers
//! run in this process, so they are healthy if it responds.

use std::time::Duration;

use http::Response;
use objects::{kinds::Verb, selector::FieldSelector, status::Status};
use serde_json::{Value, json};

use crate::{
    persistence::table_and_metadata,
    state::request_scope::RequestScope,
    support::{
        body::Body,
        negotiate::{self, View},
    },
    verbs::{request_context::RequestContext, respond},
};

const STORE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

async fn statuses(call: &RequestContext) -> Vec<Value> {
    let store = tokio::time::timeout(STORE_CHECK_TIMEOUT, call.api.config.store.read_barrier()).await;
    let store = match store {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("no response within 2 s".to_owned()),
    };
    ["scheduler", "controller-manager", "etcd-0"]
        .into_iter()
        .map(|name| {
            let health = if name == "etcd-0" { store.clone() } else { Ok(()) };
            let condition = match health {
                Ok(()) => json!({"type": "Healthy", "status": "True", "message": "ok"}),
                Err(error) => json!({"type": "Healthy", "status": "False", "message": error}),
            };
            json!({
                "apiVersion": "v1",
                "kind": "ComponentStatus",
                "metadata": {"name": name},
                "conditions": [condition],
            })
        })
        .collect()
}

/// Serves a get or a list.
pub(super) async fn serve(
    call: &mut RequestContext,
    scope: &RequestScope<'_>,
    verb: Verb,
) -> Result<Response<Body>, Status> {
    call.warnings.push("v1 ComponentStatus is deprecated in v1.19+".into());
    let mut statuses = statuses(call).await;
    let form = negotiate::response_format(call.headers(), &call.query, !scope.resource.kind.custom)?;
    if verb == Verb::Get {
        let found = statuses.into_iter().find(|status| status["metadata"]["name"] == scope.name);
        return respond::object(call, 200, &scope.resource, found.ok_or_else(|| scope.not_found())?, form);
    }
    // A user who may see only one of them lists with a name selector.
    let fields = FieldSelector::parse(call.query.get("fieldSelector").unwrap_or_default());
    let fields = fields.map_err(|error| Status::bad_request(error.to_string()))?;
    if let Some(name) = fields.exact("metadata.name") {
        statuses.retain(|status| status["metadata"]["name"] == name);
    }
    let list = match form.view {
        View::Table => table_and_metadata::table(
            &scope.resource,
            statuses.into_iter(),
            table_and_metadata::IncludeObject::from_query(&call.query),
            Some(json!({"resourceVersion": ""})),
        ),
        _ => json!({"kind": "ComponentStatusList", "apiVersion": "v1", "metadata": {}, "items": statuses}),
    };
    Ok(respond::bytes(call, 200, form.encoding, respond::encode_for(call, list, form.encoding)?.into()))
}
