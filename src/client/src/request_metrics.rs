//! The `rest_client_*` metrics, as in client-go: status codes and latency of this process's API requests, over both
//! transports.

use std::time::Instant;

use exposition::labels;
use http::{Method, Response};

use crate::histogram::HistogramFamily;

/// Keyed by method and status code. No code means no response.
static REQUESTS: HistogramFamily<(&str, Option<u16>)> = HistogramFamily::new();

/// A request in flight.
pub(crate) struct RequestTimer {
    method: &'static str,
    at: Instant,
}

impl RequestTimer {
    pub(crate) fn start(method: &Method) -> Self {
        let method = match *method {
            Method::GET => "GET",
            Method::POST => "POST",
            Method::PUT => "PUT",
            Method::PATCH => "PATCH",
            Method::DELETE => "DELETE",
            _ => "OTHER",
        };
        Self { method, at: Instant::now() }
    }

    pub(crate) fn record<B, E>(&self, response: &Result<Response<B>, E>) {
        let code = response.as_ref().ok().map(|response| response.status().as_u16());
        REQUESTS.observe((self.method, code), self.at.elapsed());
    }
}

/// Returns the metrics in the Prometheus text format.
pub fn metrics() -> String {
    let mut text = String::new();
    let responded = |(method, code): &(&str, Option<u16>)| {
        let code = code.map_or_else(|| "<error>".to_owned(), |code| code.to_string());
        labels(&[("code", &code), ("method", method)])
    };
    REQUESTS.counter(&mut text, "rest_client_requests_total", responded, |_| true);
    REQUESTS.histogram(&mut text, "rest_client_request_duration_seconds", |(method, _)| labels(&[("verb", method)]));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn counts_responses_by_status_code() {
        let teapot = tower::service_fn(|_request: http::Request<kube::client::Body>| async {
            let answer = Response::builder().status(418).body(kube::client::Body::empty());
            answer.map_err(|error| error.to_string())
        });
        let request = http::Request::put("/brew").body(kube::client::Body::empty()).unwrap();
        let answer = crate::in_process(teapot).send(request).await.unwrap();
        assert_eq!(answer.status(), 418);
        let text = metrics();
        assert!(text.contains("rest_client_requests_total{code=\"418\",method=\"PUT\"} 1\n"), "{text}");
        assert!(text.contains("rest_client_request_duration_seconds_count{verb=\"PUT\"} "), "{text}");
    }
}
