//! Limits concurrent TokenReview calls for unknown tokens. Anyone can forge any number of tokens, so each source
//! address gets only a few slots. The total limit leaves some of the webhook's capacity for tokens that were valid
//! before.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// Three quarters of a webhook's concurrent calls (see [`crate::support::outbound`]).
const MAX_TOTAL: usize = 48;
const MAX_PER_SOURCE: usize = 8;

/// Limits concurrent reviews of unknown tokens, per source and in total.
pub(super) struct TokenReviewLimiter {
    all: Semaphore,
    /// The semaphores of the sources that have a review pending.
    sources: Mutex<HashMap<Option<IpAddr>, Weak<Semaphore>>>,
}

/// Held during a review. The semaphores are never closed.
pub(super) struct ReviewPermit<'p> {
    _own: Option<OwnedSemaphorePermit>,
    _common: Option<SemaphorePermit<'p>>,
}

impl TokenReviewLimiter {
    pub(super) fn new() -> TokenReviewLimiter {
        TokenReviewLimiter { all: Semaphore::new(MAX_TOTAL), sources: Mutex::default() }
    }

    /// Waits for a permit. `from` is the client address, if the token came over the network.
    pub(super) async fn acquire(&self, from: Option<IpAddr>) -> ReviewPermit<'_> {
        // Take the per-source permit first, so that a source at its limit does not block others.
        let own = self.source_semaphore(from.map(network)).acquire_owned().await.ok();
        ReviewPermit { _own: own, _common: self.all.acquire().await.ok() }
    }

    fn source_semaphore(&self, source: Option<IpAddr>) -> Arc<Semaphore> {
        let mut sources = self.sources.lock();
        if let Some(known) = sources.get(&source).and_then(Weak::upgrade) {
            return known;
        }
        sources.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(MAX_PER_SOURCE));
        sources.insert(source, Arc::downgrade(&semaphore));
        semaphore
    }
}

/// Groups IPv6 addresses by /64, because one host can use any address of its network.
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
    fn one_source_cannot_take_all_permits() {
        let semaphore = TokenReviewLimiter::new();
        let enter = |ip: &str| semaphore.acquire(Some(ip.parse().unwrap())).now_or_never();
        let mut held: Vec<_> = (0..MAX_PER_SOURCE).map(|_| enter("2001:db8::1").unwrap()).collect();
        assert!(enter("2001:db8::2").is_none(), "the same network");
        held.extend(enter("192.0.2.1"));
        assert_eq!(held.len(), MAX_PER_SOURCE + 1);
        held.clear();
        assert!(enter("2001:db8::2").is_some());
        assert_eq!(semaphore.sources.lock().len(), 1, "nobody is remembered");
    }
}
