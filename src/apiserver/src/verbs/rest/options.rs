//! Parses write options (dry run, field manager, force) and delete options.

use http::Method;
use objects::{
    field::{Errors, Path},
    status::{Qualified, Status},
    strategy::deletion::{DeleteOptions, Propagation},
};
use serde_json::Value;

use crate::{
    access::authn::User,
    persistence::registry::Resource,
    state::request_scope::WriteOptions,
    support::{
        negotiate::{self, BodyKind},
        query::Query,
    },
    verbs::request_context::RequestContext,
};

const MAX_FIELD_MANAGER_LEN: usize = 128;

impl WriteOptions {
    pub(crate) fn from_request(call: &RequestContext) -> Result<WriteOptions, Status> {
        check(&call.query, &call.method, negotiate::body_kind(call.headers()))?;
        let manager = call.query.text("fieldManager").unwrap_or_else(|| default_manager(call.user_agent(), &call.user));
        let given = ["fieldManager", "fieldValidation"].into_iter();
        let given = given.filter_map(|name| Some((name, call.query.text(name)?.to_owned())));
        Ok(WriteOptions {
            dry_run: dry_run(&call.query)?,
            field_manager: manager.chars().take(MAX_FIELD_MANAGER_LEN).collect(),
            force: call.query.flag("force"),
            is_patch: call.method == Method::PATCH,
            is_shaped: !call.is_component(),
            given: given.collect(),
            trail: Some(call.trail.clone()),
        })
    }
}

/// Validates the field manager name, and that only server-side apply uses `force`.
fn check(query: &Query, method: &Method, body: Option<BodyKind>) -> Result<(), Status> {
    let mut errors = Errors::default();
    let is_patch = *method == Method::PATCH;
    if is_patch && body != Some(BodyKind::ApplyPatch) && query.text("force").is_some() {
        errors.forbidden(&Path::root("force"), "may not be specified for non-apply patch");
    }
    if let Some(manager) = query.text("fieldManager") {
        let path = Path::root("fieldManager");
        if manager.len() > MAX_FIELD_MANAGER_LEN {
            errors.too_long(&path, MAX_FIELD_MANAGER_LEN);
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

/// The default field manager: as upstream, the User-Agent up to the first slash. rk's components send none, so they are
/// named after their user.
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

/// Delete options from the body if there is one, otherwise from the query.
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
    let orphan = orphan_dependents(query, body);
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

/// The warning for deleting a Job without a propagation policy, which orphans its pods.
pub(super) fn default_propagation_warning(resource: &Resource, options: &DeleteOptions) -> Option<String> {
    let warning = "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them \
                or set propagationPolicy=Orphan to suppress this warning";
    (options.propagation.is_none() && resource.is("batch", "jobs")).then(|| warning.to_owned())
}

/// The deprecated `orphanDependents` option.
pub(super) fn orphan_dependents(query: &Query, body: Option<&Value>) -> Option<bool> {
    match body {
        Some(body) => body.get("orphanDependents").and_then(Value::as_bool),
        None => query.get("orphanDependents").map(|_| query.flag("orphanDependents")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_force_and_field_manager() {
        let warning = |query: &str, method, body| {
            check(&Query::parse(Some(query)), &method, Some(body)).err().map(|refused| refused.message().to_owned())
        };
        let long = format!("fieldManager={}", "a".repeat(129));
        assert_eq!(warning("force=true&fieldManager=me", Method::PATCH, BodyKind::ApplyPatch), None);
        let forced = warning("force=true", Method::PATCH, BodyKind::MergePatch).unwrap();
        assert!(forced.ends_with("force: Forbidden: may not be specified for non-apply patch"), "{forced}");
        assert!(warning(&long, Method::POST, BodyKind::Json).unwrap().starts_with("CreateOptions.meta.k8s.io"));
        assert!(warning("fieldManager=a%07", Method::PUT, BodyKind::Json).unwrap().contains("U+0007 (at position 1)"));
        assert_eq!(warning(&long[..long.len() - 1], Method::PUT, BodyKind::Json), None);
    }

    #[test]
    fn rejects_both_orphan_dependents_and_propagation_policy() {
        let both = serde_json::json!({"orphanDependents": true, "propagationPolicy": "Orphan"});
        assert_eq!(delete_options(&Query::default(), Some(&both)).err().map(|refused| refused.code()), Some(422));
        let (options, _) = delete_options(&Query::parse(Some("orphanDependents=true")), None).unwrap();
        assert!(options.propagation == Some(Propagation::Orphan));
    }

    #[test]
    fn warns_when_deleting_a_job_without_propagation_policy() {
        let registry = crate::persistence::registry::Registry::built_in();
        let warning = |version: &str, kinds: &str, query: &str| {
            let resource = registry.load().find(version, kinds).cloned().unwrap();
            default_propagation_warning(&resource, &delete_options(&Query::parse(Some(query)), None).unwrap().0)
                .is_some()
        };
        assert!(warning("batch/v1", "jobs", ""));
        assert!(!warning("batch/v1", "jobs", "propagationPolicy=Orphan") && !warning("v1", "pods", ""));
    }

    #[test]
    fn derives_default_field_manager() {
        let manager =
            |agent: &str, user: &str, group: &str| default_manager(agent, &User::new(user, [group])).to_owned();
        assert_eq!(manager("kubectl/v1.36 (linux)", "jane", "dev"), "kubectl");
        assert_eq!(manager("", "system:kube-controller-manager", ""), "kube-controller-manager");
        assert_eq!(manager("", "system:node:edge", "system:nodes"), "kubelet");
        assert_eq!(manager("", "system:rk:manifests", ""), "rk");
        assert_eq!(manager("", "jane", "dev"), "unknown");
    }
}
