//! Which of the Gateways' listeners for HTTPS a request is for. Clients use one connection for all hosts of its certificate: who asks
//! there for a host of another listener is told to come by a connection of its own (RFC 9110 section 15.5.20). Pure.

use http::HeaderMap;

use super::conditions::Question;
use super::gate::Visitor;
use super::router::Router;
use super::table::{PathRule, Route};

/// They are in the table as routes for no path.
#[derive(Default)]
pub(crate) struct Doors(Router);

impl Doors {
    pub(crate) fn new(routes: &[Route]) -> Self {
        let is_door = |route: &&Route| matches!(&route.path, PathRule::Exact(path) if path.is_empty());
        Self(Router::default().next(routes.iter().filter(is_door).cloned().collect()))
    }

    /// Whether the visitor's connection was made for another listener than the host's. Trusted proxies have one connection for all
    /// their clients, and some clients name no host at first.
    pub(crate) fn mistaken(&self, visitor: &Visitor, host: &str) -> bool {
        let named = visitor.named.as_deref().filter(|named| *named != host && !visitor.trusted);
        let Some(named) = named else { return false };
        let [first, now] = [named, host].map(|host| self.find(visitor, host));
        first.zip(now).is_some_and(|(first, now)| first.host != now.host)
    }

    /// The listener that has a host.
    fn find(&self, visitor: &Visitor, host: &str) -> Option<&Route> {
        let question = Question {
            host,
            path: "",
            port: visitor.port,
            spot: visitor.spot,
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
    fn a_connection_is_for_the_hosts_of_one_listener() {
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
        let visitor = |named: Option<&str>| Visitor { named: named.map(Into::into), ..Visitor::at([192, 0, 2, 7]) };
        for (named, host, wanted) in [
            (Some("a.shop.example"), "b.shop.example", false),
            (Some("a.shop.example"), "pay.shop.example", true),
            (Some("pay.shop.example"), "a.shop.example", true),
            (Some("pay.shop.example"), "pay.shop.example", false),
            (Some("pay.shop.example"), "no.listener", false),
            (None, "pay.shop.example", false),
        ] {
            assert_eq!(Doors::new(&routes).mistaken(&visitor(named), host), wanted, "{named:?} {host}");
        }
        routes.push(route(None, ""));
        let doors = Doors::new(&routes);
        assert!(doors.mistaken(&visitor(Some("pay.shop.example")), "no.listener"), "there is one for all others");
        assert!(!doors.mistaken(&visitor(Some("a.b")), "no.listener"));
        let proxy = Visitor { trusted: true, ..visitor(Some("pay.shop.example")) };
        assert!(!doors.mistaken(&proxy, "a.shop.example"));
    }
}
