//! People who sign in with an identity provider (OpenID Connect): a bearer token that a configured issuer has signed.
//!
//! The issuer's keys are fetched when the first of its tokens comes, kept, and fetched anew for a key that is not known and
//! when they are old. One request at a time does that, the others wait for it; after a failure, or when the new keys did not
//! help, nothing is fetched for a while, so tokens that somebody has made up cost the provider next to nothing.

pub(crate) mod claims;
pub(crate) mod elsewhere;
pub(crate) mod expressions;
pub(crate) mod jws;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwapOption;
use http::Uri;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Map, Value};
use thiserror::Error;
use tokio::sync::Semaphore;

use self::{
    claims::{ClaimError, Mapping},
    elsewhere::{Elsewhere, ElsewhereError},
    jws::{Algorithm, Jws, JwsError, KeySet},
};
use super::User;
use crate::plain::outbound::{Bounds, CallError, Outbound, chain};

/// For each of the two documents.
const BOUNDS: Bounds = Bounds { time: Duration::from_secs(10), size: 1 << 20 };
/// Keys that the provider has withdrawn are believed for no longer than this, unless it cannot be asked.
const KEEP: Duration = Duration::from_secs(3600);
/// With old keys, from a provider that cannot be asked to the next time it is.
const KEEP_ON: Duration = Duration::from_secs(300);
/// From a fetch that did not help to the next one.
const PAUSE: Duration = Duration::from_secs(5);
const GOOGLE: &str = "https://accounts.google.com";

