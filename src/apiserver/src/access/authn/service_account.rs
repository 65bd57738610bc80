//! Service-account tokens: making bound ones, and accepting them only while what they are bound to exists. That a signature is good
//! is remembered; what may change is looked up with each request.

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
    plain::outbound::reviews::{Answers, Question},
    stored::cache::{Entry, Hub},
};

/// Type of the secrets that have such a token.
pub(crate) const TYPE: &str = "kubernetes.io/service-account-token";
/// Label of such a secret: the day on which its token was used last.
pub(crate) const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
/// Label of one whose token is not taken any more.
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";
/// How long after an object's deletion began a token bound to it is still good.
const DELETION_LEEWAY: Duration = Duration::from_secs(60);
/// Tokens whose signature is remembered, at about 2 KB each, and for how long.
const MOST_KNOWN: usize = 1024;
/// Longer ones are not: whoever asks for a token names its audiences, and may name thousands.
const LONGEST_KNOWN: usize = 4096;
const REMEMBERED: Duration = Duration::from_secs(3600);

/// An object that a token names: a pod, secret, node or the service account itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ObjectRef {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) uid: String,
}

/// The private claims.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Bound {
    pub(crate) namespace: String,
    pub(crate) serviceaccount: ObjectRef,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pod: Option<ObjectRef>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) secret: Option<ObjectRef>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<ObjectRef>,
    /// When a token that is good for longer should have been replaced.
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
    pub(crate) bound: Bound,
    pub(crate) nbf: i64,
    pub(crate) sub: String,
}

/// Issuer of the tokens that are kept in secrets.
const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";

/// The claims of a token that is kept in a secret. It has no end but the secret's.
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
    Bound(Box<Claims>),
    Legacy(LegacyClaims),
}

/// What a token of this cluster says, and whom it names.
struct Signed {
    claims: AnyClaims,
    user: Arc<User>,
}

