//! Places for questions about tokens that nobody knows yet. Anybody can make tokens up, as many as he likes: so each address that they
//! come from has a few places, and all of them together leave some of the webhook's calls to tokens that were good before.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Mutex, PoisonError, Weak},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// Of the calls that a webhook gets at once ([`crate::plain::outbound`]), three quarters.
const ALL: usize = 48;
const OF_ONE: usize = 8;

/// See the module.
pub(super) struct Places {
    all: Semaphore,
    /// Of those who ask right now.
    sources: Mutex<HashMap<Option<IpAddr>, Weak<Semaphore>>>,
}

/// Held while the question is asked. None of the semaphores is ever closed.
pub(super) struct Place<'p> {
    _own: Option<OwnedSemaphorePermit>,
    _common: Option<SemaphorePermit<'p>>,
}

impl Places {
    pub(super) fn new() -> Places {
        Places { all: Semaphore::new(ALL), sources: Mutex::default() }
    }

    /// Waits for a place; `from`: where the token came from, if over the network.
    pub(super) async fn enter(&self, from: Option<IpAddr>) -> Place<'_> {
        // Its own first: whoever has none left waits in nobody's way.
        let own = self.of(from.map(network)).acquire_owned().await.ok();
        Place { _own: own, _common: self.all.acquire().await.ok() }
    }

    fn of(&self, source: Option<IpAddr>) -> Arc<Semaphore> {
        let mut sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = sources.get(&source).and_then(Weak::upgrade) {
            return known;
        }
        sources.retain(|_, places| places.strong_count() > 0);
        let places = Arc::new(Semaphore::new(OF_ONE));
        sources.insert(source, Arc::downgrade(&places));
        places
    }
}

/// One machine has as many IPv6 addresses as it likes, of one network.
fn network(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        ip => ip,
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn who_makes_tokens_up_leaves_places_to_others() {
        let places = Places::new();
        let enter = |ip: &str| places.enter(Some(ip.parse().unwrap())).now_or_never();
        let mut held: Vec<_> = (0..OF_ONE).map(|_| enter("2001:db8::1").unwrap()).collect();
        assert!(enter("2001:db8::2").is_none(), "the same network");
        held.extend(enter("192.0.2.1"));
        assert_eq!(held.len(), OF_ONE + 1);
        held.clear();
        assert!(enter("2001:db8::2").is_some());
        assert_eq!(places.sources.lock().unwrap().len(), 1, "nobody is remembered");
    }
}
