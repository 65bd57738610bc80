//! `apply --prune`: what was applied once, and is in no file any more, goes.

use std::collections::HashSet;

use serde_json::Value;

use super::NOTE;
use crate::cli::dry::Dry;
use crate::cli::flags::Args;
use crate::commands::delete;
use crate::error::{Result, told};
use crate::printers::output::say;
use crate::resource::resources::Resource;
use crate::resource::session::{Session, Target};
use crate::transport::api::{Call, JSON, with_query};

/// Kinds that are looked through unless `--prune-allowlist` names others.
const USUAL: [&str; 16] = [
    "core/v1/ConfigMap",
    "core/v1/Endpoints",
    "core/v1/Namespace",
    "core/v1/PersistentVolumeClaim",
    "core/v1/PersistentVolume",
    "core/v1/Pod",
    "core/v1/ReplicationController",
    "core/v1/Secret",
    "core/v1/Service",
    "batch/v1/Job",
    "batch/v1/CronJob",
    "networking.k8s.io/v1/Ingress",
    "apps/v1/DaemonSet",
    "apps/v1/Deployment",
    "apps/v1/ReplicaSet",
    "apps/v1/StatefulSet",
];

/// What cannot be meant together.
pub(super) fn check(args: &Args) -> Result<()> {
    let (selects, all) = (args.text("selector").is_some_and(|selector| !selector.is_empty()), args.on("all"));
    let (prune, part) = (args.on("prune"), args.has("subresource"));
    let in_set = args.filled("applyset").is_some();
    let broken = [
        (all && selects, "cannot set --all and --selector at the same time"),
        (in_set && !prune, "--applyset requires --prune"),
        (in_set && all, "--all is incompatible with --applyset"),
        (in_set && selects, "--selector is incompatible with --applyset"),
        (in_set && args.has("prune-allowlist"), "--prune-allowlist is incompatible with --applyset"),
        (
            prune && !all && !selects && !in_set,
            "all resources selected for prune without explicitly passing --all. To prune all resources, pass the --all flag. \
             If you did not mean to prune all resources, specify a label selector",
        ),
        (prune && args.on("force"), "--force cannot be used with --prune"),
        (prune && args.on("server-side") && !in_set, "--prune doesn't work on objects created by server-side apply"),
        (part && !args.on("server-side"), "--subresource can only be specified for --server-side"),
        (part && args.on("force"), "--force cannot be used with --subresource"),
    ];
    broken.iter().find(|(is_so, _)| *is_so).map_or(Ok(()), |(_, why)| Err(told(*why)))
}

/// `GROUP/VERSION/KIND`, where the group `core` has no name.
fn kind(text: &str) -> Result<(String, &str)> {
    let wrong = || told(format!("invalid GroupVersionKind format: {text}, please follow <group/version/kind>"));
    let (api_version, kind) = text.rsplit_once('/').ok_or_else(wrong)?;
    let (group, version) = api_version.split_once('/').ok_or_else(wrong)?;
    Ok((objects::kinds::api_version(if group == "core" { "" } else { group }, version), kind))
}

/// Deletes what is left of former files.
pub(super) async fn run(session: &Session, applied: &[(Target, Value)]) -> Result<()> {
    let left = left(session, applied).await?;
    remove(session, &left.into_iter().map(|(target, _)| target).collect::<Vec<_>>()).await
}

/// Deletes objects, and says so.
pub(super) async fn remove(session: &Session, targets: &[Target]) -> Result<()> {
    let (dry, options) = (Dry::of(&session.args)?, delete::options(&session.args)?);
    for target in targets {
        if dry != Dry::Client {
            let path = with_query(&target.path(), &[("dryRun", dry.query())]);
            session.api.json(Call::delete(path, &options)).await?;
        }
        say(format!("{} {}", target.shown(), dry.told("pruned")))?;
    }
    Ok(())
}

/// What has the note of an apply and is not among `applied`, in the namespaces of those.
pub(crate) async fn left(session: &Session, applied: &[(Target, Value)]) -> Result<Vec<(Target, Value)>> {
    let (args, mut left) = (&session.args, Vec::new());
    let namespaces: HashSet<&str> =
        applied.iter().map(|(target, _)| target.namespace.as_str()).filter(|name| !name.is_empty()).collect();
    let named = args.listed("prune-allowlist");
    for text in if named.is_empty() { USUAL.to_vec() } else { named } {
        let (api_version, kind) = kind(text)?;
        let resource = session.resource_of(&api_version, kind).await?;
        if resource.namespaced {
            for namespace in &namespaces {
                left.append(&mut of_kind(session, &resource, Some(namespace), applied).await?);
            }
        } else if args.filled("namespace").is_none() {
            left.append(&mut of_kind(session, &resource, None, applied).await?);
        }
    }
    Ok(left)
}

