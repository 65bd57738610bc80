//! Matches a request to a Gateway HTTPS listener. Clients reuse a connection for all hosts in its certificate, so a
//! request for another listener's host gets 421 Misdirected Request (RFC 9110 section 15.5.20).

use http::HeaderMap;

use super::early_response::ClientConnection;
use super::match_conditions::MatchRequest;
use super::router::Router;
use super::table::{PathRule, Route};

/// The listeners, which the table represents as routes with an empty path.
#[derive(Default)]
pub(crate) struct ListenerIndex(Router);

impl ListenerIndex {
    pub(crate) fn new(routes: &[Route]) -> Self {
        let is_listener = |route: &&Route| matches!(&route.path, PathRule::Exact(path) if path.is_empty());
        Self(Router::default().rebuild(routes.iter().filter(is_listener).cloned().collect()))
    }

    /// Whether the connection's SNI name belongs to a different listener than `host`. Trusted proxies, which share a
    /// connection between clients, and clients without SNI are exempt.
    pub(crate) fn is_misdirected(&self, visitor: &ClientConnection, host: &str) -> bool {
        let named = visitor.sni.as_deref().filter(|named| *named != host && !visitor.trusted);
        let Some(named) = named else { return false };
        let [first, now] = [named, host].map(|host| self.find(visitor, host));
        first.zip(now).is_some_and(|(first, now)| first.host != now.host)
    }

    /// The listener for a host.
    fn find(&self, visitor: &ClientConnection, host: &str) -> Option<&Route> {
        let question = MatchRequest {
            host,
            path: "",
            port: visitor.port,
            listen_address: visitor.listen_address,
            client: visitor.address.ip(),
            secure: visitor.secure,
            method: "",
            headers: &HeaderMap::new(),
            query: None,
        };
        self.0.find(&question).ok()?.map(|entry| &entry.route)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{Conditions, Protocol};
    use std::sync::Arc;

    #[test]
    fn connection_only_serves_hosts_of_its_listener() {
        let route = |host: Option<&str>, path: &str| Route {
            owner: "infra/main".to_owned(),
            host: host.map(str::to_owned),
            path: PathRule::Exact(path.to_owned()),
            backend: String::new(),
            protocol: Protocol::Http,
            options: Arc::default(),
            canary: None,
            conditions: Conditions { secure: Some(true), ..Conditions::default() },
            part: None,
        };
        let mut routes = vec![
            route(Some("**.shop.example"), ""),
            route(Some("pay.shop.example"), ""),
            route(Some("no.listener"), "/"),
        ];
        let visitor = |named: Option<&str>| ClientConnection {
            sni: named.map(Into::into),
            ..ClientConnection::at([192, 0, 2, 7])
        };
        for (named, host, wanted) in [
            (Some("a.shop.example"), "b.shop.example", false),
            (Some("a.shop.example"), "pay.shop.example", true),
            (Some("pay.shop.example"), "a.shop.example", true),
            (Some("pay.shop.example"), "pay.shop.example", false),
            (Some("pay.shop.example"), "no.listener", false),
            (None, "pay.shop.example", false),
        ] {
            assert_eq!(ListenerIndex::new(&routes).is_misdirected(&visitor(named), host), wanted, "{named:?} {host}");
        }
        routes.push(route(None, ""));
        let index = ListenerIndex::new(&routes);
        assert!(index.is_misdirected(&visitor(Some("pay.shop.example")), "no.listener"), "there is one for all others");
        assert!(!index.is_misdirected(&visitor(Some("a.b")), "no.listener"));
        let proxy = ClientConnection { trusted: true, ..visitor(Some("pay.shop.example")) };
        assert!(!index.is_misdirected(&proxy, "a.shop.example"));
    }
}
