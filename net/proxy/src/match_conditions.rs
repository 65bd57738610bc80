//! Route match conditions other than host and path: port, address, method, headers, query and client IP.

use std::net::{IpAddr, Ipv4Addr};

use http::HeaderMap;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;

use super::match_budget::{MatchBudget, SCAN_WEIGHT, TooLong};
use super::path;
use super::patterns::{Regex, RegexCompiler};
use super::table::{Conditions, Value};

/// A header condition with this name matches the normalized request host, without its port, however the client sent it.
pub const HOST: &str = "host";
/// A pseudo-header that accompanies client IP conditions. Older nodes do not support those conditions; they look for
/// this header, which no client can send, and so fail closed.
pub const CLIENT: &str = "client address";
/// The cost of decoding one byte of a query.
const DECODE_WEIGHT: usize = 16 * SCAN_WEIGHT;

/// The local address that a client connected to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListenAddress {
    pub(crate) ip: IpAddr,
    /// Whether only routes that list this address are served on it.
    pub(crate) is_dedicated: bool,
}

impl Default for ListenAddress {
    fn default() -> Self {
        Self { ip: Ipv4Addr::UNSPECIFIED.into(), is_dedicated: false }
    }
}

impl ListenAddress {
    /// Whether a route with these addresses is served here.
    pub(crate) fn is_for(&self, addresses: Option<&[IpAddr]>) -> bool {
        addresses.map_or(!self.is_dedicated, |addresses| addresses.contains(&self.ip))
    }
}

/// The request attributes that routes are matched against. Host and path are normalized by [`path`].
#[derive(Clone, Copy)]
pub(crate) struct MatchRequest<'a> {
    pub(crate) host: &'a str,
    pub(crate) path: &'a str,
    pub(crate) port: Option<u16>,
    pub(crate) listen_address: ListenAddress,
    /// The client's IP.
    pub(crate) client: IpAddr,
    pub(crate) secure: bool,
    pub(crate) method: &'a str,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) query: Option<&'a str>,
}

enum Check {
    Exact(String),
    Pattern(Regex),
}

impl Check {
    fn new(value: &Value, press: &RegexCompiler<'_>) -> Option<Self> {
        Some(match value {
            Value::Exact(text) => Self::Exact(text.clone()),
            Value::Pattern(pattern) => Self::Pattern(press.whole(pattern)?),
        })
    }

    fn matches(&self, text: &str, work: &mut MatchBudget) -> Result<bool, TooLong> {
        match self {
            Self::Exact(wanted) => work.charge(text.len(), SCAN_WEIGHT).map(|()| wanted == text),
            Self::Pattern(pattern) => pattern.is_match(text, work),
        }
    }

