//! Serves the dashboard's static files at `/dashboard/` on the API port. They contain no cluster data: the browser
//! calls the API with the user's own credentials. `supervisor::server` registers the route.

pub(crate) mod token;

use crate::web::static_files;
use apiserver::{Body, ExtraRoute, RequestBody, User, accepts_gzip};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use embedded::Page;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use sha2::{Digest, Sha256};
use std::sync::Arc;

/// The component name for `--disable`.
pub(crate) const PART: &str = "dashboard";
pub(crate) const PREFIX: &str = "/dashboard/";
/// The Content-Security-Policy. It allows only this origin, so text in API objects cannot inject scripts or styles.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    form-action 'none'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// Whether the dashboard is enabled, given the values of `--disable`.
pub(crate) fn is_enabled(disable: &[String]) -> bool {
    !disable.iter().any(|part| part == PART)
}

/// The files with their ETags.
pub(crate) struct Pages(Vec<(Page, String)>);

impl Pages {
    pub(crate) fn new() -> Self {
        let tag = |page: &Page| format!("\"{}\"", URL_SAFE_NO_PAD.encode(Sha256::digest(page.plain)));
        Self(embedded::DASHBOARD.iter().map(|page| (*page, tag(page))).collect())
    }

    fn respond(&self, method: &Method, path: &str, requested: &HeaderMap) -> Response<Body> {
        if !matches!(*method, Method::GET | Method::HEAD) {
            return plain(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD are allowed\n");
        }
        let name = static_files::name(path, PREFIX).filter(|name| !name.is_empty());
        let name = name.as_deref().unwrap_or(b"index.html");
        let Some((page, tag)) = self.0.iter().find(|(page, _)| page.name.as_bytes() == name) else {
            return plain(StatusCode::NOT_FOUND, "the dashboard has no such page\n");
        };
        let says = |name: HeaderName, text: &str| {
            requested.get(name).and_then(|value| value.to_str().ok()).is_some_and(|value| value.contains(text))
        };
        let is_known = says(header::IF_NONE_MATCH, tag);
        let takes_gzip = accepts_gzip(requested);
        let bytes = if takes_gzip { page.packed } else { page.plain };
        let mut response = Response::new(if is_known { Body::Empty } else { Body::from(bytes) });
        if is_known {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
        }
        let headers = response.headers_mut();
        for (name, value) in [
            (header::CONTENT_TYPE, kind(page.name)),
            // Always revalidate, so that old and new modules are not mixed after an upgrade.
            (header::CACHE_CONTROL, "no-cache"),
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
            (header::VARY, "Accept-Encoding"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        if let Ok(tag) = HeaderValue::from_str(tag) {
            headers.insert(header::ETAG, tag);
        }
        // The pages of pods are not sandboxed then, so the dashboard must not offer its token to other tabs.
        if requested.contains_key("x-forwarded-for") {
            headers.insert("rk-behind-proxy", HeaderValue::from_static("true"));
        }
        if takes_gzip && !is_known {
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        response
    }
}

impl ExtraRoute for Pages {
    fn handle(&self, request: Request<RequestBody>, _: Arc<User>) -> BoxFuture<'static, Response<Body>> {
        let response = self.respond(request.method(), request.uri().path(), request.headers());
        Box::pin(async move { response })
    }
}

fn kind(name: &str) -> &'static str {
    match name.rsplit_once('.').map(|(_, ending)| ending) {
        Some("html") => "text/html; charset=utf-8",
        Some("mjs") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "application/octet-stream",
    }
}

fn plain(code: StatusCode, text: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = code;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(path: &str, headers: &[(HeaderName, &str)]) -> Response<Body> {
        let asked = headers.iter().map(|(name, value)| (name.clone(), HeaderValue::from_str(value).unwrap())).collect();
        Pages::new().respond(&Method::GET, path, &asked)
    }

    fn length(response: &Response<Body>) -> usize {
        match response.body() {
            Body::Full(bytes) => bytes.len(),
            _ => 0,
        }
    }

    #[test]
    fn index_references_only_existing_files() {
        let index = embedded::DASHBOARD.iter().find(|page| page.name == "index.html").unwrap();
        let text = std::str::from_utf8(index.plain).unwrap();
        let named: Vec<_> = text.split('"').filter(|word| word.contains('.') && !word.contains([' ', '<'])).collect();
        assert!(named.len() > 10, "{named:?}");
        for name in named {
            let answer = get(&format!("{PREFIX}{name}"), &[]);
            assert_eq!(answer.status(), StatusCode::OK, "{name}");
            assert_ne!(answer.headers()[header::CONTENT_TYPE], "application/octet-stream", "{name}");
        }
    }

    #[test]
    fn pages_are_compressed_and_cacheable() {
        let packed = get(PREFIX, &[(header::ACCEPT_ENCODING, "gzip, br")]);
        assert_eq!(packed.headers()[header::CONTENT_ENCODING], "gzip");
        let whole = get("/dashboard/index.html", &[]);
        assert!(!whole.headers().contains_key(header::CONTENT_ENCODING) && length(&packed) < length(&whole));
        let tag = whole.headers()[header::ETAG].to_str().unwrap();
        let again = get(PREFIX, &[(header::IF_NONE_MATCH, tag)]);
        assert_eq!((again.status(), length(&again)), (StatusCode::NOT_MODIFIED, 0));
    }

    #[test]
    fn content_security_policy_blocks_other_origins() {
        let policy = get(PREFIX, &[]).headers()[header::CONTENT_SECURITY_POLICY].to_str().unwrap().to_owned();
        assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe") && !policy.contains("http"));
        let inline = ["innerHTML", "document.write", "eval(", "insertAdjacentHTML", "http://", "https://"];
        for page in embedded::DASHBOARD.iter().filter(|page| page.name.ends_with("mjs")) {
            let text = std::str::from_utf8(page.plain).unwrap();
            assert!(!inline.iter().any(|word| text.contains(word)), "{}", page.name);
        }
    }

    #[test]
    fn total_size_is_small() {
        let sum: usize = embedded::DASHBOARD.iter().map(|page| page.packed.len()).sum();
        assert!(sum < 300_000, "{sum} bytes");
    }

    #[test]
    fn unknown_page_is_not_found() {
        assert_eq!(get("/dashboard/../api", &[]).status(), StatusCode::NOT_FOUND);
        assert_eq!(get("/dashboard/index%2Ehtml", &[]).status(), StatusCode::OK);
        let posted = Pages::new().respond(&Method::POST, PREFIX, &HeaderMap::new());
        assert_eq!(posted.status(), StatusCode::METHOD_NOT_ALLOWED);
    }

    #[test]
    fn enabled_unless_disabled() {
        let ask = |parts: &[&str]| is_enabled(&parts.iter().map(|part| (*part).to_owned()).collect::<Vec<_>>());
        assert!(ask(&[]) && ask(&["servicelb"]) && !ask(&["servicelb", "dashboard"]));
    }

    #[test]
    fn a_response_says_whether_the_request_came_through_a_proxy() {
        let forwarded = [(HeaderName::from_static("x-forwarded-for"), "192.0.2.1")];

        assert!(get(PREFIX, &forwarded).headers().contains_key("rk-behind-proxy"));
        assert!(!get(PREFIX, &[]).headers().contains_key("rk-behind-proxy"));
    }
}
