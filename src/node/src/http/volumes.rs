//! `/volumes`: lists this node's local volume directories, and deletes orphaned ones. Used by `rk volume`.

use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;

use super::backend::Host;
use super::query;
use super::responses::{self, Body};

pub(super) async fn serve(host: &dyn Host, request: &Request<Incoming>) -> Response<Body> {
    let mut dirs = query::directories(request.uri().query().unwrap_or_default());
    if request.method() != Method::DELETE {
        return match host.kept_folders(dirs).await {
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
