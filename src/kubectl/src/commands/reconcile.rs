//! `kubectl auth reconcile`: roles and bindings get what files say they should have, and keep what else they have. Unlike `apply` it
//! knows what rules mean: what one covers already is not added again.

use serde::Deserialize;
use serde_json::{Value, json};

use crate::cli::dry::Dry;
use crate::error::{Error, Result, told};
use crate::printers::output::Form;
use crate::resource::manifests;
use crate::resource::rules::Rule;
use crate::resource::session::{Session, Target};
use crate::transport::api::{Call, with_query};

const GROUP: &str = "rbac.authorization.k8s.io";
/// Who sets it to `false` wants the object left alone.
const AUTOMATIC: &str = "rbac.authorization.kubernetes.io/autoupdate";
/// Somebody else may change an object at the same time.
const ATTEMPTS: usize = 4;

/// What `wanted` allows beyond `there`.
fn beyond(wanted: &[Rule], there: &[Rule]) -> Vec<Rule> {
    // Rules that are covered whole need not be taken apart: there may be very many parts.
    let unknown = wanted.iter().filter(|rule| !there.iter().any(|known| known.covers(rule)));
    unknown.flat_map(Rule::parts).filter(|part| !there.iter().any(|rule| rule.covers(part))).collect()
}

fn rules(role: &Value) -> Result<Vec<Rule>> {
    let rules = &role["rules"];
    if rules.is_null() { Ok(Vec::new()) } else { Ok(Vec::deserialize(rules)?) }
}

/// As the server completes bindings, so that they can be compared with what is there.
fn completed(mut binding: Value) -> Value {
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

/// What has to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    Create,
    Update,
    Recreate,
}

/// An object as it should be, and what is told of the way there.
#[derive(Debug)]
struct Plan {
    object: Value,
    step: Step,
    is_protected: bool,
    notes: Vec<(&'static str, Vec<Value>)>,
}

/// `exactly`: what is there beyond the file goes.
fn plan(there: Option<&Value>, wanted: &Value, exactly: bool) -> Result<Plan> {
    let is_role = wanted["roleRef"].is_null();
    let list = if is_role { "rules" } else { "subjects" };
    let added = if is_role { "missing rules added" } else { "missing subjects added" };
    let listed = |object: &Value| object[list].as_array().cloned().unwrap_or_default();
    let Some(there) = there else {
        let notes = vec![(added, listed(wanted))];
        return Ok(Plan { object: wanted.clone(), step: Step::Create, is_protected: false, notes });
    };
    let is_protected = there["metadata"]["annotations"][AUTOMATIC] == "false";
    if there["roleRef"] != wanted["roleRef"] {
        // Whose rights a binding gives can't be changed.
        return Ok(Plan { object: wanted.clone(), step: Step::Recreate, is_protected, notes: Vec::new() });
    }
    let mut object = there.clone();
    for part in ["annotations", "labels"] {
        for (name, value) in wanted["metadata"][part].as_object().into_iter().flatten() {
            let known = object["metadata"][part].as_object().is_some_and(|known| known.contains_key(name));
            if !known {
                object["metadata"][part][name] = value.clone();
            }
        }
    }
    // Rules that come from other roles are no matter of the file's.
    let is_aggregated = [there, wanted].iter().all(|role| role["aggregationRule"].is_object());
    let (missing, extra) = if is_role {
        let (there, wanted) = (rules(there)?, rules(wanted)?);
        let values = |rules: Vec<Rule>| rules.iter().map(|rule| json!(rule)).collect::<Vec<_>>();
        let extra = if exactly && !is_aggregated { beyond(&there, &wanted) } else { Vec::new() };
        (values(beyond(&wanted, &there)), values(extra))
    } else {
        let (there, wanted) = (listed(there), listed(wanted));
        let only = |these: &[Value], those: &[Value]| {
            these.iter().filter(|one| !those.contains(one)).cloned().collect::<Vec<_>>()
        };
        (only(&wanted, &there), only(&there, &wanted))
    };
    if exactly && !(missing.is_empty() && extra.is_empty()) {
        object[list] = listed(wanted).into();
    } else if !missing.is_empty() {
        object[list] = [listed(there), missing.clone()].concat().into();
    }
    if is_role {
        aggregate(&mut object, wanted, exactly);
    }
    let step = if object == *there { Step::Nothing } else { Step::Update };
    let removed = if is_role { "extra rules removed" } else { "extra subjects removed" };
    let notes = vec![(added, missing), (removed, if exactly { extra } else { Vec::new() })];
    Ok(Plan { object, step, is_protected, notes })
}

/// Which other roles a role is made of.
fn aggregate(object: &mut Value, wanted: &Value, exactly: bool) {
    const RULE: &str = "aggregationRule";
    let selectors = |role: &Value| role[RULE]["clusterRoleSelectors"].as_array().cloned().unwrap_or_default();
    if wanted[RULE].is_null() {
        if let Some(object) = object.as_object_mut() {
            object.remove(RULE);
        }
    } else if exactly {
        object[RULE] = wanted[RULE].clone();
    } else {
        let mut all = selectors(object);
        for selector in selectors(wanted) {
            if !all.contains(&selector) {
                all.push(selector);
            }
        }
        object[RULE]["clusterRoleSelectors"] = all.into();
    }
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let (dry, form) = (Dry::of(args)?, Form::of(args)?);
    if dry == Dry::Server {
        return Err(told("--dry-run=server for command reconcile is not supported yet"));
    }
    if !args.words.is_empty() {
        return Err(told("no arguments are allowed"));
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
            return Err(told(format!("only {GROUP}/v1 is supported: not {version}")));
        }
        let target = manifest.target(session).await?;
        let plan = reconcile(session, &target, manifest.object, exactly, dry).await?;
        form.tell(&target, &dry.told("reconciled"), &plan.object)?;
        tell(&plan);
    }
    Ok(())
}