async fn of_kind(
    session: &Session,
    resource: &Resource,
    namespace: Option<&str>,
    applied: &[(Target, Value)],
) -> Result<Vec<(Target, Value)>> {
    let path = resource.path(namespace);
    let (labels, mut left) = (session.args.text("selector").unwrap_or_default(), Vec::new());
    for object in session.list(&with_query(&path, &[("labelSelector", labels)]), JSON).await? {
        let name = object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let target = Target { resource: resource.clone(), namespace: namespace.unwrap_or_default().to_owned(), name };
        if goes(&target, &object, applied) {
            left.push((target, object));
        }
    }
    Ok(left)
}

fn goes(target: &Target, object: &Value, applied: &[(Target, Value)]) -> bool {
    let meta = &object["metadata"];
    meta["annotations"][NOTE].is_string() && meta["uid"].is_string() && !is_applied(target, object, applied)
}

/// Several groups may show one object, and a trial without the server tells no uid.
pub(super) fn is_applied(target: &Target, object: &Value, applied: &[(Target, Value)]) -> bool {
    fn place(target: &Target) -> [&str; 4] {
        [&target.resource.group, &target.resource.plural, &target.namespace, &target.name]
    }
    let uid = &object["metadata"]["uid"];
    applied.iter().any(|(known, after)| after["metadata"]["uid"] == *uid || place(known) == place(target))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};
    use serde_json::json;

    fn checked(line: &str) -> Result<()> {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        check(&flags::parse(&verbs::flags_of("apply"), &words).unwrap())
    }

    #[test]
    fn only_what_was_applied_and_is_no_longer_goes() {
        let object = |uid: &str, notes: Value| json!({"metadata": {"uid": uid, "annotations": notes}});
        let target = |name: &str| Target {
            resource: Resource { plural: "pods".into(), ..Resource::default() },
            namespace: "shop".into(),
            name: name.into(),
        };
        let applied = [(target("web"), object("a", json!({}))), (target("tried"), json!({"metadata": {}}))];
        let goes = |name: &str, object: &Value| goes(&target(name), object, &applied);
        assert!(goes("old", &object("b", json!({NOTE: "{}"}))));
        assert!(!goes("web", &object("a", json!({NOTE: "{}"}))));
        assert!(!goes("tried", &object("c", json!({NOTE: "{}"}))), "it was applied without the server");
        assert!(!goes("old", &object("b", json!({"x": "y"}))));
        assert!(!goes("old", &json!({"metadata": {"annotations": {NOTE: "{}"}}})));
    }

    #[test]
    fn kinds_are_named_with_group_and_version() {
        assert_eq!(kind("core/v1/Pod").unwrap(), ("v1".to_owned(), "Pod"));
        assert_eq!(kind("apps/v1/Deployment").unwrap(), ("apps/v1".to_owned(), "Deployment"));
        assert!(kind("Pod").is_err() && kind("v1/Pod").is_err());
    }

    #[test]
    fn everything_is_pruned_on_demand_alone() {
        assert!(checked("-f x --prune").is_err() && checked("--all -l a=b").is_err());
        assert!(checked("-f x").is_ok() && checked("--prune --all").is_ok() && checked("--prune -l a=b").is_ok());
        assert!(checked("--prune --all --server-side").is_err());
        assert!(checked("--prune --applyset=a").is_ok() && checked("--prune --applyset=a --server-side").is_ok());
        for beside in ["", "--prune --all", "--prune -l a=b", "--prune --prune-allowlist=core/v1/Pod"] {
            assert!(checked(&format!("--applyset=a {beside}")).is_err(), "{beside}");
        }
    }

    #[test]
    fn a_subresource_is_merged_by_the_server_and_deletes_nothing() {
        assert!(checked("--server-side --subresource=status").is_ok());
        assert!(checked("--subresource=status").is_err());
        assert!(checked("--server-side --force --subresource=status").is_err());
    }
}
