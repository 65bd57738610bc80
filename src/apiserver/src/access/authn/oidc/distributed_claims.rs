//! Resolves a groups claim that is distributed (OpenID Connect Core, 5.6.2). `_claim_names` names the source and
//! `_claim_sources` has its endpoint. The endpoint returns another JWT, which is verified with the keys of that JWT's
//! issuer. As upstream, aggregated claims are not supported.

use std::{
    collections::{BTreeMap, HashMap},
    future::Future,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http::{
    Request, Uri,
    header::{ACCEPT, AUTHORIZATION},
};
use http_body_util::Full;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value};
use thiserror::Error;
use tokio::sync::OnceCell;

use super::{
    CALL_LIMITS, IssuerSettings, OidcError, OidcIssuer, REFETCH_BACKOFF,
    claims::{self, ClaimRules},
    default_discovery_url,
    jws::Jws,
    unverified_issuer,
};
use crate::support::outbound::{
    CallError, OutboundClient,
    reviews::{CacheKey, TtlCache},
};

/// How long a resolved claim is cached, matching upstream's token cache. A failure is cached for the key refetch
/// back-off.
const CACHE_TTL: Duration = Duration::from_secs(10);
/// How long a pending lookup stays in the cache; longer than any lookup takes.
const PENDING_TTL: Duration = Duration::from_secs(60);
const MAX_CACHED_CLAIMS: usize = 1024;
/// Maximum number of additional issuers whose keys are cached.
const MAX_CACHED_ISSUERS: usize = 16;

