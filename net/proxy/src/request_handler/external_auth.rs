//! External authentication, like nginx's `auth_request`. The auth service receives each request's headers and allows it
//! with a 2xx status. If the service fails, the request is denied.

use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::response;
use http::uri::PathAndQuery;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use tokio::time::timeout;

use super::access_checks::refuse;
use super::target::RequestTarget;
use super::{AttemptContext, MAX_REQUEST_HEADERS, ProxyFailure, RouteMatch, find, head_size, text_response};
use super::{traefik_checks, traefik_headers};
use crate::active_config::ActiveConfig;
use crate::body::{self, Body};
use crate::early_response::{self, ClientConnection, LocalResponse, RequestInfo};
use crate::extension::ORIGINAL_METHOD;
use crate::headers::{self, value};
use crate::host_ownership::ADMIN_NAMESPACE;
use crate::in_flight::InFlight;
use crate::match_budget::{MatchBudget, TooLong};
use crate::pool::BackendRequest;
use crate::router::CompiledRoute;
use crate::serve::ProxyState;
use crate::table::{ExternalAuthConfig, Options, Protocol, Route};
use crate::variables;

/// How much of the auth response body is read, to return it to the client or to reuse the connection.
pub(super) const MAX_BODY_BYTES: usize = 64 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Headers that describe the original request to the auth service. Clients may not set them.
const ORIGINAL_REQUEST_HEADERS: [&str; 7] = [
    "x-original-url",
    "x-original-method",
    "x-original-uri",
    "x-forwarded-method",
    "x-forwarded-uri",
    "x-auth-request-redirect",
    "x-scheme",
];
/// The canonical names of the headers that identify the client to the backend.
const FORWARDING_HEADERS: [&str; 5] =
    ["X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Port", "X-Forwarded-Proto", "X-Real-Ip"];

/// The auth service's response to an allowed request.
#[derive(Clone, Debug)]
pub(super) struct AuthGrant {
    /// The names of the headers to copy to the backend request.
    names: Vec<HeaderName>,
    response_headers: HeaderMap,
    /// Whether the client gets all cookies of the response, or only those that the route lists.
    passes_all_cookies: bool,
}

impl AuthGrant {
    fn new(auth: &ExternalAuthConfig, response_headers: HeaderMap) -> Self {
        let names = auth.told.iter().filter_map(|name| name.parse::<HeaderName>().ok());
        let names = names.filter(|name| !headers::is_framing(name)).collect();
        Self { names, response_headers, passes_all_cookies: !auth.speaks }
    }

    /// Adds the headers whose names match the route's pattern. Clients cannot set those either.
    pub(super) fn add_matching_headers(&mut self, entry: &CompiledRoute, request: &HeaderMap) -> Result<(), TooLong> {
        let Some(pattern) = &entry.auth_headers else { return Ok(()) };
        let mut work = MatchBudget::default();
        // A client must not be able to remove the headers that the proxy sets.
        let from_client = request.keys().filter(|name| !FORWARDING_HEADERS.contains(&canonical(name).as_str()));
        for name in self.response_headers.keys().chain(from_client) {
            let is_settable = !headers::is_framing(name) && *name != header::HOST;
            if is_settable && !self.names.contains(name) && pattern.is_match(&canonical(name), &mut work)? {
                self.names.push(name.clone());
            }
        }
        Ok(())
    }

    /// Sets the backend's headers, and removes the client's headers of the same names, in any spelling.
    pub(super) fn apply_to(&self, headers: &mut HeaderMap) {
        remove_headers(headers, self.names.iter().map(HeaderName::as_str));
        for name in &self.names {
            for value in self.response_headers.get_all(name) {
                headers.try_append(name, value.clone()).ok();
            }
        }
    }

