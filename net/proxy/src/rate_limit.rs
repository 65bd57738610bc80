//! Per-client rate limiting. Each node counts separately, and an IPv6 /64 counts as one client.
//!
//! The algorithm is GCRA: for each client it stores when the next request is due at a steady rate, and the burst says
//! how early it may come. The table is bounded; if too many clients are active, some are forgotten.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{IpAddr, Ipv6Addr};

use http::HeaderMap;
use parking_lot::Mutex;

use super::early_response::{ClientConnection, cidrs_contain, client_address};
use super::table::{Limit, Options};

/// There is one entry per client and limit.
const MAX_ENTRIES: usize = 1 << 16;
const SECOND: u64 = 1_000_000_000;
const PRUNE_INTERVAL: u64 = 60 * SECOND;

#[derive(Default)]
pub(crate) struct RateLimiter(Mutex<Clients>);

#[derive(Default)]
struct Clients {
    due: HashMap<u64, u64>,
    /// When the clients that are no longer limited were last removed.
    pruned: u64,
}

impl RateLimiter {
    /// Returns the limit that the request exceeds, or else counts the request. `now` is in nanoseconds.
    pub(crate) fn exceeded<'o>(
        &self,
        owner: &str,
        options: &'o Options,
        (visitor, headers): (&ClientConnection, &HeaderMap),
        now: u64,
    ) -> Option<&'o Limit> {
        let client = client_address(visitor, headers);
        if cidrs_contain(&options.rate_limit_exemptions, client) {
            return None;
        }
        let client = client_network(client.ip().to_canonical());
        options.rate_limits.iter().enumerate().find_map(|(at, limit)| {
            let mut hasher = DefaultHasher::new();
            (owner, at, client).hash(&mut hasher);
            (!self.admits(hasher.finish(), limit, now)).then_some(limit)
        })
    }

    fn admits(&self, client: u64, limit: &Limit, now: u64) -> bool {
        let apart = u64::from(limit.seconds.max(1)) * SECOND / u64::from(limit.requests.max(1));
        let early = apart.saturating_mul(u64::from(limit.burst));
        let mut clients = self.0.lock();
        let Clients { due: all, pruned } = &mut *clients;
        let is_full = all.len() >= MAX_ENTRIES && !all.contains_key(&client);
        if is_full || now > *pruned + PRUNE_INTERVAL {
            *pruned = now;
            all.retain(|_, due| *due > now);
            if is_full && all.len() >= MAX_ENTRIES / 2 {
                // Otherwise every new client would scan the whole table.
                all.clear();
            }
            all.shrink_to_fit();
        }
        let due = all.entry(client).or_default();
        let admits = *due <= now.saturating_add(early);
        if admits {
            *due = (*due).max(now) + apart;
        }
        admits
    }
}

/// The client key of an address: the address for IPv4, its /64 for IPv6.
pub(crate) fn client_network(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => ip,
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 64)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn visitor(address: &str) -> ClientConnection {
        ClientConnection::at(address.parse::<IpAddr>().unwrap())
    }

    #[test]
    fn limits_each_client_separately() {
        let limit = Limit { requests: 2, seconds: 1, burst: 3, status: 503 };
        let unlimited = vec!["192.0.2.9/32".parse().unwrap()];
        let options = Options { rate_limits: vec![limit], rate_limit_exemptions: unlimited, ..Options::default() };
        let (limits, none) = (RateLimiter::default(), HeaderMap::new());
        let count = |address: &str, now: u64| {
            let visitor = visitor(address);
            (0..9).take_while(|_| limits.exceeded("shop/web", &options, (&visitor, &none), now).is_none()).count()
        };
        assert_eq!((count("192.0.2.1", SECOND), count("192.0.2.1", SECOND)), (4, 0));
        assert_eq!((count("192.0.2.1", 2 * SECOND), count("192.0.2.2", SECOND), count("192.0.2.9", SECOND)), (2, 4, 9));
        assert_eq!(
            (count("2001:db8::1", SECOND), count("2001:db8::2", SECOND), count("2001:db9::1", SECOND)),
            (4, 0, 4)
        );
    }

    #[test]
    fn the_table_is_bounded() {
        let (limits, limit) = (RateLimiter::default(), Limit { requests: 1, seconds: 60, burst: 0, status: 503 });
        for client in 0..=(2 * MAX_ENTRIES as u64) {
            assert!(limits.admits(client, &limit, 1));
        }
        assert!(limits.0.lock().due.len() <= MAX_ENTRIES);
        assert!(
            (1..1000).all(|client| limits.admits(client, &limit, 1)) && limits.admits(0, &limit, 2 * PRUNE_INTERVAL)
        );
        assert!(limits.0.lock().due.capacity() < 10);
    }
}
