//! `/volumes`: lists this node's local volume directories, and deletes orphaned ones. Used by `rk volume`.
//! `/volumes/replicas` lists the directories of replicas.
//!
//! `/volumes/transfer` switches to the protocol of the [`transfer`] crate. The API server allows that `Upgrade` header
//! only for cluster administrators, and the kubelet port refuses it.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;

use http::{Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;

use super::Api;
use super::backend::Host;
use super::query;
use super::responses::{self, Body};
use crate::ListedDirectory;

async fn list(host: &dyn Host, places: Vec<PathBuf>) -> Result<Vec<ListedDirectory>, String> {
    let found = host.kept_folders(places).await?;
    let listed = tokio::task::spawn_blocking(move || found.into_iter().map(ListedDirectory::new).collect());
    listed.await.map_err(|error| error.to_string())
}

pub(super) async fn serve(host: &dyn Host, request: &Request<Incoming>) -> Response<Body> {
    let mut dirs = query::directories(request.uri().query().unwrap_or_default());
    if request.method() != Method::DELETE {
        return match list(host, dirs).await {
            Ok(found) => responses::json(&found),
            Err(error) => responses::text(StatusCode::INTERNAL_SERVER_ERROR, error),
        };
    }
    match dirs.pop() {
        Some(dir) if dirs.is_empty() => match host.remove_folder(dir).await {
            Ok(()) => responses::json(&true),
            Err(error) => responses::text(StatusCode::CONFLICT, error),
        },
        _ => responses::text(StatusCode::BAD_REQUEST, "exactly one directory must be specified"),
    }
}

pub(super) async fn replicas(host: &dyn Host, query: &str) -> Response<Body> {
    match host.replica_directories(query::directories(query)).await {
        Ok(found) => responses::json(&found),
        Err(error) => responses::text(StatusCode::INTERNAL_SERVER_ERROR, error),
    }
}

/// The buffer for each direction of a transfer.
const RELAY_BUFFER_BYTES: usize = 64 << 10;

pub(super) fn is_transfer(request: &Request<Incoming>) -> bool {
    request.headers().get(header::UPGRADE).is_some_and(|protocol| protocol == transfer::PROTOCOL)
}

/// Relays the upgraded connection to the session, which blocks and so has its own socket.
pub(super) fn upgrade(api: &Arc<Api>, request: Request<Incoming>) -> Response<Body> {
    if !is_transfer(&request) {
        return responses::text(StatusCode::BAD_REQUEST, format!("Upgrade: {} is required", transfer::PROTOCOL));
    }
    let (host, upgraded) = (api.host.clone(), hyper::upgrade::on(request));
    let session = async move {
        let mut client = TokioIo::new(upgraded.await.map_err(io::Error::other)?);
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let mut ours = tokio::net::UnixStream::from_std(ours)?;
        let relay = async move {
            tokio::io::copy_bidirectional_with_sizes(&mut client, &mut ours, RELAY_BUFFER_BYTES, RELAY_BUFFER_BYTES)
                .await
        };
        tokio::join!(relay, host.transfer_volume(theirs)).0
    };
    api.spawn(async move {
        if let Err(error) = session.await {
            tracing::debug!(%error, "the connection of a volume transfer failed");
        }
    });
    responses::switching_protocols(transfer::PROTOCOL)
}
