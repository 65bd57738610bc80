//! What the host name in an external authentication URL stood for when a namespace first used it. Any tenant can claim
//! a name that becomes free, so the name must keep that meaning for as long as the namespace uses it.

use super::records::HostUse;
use super::{Hosts, Usage};

/// The prefix of the recorded name, which continues with `HOST=PROVIDER`.
const PREFIX: &str = ":auth/";

/// The provider of a host that only a shared wildcard covers.
const ANY_NAMESPACE: &str = "*";

impl Hosts {
    /// The namespace whose routes get the requests for a host. `None` if rk does not serve the host.
    pub(crate) fn serving_namespace(&self, host: &str) -> Option<&str> {
        match self.owner(host) {
            Some(owner) if owner.usage == Usage::Serves => Some(&owner.namespace),
            Some(owner) => self.route_namespaces(host, owner).first().copied(),
            None => self.has(host).then_some(ANY_NAMESPACE),
        }
    }

    /// Whether any object that rk serves names the host or a wildcard domain that contains it.
    fn has(&self, host: &str) -> bool {
        let mut domains = host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
        self.owners.contains_key(host) || domains.any(|domain| self.owners.contains_key(&domain))
    }

    pub(crate) fn recorded_auth_provider(&self, namespace: &str, host: &str) -> Option<&str> {
        self.records.suffix(namespace, &format!("{PREFIX}{host}="))
    }

    /// Adds the provider to the next records. Providers that a compilation does not add are removed from the records.
    pub(crate) fn record_auth_provider(&self, namespace: &str, host: &str, provider: &str) {
        let mut providers = self.auth_providers.lock();
        providers.entry((namespace.to_owned(), host.to_owned())).or_insert_with(|| provider.to_owned());
    }

    pub(super) fn auth_provider_uses(&self) -> Vec<HostUse> {
        let providers = self.auth_providers.lock();
        let uses = providers.iter().map(|((namespace, host), provider)| HostUse {
            namespace: namespace.clone(),
            name: format!("{PREFIX}{host}={provider}"),
            position: None,
        });
        uses.collect()
    }
}
