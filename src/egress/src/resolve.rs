//! Resolves host names without the C library.
//!
//! The order is the same: /etc/hosts, then the name servers in /etc/resolv.conf. Both files are read on every call, so
//! a host that changes networks needs no restart. Nothing is cached.

use crate::hosts;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{LookupIpStrategy, NameServerConfig, ResolverConfig};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;

/// How long to wait for the second IP family once the first has resolved. RFC 8305 suggests 50 ms for interactive
/// programs.
const RESOLUTION_DELAY: Duration = Duration::from_millis(300);
const HOSTS: &str = "/etc/hosts";

#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    #[error("cannot use the resolver configuration in /etc/resolv.conf")]
    Configuration(#[source] NetError),
    #[error("cannot resolve {name:?} with /etc/hosts or the name servers in /etc/resolv.conf")]
    Lookup { name: String, source: NetError },
}

/// Returns at least one address of `host`, of both families. An IP address, with or without brackets, resolves to
/// itself.
pub async fn resolve(host: &str) -> Result<Vec<IpAddr>, ResolveError> {
    match resolve_without_dns(host).await {
        Some(addresses) => Ok(addresses),
        None => resolve_with_dns(host).await,
    }
}

/// Resolves an IP address, a name in /etc/hosts, or `localhost`.
pub(crate) async fn resolve_without_dns(host: &str) -> Option<Vec<IpAddr>> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    if let Ok(address) = host.parse() {
        return Some(vec![address]);
    }
    let file = tokio::fs::read(HOSTS).await.unwrap_or_default();
    let listed = hosts::find(&String::from_utf8_lossy(&file), host);
    if !listed.is_empty() {
        return Some(listed);
    }
    host.eq_ignore_ascii_case("localhost").then(|| vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()])
}

pub(crate) async fn resolve_with_dns(host: &str) -> Result<Vec<IpAddr>, ResolveError> {
    let families = [LookupIpStrategy::Ipv6Only, LookupIpStrategy::Ipv4Only];
    let mut looking: FuturesUnordered<_> = families.into_iter().map(|family| look_up(host, family)).collect();
    let (mut found, mut failure) = (Vec::new(), None);
    loop {
        let next = if found.is_empty() {
            looking.next().await
        } else {
            tokio::time::timeout(RESOLUTION_DELAY, looking.next()).await.ok().flatten()
        };
        match next {
            Some(Ok(addresses)) => found.extend(addresses),
            Some(Err(error)) => failure = Some(error),
            None => break,
        }
    }
    match failure {
        Some(error) if found.is_empty() => Err(error),
        _ => Ok(found),
    }
}

async fn look_up(host: &str, family: LookupIpStrategy) -> Result<Vec<IpAddr>, ResolveError> {
    let resolver = resolver(family).map_err(ResolveError::Configuration)?;
    let lookup = |source| ResolveError::Lookup { name: host.to_owned(), source };
    Ok(resolver.lookup_ip(host).await.map_err(lookup)?.iter().collect())
}

fn resolver(family: LookupIpStrategy) -> Result<TokioResolver, NetError> {
    let mut builder = TokioResolver::builder_tokio().unwrap_or_else(|error| {
        // resolv.conf(5) defaults to a name server on localhost.
        tracing::debug!(%error, "no name server is configured; using 127.0.0.1");
        let own = NameServerConfig::udp_and_tcp(Ipv4Addr::LOCALHOST.into());
        TokioResolver::builder_with_config(
            ResolverConfig::from_name_servers(vec![own]),
            TokioRuntimeProvider::default(),
        )
    });
    builder.options_mut().ip_strategy = family;
    builder.build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ip_addresses_and_localhost_need_no_name_server() {
        assert_eq!(resolve("10.0.0.1").await.unwrap(), [IpAddr::from([10, 0, 0, 1])]);
        assert_eq!(resolve("[::1]").await.unwrap(), [IpAddr::V6(Ipv6Addr::LOCALHOST)]);
        assert!(resolve("localhost").await.unwrap().iter().all(IpAddr::is_loopback));
    }
}
