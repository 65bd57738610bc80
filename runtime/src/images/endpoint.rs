//! The endpoints from which a registry's images can be pulled: the registry itself, its mirrors and other nodes.

use super::RegistriesConfig;
use super::connect::{TransportSecurity, is_loopback};
use super::peer_registry::PEERS_PATH;
use egress::AddressPolicy;
use http::Uri;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// The path prefix of the registry API.
const ROOT: &str = "/v2";
/// The placeholder host name for connections to other nodes.
pub(super) const PEERS: &str = "other-nodes";
/// Leaves the characters of a host name unescaped in a query.
const QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

/// One source of images.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    /// `host[:port]`
    pub authority: String,
    /// `None` means auto-detect, for loopback and insecure registries.
    pub security: Option<TransportSecurity>,
    /// The prefix of all request paths.
    pub root: String,
    /// For a mirror, the upstream registry, which is sent as the `ns` parameter.
    pub namespace: Option<String>,
    pub insecure: bool,
    pub origin: EndpointOrigin,
}

/// Where an endpoint's address comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EndpointOrigin {
    /// Only from an image name, which any tenant can choose.
    ImageName,
    /// From an image name, and an administrator has configured credentials or TLS for that registry.
    Settings,
    /// From an administrator's list of mirror endpoints.
    Mirror,
}

impl Endpoint {
    /// The endpoint of a registry, by its domain in image names.
    pub(super) fn of_registry(domain: &str, config: &RegistriesConfig) -> Self {
        let authority = if domain == "docker.io" { "registry-1.docker.io" } else { domain };
        let insecure = config.is_insecure(domain);
        let open = insecure || is_loopback(split_port(authority).0);
        let security = (!open).then_some(TransportSecurity::Verified);
        let origin = if config.has_settings(domain) { EndpointOrigin::Settings } else { EndpointOrigin::ImageName };
        Self { authority: authority.to_owned(), security, root: ROOT.to_owned(), namespace: None, insecure, origin }
    }

    /// The endpoint for a registry's images on the cluster's other nodes.
    pub(super) fn of_peers(domain: &str) -> Self {
        let (authority, root, namespace) = (PEERS.to_owned(), PEERS_PATH.to_owned(), Some(domain.to_owned()));
        let security = Some(TransportSecurity::Plain);
        Self { authority, security, root, namespace, insecure: false, origin: EndpointOrigin::ImageName }
    }

    /// The transport of `https://` URLs, including those of the endpoint's token server and redirect targets.
    pub(super) fn https_security(&self) -> TransportSecurity {
        if self.insecure { TransportSecurity::Unverified } else { TransportSecurity::Verified }
    }

    pub(super) fn is_peers(&self) -> bool {
        self.authority == PEERS && self.root == PEERS_PATH
    }

    /// The candidate endpoints for a mirror URL. A path that includes the API version is used as is. Any other path may
    /// be a prefix of `/v2` or the whole root.
    pub(super) fn of_mirror(url: &str, domain: &str, config: &RegistriesConfig) -> Result<Vec<Self>, String> {
        let (scheme, rest) =
            url.trim().split_once("://").map_or((None, url.trim()), |(scheme, rest)| (Some(scheme), rest));
        let uri: Uri = format!("http://{rest}").parse().map_err(|error| format!("is not a valid URL: {error}"))?;
        let authority = uri.authority().ok_or("is not a valid URL: it has no host")?.as_str();
        let own = Self { origin: EndpointOrigin::Mirror, ..Self::of_registry(authority, config) };
        let security = match scheme.map(str::to_ascii_lowercase).as_deref() {
            None => own.security,
            Some("http") => Some(TransportSecurity::Plain),
            Some("https") if own.insecure => Some(TransportSecurity::Unverified),
            Some("https") => Some(TransportSecurity::Verified),
            Some(other) => return Err(format!("has the unsupported scheme {other}://: use http:// or https://")),
        };
        let path = uri.path().trim_end_matches('/');
        let roots = match path {
            "" => vec![ROOT.to_owned()],
            path if path.split('/').any(|part| part == "v2") => vec![path.to_owned()],
            path => vec![format!("{path}{ROOT}"), path.to_owned()],
        };
        let namespace = Some(domain.to_owned());
        Ok(roots.into_iter().map(|root| Self { security, root, namespace: namespace.clone(), ..own.clone() }).collect())
    }

    /// Whether both have the same address and root, regardless of TLS. A mirror entry may name the registry itself to
    /// set how it is reached.
    pub(super) fn same_location(&self, other: &Self) -> bool {
        let place = |endpoint: &Self| {
            let (host, port) = split_port(&endpoint.authority);
            let usual = if endpoint.security == Some(TransportSecurity::Plain) { 80 } else { 443 };
            (host.to_ascii_lowercase(), port.unwrap_or(usual))
        };
        self.root == other.root && place(self) == place(other)
    }

    /// The addresses that a request to `host` and `port` may use. That is either this endpoint, or a token realm or
    /// redirect target that the endpoint has named.
    pub(super) fn address_policy(&self, host: &str, port: u16) -> AddressPolicy {
        let (own_host, own_port) = split_port(&self.authority);
        let is_own_host = host.eq_ignore_ascii_case(own_host);
        let is_own_port = own_port.map_or(matches!(port, 80 | 443), |own| own == port);
        match self.origin {
            EndpointOrigin::Mirror if is_own_host => AddressPolicy::Unrestricted,
            EndpointOrigin::Mirror if is_loopback(own_host) => AddressPolicy::AllowLoopback,
            EndpointOrigin::Settings if is_own_host && is_own_port => AddressPolicy::Unrestricted,
            // `localhost:5000` may be a tenant's node port, so it must not lead to any other port.
            EndpointOrigin::ImageName if is_own_host && is_own_port => AddressPolicy::AllowLoopback,
            _ => AddressPolicy::Restricted,
        }
    }

