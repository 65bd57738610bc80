//! What a request must have beside host and path, for routes that ask for it. Pure.

use std::net::{IpAddr, Ipv4Addr};

use http::HeaderMap;
use ipnet::IpNet;
use regex_lite::Regex;

use super::path;
use super::patterns::Press;
use super::table::{Conditions, Value};
use super::work::{READING, TooLong, Work};

/// The header by whose name a route asks for hosts: what it says is held against the host as routes have it, without a port, however the
/// client has named it.
pub const HOST: &str = "host";
/// What a route that asks for clients' addresses asks for as well: nodes of earlier versions, which know nothing of those, look for a header
/// that nobody can send, and let nobody in.
pub const CLIENT: &str = "client address";

/// The address that a client came to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spot {
    pub(crate) ip: IpAddr,
    /// Only those answer there that name it.
    pub(crate) apart: bool,
}

impl Default for Spot {
    fn default() -> Self {
        Self { ip: Ipv4Addr::UNSPECIFIED.into(), apart: false }
    }
}

impl Spot {
    /// Whether one with these addresses answers here.
    pub(crate) fn is_for(&self, addresses: Option<&[IpAddr]>) -> bool {
        addresses.map_or(!self.apart, |addresses| addresses.contains(&self.ip))
    }
}

/// What a route is looked up by; host and path in the form of [`path`].
#[derive(Clone, Copy)]
pub(crate) struct Question<'a> {
    pub(crate) host: &'a str,
    pub(crate) path: &'a str,
    pub(crate) port: Option<u16>,
    pub(crate) spot: Spot,
    /// Who asks.
    pub(crate) client: IpAddr,
    pub(crate) secure: bool,
    pub(crate) method: &'a str,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) query: Option<&'a str>,
}

enum Check {
    Exact(String),
    /// With its weight.
    Pattern(Regex, usize),
}

impl Check {
    fn new(value: &Value, press: &Press<'_>) -> Option<Self> {
        Some(match value {
            Value::Exact(text) => Self::Exact(text.clone()),
            Value::Pattern(pattern) => {
                let (regex, weight) = press.whole(pattern)?;
                Self::Pattern(regex, weight)
            }
        })
    }

    fn weight(&self) -> usize {
        match self {
            Self::Exact(_) => READING,
            Self::Pattern(_, weight) => *weight,
        }
    }

    fn holds(&self, text: &str) -> bool {
        match self {
            Self::Exact(wanted) => wanted == text,
            Self::Pattern(pattern, _) => pattern.is_match(text),
        }
    }

    /// Whether it holds for a header of that name.
    fn holds_for_header(&self, name: &str, question: &Question<'_>, work: &mut Work) -> Result<bool, TooLong> {
        if name == CLIENT {
            return Ok(true);
        }
        if name == HOST {
            work.take(question.host.len(), self.weight())?;
            return Ok(self.holds(question.host));
        }
        for value in question.headers.get_all(name) {
            work.take(value.len(), self.weight())?;
            if value.to_str().is_ok_and(|text| self.holds(text)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether it holds for a parameter of the query; the first of several counts.
    fn holds_for_parameter(&self, name: &str, question: &Question<'_>, work: &mut Work) -> Result<bool, TooLong> {
        let Some(query) = question.query else { return Ok(false) };
        work.take(query.len(), READING)?;
        let mut pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let Some((_, value)) = pairs.find(|(key, _)| *key == name) else { return Ok(false) };
        work.take(value.len(), self.weight())?;
        Ok(self.holds(&path::decoded(value)))
    }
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
}

impl Checks {
    /// `None`: a pattern cannot be used.
    pub(crate) fn new(conditions: &Conditions, press: &Press<'_>) -> Option<Self> {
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
        })
    }

    pub(crate) fn hold(&self, question: &Question<'_>, work: &mut Work) -> Result<bool, TooLong> {
        let is_here = self.port == question.port
            && question.spot.is_for(self.addresses.as_deref())
            && self.secure.is_none_or(|secure| secure == question.secure)
            && self.method.as_deref().is_none_or(|method| method == question.method);
        if !is_here {
            return Ok(false);
        }
        if !self.from.is_empty() {
            work.take(self.from.len(), READING)?;
            if !self.from.iter().any(|range| range.contains(&question.client)) {
                return Ok(false);
            }
        }
        for host in &self.except {
            work.take(host.len(), READING)?;
            if path::is_host(host, question.host) {
                return Ok(false);
            }
        }
        for (name, check) in &self.headers {
            if !check.holds_for_header(name, question, work)? {
                return Ok(false);
            }
        }
        for (name, check) in &self.query {
            if !check.holds_for_parameter(name, question, work)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::super::patterns::Known;
    use super::*;
    use http::HeaderValue;

    #[test]
    fn all_conditions_must_hold() {
        let mut headers = HeaderMap::new();
        headers.insert("version", HeaderValue::from_static("two"));
        let question = Question {
            host: "a",
            path: "/",
            port: None,
            spot: Spot { ip: [192, 0, 2, 1].into(), apart: false },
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
            let found =
                Checks::new(&conditions, &Press::new(&Known::new())).unwrap().hold(&question, &mut Work::default());
            assert_eq!(found, Ok(hold), "{conditions:?}");
        }
        let apart = Question { spot: Spot { apart: true, ..question.spot }, ..question };
        let own = Conditions { addresses: Some(vec![[192, 0, 2, 1].into()]), ..none() };
        for (conditions, hold) in [(own, true), (none(), false)] {
            let found =
                Checks::new(&conditions, &Press::new(&Known::new())).unwrap().hold(&apart, &mut Work::default());
            assert_eq!(found, Ok(hold), "{conditions:?} where only those answer that name the address");
        }
        let wrong = Conditions { headers: pattern("a", "("), ..none() };
        assert!(Checks::new(&wrong, &Press::new(&Known::new())).is_none());
    }
}
