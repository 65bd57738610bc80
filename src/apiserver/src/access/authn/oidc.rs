//! OpenID Connect authentication: bearer tokens signed by a configured issuer.
//!
//! An issuer's keys are fetched when its first token arrives. They are cached, and fetched again when they expire or a
//! token uses an unknown key. Only one request fetches at a time; the others wait for it. After a failed fetch, or one
//! that did not yield the missing key, there is a back-off, so forged tokens put almost no load on the provider.

pub(crate) mod claims;
pub(crate) mod distributed_claims;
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
    claims::{ClaimError, ClaimRules},
    distributed_claims::{DistributedClaimError, DistributedClaims},
    jws::{Algorithm, Jws, JwsError, KeySet},
};
use super::User;
use crate::support::outbound::{CallError, CallLimits, OutboundClient, error_chain};

/// Limits for fetching the discovery document and the key set.
const CALL_LIMITS: CallLimits = CallLimits { timeout: Duration::from_secs(10), max_response_bytes: 1 << 20 };
/// How long keys are cached. A revoked key is trusted at most this long, unless the provider is unreachable.
const KEY_CACHE_TTL: Duration = Duration::from_secs(3600);
/// How long expired keys stay in use before the next attempt to reach an unreachable provider.
const STALE_KEY_TTL: Duration = Duration::from_secs(300);
/// The delay after a fetch that failed or did not yield the missing key.
const REFETCH_BACKOFF: Duration = Duration::from_secs(5);
const GOOGLE: &str = "https://accounts.google.com";

