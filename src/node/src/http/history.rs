//! `/history`: the usage history of the node and its pods, for `rk top` and the dashboard. The API server calls it on
//! behalf of users, and sets the filter to the pods that they may see.

use http::{Response, StatusCode};

use super::backend::Host;
use super::query;
use super::responses::{self, Body};

pub(super) async fn serve(host: &dyn Host, query: &str) -> Response<Body> {
    let history_query = match query::history(query) {
        Ok(history_query) => history_query,
        Err(error) => return responses::text(StatusCode::BAD_REQUEST, error),
    };
    match host.history(history_query).await {
        Ok(history) => responses::json(&history),
        Err(error) => responses::text(StatusCode::NOT_FOUND, error),
    }
}
