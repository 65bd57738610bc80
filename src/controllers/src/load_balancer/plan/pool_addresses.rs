//! Assigns addresses from the pool.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use client::ObjectKey;
use k8s_openapi::api::core::v1::Service;
use objects::load_balancers::{self as shared, REASON_POOL_ADDRESS};

use super::{AddressAllocator, Assignment, FAMILIES, conflict};
use crate::load_balancer::problem::AssignmentProblem;
use crate::load_balancer::requested_ips::{is_request_binding, requested_addresses};
use crate::load_balancer::sharing::{may_share, sharing_group};

impl<'a> AddressAllocator<'_, 'a> {
    pub(super) fn record_pool_addresses(&mut self, service: &'a Service, ips: &[IpAddr]) {
        self.record(service, ips);
        for ip in ips {
            self.tenants.entry(*ip).or_default().entry(namespace_of(service)).or_default().push(service);
        }
    }

    /// A Service on the address that does not share it with this Service.
    pub(super) fn sharing_conflict(&self, service: &Service, ip: IpAddr) -> Option<AssignmentProblem> {
        // Within a namespace, distinct ports are enough.
        let others = self.tenants.get(&ip)?.iter().filter(|(namespace, _)| **namespace != namespace_of(service));
        let other = others.flat_map(|(_, tenants)| tenants).find(|other| !may_share(service, other))?;
        Some(AssignmentProblem::NotShared(ip, ObjectKey::of(*other)))
    }

    pub(super) fn assign_pool_addresses(&mut self, service: &'a Service) -> Assignment {
        let (mut given, mut why) = (Vec::new(), None);
        for is_ipv4 in FAMILIES {
            match self.pool_address(service, is_ipv4) {
                Some(Ok(ip)) => given.push(ip),
                Some(Err(conflict)) => why = why.or(Some(conflict)),
                None => {}
            }
        }
        if given.is_empty() {
            return Assignment::Unassigned(why.unwrap_or(AssignmentProblem::PoolExhausted));
        }
        self.record_pool_addresses(service, &given);
        if let Some(group) = sharing_group(service) {
            for ip in &given {
                self.shared_addresses.entry((group.clone(), ip.is_ipv4())).or_insert(*ip);
            }
        }
        Assignment::Addresses(given, REASON_POOL_ADDRESS, Vec::new())
    }

    /// The address of the Service's sharing group, if its ports are free there.
    fn shared_address(&self, service: &Service, is_ipv4: bool) -> Option<IpAddr> {
        let ip = *self.shared_addresses.get(&(sharing_group(service)?, is_ipv4))?;
        self.pool_conflict(service, ip).is_none().then_some(ip)
    }

    /// Why the Service cannot have the pool address. Services with different ports may share it.
    fn pool_conflict(&self, service: &Service, ip: IpAddr) -> Option<AssignmentProblem> {
        let port_conflict = || conflict(&self.port_holders(service), ip, &ObjectKey::of(service));
        self.sharing_conflict(service, ip).or_else(port_conflict)
    }

    /// An address from the pool; `None` if the Service does not use that IP family.
    fn pool_address(&mut self, service: &Service, is_ipv4: bool) -> Option<Result<IpAddr, AssignmentProblem>> {
        let pool = self.view.pool;
        let any: IpAddr = if is_ipv4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        if !shared::has_family_of(service, any) {
            return None;
        }
        let requested = requested_addresses(service).into_iter().find(|ip| ip.is_ipv4() == is_ipv4);
        let is_available = |ip: &IpAddr| pool.contains(*ip) && self.pool_conflict(service, *ip).is_none();
        let requested = requested.filter(|ip| is_request_binding(service) || is_available(ip));
        Some(match requested {
            Some(ip) if !pool.contains(ip) => Err(AssignmentProblem::OutsidePool(ip)),
            Some(ip) => self.pool_conflict(service, ip).map_or(Ok(ip), Err),
            None if pool.addresses(is_ipv4).next().is_none() => {
                Err(AssignmentProblem::FamilyNotInPool(if is_ipv4 { "IPv4" } else { "IPv6" }))
            }
            None => {
                let mut kept = self.kept.get(&ObjectKey::of(service)).into_iter().flatten().copied();
                let kept = kept.find(|ip| ip.is_ipv4() == is_ipv4);
                let kept = kept.or_else(|| self.shared_address(service, is_ipv4));
                let Self { untried, used, reserved, .. } = self;
                let free = || {
                    let untried = &mut untried[usize::from(!is_ipv4)];
                    untried.find(|ip| !used.contains(ip) && !reserved.contains(ip))
                };
                kept.or_else(free).ok_or(AssignmentProblem::PoolExhausted)
            }
        })
    }
}

