//! Proxy selection from `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`, in upper or lower case.

use crate::no_proxy::{self, Pattern};
use crate::{Error, Route};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use std::fmt;
use std::sync::{Arc, LazyLock};

/// The proxy settings from the process environment.
static ENVIRONMENT: LazyLock<Proxies> = LazyLock::new(|| Proxies::new(|name| std::env::var(name).ok()));

/// A proxy server.
pub(crate) struct Proxy {
    /// Whether the connection to the proxy uses TLS.
    pub(crate) encrypted: bool,
    /// The host, without the brackets of an IPv6 address.
    pub(crate) host: String,
    pub(crate) port: u16,
    /// The value of `Proxy-Authorization`.
    pub(crate) credentials: Option<String>,
}

impl fmt::Display for Proxy {
    /// Omits the credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&crate::route::authority(&self.host, self.port))
    }
}

/// The proxy from one variable, or the variable's name and parse error.
type Setting = Option<Result<Arc<Proxy>, (&'static str, String)>>;

/// The proxy settings. Cheap to clone. The default comes from the environment.
#[derive(Clone)]
pub struct Proxies(Arc<Settings>);

struct Settings {
    encrypted: Setting,
    plain: Setting,
    exempt: Vec<Pattern>,
}

impl Default for Proxies {
    fn default() -> Self {
        ENVIRONMENT.clone()
    }
}

impl fmt::Debug for Proxies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |setting: &Setting| match setting {
            None => "none".to_owned(),
            Some(Ok(proxy)) => proxy.to_string(),
            Some(Err((variable, reason))) => format!("{variable} {reason}"),
        };
        let Settings { encrypted, plain, exempt } = &*self.0;
        f.debug_struct("Proxies")
            .field("https", &describe(encrypted))
            .field("http", &describe(plain))
            .field("exempt", exempt)
            .finish()
    }
}

impl Proxies {
    /// Reads the proxy settings. `variable` looks up an environment variable.
    pub fn new(variable: impl Fn(&str) -> Option<String>) -> Self {
        let value = |name: &str| {
            let set = |name: &str| variable(name).filter(|value| !value.trim().is_empty());
            set(name).or_else(|| set(&name.to_ascii_lowercase()))
        };
        let first = |names: [&'static str; 2]| -> Setting {
            let (name, url) = names.into_iter().find_map(|name| Some((name, value(name)?)))?;
            Some(parse(&url).map(Arc::new).map_err(|reason| (name, reason)))
        };
        Self(Arc::new(Settings {
            encrypted: first(["HTTPS_PROXY", "ALL_PROXY"]),
            plain: first(["HTTP_PROXY", "ALL_PROXY"]),
            exempt: value("NO_PROXY").map(|list| no_proxy::parse(&list)).unwrap_or_default(),
        }))
    }

    /// Selects the route to a host, for `https` (`encrypted`) or `http`.
    pub fn route(&self, encrypted: bool, host: &str, port: u16) -> Result<Route, Error> {
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let setting = if encrypted { &self.0.encrypted } else { &self.0.plain };
        let proxy = match setting {
            Some(_) if no_proxy::is_exempt(&self.0.exempt, &host, port) => None,
            None => None,
            Some(Ok(proxy)) => Some(Arc::clone(proxy)),
            Some(Err((variable, reason))) => return Err(Error::Setting { variable, reason: reason.clone() }),
        };
        Ok(Route { encrypted, host, port, proxy })
    }
}