/// Why a token of an issuer signs nobody in.
#[derive(Debug, Error)]
pub(crate) enum OidcError {
    #[error("the token cannot be verified")]
    Jws(#[from] JwsError),
    #[error("malformed claims")]
    Payload(#[source] serde_json::Error),
    #[error("the token's claims do not do")]
    Claims(#[from] ClaimError),
    #[error("the user's groups are not known")]
    Elsewhere(#[from] ElsewhereError),
    #[error("the identity provider's keys are not known yet")]
    NoKeys,
}

/// Why an issuer's keys are not there.
#[derive(Debug, Error)]
enum FetchError {
    #[error("cannot get {url}")]
    Call { url: String, source: CallError },
    #[error("{url} is not the document that it should be")]
    Document { url: String, source: serde_json::Error },
    #[error("the provider calls itself {said:?}, which must be the issuer's URL to the letter")]
    Issuer { said: String },
    #[error("the provider's keys are at {0:?}, which is no https:// address")]
    Address(String),
}

/// Of which issuer a token says that it is.
pub(crate) fn said_issuer(token: &Jws<'_>) -> Option<String> {
    #[derive(Deserialize)]
    struct Named {
        iss: String,
    }
    serde_json::from_slice(&token.payload).ok().map(|Named { iss }| iss)
}

/// Where an issuer has its discovery document, if nothing else is configured.
pub(crate) fn discovery_of(url: &str) -> String {
    format!("{}/.well-known/openid-configuration", url.trim_end_matches('/'))
}

/// One issuer, as configured.
pub(crate) struct Settings {
    /// As it stands in its tokens.
    pub(crate) url: String,
    /// Where its discovery document is.
    pub(crate) discovery: Uri,
    pub(crate) algorithms: Vec<Algorithm>,
    pub(crate) mapping: Mapping,
}

/// One issuer with its keys.
pub(crate) struct Issuer {
    settings: Settings,
    outbound: Arc<Outbound>,
    elsewhere: Elsewhere,
    keys: ArcSwapOption<Fetched>,
    /// When the last fetch ended, if it has not helped anybody yet.
    fruitless: ArcSwapOption<Instant>,
    /// Whether the last fetch failed, which is logged once.
    failing: AtomicBool,
    /// Whoever has it, fetches.
    turn: Semaphore,
}

struct Fetched {
    keys: Arc<KeySet>,
    good_until: Instant,
}

impl Fetched {
    fn new(keys: Arc<KeySet>, good_for: Duration) -> Arc<Fetched> {
        Arc::new(Fetched { keys, good_until: Instant::now() + good_for })
    }

    fn is_old(&self) -> bool {
        self.good_until <= Instant::now()
    }
}

impl Issuer {
    pub(crate) fn new(settings: Settings, outbound: Arc<Outbound>) -> Issuer {
        let (keys, fruitless) = (ArcSwapOption::empty(), ArcSwapOption::empty());
        let (elsewhere, failing, turn) = (Elsewhere::new(), AtomicBool::new(false), Semaphore::new(1));
        Issuer { settings, outbound, elsewhere, keys, fruitless, failing, turn }
    }

    pub(crate) fn url(&self) -> &str {
        &self.settings.url
    }

    /// Whether a token that says this of its issuer is of this one.
    pub(crate) fn is_called(&self, said: &str) -> bool {
        // Google's older tokens leave the scheme out.
        said == self.settings.url || (self.settings.url == GOOGLE && GOOGLE.strip_prefix("https://") == Some(said))
    }

    /// The user of a token that names this issuer.
    pub(crate) async fn user(&self, token: &Jws<'_>) -> Result<User, OidcError> {
        let algorithm = token.algorithm(&self.settings.algorithms)?;
        self.verify(token, algorithm).await?;
        let mut claims: Map<String, Value> = serde_json::from_slice(&token.payload).map_err(OidcError::Payload)?;
        let (mapping, now) = (&self.settings.mapping, Timestamp::now().as_second());
        claims::check(&claims, &mapping.audiences, now)?;
        self.add_groups(&token.payload, &mut claims).await?;
        Ok(claims::user(&claims, mapping)?)
    }

    async fn verify(&self, token: &Jws<'_>, algorithm: Algorithm) -> Result<(), OidcError> {
        let known = self.keys.load_full();
        if let Some(known) = &known
            && !known.is_old()
            && known.keys.verify(token, algorithm).is_ok()
        {
            return Ok(());
        }
        let fetched = self.fetch_after(known.as_ref()).await.ok_or(OidcError::NoKeys)?;
        let verified = fetched.keys.verify(token, algorithm);
        if verified.is_ok() {
            self.fruitless.store(None);
        }
        Ok(verified?)
    }

    /// Newer keys than these, or the same if there are none.
    async fn fetch_after(&self, known: Option<&Arc<Fetched>>) -> Option<Arc<Fetched>> {
        // Never closed; if it were, everybody would fetch.
        let _turn = self.turn.acquire().await;
        let current = self.keys.load_full();
        let is_newer = current.as_ref().map(Arc::as_ptr) != known.map(Arc::as_ptr);
        let was_fruitless = self.fruitless.load().as_ref().is_some_and(|at| at.elapsed() < PAUSE);
        if is_newer || was_fruitless {
            return current;
        }
        let issuer = &self.settings.url;
        let answer = self.fetch().await;
        self.fruitless.store(Some(Arc::new(Instant::now())));
        let fetched = match answer {
            Ok(keys) => {
                if self.failing.swap(false, Ordering::Relaxed) {
                    tracing::info!(%issuer, "the identity provider answers again");
                }
                Some(Fetched::new(Arc::new(keys), KEEP))
            }
            Err(error) => {
                if !self.failing.swap(true, Ordering::Relaxed) {
                    let error = chain(&error);
                    tracing::error!(%issuer, %error, "the identity provider's keys cannot be fetched: its new tokens may be refused");
                }
                let old = current.as_ref().filter(|current| current.is_old());
                old.map(|old| Fetched::new(old.keys.clone(), KEEP_ON))
            }
        };
        if fetched.is_some() {
            self.keys.store(fetched.clone());
        }
        fetched.or(current)
    }

    async fn fetch(&self) -> Result<KeySet, FetchError> {
        #[derive(Deserialize)]
        struct Discovery {
            issuer: String,
            jwks_uri: String,
        }
        let url = self.settings.discovery.to_string();
        let document = self.get(&self.settings.discovery).await?;
        let document: Discovery =
            serde_json::from_slice(&document).map_err(|source| FetchError::Document { url, source })?;
        if document.issuer != self.settings.url {
            return Err(FetchError::Issuer { said: document.issuer });
        }
        let url = document.jwks_uri;
        let keys = url.parse().ok().filter(|keys: &Uri| keys.scheme_str() == Some("https"));
        let keys = self.get(&keys.ok_or_else(|| FetchError::Address(url.clone()))?).await?;
        KeySet::parse(&keys).map_err(|source| FetchError::Document { url, source })
    }

    async fn get(&self, url: &Uri) -> Result<bytes::Bytes, FetchError> {
        let answer = self.outbound.get(url, BOUNDS).await;
        answer.map_err(|source| FetchError::Call { url: url.to_string(), source })
    }
}