/// Why an OIDC token was rejected.
#[derive(Debug, Error)]
pub(crate) enum OidcError {
    #[error("the OIDC token cannot be verified")]
    Jws(#[from] JwsError),
    #[error("malformed claims in the OIDC token")]
    Payload(#[source] serde_json::Error),
    #[error("invalid claims in the OIDC token")]
    Claims(#[from] ClaimError),
    #[error("cannot resolve the distributed groups claim")]
    DistributedClaims(#[from] DistributedClaimError),
    #[error("the identity provider's signing keys have not been fetched yet")]
    NoKeys,
}

/// Why an issuer's keys could not be fetched.
#[derive(Debug, Error)]
enum FetchError {
    #[error("cannot fetch {url}")]
    Call { url: String, source: CallError },
    #[error("cannot parse the OIDC provider's document at {url}")]
    Document { url: String, source: serde_json::Error },
    #[error("the discovery document names the issuer {said:?}, which must exactly match the configured issuer URL")]
    OidcIssuer { said: String },
    #[error("jwks_uri {0:?} is not an https:// URL")]
    Address(String),
}

/// The `iss` claim of a token, without verification.
pub(crate) fn unverified_issuer(token: &Jws<'_>) -> Option<String> {
    #[derive(Deserialize)]
    struct IssuerClaim {
        iss: String,
    }
    serde_json::from_slice(&token.payload).ok().map(|IssuerClaim { iss }| iss)
}

/// The default URL of an issuer's discovery document.
pub(crate) fn default_discovery_url(url: &str) -> String {
    format!("{}/.well-known/openid-configuration", url.trim_end_matches('/'))
}

/// The configuration of one issuer.
pub(crate) struct IssuerSettings {
    /// The `iss` claim of its tokens.
    pub(crate) url: String,
    /// The URL of its discovery document.
    pub(crate) discovery: Uri,
    pub(crate) algorithms: Vec<Algorithm>,
    pub(crate) mapping: ClaimRules,
}

/// An issuer and its cached keys.
pub(crate) struct OidcIssuer {
    settings: IssuerSettings,
    outbound: Arc<OutboundClient>,
    distributed_claims: DistributedClaims,
    keys: ArcSwapOption<CachedKeys>,
    /// When the last fetch ended, unless its keys have verified a token since.
    last_useless_fetch: ArcSwapOption<Instant>,
    /// Whether the last fetch failed, so that the failure is logged only once.
    failing: AtomicBool,
    /// Held while fetching.
    fetch_lock: Semaphore,
}

struct CachedKeys {
    keys: Arc<KeySet>,
    expires: Instant,
}

impl CachedKeys {
    fn new(keys: Arc<KeySet>, ttl: Duration) -> Arc<CachedKeys> {
        Arc::new(CachedKeys { keys, expires: Instant::now() + ttl })
    }

    fn is_expired(&self) -> bool {
        self.expires <= Instant::now()
    }
}

impl OidcIssuer {
    pub(crate) fn new(settings: IssuerSettings, outbound: Arc<OutboundClient>) -> OidcIssuer {
        let (keys, last_useless_fetch) = (ArcSwapOption::empty(), ArcSwapOption::empty());
        let (distributed_claims, failing, fetch_lock) =
            (DistributedClaims::new(), AtomicBool::new(false), Semaphore::new(1));
        OidcIssuer { settings, outbound, distributed_claims, keys, last_useless_fetch, failing, fetch_lock }
    }

    pub(crate) fn url(&self) -> &str {
        &self.settings.url
    }

    /// Whether an `iss` claim names this issuer.
    pub(crate) fn matches_iss(&self, said: &str) -> bool {
        // Google's older tokens omit the scheme.
        said == self.settings.url || (self.settings.url == GOOGLE && GOOGLE.strip_prefix("https://") == Some(said))
    }

    /// Authenticates a token that names this issuer.
    pub(crate) async fn authenticate(&self, token: &Jws<'_>) -> Result<User, OidcError> {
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
            && !known.is_expired()
            && known.keys.verify(token, algorithm).is_ok()
        {
            return Ok(());
        }
        let fetched = self.fetch_after(known.as_ref()).await.ok_or(OidcError::NoKeys)?;
        let verified = fetched.keys.verify(token, algorithm);
        if verified.is_ok() {
            self.last_useless_fetch.store(None);
        }
        Ok(verified?)
    }

    /// Returns keys newer than `known`, or the current keys if none can be fetched.
    async fn fetch_after(&self, known: Option<&Arc<CachedKeys>>) -> Option<Arc<CachedKeys>> {
        // The semaphore is never closed. If it were, every request would fetch.
        let _turn = self.fetch_lock.acquire().await;
        let current = self.keys.load_full();
        let is_newer = current.as_ref().map(Arc::as_ptr) != known.map(Arc::as_ptr);
        let is_backing_off = self.last_useless_fetch.load().as_ref().is_some_and(|at| at.elapsed() < REFETCH_BACKOFF);
        if is_newer || is_backing_off {
            return current;
        }
        let issuer = &self.settings.url;
        let response = self.fetch().await;
        self.last_useless_fetch.store(Some(Arc::new(Instant::now())));
        let fetched = match response {
            Ok(keys) => {
                if self.failing.swap(false, Ordering::Relaxed) {
                    tracing::info!(%issuer, "the OIDC provider is reachable again");
                }
                Some(CachedKeys::new(Arc::new(keys), KEY_CACHE_TTL))
            }
            Err(error) => {
                if !self.failing.swap(true, Ordering::Relaxed) {
                    let error = error_chain(&error);
                    tracing::error!(%issuer, %error, "cannot fetch the OIDC provider's signing keys; new tokens may be rejected");
                }
                let old = current.as_ref().filter(|current| current.is_expired());
                old.map(|old| CachedKeys::new(old.keys.clone(), STALE_KEY_TTL))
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
            return Err(FetchError::OidcIssuer { said: document.issuer });
        }
        let url = document.jwks_uri;
        let keys = url.parse().ok().filter(|keys: &Uri| keys.scheme_str() == Some("https"));
        let keys = self.get(&keys.ok_or_else(|| FetchError::Address(url.clone()))?).await?;
        KeySet::parse(&keys).map_err(|source| FetchError::Document { url, source })
    }

    async fn get(&self, url: &Uri) -> Result<bytes::Bytes, FetchError> {
        let response = self.outbound.get(url, CALL_LIMITS).await;
        response.map_err(|source| FetchError::Call { url: url.to_string(), source })
    }
}