/// Parses a proxy URL. Errors never quote the URL, which may contain a password.
fn parse(url: &str) -> Result<Proxy, String> {
    let (scheme, rest) = url.trim().split_once("://").unwrap_or(("http", url.trim()));
    let encrypted = match scheme.to_ascii_lowercase().as_str() {
        "http" => false,
        "https" => true,
        "socks" | "socks4" | "socks4a" | "socks5" | "socks5h" => {
            return Err("is a SOCKS proxy, which is not supported; use an http:// or https:// proxy".into());
        }
        _ => return Err("must begin with http:// or https://".into()),
    };
    // Passwords often contain an unescaped @, so split at the last one.
    let (credentials, place) = rest.rsplit_once('@').map_or((None, rest), |(before, after)| (Some(before), after));
    let place = place.split(['/', '?', '#']).next().unwrap_or_default();
    let (host, port) = match place.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, rest)) => (host, rest.strip_prefix(':')),
        None => place.split_once(':').map_or((place, None), |(host, port)| (host, Some(port))),
    };
    if host.is_empty() || host.contains(char::is_whitespace) {
        return Err("has no host: it must look like http://proxy.example:3128".into());
    }
    let usual = if encrypted { 443 } else { 80 };
    let port = match port {
        None | Some("") => usual,
        Some(port) => port.parse().map_err(|_| "has an invalid port: it must look like http://proxy.example:3128")?,
    };
    Ok(Proxy { encrypted, host: host.to_owned(), port, credentials: credentials.map(basic) })
}

fn basic(credentials: &str) -> String {
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let mut plain: Vec<u8> = percent_decode_str(user).collect();
    plain.push(b':');
    plain.extend(percent_decode_str(password));
    format!("Basic {}", STANDARD.encode(plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxies(variables: &[(&str, &str)]) -> Proxies {
        Proxies::new(|name| variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned()))
    }

    fn called(proxies: &Proxies, encrypted: bool, host: &str) -> String {
        let route = proxies.route(encrypted, host, 443);
        route.map_or_else(|error| error.to_string(), |route| route.next().to_owned())
    }

    #[test]
    fn selects_proxy_by_scheme_with_all_proxy_fallback() {
        let both = proxies(&[("HTTPS_PROXY", "http://a:1"), ("http_proxy", "b:2"), ("NO_PROXY", "lab")]);
        assert_eq!(called(&both, true, "r.example"), "a");
        assert_eq!(called(&both, false, "r.example"), "b");
        assert_eq!(called(&both, true, "r.lab"), "r.lab");
        let all = proxies(&[("all_proxy", "http://c"), ("HTTPS_PROXY", " ")]);
        assert_eq!(called(&all, true, "r.example"), "c");
        assert_eq!(called(&proxies(&[]), true, "[fd00::1]"), "fd00::1");
    }

    #[test]
    fn parses_proxy_urls_leniently() {
        for (url, encrypted, host, port, credentials) in [
            ("proxy.lab:3128", false, "proxy.lab", 3128, None),
            ("http://proxy.lab/", false, "proxy.lab", 80, None),
            ("HTTPS://proxy.lab", true, "proxy.lab", 443, None),
            ("http://[fd00::1]:8080", false, "fd00::1", 8080, None),
            ("http://me:p%40ss@proxy.lab:1", false, "proxy.lab", 1, Some("me:p@ss")),
            ("http://me:p@s/s@proxy.lab:1", false, "proxy.lab", 1, Some("me:p@s/s")),
            ("me@proxy.lab", false, "proxy.lab", 80, Some("me:")),
        ] {
            let proxy = parse(url).unwrap_or_else(|error| panic!("{url}: {error}"));
            assert_eq!((proxy.encrypted, proxy.host.as_str(), proxy.port), (encrypted, host, port), "{url}");
            let expected = credentials.map(|text: &str| format!("Basic {}", STANDARD.encode(text)));
            assert_eq!(proxy.credentials, expected, "{url}");
        }
    }

    #[test]
    fn errors_omit_the_password() {
        for (url, words) in [
            ("socks5://me:hush@s:1080", "HTTPS_PROXY is a SOCKS proxy"),
            ("ftp://me:hush@s", "HTTPS_PROXY must begin with http://"),
            ("http://me:hush@", "HTTPS_PROXY has no host"),
            ("http://me:hush@s:port", "HTTPS_PROXY has an invalid port"),
        ] {
            let bad = proxies(&[("HTTPS_PROXY", url), ("HTTP_PROXY", "http://me:hush@good.lab")]);
            let describe = called(&bad, true, "r.example");
            assert!(describe.starts_with(words), "{describe}");
            assert!(!describe.contains("hush") && !format!("{bad:?}").contains("hush"));
            assert_eq!(called(&bad, false, "r.example"), "good.lab");
            assert_eq!(called(&bad, true, "localhost"), "localhost", "what is exempt needs no proxy");
        }
    }
}
