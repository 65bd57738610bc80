//! Custom error pages fetched from another backend, like nginx's `error_page` and Traefik's `errors` Middleware.

use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Request, Response, StatusCode};

use super::{AttemptContext, client_response, traefik_headers};
use crate::active_config::ActiveConfig;
use crate::body::Body;
use crate::budget::cost;
use crate::early_response::RequestInfo;
use crate::expansion::Expansion;
use crate::extension::ErrorPageSettings;
use crate::headers::{self, value};
use crate::in_flight::InFlight;
use crate::match_budget::TooLong;
use crate::pool::BackendRequest;
use crate::router::CompiledRoute;
use crate::serve::ProxyState;
use crate::table::{ErrorPagesConfig, Options, Protocol};
use crate::variables;

/// The check that denied a request.
#[derive(Clone, Copy)]
pub(super) enum Denial {
    Admission,
    Authentication,
}

/// The error page configuration and the headers that describe the original request.
pub(super) struct ErrorPageRequest<'o> {
    pages: &'o ErrorPagesConfig,
    settings: Option<&'o ErrorPageSettings>,
    head: HeaderMap,
    /// The URL of the original request.
    url: String,
}

impl<'o> ErrorPageRequest<'o> {
    /// `None` if the route has no error pages.
    pub(super) fn new(entry: &'o CompiledRoute, original: &RequestInfo<'_>) -> Option<Self> {
        let (pages, settings) =
            (entry.route.options.error_pages.as_ref()?, entry.route.options.traefik.error_pages.as_ref());
        let response_headers =
            pages.told.iter().filter_map(|(name, text)| Some((name.parse::<HeaderName>().ok()?, value(text))));
        let mut head: HeaderMap = response_headers.collect();
        if settings.is_some() {
            // Traefik passes the client's headers, which sign-in pages need.
            head = original.headers.clone();
            headers::forward(&mut head, original.visitor, &value(original.host));
            traefik_headers::forward(&mut head, original.visitor);
            head.remove(header::CONTENT_LENGTH);
        }
        head.insert(header::HOST, value(original.host));
        head.insert("x-original-uri", value(original.target));
        if let Some(format) = original.headers.get(header::ACCEPT) {
            head.insert("x-format", format.clone());
        }
        let url = format!("{}://{}{}", original.scheme(), original.host, original.target);
        Some(Self { pages, settings, head, url })
    }

    pub(super) fn size(&self) -> usize {
        headers::size(&self.head) + self.url.len()
    }

    /// The status code that the client gets instead of `original`.
    fn rewritten_status(&self, original: StatusCode) -> StatusCode {
        let mut rewrites = self.settings.iter().flat_map(|settings| &settings.status_rewrites);
        let found = rewrites.find(|(first, last, _)| (*first..=*last).contains(&original.as_u16()));
        found.and_then(|(_, _, status)| StatusCode::from_u16(*status).ok()).unwrap_or(original)
    }

    /// Replaces the placeholders in the page's path.
    fn expand(&self, target: &str, status: StatusCode, original: StatusCode) -> Result<String, TooLong> {
        let target = target.replace("{status}", status.as_str()).replace("{originalStatus}", original.as_str());
        let url = variables::escaped(&self.url);
        Expansion::path().finish(target.split("{url}").flat_map(|part| [url.as_str(), part]).skip(1))
    }
}

/// The memory that the request for a page and the original response's headers take.
fn waiting_cost(original: &HeaderMap) -> usize {
    cost::REQUEST + headers::size(original) + cost::header_slots(original.len())
}

impl ProxyState {
    /// Replaces a denial with an error page, if the `errors` Middleware precedes the check that denied the request.
    pub(super) async fn denial_page(
        &self,
        response: Response<Body>,
        denial: Denial,
        (live, entry): (&ActiveConfig, &CompiledRoute),
        original: &RequestInfo<'_>,
        in_flight: &InFlight,
    ) -> Response<Body> {
        let is_covered = entry.route.options.traefik.error_pages.as_ref().is_some_and(|settings| match denial {
            Denial::Admission => settings.covers_admission,
            Denial::Authentication => settings.covers_authentication,
        });
        let page_request = if is_covered { ErrorPageRequest::new(entry, original) } else { None };
        let Some(page_request) = page_request else { return response };
        in_flight.hold(page_request.size());
        let options: &Options = &entry.route.options;
        Box::pin(self.apply_error_page(response, page_request, (live, options), in_flight)).await
    }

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
        in_flight.hold(waiting_cost(response.headers()));
        self.fetch_error_page(response.status(), page_request, (live, options)).await.unwrap_or(response)
    }

    async fn fetch_error_page(
        &self,
        code: StatusCode,
        page_request: ErrorPageRequest<'_>,
        (live, options): (&ActiveConfig, &Options),
    ) -> Option<Response<Body>> {
        let backend = live.backends.get(&page_request.pages.backend)?;
        let status = page_request.rewritten_status(code);
        let target = page_request.pages.target.as_ref().map(|target| page_request.expand(target, status, code));
        let target = target.transpose().ok()?;
        let mut request = Request::builder().uri(target.as_deref().unwrap_or("/")).body(()).ok()?;
        *request.headers_mut() = page_request.head;
        request.headers_mut().insert("x-code", HeaderValue::from(code.as_u16()));
        let (protocol, trust) = (Protocol::Http, backend.trust.as_ref());
        let attempt = AttemptContext { options, protocol, trust, upload: None };
        let mut request = BackendRequest::new(request.into_parts().0, None);
        let (response, link) = self.send_to_backend(backend, None, &mut request, &attempt).await.ok()?;
        let mut response = client_response(response, options, Arc::clone(&self.pool), link, None).ok()?;
        if target.is_some() {
            *response.status_mut() = status;
        }
        Some(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_small_headers_are_charged_for_their_slots() {
        let fields: HeaderMap =
            (0..1000).map(|at| (format!("h{at}").parse::<HeaderName>().unwrap(), value(""))).collect();
        assert!(waiting_cost(&fields) > fields.len() * size_of::<(HeaderName, HeaderValue)>() + cost::REQUEST);
    }
}
