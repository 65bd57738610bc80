//! What browsers need and no other client does: a page in place of the list of paths, tokens for WebSockets, and that pages of
//! other sites cannot use a person's certificate. Called by the handler before it asks who somebody is.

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

use crate::plain::{
    body::Body,
    negotiate::words,
    path::{self, Target},
};

/// Upstream's name for a subprotocol that is none: what follows is a bearer token, in base64url without padding.
const BEARER: &str = "base64url.bearer.authorization.k8s.io.";

/// What a page of a pod may do in a browser. Without `allow-same-origin` it is a site of its own.
const SANDBOX: &str = "sandbox allow-downloads allow-forms allow-modals allow-popups allow-scripts";
/// Set by proxies, and by no page.
const BEHIND_PROXY: &str = "x-forwarded-for";

/// Leads whoever wants to read HTML at `/` to the `front` page, and everybody who left out its last slash.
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

/// Browsers cannot put headers on a WebSocket: moves a token that came as a subprotocol to where tokens are looked for. Nobody
/// behind this server sees it then.
pub(crate) fn lift_token(headers: &mut HeaderMap) -> Result<(), Status> {
    if !headers.contains_key(UPGRADE) {
        return Ok(());
    }
    let (tokens, others): (Vec<&str>, Vec<&str>) =
        words(headers, SEC_WEBSOCKET_PROTOCOL).partition(|word| word.starts_with(BEARER));
    if tokens.is_empty() {
        return Ok(());
    }
    // One must be left for the two sides to agree on.
    let token = tokens[0].trim_start_matches(BEARER);
    let token = URL_SAFE_NO_PAD.decode(token).ok().filter(|_| tokens.len() == 1 && !others.is_empty());
    let token = token.and_then(|bytes| String::from_utf8(bytes).ok()).ok_or_else(Status::unauthorized)?;
    let mut credential = HeaderValue::try_from(format!("Bearer {token}")).map_err(|_| Status::unauthorized())?;
    credential.set_sensitive(true);
    let others = HeaderValue::try_from(others.join(", ")).map_err(|_| Status::unauthorized())?;
    headers.insert(SEC_WEBSOCKET_PROTOCOL, others);
    headers.entry(AUTHORIZATION).or_insert(credential);
    Ok(())
}

/// Whether a browser sends this for a page of another site. It shows the person's certificate with it, unasked, so the
/// certificate says nothing about who wants it. Links are followed all the same: they read, and their answer stays with the
/// browser. Not so those to what pods and Services answer by a proxy: their scripts would be this site's own. A proxy between
/// them (`x-forwarded-for`, which no page can set) speaks for itself.
pub(crate) fn is_of_another_site<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    let says = |name: &str, word: &str| headers.get(name).is_some_and(|value| value.as_bytes() == word.as_bytes());
    let is_proxied =
        || matches!(path::parse(request.uri().path()), Target::Resource(place) if place.subresource == "proxy");
    let is_link = || request.method() == Method::GET && says("sec-fetch-mode", "navigate") && !is_proxied();
    let is_foreign = says("sec-fetch-site", "cross-site") || says("sec-fetch-site", "same-site");
    ((is_foreign && !is_link()) || has_foreign_origin(request)) && !headers.contains_key(BEHIND_PROXY)
}

/// Chromium says of a WebSocket no more than the page's origin, and older browsers of any request that writes. Other programs name
/// one, too, and mean nothing by it.
fn has_foreign_origin<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let is_told_so = headers.contains_key(UPGRADE)
        || !matches!(*request.method(), Method::GET | Method::HEAD) && !headers.contains_key("sec-fetch-site");
    let is_browser = text(USER_AGENT).is_some_and(|agent| agent.starts_with("Mozilla/"));
    let host = text(HOST).or_else(|| request.uri().authority().map(Authority::as_str));
    is_told_so && is_browser && text(ORIGIN).is_some_and(|origin| origin.strip_prefix("https://") != host)
}

