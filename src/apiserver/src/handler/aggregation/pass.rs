//! A request on its way to another API server: the same request, without the user's credentials and with his name instead. Watches
//! and upgrades go through as they are.
//!
//! The other server does what it reads, on this server's word: a path or a name that could arrive as another one is refused.

use std::time::Duration;

use http::{Response, StatusCode, Uri};
use objects::status::Status;

use super::{names::introduce, remote::Remote};
use crate::{
    plain::{body::Body, path},
    verbs::{call::Call, proxy::forward::Forward, respond},
};

/// For discovery, which everybody waits for; as upstream.
const DISCOVERY: Duration = Duration::from_secs(5);

/// Answers with what the other server answers.
pub(crate) async fn pass_on(call: &mut Call, remote: &Remote) -> Result<Response<Body>, Status> {
    if !path::reads_one_way(call.uri.path()) {
        let why = "another server answers for this path, and could read it as a different one: write it without empty or dot \
                   segments, and without encoded slashes";
        return Err(Status::bad_request(why));
    }
    if !remote.is_available {
        return Ok(unavailable());
    }
    let user = call.user.clone();
    introduce(&mut call.head.headers, &user)?;
    let stream = match remote.open().await {
        Ok(stream) => stream,
        Err(error) => {
            tracing::debug!(group_version = remote.group_version(), %error, "another API server cannot be reached");
            return Ok(unavailable());
        }
    };
    let path = call.uri.path_and_query().map_or("/", |path| path.as_str());
    let uri: Uri = path.parse().map_err(Status::internal)?;
    Forward { method: call.method.clone(), uri, host: remote.host(), rewrite: None }.run(call, stream).await
}

/// As [`pass_on`], for documents that clients wait for before anything else.
pub(super) async fn pass_on_soon(call: &mut Call, remote: &Remote) -> Result<Response<Body>, Status> {
    tokio::time::timeout(DISCOVERY, pass_on(call, remote)).await.unwrap_or_else(|_| Ok(unavailable()))
}

/// Upstream's answer, which clients put into words of their own.
fn unavailable() -> Response<Body> {
    respond::text(StatusCode::SERVICE_UNAVAILABLE, "service unavailable\n")
}
