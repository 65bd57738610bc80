//! The requests of this process to API servers, under the names that upstream's programs have for them: how they ended, and how soon
//! an answer began. Both transports count here, for all clients.

use std::time::Instant;

use exposition::labels;
use http::{Method, Response};

use crate::times::Tally;

/// By method and code; without a code there was no answer.
static REQUESTS: Tally<(&str, Option<u16>)> = Tally::new();

/// A request that is under way.
pub(crate) struct Asked {
    method: &'static str,
    at: Instant,
}

impl Asked {
    pub(crate) fn by(method: &Method) -> Self {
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

    pub(crate) fn ended<B, E>(&self, answer: &Result<Response<B>, E>) {
        let code = answer.as_ref().ok().map(|answer| answer.status().as_u16());
        REQUESTS.observe((self.method, code), self.at.elapsed());
    }
}

/// In the Prometheus text format.
pub fn metrics() -> String {
    let mut text = String::new();
    let answered = |(method, code): &(&str, Option<u16>)| {
        let code = code.map_or_else(|| "<error>".to_owned(), |code| code.to_string());
        labels(&[("code", &code), ("method", method)])
    };
    REQUESTS.counter(&mut text, "rest_client_requests_total", answered, |_| true);
    REQUESTS.histogram(&mut text, "rest_client_request_duration_seconds", |(method, _)| labels(&[("verb", method)]));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn answers_are_counted_by_their_codes() {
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
