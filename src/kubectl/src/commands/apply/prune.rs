//! `apply --prune`: deletes previously applied objects that are no longer in any manifest.

use std::collections::HashSet;

use serde_json::Value;

use super::LAST_APPLIED;
use crate::cli::dry_run::DryRun;
use crate::cli::flags::Args;
use crate::commands::delete;
use crate::error::{Result, local_error};
use crate::printers::output::print_line;
use crate::resource::resources::Resource;
use crate::resource::session::{Session, Target};
use crate::transport::api::{ApiRequest, JSON, with_query};

/// The kinds that are pruned unless `--prune-allowlist` is set.
const DEFAULT_ALLOWLIST: [&str; 16] = [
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

/// Rejects incompatible flags.
pub(super) fn check(args: &Args) -> Result<()> {
    let (selects, all) = (args.text("selector").is_some_and(|selector| !selector.is_empty()), args.on("all"));
    let (prune, part) = (args.on("prune"), args.has("subresource"));
    let in_set = args.non_empty("applyset").is_some();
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
    broken.iter().find(|(is_so, _)| *is_so).map_or(Ok(()), |(_, why)| Err(local_error(*why)))
}

/// Parses `GROUP/VERSION/KIND`, where `core` means the empty group.
fn kind(text: &str) -> Result<(String, &str)> {
    let wrong = || local_error(format!("invalid GroupVersionKind format: {text}, please follow <group/version/kind>"));
    let (api_version, kind) = text.rsplit_once('/').ok_or_else(wrong)?;
    let (group, version) = api_version.split_once('/').ok_or_else(wrong)?;
    Ok((objects::kinds::api_version(if group == "core" { "" } else { group }, version), kind))
}

/// Deletes the objects that are no longer in the manifests.
pub(super) async fn run(session: &Session, applied: &[(Target, Value)]) -> Result<()> {
    let left = candidates(session, applied).await?;
    remove(session, &left.into_iter().map(|(target, _)| target).collect::<Vec<_>>()).await
}

/// Deletes the objects and prints a line for each.
pub(super) async fn remove(session: &Session, targets: &[Target]) -> Result<()> {
    let (dry, options) = (DryRun::from_args(&session.args)?, delete::options(&session.args)?);
    for target in targets {
        if dry != DryRun::Client {
            let path = with_query(&target.path(), &[("dryRun", dry.query())]);
            session.api.json(ApiRequest::delete(path, &options)).await?;
        }
        print_line(format!("{} {}", target.display_name(), dry.with_suffix("pruned")))?;
    }
    Ok(())
}

/// Lists objects that have the last-applied annotation but are not in `applied`, in the namespaces of `applied`.
pub(crate) async fn candidates(session: &Session, applied: &[(Target, Value)]) -> Result<Vec<(Target, Value)>> {
    let (args, mut left) = (&session.args, Vec::new());
    let namespaces: HashSet<&str> =
        applied.iter().map(|(target, _)| target.namespace.as_str()).filter(|name| !name.is_empty()).collect();
    let named = args.listed("prune-allowlist");
    for text in if named.is_empty() { DEFAULT_ALLOWLIST.to_vec() } else { named } {
        let (api_version, kind) = kind(text)?;
        let resource = session.resource_of(&api_version, kind).await?;
        if resource.namespaced {
            for namespace in &namespaces {
                left.append(&mut of_kind(session, &resource, Some(namespace), applied).await?);
            }
        } else if args.non_empty("namespace").is_none() {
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
        if should_prune(&target, &object, applied) {
            left.push((target, object));
        }
    }
    Ok(left)
}

fn should_prune(target: &Target, object: &Value, applied: &[(Target, Value)]) -> bool {
    let meta = &object["metadata"];
    meta["annotations"][LAST_APPLIED].is_string() && meta["uid"].is_string() && !is_applied(target, object, applied)
}

/// Compares both UID and name: several API groups may serve one object, and a client dry run has no UID.
pub(super) fn is_applied(target: &Target, object: &Value, applied: &[(Target, Value)]) -> bool {
    fn identity(target: &Target) -> [&str; 4] {
        [&target.resource.group, &target.resource.plural, &target.namespace, &target.name]
    }
    let uid = &object["metadata"]["uid"];
    applied.iter().any(|(known, after)| after["metadata"]["uid"] == *uid || identity(known) == identity(target))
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
    fn prunes_only_applied_objects_missing_from_manifests() {
        let object = |uid: &str, notes: Value| json!({"metadata": {"uid": uid, "annotations": notes}});
        let target = |name: &str| Target {
            resource: Resource { plural: "pods".into(), ..Resource::default() },
            namespace: "shop".into(),
            name: name.into(),
        };
        let applied = [(target("web"), object("a", json!({}))), (target("tried"), json!({"metadata": {}}))];
        let goes = |name: &str, object: &Value| should_prune(&target(name), object, &applied);
        assert!(goes("old", &object("b", json!({LAST_APPLIED: "{}"}))));
        assert!(!goes("web", &object("a", json!({LAST_APPLIED: "{}"}))));
        assert!(!goes("tried", &object("c", json!({LAST_APPLIED: "{}"}))), "it was applied without the server");
        assert!(!goes("old", &object("b", json!({"x": "y"}))));
        assert!(!goes("old", &json!({"metadata": {"annotations": {LAST_APPLIED: "{}"}}})));
    }

    #[test]
    fn allowlist_requires_group_version_kind() {
        assert_eq!(kind("core/v1/Pod").unwrap(), ("v1".to_owned(), "Pod"));
        assert_eq!(kind("apps/v1/Deployment").unwrap(), ("apps/v1".to_owned(), "Deployment"));
        assert!(kind("Pod").is_err() && kind("v1/Pod").is_err());
    }

    #[test]
    fn pruning_everything_requires_all_flag() {
        assert!(checked("-f x --prune").is_err() && checked("--all -l a=b").is_err());
        assert!(checked("-f x").is_ok() && checked("--prune --all").is_ok() && checked("--prune -l a=b").is_ok());
        assert!(checked("--prune --all --server-side").is_err());
        assert!(checked("--prune --applyset=a").is_ok() && checked("--prune --applyset=a --server-side").is_ok());
        for beside in ["", "--prune --all", "--prune -l a=b", "--prune --prune-allowlist=core/v1/Pod"] {
            assert!(checked(&format!("--applyset=a {beside}")).is_err(), "{beside}");
        }
    }

    #[test]
    fn subresource_requires_server_side_and_rejects_force() {
        assert!(checked("--server-side --subresource=status").is_ok());
        assert!(checked("--subresource=status").is_err());
        assert!(checked("--server-side --force --subresource=status").is_err());
    }
}
