//! The projected ServiceAccount tokens of one pod. They are requested from the API and renewed after four fifths of
//! their lifetime. A pod that starts while no server is reachable gets an empty file, which is filled as soon as a
//! server is back; the token is of no use before that.

use std::collections::BTreeMap;
use std::path::Path;

use client::{Api, format_error};
use jiff::Timestamp;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount, ServiceAccountTokenProjection, Volume};

use crate::context::Context;

/// The API's default lifetime, and the longest time that a token is kept without renewal.
const DEFAULT_SECONDS: i64 = 3600;
const MAX_AGE_SECONDS: i64 = 24 * 3600;
const MAX_SKEW_SECONDS: i64 = 300;
const SKEWED_LIFETIME_SECONDS: i64 = 60;
/// The interval between checks for a reachable server.
const OFFLINE_SECONDS: i64 = 10;

struct CachedToken {
    text: String,
    refresh_at: Timestamp,
}

/// By volume and path.
#[derive(Default)]
pub(crate) struct PodTokens {
    cached: BTreeMap<(String, String), CachedToken>,
}

impl PodTokens {
    pub(crate) fn get(&self, volume: &str, path: &str) -> Option<String> {
        self.cached.get(&(volume.to_owned(), path.to_owned())).map(|t| t.text.clone())
    }

    /// When the next token is due for renewal.
    pub(crate) fn refresh_at(&self) -> Option<Timestamp> {
        self.cached.values().map(|t| t.refresh_at).min()
    }

    /// Makes all tokens due, because their renewal times were computed with a wrong clock.
    pub(crate) fn renew(&mut self) {
        self.cached.values_mut().for_each(|token| token.refresh_at = Timestamp::UNIX_EPOCH);
    }

    /// Fetches the volume's tokens that are missing or due. If the API is unavailable, the old token stays in use,
    /// including one that was written to the volume's `dir` before rk restarted.
    pub(crate) async fn fetch(
        &mut self,
        context: &Context,
        pod: &Pod,
        volume: &Volume,
        dir: &Path,
    ) -> Result<(), kube::Error> {
        let sources = volume.projected.iter().flat_map(|p| p.sources.iter().flatten());
        for projection in sources.filter_map(|s| s.service_account_token.as_ref()) {
            let key = (volume.name.clone(), projection.path.clone());
            let now = Timestamp::now();
            if self.cached.get(&key).is_some_and(|t| t.refresh_at > now) {
                continue;
            }
            if context.is_offline() {
                let left = || std::fs::read_to_string(dir.join(&projection.path)).unwrap_or_default();
                let token = self.cached.entry(key).or_insert_with(|| CachedToken { text: left(), refresh_at: now });
                token.refresh_at = now.checked_add(jiff::SignedDuration::from_secs(OFFLINE_SECONDS)).unwrap_or(now);
                continue;
            }
            match request(&context.client, pod, projection, now).await {
                Ok(token) => drop(self.cached.insert(key, token)),
                Err(error) => match self.cached.get_mut(&key) {
                    Some(old) => {
                        tracing::warn!(error = %format_error(&error), "cannot refresh a service account token");
                        old.refresh_at = now.checked_add(jiff::SignedDuration::from_secs(30)).unwrap_or(now);
                    }
                    None => return Err(error),
                },
            }
        }
        Ok(())
    }
}

async fn request(
    client: &kube::Client,
    pod: &Pod,
    projection: &ServiceAccountTokenProjection,
    now: Timestamp,
) -> Result<CachedToken, kube::Error> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let account = pod.spec.as_ref().and_then(|s| s.service_account_name.as_deref());
    let account = account.filter(|a| !a.is_empty()).unwrap_or("default");
    let wanted = TokenRequest {
        spec: Some(TokenRequestSpec {
            audiences: projection.audience.clone().map(|audience| vec![audience]),
            expiration_seconds: projection.expiration_seconds.or(Some(DEFAULT_SECONDS)),
            bound_object_ref: Some(BoundObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Pod".to_owned()),
                name: pod.metadata.name.clone(),
                uid: pod.metadata.uid.clone(),
            }),
            ..TokenRequestSpec::default()
        }),
        ..TokenRequest::default()
    };
    let api: Api<ServiceAccount> = Api::namespaced(client.clone(), namespace);
    let response = api.create_token_request(account, &wanted).await?;
    let lifetime = response.spec.and_then(|spec| spec.expiration_seconds).unwrap_or(DEFAULT_SECONDS);
    let status = response.status.unwrap_or_default();
    let lifetime = usable_lifetime(now, lifetime, status.expiration_timestamp.map(|time| time.0));
    Ok(CachedToken { text: status.token.unwrap_or_default(), refresh_at: refresh_time(now, lifetime) })
}

/// If the server's clock differs from this node's, it may be corrected at any time. That invalidates the token.
fn usable_lifetime(now: Timestamp, lifetime: i64, expires: Option<Timestamp>) -> i64 {
    let skew = expires.map_or(0, |at| at.as_second().saturating_sub(lifetime).saturating_sub(now.as_second()));
    if skew.saturating_abs() > MAX_SKEW_SECONDS { SKEWED_LIFETIME_SECONDS } else { lifetime }
}

/// Counted from the response, because the token's expiry is in the API server's clock.
fn refresh_time(now: Timestamp, lifetime: i64) -> Timestamp {
    let age = (lifetime.max(0) * 4 / 5).min(MAX_AGE_SECONDS);
    now.checked_add(jiff::SignedDuration::from_secs(age)).unwrap_or(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refreshes_tokens_at_80_percent_of_lifetime_or_daily() {
        let at = |s| Timestamp::from_second(s).unwrap();
        assert_eq!(refresh_time(at(0), 1000), at(800));
        assert_eq!(refresh_time(at(0), 10_000_000), at(24 * 3600));
        assert_eq!(refresh_time(at(100), -5), at(100));
    }

    #[test]
    fn a_token_from_a_server_with_another_time_is_replaced_soon() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let lifetime = |expires| usable_lifetime(at(1_000_000), 3600, Some(at(expires)));
        assert_eq!([1_003_700, 3600, 2_000_000].map(lifetime), [3600, 60, 60]);
    }

    #[test]
    fn clock_change_makes_tokens_due() {
        let token = CachedToken { text: "t".to_owned(), refresh_at: Timestamp::MAX };
        let mut tokens = PodTokens { cached: BTreeMap::from([((String::new(), String::new()), token)]) };
        tokens.renew();
        assert!(tokens.refresh_at().is_some_and(|at| at < Timestamp::now()));
    }
}
