//! A concurrency limit shared fairly between clients: a client gets a slot only while it holds fewer than remain free.
//! A pod that queries slow upstream servers therefore cannot starve the others. Never blocks.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

pub(super) struct FairLimiter {
    state: Mutex<State>,
}

struct State {
    available: usize,
    taken: HashMap<IpAddr, usize>,
}

impl FairLimiter {
    pub(super) fn new(all: usize) -> Arc<Self> {
        Arc::new(Self { state: Mutex::new(State { available: all, taken: HashMap::new() }) })
    }

    /// Acquires a slot, unless the client has reached its share.
    pub(super) fn try_acquire(self: &Arc<Self>, client: IpAddr) -> Option<ClientPermit> {
        let mut state = self.state.lock();
        if state.taken.get(&client).copied().unwrap_or(0) >= state.available {
            return None;
        }
        state.available -= 1;
        *state.taken.entry(client).or_default() += 1;
        drop(state);
        Some(ClientPermit { limiter: Arc::clone(self), client })
    }
}

/// Releases its slot when dropped.
pub(super) struct ClientPermit {
    limiter: Arc<FairLimiter>,
    client: IpAddr,
}

impl Drop for ClientPermit {
    fn drop(&mut self) {
        let mut state = self.limiter.state.lock();
        state.available += 1;
        if let Some(own) = state.taken.get_mut(&self.client) {
            *own -= 1;
            if *own == 0 {
                state.taken.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_gets_at_most_half_of_the_slots() {
        let places = FairLimiter::new(16);
        let all_of = |last: u8| -> Vec<ClientPermit> {
            std::iter::from_fn(|| places.try_acquire(IpAddr::from([10, 42, 0, last]))).collect()
        };
        let (flood, other) = (all_of(1), all_of(2));
        assert_eq!((flood.len(), other.len()), (8, 4));
        drop((flood, other));
        assert!(places.state.lock().taken.is_empty());
        assert_eq!(all_of(3).len(), 8);
    }
}
