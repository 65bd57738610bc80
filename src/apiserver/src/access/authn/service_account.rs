//! Issues bound service account tokens, and accepts them only while the bound objects exist. Signature verification is
//! cached; everything that can change is checked on every request.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::sync::watch;

use super::{
    User,
    jwt::{JwtError, SigningKey},
};
use crate::{
    access::config::ServiceAccountConfig,
    persistence::cache::{CacheEntry, WatchCache},
    support::outbound::reviews::{CacheKey, TtlCache},
};

/// The type of Secrets that hold a legacy service account token.
pub(crate) const TYPE: &str = "kubernetes.io/service-account-token";
/// The Secret label that records the day on which the token was last used.
pub(crate) const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
/// The Secret label that marks a token as invalid.
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";
/// How long a token stays valid after deletion of its bound object began.
const DELETION_LEEWAY: Duration = Duration::from_secs(60);
/// The number of verified tokens to cache, at about 2 KB each.
const MAX_CACHED_TOKENS: usize = 1024;
/// Longer tokens are not cached: a TokenRequest can list thousands of audiences.
const MAX_CACHED_TOKEN_BYTES: usize = 4096;
const CACHE_TTL: Duration = Duration::from_secs(3600);

/// An object that a token refers to: a pod, Secret, node or the service account itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ObjectRef {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) uid: String,
}

/// The private JWT claims.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PrivateClaims {
    pub(crate) namespace: String,
    pub(crate) serviceaccount: ObjectRef,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pod: Option<ObjectRef>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) secret: Option<ObjectRef>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<ObjectRef>,
    /// When a token with an extended lifetime should have been replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) warnafter: Option<i64>,
}

/// All claims of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claims {
    pub(crate) aud: Vec<String>,
    pub(crate) exp: i64,
    pub(crate) iat: i64,
    pub(crate) iss: String,
    pub(crate) jti: String,
    #[serde(rename = "kubernetes.io")]
    pub(crate) bound: PrivateClaims,
    pub(crate) nbf: i64,
    pub(crate) sub: String,
}

/// The issuer of legacy tokens, which are stored in Secrets.
const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";

/// The claims of a legacy token. It is valid as long as its Secret exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LegacyClaims {
    iss: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    uid: String,
    sub: String,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum AnyClaims {
    PrivateClaims(Box<Claims>),
    Legacy(LegacyClaims),
}

/// The claims and user of a token whose signature is verified.
struct VerifiedToken {
    claims: AnyClaims,
    user: Arc<User>,
}