/// Keeps what a pod or a Service answers out of this site: as a part of it, a page's scripts could do all that the person's
/// certificate allows. Behind a proxy such as `kubectl proxy` the site is that proxy's, and pages go on working there.
pub(crate) fn fence(asked: &HeaderMap, answer: &mut Response<Body>) {
    if !asked.contains_key(BEHIND_PROXY) {
        // Besides the page's own policy: browsers keep to both.
        answer.headers_mut().append(CONTENT_SECURITY_POLICY, HeaderValue::from_static(SANDBOX));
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
    fn browsers_are_led_to_the_front_page_and_clients_are_not() {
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
    fn a_token_among_the_subprotocols_is_a_bearer_token() {
        let lifted = |protocols: &str| {
            let mut headers = request("GET", "/", &[("upgrade", "websocket"), ("sec-websocket-protocol", protocols)]);
            lift_token(headers.headers_mut()).map(|()| {
                let text = |name: http::HeaderName| {
                    headers.headers().get(name).map(|value| value.to_str().unwrap().to_owned())
                };
                (text(AUTHORIZATION), text(SEC_WEBSOCKET_PROTOCOL).unwrap())
            })
        };
        let token = format!("{BEARER}{}", URL_SAFE_NO_PAD.encode("secret?>"));
        let found = (Some("Bearer secret?>".to_owned()), "v5.channel.k8s.io, v4.channel.k8s.io".to_owned());
        assert_eq!(lifted(&format!("v5.channel.k8s.io, {token}, v4.channel.k8s.io")).unwrap(), found);
        assert_eq!(lifted("v5.channel.k8s.io").unwrap(), (None, "v5.channel.k8s.io".to_owned()));
        for bad in
            [token.clone(), format!("{token}, {token}, v5.channel.k8s.io"), format!("v5.channel.k8s.io, {BEARER}%")]
        {
            assert_eq!(lifted(&bad).unwrap_err().code(), 401, "{bad}");
        }
    }

    #[test]
    fn a_certificate_does_not_count_for_pages_of_other_sites() {
        let foreign = |method: &str, headers: &[(&str, &str)]| is_of_another_site(&request(method, "/api", headers));
        assert!(foreign("POST", &[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate")]));
        assert!(foreign("GET", &[("sec-fetch-site", "same-site"), ("sec-fetch-mode", "websocket")]));
        assert!(!foreign("GET", &[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate")]));
        assert!(!foreign("POST", &[("sec-fetch-site", "same-origin")]));
        assert!(!foreign("POST", &[("sec-fetch-site", "cross-site"), ("x-forwarded-for", "127.0.0.1")]));
        assert!(!foreign("POST", &[]));
    }

    #[test]
    fn a_link_from_another_site_does_not_bring_a_pods_page_into_this_one() {
        let foreign = |path: &str, site: &str| {
            is_of_another_site(&request("GET", path, &[("sec-fetch-site", site), ("sec-fetch-mode", "navigate")]))
        };
        for path in ["/api/v1/namespaces/a/services/web/proxy/", "/api/v1/namespaces/a/pods/web:80/proxy/x/y"] {
            assert!(foreign(path, "cross-site") && foreign(path, "same-site"), "{path}");
            assert!(!foreign(path, "none") && !foreign(path, "same-origin"), "{path}");
        }
        assert!(!foreign("/api/v1/namespaces/a/pods/proxy", "cross-site"), "a pod of that name");
    }

    #[test]
    fn a_browsers_websocket_is_of_the_site_that_it_names() {
        let foreign = |agent: &str, origin: &str| {
            let headers = [("upgrade", "websocket"), ("host", "rk:6443"), ("user-agent", agent), ("origin", origin)];
            is_of_another_site(&request("GET", "/api", &headers))
        };
        let browser = "Mozilla/5.0 (X11; Linux x86_64)";
        assert!(!foreign(browser, "https://rk:6443"));
        for other in ["https://rk:30080", "http://rk:6443", "https://x.example", "null"] {
            assert!(foreign(browser, other), "{other}");
        }
        assert!(!foreign("Go-http-client/1.1", "http://localhost"), "no page has sent it");
    }

    #[test]
    fn an_older_browsers_write_is_of_the_site_that_it_names() {
        let foreign = |agent: &str, origin: &str| {
            let headers = [("user-agent", agent), ("origin", origin)];
            is_of_another_site(&request("POST", "https://rk:6443/api", &headers))
        };
        assert!(foreign("Mozilla/5.0 (Macintosh)", "null") && foreign("Mozilla/5.0 (Macintosh)", "https://x.example"));
        assert!(!foreign("Mozilla/5.0 (Macintosh)", "https://rk:6443"), "by HTTP/2, which has no host header");
        assert!(!foreign("kubectl/v1.35.0", "null"));
    }

    #[test]
    fn a_pods_page_is_a_site_of_its_own() {
        let policies = |headers: &[(&str, &str)]| {
            let mut answer = Response::new(Body::Empty);
            answer.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("img-src *"));
            fence(request("GET", "/", headers).headers(), &mut answer);
            let all = answer.headers().get_all(CONTENT_SECURITY_POLICY).into_iter();
            all.map(|policy| policy.to_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        let policies_of_both = policies(&[]);
        assert_eq!(policies_of_both.len(), 2);
        assert!(policies_of_both[1].starts_with("sandbox ") && !policies_of_both[1].contains("allow-same-origin"));
        assert_eq!(policies(&[("x-forwarded-for", "127.0.0.1")]), ["img-src *"]);
    }
}