/// Why a token is not accepted.
#[derive(Debug, Error)]
pub(crate) enum TokenError {
    #[error("the token cannot be verified")]
    Jwt(#[from] JwtError),
    #[error("the token is of another issuer")]
    Issuer,
    #[error("the token is not valid at this time")]
    Time,
    #[error("the token is for another audience")]
    Audience,
    #[error("the {kind} the token is bound to is gone or another one")]
    Gone { kind: &'static str },
    #[error("the secret that holds the token is marked as invalid")]
    Invalidated,
    #[error("the cache cannot be read")]
    Cache(#[source] objects::status::Status),
}

/// Makes and verifies tokens.
pub(crate) struct TokenAuthenticator {
    key: Arc<SigningKey>,
    issuer: String,
    audiences: Vec<String>,
    hub: Arc<Hub>,
    known: Answers<Arc<Signed>>,
    /// Secrets whose tokens were used today, and that do not say so yet.
    pub(crate) used: watch::Sender<BTreeSet<Box<str>>>,
}

impl TokenAuthenticator {
    pub(crate) fn new(key: Arc<SigningKey>, config: &ServiceAccountConfig, hub: Arc<Hub>) -> TokenAuthenticator {
        let (issuer, audiences) = (config.issuer.clone(), config.audiences.clone());
        let (known, used) = (Answers::new(MOST_KNOWN), watch::Sender::new(BTreeSet::new()));
        TokenAuthenticator { key, issuer, audiences, hub, known, used }
    }

    /// Who issues them.
    pub(crate) fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Audiences of this server.
    pub(crate) fn own_audiences(&self) -> &[String] {
        &self.audiences
    }

    /// A signed token, and when its holder is to have another: after `lifetime`, though it is `good_for` longer.
    pub(crate) fn issue(
        &self,
        mut bound: Bound,
        audiences: Vec<String>,
        lifetime: Duration,
        good_for: Duration,
    ) -> Result<(String, i64), JwtError> {
        let now = Timestamp::now().as_second();
        let after = |time: Duration| now + i64::try_from(time.as_secs()).unwrap_or(i64::MAX / 2);
        let (renewal, exp) = (after(lifetime), after(good_for));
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

    /// A signed token for a secret.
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

    /// The user of a token, and which of the wanted audiences (the server's own when none) it is for. `question`: the token, as it
    /// is remembered.
    pub(crate) async fn verify(
        &self,
        token: &str,
        question: Question,
        wanted: &[String],
    ) -> Result<(Arc<User>, Vec<String>), TokenError> {
        let signed = self.signed(token, question)?;
        let audiences = match &signed.claims {
            AnyClaims::Bound(claims) => self.verify_bound(claims, wanted).await?,
            AnyClaims::Legacy(claims) => self.verify_legacy(token, claims, wanted).await?,
        };
        Ok((signed.user.clone(), audiences))
    }

    /// What a token says, if this cluster has signed it. To find that out takes longer than to answer most requests.
    fn signed(&self, token: &str, question: Question) -> Result<Arc<Signed>, JwtError> {
        if let Some(signed) = self.known.get(question) {
            return Ok(signed);
        }
        let claims: AnyClaims = self.key.verify(token)?;
        let user = match &claims {
            AnyClaims::Bound(claims) => user_of(claims),
            AnyClaims::Legacy(claims) => user_of_legacy(claims),
        };
        let signed = Arc::new(Signed { claims, user: Arc::new(user) });
        if token.len() <= LONGEST_KNOWN {
            self.known.keep(question, signed.clone(), REMEMBERED);
        }
        Ok(signed)
    }

    async fn verify_bound(&self, claims: &Claims, wanted: &[String]) -> Result<Vec<String>, TokenError> {
        if claims.iss != self.issuer {
            return Err(TokenError::Issuer);
        }
        let now = Timestamp::now();
        if now.as_second() >= claims.exp || now.as_second() + 60 < claims.nbf {
            return Err(TokenError::Time);
        }
        let wanted = if wanted.is_empty() { &self.audiences } else { wanted };
        let audiences: Vec<String> = wanted.iter().filter(|a| claims.aud.contains(a)).cloned().collect();
        if audiences.is_empty() {
            return Err(TokenError::Audience);
        }
        if self.check_bound(&claims.bound, now).is_err() {
            // Perhaps made a moment ago through another member: ask again with all that is acknowledged.
            self.hub.linearize().await.map_err(TokenError::Cache)?;
            self.check_bound(&claims.bound, now)?;
        }
        Ok(audiences)
    }

    async fn verify_legacy(
        &self,
        token: &str,
        claims: &LegacyClaims,
        wanted: &[String],
    ) -> Result<Vec<String>, TokenError> {
        if claims.iss != LEGACY_ISSUER {
            return Err(TokenError::Issuer);
        }
        let own = self.audiences.iter();
        let audiences: Vec<String> = own.filter(|own| wanted.is_empty() || wanted.contains(own)).cloned().collect();
        if audiences.is_empty() {
            return Err(TokenError::Audience);
        }
        if self.check_legacy(token, claims).is_err() {
            self.hub.linearize().await.map_err(TokenError::Cache)?;
            self.check_legacy(token, claims)?;
        }
        Ok(audiences)
    }

    /// The secret must be there and hold this very token, and the account must be the same still.
    fn check_legacy(&self, token: &str, claims: &LegacyClaims) -> Result<(), TokenError> {
        let account = ObjectRef { name: claims.account.clone(), uid: claims.uid.clone() };
        self.check("serviceaccounts", "service account", &claims.namespace, Some(&account), Timestamp::now())?;
        let gone = || TokenError::Gone { kind: "secret" };
        let secrets = self.hub.kind("secrets").map_err(TokenError::Cache)?;
        let entry = secrets.get_in(&claims.namespace, &claims.secret).ok_or_else(gone)?;
        let secret: Secret = entry.typed().map_err(TokenError::Cache)?;
        let held = secret.data.as_ref().and_then(|data| data.get("token")).map(|held| held.0.as_slice());
        let good = secret.type_.as_deref() == Some(TYPE) && held == Some(token.as_bytes());
        if !good || entry.projection.terminating {
            return Err(gone());
        }
        self.note_use(&entry);
        let is_marked = entry.projection.labels.get(INVALID_SINCE).is_some_and(|since| !since.is_empty());
        if is_marked { Err(TokenError::Invalidated) } else { Ok(()) }
    }

    fn note_use(&self, secret: &Entry) {
        // The clock of another server, who has noted it, may be ahead.
        if secret.projection.labels.get(LAST_USED).is_none_or(|day| *day < today()) {
            self.used.send_if_modified(|used| used.insert(secret.key.clone()));
        }
    }

    fn check_bound(&self, bound: &Bound, now: Timestamp) -> Result<(), TokenError> {
        let namespace = &bound.namespace;
        self.check("serviceaccounts", "service account", namespace, Some(&bound.serviceaccount), now)?;
        self.check("pods", "pod", namespace, bound.pod.as_ref(), now)?;
        self.check("secrets", "secret", namespace, bound.secret.as_ref(), now)?;
        // A pod's token names the pod's node for information only; the pod is what it is bound to.
        let node = bound.node.as_ref().filter(|_| bound.pod.is_none());
        self.check("nodes", "node", "", node, now)
    }

    fn check(
        &self,
        prefix: &str,
        kind: &'static str,
        namespace: &str,
        wanted: Option<&ObjectRef>,
        now: Timestamp,
    ) -> Result<(), TokenError> {
        let Some(wanted) = wanted else { return Ok(()) };
        let cache = self.hub.kind(prefix).map_err(TokenError::Cache)?;
        let gone = || TokenError::Gone { kind };
        let entry = cache.get_in(namespace, &wanted.name).ok_or_else(gone)?;
        if !wanted.uid.is_empty() && *entry.projection.uid != *wanted.uid {
            return Err(gone());
        }
        if entry.projection.terminating {
            let object = entry.decode().map_err(TokenError::Cache)?;
            let marked: Option<Timestamp> = crate::plain::encoded::meta_str(&object, "deletionTimestamp").parse().ok();
            let leeway = jiff::SignedDuration::try_from(DELETION_LEEWAY).unwrap_or_default();
            if marked.and_then(|at| at.checked_add(leeway).ok()).is_some_and(|end| end < now) {
                return Err(gone());
            }
        }
        Ok(())
    }
}

/// The day, as labels have it.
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
        stored::{cache::Shelf, encryption::Encryption},
    };

    #[tokio::test]
    async fn a_signature_is_looked_at_once_if_it_is_good() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(storage::Config::new(dir.path(), 1)).await.unwrap();
        let hub = Hub::new(store.clone(), Encryption::none(), Shelf::new(0));
        let (issuer, audiences) = ("here".to_owned(), vec!["here".to_owned()]);
        let max_expiration = Duration::from_secs(3600);
        let config = ServiceAccountConfig { issuer, audiences, signing_key: Vec::new(), max_expiration };
        let key = Arc::new(SigningKey::from_pkcs8(&test_key()).unwrap());
        let tokens = TokenAuthenticator::new(key, &config, hub);
        let signed = |token: &str| tokens.signed(token, Question::of(token.as_bytes()));
        let token = tokens.issue_legacy("default", "robot", "u", "s").unwrap();
        let (first, again) = (signed(&token).unwrap(), signed(&token).unwrap());
        assert!(Arc::ptr_eq(&first, &again));
        assert_eq!(again.user.name, "system:serviceaccount:default:robot");
        let forged = token + "x";
        assert!(signed(&forged).is_err() && signed(&forged).is_err());
        let long = tokens.issue_legacy("default", &"r".repeat(LONGEST_KNOWN), "u", "s").unwrap();
        assert!(!Arc::ptr_eq(&signed(&long).unwrap(), &signed(&long).unwrap()), "nobody fills the memory with these");
        store.shutdown().await;
    }
}
