//! Questions to the other servers, by paths below `/rk/v1/`, each answered by every server for itself.

use super::credentials::Credentials;
use crate::https::{Https, Refused};
use anyhow::Context;
use bytes::Bytes;
use futures::future::join_all;
use http::{Request, StatusCode};
use serde::de::DeserializeOwned;
use std::time::Duration;
use storage::{MemberStatus, Store};

/// For another server to answer.
const ANSWER: Duration = Duration::from_secs(5);

/// What each of them answers, by name.
pub(super) async fn ask<T: DeserializeOwned>(
    store: &Store,
    credentials: &Credentials,
    question: &str,
) -> Vec<(String, anyhow::Result<T>)> {
    let me = store.node_id();
    let others = store.members().into_iter().filter(|known| known.id != me);
    join_all(others.map(|other| async move {
        let told = tokio::time::timeout(ANSWER, ask_one(credentials, &other, question)).await;
        (other.member.name, told.unwrap_or_else(|late| Err(late.into())))
    }))
    .await
}

pub(super) async fn ask_one<T: DeserializeOwned>(
    credentials: &Credentials,
    other: &MemberStatus,
    question: &str,
) -> anyhow::Result<T> {
    let address = other.member.addresses.first().context("it has no address")?;
    credentials.refresh()?;
    let https = Https::new(&format!("https://{address}"), credentials.client_tls()?);
    let answer = https.send(Request::get(question).body(Bytes::new())?).await?;
    Ok(serde_json::from_slice(&answer)?)
}

/// Whether a server is of a version that does not know the question.
pub(super) fn is_older(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Refused>().is_some_and(|refused| refused.status == StatusCode::NOT_FOUND)
}
