//! What expressions see of a request: the variables of policies and of match conditions, and what its user may do.

use expressions::{Authorizer, Budget, Decision as Decided, Error, Inputs, Subject, Value as Cel};
use futures::FutureExt;
use serde_json::Value;

use super::request::Shown;
use crate::{
    access::{
        authn::User,
        authz::{Attributes, Decision},
    },
    state::State,
};

/// The variables of [`objects::policies::Scope`], but for those that a policy defines.
pub(super) struct Facts<'f> {
    request: &'f Value,
    object: Option<&'f Value>,
    old: Option<&'f Value>,
    pub(super) params: Option<&'f Value>,
    pub(super) namespace: Option<&'f Value>,
    rights: &'f Rights<'f>,
}

impl<'f> Facts<'f> {
    /// `request` is the head of what is shown, as JSON.
    pub(super) fn new(request: &'f Value, shown: &'f Shown, rights: &'f Rights<'f>) -> Facts<'f> {
        let (object, old) = (shown.object.as_ref(), shown.old.as_ref());
        Facts { request, object, old, params: None, namespace: None, rights }
    }

    /// The same with another state of the object.
    pub(super) fn with(self, object: &'f Value) -> Facts<'f> {
        Facts { object: Some(object), ..self }
    }
}

impl<'f> Inputs<'f> for Facts<'f> {
    fn value(&self, name: &str, _: &mut Budget) -> Result<Cel<'f>, Error> {
        Ok(match name {
            "object" => json(self.object),
            "oldObject" => json(self.old),
            "request" => Cel::json(self.request),
            "params" => json(self.params),
            "namespaceObject" => json(self.namespace),
            "authorizer" => Cel::authorizer(self.rights),
            "authorizer.requestResource" => Cel::request_resource(self.rights, asked(self.request)),
            other => return Err(Error::new(format!("no such attribute(s): {other}"))),
        })
    }
}

fn json(value: Option<&Value>) -> Cel<'_> {
    value.map_or(Cel::Null, Cel::json)
}

/// The resource of the request, for which the expression adds a verb.
fn asked(request: &Value) -> Subject {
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

/// What the user of the request may do.
pub(super) struct Rights<'r>(pub(super) &'r State, pub(super) &'r User);

impl Authorizer for Rights<'_> {
    fn decide(&self, subject: &Subject) -> Decided {
        let Rights(state, user) = *self;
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
            path: subject.path.as_deref().unwrap_or_default(),
            ..Attributes::of(account.as_ref().unwrap_or(user))
        };
        // Rules are read from memory; others, who would have to be asked, cannot be within an expression.
        match state.authz.authorize(&attributes).now_or_never() {
            Some(Decision::Allow(reason)) => Decided { allowed: true, reason, error: None },
            Some(Decision::Deny(reason) | Decision::NoOpinion(reason)) => {
                Decided { allowed: false, reason, error: None }
            }
            None => {
                let error = Some("an authorization webhook would have to be asked".to_owned());
                Decided { allowed: false, reason: String::new(), error }
            }
        }
    }
}