/// Why a distributed claim could not be resolved. The token is then rejected.
#[derive(Debug, Error)]
pub(crate) enum DistributedClaimError {
    #[error("malformed {0} in the OIDC token")]
    Malformed(&'static str, #[source] serde_json::Error),
    #[error("the OIDC token has _claim_names without _claim_sources")]
    NoSources,
    #[error("_claim_names refers to the source {0:?}, which is missing from _claim_sources")]
    ClaimSource(String),
    #[error("the groups endpoint {0:?} is not an https:// URL")]
    Address(String),
    #[error("cannot fetch the user's OIDC groups from {endpoint}")]
    Call { endpoint: String, source: CallError },
    #[error("{endpoint} did not return a signed token with the groups claim")]
    Answer { endpoint: String },
    #[error("a recent attempt to fetch the user's OIDC groups failed")]
    RecentFailure,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct ClaimSource {
    endpoint: String,
    access_token: String,
}

/// The source of a claim that the token does not contain, if the token names one.
fn source(claims: &Map<String, Value>, claim: &str) -> Result<Option<ClaimSource>, DistributedClaimError> {
    const NAMES: &str = "_claim_names";
    const SOURCES: &str = "_claim_sources";
    let Some(names) = claims.get(NAMES).filter(|_| !claims.contains_key(claim)) else { return Ok(None) };
    let names = BTreeMap::<String, String>::deserialize(names);
    let names = names.map_err(|error| DistributedClaimError::Malformed(NAMES, error))?;
    let sources = claims.get(SOURCES).ok_or(DistributedClaimError::NoSources)?;
    let sources = BTreeMap::<String, ClaimSource>::deserialize(sources);
    let mut sources = sources.map_err(|error| DistributedClaimError::Malformed(SOURCES, error))?;
    let Some(name) = names.get(claim) else { return Ok(None) };
    let source = sources.remove(name).ok_or_else(|| DistributedClaimError::ClaimSource(name.clone()))?;
    Ok(Some(source).filter(|source| !source.endpoint.is_empty()))
}

impl ClaimSource {
    async fn get(&self, outbound: &OutboundClient) -> Result<Bytes, DistributedClaimError> {
        let endpoint = || self.endpoint.clone();
        if !self.endpoint.starts_with("https://") {
            return Err(DistributedClaimError::Address(endpoint()));
        }
        let failed = |source| DistributedClaimError::Call { endpoint: endpoint(), source };
        let mut request = Request::get(self.endpoint.as_str()).header(ACCEPT, "application/jwt, */*");
        if !self.access_token.is_empty() {
            request = request.header(AUTHORIZATION, format!("Bearer {}", self.access_token));
        }
        let request = request.body(Full::default()).map_err(|error| failed(CallError::Request(error)))?;
        let response = outbound.send(request, CALL_LIMITS).await.map_err(failed)?;
        if response.status().is_success() {
            Ok(response.into_body())
        } else {
            Err(failed(CallError::ErrorStatus(response.status())))
        }
    }
}

/// The result of a lookup; `None` if it failed.
type SharedLookup = Arc<OnceCell<Option<Value>>>;

/// The cache of distributed claims and of their issuers' keys.
pub(super) struct DistributedClaims {
    /// Keyed by the payload of the token that refers to them.
    lookups: TtlCache<SharedLookup>,
    issuers: Mutex<HashMap<String, Arc<OidcIssuer>>>,
}

impl DistributedClaims {
    pub(super) fn new() -> DistributedClaims {
        DistributedClaims { lookups: TtlCache::new(MAX_CACHED_CLAIMS), issuers: Mutex::default() }
    }

    /// Returns the cached value or fetches it. Concurrent callers share one fetch.
    async fn get_or_fetch<A>(&self, cache_key: CacheKey, fetch: impl FnOnce() -> A) -> Result<Value, OidcError>
    where
        A: Future<Output = Result<Value, OidcError>>,
    {
        let lookup = self.lookups.get_or_insert_with(cache_key, PENDING_TTL, SharedLookup::default);
        let mut failure = None;
        let resolving = async {
            let value = fetch().await.map_err(|error| failure = Some(error)).ok();
            let time = if value.is_some() { CACHE_TTL } else { REFETCH_BACKOFF };
            self.lookups.insert(cache_key, lookup.clone(), time);
            value
        };
        let value = lookup.get_or_init(|| resolving).await.clone();
        value.ok_or_else(|| failure.unwrap_or(DistributedClaimError::RecentFailure.into()))
    }
}

impl OidcIssuer {
    /// Adds a distributed groups claim to the claims of a verified token.
    pub(super) async fn add_groups(&self, payload: &[u8], claims: &mut Map<String, Value>) -> Result<(), OidcError> {
        let Some(groups) = &self.settings.mapping.groups else { return Ok(()) };
        let Some(source) = source(claims, &groups.claim)? else { return Ok(()) };
        let fetch = || Box::pin(self.fetch_claim(&source, &groups.claim));
        let value = self.distributed_claims.get_or_fetch(CacheKey::hash_of(payload), fetch).await?;
        claims.insert(groups.claim.clone(), value);
        Ok(())
    }

    async fn fetch_claim(&self, source: &ClaimSource, claim: &str) -> Result<Value, OidcError> {
        let response = source.get(&self.outbound).await?;
        let useless = || DistributedClaimError::Answer { endpoint: source.endpoint.clone() };
        let token = std::str::from_utf8(&response).ok().and_then(|text| Jws::parse(text.trim()).ok());
        let token = token.ok_or_else(useless)?;
        let lookup = unverified_issuer(&token).ok_or_else(useless)?;
        let algorithm = token.algorithm(&self.settings.algorithms)?;
        if self.matches_iss(&lookup) {
            self.verify(&token, algorithm).await?;
        } else {
            self.claim_issuer(lookup)?.verify(&token, algorithm).await?;
        }
        let mut found: Map<String, Value> = serde_json::from_slice(&token.payload).map_err(OidcError::Payload)?;
        claims::check(&found, &self.settings.mapping.audiences, Timestamp::now().as_second())?;
        Ok(found.remove(claim).ok_or_else(useless)?)
    }

    /// The endpoint can name any issuer. When the cache is full, an issuer whose keys could not be fetched is evicted.
    /// If there is none, the new issuer is not cached.
    fn claim_issuer(&self, url: String) -> Result<Arc<OidcIssuer>, DistributedClaimError> {
        let mut issuers = self.distributed_claims.issuers.lock();
        if let Some(known) = issuers.get(&url) {
            return Ok(known.clone());
        }
        let discovery: Option<Uri> = default_discovery_url(&url).parse().ok().filter(|_| url.starts_with("https://"));
        let discovery = discovery.ok_or_else(|| DistributedClaimError::Address(url.clone()))?;
        let algorithms = self.settings.algorithms.clone();
        let settings = IssuerSettings { url: url.clone(), discovery, algorithms, mapping: ClaimRules::default() };
        let issuer = Arc::new(OidcIssuer::new(settings, self.outbound.clone()));
        if issuers.len() >= MAX_CACHED_ISSUERS {
            let useless = issuers.iter().find(|(_, issuer)| issuer.keys.load().is_none()).map(|(url, _)| url.clone());
            if let Some(url) = useless {
                issuers.remove(&url);
            }
        }
        if issuers.len() < MAX_CACHED_ISSUERS {
            issuers.insert(url, issuer.clone());
        }
        Ok(issuer)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use serde_json::json;
    use tokio::task::yield_now;

    use super::super::{CachedKeys, KEY_CACHE_TTL, jws::KeySet};
    use super::*;
    use crate::support::outbound::tls::TrustRoots;

    #[test]
    fn finds_the_source_of_a_distributed_claim() {
        let source = |claims: Value| source(claims.as_object().unwrap(), "groups");
        let at = |name: &str| json!({name: {"endpoint": "https://id.lab/groups", "access_token": "t"}});
        let names = json!({"groups": "a"});
        let found = source(json!({"_claim_names": names, "_claim_sources": at("a")})).unwrap();
        let expected = ClaimSource { endpoint: "https://id.lab/groups".into(), access_token: "t".into() };
        assert_eq!(found, Some(expected));
        for nowhere in [
            json!({}),
            json!({"groups": ["dev"], "_claim_names": names, "_claim_sources": at("a")}),
            json!({"_claim_names": {"other": "a"}, "_claim_sources": at("a")}),
            json!({"_claim_names": names, "_claim_sources": {"a": {"JWT": "x.y.z"}}}),
        ] {
            assert_eq!(source(nowhere.clone()).unwrap(), None, "{nowhere}");
        }
        for wrong in [
            json!({"_claim_names": names}),
            json!({"_claim_names": names, "_claim_sources": at("b")}),
            json!({"_claim_names": "groups", "_claim_sources": at("a")}),
            json!({"_claim_names": names, "_claim_sources": ["a"]}),
        ] {
            assert!(source(wrong.clone()).is_err(), "{wrong}");
        }
    }

    #[tokio::test]
    async fn shares_one_lookup_and_backs_off_after_failure() {
        let (elsewhere, asked) = (DistributedClaims::new(), Cell::new(0));
        let answer = |cache_key: &str, answer: Result<Value, OidcError>| {
            let asked = &asked;
            elsewhere.get_or_fetch(CacheKey::hash_of(cache_key.as_bytes()), move || async move {
                asked.set(asked.get() + 1);
                yield_now().await;
                answer
            })
        };
        let (first, second) = tokio::join!(answer("jane", Ok(json!("dev"))), answer("jane", Ok(json!("ops"))));
        assert_eq!([first.unwrap(), second.unwrap()], ["dev", "dev"]);
        assert_eq!(asked.get(), 1);
        let is_late = |answer: Result<Value, OidcError>| {
            matches!(answer, Err(OidcError::DistributedClaims(DistributedClaimError::RecentFailure)))
        };
        let failed = || Err(OidcError::NoKeys);
        let (first, second) = tokio::join!(answer("joe", failed()), answer("joe", failed()));
        assert!(matches!(first, Err(OidcError::NoKeys)) && is_late(second));
        assert!(is_late(answer("joe", Ok(json!("dev"))).await));
        assert_eq!(asked.get(), 2);
    }

    #[test]
    fn forged_issuers_do_not_evict_real_ones() {
        let outbound = Arc::new(OutboundClient::new(&TrustRoots::Insecure, None, None).unwrap());
        let discovery = Uri::from_static("https://id.lab/");
        let settings = IssuerSettings {
            url: "https://id.lab".into(),
            discovery,
            algorithms: Vec::new(),
            mapping: ClaimRules::default(),
        };
        let provider = OidcIssuer::new(settings, outbound);
        let issuer = |name: &str, number: usize| {
            let url = format!("https://{name}-{number}.lab");
            provider.claim_issuer(url).unwrap()
        };
        let is_kept = |name: &str, number: usize| Arc::ptr_eq(&issuer(name, number), &issuer(name, number));
        let get_keys = |issuer: &OidcIssuer| {
            let keys = Arc::new(KeySet::parse(br#"{"keys": []}"#).unwrap());
            issuer.keys.store(Some(CachedKeys::new(keys, KEY_CACHE_TTL)));
        };
        let known = issuer("known", 0);
        get_keys(&known);
        for number in 0..100 {
            assert!(is_kept("made-up", number));
        }
        assert!(Arc::ptr_eq(&known, &issuer("known", 0)));
        assert_eq!(provider.distributed_claims.issuers.lock().len(), MAX_CACHED_ISSUERS);
        for number in 1..MAX_CACHED_ISSUERS {
            get_keys(&issuer("known", number));
        }
        assert!(is_kept("known", MAX_CACHED_ISSUERS - 1) && !is_kept("known", MAX_CACHED_ISSUERS));
        assert!(provider.claim_issuer("http://id.lab".into()).is_err());
    }
}
