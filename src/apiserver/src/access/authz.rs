//! Authorization. `system:masters` may do everything, nodes may access what their pods need ([`node`]), and everything
//! else is decided by RBAC ([`rbac`]), using an index over the watch cache.
//!
//! Authorization webhooks ([`webhook`]) can be added in a configured order ([`config`]). Cluster components, including
//! nodes, never depend on webhooks: only the Node and RBAC authorizers decide their requests.

pub(crate) mod config;
mod match_conditions;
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
        external_auth::ExternalAuthError,
    },
    persistence::cache::WatchCache,
};

/// The attributes of a request to authorize.
#[derive(Clone, Copy)]
pub(crate) struct Attributes<'a> {
    pub(crate) user: &'a User,
    pub(crate) verb: &'a str,
    pub(crate) group: &'a str,
    /// Only webhooks use this; RBAC rules ignore it.
    pub(crate) version: &'a str,
    pub(crate) resource: &'a str,
    pub(crate) subresource: &'a str,
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    /// The `spec.nodeName` that a field selector narrows the request to.
    pub(crate) selected_node: &'a str,
    /// The request's selectors, set only if a webhook may need them.
    pub(crate) selectors: Option<&'a Selectors>,
    /// The path of a non-resource request. All fields above except user and verb are then empty.
    pub(crate) path: Option<&'a str>,
}

impl<'a> Attributes<'a> {
    /// Attributes with only the user set, for use with struct update syntax.
    pub(crate) fn for_user(user: &'a User) -> Attributes<'a> {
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
            path: None,
        }
    }

    pub(crate) fn is_resource(&self) -> bool {
        self.path.is_none()
    }

    /// Upstream's denial message, which follows `... is forbidden: `.
    pub(crate) fn forbidden_message(&self, reason: &str) -> String {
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

/// An authorizer's decision and its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Decision {
    Allow(String),
    /// Later authorizers in the chain are skipped.
    Deny(String),
    NoOpinion(String),
}

/// One authorizer in the chain.
pub(crate) enum ChainedAuthorizer {
    Node,
    Rbac,
    Webhook(Box<AccessReviewer>),
}

/// The authorizer chain.
pub(crate) struct Authorizer {
    pub(crate) rbac: Rbac,
    node: NodeAuthorizer,
    /// The configured chain. If unset, Node and RBAC are used.
    chain: ArcSwapOption<Vec<ChainedAuthorizer>>,
}

impl Authorizer {
    pub(crate) fn new(watch_cache: Arc<WatchCache>) -> Authorizer {
        Authorizer {
            rbac: Rbac::new(watch_cache.clone()),
            node: NodeAuthorizer::new(watch_cache),
            chain: ArcSwapOption::empty(),
        }
    }

    /// Builds the chain that a configuration describes.
    pub(crate) fn build_chain(
        document: Option<&AuthorizationConfiguration>,
    ) -> Result<Option<Vec<ChainedAuthorizer>>, ExternalAuthError> {
        document.map(config::chain).transpose()
    }

    /// Replaces the chain. `None` selects Node and RBAC.
    pub(crate) fn configure(&self, chain: Option<Vec<ChainedAuthorizer>>) {
        self.chain.store(chain.map(Arc::new));
    }

    /// Whether the chain has a webhook, in which case RBAC rules do not describe all permissions.
    pub(crate) fn has_webhooks(&self) -> bool {
        let chain = self.chain.load();
        chain.iter().flat_map(|links| links.iter()).any(|link| matches!(link, ChainedAuthorizer::Webhook(_)))
    }

    /// Runs the chain. A request is not allowed if the rules cannot be read.
    pub(crate) async fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        if attributes.user.in_group(MASTERS) {
            return Decision::Allow(String::new());
        }
        if self.chain.load().is_none() || is_cluster_component(attributes.user) {
            return self.authorize_with_built_in(attributes);
        }
        // Boxed, so that this future stays small when no chain is configured.
        Box::pin(self.authorize_with_chain(attributes)).await
    }

    /// Whether the chain allows the request.
    pub(crate) async fn allows(&self, attributes: &Attributes<'_>) -> bool {
        matches!(self.authorize(attributes).await, Decision::Allow(_))
    }

    /// Returns the reason for allowing a resource request, or upstream's Forbidden error.
    pub(crate) async fn require(&self, attributes: &Attributes<'_>) -> Result<String, Status> {
        match self.authorize(attributes).await {
            Decision::Allow(reason) => Ok(reason),
            Decision::Deny(reason) | Decision::NoOpinion(reason) => {
                // Upstream names the resource without its subresource here; the message has both.
                let resource = Qualified::new(attributes.group, attributes.resource);
                Err(Status::forbidden(resource, attributes.name, &attributes.forbidden_message(&reason)))
            }
        }
    }

    async fn authorize_with_chain(&self, attributes: &Attributes<'_>) -> Decision {
        let mut reasons: Vec<String> = Vec::new();
        let chain = self.chain.load_full();
        for link in chain.iter().flat_map(|links| links.iter()) {
            let decision = match link {
                ChainedAuthorizer::Node => or_no_opinion(self.authorize_node(attributes)),
                ChainedAuthorizer::Rbac => or_no_opinion(self.rbac.authorize(attributes)),
                ChainedAuthorizer::Webhook(webhook) => webhook.authorize(attributes).await,
            };
            match decision {
                Decision::NoOpinion(reason) => reasons.extend(Some(reason).filter(|reason| !reason.is_empty())),
                decided => return decided,
            }
        }
        Decision::NoOpinion(reasons.join("\n"))
    }

    fn authorize_with_built_in(&self, attributes: &Attributes<'_>) -> Decision {
        let why = match or_no_opinion(self.authorize_node(attributes)) {
            Decision::NoOpinion(why) => why,
            decided => return decided,
        };
        match or_no_opinion(self.rbac.authorize(attributes)) {
            Decision::NoOpinion(reason) if reason.is_empty() => Decision::NoOpinion(why),
            decided => decided,
        }
    }

    fn authorize_node(&self, attributes: &Attributes<'_>) -> Result<Decision, Status> {
        let node = attributes.user.node_name();
        node.map_or_else(|| Ok(Decision::NoOpinion(String::new())), |node| self.node.authorize(node, attributes))
    }
}

fn or_no_opinion(result: Result<Decision, Status>) -> Decision {
    result.unwrap_or_else(|status| {
        tracing::warn!(error = %status, "an authorizer returned an error; treating it as no opinion");
        Decision::NoOpinion(status.to_string())
    })
}

/// Whether the user is a cluster component, which must keep working when external services fail.
fn is_cluster_component(user: &User) -> bool {
    let component = matches!(user.name.as_str(), "system:kube-controller-manager" | "system:kube-scheduler");
    component || user.name.starts_with(INTERNAL) || user.node_name().is_some()
}
