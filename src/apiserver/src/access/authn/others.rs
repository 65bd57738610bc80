//! Those beside the cluster itself who know people: identity providers, and a webhook. One value, replaced whole when the
//! configuration changes.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use super::{
    User,
    config::{self, Anonymous},
    oidc::{
        self, Issuer, OidcError,
        claims::ClaimError,
        elsewhere::ElsewhereError,
        jws::{Jws, JwsError},
    },
    webhook::TokenReviewer,
};
use crate::{
    access::sign_in::{SignIn, SignInError},
    plain::outbound::{Outbound, chain},
};

/// From one line about a mistake to the next: anybody can send tokens that look like it.
const PAUSE: Duration = Duration::from_secs(60);

/// See the module's documentation.
pub(super) struct Others {
    issuers: Vec<Issuer>,
    /// When it was last said that an issuer's URL is off by a slash, that an issuer signs in a way that is not taken, and
    /// that the claims of a token do not do.
    slash: Seldom,
    algorithm: Seldom,
    claims: Seldom,
    pub(super) webhook: Option<TokenReviewer>,
    anonymous: Option<Anonymous>,
}

impl Others {
    /// `own`: who issues the cluster's own tokens.
    pub(super) fn new(sign_in: &SignIn, own: &str) -> Result<Others, SignInError> {
        let issuers = config::issuers(&sign_in.authentication, &sign_in.algorithms, own)?.into_iter();
        let issuers = issuers.map(|(settings, trust)| {
            let failed = |source| SignInError::Provider { issuer: settings.url.clone(), source };
            let outbound = Outbound::new(&trust, None, None).map_err(failed)?;
            Ok(Issuer::new(settings, Arc::new(outbound)))
        });
        Ok(Others {
            issuers: issuers.collect::<Result<_, SignInError>>()?,
            slash: Seldom::default(),
            algorithm: Seldom::default(),
            claims: Seldom::default(),
            webhook: sign_in.token_webhook.as_ref().map(TokenReviewer::new).transpose()?,
            anonymous: sign_in.authentication.anonymous.clone(),
        })
    }

    /// Whether somebody without a credential may ask for this path at all.
    pub(super) fn lets_see(&self, path: &str) -> bool {
        let Some(Anonymous { enabled, conditions }) = &self.anonymous else { return true };
        *enabled && (conditions.is_empty() || conditions.iter().any(|condition| condition.path == path))
    }

    /// The user of an identity provider's token.
    pub(super) async fn signed_in(&self, token: &str) -> Option<User> {
        let token = Jws::parse(token).ok()?;
        let said = oidc::said_issuer(&token)?;
        let Some(issuer) = self.issuers.iter().find(|issuer| issuer.is_called(&said)) else {
            self.tell_of_a_slash(&said);
            return None;
        };
        issuer.user(&token).await.inspect_err(|error| self.tell_of_refusal(issuer, error)).ok()
    }

    fn tell_of_a_slash(&self, said: &str) {
        let meant = self.issuers.iter().map(Issuer::url).find(|url| is_off_by_a_slash(said, url));
        if let Some(configured) = meant.filter(|_| self.slash.is_due(Instant::now())) {
            tracing::warn!("nobody signs in: the token says {said}, configured is {configured}");
        }
    }

    fn tell_of_algorithm(&self, issuer: &str, algorithm: &impl std::fmt::Debug) {
        if self.algorithm.is_due(Instant::now()) {
            tracing::warn!(
                issuer,
                ?algorithm,
                "nobody signs in with a token that is signed so: give the provider an RSA or EC key to sign with, and name its \
                 algorithm in --oidc-signing-algs"
            );
        }
    }

    fn tell_of_groups(&self, issuer: &str, error: &dyn std::error::Error) {
        if self.claims.is_due(Instant::now()) {
            tracing::info!(issuer, error = chain(error), "somebody's groups are kept elsewhere, and are not known");
        }
    }

    fn tell_of_refusal(&self, issuer: &Issuer, error: &OidcError) {
        let issuer = issuer.url();
        match error {
            OidcError::Jws(JwsError::Algorithm(algorithm)) => self.tell_of_algorithm(issuer, algorithm),
            // Whoever has an account at a public provider has such tokens. Clients go on with a token that is over.
            OidcError::Claims(error) if *error != ClaimError::Time => {
                if self.claims.is_due(Instant::now()) {
                    tracing::info!(issuer, %error, "the identity provider's token signs nobody in");
                }
            }
            // It was told of when it happened.
            OidcError::Elsewhere(ElsewhereError::Lately) => {}
            OidcError::Elsewhere(error) => self.tell_of_groups(issuer, error),
            error => tracing::debug!(issuer, error = chain(error), "token refused"),
        }
    }
}

fn is_off_by_a_slash(said: &str, configured: &str) -> bool {
    said.strip_suffix('/') == Some(configured) || configured.strip_suffix('/') == Some(said)
}

/// What is done once in a while, however often there is a reason.
#[derive(Default)]
struct Seldom(Mutex<Option<Instant>>);

impl Seldom {
    fn is_due(&self, now: Instant) -> bool {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let due = last.is_none_or(|last| now.duration_since(last) >= PAUSE);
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
    fn a_slash_too_many_or_too_few_is_seen() {
        let lab = "https://id.lab/lab";
        assert!(is_off_by_a_slash("https://id.lab/lab/", lab) && is_off_by_a_slash(lab, "https://id.lab/lab/"));
        for said in [lab, "https://id.lab/lab//", "https://id.lab/", ""] {
            assert!(!is_off_by_a_slash(said, lab), "{said}");
        }
    }

    #[test]
    fn made_up_tokens_cause_one_line_a_minute() {
        let (seldom, now) = (Seldom::default(), Instant::now());
        let due = [0, 1, 59, 60, 61].map(|second| seldom.is_due(now + Duration::from_secs(second)));
        assert_eq!(due, [true, false, false, true, false]);
    }
}
