//! Dials hosts that a tenant chose, such as the registry in an image name or the `host` of a probe.
//!
//! rk connects from the node's network namespace, where loopback and link-local addresses lead to services that pods
//! cannot reach. A name is resolved once, and only the addresses that passed the check are dialled, so a DNS server
//! cannot change its response in between. Callers dial every redirect target in the same way.

use std::net::IpAddr;
use std::time::Duration;

use crate::resolve::{resolve_with_dns, resolve_without_dns};
use crate::{Error, OutboundStream, ResolveError, Route, is_special};

/// Limits the lookup of a name that a proxy will resolve. Hosts behind a proxy often have no DNS server for such names.
const PROXIED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The addresses that a connection may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressPolicy {
    /// No loopback, link-local, unspecified, broadcast or multicast address.
    Restricted,
    /// Like `Restricted`, but allows a loopback address that does not come from DNS: an IP address, `localhost`, or a
    /// name in /etc/hosts.
    AllowLoopback,
    /// All addresses, for hosts that an administrator configured.
    Unrestricted,
}

/// Why [`Route::dial`] or [`AddressPolicy::resolve`] failed.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("address {0} is not allowed: it is a loopback, link-local or other special-purpose address")]
    ForbiddenAddress(IpAddr),
    #[error("{0:?} is neither a host name nor an IP address")]
    InvalidHost(String),
    #[error(transparent)]
    Resolve(Box<ResolveError>),
    #[error(transparent)]
    Connect(#[from] Error),
}

impl AddressPolicy {
    /// Resolves `host` like [`crate::resolve`], and omits the forbidden addresses. Fails if all are forbidden.
    pub async fn resolve(self, host: &str) -> Result<Vec<IpAddr>, DialError> {
        let (addresses, policy) = self.look_up(host).await?;
        policy.filter(addresses)
    }

    /// Returns all addresses of `host`, and the policy that applies to them.
    async fn look_up(self, host: &str) -> Result<(Vec<IpAddr>, Self), DialError> {
        if let Some(addresses) = resolve_without_dns(host).await {
            return Ok((addresses, self));
        }
        let addresses = Box::pin(resolve_with_dns(host)).await.map_err(|error| DialError::Resolve(Box::new(error)))?;
        Ok((addresses, self.for_dns()))
    }

    /// The policy for addresses from DNS. A tenant can own a domain.
    fn for_dns(self) -> Self {
        if self == Self::AllowLoopback { Self::Restricted } else { self }
    }

    fn allows(self, ip: IpAddr) -> bool {
        let ip = ip.to_canonical();
        match self {
            Self::Restricted => !is_special(ip),
            Self::AllowLoopback => !is_special(ip) || ip.is_loopback(),
            Self::Unrestricted => true,
        }
    }

    fn filter(self, addresses: Vec<IpAddr>) -> Result<Vec<IpAddr>, DialError> {
        let (allowed, forbidden): (Vec<_>, Vec<_>) = addresses.into_iter().partition(|ip| self.allows(*ip));
        match forbidden.first() {
            Some(ip) if allowed.is_empty() => Err(DialError::ForbiddenAddress(*ip)),
            _ => Ok(allowed),
        }
    }

    /// Checks a host that a proxy will resolve. The proxy may choose any of its addresses, so all must be allowed. A
    /// name that this node cannot resolve passes.
    async fn check_proxied(self, host: &str) -> Result<(), DialError> {
        if self == Self::Unrestricted {
            return Ok(());
        }
        if host.parse::<IpAddr>().is_err() && !is_host_name(host) {
            return Err(DialError::InvalidHost(host.to_owned()));
        }
        let found = match host.parse() {
            Ok(ip) => Some((vec![ip], self)),
            Err(_) => tokio::time::timeout(PROXIED_LOOKUP_TIMEOUT, self.look_up(host)).await.ok().and_then(Result::ok),
        };
        let forbidden = found.and_then(|(addresses, policy)| addresses.into_iter().find(|ip| !policy.allows(*ip)));
        forbidden.map_or(Ok(()), |ip| Err(DialError::ForbiddenAddress(ip)))
    }
}

