//! Who has a name and a password. To compare a password takes long, on purpose: that is done beside the threads that serve, for a client
//! and for a namespace one after another, so that neither holds up others. Who was let in is remembered.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Mutex as Lock, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use http::StatusCode;
use http::header::{self, HeaderMap};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::timeout;

use super::basic;
use super::gate::Refusal;
use super::headers::value;
use super::limits::network;
use super::table::SignIn;

/// Passwords that are remembered.
const MOST: usize = 4096;
/// Those that are compared at a time.
const AT_ONCE: usize = 2;
const PATIENCE: Duration = Duration::from_secs(10);

/// Of a hash and the password that fits, by keys that nobody knows.
type Mark = [u64; 2];

pub(crate) struct SignIns {
    keys: [RandomState; 2],
    known: Lock<HashSet<Mark>>,
    /// Of clients and namespaces that wait, by their hashes.
    turns: Lock<HashMap<u64, Weak<Mutex<()>>>>,
    room: Arc<Semaphore>,
}

impl Default for SignIns {
    fn default() -> Self {
        let keys = [RandomState::new(), RandomState::new()];
        Self { keys, known: Lock::default(), turns: Lock::default(), room: Arc::new(Semaphore::new(AT_ONCE)) }
    }
}

impl SignIns {
    fn known(&self) -> MutexGuard<'_, HashSet<Mark>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Why a request is not let in; `who`: the namespace that wants to know, and the client.
    pub(crate) async fn refuse(&self, sign_in: &SignIn, headers: &HeaderMap, who: (&str, IpAddr)) -> Option<Refusal> {
        let given = headers.get(header::AUTHORIZATION).and_then(|given| basic::read(given.to_str().ok()?));
        let found = given.and_then(|(name, password)| {
            let (_, hash) = sign_in.users.iter().find(|(user, _)| *user == name)?;
            Some((hash, password))
        });
        let fits = match found {
            None => false,
            Some((hash, password)) if basic::is_quick(hash) => basic::fits(hash, password.as_bytes()),
            Some((hash, password)) => match timeout(PATIENCE, self.compare(hash, password, who)).await {
                Ok(fits) => fits,
                Err(_) => {
                    let text = "too many want to sign in: try again soon\n";
                    return Some(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, text));
                }
            },
        };
        (!fits).then(|| unknown(&sign_in.realm))
    }

    async fn compare(&self, hash: &str, password: String, (namespace, client): (&str, IpAddr)) -> bool {
        let mark = self.keys.each_ref().map(|key| key.hash_one((hash, &password)));
        if self.known().contains(&mark) {
            return true;
        }
        // Whoever waits for one namespace holds up nobody at another.
        let _client = self.turn((namespace, network(client))).lock_owned().await;
        // Requests of a page come together, with the same password.
        if self.known().contains(&mark) {
            return true;
        }
        let _namespace = self.turn(namespace).lock_owned().await;
        let Ok(place) = Arc::clone(&self.room).acquire_owned().await else { return false };
        let hash = hash.to_owned();
        let compared = tokio::task::spawn_blocking(move || {
            // It is taken until the end, whether or not somebody still wants to know.
            let _place = place;
            basic::fits(&hash, password.as_bytes())
        });
        let fits = compared.await.unwrap_or_default();
        if fits {
            let mut known = self.known();
            if known.len() >= MOST {
                known.clear();
            }
            known.insert(mark);
        }
        fits
    }

    fn turn(&self, who: impl Hash) -> Arc<Mutex<()>> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        if turns.len() == turns.capacity() {
            turns.retain(|_, turn| turn.strong_count() > 0);
        }
        let place = turns.entry(self.keys[0].hash_one(who)).or_default();
        place.upgrade().unwrap_or_else(|| {
            let turn = Arc::default();
            *place = Arc::downgrade(&turn);
            turn
        })
    }
}

fn unknown(realm: &str) -> Refusal {
    let mut refusal = Refusal::new(StatusCode::UNAUTHORIZED, "this takes a name and a password\n");
    let realm = realm.replace(['"', '\\'], "");
    refusal.headers.push((header::WWW_AUTHENTICATE, value(&format!("Basic realm=\"{realm}\""))));
    refusal
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::header::HeaderValue;

    fn from(text: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(header::AUTHORIZATION, HeaderValue::from_static(text))])
    }

    #[tokio::test]
    async fn who_waits_for_one_namespace_holds_up_nobody_at_another() {
        let all = SignIns::default();
        let of = |namespace| all.turn((namespace, IpAddr::from([192, 0, 2, 1])));
        let turn = of("shop").lock_owned().await;
        assert!(of("shop").try_lock().is_err());
        for number in 0..4096 {
            assert!(all.turn(number).try_lock().is_ok());
        }
        drop(turn);
        assert!(of("shop").try_lock().is_ok());
        assert!(all.turns.lock().unwrap().capacity() < 64, "who does not wait is forgotten");
    }

    #[tokio::test]
    async fn who_was_let_in_is_remembered_until_his_password_changes() {
        let hash = "$2y$05$abcdefghijklmnopqrstuupx2xBUC4954936wVIjyyPHmUBFu0wCW";
        let users = |hash: &str| vec![("anna".to_owned(), hash.to_owned())];
        let mut sign_in = SignIn { realm: "the \"shop\"".to_owned(), users: users(hash), told: None };
        let (all, who) = (SignIns::default(), ("shop", IpAddr::from([192, 0, 2, 1])));
        let right = from("Basic YW5uYTpvcGVuIHNlc2FtZQ==");
        for strange in [from("Basic YW5uYTpvcGVu"), from("Basic eDp4"), HeaderMap::new()] {
            let refusal = all.refuse(&sign_in, &strange, who).await.unwrap();
            assert_eq!(refusal.status, StatusCode::UNAUTHORIZED);
            assert_eq!(refusal.headers, [(header::WWW_AUTHENTICATE, value("Basic realm=\"the shop\""))]);
        }
        assert!(all.known().is_empty() && all.refuse(&sign_in, &right, who).await.is_none());
        // Nothing can be compared any more.
        all.room.close();
        assert!(all.refuse(&sign_in, &right, who).await.is_none());
        sign_in.users = users("$2y$05$abcdefghijklmnopqrstuu...............................");
        assert!(all.refuse(&sign_in, &right, who).await.is_some());
    }
}
