//! Certificates by ACME (RFC 8555), with the challenges `http-01` and `tls-alpn-01` (RFC 8737).

use super::transport::{Transport, WithContact, describe};
use anyhow::{Context, anyhow, bail, ensure};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use client::Dialer;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::Uri;
use instant_acme::{
    AuthorizationHandle, AuthorizationStatus, ChallengeType, Error, HttpClient, Identifier, Key, NewOrder, Order,
    OrderStatus,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use url::Url;

/// For the authority to come and look, and to sign.
const LOOKS: u32 = 60;

/// How an authority finds out whose a host is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// By what it answers on port 80.
    Http,
    /// By a certificate on port 443.
    Tls,
}

/// In the order in which they are tried.
pub(crate) const WAYS: [Way; 2] = [Way::Http, Way::Tls];

impl Way {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Http => "http-01",
            Self::Tls => "tls-alpn-01",
        }
    }

    fn challenge_type(self) -> ChallengeType {
        match self {
            Self::Http => ChallengeType::Http01,
            Self::Tls => ChallengeType::TlsAlpn01,
        }
    }
}

/// Why one way leads to nothing, and another may.
#[derive(Debug, thiserror::Error)]
enum Unmet {
    #[error("the authority does not ask by {0}")]
    NotAsked(&'static str),
    #[error("the authority could not look by {0}: {1}")]
    Unseen(&'static str, String),
}

/// Tells all nodes what to answer: tokens with their answers. Those for TLS have the host in front.
pub(crate) type Publish<'a> = &'a (dyn Fn(Vec<(String, String)>) -> BoxFuture<'a, anyhow::Result<()>> + Send + Sync);

/// The private key of an ACME account: ECDSA P-256, stored as PKCS #8.
pub(crate) struct AccountKey(Key, PrivatePkcs8KeyDer<'static>);

impl AccountKey {
    /// Returns a new key in its stored form.
    pub(crate) fn generate() -> anyhow::Result<Vec<u8>> {
        Ok(Key::generate_pkcs8().context("generate the ACME account key")?.1.secret_pkcs8_der().to_vec())
    }

    pub(crate) fn read(stored: &[u8]) -> anyhow::Result<Self> {
        let key = Key::from_pkcs8_der(stored.into()).context("parse the ACME account key")?;
        Ok(Self(key, stored.to_vec().into()))
    }
}

/// An account with an authority.
pub(crate) struct Account {
    inner: instant_acme::Account,
    /// Between looks.
    pause: Duration,
}

impl Account {
    /// Opens the account, which may be there already.
    pub(crate) async fn open(
        dialer: Dialer,
        directory: &str,
        key: AccountKey,
        email: Option<&str>,
        pause: Duration,
    ) -> anyhow::Result<Self> {
        // The library panics on a URL that is not a valid `Uri`. Parsing as a `Url` also removes surrounding whitespace.
        let invalid = || format!("invalid ACME directory URL {directory:?}");
        let url = String::from(Url::parse(directory).with_context(invalid)?);
        url.parse::<Uri>().with_context(invalid)?;
        let transport = Transport(Arc::new(dialer));
        let http: Box<dyn HttpClient> = match email {
            Some(email) => Box::new(WithContact::new(transport, key.1.secret_pkcs8_der(), email)?),
            None => Box::new(transport),
        };
        let builder = instant_acme::Account::builder_with_http(http);
        let (inner, _) = builder.create_from_key((key.0, key.1.into()), url).await?;
        Ok(Self { inner, pause })
    }

    /// A certificate for hosts, and its key, both PEM. Of several ways the first is taken that the authority can go.
    pub(crate) async fn obtain(
        &mut self,
        hosts: &[String],
        ways: &[Way],
        publish: Publish<'_>,
    ) -> anyhow::Result<(String, String)> {
        let mut unmet = Vec::new();
        for way in ways {
            match self.order(hosts, *way, publish).await {
                Err(error) if error.is::<Unmet>() => unmet.push(error.to_string()),
                outcome => return outcome,
            }
        }
        bail!("{}", unmet.join("; "))
    }

    async fn order(&mut self, hosts: &[String], way: Way, publish: Publish<'_>) -> anyhow::Result<(String, String)> {
        let identifiers: Vec<Identifier> = hosts.iter().cloned().map(Identifier::Dns).collect();
        let mut order = self.inner.new_order(&NewOrder::new(&identifiers)).await?;
        self.authorize(&mut order, way, publish).await?;
        let (key, request) = pki::authority::host_request(hosts)?;
        order.finalize_csr(&request).await?;
        for _ in 0..LOOKS {
            let status = order.refresh().await?.status;
            ensure!(status != OrderStatus::Invalid, "the authority refuses the order");
            if status == OrderStatus::Valid
                && let Some(chain) = order.certificate().await?
            {
                return Ok((chain, key));
            }
            tokio::time::sleep(self.pause).await;
        }
        bail!("the authority takes too long to sign")
    }

    /// Shows that the hosts are ours.
    async fn authorize(&self, order: &mut Order, way: Way, publish: Publish<'_>) -> anyhow::Result<()> {
        let (mut answers, mut authorizations) = (Vec::new(), order.authorizations());
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Valid {
                continue;
            }
            let challenge = authorization.challenge(way.challenge_type()).ok_or(Unmet::NotAsked(way.name()))?;
            let proof = challenge.key_authorization();
            let answer = match way {
                Way::Http => proof.as_str().to_owned(),
                Way::Tls => format!("{} {}", challenge.identifier(), BASE64_URL_SAFE_NO_PAD.encode(proof.digest())),
            };
            answers.push((challenge.token.clone(), answer));
        }
        if answers.is_empty() {
            return Ok(());
        }
        publish(answers).await.context("tell the nodes what to answer")?;
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status != AuthorizationStatus::Valid
                && let Some(mut challenge) = authorization.challenge(way.challenge_type())
            {
                match challenge.set_ready().await {
                    // A server that validates at once reports a failure here. The authorization has the final result.
                    Err(Error::Api(problem)) => tracing::debug!(%problem, "ACME challenge reported an error"),
                    result => result?,
                }
            }
        }
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await.transpose()? {
            if authorization.status != AuthorizationStatus::Valid {
                self.wait_for(authorization, way).await?;
            }
        }
        Ok(())
    }

    async fn wait_for(&self, mut authorization: AuthorizationHandle<'_>, way: Way) -> anyhow::Result<()> {
        for _ in 0..LOOKS {
            let state = authorization.refresh().await?;
            match state.status {
                AuthorizationStatus::Valid => return Ok(()),
                AuthorizationStatus::Pending => tokio::time::sleep(self.pause).await,
                _ => {
                    let problem = state.challenges.iter().find_map(|challenge| challenge.error.as_ref());
                    return Err(Unmet::Unseen(way.name(), describe(problem)).into());
                }
            }
        }
        bail!("the authority does not look")
    }
}

/// Turns a panic into an error. The ACME library panics on some invalid responses, such as a malformed `newNonce` URL.
pub(crate) async fn catch_panic<T>(order: BoxFuture<'_, anyhow::Result<T>>) -> anyhow::Result<T> {
    let outcome = AssertUnwindSafe(order).catch_unwind().await;
    outcome.unwrap_or_else(|_| Err(anyhow!("the ACME client panicked; the server may have sent an invalid response")))
}

#[cfg(test)]
#[path = "order_tests.rs"]
mod tests;
