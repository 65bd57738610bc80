//! The Kubernetes authorizer library: `authorizer.group('apps').resource('deployments').check('create').allowed()`. The
//! expression builds the request and the host decides.

use std::fmt;
use std::sync::Arc;

use super::{Function, Opaque, row, shared, text};
use crate::budget::Budget;
use crate::cost::CostRule;
use crate::error::Error;
use crate::value::Value;

/// Authorizes the request's user, or a service account that the expression names.
pub trait Authorizer: Sync {
    fn decide(&self, subject: &Subject) -> Decision;
}

/// The attributes of an authorization check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    /// The namespace and name of a service account to check instead of the request's user.
    pub service_account: Option<(String, String)>,
    pub verb: String,
    /// The path of a non-resource request.
    pub path: Option<String>,
    pub group: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
    pub field_selector: Option<String>,
    pub label_selector: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    pub allowed: bool,
    pub reason: String,
    pub error: Option<String>,
}

/// An authorization check under construction, or its decision.
#[derive(Clone)]
pub struct Access<'a> {
    authorizer: &'a dyn Authorizer,
    subject: Subject,
    stage: Stage,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    Authorizer,
    Path,
    Group,
    Resource,
    Decided(Decision),
}

impl fmt::Debug for Access<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").field("subject", &self.subject).field("stage", &self.stage).finish_non_exhaustive()
    }
}

impl<'a> Value<'a> {
    /// The variable `authorizer`, whose type is [`crate::Type::AUTHORIZER`].
    pub fn authorizer(authorizer: &'a dyn Authorizer) -> Self {
        Self::access(Access { authorizer, subject: Subject::default(), stage: Stage::Authorizer })
    }

    /// The variable `authorizer.requestResource`, whose type is [`Access::RESOURCE`].
    pub fn request_resource(authorizer: &'a dyn Authorizer, subject: Subject) -> Self {
        Self::access(Access { authorizer, subject, stage: Stage::Resource })
    }

    fn access(access: Access<'a>) -> Self {
        Self::Opaque(Opaque::Access(Arc::new(access)))
    }
}

impl Access<'_> {
    pub const RESOURCE: crate::Type = crate::Type::Opaque("kubernetes.authorization.ResourceCheck");

    pub(super) fn type_name(&self) -> &'static str {
        match self.stage {
            Stage::Authorizer => "kubernetes.authorization.Authorizer",
            Stage::Path => "kubernetes.authorization.PathCheck",
            Stage::Group => "kubernetes.authorization.GroupCheck",
            Stage::Resource => "kubernetes.authorization.ResourceCheck",
            Stage::Decided(_) => "kubernetes.authorization.Decision",
        }
    }
}

const RESOURCE: &str = "ResourceCheck.(string):ResourceCheck";

pub(super) const TABLE: &[Function] = &[
    row("path", "Authorizer.(string):PathCheck", CostRule::Fixed(1), |_, args| {
        let path = non_empty(&args[1], "path")?.to_owned();
        advance(args, &Stage::Authorizer, Stage::Path, |subject| subject.path = Some(path))
    }),
    row("group", "Authorizer.(string):GroupCheck", CostRule::Fixed(1), |_, args| {
        let group = text(&args[1])?.to_owned();
        advance(args, &Stage::Authorizer, Stage::Group, |subject| subject.group = group)
    }),
    row("serviceAccount", "Authorizer.(string,string):Authorizer", CostRule::Fixed(1), service_account),
    row("resource", "GroupCheck.(string):ResourceCheck", CostRule::Fixed(1), |_, args| {
        let resource = non_empty(&args[1], "resource")?.to_owned();
        advance(args, &Stage::Group, Stage::Resource, |subject| subject.resource = resource)
    }),
    row("subresource", RESOURCE, CostRule::Fixed(1), |_, args| {
        narrowed(args, |subject, text| subject.subresource = text)
    }),
    row("namespace", RESOURCE, CostRule::Fixed(1), |_, args| narrowed(args, |subject, text| subject.namespace = text)),
    row("name", RESOURCE, CostRule::Fixed(1), |_, args| narrowed(args, |subject, text| subject.name = text)),
    row("fieldSelector", RESOURCE, CostRule::Selector, |_, args| {
        narrowed(args, |subject, text| subject.field_selector = Some(text))
    }),
    row("labelSelector", RESOURCE, CostRule::Selector, |_, args| {
        narrowed(args, |subject, text| subject.label_selector = Some(text))
    }),
    // At this cost an expression can make at most two checks.
    row("check", "PathCheck.(string):Decision | ResourceCheck.(string):Decision", CostRule::Fixed(350_000), check),
    row("allowed", "Decision.():bool", CostRule::Fixed(1), |_, args| Ok(decision(&args[0])?.allowed.into())),
    row("reason", "Decision.():string", CostRule::Fixed(1), |budget, args| shared(&decision(&args[0])?.reason, budget)),
    row("errored", "Decision.():bool", CostRule::Fixed(1), |_, args| Ok(decision(&args[0])?.error.is_some().into())),
    row("error", "Decision.():string", CostRule::Fixed(1), |budget, args| {
        shared(decision(&args[0])?.error.as_deref().unwrap_or_default(), budget)
    }),
];

fn as_access<'v, 'a>(value: &'v Value<'a>) -> Result<&'v Access<'a>, Error> {
    if let Value::Opaque(Opaque::Access(access)) = value { Ok(access) } else { Err(Error::no_overload()) }
}

fn non_empty<'v>(value: &'v Value, name: &str) -> Result<&'v str, Error> {
    let text = text(value)?;
    if text.trim().is_empty() { Err(Error::new(format!("{name} must not be empty"))) } else { Ok(text) }
}

fn advance<'a>(
    args: &[Value<'a>],
    from: &Stage,
    to: Stage,
    change: impl FnOnce(&mut Subject),
) -> Result<Value<'a>, Error> {
    let access = as_access(&args[0])?;
    if access.stage != *from {
        return Err(Error::no_overload());
    }
    let mut access = Access { stage: to, ..access.clone() };
    change(&mut access.subject);
    Ok(Value::access(access))
}

fn narrowed<'a>(args: &[Value<'a>], change: fn(&mut Subject, String)) -> Result<Value<'a>, Error> {
    let text = text(&args[1])?.to_owned();
    advance(args, &Stage::Resource, Stage::Resource, |subject| change(subject, text))
}

fn service_account<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (namespace, name) = (text(&args[1])?, text(&args[2])?);
    for (what, text, format) in [("namespace", namespace, "dns1123Label"), ("name", name, "dns1123Subdomain")] {
        if let Some(wrong) = super::named_formats::validation_error(format, text) {
            return Err(Error::new(format!("invalid service account {what}: {wrong}")));
        }
    }
    let account = (namespace.to_owned(), name.to_owned());
    advance(args, &Stage::Authorizer, Stage::Authorizer, |subject| subject.service_account = Some(account))
}

fn check<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (access, verb) = (as_access(&args[0])?, text(&args[1])?.to_owned());
    if !matches!(access.stage, Stage::Path | Stage::Resource) {
        return Err(Error::no_overload());
    }
    let subject = Subject { verb, ..access.subject.clone() };
    let stage = Stage::Decided(access.authorizer.decide(&subject));
    Ok(Value::access(Access { authorizer: access.authorizer, subject, stage }))
}

fn decision<'v>(value: &'v Value) -> Result<&'v Decision, Error> {
    if let Stage::Decided(decision) = &as_access(value)?.stage { Ok(decision) } else { Err(Error::no_overload()) }
}
