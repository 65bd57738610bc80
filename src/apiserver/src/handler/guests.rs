//! Whose connections are open, so that nobody's keep others out.
//!
//! A client is a newcomer until it has shown who it is: by its certificate's first request, or by a valid token. Newcomers have a
//! part of all places. When that is full, the oldest connection of the address with the most of them makes way: who only
//! connects loses his own, and a node that says at once who it is gets through. By address alone nobody is refused, for
//! many clients may share one.
//! A user, once known, may have as many connections as are left for others.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use objects::status::Status;
use tokio_util::sync::CancellationToken;

use crate::access::authn::{User, user::UNAUTHENTICATED};

/// Newcomers have one place of so many.
const NEWCOMERS: usize = 4;
/// What a user may have however few are left: one place of so many.
const LEAST: usize = 16;
/// Seconds after which a client that was sent away may come again.
const COME_AGAIN: u32 = 1;

/// All clients with an open connection.
pub(crate) struct Guests {
    places: usize,
    state: Mutex<State>,
    hasher: RandomState,
}

#[derive(Default)]
struct State {
    last: u64,
    open: usize,
    newcomers: usize,
    /// Newcomers by their address, in the order in which they came.
    from: HashMap<IpAddr, BTreeMap<u64, CancellationToken>>,
    /// Connections of known users, by the hash of their names.
    of: HashMap<u64, usize>,
}

impl State {
    /// Takes the oldest newcomer of the address that has most of them.
    fn oldest_of_most(&mut self) -> Option<CancellationToken> {
        let address = self.from.iter().max_by_key(|(_, guests)| guests.len()).map(|(address, _)| *address)?;
        let oldest = self.from.get(&address).and_then(|guests| guests.keys().next().copied())?;
        self.forget(address, oldest)
    }

    fn forget(&mut self, address: IpAddr, id: u64) -> Option<CancellationToken> {
        let guests = self.from.get_mut(&address)?;
        let found = guests.remove(&id)?;
        if guests.is_empty() {
            self.from.remove(&address);
        }
        self.newcomers -= 1;
        Some(found)
    }
}

impl Guests {
    pub(crate) fn new(places: usize) -> Arc<Guests> {
        Arc::new(Guests { places, state: Mutex::default(), hasher: RandomState::new() })
    }

    /// A client connects.
    pub(crate) fn come(self: &Arc<Self>, address: IpAddr) -> Arc<Guest> {
        let (address, leave) = (network(address), CancellationToken::new());
        let mut state = self.state();
        let gone = if state.newcomers >= (self.places / NEWCOMERS).max(1) { state.oldest_of_most() } else { None };
        state.last += 1;
        state.open += 1;
        state.newcomers += 1;
        let id = state.last;
        state.from.entry(address).or_default().insert(id, leave.clone());
        drop(state);
        if let Some(gone) = gone {
            gone.cancel();
        }
        Arc::new(Guest {
            guests: self.clone(),
            address,
            id,
            leave,
            known: AtomicBool::new(false),
            user: Mutex::default(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Who has a whole network of IPv6 has one address.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() >> 64 << 64).into()),
        ip => ip,
    }
}

/// The client of one connection, until the last that holds this is dropped.
pub(crate) struct Guest {
    guests: Arc<Guests>,
    address: IpAddr,
    id: u64,
    leave: CancellationToken,
    known: AtomicBool,
    /// Hash of the name by which it is counted.
    user: Mutex<Option<u64>>,
}

impl Guest {
    /// It has shown who it is. Called with each request; the first one counts.
    pub(crate) fn introduce(&self, user: &User) -> Result<(), Status> {
        if self.known.load(Ordering::Relaxed) || user.in_group(UNAUTHENTICATED) {
            return Ok(());
        }
        let hash = self.guests.hasher.hash_one(&user.name);
        let mut own = self.user.lock().unwrap_or_else(PoisonError::into_inner);
        if own.is_some() {
            return Ok(());
        }
        let places = self.guests.places;
        let mut state = self.guests.state();
        let has = state.of.get(&hash).copied().unwrap_or(0);
        if has >= places.saturating_sub(state.open).max(places / LEAST).max(1) {
            return Err(Status::too_many_requests(
                "This user has too many open connections, please try again later.",
                COME_AGAIN,
            ));
        }
        state.of.insert(hash, has + 1);
        // It may have been asked to leave this very moment: then it goes, and is counted until it has.
        state.forget(self.address, self.id);
        *own = Some(hash);
        self.known.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns when it has to make way for others.
    pub(crate) async fn leaves(&self) {
        self.leave.cancelled().await;
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let user = *self.user.get_mut().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.guests.state();
        state.open -= 1;
        state.forget(self.address, self.id);
        if let Some(user) = user
            && let Some(count) = state.of.get_mut(&user)
        {
            *count -= 1;
            if *count == 0 {
                state.of.remove(&user);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn left(guests: &[Arc<Guest>]) -> Vec<usize> {
        (0..guests.len()).filter(|at| guests[*at].leave.is_cancelled()).collect()
    }

    #[test]
    fn the_address_with_most_newcomers_makes_way() {
        let all = Guests::new(16);
        let flood = IpAddr::from([10, 0, 0, 1]);
        let mut guests = vec![all.come([10, 0, 0, 2].into())];
        guests.extend((0..3).map(|_| all.come(flood)));
        assert!(left(&guests).is_empty());
        guests.push(all.come([10, 0, 0, 3].into()));
        assert_eq!(left(&guests), [1]);
        guests.push(all.come(flood));
        assert_eq!(left(&guests), [1, 2]);
        // Who is known is no newcomer, and stays.
        guests[3].introduce(&User::new("u", ["g"])).unwrap();
        (0..9).for_each(|_| guests.push(all.come(flood)));
        assert!(!guests[0].leave.is_cancelled() && !guests[3].leave.is_cancelled());
        drop(guests);
        let state = all.state();
        assert!(state.from.is_empty() && state.of.is_empty() && state.open == 0 && state.newcomers == 0);
    }

    #[test]
    fn addresses_of_one_network_are_one() {
        let network = |text: &str| network(text.parse().unwrap());
        assert_eq!(network("2001:db8::1"), network("2001:db8::ffff:2"));
        assert_ne!(network("2001:db8::1"), network("2001:db8:0:1::1"));
        assert_eq!(network("::ffff:10.0.0.1"), network("10.0.0.1"));
        assert_ne!(network("10.0.0.1"), network("10.0.0.2"));
    }

    #[test]
    fn a_user_leaves_as_many_places_as_it_has() {
        let all = Guests::new(100);
        let come = |user: &str| {
            let guest = all.come([10, 0, 0, 1].into());
            guest.introduce(&User::new(user, ["g"])).map(|()| guest)
        };
        let flood: Vec<_> = std::iter::repeat_with(|| come("flood")).map_while(Result::ok).collect();
        assert_eq!(flood.len(), 50);
        assert_eq!(come("flood").err().map(|status| status.code()), Some(429));
        assert!(come("system:node:a").is_ok());
        let one = Guests::new(1).come([10, 0, 0, 1].into());
        assert!(one.introduce(&User::new("u", ["g"])).is_ok());
        // Nobody is known by having no name.
        assert!(one.introduce(&User::anonymous()).is_ok());
    }
}