    /// The `Set-Cookie` headers for the client.
    pub(super) fn cookies(&self, listed: &[String]) -> Vec<(HeaderName, HeaderValue)> {
        let is_listed = |cookie: &HeaderValue| {
            let name = cookie.as_bytes().split(|byte| *byte == b'=').next().unwrap_or_default();
            listed.iter().any(|one| one.as_bytes() == name)
        };
        cookies(&self.response_headers).filter(|(_, cookie)| self.passes_all_cookies || is_listed(cookie)).collect()
    }
}

/// A header name as Go writes it, such as `X-Auth-User`, with all punctuation read as `-`.
fn canonical(name: &HeaderName) -> String {
    let mut text = String::with_capacity(name.as_str().len());
    for char in headers::plain_name(name.as_str()).map(char::from) {
        let starts_word = text.is_empty() || text.ends_with('-');
        text.push(if starts_word { char.to_ascii_uppercase() } else { char });
    }
    text
}

/// Removes these headers in any spelling: many servers treat `_` and `.` as `-`.
pub(super) fn remove_headers<'n>(headers: &mut HeaderMap, names: impl Iterator<Item = &'n str>) {
    let plain = |name: &str| headers::plain_name(name).collect::<Vec<u8>>();
    let names: Vec<_> = names.map(plain).collect();
    let claimed = headers.keys().filter(|name| names.contains(&plain(name.as_str())));
    for name in claimed.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

fn cookies(auth_response: &HeaderMap) -> impl Iterator<Item = (HeaderName, HeaderValue)> {
    auth_response.get_all(header::SET_COOKIE).iter().map(|cookie| (header::SET_COOKIE, cookie.clone()))
}

/// A request to the auth service.
struct AuthRequest {
    backend: String,
    protocol: Protocol,
    request: Request<Body>,
}

impl ProxyState {
    /// Authorizes the request with the external auth service. The error is the response for the client.
    pub(super) async fn check_external_auth(
        &self,
        live: &ActiveConfig,
        entry: &CompiledRoute,
        auth: &ExternalAuthConfig,
        original: &RequestInfo<'_>,
        in_flight: &InFlight,
    ) -> Result<AuthGrant, Box<Response<Body>>> {
        let options = &entry.route.options;
        let build = || build_auth_request(live, entry, auth, original);
        let auth_response = match self.matching(in_flight, entry.route.namespace(), build).await.flatten() {
            Ok(question) => {
                in_flight.hold(head_size(&question.request));
                self.send_auth_request(live, options, question).await
            }
            Err(failure) => Err(failure),
        };
        let mut response = match auth_response {
            Ok((head, _)) if head.status.is_success() => {
                in_flight.hold(headers::size(&head.headers));
                return Ok(AuthGrant::new(auth, head.headers));
            }
            Ok((head, Some(text))) if auth.speaks && !redirects_to_sign_in(auth, head.status) => {
                relay_response(head, text)
            }
            Ok((head, _)) => text_response(denial(auth, original, &head)),
            Err(
                failure @ (ProxyFailure::TooLong | ProxyFailure::MatchQueueBusy | ProxyFailure::RequestHeadersTooLarge),
            ) => text_response(failure.into()),
            Err(failure) => {
                tracing::debug!(?failure, "external authentication request failed");
                text_response(auth_failed())
            }
        };
        // Add CORS headers so that cross-origin pages can see the denial.
        response
            .headers_mut()
            .extend(options.cors.iter().flat_map(|cors| early_response::cors_headers(cors, original.headers)));
        Err(Box::new(response))
    }

    async fn send_auth_request(
        &self,
        live: &ActiveConfig,
        options: &Options,
        question: AuthRequest,
    ) -> Result<(response::Parts, Option<Bytes>), ProxyFailure> {
        let backend = live.backends.get(&question.backend).ok_or(ProxyFailure::Missing)?;
        let mut request = BackendRequest::new(question.request.into_parts().0, None);
        let (protocol, trust) = (question.protocol, backend.trust.as_ref());
        request.is_repeatable = request.head.method.is_idempotent();
        let attempt = AttemptContext { options, protocol, trust, upload: None };
        let reply = self.send_to_backend(backend, None, &mut request, &attempt);
        let (head, mut link) = timeout(RESPONSE_TIMEOUT, reply).await.map_err(|_| ProxyFailure::Timeout)??;
        let read = timeout(BODY_TIMEOUT, Limited::new(&mut link, MAX_BODY_BYTES).collect()).await;
        let text = read.ok().and_then(Result::ok).map(|text| text.to_bytes());
        self.pool.checkin(link);
        Ok((head, text))
    }
}

fn build_auth_request(
    live: &ActiveConfig,
    protected: &CompiledRoute,
    auth: &ExternalAuthConfig,
    original: &RequestInfo<'_>,
) -> Result<AuthRequest, ProxyFailure> {
    let mut target = auth_target(auth, original)?;
    let method = if auth.method == ORIGINAL_METHOD { original.method.as_str() } else { auth.method.as_str() };
    let request = Request::builder().method(method).uri(target.with_query(&target.path)).body(body::empty());
    let mut request = request.map_err(|_| ProxyFailure::Malformed)?;
    *request.headers_mut() = auth_request_headers(auth, original, &target);
    super::snippets::set_auth_headers(request.headers_mut(), &protected.route.options.nginx.auth_headers, original)?;
    let (backend, protocol, beyond) = match &auth.backend {
        Some(backend) => (
            backend.clone(),
            auth.protocol,
            PathAndQuery::try_from(target.with_query(&target.path)).map_err(|_| ProxyFailure::Malformed)?,
        ),
        None => {
            let RouteMatch { entry, target_entry, .. } =
                route_to_service(live, auth, &target, &request, original.visitor)
                    .filter(|found| {
                        !auth.split_host().0.contains('$') || may_authorize(&found.entry.route, &protected.route)
                    })
                    .ok_or(ProxyFailure::Missing)?;
            let options = &entry.route.options;
            if let Some(host) = &options.host {
                target.host = value(host);
                request.headers_mut().insert(header::HOST, target.host.clone());
            }
            headers::edit(request.headers_mut(), &options.request_headers, MAX_REQUEST_HEADERS)
                .map_err(|_| ProxyFailure::RequestHeadersTooLarge)?;
            let beyond = target.backend_path(&entry, request.headers_mut())?;
            (target_entry.route.backend.clone(), target_entry.route.protocol, beyond)
        }
    };
    let (mut head, body) = request.into_parts();
    target.apply_to(&mut head, beyond, protocol).ok_or(ProxyFailure::Malformed)?;
    Ok(AuthRequest { backend, protocol, request: Request::from_parts(head, body) })
}

/// Expands the host and the target of the auth URL separately, so that the client's text stays in the part that has its
/// variable.
fn auth_target(auth: &ExternalAuthConfig, original: &RequestInfo<'_>) -> Result<RequestTarget, ProxyFailure> {
    let (host, start) = auth.split_host();
    let rest = if !start.is_empty() && auth.target == "/" { "" } else { &auth.target };
    let host = Some(variables::fill(host, original)?).filter(|host| !host.is_empty());
    let target = variables::fill_target(&[start, rest].concat(), original)?;
    let (path, query) = target.split_once('?').map_or((target.as_str(), None), |(path, query)| (path, Some(query)));
    RequestTarget::new(&host.ok_or(ProxyFailure::Malformed)?, path, query)
}

/// The auth request's headers: the client's, plus the description of the original request.
fn auth_request_headers(auth: &ExternalAuthConfig, original: &RequestInfo<'_>, target: &RequestTarget) -> HeaderMap {
    let mut all = original.headers.clone();
    headers::forward(&mut all, original.visitor, &value(original.host));
    if auth.speaks {
        traefik_headers::forward(&mut all, original.visitor);
    }
    remove_headers(&mut all, ORIGINAL_REQUEST_HEADERS.into_iter());
    if !auth.heard.is_empty() {
        headers::keep(&mut all, &auth.heard);
    }
    all.remove(header::CONTENT_LENGTH);
    if !auth.speaks {
        // Keep the service from redirecting plain HTTP requests instead of deciding on them.
        all.remove("x-forwarded-proto");
    }
    all.insert(header::HOST, target.host.clone());
    let place = format!("{}://{}{}", original.scheme(), original.host, original.target);
    all.insert("x-original-url", value(&place));
    for name in ["x-original-method", "x-forwarded-method"] {
        all.insert(name, value(original.method.as_str()));
    }
    for name in ["x-original-uri", "x-forwarded-uri", "x-auth-request-redirect"] {
        all.insert(name, value(original.target));
    }
    all.insert("x-scheme", value(original.scheme()));
    all
}

/// This proxy's route to the auth service, if the client could use that route without any authentication.
fn route_to_service(
    live: &ActiveConfig,
    auth: &ExternalAuthConfig,
    target: &RequestTarget,
    request: &Request<Body>,
    visitor: &ClientConnection,
) -> Option<RouteMatch> {
    let visitor = ClientConnection { port: None, secure: auth.protocol == Protocol::Https, ..visitor.clone() };
    let way = find(live, target, request, &visitor).ok().flatten()?;
    if !super::snippets::allow(live, &way.entry, target, request, &visitor) {
        return None;
    }
    let whole = target.with_query(&target.path);
    let original = RequestInfo {
        method: request.method(),
        headers: request.headers(),
        host: target.host.to_str().unwrap_or_default(),
        path: &target.path,
        target: &whole,
        rewritten: &whole,
        visitor: &visitor,
    };
    let options = &way.entry.route.options;
    let is_open = options.external_auth.is_none()
        && options.basic_auth.is_none()
        && refuse(live, &way.entry, &original).is_none();
    (is_open && traefik_checks::refuse(&way.entry.route.options.traefik, &original).is_none()).then_some(way)
}

/// Whether `provider` may decide on the requests of `protected` when the client's text chooses the auth URL's host.
/// Otherwise, a client could name a host of its own namespace.
fn may_authorize(provider: &Route, protected: &Route) -> bool {
    let shares_host = protected.host.is_some() && provider.host == protected.host;
    shares_host || [protected.namespace(), ADMIN_NAMESPACE].contains(&provider.namespace())
}

/// Whether the client is redirected to the sign-in URL.
fn redirects_to_sign_in(auth: &ExternalAuthConfig, status: StatusCode) -> bool {
    status == StatusCode::UNAUTHORIZED && auth.sign_in.is_some()
}

/// Returns the auth service's own response to the client.
fn relay_response(mut head: response::Parts, text: Bytes) -> Response<Body> {
    headers::strip(&mut head.headers);
    head.headers.remove(header::CONTENT_LENGTH);
    let mut reply = Response::new(body::text(text));
    (*reply.status_mut(), *reply.headers_mut()) = (head.status, head.headers);
    reply
}

fn denial(auth: &ExternalAuthConfig, original: &RequestInfo<'_>, head: &response::Parts) -> LocalResponse {
    let (status, auth_response) = (head.status, &head.headers);
    let mut refusal = match (status, &auth.sign_in) {
        (StatusCode::UNAUTHORIZED, Some(place)) => LocalResponse::redirect(302, variables::fill(place, original)),
        (StatusCode::UNAUTHORIZED, None) => LocalResponse::new(status, "authentication required\n"),
        (StatusCode::FORBIDDEN, _) => LocalResponse::new(status, "access denied\n"),
        _ => return auth_failed(),
    };
    if refusal.status == StatusCode::UNAUTHORIZED {
        let schemes = auth_response.get_all(header::WWW_AUTHENTICATE).iter();
        refusal.headers.extend(schemes.map(|scheme| (header::WWW_AUTHENTICATE, scheme.clone())));
    }
    refusal.headers.extend(cookies(auth_response));
    refusal
}

fn auth_failed() -> LocalResponse {
    LocalResponse::new(StatusCode::INTERNAL_SERVER_ERROR, "the external authentication service failed\n")
}

#[cfg(test)]
mod tests {
    use crate::tests::*;

    /// An auth service that identifies users by cookie and echoes the request it got.
    async fn auth_service() -> SocketAddr {
        raw(|mut stream| async move {
            let mut question = Vec::new();
            while !question.ends_with(b"\r\n\r\n") {
                question.push(stream.read_u8().await.unwrap());
            }
            let question = String::from_utf8(question).unwrap().to_lowercase();
            let place = question.lines().find_map(|line| line.strip_prefix("x-original-url: ")).unwrap();
            let is_known = |name: &str| question.contains(&format!("cookie: session={name}"));
            let (status, told) = if !question.starts_with("get /auth ") || is_known("carl") {
                ("503 Busy", "")
            } else if is_known("anna") {
                ("202 Accepted", "X-User: anna\r\nSet-Cookie: session=anna2\r\n")
            } else if is_known("bert") {
                ("403 Forbidden", "X-User: bert\r\n")
            } else {
                ("401 Unauthorized", "WWW-Authenticate: Bearer\r\nSet-Cookie: csrf=1\r\n")
            };
            let answer = format!(
                "HTTP/1.1 {status}\r\n{told}X-Place: {place}\r\nContent-Length: 2\r\nConnection: close\r\n\r\nno"
            );
            stream.write_all(answer.as_bytes()).await.unwrap();
        })
        .await
    }

    fn inquiry(backend: Option<&str>, host: &str) -> ExternalAuthConfig {
        ExternalAuthConfig {
            backend: backend.map(str::to_owned),
            protocol: Protocol::Http,
            host: host.to_owned(),
            target: "/auth".to_owned(),
            method: "GET".to_owned(),
            heard: Vec::new(),
            told: vec!["X-User".to_owned(), "X-Place".to_owned(), "Content-Length".to_owned()],
            sign_in: None,
            speaks: false,
        }
    }

    async fn table_with_auth(inquiry: ExternalAuthConfig) -> Table {
        let mut table = table(
            &[reflecting().await],
            Protocol::Http,
            Options { external_auth: Some(inquiry), ..Options::default() },
        );
        table.backends.insert("authn".to_owned(), vec![auth_service().await]);
        table
    }

    /// A request that also forges the identity header.
    fn from(name: &str) -> String {
        let claims = format!("Cookie: session={name}\r\nX-User: root\r\nX_User: root\r\nConnection: X-User, close\r\n");
        get("/a?b=1").replace("Connection: close\r\n", &claims)
    }

    #[tokio::test]
    async fn passes_identity_to_backend_and_denies_others() {
        let asked = inquiry(Some("authn"), "authn.auth.svc");
        let (proxy, listener) = proxy(table_with_auth(asked.clone()).await).await;
        let answer = exchange(&listener, &from("anna")).await.to_lowercase();
        assert!(answer.starts_with("http/1.1 200") && answer.contains("set-cookie: session=anna2"), "{answer}");
        assert!(answer.contains("x-user: anna") && !answer.contains("root"), "{answer}");
        assert!(answer.contains("x-place: http://shop.example/a?b=1"), "{answer}");
        for (name, status) in [("bert", "403"), ("carl", "500"), ("dora", "401")] {
            let answer = exchange(&listener, &from(name)).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}")) && !answer.contains("x-user"), "{answer}");
            assert_eq!(answer.contains("www-authenticate: Bearer"), status == "401", "{answer}");
        }
        let sign_in = Some("https://sign.in/?rd=$scheme://$http_host$escaped_request_uri".to_owned());
        proxy.set_table(table_with_auth(ExternalAuthConfig { sign_in, ..asked.clone() }).await);
        let answer = exchange(&listener, &from("dora")).await;
        let place = "location: https://sign.in/?rd=http://shop.example%2Fa%3Fb%3D1\r\n";
        assert!(answer.starts_with("HTTP/1.1 302") && answer.contains(place), "{answer}");
        assert!(answer.contains("set-cookie: csrf=1"), "{answer}");
        proxy.set_table(table_with_auth(ExternalAuthConfig { speaks: true, ..asked.clone() }).await);
        for (name, status) in [("anna", "200"), ("bert", "403"), ("carl", "503"), ("dora", "401")] {
            let answer = exchange(&listener, &from(name)).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{answer}");
            assert_eq!(answer.ends_with("\r\n\r\nno"), name != "anna", "{answer}");
        }
        for (heard, status) in [("COOKIE", "200"), ("Accept", "401")] {
            proxy.set_table(
                table_with_auth(ExternalAuthConfig { heard: vec![heard.to_owned()], ..asked.clone() }).await,
            );
            let answer = exchange(&listener, &from("anna")).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "it hears {heard}: {answer}");
        }
        let gone = ExternalAuthConfig { backend: Some("gone".to_owned()), ..asked };
        proxy.set_table(table_with_auth(gone).await);
        assert!(exchange(&listener, &from("anna")).await.starts_with("HTTP/1.1 500"));
    }

    #[test]
    fn the_client_cannot_change_the_structure_of_the_auth_url() {
        let mut headers = http::HeaderMap::new();
        headers.insert("x-team", HeaderValue::from_static("a/b?c#d&e=%2F"));
        let original = super::RequestInfo {
            method: &http::Method::GET,
            headers: &headers,
            host: "shop.example:80",
            path: "/a%20b",
            target: "/a%20b?c=/?&role=x",
            rewritten: "/",
            visitor: &super::ClientConnection::at([192, 0, 2, 7]),
        };
        for (host, target, wanted) in [
            ("$http_host", "/auth", "shop.example:80 /auth"),
            ("auth", "/check$request_uri", "auth /check/a%20b?c=/?&role=x"),
            ("auth$request_uri", "/", "auth /a%20b?c=/?&role=x"),
            ("auth", "/check$uri$is_args$args", "auth /check/a%20b?c=/?&role=x"),
            ("auth", "$request_uri/check", "auth /a%20b%3Fc=/%3F&role=x/check"),
            ("auth", "/$http_x_team/$arg_c/check", "auth /a%2Fb%3Fc%23d&e=%252F/%2F%3F/check"),
            (
                "auth",
                "/?role=a&rd=$scheme://$host$request_uri",
                "auth /?role=a&rd=https://shop.example/a%20b?c=/?%26role=x",
            ),
            ("auth", "/?team=$http_x_team&role=a", "auth /?team=a/b?c%23d%26e=%252F&role=a"),
            ("auth", "/?rd=$escaped_request_uri", "auth /?rd=%2Fa%2520b%3Fc%3D%2F%3F%26role%3Dx"),
        ] {
            let auth = ExternalAuthConfig { target: target.to_owned(), ..inquiry(None, host) };
            let built = super::auth_target(&auth, &original).unwrap();
            assert_eq!(format!("{} {}", built.host.to_str().unwrap(), built.with_query(&built.path)), wanted);
        }
    }

    #[tokio::test]
    async fn an_oversized_auth_url_gets_414() {
        let auth = ExternalAuthConfig { target: "$request_uri".repeat(16), ..inquiry(Some("authn"), "auth") };
        let (_proxy, listener) = proxy(table_with_auth(auth).await).await;
        assert!(exchange(&listener, &get(&format!("/{}", "a".repeat(8000)))).await.starts_with("HTTP/1.1 414"));
    }

    #[tokio::test]
    async fn reaches_auth_service_through_routes() {
        let mut table = table_with_auth(inquiry(None, "$host")).await;
        let (proxy, listener) = proxy(table.clone()).await;
        assert!(exchange(&listener, &from("anna")).await.starts_with("HTTP/1.1 500"), "it would be asked about itself");
        let (path, backend) = (PathRule::Prefix("/auth".to_owned()), "authn".to_owned());
        let options = Arc::new(Options::default());
        table.routes.push(Route { path, backend, options, ..table.routes[0].clone() });
        proxy.set_table(table);
        assert!(exchange(&listener, &from("anna")).await.starts_with("HTTP/1.1 200"));
        assert!(exchange(&listener, &from("dora")).await.starts_with("HTTP/1.1 401"));
    }

    #[tokio::test]
    async fn the_client_cannot_choose_another_tenants_auth_service() {
        for (host, owner, status) in [
            ("$http_x_site", "shop/auth", "200"),
            ("$http_x_site", "kube-system/auth", "200"),
            ("$http_x_site", "other/auth", "500"),
            ("login.example", "other/auth", "200"),
            ("login.example$request_uri", "other/auth", "200"),
        ] {
            let target = if host.ends_with("$request_uri") { "/" } else { "/auth" }.to_owned();
            let mut table = table_with_auth(ExternalAuthConfig { target, ..inquiry(None, host) }).await;
            let (owner, host, backend) = (owner.to_owned(), Some("login.example".to_owned()), "authn".to_owned());
            table.routes.push(Route { owner, host, backend, options: Arc::default(), ..table.routes[0].clone() });
            let (_proxy, listener) = proxy(table).await;
            let request = from("anna").replace("X-User: root", "X-Site: login.example").replace("/a?b=1", "/auth");
            let response = exchange(&listener, &request).await;
            assert_eq!(&response[9..12], status, "{response}");
        }
    }

    #[tokio::test]
    async fn copies_matching_headers_and_listed_cookies() {
        let auth = ExternalAuthConfig { speaks: true, told: Vec::new(), ..inquiry(Some("authn"), "auth") };
        let mut table = table_with_auth(auth).await;
        let (proxy, listener) = proxy(table.clone()).await;
        assert!(!exchange(&listener, &from("anna")).await.contains("set-cookie"));
        let options = Arc::make_mut(&mut table.routes[0].options);
        options.traefik.auth_headers_pattern = Some("^X-Use".to_owned());
        options.traefik.auth_cookies = vec!["session".to_owned()];
        proxy.set_table(table);
        let response = exchange(&listener, &from("anna").replace("X-User: root", "X-Use-Role: root")).await;
        assert!(response.contains("x-user: anna") && !response.contains("root"), "{response}");
        assert!(response.contains("set-cookie: session=anna2") && !response.contains("x-place"), "{response}");
    }

    #[tokio::test]
    async fn error_page_replaces_a_denial_only_if_it_covers_authentication() {
        let mut table = table_with_auth(ExternalAuthConfig { speaks: true, ..inquiry(Some("authn"), "auth") }).await;
        table.backends.insert("pages".to_owned(), vec![reflecting().await]);
        let (proxy, listener) = proxy(table.clone()).await;
        for (covers_authentication, status) in [(false, "HTTP/1.1 401"), (true, "HTTP/1.1 302")] {
            let options = Arc::make_mut(&mut table.routes[0].options);
            let target = Some("/{status}/{originalStatus}?back={url}".to_owned());
            let backend = "pages".to_owned();
            options.error_pages = Some(ErrorPagesConfig { codes: vec![401], backend, target, told: Vec::new() });
            let settings = options.traefik.error_pages.get_or_insert_default();
            settings.covers_authentication = covers_authentication;
            settings.status_rewrites = vec![(400, 499, 302)];
            proxy.set_table(table.clone());
            let response = exchange(&listener, &from("dora")).await;
            let has_page = response.contains("GET /302/401?back=http%3A%2F%2Fshop.example%2Fa%3Fb%3D1 ");
            assert!(response.starts_with(status) && has_page == covers_authentication, "{response}");
        }
    }
}
