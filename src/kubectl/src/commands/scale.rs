//! `kubectl scale`.

use serde_json::{Value, json};

use crate::cli::dry::Dry;
use crate::cli::record;
use crate::error::{Error, Result, told};
use crate::printers::output::Form;
use crate::resource::session::Session;
use crate::resource::watch::{follow, within};
use crate::transport::api::{Call, MERGE, with_query};

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let (dry, form) = (Dry::of(args)?, Form::of(args)?);
    let wanted = args.number("replicas")?.filter(|replicas| *replicas >= 0);
    let wanted = wanted
        .ok_or_else(|| told("The --replicas=COUNT flag is required, and COUNT must be greater than or equal to 0"))?;
    // -1 is any number.
    let (current, limit) = (args.number("current-replicas")?.filter(|current| *current != -1), args.span("timeout")?);
    let targets = session.targets(&args.words, false).await?;
    if targets.len() > 1 && args.has("resource-version") {
        return Err(told("cannot use --resource-version with multiple resources"));
    }
    for target in targets {
        let done = async {
            let path = format!("{}/scale", target.path());
            if let Some(current) = current {
                let scale = session.api.json(Call::get(path.as_str())).await?;
                // None at all are left out.
                let known = scale["spec"]["replicas"].as_i64().unwrap_or(0);
                if known != current {
                    return Err(told(format!("Expected replicas to be {current}, was {known}")));
                }
            }
            let mut patch = json!({"spec": {"replicas": wanted}});
            if let Some(version) = args.text("resource-version") {
                patch["metadata"]["resourceVersion"] = version.into();
            }
            if dry != Dry::Client {
                let path = with_query(&path, &[("fieldManager", session.manager("kubectl")), ("dryRun", dry.query())]);
                session.api.json(Call::patch(path, MERGE, &patch)).await?;
                if let Some(patch) = record::patch(args) {
                    let path = with_query(&target.path(), &[("dryRun", dry.query())]);
                    session.api.json(Call::patch(path, MERGE, &patch)).await?;
                }
            }
            if limit.is_some() && dry == Dry::Not {
                let reached = |object: Option<&Value>| {
                    Ok(object
                        .is_none_or(|object| object["status"]["replicas"].as_i64().unwrap_or(0) == wanted)
                        .then_some(()))
                };
                let late = || told(format!("timed out waiting for {} to be synced", target.shown()));
                within(limit, follow(&session.api, &target, reached)).await?.ok_or_else(late)?;
            }
            let mut object =
                if form.is_table() { Value::Null } else { session.api.json(Call::get(target.path())).await? };
            if dry != Dry::Not && object.is_object() {
                object["spec"]["replicas"] = wanted.into();
            }
            form.tell(&target, &dry.told("scaled"), &object)?;
            Ok::<_, Error>(())
        };
        session.go_on(done.await)?;
    }
    Ok(())
}
