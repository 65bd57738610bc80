//! Browser support: the redirect from `/` to the front page, bearer tokens for WebSockets, and protection of client
//! certificates against cross-site requests. The handler calls this before authentication.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode,
    header::{
        ACCEPT, AUTHORIZATION, CONTENT_SECURITY_POLICY, HOST, LOCATION, ORIGIN, SEC_WEBSOCKET_PROTOCOL, UPGRADE,
        USER_AGENT, VARY,
    },
    uri::Authority,
};
use objects::status::Status;

use crate::support::{
    body::Body,
    negotiate::words,
    path::{self, Target},
};

/// Upstream's prefix for a WebSocket subprotocol that carries a bearer token, in unpadded base64url.
const BEARER_PROTOCOL_PREFIX: &str = "base64url.bearer.authorization.k8s.io.";

/// The Content-Security-Policy for proxied pages. Without `allow-same-origin`, such a page has its own origin.
const SANDBOX: &str = "sandbox allow-downloads allow-forms allow-modals allow-popups allow-scripts";
/// Proxies set this header, and web pages cannot.
const BEHIND_PROXY: &str = "x-forwarded-for";

/// Redirects to the `front` page: HTML requests for `/`, and requests for the page without its trailing slash.
pub(crate) fn front_page<B>(front: Option<&String>, request: &Request<B>) -> Option<Response<Body>> {
    let front = front?;
    let accepted = request.headers().get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let path = request.uri().path();
    let is_meant = (path == "/" && accepted.contains("text/html")) || path == front.trim_end_matches('/');
    if !is_meant || !matches!(*request.method(), Method::GET | Method::HEAD) {
        return None;
    }
    let mut response = Response::new(Body::Empty);
    *response.status_mut() = StatusCode::FOUND;
    response.headers_mut().insert(LOCATION, HeaderValue::from_str(front).ok()?);
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    Some(response)
}

/// Moves a token from the WebSocket subprotocols to the Authorization header, because browsers cannot set headers on a
/// WebSocket. Backends never see the token.
pub(crate) fn extract_websocket_token(headers: &mut HeaderMap) -> Result<(), Status> {
    if !headers.contains_key(UPGRADE) {
        return Ok(());
    }
    let (tokens, others): (Vec<&str>, Vec<&str>) =
        words(headers, SEC_WEBSOCKET_PROTOCOL).partition(|word| word.starts_with(BEARER_PROTOCOL_PREFIX));
    if tokens.is_empty() {
        return Ok(());
    }
    // At least one real subprotocol must remain for the handshake.
    let token = tokens[0].trim_start_matches(BEARER_PROTOCOL_PREFIX);
    let token = URL_SAFE_NO_PAD.decode(token).ok().filter(|_| tokens.len() == 1 && !others.is_empty());
    let token = token.and_then(|bytes| String::from_utf8(bytes).ok()).ok_or_else(Status::unauthorized)?;
    let mut credential = HeaderValue::try_from(format!("Bearer {token}")).map_err(|_| Status::unauthorized())?;
    credential.set_sensitive(true);
    let others = HeaderValue::try_from(others.join(", ")).map_err(|_| Status::unauthorized())?;
    headers.insert(SEC_WEBSOCKET_PROTOCOL, others);
    headers.entry(AUTHORIZATION).or_insert(credential);
    Ok(())
}

/// Whether a browser sent this request for another site's page. Browsers attach the client certificate automatically,
/// so it does not prove the user's intent. Navigation is exempt, because it only reads and the response stays in the
/// browser, except navigation to proxied pods and Services, whose scripts would run in this origin. A request through a
/// proxy (`x-forwarded-for`, which no page can set) carries the proxy's own credentials.
pub(crate) fn is_cross_site<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    let has_header =
        |name: &str, word: &str| headers.get(name).is_some_and(|value| value.as_bytes() == word.as_bytes());
    let is_proxied = || matches!(path::parse(request.uri().path()), Target::Resource(at) if at.subresource == "proxy");
    let is_link = || request.method() == Method::GET && has_header("sec-fetch-mode", "navigate") && !is_proxied();
    let is_foreign = has_header("sec-fetch-site", "cross-site") || has_header("sec-fetch-site", "same-site");
    ((is_foreign && !is_link()) || has_foreign_origin(request)) && !headers.contains_key(BEHIND_PROXY)
}

