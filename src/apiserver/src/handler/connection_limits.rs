//! Limits open connections, so that no client can lock others out.
//!
//! A connection is unauthenticated until its first request with a certificate or valid token. Unauthenticated
//! connections may use a fraction of all slots. When that is full, the oldest connection of the address that has the
//! most is closed. A client that only connects thus loses its own connections, and a node that authenticates
//! immediately gets through. No connection is refused by address alone, because many clients may share one. An
//! authenticated user may hold as many connections as remain free for others.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use objects::status::Status;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::access::authn::{User, user::UNAUTHENTICATED};

/// Unauthenticated connections may use one slot in this many.
const UNAUTHENTICATED_DIVISOR: usize = 4;
/// A user may always use one slot in this many, however few are free.
const MIN_USER_DIVISOR: usize = 16;
/// The Retry-After value of a rejection.
const RETRY_AFTER_SECONDS: u32 = 1;

/// Tracks all open connections.
pub(crate) struct ConnectionLimiter {
    max_connections: usize,
    state: Mutex<LimiterState>,
    hasher: RandomState,
}

#[derive(Default)]
struct LimiterState {
    last: u64,
    open: usize,
    unauthenticated: usize,
    /// Unauthenticated connections by address, in arrival order.
    by_address: HashMap<IpAddr, BTreeMap<u64, CancellationToken>>,
    /// Connection counts of authenticated users, by name hash.
    by_user: HashMap<u64, usize>,
}

impl LimiterState {
    /// Removes the oldest unauthenticated connection of the address that has the most.
    fn pick_victim(&mut self) -> Option<CancellationToken> {
        let address =
            self.by_address.iter().max_by_key(|(_, connections)| connections.len()).map(|(address, _)| *address)?;
        let oldest = self.by_address.get(&address).and_then(|connections| connections.keys().next().copied())?;
        self.forget(address, oldest)
    }

    fn forget(&mut self, address: IpAddr, id: u64) -> Option<CancellationToken> {
        let connections = self.by_address.get_mut(&address)?;
        let found = connections.remove(&id)?;
        if connections.is_empty() {
            self.by_address.remove(&address);
        }
        self.unauthenticated -= 1;
        Some(found)
    }
}

impl ConnectionLimiter {
    pub(crate) fn new(max_connections: usize) -> Arc<ConnectionLimiter> {
        Arc::new(ConnectionLimiter { max_connections, state: Mutex::default(), hasher: RandomState::new() })
    }

    /// Registers a new connection.
    pub(crate) fn register(self: &Arc<Self>, address: IpAddr) -> Arc<TrackedConnection> {
        let (address, close_signal) = (network(address), CancellationToken::new());
        let mut state = self.state.lock();
        let gone = if state.unauthenticated >= (self.max_connections / UNAUTHENTICATED_DIVISOR).max(1) {
            state.pick_victim()
        } else {
            None
        };
        state.last += 1;
        state.open += 1;
        state.unauthenticated += 1;
        let id = state.last;
        state.by_address.entry(address).or_default().insert(id, close_signal.clone());
        drop(state);
        if let Some(gone) = gone {
            gone.cancel();
        }
        Arc::new(TrackedConnection {
            limiter: self.clone(),
            address,
            id,
            close_signal,
            is_authenticated: AtomicBool::new(false),
            user: Mutex::default(),
        })
    }
}

/// Groups IPv6 addresses by /64, because one client can use a whole network.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() >> 64 << 64).into()),
        ip => ip,
    }
}

/// One tracked connection. It is unregistered on drop.
pub(crate) struct TrackedConnection {
    limiter: Arc<ConnectionLimiter>,
    address: IpAddr,
    id: u64,
    close_signal: CancellationToken,
    is_authenticated: AtomicBool,
    /// The hash of the user name that it is counted under.
    user: Mutex<Option<u64>>,
}

