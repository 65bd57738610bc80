//! The CEL variables of admission policies and match conditions, including `authorizer`.

use expressions::internal::{Inputs, Value as Cel};
use expressions::{Authorizer, Budget, Decision as Decided, Error, Subject};
use futures::FutureExt;
use serde_json::Value;

use super::request::VersionedRequest;
use crate::{
    access::{
        authn::User,
        authz::{Attributes, Decision},
    },
    state::ServerState,
};

/// The variables of [`objects::admission_cel::Scope`], without those that a policy defines itself.
pub(super) struct RequestVariables<'f> {
    request: &'f Value,
    object: Option<&'f Value>,
    old: Option<&'f Value>,
    pub(super) params: Option<&'f Value>,
    pub(super) namespace: Option<&'f Value>,
    authorizer: &'f CelAuthorizer<'f>,
}

impl<'f> RequestVariables<'f> {
    /// `request` is the request metadata of `versioned`, as JSON.
    pub(super) fn new(
        request: &'f Value,
        versioned: &'f VersionedRequest,
        authorizer: &'f CelAuthorizer<'f>,
    ) -> RequestVariables<'f> {
        let (object, old) = (versioned.object.as_ref(), versioned.old.as_ref());
        RequestVariables { request, object, old, params: None, namespace: None, authorizer }
    }

    /// Replaces the object.
    pub(super) fn with_object(self, object: &'f Value) -> RequestVariables<'f> {
        RequestVariables { object: Some(object), ..self }
    }
}

impl<'f> Inputs<'f> for RequestVariables<'f> {
    fn value(&self, name: &str, _: &mut Budget) -> Result<Cel<'f>, Error> {
        Ok(match name {
            "object" => json(self.object),
            "oldObject" => json(self.old),
            "request" => Cel::json(self.request),
            "params" => json(self.params),
            "namespaceObject" => json(self.namespace),
            "authorizer" => Cel::authorizer(self.authorizer),
            "authorizer.requestResource" => Cel::request_resource(self.authorizer, requested_resource(self.request)),
            other => return Err(Error::new(format!("no such attribute(s): {other}"))),
        })
    }
}

fn json(value: Option<&Value>) -> Cel<'_> {
    value.map_or(Cel::Null, Cel::json)
}

/// The request's resource. The expression adds the verb.
fn requested_resource(request: &Value) -> Subject {
    let text = |pointer: &str| request.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
    Subject {
        group: text("/resource/group"),
        resource: text("/resource/resource"),
        subresource: text("/subResource"),
        namespace: text("/namespace"),
        name: text("/name"),
        ..Subject::default()
    }
}

/// The CEL `authorizer` for the requesting user.
pub(super) struct CelAuthorizer<'r>(pub(super) &'r ServerState, pub(super) &'r User);

impl Authorizer for CelAuthorizer<'_> {
    fn decide(&self, subject: &Subject) -> Decided {
        let CelAuthorizer(state, user) = *self;
        let account = subject.service_account.as_ref().map(|(namespace, name)| {
            let groups = ["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")];
            User::new(format!("system:serviceaccount:{namespace}:{name}"), groups)
        });
        let attributes = Attributes {
            verb: &subject.verb,
            group: &subject.group,
            resource: &subject.resource,
            subresource: &subject.subresource,
            namespace: &subject.namespace,
            name: &subject.name,
            path: subject.path.as_deref(),
            ..Attributes::for_user(account.as_ref().unwrap_or(user))
        };
        // RBAC is evaluated from memory. An expression cannot wait for an authorization webhook.
        match state.authz.authorize(&attributes).now_or_never() {
            Some(Decision::Allow(reason)) => Decided { allowed: true, reason, error: None },
            Some(Decision::Deny(reason) | Decision::NoOpinion(reason)) => {
                Decided { allowed: false, reason, error: None }
            }
            None => {
                let error = Some("authorization webhooks cannot be called from a CEL expression".to_owned());
                Decided { allowed: false, reason: String::new(), error }
            }
        }
    }
}