/// Why a token is not accepted.
#[derive(Debug, Error)]
pub(crate) enum TokenError {
    #[error("the service account token cannot be verified")]
    Jwt(#[from] JwtError),
    #[error("the service account token has a different issuer")]
    Issuer,
    #[error("the token has expired or is not valid yet")]
    Time,
    #[error("the token's audience does not match")]
    Audience,
    #[error("the {kind} that the token is bound to was deleted or recreated")]
    Gone { kind: &'static str },
    #[error("the secret that holds the token is marked as invalid")]
    Invalidated,
    #[error("cannot read the watch cache to validate the service account token")]
    Cache(#[source] objects::status::Status),
}

/// Issues and verifies service account tokens.
pub(crate) struct TokenAuthenticator {
    key: Arc<SigningKey>,
    issuer: String,
    audiences: Vec<String>,
    hub: Arc<WatchCache>,
    verified: TtlCache<Arc<VerifiedToken>>,
    /// Secrets whose token was used today but whose last-used label is not yet updated.
    pub(crate) used: watch::Sender<BTreeSet<Box<str>>>,
}

impl TokenAuthenticator {
    pub(crate) fn new(
        key: Arc<SigningKey>,
        config: &ServiceAccountConfig,
        watch_cache: Arc<WatchCache>,
    ) -> TokenAuthenticator {
        let (issuer, audiences) = (config.issuer.clone(), config.audiences.clone());
        let (verified, used) = (TtlCache::new(MAX_CACHED_TOKENS), watch::Sender::new(BTreeSet::new()));
        TokenAuthenticator { key, issuer, audiences, hub: watch_cache, verified, used }
    }

    /// The `iss` claim of issued tokens.
    pub(crate) fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Returns the API server's audiences.
    pub(crate) fn api_audiences(&self) -> &[String] {
        &self.audiences
    }

    /// Returns a signed token and the time to renew it. Renewal is due after `lifetime`, although the token stays valid
    /// for `valid_for`.
    pub(crate) fn issue(
        &self,
        mut bound: PrivateClaims,
        audiences: Vec<String>,
        lifetime: Duration,
        valid_for: Duration,
    ) -> Result<(String, i64), JwtError> {
        let now = Timestamp::now().as_second();
        let after = |time: Duration| now + i64::try_from(time.as_secs()).unwrap_or(i64::MAX / 2);
        let (renewal, exp) = (after(lifetime), after(valid_for));
        bound.warnafter = Some(renewal).filter(|renewal| *renewal < exp);
        let claims = Claims {
            aud: audiences,
            exp,
            iat: now,
            iss: self.issuer.clone(),
            jti: uuid::Uuid::new_v4().to_string(),
            sub: format!("system:serviceaccount:{}:{}", bound.namespace, bound.serviceaccount.name),
            bound,
            nbf: now,
        };
        Ok((self.key.sign(&claims)?, renewal))
    }

    /// Issues a legacy token for a Secret.
    pub(crate) fn issue_legacy(
        &self,
        namespace: &str,
        account: &str,
        uid: &str,
        secret: &str,
    ) -> Result<String, JwtError> {
        self.key.sign(&LegacyClaims {
            iss: LEGACY_ISSUER.to_owned(),
            namespace: namespace.to_owned(),
            secret: secret.to_owned(),
            account: account.to_owned(),
            uid: uid.to_owned(),
            sub: format!("system:serviceaccount:{namespace}:{account}"),
        })
    }

    /// Returns the token's user and those `requested` audiences (by default the server's own) for which it is valid.
    /// `digest` is the token's cache key.
    pub(crate) async fn verify(
        &self,
        token: &str,
        digest: CacheKey,
        requested: &[String],
    ) -> Result<(Arc<User>, Vec<String>), TokenError> {
        let signed = self.verify_signature(token, digest)?;
        let audiences = match &signed.claims {
            AnyClaims::PrivateClaims(claims) => self.verify_bound(claims, requested).await?,
            AnyClaims::Legacy(claims) => self.verify_legacy(token, claims, requested).await?,
        };
        Ok((signed.user.clone(), audiences))
    }

    /// Verifies the signature. The result is cached, because verification takes longer than most requests.
    fn verify_signature(&self, token: &str, digest: CacheKey) -> Result<Arc<VerifiedToken>, JwtError> {
        if let Some(signed) = self.verified.get(digest) {
            return Ok(signed);
        }
        let claims: AnyClaims = self.key.verify(token)?;
        let user = match &claims {
            AnyClaims::PrivateClaims(claims) => user_of(claims),
            AnyClaims::Legacy(claims) => user_of_legacy(claims),
        };
        let signed = Arc::new(VerifiedToken { claims, user: Arc::new(user) });
        if token.len() <= MAX_CACHED_TOKEN_BYTES {
            self.verified.insert(digest, signed.clone(), CACHE_TTL);
        }
        Ok(signed)
    }

    async fn verify_bound(&self, claims: &Claims, requested: &[String]) -> Result<Vec<String>, TokenError> {
        if claims.iss != self.issuer {
            return Err(TokenError::Issuer);
        }
        let now = Timestamp::now();
        if now.as_second() >= claims.exp || now.as_second() + 60 < claims.nbf {
            return Err(TokenError::Time);
        }
        let requested = if requested.is_empty() { &self.audiences } else { requested };
        let audiences: Vec<String> = requested.iter().filter(|a| claims.aud.contains(a)).cloned().collect();
        if audiences.is_empty() {
            return Err(TokenError::Audience);
        }
        if self.check_bound(&claims.bound, now).is_err() {
            // The object may have just been created through another server. Catch up with all committed writes and
            // check again.
            self.hub.linearize().await.map_err(TokenError::Cache)?;
            self.check_bound(&claims.bound, now)?;
        }
        Ok(audiences)
    }

    async fn verify_legacy(
        &self,
        token: &str,
        claims: &LegacyClaims,
        requested: &[String],
    ) -> Result<Vec<String>, TokenError> {
        if claims.iss != LEGACY_ISSUER {
            return Err(TokenError::Issuer);
        }
        let own = self.audiences.iter();
        let audiences: Vec<String> =
            own.filter(|own| requested.is_empty() || requested.contains(own)).cloned().collect();
        if audiences.is_empty() {
            return Err(TokenError::Audience);
        }
        if self.check_legacy(token, claims).is_err() {
            self.hub.linearize().await.map_err(TokenError::Cache)?;
            self.check_legacy(token, claims)?;
        }
        Ok(audiences)
    }

    /// The Secret must exist and hold exactly this token, and the service account must have the same UID.
    fn check_legacy(&self, token: &str, claims: &LegacyClaims) -> Result<(), TokenError> {
        let account = ObjectRef { name: claims.account.clone(), uid: claims.uid.clone() };
        self.check("serviceaccounts", "service account", &claims.namespace, Some(&account), Timestamp::now())?;
        let gone = || TokenError::Gone { kind: "secret" };
        let secrets = self.hub.kind("secrets").map_err(TokenError::Cache)?;
        let entry = secrets.get_in(&claims.namespace, &claims.secret).ok_or_else(gone)?;
        let secret: Secret = entry.typed().map_err(TokenError::Cache)?;
        let stored = secret.data.as_ref().and_then(|data| data.get("token")).map(|stored| stored.0.as_slice());
        let good = secret.type_.as_deref() == Some(TYPE) && stored == Some(token.as_bytes());
        if !good || entry.projection.terminating {
            return Err(gone());
        }
        self.record_last_used(&entry);
        let is_marked = entry.projection.labels.get(INVALID_SINCE).is_some_and(|since| !since.is_empty());
        if is_marked { Err(TokenError::Invalidated) } else { Ok(()) }
    }

    fn record_last_used(&self, secret: &CacheEntry) {
        // Another server with a clock that is ahead may have recorded a later day.
        if secret.projection.labels.get(LAST_USED).is_none_or(|day| day < today().as_str()) {
            self.used.send_if_modified(|used| used.insert(secret.key.clone()));
        }
    }

    fn check_bound(&self, bound: &PrivateClaims, now: Timestamp) -> Result<(), TokenError> {
        let namespace = &bound.namespace;
        self.check("serviceaccounts", "service account", namespace, Some(&bound.serviceaccount), now)?;
        self.check("pods", "pod", namespace, bound.pod.as_ref(), now)?;
        self.check("secrets", "secret", namespace, bound.secret.as_ref(), now)?;
        // A pod's token is bound to the pod. Its node claim is only informational.
        let node = bound.node.as_ref().filter(|_| bound.pod.is_none());
        self.check("nodes", "node", "", node, now)
    }

    fn check(
        &self,
        prefix: &str,
        kind: &'static str,
        namespace: &str,
        requested: Option<&ObjectRef>,
        now: Timestamp,
    ) -> Result<(), TokenError> {
        let Some(requested) = requested else { return Ok(()) };
        let cache = self.hub.kind(prefix).map_err(TokenError::Cache)?;
        let gone = || TokenError::Gone { kind };
        let entry = cache.get_in(namespace, &requested.name).ok_or_else(gone)?;
        if !requested.uid.is_empty() && *entry.projection.uid != *requested.uid {
            return Err(gone());
        }
        if entry.projection.terminating {
            let object = entry.decode().map_err(TokenError::Cache)?;
            let marked: Option<Timestamp> =
                crate::support::encoded::meta_str(&object, "deletionTimestamp").parse().ok();
            let leeway = jiff::SignedDuration::try_from(DELETION_LEEWAY).unwrap_or_default();
            if marked.and_then(|at| at.checked_add(leeway).ok()).is_some_and(|end| end < now) {
                return Err(gone());
            }
        }
        Ok(())
    }
}

/// The current date, in the format of the labels.
pub(crate) fn today() -> String {
    Timestamp::now().strftime("%Y-%m-%d").to_string()
}

fn user_of_legacy(claims: &LegacyClaims) -> User {
    let groups = ["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{}", claims.namespace)];
    let mut user = User::new(claims.sub.clone(), groups);
    user.uid.clone_from(&claims.uid);
    user
}

fn user_of(claims: &Claims) -> User {
    let bound = &claims.bound;
    let groups = ["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{}", bound.namespace)];
    let mut user = User::new(claims.sub.clone(), groups);
    user.uid.clone_from(&bound.serviceaccount.uid);
    let mut note = |name: &str, value: &str| {
        if !value.is_empty() {
            user.extra.insert(format!("authentication.kubernetes.io/{name}"), vec![value.to_owned()]);
        }
    };
    note("credential-id", &format!("JTI={}", claims.jti));
    if let Some(pod) = &bound.pod {
        note("pod-name", &pod.name);
        note("pod-uid", &pod.uid);
    }
    if let Some(node) = &bound.node {
        note("node-name", &node.name);
        note("node-uid", &node.uid);
    }
    user
}

#[cfg(test)]
mod tests {
    use storage::Store;