    /// Whether the check matches the named header. A value that is not ASCII can match only in a Traefik rule.
    fn matches_header(
        &self,
        name: &str,
        is_traefik: bool,
        request: &MatchRequest<'_>,
        work: &mut MatchBudget,
    ) -> Result<bool, TooLong> {
        if name == CLIENT {
            return Ok(true);
        }
        if name == HOST {
            return self.matches(request.host, work);
        }
        for value in request.headers.get_all(name) {
            work.charge(value.len(), SCAN_WEIGHT)?;
            let is_readable = is_traefik || value.to_str().is_ok();
            if is_readable && self.matches(&String::from_utf8_lossy(value.as_bytes()), work)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the check matches a query parameter. Only its first occurrence counts.
    fn matches_parameter(&self, name: &str, query: &str, work: &mut MatchBudget) -> Result<bool, TooLong> {
        work.charge(query.len(), SCAN_WEIGHT)?;
        let mut pairs = query.split('&').map(key_and_value);
        let Some((_, value)) = pairs.find(|(key, _)| *key == name) else { return Ok(false) };
        work.charge(value.len(), DECODE_WEIGHT)?;
        self.matches(&path::decoded(value), work)
    }

    /// Whether the check matches any occurrence of a query parameter. As in Traefik, names and values are decoded,
    /// and `;` separates parameters too.
    fn matches_any_parameter(&self, name: &str, query: &str, work: &mut MatchBudget) -> Result<bool, TooLong> {
        work.charge(query.len(), DECODE_WEIGHT)?;
        let query = query.replace('+', " ");
        for (key, value) in query.split(['&', ';']).map(key_and_value) {
            if percent_decode_str(key).eq(name.bytes())
                && self.matches(&percent_decode_str(value).decode_utf8_lossy(), work)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn key_and_value(parameter: &str) -> (&str, &str) {
    parameter.split_once('=').unwrap_or((parameter, ""))
}

pub(crate) struct Checks {
    port: Option<u16>,
    addresses: Option<Vec<IpAddr>>,
    secure: Option<bool>,
    method: Option<String>,
    headers: Vec<(String, Check)>,
    query: Vec<(String, Check)>,
    from: Vec<IpNet>,
    except: Vec<String>,
    is_traefik: bool,
}

impl Checks {
    /// `None` if a pattern is invalid.
    pub(crate) fn new(conditions: &Conditions, press: &RegexCompiler<'_>) -> Option<Self> {
        let checks = |list: &[(String, Value)]| {
            list.iter().map(|(name, value)| Some((name.clone(), Check::new(value, press)?))).collect::<Option<Vec<_>>>()
        };
        Some(Self {
            port: conditions.port,
            addresses: conditions.addresses.clone(),
            secure: conditions.secure,
            method: conditions.method.clone(),
            headers: checks(&conditions.headers)?,
            query: checks(&conditions.query)?,
            from: conditions.from.clone(),
            except: conditions.except.clone(),
            is_traefik: false,
        })
    }

    /// Selects Traefik's rules for headers and queries, which leave no other spelling that avoids a match.
    pub(crate) fn for_traefik(self, is_traefik: bool) -> Self {
        Self { is_traefik, ..self }
    }

    pub(crate) fn match_all(&self, request: &MatchRequest<'_>, work: &mut MatchBudget) -> Result<bool, TooLong> {
        let is_here = self.port == request.port
            && request.listen_address.is_for(self.addresses.as_deref())
            && self.secure.is_none_or(|secure| secure == request.secure)
            && self.method.as_deref().is_none_or(|method| method == request.method);
        if !is_here {
            return Ok(false);
        }
        if !self.from.is_empty() {
            work.charge(self.from.len(), SCAN_WEIGHT)?;
            if !self.from.iter().any(|range| range.contains(&request.client)) {
                return Ok(false);
            }
        }
        for host in &self.except {
            work.charge(host.len(), SCAN_WEIGHT)?;
            if path::is_host(host, request.host) {
                return Ok(false);
            }
        }
        for (name, check) in &self.headers {
            if !check.matches_header(name, self.is_traefik, request, work)? {
                return Ok(false);
            }
        }
        for (name, check) in &self.query {
            let Some(query) = request.query else { return Ok(false) };
            let is_match = match self.is_traefik {
                true => check.matches_any_parameter(name, query, work)?,
                false => check.matches_parameter(name, query, work)?,
            };
            if !is_match {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::super::patterns::RegexCache;
    use super::*;
    use http::HeaderValue;

    #[test]
    fn all_conditions_must_match() {
        let mut headers = HeaderMap::new();
        headers.insert("version", HeaderValue::from_static("two"));
        let request = MatchRequest {
            host: "a",
            path: "/",
            port: None,
            listen_address: ListenAddress { ip: [192, 0, 2, 1].into(), is_dedicated: false },
            client: [198, 51, 100, 7].into(),
            secure: true,
            method: "GET",
            headers: &headers,
            query: Some("animal=whale&x=%61b&x=c"),
        };
        let exact = |name: &str, value: &str| vec![(name.to_owned(), Value::Exact(value.to_owned()))];
        let pattern = |name: &str, value: &str| vec![(name.to_owned(), Value::Pattern(value.to_owned()))];
        let none = Conditions::default;
        for (conditions, hold) in [
            (none(), true),
            (Conditions { secure: Some(false), ..none() }, false),
            (Conditions { port: Some(8443), ..none() }, false),
            (Conditions { addresses: Some(vec![[192, 0, 2, 1].into()]), ..none() }, true),
            (Conditions { addresses: Some(vec![[192, 0, 2, 2].into()]), ..none() }, false),
            (Conditions { method: Some("GET".to_owned()), headers: exact("Version", "two"), ..none() }, true),
            (Conditions { method: Some("PUT".to_owned()), headers: exact("Version", "two"), ..none() }, false),
            (Conditions { headers: exact("version", "tw"), ..none() }, false),
            (Conditions { headers: pattern("version", "t.o|three"), ..none() }, true),
            (Conditions { headers: pattern(HOST, "[a-c]"), ..none() }, true),
            (Conditions { headers: pattern(HOST, "[b-c]"), ..none() }, false),
            (Conditions { headers: exact(CLIENT, ""), ..none() }, true),
            (
                Conditions { from: vec!["10.0.0.0/8".parse().unwrap(), "198.51.100.0/24".parse().unwrap()], ..none() },
                true,
            ),
            (Conditions { from: vec!["10.0.0.0/8".parse().unwrap()], ..none() }, false),
            (Conditions { query: exact("x", "ab"), ..none() }, true),
            (Conditions { query: exact("x", "c"), ..none() }, false),
            (Conditions { query: exact("y", ""), ..none() }, false),
            (Conditions { except: vec!["b".to_owned(), "**.a".to_owned()], ..none() }, true),
            (Conditions { except: vec!["b".to_owned(), "a".to_owned()], ..none() }, false),
        ] {
            let found = Checks::new(&conditions, &RegexCompiler::new(&RegexCache::new()))
                .unwrap()
                .match_all(&request, &mut MatchBudget::default());
            assert_eq!(found, Ok(hold), "{conditions:?}");
        }
        let apart =
            MatchRequest { listen_address: ListenAddress { is_dedicated: true, ..request.listen_address }, ..request };
        let own = Conditions { addresses: Some(vec![[192, 0, 2, 1].into()]), ..none() };
        for (conditions, hold) in [(own, true), (none(), false)] {
            let found = Checks::new(&conditions, &RegexCompiler::new(&RegexCache::new()))
                .unwrap()
                .match_all(&apart, &mut MatchBudget::default());
            assert_eq!(found, Ok(hold), "{conditions:?} where only those answer that name the address");
        }
        let wrong = Conditions { headers: pattern("a", "("), ..none() };
        assert!(Checks::new(&wrong, &RegexCompiler::new(&RegexCache::new())).is_none());
    }
}
