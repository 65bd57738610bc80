//! The condition `Dangling` of flow schemas: whether the priority level that they name is there. Kept by the server whose store
//! leads, after each change of either.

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
    handler::flow::{LEVELS, SCHEMAS},
    tasks::writer::Writer,
    verbs::rest::update::Mode,
};

const GROUP_VERSION: &str = "flowcontrol.apiserver.k8s.io/v1";
const MANAGER: &str = "api-priority-and-fairness-config-consumer-v1";
const CONDITION: &str = "Dangling";

/// Looks at all of them after each change.
pub(crate) async fn run(api: Arc<Api>) {
    let (mut levels, mut schemas) = match (api.hub.kind(LEVELS), api.hub.kind(SCHEMAS)) {
        (Ok(levels), Ok(schemas)) => (levels.changes(), schemas.changes()),
        (Err(error), _) | (_, Err(error)) => return tracing::error!(%error, "cannot watch flow schemas"),
    };
    loop {
        if let Err(error) = once(&api).await {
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

/// Writes every condition that is not what it should be, side by side.
async fn once(api: &Arc<Api>) -> Result<(), Status> {
    let levels = api.hub.kind(LEVELS)?;
    let schemas = api.hub.kind(SCHEMAS)?.list("", |_| true).entries;
    let schemas = schemas.iter().filter_map(|entry| entry.typed::<FlowSchema>().ok());
    let outdated = schemas.filter_map(|schema| {
        let level = schema.spec.priority_level_configuration.name.clone();
        let wanted = condition(&level, levels.get(&level).is_none());
        (!is_current(&schema, &wanted)).then_some((schema.metadata.name?, wanted))
    });
    let written = join_all(outdated.map(|(name, wanted)| write(api, name, wanted))).await;
    written.into_iter().collect()
}

/// By upstream's words.
fn condition(level: &str, dangling: bool) -> Value {
    let named = format!("This FlowSchema references the PriorityLevelConfiguration object named {}", quote(level));
    let (status, reason, rest) = if dangling {
        ("True", "NotFound", "but there is no such object")
    } else {
        ("False", "Found", "and it exists")
    };
    json!({"type": CONDITION, "status": status, "reason": reason, "message": format!("{named} {rest}")})
}

fn is_current(schema: &FlowSchema, wanted: &Value) -> bool {
    let conditions = schema.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|condition| {
        let text = |name: &str| wanted[name].as_str();
        Some(condition.type_.as_str()) == text("type")
            && condition.status.as_deref() == text("status")
            && condition.message.as_deref() == text("message")
    })
}

async fn write(api: &Arc<Api>, name: String, mut wanted: Value) -> Result<(), Status> {
    wanted["lastTransitionTime"] = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string().into();
    let next = |old: &Value| {
        let mut new = old.clone();
        let conditions = old.pointer("/status/conditions").and_then(Value::as_array).into_iter().flatten();
        let others = conditions.filter(|condition| condition["type"] != CONDITION).cloned();
        new["status"]["conditions"] = others.chain([wanted.clone()]).collect();
        new
    };
    let writer = Writer::new(api).managing_as(MANAGER);
    writer.keep((GROUP_VERSION, "flowschemas", &name), Part::Status, Mode::Plain, next).await
}