    /// The request path and query for a part of a repository.
    pub(super) fn target(&self, repository: &str, part: &str) -> String {
        let namespace = self.namespace.as_ref().map(|name| utf8_percent_encode(name, QUERY));
        let query = namespace.map(|name| format!("?ns={name}")).unwrap_or_default();
        format!("{}/{repository}/{part}{query}", self.root)
    }
}

pub(super) fn split_port(authority: &str) -> (&str, Option<u16>) {
    match authority.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => (host, port.parse().ok()),
        _ => (authority, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_hub_uses_registry_1_host() {
        let config = RegistriesConfig::default();
        let hub = Endpoint::of_registry("docker.io", &config);
        assert_eq!(hub.authority, "registry-1.docker.io");
        assert_eq!(hub.security, Some(TransportSecurity::Verified));
        assert_eq!(hub.target("library/a", "manifests/1"), "/v2/library/a/manifests/1");
        assert_eq!(Endpoint::of_registry("127.0.0.1:5000", &config).security, None);
    }

    #[test]
    fn only_configured_endpoints_lead_to_other_local_addresses() {
        use AddressPolicy::{AllowLoopback, Restricted, Unrestricted};
        let insecure = vec!["*".to_owned(), "open.lab:5000".to_owned()];
        let config = RegistriesConfig { insecure, ..RegistriesConfig::default() };
        let named = |domain| Endpoint::of_registry(domain, &config);
        let mirror = |url| Endpoint::of_mirror(url, "quay.io", &config).unwrap().remove(0);
        for (endpoint, host, port, expected) in [
            (named("localhost:5000"), "localhost", 5000, AllowLoopback),
            (named("localhost:5000"), "localhost", 5001, Restricted),
            (named("localhost:5000"), "localhost", 80, Restricted),
            (named("localhost:5000"), "127.0.0.2", 5000, Restricted),
            (named("tenant.example"), "tenant.example", 443, AllowLoopback),
            (named("tenant.example"), "localhost", 443, Restricted),
            (named("open.lab:5000"), "open.lab", 5000, Unrestricted),
            (named("open.lab:5000"), "open.lab", 5001, Restricted),
            (mirror("https://mirror.lab"), "mirror.lab", 5001, Unrestricted),
            (mirror("https://mirror.lab"), "localhost", 5001, Restricted),
            (mirror("http://localhost:5000"), "127.0.0.1", 5001, AllowLoopback),
        ] {
            assert_eq!(endpoint.address_policy(host, port), expected, "{} to {host}:{port}", endpoint.authority);
        }
    }

    #[test]
    fn an_entry_may_name_the_registry_itself() {
        let config = RegistriesConfig::default();
        for (domain, url, same) in [
            ("reg.lab:5000", "http://reg.lab:5000", true),
            ("reg.lab:5000", "https://Reg.lab:5000/v2/", true),
            ("docker.io", "https://registry-1.docker.io", true),
            ("reg.lab", "https://reg.lab:443", true),
            ("reg.lab", "http://reg.lab", false),
            ("reg.lab:5000", "http://reg.lab:5000/cache", false),
            ("reg.lab:5000", "http://mirror.lab:5000", false),
        ] {
            let mirror = &Endpoint::of_mirror(url, domain, &config).unwrap()[0];
            assert_eq!(mirror.same_location(&Endpoint::of_registry(domain, &config)), same, "{domain} by {url}");
        }
    }

    #[test]
    fn parses_mirror_url_forms() {
        let config = RegistriesConfig { insecure: vec!["open.lab".to_owned()], ..RegistriesConfig::default() };
        for (url, authority, security, roots) in [
            (
                "http://mirror.lan:8080/hub/",
                "mirror.lan:8080",
                Some(TransportSecurity::Plain),
                &["/hub/v2", "/hub"][..],
            ),
            ("https://a.lab/v2/dockerhub", "a.lab", Some(TransportSecurity::Verified), &["/v2/dockerhub"]),
            ("https://a.lab/v2/", "a.lab", Some(TransportSecurity::Verified), &["/v2"]),
            ("https://a.lab/api/docker/hub/v2", "a.lab", Some(TransportSecurity::Verified), &["/api/docker/hub/v2"]),
            ("https://open.lab", "open.lab", Some(TransportSecurity::Unverified), &["/v2"]),
            ("a.lab:5000", "a.lab:5000", Some(TransportSecurity::Verified), &["/v2"]),
            ("127.0.0.1:5000", "127.0.0.1:5000", None, &["/v2"]),
            ("[::1]:5000/v2", "[::1]:5000", None, &["/v2"]),
            ("docker.io", "registry-1.docker.io", Some(TransportSecurity::Verified), &["/v2"]),
        ] {
            let found = Endpoint::of_mirror(url, "quay.io", &config).unwrap();
            assert_eq!(found.iter().map(|endpoint| endpoint.root.as_str()).collect::<Vec<_>>(), roots, "{url}");
            assert_eq!((found[0].authority.as_str(), found[0].security), (authority, security), "{url}");
            assert!(found[0].target("a", "blobs/b").ends_with("/a/blobs/b?ns=quay.io"), "{url}");
        }
        for bad in ["", "ftp://a.lab", "http://a b", "https:///v2"] {
            assert!(Endpoint::of_mirror(bad, "quay.io", &config).is_err(), "{bad}");
        }
    }
}
