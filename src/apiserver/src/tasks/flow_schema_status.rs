//! Maintains the `Dangling` condition of FlowSchemas, which says whether their priority level is missing. The leader
//! updates it whenever either kind changes.

use std::sync::Arc;

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::flowcontrol::v1::FlowSchema;
use objects::{
    status::{Status, quote},
    strategy::Part,
};
use serde_json::{Value, json};

use crate::{
    admission::Api,
    handler::flow_control::{LEVELS, SCHEMAS},
    tasks::writer::LoopbackWriter,
    verbs::rest::update::UpdateMode,
};

const GROUP_VERSION: &str = "flowcontrol.apiserver.k8s.io/v1";
const MANAGER: &str = "api-priority-and-fairness-config-consumer-v1";
const CONDITION: &str = "Dangling";

/// Syncs all schemas after each change.
pub(crate) async fn run(api: Arc<Api>) {
    let (mut levels, mut schemas) = match (api.watch_cache.kind(LEVELS), api.watch_cache.kind(SCHEMAS)) {
        (Ok(levels), Ok(schemas)) => (levels.changes(), schemas.changes()),
        (Err(error), _) | (_, Err(error)) => return tracing::error!(%error, "cannot watch flow schemas"),
    };
    loop {
        if let Err(error) = sync(&api).await {
            tracing::warn!(%error, "cannot write the status of flow schemas");
        }
        let changed = tokio::select! {
            () = api.stop.cancelled() => return,
            changed = levels.changed() => changed,
            changed = schemas.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Updates all outdated conditions concurrently.
async fn sync(api: &Arc<Api>) -> Result<(), Status> {
    let levels = api.watch_cache.kind(LEVELS)?;
    let schemas = api.watch_cache.kind(SCHEMAS)?.list("", |_| true).entries;
    let schemas = schemas.iter().filter_map(|entry| entry.typed::<FlowSchema>().ok());
    let outdated = schemas.filter_map(|schema| {
        let level = schema.spec.priority_level_configuration.name.clone();
        let desired = condition(&level, levels.get(&level).is_none());
        (!is_current(&schema, &desired)).then_some((schema.metadata.name?, desired))
    });
    let written = join_all(outdated.map(|(name, desired)| write(api, name, desired))).await;
    written.into_iter().collect()
}

/// The condition, with upstream's message.
fn condition(level: &str, dangling: bool) -> Value {
    let named = format!("This FlowSchema references the PriorityLevelConfiguration object named {}", quote(level));
    let (status, reason, rest) = if dangling {
        ("True", "NotFound", "but there is no such object")
    } else {
        ("False", "Found", "and it exists")
    };
    json!({"type": CONDITION, "status": status, "reason": reason, "message": format!("{named} {rest}")})
}

fn is_current(schema: &FlowSchema, desired: &Value) -> bool {
    let conditions = schema.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|condition| {
        let text = |name: &str| desired[name].as_str();
        Some(condition.type_.as_str()) == text("type")
            && condition.status.as_deref() == text("status")
            && condition.message.as_deref() == text("message")
    })
}

async fn write(api: &Arc<Api>, name: String, mut desired: Value) -> Result<(), Status> {
    desired["lastTransitionTime"] = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string().into();
    let next = |old: &Value| {
        let mut new = old.clone();
        let conditions = old.pointer("/status/conditions").and_then(Value::as_array).into_iter().flatten();
        let others = conditions.filter(|condition| condition["type"] != CONDITION).cloned();
        new["status"]["conditions"] = others.chain([desired.clone()]).collect();
        new
    };
    let writer = LoopbackWriter::new(api).managing_as(MANAGER);
    writer.try_update((GROUP_VERSION, "flowschemas", &name), Part::Status, UpdateMode::Plain, next).await
}
