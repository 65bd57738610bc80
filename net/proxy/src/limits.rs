//! How often clients ask. Each node counts for itself, and whoever has all of an IPv6 network counts as one.
//!
//! Of a client there is one number: when his next request would be due if they came evenly. He may be early by what the limit's burst
//! allows. The table is bounded: where too many clients come at once, some are forgotten.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Mutex, PoisonError};

use http::HeaderMap;

use super::gate::{Visitor, client, contain};
use super::table::{Limit, Options};

/// Clients that are remembered, each for one limit.
const MOST: usize = 1 << 16;
const SECOND: u64 = 1_000_000_000;

#[derive(Default)]
pub(crate) struct Limits(Mutex<HashMap<u64, u64>>);

impl Limits {
    /// The limit that a request is beyond. One that may pass counts. `now` is in nanoseconds.
    pub(crate) fn exceeded<'o>(
        &self,
        owner: &str,
        options: &'o Options,
        (visitor, headers): (&Visitor, &HeaderMap),
        now: u64,
    ) -> Option<&'o Limit> {
        let client = client(visitor, headers);
        if contain(&options.unlimited, client) {
            return None;
        }
        let client = network(client.ip().to_canonical());
        options.limits.iter().enumerate().find_map(|(at, limit)| {
            let mut hasher = DefaultHasher::new();
            (owner, at, client).hash(&mut hasher);
            (!self.admits(hasher.finish(), limit, now)).then_some(limit)
        })
    }

    fn admits(&self, client: u64, limit: &Limit, now: u64) -> bool {
        let apart = u64::from(limit.seconds.max(1)) * SECOND / u64::from(limit.requests.max(1));
        let early = apart.saturating_mul(u64::from(limit.burst));
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() >= MOST && !all.contains_key(&client) {
            all.retain(|_, due| *due > now);
            if all.len() >= MOST / 2 {
                // Else each further client would take another look at all of them.
                all.clear();
            }
        }
        let due = all.entry(client).or_default();
        let admits = *due <= now.saturating_add(early);
        if admits {
            *due = (*due).max(now) + apart;
        }
        admits
    }
}

/// Whom an address stands for.
pub(crate) fn network(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => ip,
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 64)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn visitor(address: &str) -> Visitor {
        Visitor::at(address.parse::<IpAddr>().unwrap())
    }

    #[test]
    fn a_client_may_ask_so_often_and_others_as_well() {
        let limit = Limit { requests: 2, seconds: 1, burst: 3, status: 503 };
        let unlimited = vec!["192.0.2.9/32".parse().unwrap()];
        let options = Options { limits: vec![limit], unlimited, ..Options::default() };
        let (limits, none) = (Limits::default(), HeaderMap::new());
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
        let (limits, limit) = (Limits::default(), Limit { requests: 1, seconds: 60, burst: 0, status: 503 });
        for client in 0..=(2 * MOST as u64) {
            assert!(limits.admits(client, &limit, 1));
        }
        assert!(limits.0.lock().unwrap().len() <= MOST);
    }
}