/// Whether a proxy can only read `host` as a name. Proxies read `127.1`, `0x7f000001` and `user@127.0.0.1` as addresses.
fn is_host_name(host: &str) -> bool {
    let last_label = host.trim_end_matches('.').rsplit('.').next().unwrap_or_default().to_ascii_lowercase();
    let is_number = match last_label.strip_prefix("0x") {
        Some(digits) => digits.bytes().all(|byte| byte.is_ascii_hexdigit()),
        None => last_label.bytes().all(|byte| byte.is_ascii_digit()),
    };
    !is_number && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

impl Route {
    /// Resolves the host and connects to an address that `policy` allows. The policy does not apply to the proxy's own
    /// address, which an administrator configured.
    pub async fn dial(&self, policy: AddressPolicy) -> Result<OutboundStream, DialError> {
        let addresses = if self.has_proxy() {
            policy.check_proxied(&self.host).await?;
            AddressPolicy::Unrestricted.resolve(self.next()).await?
        } else {
            policy.resolve(&self.host).await?
        };
        Ok(Box::pin(self.connect(&addresses)).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::AddressPolicy::{AllowLoopback, Restricted, Unrestricted};
    use super::*;
    use crate::Proxies;
    use std::net::TcpListener;

    const LOOPBACK: [&str; 4] = ["127.0.0.1", "127.8.9.10", "::1", "::ffff:127.0.0.1"];
    const OTHER_SPECIAL: [&str; 9] = [
        "169.254.1.1",
        "::ffff:169.254.1.1",
        "fe80::1",
        "0.0.0.0",
        "::",
        "::ffff:0.0.0.0",
        "224.0.0.1",
        "ff02::1",
        "255.255.255.255",
    ];

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// A listener whose `accept` fails if no client has connected, and its port.
    fn listener() -> (TcpListener, u16) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let port = listener.local_addr().unwrap().port();
        (listener, port)
    }

    #[test]
    fn classifies_addresses_of_both_families() {
        let allowed = |text| [Restricted, AllowLoopback, Unrestricted].map(|policy| policy.allows(ip(text)));
        for text in LOOPBACK {
            assert_eq!(allowed(text), [false, true, true], "{text}");
        }
        for text in OTHER_SPECIAL {
            assert_eq!(allowed(text), [false, false, true], "{text}");
        }
        for text in ["10.42.0.7", "192.0.2.1", "::ffff:192.0.2.1", "fd00::7", "2001:db8::1"] {
            assert_eq!(allowed(text), [true; 3], "{text}");
        }
    }

    #[test]
    fn dns_response_cannot_lead_to_loopback() {
        let policy = AllowLoopback.for_dns();
        assert_eq!(policy.filter(vec![ip("127.0.0.1"), ip("192.0.2.1")]).unwrap(), [ip("192.0.2.1")]);
        assert!(matches!(policy.filter(vec![ip("::1")]), Err(DialError::ForbiddenAddress(_))));
        assert_eq!(Unrestricted.for_dns().filter(vec![ip("::1")]).unwrap(), [ip("::1")]);
    }

    #[tokio::test]
    async fn connects_to_loopback_only_if_the_policy_allows_it() {
        let (listener, port) = listener();
        let route = |host| Proxies::new(|_| None).route(false, host, port).unwrap();
        for host in ["127.0.0.1", "localhost", "LOCALHOST", "[::ffff:127.0.0.1]"] {
            let error = route(host).dial(Restricted).await.unwrap_err();
            assert!(matches!(error, DialError::ForbiddenAddress(_)), "{host}: {error}");
        }
        assert!(listener.accept().is_err());
        for policy in [AllowLoopback, Unrestricted] {
            let stream = route("127.0.0.1").dial(policy).await.unwrap();
            assert_eq!(stream.tcp().peer_addr().unwrap().port(), port);
        }
    }

    #[tokio::test]
    async fn policy_applies_to_the_target_and_not_to_the_proxy() {
        let (proxy, port) = listener();
        let proxies = Proxies::new(|name| (name == "HTTP_PROXY").then(|| format!("127.0.0.1:{port}")));
        let route = |host| proxies.route(false, host, port).unwrap();
        let mapped = route("[::ffff:127.0.0.1]");
        assert!(mapped.has_proxy());
        assert!(matches!(mapped.dial(Restricted).await, Err(DialError::ForbiddenAddress(_))));
        assert!(proxy.accept().is_err());
        // Plain HTTP opens no tunnel, so this connects only to the proxy.
        let stream = route("192.0.2.1").dial(Restricted).await.unwrap();
        assert_eq!(stream.tcp().peer_addr().unwrap(), proxy.local_addr().unwrap());
    }

    #[tokio::test]
    async fn proxy_gets_no_special_address_in_any_notation() {
        for host in LOOPBACK.into_iter().chain(OTHER_SPECIAL).chain(["localhost"]) {
            assert!(matches!(Restricted.check_proxied(host).await, Err(DialError::ForbiddenAddress(_))), "{host}");
        }
        for host in ["127.1", "2130706433", "0x7F000001", "0177.0.0.1", "127.0.0.1.", "a@127.0.0.1", "::1%lo", ""] {
            assert!(matches!(Restricted.check_proxied(host).await, Err(DialError::InvalidHost(_))), "{host}");
        }
        assert!(["registry-1.docker.io", "1.example.", "my_host", "0xide"].into_iter().all(is_host_name));
    }
}
