//! Options of writes: dry run, field manager, force; and of deletes.

use http::Method;
use objects::{
    field::{Errors, Path},
    status::{Qualified, Status},
    strategy::deletion::{DeleteOptions, Propagation},
};
use serde_json::Value;

use crate::{
    access::authn::User,
    plain::{
        negotiate::{self, BodyKind},
        query::Query,
    },
    state::place::WriteOptions,
    stored::registry::Resource,
    verbs::call::Call,
};

/// Of a field manager's name.
const LONGEST_MANAGER: usize = 128;

impl WriteOptions {
    pub(crate) fn of(call: &Call) -> Result<WriteOptions, Status> {
        check(&call.query, &call.method, negotiate::body_kind(call.headers()))?;
        let manager = call.query.text("fieldManager").unwrap_or_else(|| default_manager(call.user_agent(), &call.user));
        let given = ["fieldManager", "fieldValidation"].into_iter();
        let given = given.filter_map(|name| Some((name, call.query.text(name)?.to_owned())));
        Ok(WriteOptions {
            dry_run: dry_run(&call.query)?,
            field_manager: manager.chars().take(LONGEST_MANAGER).collect(),
            force: call.query.flag("force"),
            patches: call.method == Method::PATCH,
            given: given.collect(),
            trail: Some(call.trail.clone()),
        })
    }
}

/// What a client says of the writer must fit into the object, and only server-side apply can be forced.
fn check(query: &Query, method: &Method, body: Option<BodyKind>) -> Result<(), Status> {
    let mut errors = Errors::default();
    let is_patch = *method == Method::PATCH;
    if is_patch && body != Some(BodyKind::ApplyPatch) && query.text("force").is_some() {
        errors.forbidden(&Path::root("force"), "may not be specified for non-apply patch");
    }
    if let Some(manager) = query.text("fieldManager") {
        let path = Path::root("fieldManager");
        if manager.len() > LONGEST_MANAGER {
            errors.too_long(&path, LONGEST_MANAGER);
        }
        if let Some((at, sign)) = manager.char_indices().find(|(_, sign)| sign.is_control()) {
            let detail = format!("invalid character U+{:04X} (at position {at})", u32::from(sign));
            errors.invalid(&path, manager, &detail);
        }
    }
    if errors.is_empty() {
        return Ok(());
    }
    let kind = match *method {
        Method::PATCH => "PatchOptions",
        Method::PUT => "UpdateOptions",
        _ => "CreateOptions",
    };
    Err(Status::invalid(Qualified::new("meta.k8s.io", kind), "", errors.as_slice()))
}

/// The part of the user agent before the first slash, as upstream names a manager that did not name itself. The components of
/// rk send none, and are called by who they are.
fn default_manager<'c>(user_agent: &'c str, user: &'c User) -> &'c str {
    let component = || user.name.strip_prefix("system:").filter(|name| name.starts_with("kube-"));
    match user_agent.split('/').next() {
        Some(name) if !name.is_empty() => name,
        _ if user.node_name().is_some() => "kubelet",
        _ if user.name.starts_with("system:rk:") => "rk",
        _ => component().unwrap_or("unknown"),
    }
}

fn dry_run(query: &Query) -> Result<bool, Status> {
    let mut values = query.all("dryRun").filter(|v| !v.is_empty()).peekable();
    if values.peek().is_none() {
        return Ok(false);
    }
    match values.find(|v| *v != "All") {
        None => Ok(true),
        Some(other) => {
            let mut errors = Errors::default();
            errors.not_supported(&Path::root("dryRun"), other, &["All"]);
            Err(Status::invalid(Qualified::new("meta.k8s.io", "CreateOptions"), "", errors.as_slice()))
        }
    }
}