/// Checks the Origin header. Chromium sends nothing else for WebSockets, nor do older browsers for writes. Other
/// programs also send Origin, so it counts only for browsers.
fn has_foreign_origin<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let relies_on_origin = headers.contains_key(UPGRADE)
        || !matches!(*request.method(), Method::GET | Method::HEAD) && !headers.contains_key("sec-fetch-site");
    let is_browser = text(USER_AGENT).is_some_and(|agent| agent.starts_with("Mozilla/"));
    let host = text(HOST).or_else(|| request.uri().authority().map(Authority::as_str));
    relies_on_origin && is_browser && text(ORIGIN).is_some_and(|origin| origin.strip_prefix("https://") != host)
}

/// Sandboxes a response from a pod or Service. Otherwise its scripts would run in this origin, with all permissions of
/// the user's certificate. Behind a proxy such as `kubectl proxy` the origin is the proxy's, so pages are left working
/// there.
pub(crate) fn add_sandbox_policy(request_headers: &HeaderMap, response: &mut Response<Body>) {
    if !request_headers.contains_key(BEHIND_PROXY) {
        // Appended to the page's own policy; browsers enforce both.
        response.headers_mut().append(CONTENT_SECURITY_POLICY, HeaderValue::from_static(SANDBOX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(method: &str, path: &str, headers: &[(&str, &str)]) -> Request<()> {
        let request = Request::builder().method(method).uri(path);
        headers.iter().fold(request, |request, (name, value)| request.header(*name, *value)).body(()).unwrap()
    }

    #[test]
    fn redirects_browsers_but_not_api_clients_to_the_front_page() {
        let front = "/dashboard/".to_owned();
        let led = |method: &str, path: &str, accept: &str| {
            let answer = front_page(Some(&front), &request(method, path, &[("accept", accept)]))?;
            Some((answer.status(), answer.headers()[LOCATION].to_str().unwrap().to_owned()))
        };
        let there = Some((StatusCode::FOUND, front.clone()));
        assert_eq!(led("GET", "/", "text/html,application/xhtml+xml,*/*;q=0.8"), there);
        assert_eq!(led("GET", "/dashboard", "*/*"), there);
        assert_eq!(led("GET", "/", "application/json, */*"), None);
        assert_eq!(led("GET", "/api", "text/html"), None);
        assert_eq!(led("POST", "/", "text/html"), None);
        assert!(front_page(None, &request("GET", "/", &[("accept", "text/html")])).is_none());
    }

    #[test]
    fn extracts_bearer_token_from_subprotocols() {
        let lifted = |protocols: &str| {
            let mut headers = request("GET", "/", &[("upgrade", "websocket"), ("sec-websocket-protocol", protocols)]);
            extract_websocket_token(headers.headers_mut()).map(|()| {
                let text = |name: http::HeaderName| {
                    headers.headers().get(name).map(|value| value.to_str().unwrap().to_owned())
                };
                (text(AUTHORIZATION), text(SEC_WEBSOCKET_PROTOCOL).unwrap())
            })
        };
        let token = format!("{BEARER_PROTOCOL_PREFIX}{}", URL_SAFE_NO_PAD.encode("secret?>"));
        let found = (Some("Bearer secret?>".to_owned()), "v5.channel.k8s.io, v4.channel.k8s.io".to_owned());
        assert_eq!(lifted(&format!("v5.channel.k8s.io, {token}, v4.channel.k8s.io")).unwrap(), found);
        assert_eq!(lifted("v5.channel.k8s.io").unwrap(), (None, "v5.channel.k8s.io".to_owned()));
        for bad in [
            token.clone(),
            format!("{token}, {token}, v5.channel.k8s.io"),
            format!("v5.channel.k8s.io, {BEARER_PROTOCOL_PREFIX}%"),
        ] {
            assert_eq!(lifted(&bad).unwrap_err().code(), 401, "{bad}");
        }
    }

    #[test]
    fn ignores_certificate_on_cross_site_requests() {
        let foreign = |method: &str, headers: &[(&str, &str)]| is_cross_site(&request(method, "/api", headers));
        assert!(foreign("POST", &[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate")]));
        assert!(foreign("GET", &[("sec-fetch-site", "same-site"), ("sec-fetch-mode", "websocket")]));
        assert!(!foreign("GET", &[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate")]));
        assert!(!foreign("POST", &[("sec-fetch-site", "same-origin")]));
        assert!(!foreign("POST", &[("sec-fetch-site", "cross-site"), ("x-forwarded-for", "127.0.0.1")]));
        assert!(!foreign("POST", &[]));
    }

    #[test]
    fn cross_site_navigation_to_proxied_page_is_not_trusted() {
        let foreign = |path: &str, site: &str| {
            is_cross_site(&request("GET", path, &[("sec-fetch-site", site), ("sec-fetch-mode", "navigate")]))
        };
        for path in ["/api/v1/namespaces/a/services/web/proxy/", "/api/v1/namespaces/a/pods/web:80/proxy/x/y"] {
            assert!(foreign(path, "cross-site") && foreign(path, "same-site"), "{path}");
            assert!(!foreign(path, "none") && !foreign(path, "same-origin"), "{path}");
        }
        assert!(!foreign("/api/v1/namespaces/a/pods/proxy", "cross-site"), "a pod of that name");
    }

    #[test]
    fn checks_origin_of_browser_websockets() {
        let foreign = |agent: &str, origin: &str| {
            let headers = [("upgrade", "websocket"), ("host", "rk:6443"), ("user-agent", agent), ("origin", origin)];
            is_cross_site(&request("GET", "/api", &headers))
        };
        let browser = "Mozilla/5.0 (X11; Linux x86_64)";
        assert!(!foreign(browser, "https://rk:6443"));
        for other in ["https://rk:30080", "http://rk:6443", "https://x.example", "null"] {
            assert!(foreign(browser, other), "{other}");
        }
        assert!(!foreign("Go-http-client/1.1", "http://localhost"), "no page has sent it");
    }

    #[test]
    fn checks_origin_of_writes_from_older_browsers() {
        let foreign = |agent: &str, origin: &str| {
            let headers = [("user-agent", agent), ("origin", origin)];
            is_cross_site(&request("POST", "https://rk:6443/api", &headers))
        };
        assert!(foreign("Mozilla/5.0 (Macintosh)", "null") && foreign("Mozilla/5.0 (Macintosh)", "https://x.example"));
        assert!(!foreign("Mozilla/5.0 (Macintosh)", "https://rk:6443"), "by HTTP/2, which has no host header");
        assert!(!foreign("kubectl/v1.35.0", "null"));
    }

    #[test]
    fn sandboxes_proxied_pages() {
        let policies = |headers: &[(&str, &str)]| {
            let mut answer = Response::new(Body::Empty);
            answer.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("img-src *"));
            add_sandbox_policy(request("GET", "/", headers).headers(), &mut answer);
            let all = answer.headers().get_all(CONTENT_SECURITY_POLICY).into_iter();
            all.map(|policy| policy.to_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        let policies_of_both = policies(&[]);
        assert_eq!(policies_of_both.len(), 2);
        assert!(policies_of_both[1].starts_with("sandbox ") && !policies_of_both[1].contains("allow-same-origin"));
        assert_eq!(policies(&[("x-forwarded-for", "127.0.0.1")]), ["img-src *"]);
    }
}
