//! External authenticators: OIDC providers and the token webhook. The whole set is replaced when the configuration
//! changes.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    User,
    config::{self, Anonymous},
    oidc::{
        self, OidcError, OidcIssuer,
        claims::ClaimError,
        distributed_claims::DistributedClaimError,
        jws::{Jws, JwsError},
    },
    webhook::TokenReviewer,
};
use crate::{
    access::external_auth::{ExternalAuthConfig, ExternalAuthError},
    support::outbound::{OutboundClient, error_chain},
};

/// Minimum time between log messages about one problem, because anyone can send tokens that trigger them.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The configured OIDC issuers, token webhook and restrictions on anonymous requests.
pub(super) struct ExternalAuthenticators {
    issuers: Vec<OidcIssuer>,
    /// Rate limiters for three log messages: an issuer URL that differs by a trailing slash, a disallowed signing
    /// algorithm, and invalid claims.
    slash: LogLimiter,
    algorithm: LogLimiter,
    claims: LogLimiter,
    pub(super) webhook: Option<TokenReviewer>,
    anonymous: Option<Anonymous>,
}

impl ExternalAuthenticators {
    /// `own` is the cluster's service account issuer.
    pub(super) fn new(
        external_auth: &ExternalAuthConfig,
        own: &str,
    ) -> Result<ExternalAuthenticators, ExternalAuthError> {
        let issuers = config::issuers(&external_auth.authentication, &external_auth.algorithms, own)?.into_iter();
        let issuers = issuers.map(|(settings, trust)| {
            let failed = |source| ExternalAuthError::Provider { issuer: settings.url.clone(), source };
            let outbound = OutboundClient::new(&trust, None, None).map_err(failed)?;
            Ok(OidcIssuer::new(settings, Arc::new(outbound)))
        });
        Ok(ExternalAuthenticators {
            issuers: issuers.collect::<Result<_, ExternalAuthError>>()?,
            slash: LogLimiter::default(),
            algorithm: LogLimiter::default(),
            claims: LogLimiter::default(),
            webhook: external_auth.token_webhook.as_ref().map(TokenReviewer::new).transpose()?,
            anonymous: external_auth.authentication.anonymous.clone(),
        })
    }

    /// Whether anonymous requests to this path are allowed.
    pub(super) fn allows_anonymous(&self, path: &str) -> bool {
        let Some(Anonymous { enabled, conditions }) = &self.anonymous else { return true };
        *enabled && (conditions.is_empty() || conditions.iter().any(|condition| condition.path == path))
    }

    /// Authenticates an OIDC token.
    pub(super) async fn authenticate_oidc(&self, token: &str) -> Option<User> {
        let token = Jws::parse(token).ok()?;
        let claimed = oidc::unverified_issuer(&token)?;
        let Some(issuer) = self.issuers.iter().find(|issuer| issuer.matches_iss(&claimed)) else {
            self.log_slash_mismatch(&claimed);
            return None;
        };
        issuer.authenticate(&token).await.inspect_err(|error| self.log_rejection(issuer, error)).ok()
    }

    fn log_slash_mismatch(&self, claimed: &str) {
        let meant = self.issuers.iter().map(OidcIssuer::url).find(|url| differs_by_trailing_slash(claimed, url));
        if let Some(configured) = meant.filter(|_| self.slash.is_due(Instant::now())) {
            tracing::warn!(
                "rejected OIDC token: its issuer {claimed} differs from the configured issuer {configured} by \
                 a trailing slash"
            );
        }
    }

    fn log_disallowed_algorithm(&self, issuer: &str, algorithm: &impl std::fmt::Debug) {
        if self.algorithm.is_due(Instant::now()) {
            tracing::warn!(
                issuer,
                ?algorithm,
                "rejected OIDC token: its signing algorithm is not allowed; configure the provider to sign \
                 with an RSA or EC key, and list the algorithm in --oidc-signing-algs"
            );
        }
    }

    fn log_groups_failure(&self, issuer: &str, error: &dyn std::error::Error) {
        if self.claims.is_due(Instant::now()) {
            tracing::info!(
                issuer,
                error = error_chain(error),
                "rejected OIDC token: cannot resolve the distributed groups claim"
            );
        }
    }

    fn log_rejection(&self, issuer: &OidcIssuer, error: &OidcError) {
        let issuer = issuer.url();
        match error {
            OidcError::Jws(JwsError::Algorithm(algorithm)) => self.log_disallowed_algorithm(issuer, algorithm),
            // Anyone with an account at a public provider can send such tokens. Expired tokens are routine, because
            // clients keep using them.
            OidcError::Claims(error) if *error != ClaimError::Time => {
                if self.claims.is_due(Instant::now()) {
                    tracing::info!(issuer, %error, "rejected OIDC token: invalid claims");
                }
            }
            // The original failure was already logged.
            OidcError::DistributedClaims(DistributedClaimError::RecentFailure) => {}
            OidcError::DistributedClaims(error) => self.log_groups_failure(issuer, error),
            error => tracing::debug!(issuer, error = error_chain(error), "rejected OIDC token"),
        }
    }
}

fn differs_by_trailing_slash(claimed: &str, configured: &str) -> bool {
    claimed.strip_suffix('/') == Some(configured) || configured.strip_suffix('/') == Some(claimed)
}

/// Allows an action at most once per `LOG_INTERVAL`.
#[derive(Default)]
struct LogLimiter(Mutex<Option<Instant>>);

impl LogLimiter {
    fn is_due(&self, now: Instant) -> bool {
        let mut last = self.0.lock();
        let due = last.is_none_or(|last| now.duration_since(last) >= LOG_INTERVAL);
        if due {
            *last = Some(now);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_trailing_slash_mismatch() {
        let lab = "https://id.lab/lab";
        assert!(
            differs_by_trailing_slash("https://id.lab/lab/", lab)
                && differs_by_trailing_slash(lab, "https://id.lab/lab/")
        );
        for claimed in [lab, "https://id.lab/lab//", "https://id.lab/", ""] {
            assert!(!differs_by_trailing_slash(claimed, lab), "{claimed}");
        }
    }

    #[test]
    fn forged_tokens_are_logged_once_per_minute() {
        let (seldom, now) = (LogLimiter::default(), Instant::now());
        let due = [0, 1, 59, 60, 61].map(|second| seldom.is_due(now + Duration::from_secs(second)));
        assert_eq!(due, [true, false, false, true, false]);
    }
}