    use super::*;
    use crate::{
        access::authn::jwt::tests::test_key,
        persistence::{cache::ProtobufBudget, encryption::Encryption},
    };

    #[tokio::test]
    async fn caches_only_valid_signatures() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(storage::Config::new(dir.path(), 1)).await.unwrap();
        let watch_cache = WatchCache::new(store.clone(), Encryption::none(), ProtobufBudget::new(0));
        let (issuer, audiences) = ("here".to_owned(), vec!["here".to_owned()]);
        let max_expiration = Duration::from_secs(3600);
        let config = ServiceAccountConfig { issuer, audiences, signing_key: Vec::new(), max_expiration };
        let key = Arc::new(SigningKey::from_pkcs8(&test_key()).unwrap());
        let tokens = TokenAuthenticator::new(key, &config, watch_cache);
        let signed = |token: &str| tokens.verify_signature(token, CacheKey::hash_of(token.as_bytes()));
        let token = tokens.issue_legacy("default", "robot", "u", "s").unwrap();
        let (first, again) = (signed(&token).unwrap(), signed(&token).unwrap());
        assert!(Arc::ptr_eq(&first, &again));
        assert_eq!(again.user.name, "system:serviceaccount:default:robot");
        let forged = token + "x";
        assert!(signed(&forged).is_err() && signed(&forged).is_err());
        let long = tokens.issue_legacy("default", &"r".repeat(MAX_CACHED_TOKEN_BYTES), "u", "s").unwrap();
        assert!(!Arc::ptr_eq(&signed(&long).unwrap(), &signed(&long).unwrap()), "nobody fills the memory with these");
        store.shutdown().await;
    }
}
