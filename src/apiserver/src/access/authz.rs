//! Authorization: may this user do that. `system:masters` may do all; nodes may do what their pods need
//! ([`node`]); everything else is RBAC ([`rbac`]), read from the watch cache through an index.
//!
//! Services of others may be asked as well ([`webhook`]), in an order that is configured ([`config`]). The cluster's own
//! parts, its nodes among them, never wait for these: Node and RBAC alone decide about them.

mod conditions;
pub(crate) mod config;
pub(crate) mod node;
pub(crate) mod rbac;
pub(crate) mod roles;
pub(crate) mod selectors;
mod webhook;

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use objects::status::{Qualified, Status, quote};

use self::{
    config::AuthorizationConfiguration, node::NodeAuthorizer, rbac::Rbac, selectors::Selectors, webhook::AccessReviewer,
};
use crate::{
    access::{
        authn::{
            User,
            user::{INTERNAL, MASTERS},
        },
        sign_in::SignInError,
    },
    stored::cache::Hub,
};

/// What somebody wants to do.
#[derive(Clone, Copy)]
pub(crate) struct Attributes<'a> {
    pub(crate) user: &'a User,
    pub(crate) verb: &'a str,
    pub(crate) group: &'a str,
    /// For webhooks: rules do not look at it.
    pub(crate) version: &'a str,
    pub(crate) resource: &'a str,
    pub(crate) subresource: &'a str,
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    /// The `spec.nodeName` that a field selector narrows the request to.
    pub(crate) selected_node: &'a str,
    /// For webhooks, where there may be one.
    pub(crate) selectors: Option<&'a Selectors>,
    /// For requests that are not about a resource; then all the above but user and verb are empty.
    pub(crate) path: &'a str,
}

impl<'a> Attributes<'a> {
    /// Nothing but the user, to fill in.
    pub(crate) fn of(user: &'a User) -> Attributes<'a> {
        Attributes {
            user,
            verb: "",
            group: "",
            version: "",
            resource: "",
            subresource: "",
            namespace: "",
            name: "",
            selected_node: "",
            selectors: None,
            path: "",
        }
    }

    pub(crate) fn is_resource(&self) -> bool {
        self.path.is_empty()
    }

    /// Upstream's wording of a refusal, behind `... is forbidden: `.
    pub(crate) fn refusal(&self, reason: &str) -> String {
        let resource = if self.subresource.is_empty() {
            self.resource.to_owned()
        } else {
            format!("{}/{}", self.resource, self.subresource)
        };
        let scope = if self.namespace.is_empty() {
            "at the cluster scope".to_owned()
        } else {
            format!("in the namespace {}", quote(self.namespace))
        };
        let mut text = format!(
            "User {} cannot {} resource {} in API group {} {scope}",
            quote(&self.user.name),
            self.verb,
            quote(&resource),
            quote(self.group)
        );
        if !reason.is_empty() {
            text.push_str(": ");
            text.push_str(reason);
        }
        text
    }
}

/// An authorizer's answer, with its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Decision {
    Allow(String),
    /// Whoever comes later in the chain is not asked.
    Deny(String),
    NoOpinion(String),
}

/// One who is asked.
pub(crate) enum Link {
    Node,
    Rbac,
    Webhook(Box<AccessReviewer>),
}

/// The chain.
pub(crate) struct Authorizer {
    pub(crate) rbac: Rbac,
    node: NodeAuthorizer,
    /// Where an order is configured; else Node and RBAC.
    chain: ArcSwapOption<Vec<Link>>,
}

impl Authorizer {
    pub(crate) fn new(hub: Arc<Hub>) -> Authorizer {
        Authorizer { rbac: Rbac::new(hub.clone()), node: NodeAuthorizer::new(hub), chain: ArcSwapOption::empty() }
    }

    /// Whom a document names, in order.
    pub(crate) fn chain_of(document: Option<&AuthorizationConfiguration>) -> Result<Option<Vec<Link>>, SignInError> {
        document.map(config::chain).transpose()
    }

    /// Asks these from now on; none: Node and RBAC.
    pub(crate) fn configure(&self, chain: Option<Vec<Link>>) {
        self.chain.store(chain.map(Arc::new));
    }

    /// Whether rules do not tell all that somebody may do.
    pub(crate) fn asks_others(&self) -> bool {
        let chain = self.chain.load();
        chain.iter().flat_map(|links| links.iter()).any(|link| matches!(link, Link::Webhook(_)))
    }

    /// Asks the chain. A failure to read the rules refuses.
    pub(crate) async fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        if attributes.user.in_group(MASTERS) {
            return Decision::Allow(String::new());
        }
        if self.chain.load().is_none() || is_of_cluster(attributes.user) {
            return self.ask_rules(attributes);
        }
        // Apart, so that requests carry nothing of it where there is no chain.
        Box::pin(self.ask_chain(attributes)).await
    }

    /// Whether the chain allows it.
    pub(crate) async fn allows(&self, attributes: &Attributes<'_>) -> bool {
        matches!(self.authorize(attributes).await, Decision::Allow(_))
    }

    /// Why the chain allows a request on a resource, or upstream's refusal.
    pub(crate) async fn require(&self, attributes: &Attributes<'_>) -> Result<String, Status> {
        match self.authorize(attributes).await {
            Decision::Allow(reason) => Ok(reason),
            Decision::Deny(reason) | Decision::NoOpinion(reason) => {
                // Upstream names the resource without its subresource here; the refusal itself has both.
                let resource = Qualified::new(attributes.group, attributes.resource);
                Err(Status::forbidden(resource, attributes.name, &attributes.refusal(&reason)))
            }
        }
    }

    async fn ask_chain(&self, attributes: &Attributes<'_>) -> Decision {
        let mut reasons: Vec<String> = Vec::new();
        let chain = self.chain.load_full();
        for link in chain.iter().flat_map(|links| links.iter()) {
            let decision = match link {
                Link::Node => or_none(self.ask_node(attributes)),
                Link::Rbac => or_none(self.rbac.authorize(attributes)),
                Link::Webhook(webhook) => webhook.authorize(attributes).await,
            };
            match decision {
                Decision::NoOpinion(reason) => reasons.extend(Some(reason).filter(|reason| !reason.is_empty())),
                decided => return decided,
            }
        }
        Decision::NoOpinion(reasons.join("\n"))
    }

    fn ask_rules(&self, attributes: &Attributes<'_>) -> Decision {
        let why = match or_none(self.ask_node(attributes)) {
            Decision::NoOpinion(why) => why,
            decided => return decided,
        };
        match or_none(self.rbac.authorize(attributes)) {
            Decision::NoOpinion(reason) if reason.is_empty() => Decision::NoOpinion(why),
            decided => decided,
        }
    }

    fn ask_node(&self, attributes: &Attributes<'_>) -> Result<Decision, Status> {
        let node = attributes.user.node_name();
        node.map_or_else(|| Ok(Decision::NoOpinion(String::new())), |node| self.node.authorize(node, attributes))
    }
}

fn or_none(asked: Result<Decision, Status>) -> Decision {
    asked.unwrap_or_else(|status| {
        tracing::warn!(error = %status, "authorization failed");
        Decision::NoOpinion(status.to_string())
    })
}

/// Whether the user is a part of the cluster itself, which must go on whatever becomes of others' services.
fn is_of_cluster(user: &User) -> bool {
    let component = matches!(user.name.as_str(), "system:kube-controller-manager" | "system:kube-scheduler");
    component || user.name.starts_with(INTERNAL) || user.node_name().is_some()
}
