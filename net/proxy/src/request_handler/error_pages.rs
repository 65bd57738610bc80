//! Custom error pages fetched from another backend, like nginx's `error_page`.

use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Request, Response, StatusCode};

use super::{AttemptContext, client_response};
use crate::active_config::ActiveConfig;
use crate::body::{self, Body};
use crate::budget::cost;
use crate::early_response::RequestInfo;
use crate::expansion::Expansion;
use crate::headers::{self, value};
use crate::in_flight::InFlight;
use crate::serve::ProxyState;
use crate::table::{ErrorPagesConfig, Options, Protocol};

/// The error page configuration and the headers that describe the original request.
pub(super) struct ErrorPageRequest<'o> {
    pages: &'o ErrorPagesConfig,
    head: HeaderMap,
}

impl<'o> ErrorPageRequest<'o> {
    pub(super) fn new(pages: &'o ErrorPagesConfig, original: &RequestInfo<'_>) -> Self {
        let told = pages.told.iter().filter_map(|(name, text)| Some((name.parse::<HeaderName>().ok()?, value(text))));
        let mut head: HeaderMap = told.collect();
        head.insert(header::HOST, value(original.host));
        head.insert("x-original-uri", value(original.target));
        if let Some(format) = original.headers.get(header::ACCEPT) {
            head.insert("x-format", format.clone());
        }
        Self { pages, head }
    }

    pub(super) fn size(&self) -> usize {
        headers::size(&self.head)
    }
}

impl ProxyState {
    /// Replaces the response with an error page if one is configured for its status and can be fetched.
    pub(super) async fn apply_error_page(
        &self,
        response: Response<Body>,
        page_request: ErrorPageRequest<'_>,
        (live, options): (&ActiveConfig, &Options),
        in_flight: &InFlight,
    ) -> Response<Body> {
        if !page_request.pages.codes.contains(&response.status().as_u16()) {
            return response;
        }
        // The original response keeps its backend connection until the page arrives.
        in_flight.hold(cost::REQUEST + headers::size(response.headers()));
        self.fetch_error_page(response.status(), page_request, (live, options)).await.unwrap_or(response)
    }

    async fn fetch_error_page(
        &self,
        code: StatusCode,
        page_request: ErrorPageRequest<'_>,
        (live, options): (&ActiveConfig, &Options),
    ) -> Option<Response<Body>> {
        let backend = live.backends.get(&page_request.pages.backend)?;
        let target = page_request.pages.target.as_ref().map(|target| {
            Expansion::path().finish(target.split("{status}").flat_map(|part| [code.as_str(), part]).skip(1))
        });
        let target = target.transpose().ok()?;
        let mut request = Request::builder().uri(target.as_deref().unwrap_or("/")).body(body::empty()).ok()?;
        *request.headers_mut() = page_request.head;
        request.headers_mut().insert("x-code", HeaderValue::from(code.as_u16()));
        let (protocol, trust) = (Protocol::Http, backend.trust.as_ref());
        let attempt = AttemptContext { options, protocol, trust, sent: Arc::default(), retry_head: None };
        let (response, link) = self.send_to_backend(backend, None, request, &attempt).await.ok()?;
        let mut response = client_response(response, options, Arc::clone(&self.pool), link, None).ok()?;
        if target.is_some() {
            *response.status_mut() = code;
        }
        Some(response)
    }
}
