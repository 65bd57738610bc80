//! `kubectl auth reconcile`: adds the manifests' rules and subjects to roles and bindings, and keeps the existing ones.
//! Unlike `apply`, it does not add a rule that an existing rule already covers.

use serde::Deserialize;
use serde_json::{Value, json};

use crate::cli::dry_run::DryRun;
use crate::error::{Error, Result, local_error};
use crate::printers::output::OutputFormat;
use crate::resource::manifests;
use crate::resource::rbac_rules::Rule;
use crate::resource::session::{Session, Target};
use crate::transport::api::{ApiRequest, with_query};

const GROUP: &str = "rbac.authorization.k8s.io";
/// Setting this annotation to `false` protects the object from reconciliation.
const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
/// The number of attempts, because another client may change the object concurrently.
const MAX_ATTEMPTS: usize = 4;

/// The rules in `desired` that `existing` does not cover.
fn uncovered(desired: &[Rule], existing: &[Rule]) -> Vec<Rule> {
    // Skip fully covered rules, because splitting them can yield a huge number of parts.
    let unknown = desired.iter().filter(|rule| !existing.iter().any(|known| known.covers(rule)));
    unknown.flat_map(Rule::parts).filter(|part| !existing.iter().any(|rule| rule.covers(part))).collect()
}

fn rules(role: &Value) -> Result<Vec<Rule>> {
    let rules = &role["rules"];
    if rules.is_null() { Ok(Vec::new()) } else { Ok(Vec::deserialize(rules)?) }
}

/// Applies the server's defaults to a binding, so that it can be compared with the live object.
fn with_defaults(mut binding: Value) -> Value {
    let complete = |part: &mut Value| {
        if part["apiGroup"].as_str().unwrap_or_default().is_empty() {
            part["apiGroup"] = GROUP.into();
        }
    };
    if binding["roleRef"].is_object() {
        complete(&mut binding["roleRef"]);
    }
    let subjects = binding.get_mut("subjects").and_then(Value::as_array_mut).into_iter().flatten();
    subjects.filter(|subject| subject["kind"] != "ServiceAccount").for_each(complete);
    binding
}

/// The operation that reconciliation requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Nothing,
    Create,
    Update,
    Recreate,
}