/// Does what has to be done. Who was faster is taken into account.
async fn reconcile(session: &Session, target: &Target, wanted: Value, exactly: bool, dry: Dry) -> Result<Plan> {
    let mut wanted = completed(wanted);
    if !target.namespace.is_empty() {
        wanted["metadata"]["namespace"] = target.namespace.as_str().into();
    }
    for _ in 0..ATTEMPTS {
        let there = session.api.optional(&target.path()).await?;
        let plan = plan(there.as_ref(), &wanted, exactly)?;
        if plan.is_protected || dry != Dry::Not {
            return Ok(plan);
        }
        match carry_out(session, target, there.as_ref(), &plan).await {
            Ok(object) => return Ok(Plan { object, ..plan }),
            Err(error) if error.is(404) || error.is(409) => {}
            Err(error) => return Err(error),
        }
    }
    Err(told("exceeded maximum attempts"))
}

async fn carry_out(session: &Session, target: &Target, there: Option<&Value>, plan: &Plan) -> Result<Value> {
    let (api, query) = (&session.api, [("fieldManager", session.manager("kubectl-auth"))]);
    match plan.step {
        Step::Nothing => return Ok(plan.object.clone()),
        Step::Update => return api.json(Call::put(with_query(&target.path(), &query), &plan.object)).await,
        Step::Create => ensure_namespace(session, &target.namespace).await?,
        Step::Recreate => {
            let uid = there.map(|there| &there["metadata"]["uid"]);
            let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": uid}});
            match api.json(Call::delete(target.path(), &options)).await {
                Err(error) if !error.is(404) => return Err(error),
                _ => {}
            }
        }
    }
    let place = target.resource.path(Some(&target.namespace));
    api.json(Call::post(with_query(&place, &query), &plan.object)).await
}

/// Roles come with their namespace. Who may not see or make it is told by the role's own error.
async fn ensure_namespace(session: &Session, name: &str) -> Result<()> {
    if name.is_empty() {
        return Ok(());
    }
    let namespaces = session.known("namespaces")?;
    let known = |error: &Error, codes: [u16; 2]| codes.iter().any(|code| error.is(*code));
    match session.api.json(Call::get(session.target(namespaces.clone(), name).path())).await {
        Ok(_) => return Ok(()),
        Err(error) if known(&error, [403, 404]) => {}
        Err(error) => return Err(error),
    }
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    match session.api.json(Call::post(namespaces.path(None), &namespace)).await {
        Err(error) if !known(&error, [403, 409]) => Err(error),
        _ => Ok(()),
    }
}