/// Delete options from the body, where there is one, else from the query.
pub(crate) fn delete_options(query: &Query, body: Option<&Value>) -> Result<(DeleteOptions, bool), Status> {
    let text = |pointer: &str, name: &str| -> Option<String> {
        match body {
            Some(body) => body.pointer(pointer).and_then(Value::as_str).map(str::to_owned),
            None => query.text(name).map(str::to_owned),
        }
    };
    let grace_period_seconds = match body {
        Some(body) => body.get("gracePeriodSeconds").and_then(Value::as_i64),
        None => match query.text("gracePeriodSeconds") {
            Some(seconds) => Some(seconds.parse().map_err(|_| {
                Status::bad_request(format!("gracePeriodSeconds: invalid value \"{seconds}\": not a number"))
            })?),
            None => None,
        },
    };
    let orphan = orphans(query, body);
    if let (Some(_), Some(policy)) = (orphan, text("/propagationPolicy", "propagationPolicy")) {
        let mut errors = Errors::default();
        let detail = "orphanDependents and deletionPropagation cannot be both set";
        errors.invalid(&Path::root("propagationPolicy"), policy.as_str(), detail);
        return Err(Status::invalid(Qualified::new("meta.k8s.io", "DeleteOptions"), "", errors.as_slice()));
    }
    let propagation = match text("/propagationPolicy", "propagationPolicy").as_deref() {
        Some("Orphan") => Some(Propagation::Orphan),
        Some("Background") => Some(Propagation::Background),
        Some("Foreground") => Some(Propagation::Foreground),
        Some(other) => {
            let mut errors = Errors::default();
            let path = Path::root("propagationPolicy");
            errors.not_supported(&path, other, &["Foreground", "Background", "Orphan", "nil"]);
            return Err(Status::invalid(Qualified::new("meta.k8s.io", "DeleteOptions"), "", errors.as_slice()));
        }
        None => orphan.map(|orphan| if orphan { Propagation::Orphan } else { Propagation::Background }),
    };
    let in_body = body.and_then(|b| b.get("dryRun")).and_then(Value::as_array).is_some_and(|list| !list.is_empty());
    let options = DeleteOptions {
        grace_period_seconds,
        uid: text("/preconditions/uid", "preconditions.uid"),
        resource_version: text("/preconditions/resourceVersion", "preconditions.resourceVersion"),
        propagation,
    };
    Ok((options, in_body || dry_run(query)?))
}

/// What is told of who deletes a job and doesn't say what becomes of its pods: they stay, as they always did.
pub(super) fn unsaid(resource: &Resource, options: &DeleteOptions) -> Option<String> {
    let told = "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them \
                or set propagationPolicy=Orphan to suppress this warning";
    (options.propagation.is_none() && resource.is("batch", "jobs")).then(|| told.to_owned())
}

/// What a delete says of dependents in the old way.
pub(super) fn orphans(query: &Query, body: Option<&Value>) -> Option<bool> {
    match body {
        Some(body) => body.get("orphanDependents").and_then(Value::as_bool),
        None => query.get("orphanDependents").map(|_| query.flag("orphanDependents")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_apply_is_forced_and_managers_have_names_that_fit() {
        let told = |query: &str, method, body| {
            check(&Query::parse(Some(query)), &method, Some(body)).err().map(|refused| refused.message().to_owned())
        };
        let long = format!("fieldManager={}", "a".repeat(129));
        assert_eq!(told("force=true&fieldManager=me", Method::PATCH, BodyKind::ApplyPatch), None);
        let forced = told("force=true", Method::PATCH, BodyKind::MergePatch).unwrap();
        assert!(forced.ends_with("force: Forbidden: may not be specified for non-apply patch"), "{forced}");
        assert!(told(&long, Method::POST, BodyKind::Json).unwrap().starts_with("CreateOptions.meta.k8s.io"));
        assert!(told("fieldManager=a%07", Method::PUT, BodyKind::Json).unwrap().contains("U+0007 (at position 1)"));
        assert_eq!(told(&long[..long.len() - 1], Method::PUT, BodyKind::Json), None);
    }

    #[test]
    fn dependents_are_spoken_of_in_one_way() {
        let both = serde_json::json!({"orphanDependents": true, "propagationPolicy": "Orphan"});
        assert_eq!(delete_options(&Query::default(), Some(&both)).err().map(|refused| refused.code()), Some(422));
        let (options, _) = delete_options(&Query::parse(Some("orphanDependents=true")), None).unwrap();
        assert!(options.propagation == Some(Propagation::Orphan));
    }

    #[test]
    fn who_leaves_a_jobs_pods_behind_unasked_is_told() {
        let registry = crate::stored::registry::Registry::built_in();
        let told = |version: &str, kinds: &str, query: &str| {
            let resource = registry.load().find(version, kinds).cloned().unwrap();
            unsaid(&resource, &delete_options(&Query::parse(Some(query)), None).unwrap().0).is_some()
        };
        assert!(told("batch/v1", "jobs", ""));
        assert!(!told("batch/v1", "jobs", "propagationPolicy=Orphan") && !told("v1", "pods", ""));
    }

    #[test]
    fn managers_have_names() {
        let manager =
            |agent: &str, user: &str, group: &str| default_manager(agent, &User::new(user, [group])).to_owned();
        assert_eq!(manager("kubectl/v1.36 (linux)", "jane", "dev"), "kubectl");
        assert_eq!(manager("", "system:kube-controller-manager", ""), "kube-controller-manager");
        assert_eq!(manager("", "system:node:edge", "system:nodes"), "kubelet");
        assert_eq!(manager("", "system:rk:manifests", ""), "rk");
        assert_eq!(manager("", "jane", "dev"), "unknown");
    }
}