fn namespace_of(service: &Service) -> &str {
    service.metadata.namespace.as_deref().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use crate::load_balancer::plan::tests::*;

    #[test]
    fn conflict_check_is_not_quadratic() {
        let mut services: Vec<_> = (0..500).map(|at| service(&format!("s{at}"), 80, json!({}))).collect();
        services.push(service("both", 80, json!({"spec": {"ports": [{"port": 80}, {"port": 443}]}})));
        let pool = AddressPool::parse(["198.51.100.0/22"]).unwrap();
        let view = ClusterSnapshot { services: &services, slices: &[], nodes: &[], pool: &pool, pod_cidrs: &[] };
        let mut book = AddressAllocator::new(&view, &services.iter().collect::<Vec<_>>());
        for service in &services {
            assert!(matches!(book.assign_pool_addresses(service), Assignment::Addresses(..)));
        }
        assert_eq!((book.port_holders(&services[0]).len(), book.port_holders(&services[500]).len()), (1, 2));
        assert_eq!(book.holders[&("TCP".to_owned(), 80)].len(), 501);
        let [four, _] = &mut book.untried;
        assert_eq!(four.next(), Some([198, 51, 101, 246].into()), "no address is looked at again");
    }

    #[test]
    fn every_service_has_an_address_of_the_pool_and_keeps_it() {
        let requesting = |ip: &str| json!({"metadata": {"annotations": {"metallb.universe.tf/loadBalancerIPs": ip}}});
        let services = [
            service("a", 80, json!({})),
            service("b", 80, served("192.0.2.11", REASON_POOL_ADDRESS)),
            service("c", 80, requesting("192.0.2.10")),
            service("d", 443, requesting("192.0.2.11")),
            service("e", 80, requesting("192.0.2.11")),
            service("f", 80, requesting("192.0.2.99")),
            service("g", 80, json!({})),
        ];
        let shares = assignments(&services, &[node("n", "192.0.2.12", json!({}))], "192.0.2.10-192.0.2.13");
        let of = |name: &str| shares[name].as_str();
        assert_eq!([of("a"), of("b"), of("c"), of("d")], ["192.0.2.13", "192.0.2.11", "192.0.2.10", "192.0.2.11"]);
        assert_eq!(of("e"), "port 80/TCP of 192.0.2.11 is already used by Service n/b");
        assert_eq!(of("f"), "192.0.2.99 is not in --load-balancer-pool");
        assert_eq!(of("g"), "no free addresses are left in --load-balancer-pool");
    }

    #[test]
    fn request_for_another_load_balancer_is_followed_if_possible() {
        let requesting = |ip: &str| json!({"metadata": {"annotations": {"kube-vip.io/loadbalancerIPs": ip}}});
        let services = [
            service("a", 80, requesting("192.0.2.99")),
            service("b", 80, requesting("198.51.100.1")),
            service("c", 80, requesting("198.51.100.1")),
        ];
        let shares = assignments(&services, &two_nodes(), "198.51.100.1-198.51.100.3");
        assert_eq!(["a", "b", "c"].map(|name| shares[name].as_str()), ["198.51.100.2", "198.51.100.1", "198.51.100.3"]);
    }

    #[test]
    fn requesting_whole_pool_gets_one_address() {
        let all = json!({"spec": {"loadBalancerIP": "198.51.100.1,198.51.100.2,198.51.100.3"}});
        let services = [service("greedy", 80, all), service("web", 80, json!({}))];
        let shares = assignments(&services, &two_nodes(), "198.51.100.1-198.51.100.3");
        assert_eq!((shares["greedy"].as_str(), shares["web"].as_str()), ("198.51.100.1", "198.51.100.2"));
    }

    #[test]
    fn sharing_across_namespaces_requires_opt_in() {
        let pool = "198.51.100.1-198.51.100.3";
        let sharing_service = |namespace: &str, key: &str, more: Value| {
            let annotations = json!({"metallb.io/loadBalancerIPs": "198.51.100.1", "metallb.io/allow-shared-ip": key});
            let mut extra = json!({"metadata": {"namespace": namespace, "annotations": annotations}});
            merge(&mut extra, more);
            extra
        };
        let local = |app: &str| json!({"spec": {"externalTrafficPolicy": "Local", "selector": {"app": app}}});
        for (one, other, shared) in [
            (sharing_service("a", "", json!({})), sharing_service("b", "", json!({})), false),
            (sharing_service("a", "k", json!({})), sharing_service("b", "", json!({})), false),
            (sharing_service("a", "k", json!({})), sharing_service("b", "other", json!({})), false),
            (sharing_service("a", "k", json!({})), sharing_service("b", "k", json!({})), true),
            (sharing_service("a", "k", local("x")), sharing_service("b", "k", local("y")), false),
            (sharing_service("a", "k", local("x")), sharing_service("b", "k", local("x")), true),
            (sharing_service("a", "", json!({})), sharing_service("a", "", json!({})), true),
        ] {
            let given = assignments(&[service("one", 80, one), service("two", 443, other)], &two_nodes(), pool);
            assert_eq!(given["one"], "198.51.100.1");
            assert_eq!(given["two"] == "198.51.100.1", shared, "{given:?}");
            assert!(shared || given["two"].starts_with("198.51.100.1 belongs to Service a/one"), "{given:?}");
        }
    }

    #[test]
    fn same_sharing_key_shares_address_if_ports_differ() {
        let key = |key: &str| json!({"metadata": {"annotations": {"metallb.universe.tf/allow-shared-ip": key}}});
        let mut local = key("dns");
        merge(&mut local, json!({"spec": {"externalTrafficPolicy": "Local", "selector": {"app": "x"}}}));
        let mut services = vec![
            service("a", 53, key("dns")),
            service("b", 80, key("dns")),
            service("c", 80, key("dns")),
            service("d", 81, key("web")),
            service("e", 82, local),
        ];
        let first = assignments(&services, &two_nodes(), "198.51.100.1-198.51.100.9");
        let of = |name: &str| first[name].clone();
        assert_eq!([of("a"), of("b")], ["198.51.100.1", "198.51.100.1"]);
        assert_eq!([of("c"), of("d"), of("e")], ["198.51.100.2", "198.51.100.3", "198.51.100.4"]);
        for one in &mut services {
            let mut object = serde_json::to_value(&**one).unwrap();
            merge(&mut object, served(&first[one.metadata.name.as_ref().unwrap()], REASON_POOL_ADDRESS));
            *one = Arc::new(serde_json::from_value(object).unwrap());
        }
        assert_eq!(
            assignments(&services, &two_nodes(), "198.51.100.1-198.51.100.9"),
            first,
            "they keep what they have"
        );
    }
}
