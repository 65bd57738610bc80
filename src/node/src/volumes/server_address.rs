//! Resolves the server of an NFS or iSCSI volume to the addresses that the volume may use.

use std::net::IpAddr;

use egress::{AddressPolicy, DialError};

use crate::context::Context;

pub(super) struct ServerResolver {
    pub(super) policy: AddressPolicy,
    /// The kernel's host name, which can differ from the node name.
    hostname: String,
    node_ip: IpAddr,
}

impl ServerResolver {
    pub(super) fn new(context: &Context, policy: AddressPolicy) -> Self {
        let hostname = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
        Self { policy, hostname, node_ip: *context.ip.borrow() }
    }

    #[cfg(test)]
    pub(super) fn for_test(policy: AddressPolicy) -> Self {
        Self { policy, hostname: "node1".to_owned(), node_ip: IpAddr::from([192, 0, 2, 1]) }
    }

    /// Debian maps the host name, with and without its domain, to 127.0.1.1. If the policy forbids that address, the
    /// result is the node's IP, which the other nodes use for this name too.
    pub(super) async fn resolve(&self, server: &str) -> Result<Vec<IpAddr>, DialError> {
        let is_this_host = first_label(server).eq_ignore_ascii_case(first_label(&self.hostname));
        let resolved = self.policy.resolve(server).await;
        if is_this_host && matches!(&resolved, Err(DialError::ForbiddenAddress(ip)) if ip.is_loopback()) {
            return self.policy.resolve(&self.node_ip.to_string()).await;
        }
        resolved
    }
}

fn first_label(name: &str) -> &str {
    name.split_once('.').map_or(name, |(label, _)| label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn own_host_name_on_loopback_resolves_to_the_node_ip() {
        // `localhost` is the only name that every test machine maps to loopback.
        let resolver =
            |policy| ServerResolver { hostname: "LocalHost.lab".to_owned(), ..ServerResolver::for_test(policy) };
        let restricted = resolver(AddressPolicy::Restricted);
        assert_eq!(restricted.resolve("localhost").await.unwrap(), [restricted.node_ip]);
        assert!(restricted.resolve("127.0.1.1").await.is_err());
        let on_loopback = ServerResolver { node_ip: IpAddr::from([127, 0, 0, 1]), ..restricted };
        assert!(on_loopback.resolve("localhost").await.is_err());
        let addresses = resolver(AddressPolicy::Unrestricted).resolve("localhost").await.unwrap();
        assert!(addresses.iter().all(IpAddr::is_loopback));
    }
}
