//! Assigns the IDs in the names of a Service's chains and in the keys of its endpoints.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::net::Ipv4Addr;

use crate::family::Address;
use crate::service::{Endpoint, ServicePort};

/// IDs of endpoint groups and of endpoints with session affinity. They are stable and never reused. A group's even ID
/// covers all endpoints of a Service port, and the next odd ID the local ones.
#[derive(Debug)]
pub(crate) struct StableIds<A: Address = Ipv4Addr> {
    pub(super) groups: IdAllocator<String>,
    pub(super) endpoints: IdAllocator<(u32, Endpoint<A>)>,
}

impl<A: Address> Default for StableIds<A> {
    fn default() -> Self {
        Self { groups: IdAllocator::default(), endpoints: IdAllocator::default() }
    }
}

#[derive(Debug)]
pub(super) struct IdAllocator<K> {
    assigned: HashMap<K, u32>,
    next: u32,
}

impl<K> Default for IdAllocator<K> {
    fn default() -> Self {
        Self { assigned: HashMap::new(), next: 0 }
    }
}

impl<K: Hash + Eq> IdAllocator<K> {
    pub(super) fn id_for(&mut self, name: K) -> u32 {
        let next = self.next;
        let number = *self.assigned.entry(name).or_insert(next);
        if number == next {
            self.next = next.wrapping_add(2);
        }
        number
    }
}

impl<A: Address> StableIds<A> {
    /// Drops the IDs of deleted Services and endpoints.
    pub(super) fn retain(&mut self, ports: &[ServicePort<A>]) {
        let alive: HashSet<&str> = ports.iter().map(|port| port.name.as_str()).collect();
        self.groups.assigned.retain(|name, _| alive.contains(name.as_str()));
        let groups = &self.groups.assigned;
        let sticky: HashSet<(u32, Endpoint<A>)> = ports
            .iter()
            .filter(|port| port.affinity.is_some())
            .filter_map(|port| groups.get(&port.name).map(|group| (*group, port)))
            .flat_map(|(group, port)| port.endpoints.iter().map(move |endpoint| (group, *endpoint)))
            .collect();
        self.endpoints.assigned.retain(|key, _| sticky.contains(key));
    }

    /// Drops the IDs that `old` uses and `new` does not.
    pub(crate) fn release(&mut self, old: &[ServicePort<A>], new: &[ServicePort<A>]) {
        let new: HashMap<&str, &ServicePort<A>> = new.iter().map(|port| (port.name.as_str(), port)).collect();
        for port in old {
            let Some(group) = self.groups.assigned.get(&port.name).copied() else { continue };
            let successor = new.get(port.name.as_str());
            if successor.is_none() {
                self.groups.assigned.remove(&port.name);
            }
            if port.affinity.is_some() {
                let sticky = successor.filter(|port| port.affinity.is_some());
                let sticky: HashSet<&Endpoint<A>> = sticky.into_iter().flat_map(|port| &port.endpoints).collect();
                for endpoint in port.endpoints.iter().filter(|endpoint| !sticky.contains(endpoint)) {
                    self.endpoints.assigned.remove(&(group, *endpoint));
                }
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn count(&self) -> usize {
        self.groups.assigned.len() + self.endpoints.assigned.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nft::model::{Data, SetName};
    use crate::nft::render::render;
    use crate::nft::render::tests::{A, inputs, vip_key, web};

    #[test]
    fn ids_are_stable_when_other_services_change() {
        let mut numbers = StableIds::default();
        let mut other = web(&[A]);
        other.name = "default/api:http".into();
        other.cluster_ip = Some(Ipv4Addr::new(10, 43, 0, 8));
        (other.external_ips, other.node_port) = (Vec::new(), None);
        render(&inputs(vec![other.clone(), web(&[A])]), &mut numbers);
        let alone = render(&inputs(vec![web(&[A])]), &mut numbers);
        assert_eq!(alone.sets[&SetName::Services][&vip_key()], Data::Goto("all-2".into()));
        let again = render(&inputs(vec![other, web(&[A])]), &mut numbers);
        assert!(again.chains.contains_key("all-4"), "a number is not given twice");
    }
}
