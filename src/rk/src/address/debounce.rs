//! Debounces address changes. The node changes its address only after the current one has been missing for longer than
//! a link flap or DHCP renewal takes. Time is a parameter.

use super::AddressSource;
use super::interfaces::{Family, HostAddresses};
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;

/// How long the address may be missing before the node picks another.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(7);

#[derive(Debug)]
pub(super) struct AddressTracker {
    source: AddressSource,
    current: IpAddr,
    /// The interface that has, or last had, the address.
    interface: Option<String>,
    had_subnet: bool,
    missing_since: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Wait for the next change.
    Wait,
    /// Wait for the next change, at most until this time.
    RecheckAt(Instant),
    Move(IpAddr),
}

impl AddressTracker {
    pub(super) fn new(source: AddressSource, current: IpAddr) -> Self {
        Self { source, current, interface: None, had_subnet: false, missing_since: None }
    }

    pub(super) fn evaluate(&mut self, seen: &HostAddresses, now: Instant) -> Step {
        if seen.has(self.current) {
            self.interface = seen.interface_of(self.current).map(str::to_owned);
            (self.had_subnet, self.missing_since) = (!seen.has_no_subnet(self.current), None);
            return Step::Wait;
        }
        let until = *self.missing_since.get_or_insert(now) + GRACE_PERIOD;
        if now < until {
            return Step::RecheckAt(until);
        }
        // A virtual IP stays on the interface when the host loses its DHCP lease.
        let interface = self.interface.as_deref();
        let is_virtual =
            |ip: &IpAddr| self.had_subnet && seen.has_no_subnet(*ip) && seen.interface_of(*ip) == interface;
        match seen.next(&self.source, interface, Family::of(self.current)).filter(|ip| !is_virtual(ip)) {
            Some(next) => {
                (self.current, self.missing_since) = (next, None);
                Step::Move(next)
            }
            None => Step::Wait,
        }
    }

    /// The configured address, if no interface has it.
    pub(super) fn missing(&self, seen: &HostAddresses) -> Option<IpAddr> {
        match self.source {
            AddressSource::Address(ip) if !seen.has(ip) => Some(ip),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: [u8; 4] = [10, 0, 0, 1];
    const NEW: [u8; 4] = [10, 0, 0, 2];

    fn seen(addresses: &[[u8; 4]]) -> HostAddresses {
        let held: Vec<_> = addresses.iter().map(|ip| ("eth0".to_owned(), IpAddr::from(*ip))).collect();
        HostAddresses {
            default_route_sources: held.first().map(|(_, ip)| *ip).into_iter().collect(),
            addresses: held,
            ..HostAddresses::default()
        }
    }

    #[test]
    fn does_not_move_to_a_virtual_ip_that_remains() {
        let (own, vip, start) = ([10, 0, 0, 5], [10, 0, 0, 100], Instant::now());
        let mut tracker = AddressTracker::new(AddressSource::Route, own.into());
        tracker.evaluate(&seen(&[own]), start);
        let left = HostAddresses { subnets: [(vip.into(), IpAddr::from(vip).into())].into(), ..seen(&[vip]) };
        tracker.evaluate(&left, start);
        assert_eq!(tracker.evaluate(&left, start + GRACE_PERIOD), Step::Wait);
    }

    #[test]
    fn ignores_a_brief_address_loss() {
        let now = Instant::now();
        let mut keeper = AddressTracker::new(AddressSource::Route, OLD.into());
        assert_eq!(keeper.evaluate(&seen(&[OLD]), now), Step::Wait);
        assert_eq!(keeper.evaluate(&seen(&[]), now), Step::RecheckAt(now + GRACE_PERIOD));
        assert_eq!(keeper.evaluate(&seen(&[NEW]), now + GRACE_PERIOD / 2), Step::RecheckAt(now + GRACE_PERIOD));
        assert_eq!(keeper.evaluate(&seen(&[NEW, OLD]), now + GRACE_PERIOD / 2), Step::Wait);
        assert_eq!(
            keeper.evaluate(&seen(&[NEW]), now + GRACE_PERIOD),
            Step::RecheckAt(now + GRACE_PERIOD * 2),
            "it counts anew"
        );
    }

    #[test]
    fn moves_once_and_waits_while_there_is_no_address() {
        let now = Instant::now();
        let mut keeper = AddressTracker::new(AddressSource::Route, OLD.into());
        keeper.evaluate(&seen(&[OLD]), now);
        keeper.evaluate(&seen(&[]), now);
        assert_eq!(keeper.evaluate(&seen(&[]), now + GRACE_PERIOD), Step::Wait);
        assert_eq!(keeper.evaluate(&seen(&[NEW]), now + GRACE_PERIOD * 9), Step::Move(NEW.into()));
        assert_eq!(keeper.evaluate(&seen(&[NEW]), now + GRACE_PERIOD * 9), Step::Wait);
    }

    #[test]
    fn configured_address_is_kept_and_reported_missing() {
        let now = Instant::now();
        let mut keeper = AddressTracker::new(AddressSource::Address(OLD.into()), OLD.into());
        keeper.evaluate(&seen(&[NEW]), now);
        assert_eq!(keeper.evaluate(&seen(&[NEW]), now + GRACE_PERIOD), Step::Wait);
        assert_eq!(keeper.missing(&seen(&[NEW])), Some(OLD.into()));
        assert_eq!(keeper.missing(&seen(&[NEW, OLD])), None);
    }
}
