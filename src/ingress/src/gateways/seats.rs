//! Where a Gateway is reached, and what it shows backends. Where load balancers have a pool of addresses, a Gateway has one of its own:
//! that of a Service of type LoadBalancer, which is made for it. Nodes lead to their proxy what comes there.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use objects::gateway::{Gateway, Reference};
use objects::load_balancers::{OF_POOL, all_published, served_by};
use proxy::{Certificate, Conditions, PathRule, Protocol, Route};

use super::attach::form;
use super::entrances::apart;
use super::rules::Problem;
use super::{Door, Gateways, demands, names};
use crate::compile::Around;
use crate::pieces::{Addresses, Piece, Pieces};

pub(super) struct Seat {
    /// The addresses at which alone it answers; none: all of the nodes.
    pub(super) addresses: Option<Vec<IpAddr>>,
    /// Those that are nobody else's.
    pub(super) own: Vec<IpAddr>,
    /// A certificate for backends, with its name.
    pub(super) identity: Option<(String, Certificate)>,
    /// Why there is none.
    pub(super) problem: Option<Problem>,
}

/// The Service whose address a Gateway has, in its namespace.
pub fn entrance(gateway: &Gateway) -> Option<String> {
    gateway.metadata.uid.as_ref().map(|uid| format!("gateway-{uid}"))
}

/// The addresses that a Gateway asks for.
pub fn wishes(gateway: &Gateway) -> Vec<IpAddr> {
    demands::addresses(gateway).iter().filter_map(|ip| ip.parse().ok()).collect()
}

fn home(gateway: &Gateway) -> &str {
    gateway.metadata.namespace.as_deref().unwrap_or_default()
}

impl Gateways {
    /// Of each of them.
    pub(super) fn seats(&self, gateways: &[&Arc<Gateway>], around: &Around<'_>) -> Vec<Seat> {
        let own = |gateway: &&Arc<Gateway>| {
            let service = entrance(gateway).filter(|_| self.pool);
            let service = service.and_then(|name| (around.service)(home(gateway), &name));
            let service = service.filter(|service| served_by(service) == Some(OF_POOL));
            service.map(|service| all_published(&service)).unwrap_or_default()
        };
        let own: Vec<Vec<IpAddr>> = gateways.iter().map(own).collect();
        let taken: BTreeSet<IpAddr> = own.iter().flatten().copied().collect();
        let seat = |(gateway, own): (&&Arc<Gateway>, Vec<IpAddr>)| {
            let mut asked = wishes(gateway);
            asked.retain(|ip| own.contains(ip) || !taken.contains(ip));
            let is_anywhere = demands::addresses(gateway).is_empty();
            let addresses = if is_anywhere { self.pool.then(|| own.clone()) } else { Some(asked) };
            let (identity, problem) = match self.identity(gateway, around) {
                None => (None, None),
                Some(Ok(certificate)) => {
                    let name = format!("{}/{}", home(gateway), gateway.metadata.name.as_deref().unwrap_or_default());
                    (Some((name, certificate)), None)
                }
                Some(Err(problem)) => (None, Some(problem)),
            };
            Seat { addresses, own, identity, problem }
        };
        gateways.iter().zip(own).map(seat).collect()
    }

    /// What a Gateway shows backends that have to prove who they are.
    fn identity(&self, gateway: &Gateway, around: &Around<'_>) -> Option<Result<Certificate, Problem>> {
        let to: Reference = demands::client_certificate(gateway)?;
        Some(self.certificate(("Gateway", home(gateway)), &to, "InvalidClientCertificateRef", around))
    }
}

/// For nodes: hosts of listeners for HTTPS are the proxy's, whether or not something leads further. Where TLSRoutes have the same port,
/// clients of other hosts are hung up on. No request is for the path of these routes.
pub(super) fn received(doors: &[Door<'_>], around: &Around<'_>) -> Pieces {
    let route = |door: &Door<'_>| {
        let (namespace, name) = names(&door.gateway.metadata);
        let conditions = Conditions {
            port: apart(door.listener.port),
            addresses: door.seat.addresses.clone(),
            secure: Some(true),
            gateway: Some(namespace.clone()),
            clients: door.clients.clone(),
            ..Conditions::default()
        };
        let host = door.listener.hostname.as_deref().filter(|host| !host.is_empty());
        let route = Route {
            owner: format!("{namespace}/{name}"),
            host: host.map(|host| form(&host.to_ascii_lowercase())),
            path: PathRule::Exact(String::new()),
            backend: String::new(),
            protocol: Protocol::default(),
            options: Arc::default(),
            canary: None,
            conditions,
            part: None,
        };
        around.budgets.take(&namespace, &route, 0).then_some(route)
    };
    let open = doors.iter().filter(|door| door.refused.is_none() && door.listener.protocol == "HTTPS");
    let routes: Vec<Route> = open.filter_map(route).collect();
    if routes.is_empty() { Pieces::new() } else { Pieces::from([("listeners".to_owned(), Piece::Routes(routes))]) }
}

/// For nodes: what comes to addresses of Gateways is for the proxy.
pub(super) fn led(doors: &[Door<'_>]) -> Pieces {
    let mut addresses = Addresses::new();
    for door in doors.iter().filter(|door| door.refused.is_none()) {
        let seat = door.seat;
        for ip in seat.addresses.iter().flatten().filter(|ip| seat.own.contains(ip)) {
            let ports = addresses.entry(*ip).or_default();
            // Tunnels say where datagrams are wanted.
            if door.listener.protocol != "UDP" {
                ports.extend(u16::try_from(door.listener.port));
            }
        }
    }
    if addresses.is_empty() {
        Pieces::new()
    } else {
        Pieces::from([("addresses".to_owned(), Piece::Addresses(addresses))])
    }
}
