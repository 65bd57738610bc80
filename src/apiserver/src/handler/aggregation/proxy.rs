//! Proxies a request to an extension API server, replacing the user's credentials with identity headers. Watches and
//! upgrades pass through unchanged.
//!
//! The backend trusts this server, so a path or name that it could interpret differently is rejected.

use std::time::Duration;

use http::{Response, StatusCode, Uri};
use objects::status::Status;

use super::{identity_headers::set_user, remote::ApiServiceBackend};
use crate::{
    support::{body::Body, path},
    verbs::{proxy::forward::ProxyRequest, request_context::RequestContext, respond},
};

/// The timeout for discovery, which every client waits for; the same as upstream's.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Forwards the request and returns the backend's response.
pub(crate) async fn forward_request(
    call: &mut RequestContext,
    remote: &ApiServiceBackend,
) -> Result<Response<Body>, Status> {
    if !path::is_unambiguous(call.uri.path()) {
        let why = "an extension API server serves this path and could interpret it differently: remove empty \
             segments, dot segments and encoded slashes";
        return Err(Status::bad_request(why));
    }
    if !remote.is_available {
        return Ok(unavailable());
    }
    let user = call.user.clone();
    set_user(&mut call.head.headers, &user)?;
    let stream = match remote.open().await {
        Ok(stream) => stream,
        Err(error) => {
            tracing::debug!(group_version = remote.group_version(), %error, "cannot connect to the extension API server");
            return Ok(unavailable());
        }
    };
    let path = call.uri.path_and_query().map_or("/", |path| path.as_str());
    let uri: Uri = path.parse().map_err(Status::internal)?;
    ProxyRequest { method: call.method.clone(), uri, host: remote.host(), rewrite: None }.run(call, stream).await
}

/// Like [`forward_request`], with the discovery timeout.
pub(super) async fn forward_discovery(
    call: &mut RequestContext,
    remote: &ApiServiceBackend,
) -> Result<Response<Body>, Status> {
    tokio::time::timeout(DISCOVERY_TIMEOUT, forward_request(call, remote)).await.unwrap_or_else(|_| Ok(unavailable()))
}

/// Upstream's response, which clients translate into their own message.
fn unavailable() -> Response<Body> {
    respond::text(StatusCode::SERVICE_UNAVAILABLE, "service unavailable\n")
}
