//! Sends requests under `/rk/v1/` to the other members.

use super::credentials::PeerCredentials;
use crate::https::{ErrorResponse, HttpsClient};
use crate::witness;
use anyhow::Context;
use bytes::Bytes;
use futures::future::join_all;
use http::{Method, Request, StatusCode};
use serde::de::DeserializeOwned;
use std::time::Duration;
use storage::{MemberStatus, Store};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns each other server's response, by server name. A witness is not asked.
pub(crate) async fn get_from_servers<T: DeserializeOwned>(
    store: &Store,
    credentials: &PeerCredentials,
    path: &str,
) -> Vec<(String, anyhow::Result<T>)> {
    let servers = store.members().into_iter().filter(|known| !known.member.is_witness());
    get_from_others(servers, store, credentials, path).await
}

/// Like [`get_from_servers`], and also asks the witness.
pub(super) async fn get_from_all<T: DeserializeOwned>(
    store: &Store,
    credentials: &PeerCredentials,
    path: &str,
) -> Vec<(String, anyhow::Result<T>)> {
    get_from_others(store.members().into_iter(), store, credentials, path).await
}

async fn get_from_others<T: DeserializeOwned>(
    members: impl Iterator<Item = MemberStatus>,
    store: &Store,
    credentials: &PeerCredentials,
    path: &str,
) -> Vec<(String, anyhow::Result<T>)> {
    let others = members.filter(|known| known.id != store.node_id());
    let get = |other: MemberStatus| async move {
        (other.member.host_name().to_owned(), get_from(credentials, &other, path).await)
    };
    join_all(others.map(get)).await
}

pub(super) async fn get_from<T: DeserializeOwned>(
    credentials: &PeerCredentials,
    other: &MemberStatus,
    path: &str,
) -> anyhow::Result<T> {
    Ok(serde_json::from_slice(&send(credentials, other, Method::GET, path).await?)?)
}

/// Sends a request without a body.
pub(crate) async fn send(
    credentials: &PeerCredentials,
    other: &MemberStatus,
    method: Method,
    path: &str,
) -> anyhow::Result<Bytes> {
    let address = other.member.addresses.first().context("the server has no address")?;
    credentials.refresh()?;
    let mut https = HttpsClient::new(&format!("https://{address}"), credentials.client_tls()?);
    if other.member.is_witness() {
        https = https.verify_as(witness::TLS_NAME)?;
    }
    let request = Request::builder().method(method).uri(path).body(Bytes::new())?;
    tokio::time::timeout(REQUEST_TIMEOUT, https.send(request)).await?
}

/// Whether the server's version does not have this endpoint.
pub(crate) fn is_unsupported(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ErrorResponse>().is_some_and(|refused| refused.status == StatusCode::NOT_FOUND)
}
