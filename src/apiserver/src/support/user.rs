//! A Kubernetes user: name, UID, groups and extra attributes.

use std::collections::BTreeMap;

use objects::names;

/// The group of all authenticated users.
pub(crate) const AUTHENTICATED: &str = "system:authenticated";
/// The group of anonymous requests.
pub(crate) const UNAUTHENTICATED: &str = "system:unauthenticated";
/// The group that is authorized for everything.
pub(crate) const MASTERS: &str = "system:masters";
/// The prefix of cluster-internal users and groups, which authenticate by certificate.
pub(crate) const INTERNAL: &str = "system:rk:";
/// The group whose certificates give direct access to the store, bypassing all API rules. Only the cluster CA issues
/// them, never a CertificateSigningRequest.
pub const ETCD_CLIENTS: &str = "system:rk:etcd";
/// The group of the cluster's servers. It gives no access to the API. A witness is in it too, so the server-to-server
/// routes also check the user name. Only servers issue its certificates, never a CertificateSigningRequest.
pub const SERVERS: &str = "system:rk:servers";
/// Group of nodes.
pub(crate) const NODES: &str = "system:nodes";
const NODE_PREFIX: &str = "system:node:";

/// The identity of a request's sender.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct User {
    /// Unique name, for example `system:node:edge-1`.
    pub name: String,
    /// Empty if the credential has no UID.
    pub uid: String,
    /// Groups, `system:authenticated` included.
    pub groups: Vec<String>,
    /// Extra attributes from the credential.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl User {
    /// An authenticated user of that name and these groups.
    pub fn new(name: impl Into<String>, groups: impl IntoIterator<Item = impl Into<String>>) -> User {
        let groups = groups.into_iter().map(Into::into).collect();
        User { name: name.into(), groups, ..User::default() }.authenticated()
    }

    /// The user of a request without credentials.
    pub fn anonymous() -> User {
        User { name: "system:anonymous".into(), groups: vec![UNAUTHENTICATED.into()], ..User::default() }
    }

    /// Adds the group `system:authenticated`.
    #[must_use]
    pub(crate) fn authenticated(mut self) -> User {
        if !self.in_group(AUTHENTICATED) {
            self.groups.push(AUTHENTICATED.into());
        }
        self
    }

    /// Whether the user is in `group`.
    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }

    /// Returns the node name if this user is a node.
    pub fn node_name(&self) -> Option<&str> {
        self.name.strip_prefix(NODE_PREFIX).filter(|name| !name.is_empty() && self.in_group(NODES))
    }

    /// Returns the namespace and name if this user is a service account.
    pub(crate) fn service_account(&self) -> Option<(&str, &str)> {
        let (namespace, name) = self.name.strip_prefix("system:serviceaccount:")?.split_once(':')?;
        let valid = names::dns1123_label(namespace).is_empty() && names::dns1123_subdomain(name).is_empty();
        valid.then_some((namespace, name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_identity_requires_name_prefix_and_group() {
        assert_eq!(User::new("system:node:a", ["system:nodes"]).node_name(), Some("a"));
        assert_eq!(User::new("system:node:a", ["other"]).node_name(), None);
        assert_eq!(User::new("a", ["system:nodes"]).node_name(), None);
    }
}