/// The desired object, and the changes to report.
#[derive(Debug)]
struct ReconcilePlan {
    object: Value,
    step: Operation,
    is_protected: bool,
    notes: Vec<(&'static str, Vec<Value>)>,
}

/// With `exactly`, rules and subjects that are not in the manifest are removed.
fn plan(existing: Option<&Value>, desired: &Value, exactly: bool) -> Result<ReconcilePlan> {
    let is_role = desired["roleRef"].is_null();
    let list = if is_role { "rules" } else { "subjects" };
    let added = if is_role { "missing rules added" } else { "missing subjects added" };
    let listed = |object: &Value| object[list].as_array().cloned().unwrap_or_default();
    let Some(existing) = existing else {
        let notes = vec![(added, listed(desired))];
        return Ok(ReconcilePlan { object: desired.clone(), step: Operation::Create, is_protected: false, notes });
    };
    let is_protected = existing["metadata"]["annotations"][AUTOUPDATE] == "false";
    if existing["roleRef"] != desired["roleRef"] {
        // A binding's roleRef is immutable.
        return Ok(ReconcilePlan {
            object: desired.clone(),
            step: Operation::Recreate,
            is_protected,
            notes: Vec::new(),
        });
    }
    let mut object = existing.clone();
    for part in ["annotations", "labels"] {
        for (name, value) in desired["metadata"][part].as_object().into_iter().flatten() {
            let known = object["metadata"][part].as_object().is_some_and(|known| known.contains_key(name));
            if !known {
                object["metadata"][part][name] = value.clone();
            }
        }
    }
    // The rules of an aggregated role come from other roles, not from the manifest.
    let is_aggregated = [existing, desired].iter().all(|role| role["aggregationRule"].is_object());
    let (missing, extra) = if is_role {
        let (existing, desired) = (rules(existing)?, rules(desired)?);
        let values = |rules: Vec<Rule>| rules.iter().map(|rule| json!(rule)).collect::<Vec<_>>();
        let extra = if exactly && !is_aggregated { uncovered(&existing, &desired) } else { Vec::new() };
        (values(uncovered(&desired, &existing)), values(extra))
    } else {
        let (existing, desired) = (listed(existing), listed(desired));
        let only = |these: &[Value], those: &[Value]| {
            these.iter().filter(|one| !those.contains(one)).cloned().collect::<Vec<_>>()
        };
        (only(&desired, &existing), only(&existing, &desired))
    };
    if exactly && !(missing.is_empty() && extra.is_empty()) {
        object[list] = listed(desired).into();
    } else if !missing.is_empty() {
        object[list] = [listed(existing), missing.clone()].concat().into();
    }
    if is_role {
        aggregate(&mut object, desired, exactly);
    }
    let step = if object == *existing { Operation::Nothing } else { Operation::Update };
    let removed = if is_role { "extra rules removed" } else { "extra subjects removed" };
    let notes = vec![(added, missing), (removed, if exactly { extra } else { Vec::new() })];
    Ok(ReconcilePlan { object, step, is_protected, notes })
}

/// Reconciles the aggregation rule.
fn aggregate(object: &mut Value, desired: &Value, exactly: bool) {
    const RULE: &str = "aggregationRule";
    let selectors = |role: &Value| role[RULE]["clusterRoleSelectors"].as_array().cloned().unwrap_or_default();
    if desired[RULE].is_null() {
        if let Some(object) = object.as_object_mut() {
            object.remove(RULE);
        }
    } else if exactly {
        object[RULE] = desired[RULE].clone();
    } else {
        let mut all = selectors(object);
        for selector in selectors(desired) {
            if !all.contains(&selector) {
                all.push(selector);
            }
        }
        object[RULE]["clusterRoleSelectors"] = all.into();
    }
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let (dry, form) = (DryRun::from_args(args)?, OutputFormat::from_args(args)?);
    if dry == DryRun::Server {
        return Err(local_error("--dry-run=server for command reconcile is not supported yet"));
    }
    if !args.words.is_empty() {
        return Err(local_error("no arguments are allowed"));
    }
    for manifest in manifests::load(session).await? {
        let text = |field: &str| manifest.object[field].as_str().unwrap_or_default();
        let (group, version) = objects::kinds::split_api_version(text("apiVersion"));
        let exactly = match text("kind") {
            _ if group != GROUP => continue,
            "Role" | "ClusterRole" => args.on("remove-extra-permissions"),
            "RoleBinding" | "ClusterRoleBinding" => args.on("remove-extra-subjects"),
            _ => continue,
        };
        if version != "v1" {
            return Err(local_error(format!("only {GROUP}/v1 is supported: not {version}")));
        }
        let target = manifest.target(session).await?;
        let plan = reconcile(session, &target, manifest.object, exactly, dry).await?;
        form.print_result(&target, &dry.with_suffix("reconciled"), &plan.object)?;
        print_changes(&plan);
    }
    Ok(())
}

/// Reconciles one object, retrying after conflicts.
async fn reconcile(
    session: &Session,
    target: &Target,
    desired: Value,
    exactly: bool,
    dry: DryRun,
) -> Result<ReconcilePlan> {
    let mut desired = with_defaults(desired);
    if !target.namespace.is_empty() {
        desired["metadata"]["namespace"] = target.namespace.as_str().into();
    }
    for _ in 0..MAX_ATTEMPTS {
        let existing = session.api.optional(&target.path()).await?;
        let plan = plan(existing.as_ref(), &desired, exactly)?;
        if plan.is_protected || dry != DryRun::Off {
            return Ok(plan);
        }
        match execute(session, target, existing.as_ref(), &plan).await {
            Ok(object) => return Ok(ReconcilePlan { object, ..plan }),
            Err(error) if error.has_code(404) || error.has_code(409) => {}
            Err(error) => return Err(error),
        }
    }
    Err(local_error("exceeded maximum attempts"))
}

async fn execute(session: &Session, target: &Target, existing: Option<&Value>, plan: &ReconcilePlan) -> Result<Value> {
    let (api, query) = (&session.api, [("fieldManager", session.field_manager("kubectl-auth"))]);
    match plan.step {
        Operation::Nothing => return Ok(plan.object.clone()),
        Operation::Update => return api.json(ApiRequest::put(with_query(&target.path(), &query), &plan.object)).await,
        Operation::Create => ensure_namespace(session, &target.namespace).await?,
        Operation::Recreate => {
            let uid = existing.map(|existing| &existing["metadata"]["uid"]);
            let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": uid}});
            match api.json(ApiRequest::delete(target.path(), &options)).await {
                Err(error) if !error.has_code(404) => return Err(error),
                _ => {}
            }
        }
    }
    let place = target.resource.path(Some(&target.namespace));
    api.json(ApiRequest::post(with_query(&place, &query), &plan.object)).await
}

/// Creates the role's namespace if it is missing. Permission errors are ignored, since creating the role then reports
/// its own error.
async fn ensure_namespace(session: &Session, name: &str) -> Result<()> {
    if name.is_empty() {
        return Ok(());
    }
    let namespaces = session.built_in_resource("namespaces")?;
    let known = |error: &Error, codes: [u16; 2]| codes.iter().any(|code| error.has_code(*code));
    match session.api.json(ApiRequest::get(session.target(namespaces.clone(), name).path())).await {
        Ok(_) => return Ok(()),
        Err(error) if known(&error, [403, 404]) => {}
        Err(error) => return Err(error),
    }
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    match session.api.json(ApiRequest::post(namespaces.path(None), &namespace)).await {
        Err(error) if !known(&error, [403, 409]) => Err(error),
        _ => Ok(()),
    }
}

/// Prints the changes to standard error, as upstream does.
fn print_changes(plan: &ReconcilePlan) {
    let step = match plan.step {
        Operation::Nothing => return,
        Operation::Create => "create",
        Operation::Update => "update",
        Operation::Recreate => "recreate",
    };
    let caveat =
        if plan.is_protected { format!(", but object opted out ({AUTOUPDATE}: false)") } else { String::new() };
    eprintln!("\treconciliation required {step}{caveat}");
    for (title, lines) in plan.notes.iter().filter(|(_, lines)| !lines.is_empty()) {
        eprintln!("\t{title}:");
        lines.iter().for_each(|line| eprintln!("\t\t{line}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn role(rules: Value) -> Value {
        json!({"metadata": {"name": "r"}, "rules": rules})
    }

    #[test]
    fn adds_only_uncovered_rules() {
        let existing = role(json!([
            {"apiGroups": [""], "resources": ["pods", "*/status"], "verbs": ["get", "list"]},
            {"nonResourceURLs": ["/healthz*"], "verbs": ["*"]},
        ]));
        let covered = json!([
            {"apiGroups": [""], "resources": ["pods", "nodes/status"], "verbs": ["list"]},
            {"apiGroups": [""], "resources": ["pods"], "resourceNames": ["a"], "verbs": ["get"]},
            {"nonResourceURLs": ["/healthz/etcd"], "verbs": ["get"]},
        ]);
        assert_eq!(plan(Some(&existing), &role(covered), false).unwrap().step, Operation::Nothing);
        let more = role(json!([{"apiGroups": [""], "resources": ["pods", "secrets"], "verbs": ["get"]}]));
        let added = plan(Some(&existing), &more, false).unwrap();
        assert_eq!((added.step, added.object["rules"].as_array().unwrap().len()), (Operation::Update, 3));
        assert_eq!(added.object["rules"][2], json!({"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}));
        assert_eq!(plan(Some(&existing), &more, true).unwrap().object["rules"], more["rules"]);
    }

    #[test]
    fn extra_rules_are_split_only_when_removed() {
        let many = |word: &str, count: usize| (0..count).map(|at| format!("{word}{at}")).collect::<Vec<_>>();
        // Ten billion single-permission rules.
        let rule = json!({"apiGroups": many("g", 100), "resources": many("r", 1000), "resourceNames": many("n", 1000), "verbs": many("v", 100)});
        let desired = role(json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]));
        assert_eq!(plan(Some(&role(json!([rule]))), &desired, false).unwrap().step, Operation::Update);
        assert_eq!(plan(Some(&role(json!([rule]))), &role(json!([rule])), true).unwrap().step, Operation::Nothing);
    }

    #[test]
    fn resource_name_rule_does_not_cover_all_objects() {
        let named = json!([{"apiGroups": [""], "resources": ["pods"], "resourceNames": ["a"], "verbs": ["get"]}]);
        let all = json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]);
        assert_eq!(plan(Some(&role(named)), &role(all), false).unwrap().step, Operation::Update);
    }

    #[test]
    fn binding_without_api_groups_equals_defaulted_one() {
        let binding = |group: Value| {
            let subjects = json!([{"kind": "User", "name": "ann", "apiGroup": group}, {"kind": "ServiceAccount", "name": "x", "namespace": "a"}]);
            json!({"metadata": {}, "roleRef": {"kind": "Role", "name": "r", "apiGroup": group}, "subjects": subjects})
        };
        let existing = binding(GROUP.into());
        assert_eq!(plan(Some(&existing), &with_defaults(binding(Value::Null)), true).unwrap().step, Operation::Nothing);
    }

    #[test]
    fn bindings_keep_subjects_and_are_recreated_for_new_role() {
        let binding = |role: &str, names: &[&str]| {
            let subjects: Vec<_> = names.iter().map(|name| json!({"kind": "User", "name": name})).collect();
            json!({"metadata": {"name": "b", "annotations": {AUTOUPDATE: "false"}}, "roleRef": {"name": role}, "subjects": subjects})
        };
        let existing = binding("view", &["ann", "bob"]);
        let both = plan(Some(&existing), &binding("view", &["bob", "eve"]), false).unwrap();
        assert_eq!(both.object["subjects"], binding("", &["ann", "bob", "eve"])["subjects"]);
        assert!(both.is_protected);
        let exact = plan(Some(&existing), &binding("view", &["bob"]), true).unwrap();
        assert_eq!(exact.object["subjects"], binding("", &["bob"])["subjects"]);
        assert_eq!(plan(Some(&existing), &binding("edit", &["bob"]), false).unwrap().step, Operation::Recreate);
        assert_eq!(plan(None, &existing, false).unwrap().step, Operation::Create);
    }
}