impl TrackedConnection {
    /// Attributes the connection to a user. Called for each request; the first authenticated one counts.
    pub(crate) fn set_user(&self, user: &User) -> Result<(), Status> {
        if self.is_authenticated.load(Ordering::Relaxed) || user.in_group(UNAUTHENTICATED) {
            return Ok(());
        }
        let hash = self.limiter.hasher.hash_one(&user.name);
        let mut own = self.user.lock();
        if own.is_some() {
            return Ok(());
        }
        let max_connections = self.limiter.max_connections;
        let mut state = self.limiter.state.lock();
        let has = state.by_user.get(&hash).copied().unwrap_or(0);
        if has >= max_connections.saturating_sub(state.open).max(max_connections / MIN_USER_DIVISOR).max(1) {
            return Err(Status::too_many_requests(
                "This user has too many open connections, please try again later.",
                RETRY_AFTER_SECONDS,
            ));
        }
        state.by_user.insert(hash, has + 1);
        // It may have just been evicted. It then closes, and is counted until it has.
        state.forget(self.address, self.id);
        *own = Some(hash);
        self.is_authenticated.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Completes when the connection must close to free its slot.
    pub(crate) async fn evicted(&self) {
        self.close_signal.cancelled().await;
    }
}

impl Drop for TrackedConnection {
    fn drop(&mut self) {
        let user = *self.user.get_mut();
        let mut state = self.limiter.state.lock();
        state.open -= 1;
        state.forget(self.address, self.id);
        if let Some(user) = user
            && let Some(count) = state.by_user.get_mut(&user)
        {
            *count -= 1;
            if *count == 0 {
                state.by_user.remove(&user);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evicted_indices(connections: &[Arc<TrackedConnection>]) -> Vec<usize> {
        (0..connections.len()).filter(|at| connections[*at].close_signal.is_cancelled()).collect()
    }

    #[test]
    fn evicts_from_address_with_most_unauthenticated_connections() {
        let all = ConnectionLimiter::new(16);
        let flood = IpAddr::from([10, 0, 0, 1]);
        let mut connections = vec![all.register([10, 0, 0, 2].into())];
        connections.extend((0..3).map(|_| all.register(flood)));
        assert!(evicted_indices(&connections).is_empty());
        connections.push(all.register([10, 0, 0, 3].into()));
        assert_eq!(evicted_indices(&connections), [1]);
        connections.push(all.register(flood));
        assert_eq!(evicted_indices(&connections), [1, 2]);
        // An authenticated connection is never evicted.
        connections[3].set_user(&User::new("u", ["g"])).unwrap();
        (0..9).for_each(|_| connections.push(all.register(flood)));
        assert!(!connections[0].close_signal.is_cancelled() && !connections[3].close_signal.is_cancelled());
        drop(connections);
        let state = all.state.lock();
        assert!(
            state.by_address.is_empty() && state.by_user.is_empty() && state.open == 0 && state.unauthenticated == 0
        );
    }

    #[test]
    fn ipv6_addresses_in_one_network_count_as_one() {
        let network = |text: &str| network(text.parse().unwrap());
        assert_eq!(network("2001:db8::1"), network("2001:db8::ffff:2"));
        assert_ne!(network("2001:db8::1"), network("2001:db8:0:1::1"));
        assert_eq!(network("::ffff:10.0.0.1"), network("10.0.0.1"));
        assert_ne!(network("10.0.0.1"), network("10.0.0.2"));
    }

    #[test]
    fn user_must_leave_as_many_slots_as_it_holds() {
        let all = ConnectionLimiter::new(100);
        let come = |user: &str| {
            let guest = all.register([10, 0, 0, 1].into());
            guest.set_user(&User::new(user, ["g"])).map(|()| guest)
        };
        let flood: Vec<_> = std::iter::repeat_with(|| come("flood")).map_while(Result::ok).collect();
        assert_eq!(flood.len(), 50);
        assert_eq!(come("flood").err().map(|status| status.code()), Some(429));
        assert!(come("system:node:a").is_ok());
        let one = ConnectionLimiter::new(1).register([10, 0, 0, 1].into());
        assert!(one.set_user(&User::new("u", ["g"])).is_ok());
        // Anonymous requests do not count as authenticated.
        assert!(one.set_user(&User::anonymous()).is_ok());
    }
}
