//! Sends GET requests under `/rk/v1/` to the other servers.

use super::credentials::PeerCredentials;
use crate::https::{ErrorResponse, HttpsClient};
use anyhow::Context;
use bytes::Bytes;
use futures::future::join_all;
use http::{Request, StatusCode};
use serde::de::DeserializeOwned;
use std::time::Duration;
use storage::{MemberStatus, Store};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns each other server's response, by server name.
pub(super) async fn get_from_all<T: DeserializeOwned>(
    store: &Store,
    credentials: &PeerCredentials,
    path: &str,
) -> Vec<(String, anyhow::Result<T>)> {
    let me = store.node_id();
    let others = store.members().into_iter().filter(|known| known.id != me);
    join_all(others.map(|other| async move {
        let response = tokio::time::timeout(REQUEST_TIMEOUT, get_from(credentials, &other, path)).await;
        (other.member.name, response.unwrap_or_else(|late| Err(late.into())))
    }))
    .await
}

pub(super) async fn get_from<T: DeserializeOwned>(
    credentials: &PeerCredentials,
    other: &MemberStatus,
    path: &str,
) -> anyhow::Result<T> {
    let address = other.member.addresses.first().context("the server has no address")?;
    credentials.refresh()?;
    let https = HttpsClient::new(&format!("https://{address}"), credentials.client_tls()?);
    let answer = https.send(Request::get(path).body(Bytes::new())?).await?;
    Ok(serde_json::from_slice(&answer)?)
}

/// Whether the server's version does not have this endpoint.
pub(super) fn is_unsupported(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ErrorResponse>().is_some_and(|refused| refused.status == StatusCode::NOT_FOUND)
}
