//! `kubectl scale`.

use serde_json::{Value, json};

use crate::cli::dry_run::DryRun;
use crate::cli::record;
use crate::error::{Error, Result, local_error};
use crate::printers::output::OutputFormat;
use crate::resource::session::Session;
use crate::resource::watch::{follow, with_timeout};
use crate::transport::api::{ApiRequest, MERGE, with_query};

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let (dry, form) = (DryRun::from_args(args)?, OutputFormat::from_args(args)?);
    let wanted = args.number("replicas")?.filter(|replicas| *replicas >= 0);
    let wanted = wanted.ok_or_else(|| {
        local_error("The --replicas=COUNT flag is required, and COUNT must be greater than or equal to 0")
    })?;
    // -1 disables the precondition.
    let (current, limit) =
        (args.number("current-replicas")?.filter(|current| *current != -1), args.duration("timeout")?);
    let targets = session.targets(&args.words, false).await?;
    if targets.len() > 1 && args.has("resource-version") {
        return Err(local_error("cannot use --resource-version with multiple resources"));
    }
    for target in targets {
        let done = async {
            let path = format!("{}/scale", target.path());
            if let Some(current) = current {
                let scale = session.api.json(ApiRequest::get(path.as_str())).await?;
                // The server omits a replica count of zero.
                let known = scale["spec"]["replicas"].as_i64().unwrap_or(0);
                if known != current {
                    return Err(local_error(format!("Expected replicas to be {current}, was {known}")));
                }
            }
            let mut patch = json!({"spec": {"replicas": wanted}});
            if let Some(version) = args.text("resource-version") {
                patch["metadata"]["resourceVersion"] = version.into();
            }
            if dry != DryRun::Client {
                let path =
                    with_query(&path, &[("fieldManager", session.field_manager("kubectl")), ("dryRun", dry.query())]);
                session.api.json(ApiRequest::patch(path, MERGE, &patch)).await?;
                if let Some(patch) = record::patch(args) {
                    let path = with_query(&target.path(), &[("dryRun", dry.query())]);
                    session.api.json(ApiRequest::patch(path, MERGE, &patch)).await?;
                }
            }
            if limit.is_some() && dry == DryRun::Off {
                let reached = |object: Option<&Value>| {
                    Ok(object
                        .is_none_or(|object| object["status"]["replicas"].as_i64().unwrap_or(0) == wanted)
                        .then_some(()))
                };
                let late = || local_error(format!("timed out waiting for {} to be synced", target.display_name()));
                with_timeout(limit, follow(&session.api, &target, reached)).await?.ok_or_else(late)?;
            }
            let mut object =
                if form.is_table() { Value::Null } else { session.api.json(ApiRequest::get(target.path())).await? };
            if dry != DryRun::Off && object.is_object() {
                object["spec"]["replicas"] = wanted.into();
            }
            form.print_result(&target, &dry.with_suffix("scaled"), &object)?;
            Ok::<_, Error>(())
        };
        session.defer_error(done.await)?;
    }
    Ok(())
}
