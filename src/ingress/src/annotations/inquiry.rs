//! `auth-url` and what belongs to it: another service that decides on each request. Pure.

use proxy::{Inquiry, Protocol, has_known_variables};

use super::{Outcome, is_token, list, put};
use crate::hosts::LONGEST;

/// Each request is asked about, over connections that are kept as others are.
const NEEDLESS: [&str; 7] = [
    "auth-cache-key",
    "auth-cache-duration",
    "auth-keepalive",
    "auth-keepalive-requests",
    "auth-keepalive-share-vars",
    "auth-keepalive-timeout",
    "auth-always-set-cookie",
];
const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

/// The annotations as they are read, one after another.
pub(super) struct Parts {
    asked: Option<Asked>,
    method: String,
    told: Vec<String>,
    sign_in: Option<String>,
    /// Of the sign-in's address: where people come back to.
    back: String,
}

/// Who decides.
#[derive(Debug)]
pub(crate) struct Asked {
    /// Without a backend.
    pub(crate) inquiry: Inquiry,
    /// Namespace and name, if it is named as a Service.
    pub(crate) service: Option<(String, String)>,
    pub(crate) port: u16,
    /// The namespace of the Middleware that names it, if one does; its own, if it decides for all Ingresses.
    pub(crate) home: Option<String>,
}

impl Default for Parts {
    fn default() -> Self {
        Self { asked: None, method: "GET".to_owned(), told: Vec::new(), sign_in: None, back: "rd".to_owned() }
    }
}

impl Parts {
    /// One that is [`Outcome::Wrong`] shuts the door: without it others might come in, or pass for others.
    pub(super) fn take(&mut self, name: &str, value: &str) -> Outcome {
        match name {
            "auth-url" => put(&mut self.asked, Asked::at(value).map(Some)),
            "auth-method" => put(&mut self.method, METHODS.contains(&value).then(|| value.to_owned())),
            "auth-response-headers" => {
                let names: Vec<String> = list(value).map(str::to_owned).collect();
                put(&mut self.told, names.iter().all(|name| is_token(name)).then_some(names))
            }
            "auth-signin" => put(&mut self.sign_in, has_known_variables(value).then(|| Some(value.to_owned()))),
            "auth-signin-redirect-param" => put(&mut self.back, is_token(value).then(|| value.to_owned())),
            _ if NEEDLESS.contains(&name) => Outcome::Taken,
            _ => Outcome::Unknown,
        }
    }

    pub(super) fn join(self) -> Option<Asked> {
        let mut asked = self.asked?;
        let (method, told) = (self.method, self.told);
        let sign_in = self.sign_in.map(|place| returning(place, &self.back));
        asked.inquiry = Inquiry { method, told, sign_in, ..asked.inquiry };
        Some(asked)
    }
}

impl Asked {
    /// Reads `http://NAME.NAMESPACE.svc:4180/path`, or a host that rk itself serves.
    pub(crate) fn at(url: &str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://").filter(|_| has_known_variables(url))?;
        let (protocol, port) = match scheme {
            "http" => (Protocol::Http, 80),
            "https" => (Protocol::Https, 443),
            _ => return None,
        };
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) => (host, port.parse().ok()?),
            None => (authority, port),
        };
        if host.is_empty() || host.len() > LONGEST || host.contains(['@', ':', '#']) {
            return None;
        }
        let mut labels = host.split('.');
        let service = match (labels.next(), labels.next(), labels.next()) {
            (Some(name), Some(namespace), Some("svc")) => Some((namespace.to_owned(), name.to_owned())),
            _ => None,
        };
        let target = if target.starts_with('/') { target.to_owned() } else { format!("/{target}") };
        let inquiry = Inquiry {
            backend: None,
            protocol,
            host: host.to_owned(),
            target,
            method: "GET".to_owned(),
            heard: Vec::new(),
            told: Vec::new(),
            sign_in: None,
            speaks: false,
        };
        Some(Self { inquiry, service, port, home: None })
    }
}

/// The address of the sign-in, which learns where to send people back to, unless it says so itself.
fn returning(place: String, parameter: &str) -> String {
    let query = place.split_once('?').map(|(_, query)| query);
    let mut names = query.unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    if names.any(|(name, value)| name == parameter && !value.is_empty()) {
        return place;
    }
    let before = if query.is_some() { '&' } else { '?' };
    format!("{place}{before}{parameter}=$pass_access_scheme://$http_host$escaped_request_uri")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_decides_is_a_service_or_a_host() {
        let read = |url| {
            let asked = Asked::at(url)?;
            Some((asked.service.map(|(namespace, name)| format!("{namespace}/{name}")), asked.port, asked.inquiry))
        };
        let (service, port, inquiry) = read("http://proxy.auth.svc.cluster.local:4180/oauth2/auth").unwrap();
        assert_eq!((service.as_deref(), port, inquiry.target.as_str()), (Some("auth/proxy"), 4180, "/oauth2/auth"));
        assert_eq!((inquiry.host.as_str(), inquiry.protocol), ("proxy.auth.svc.cluster.local", Protocol::Http));
        let (service, port, inquiry) = read("https://$host?x=$request_uri").unwrap();
        assert_eq!((service, port, inquiry.protocol), (None, 443, Protocol::Https));
        assert_eq!((inquiry.host.as_str(), inquiry.target.as_str()), ("$host", "/?x=$request_uri"));
        for url in ["", "auth", "ftp://a/", "http://", "http://a@b/", "http://a:x/", "http://$cookie_a/"] {
            assert!(Asked::at(url).is_none(), "{url}");
        }
    }

    #[test]
    fn people_come_back_from_the_sign_in() {
        let back = "$pass_access_scheme://$http_host$escaped_request_uri";
        for (place, wanted) in [
            ("https://a/start", format!("https://a/start?rd={back}")),
            ("https://a/start?x=1", format!("https://a/start?x=1&rd={back}")),
            ("https://a/start?rd=$escaped_request_uri", "https://a/start?rd=$escaped_request_uri".to_owned()),
        ] {
            assert_eq!(returning(place.to_owned(), "rd"), wanted);
            assert!(has_known_variables(&wanted));
        }
    }
}