/// As upstream, on standard error.
fn tell(plan: &Plan) {
    let step = match plan.step {
        Step::Nothing => return,
        Step::Create => "create",
        Step::Update => "update",
        Step::Recreate => "recreate",
    };
    let caveat = if plan.is_protected { format!(", but object opted out ({AUTOMATIC}: false)") } else { String::new() };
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
    fn a_role_gets_what_its_rules_do_not_cover() {
        let there = role(json!([
            {"apiGroups": [""], "resources": ["pods", "*/status"], "verbs": ["get", "list"]},
            {"nonResourceURLs": ["/healthz*"], "verbs": ["*"]},
        ]));
        let covered = json!([
            {"apiGroups": [""], "resources": ["pods", "nodes/status"], "verbs": ["list"]},
            {"apiGroups": [""], "resources": ["pods"], "resourceNames": ["a"], "verbs": ["get"]},
            {"nonResourceURLs": ["/healthz/etcd"], "verbs": ["get"]},
        ]);
        assert_eq!(plan(Some(&there), &role(covered), false).unwrap().step, Step::Nothing);
        let more = role(json!([{"apiGroups": [""], "resources": ["pods", "secrets"], "verbs": ["get"]}]));
        let added = plan(Some(&there), &more, false).unwrap();
        assert_eq!((added.step, added.object["rules"].as_array().unwrap().len()), (Step::Update, 3));
        assert_eq!(added.object["rules"][2], json!({"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}));
        assert_eq!(plan(Some(&there), &more, true).unwrap().object["rules"], more["rules"]);
    }

    #[test]
    fn what_a_role_has_beside_the_file_is_not_taken_apart_unless_it_goes() {
        let many = |word: &str, count: usize| (0..count).map(|at| format!("{word}{at}")).collect::<Vec<_>>();
        // Ten thousand million rules of one thing each.
        let rule = json!({"apiGroups": many("g", 100), "resources": many("r", 1000), "resourceNames": many("n", 1000), "verbs": many("v", 100)});
        let wanted = role(json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]));
        assert_eq!(plan(Some(&role(json!([rule]))), &wanted, false).unwrap().step, Step::Update);
        assert_eq!(plan(Some(&role(json!([rule]))), &role(json!([rule])), true).unwrap().step, Step::Nothing);
    }

    #[test]
    fn rules_for_some_objects_do_not_cover_all() {
        let named = json!([{"apiGroups": [""], "resources": ["pods"], "resourceNames": ["a"], "verbs": ["get"]}]);
        let all = json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]);
        assert_eq!(plan(Some(&role(named)), &role(all), false).unwrap().step, Step::Update);
    }

    #[test]
    fn a_binding_without_groups_is_the_one_that_the_server_has_completed() {
        let binding = |group: Value| {
            let subjects = json!([{"kind": "User", "name": "ann", "apiGroup": group}, {"kind": "ServiceAccount", "name": "x", "namespace": "a"}]);
            json!({"metadata": {}, "roleRef": {"kind": "Role", "name": "r", "apiGroup": group}, "subjects": subjects})
        };
        let there = binding(GROUP.into());
        assert_eq!(plan(Some(&there), &completed(binding(Value::Null)), true).unwrap().step, Step::Nothing);
    }

    #[test]
    fn bindings_keep_others_and_are_made_anew_for_another_role() {
        let binding = |role: &str, names: &[&str]| {
            let subjects: Vec<_> = names.iter().map(|name| json!({"kind": "User", "name": name})).collect();
            json!({"metadata": {"name": "b", "annotations": {AUTOMATIC: "false"}}, "roleRef": {"name": role}, "subjects": subjects})
        };
        let there = binding("view", &["ann", "bob"]);
        let both = plan(Some(&there), &binding("view", &["bob", "eve"]), false).unwrap();
        assert_eq!(both.object["subjects"], binding("", &["ann", "bob", "eve"])["subjects"]);
        assert!(both.is_protected);
        let exact = plan(Some(&there), &binding("view", &["bob"]), true).unwrap();
        assert_eq!(exact.object["subjects"], binding("", &["bob"])["subjects"]);
        assert_eq!(plan(Some(&there), &binding("edit", &["bob"]), false).unwrap().step, Step::Recreate);
        assert_eq!(plan(None, &there, false).unwrap().step, Step::Create);
    }
}
