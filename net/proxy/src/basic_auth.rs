//! HTTP basic authentication. Password hashes are slow by design, so they are verified on blocking threads, one at a
//! time per client and per namespace so that neither can starve others. Successful results are cached.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use http::header::{self, HeaderMap};
use parking_lot::Mutex as Lock;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::early_response::LocalResponse;
use super::headers::value;
use super::htpasswd;
use super::keyed_locks::KeyedLocks;
use super::rate_limit::client_network;
use super::table::BasicAuthConfig;

const MAX_CACHED_PASSWORDS: usize = 4096;
const MAX_CONCURRENT_CHECKS: usize = 2;
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// A keyed hash of a password hash and its matching password.
type CacheKey = [u64; 2];

pub(crate) struct BasicAuthenticator {
    keys: [RandomState; 2],
    verified: Lock<HashSet<CacheKey>>,
    /// A lock for each waiting client and namespace.
    locks: KeyedLocks,
    slots: Arc<Semaphore>,
}

impl Default for BasicAuthenticator {
    fn default() -> Self {
        let keys = [RandomState::new(), RandomState::new()];
        Self {
            keys,
            verified: Lock::default(),
            locks: KeyedLocks::default(),
            slots: Arc::new(Semaphore::new(MAX_CONCURRENT_CHECKS)),
        }
    }
}

impl BasicAuthenticator {
    /// The error response, if authentication fails. `who` is the route's namespace and the client IP.
    pub(crate) async fn refuse(
        &self,
        sign_in: &BasicAuthConfig,
        headers: &HeaderMap,
        who: (&str, IpAddr),
    ) -> Option<LocalResponse> {
        let given =
            headers.get(header::AUTHORIZATION).and_then(|given| htpasswd::parse_credentials(given.to_str().ok()?));
        let found = given.and_then(|(name, password)| {
            let (_, hash) = sign_in.users.iter().find(|(user, _)| *user == name)?;
            Some((hash, password))
        });
        let fits = match found {
            None => false,
            Some((hash, password)) if htpasswd::is_quick(hash) => htpasswd::verify_password(hash, password.as_bytes()),
            Some((hash, password)) => match timeout(CHECK_TIMEOUT, self.compare(hash, password, who)).await {
                Ok(fits) => fits,
                Err(_) => {
                    let text = "too many authentication attempts: try again later\n";
                    return Some(LocalResponse::new(StatusCode::SERVICE_UNAVAILABLE, text));
                }
            },
        };
        (!fits).then(|| unauthorized(&sign_in.realm))
    }

    async fn compare(&self, hash: &str, password: String, (namespace, client): (&str, IpAddr)) -> bool {
        let mark = self.keys.each_ref().map(|key| key.hash_one((hash, &password)));
        if self.verified.lock().contains(&mark) {
            return true;
        }
        // A client that waits in one namespace does not block others.
        let _client = self.locks.lock_for((namespace, client_network(client))).lock_owned().await;
        // A page's requests arrive together, with the same password.
        if self.verified.lock().contains(&mark) {
            return true;
        }
        let _namespace = self.locks.lock_for(namespace).lock_owned().await;
        let Ok(place) = Arc::clone(&self.slots).acquire_owned().await else { return false };
        let hash = hash.to_owned();
        let compared = tokio::task::spawn_blocking(move || {
            // Hold the slot until the check ends, even if the request is cancelled.
            let _place = place;
            htpasswd::verify_password(&hash, password.as_bytes())
        });
        let fits = compared.await.unwrap_or_default();
        if fits {
            let mut known = self.verified.lock();
            if known.len() >= MAX_CACHED_PASSWORDS {
                known.clear();
            }
            known.insert(mark);
        }
        fits
    }
}

fn unauthorized(realm: &str) -> LocalResponse {
    let mut refusal = LocalResponse::new(StatusCode::UNAUTHORIZED, "a valid user name and password are required\n");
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
    async fn caches_success_until_password_changes() {
        let hash = "$2y$05$abcdefghijklmnopqrstuupx2xBUC4954936wVIjyyPHmUBFu0wCW";
        let users = |hash: &str| vec![("anna".to_owned(), hash.to_owned())];
        let mut sign_in = BasicAuthConfig { realm: "the \"shop\"".to_owned(), users: users(hash), told: None };
        let (all, who) = (BasicAuthenticator::default(), ("shop", IpAddr::from([192, 0, 2, 1])));
        let right = from("Basic YW5uYTpvcGVuIHNlc2FtZQ==");
        for strange in [from("Basic YW5uYTpvcGVu"), from("Basic eDp4"), HeaderMap::new()] {
            let refusal = all.refuse(&sign_in, &strange, who).await.unwrap();
            assert_eq!(refusal.status, StatusCode::UNAUTHORIZED);
            assert_eq!(refusal.headers, [(header::WWW_AUTHENTICATE, value("Basic realm=\"the shop\""))]);
        }
        assert!(all.verified.lock().is_empty() && all.refuse(&sign_in, &right, who).await.is_none());
        // Make further hash checks impossible.
        all.slots.close();
        assert!(all.refuse(&sign_in, &right, who).await.is_none());
        sign_in.users = users("$2y$05$abcdefghijklmnopqrstuu...............................");
        assert!(all.refuse(&sign_in, &right, who).await.is_some());
    }
}
