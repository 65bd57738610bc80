//! A route's access checks, cheapest first: redirects and IP lists, rate limits, basic authentication, and external
//! authentication.

use http::header::{self, HeaderMap, HeaderName};
use http::{Response, StatusCode};

use super::external_auth::{AuthGrant, MAX_BODY_BYTES, remove_headers};
use super::text_response;
use crate::acme_tls_alpn::is_acme_challenge_path;
use crate::active_config::ActiveConfig;
use crate::body::Body;
use crate::client_certificates;
use crate::concurrency_limit::ConcurrencyPermit;
use crate::early_response::{self, ClientConnection, LocalResponse, RequestInfo, too_long};
use crate::headers::{is_framing, value};
use crate::htpasswd;
use crate::in_flight::InFlight;
use crate::match_budget::{MatchBudget, TooLong};
use crate::path;
use crate::rate_limit::client_network;
use crate::router::CompiledRoute;
use crate::serve::ProxyState;
use crate::table::Options;

const TOO_MANY_REQUESTS: &str = "too many requests: try again later\n";

impl ProxyState {
    /// Runs the checks that need no I/O. Returns a permit if the route limits concurrent requests per client.
    pub(super) async fn admit(
        &self,
        live: &ActiveConfig,
        entry: &CompiledRoute,
        request: &RequestInfo<'_>,
        in_flight: &InFlight,
    ) -> Result<Option<ConcurrencyPermit>, LocalResponse> {
        let refusal = self.matching(in_flight, entry.route.namespace(), || refuse(live, entry, request)).await?;
        // A redirected client comes back, and is counted then.
        let is_sent = refusal.as_ref().is_some_and(|refusal| refusal.status.is_redirection());
        let busy = if is_sent { None } else { self.check_rate_limits(entry, request) };
        if let Some(refusal) = busy.or(refusal) {
            return Err(refusal);
        }
        let options = &entry.route.options;
        let Some(most) = options.max_concurrent_requests else { return Ok(None) };
        let client = early_response::client_address(request.visitor, request.headers);
        if early_response::cidrs_contain(&options.rate_limit_exemptions, client) {
            return Ok(None);
        }
        let who = (&entry.route.owner, client_network(client.ip().to_canonical()));
        let ticket = self.concurrency.try_acquire(who, most);
        ticket.map(Some).ok_or_else(|| LocalResponse::new(StatusCode::SERVICE_UNAVAILABLE, TOO_MANY_REQUESTS))
    }

    fn check_rate_limits(&self, entry: &CompiledRoute, request: &RequestInfo<'_>) -> Option<LocalResponse> {
        if entry.route.options.rate_limits.is_empty() {
            return None;
        }
        let now = u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX / 2);
        let (route, client) = (&entry.route, (request.visitor, request.headers));
        let limit = self.limits.exceeded(&route.owner, &route.options, client, now)?;
        Some(LocalResponse::new(
            StatusCode::from_u16(limit.status).unwrap_or(StatusCode::TOO_MANY_REQUESTS),
            TOO_MANY_REQUESTS,
        ))
    }

    /// Runs the slow checks: basic and external authentication.
    pub(super) async fn authenticate(
        &self,
        live: &ActiveConfig,
        entry: &CompiledRoute,
        request: &RequestInfo<'_>,
        in_flight: &InFlight,
    ) -> Result<Option<AuthGrant>, Box<Response<Body>>> {
        let options = &entry.route.options;
        if let Some(sign_in) = &options.basic_auth {
            let client = early_response::client_address(request.visitor, request.headers).ip().to_canonical();
            let who = (entry.route.namespace(), client);
            if let Some(refusal) = self.basic_auth.refuse(sign_in, request.headers, who).await {
                return Err(Box::new(text_response(refusal)));
            }
        }
        match &options.external_auth {
            Some(auth_config) => {
                let grant = self.check_external_auth(live, entry, auth_config, request, in_flight).await?;
                in_flight.release(MAX_BODY_BYTES);
                Ok(Some(grant))
            }
            None => Ok(None),
        }
    }
}

/// Passes the authenticated user name to the backend, if configured. Removes that header from the client's request, in
/// any spelling.
pub(super) fn set_user_header(headers: &mut HeaderMap, options: &Options) {
    let user_header = options.basic_auth.as_ref().and_then(|sign_in| sign_in.told.as_ref()?.parse::<HeaderName>().ok());
    let Some(user_header) = user_header.filter(|user_header| !is_framing(user_header)) else { return };
    let given = headers.get(header::AUTHORIZATION).and_then(|given| htpasswd::parse_credentials(given.to_str().ok()?));
    remove_headers(headers, std::iter::once(user_header.as_str()));
    if let Some((name, _)) = given {
        headers.insert(user_header, value(&name));
    }
}

/// The denial or redirect for this request, if any.
pub(super) fn refuse(live: &ActiveConfig, entry: &CompiledRoute, request: &RequestInfo<'_>) -> Option<LocalResponse> {
    let refusal = check_blocked_paths(entry, request).or_else(|| regex_redirect(entry, request));
    // A preflight response has no headers if the origin is not allowed.
    let is_forwarded = |response: &LocalResponse| {
        let is_other_preflight = response.status == StatusCode::NO_CONTENT && response.headers.is_empty();
        is_other_preflight && entry.route.options.nginx.forwards_other_preflights
    };
    let refusal = refusal
        .or_else(|| early_response::refuse(&entry.route.options, request).filter(|response| !is_forwarded(response)));
    refusal.or_else(|| check_client_certificate(live, entry, request.visitor))
}

/// The denial for a client without the certificate that the route requires.
pub(super) fn check_client_certificate(
    live: &ActiveConfig,
    entry: &CompiledRoute,
    visitor: &ClientConnection,
) -> Option<LocalResponse> {
    let clients = entry.route.conditions.clients.as_ref()?;
    if !visitor.secure && is_acme_challenge_path(&entry.route.path) {
        return None;
    }
    let guard = live.client_cert_policies.get(clients);
    guard.map_or_else(|| Some(client_certificates::deny_all()), |guard| guard.refuse(visitor))
}

/// Denies the route's blocked paths.
fn check_blocked_paths(entry: &CompiledRoute, request: &RequestInfo<'_>) -> Option<LocalResponse> {
    if entry.route.options.blocked_paths.is_empty() {
        return None;
    }
    let readings =
        std::iter::once(path::canonical(request.path).into_owned()).chain(path::other_readings(request.path));
    match readings
        .map(|path| entry.is_closed(&path, &mut MatchBudget::default()))
        .find(|closed| *closed != Ok(false))
        .unwrap_or(Ok(false))
    {
        Ok(false) => None,
        Ok(true) => Some(LocalResponse::new(StatusCode::FORBIDDEN, "access to this path is denied\n")),
        Err(TooLong) => Some(too_long()),
    }
}

/// Applies the redirects whose regular expressions match the whole URL.
fn regex_redirect(entry: &CompiledRoute, request: &RequestInfo<'_>) -> Option<LocalResponse> {
    if entry.route.options.regex_redirects.is_empty() {
        return None;
    }
    match entry.redirect_for(&format!("{}://{}{}", request.scheme(), request.host, request.target)) {
        Ok(found) => found.map(|(place, is_permanent)| {
            LocalResponse::redirect(early_response::redirect_status(is_permanent, request.method), Ok(place))
        }),
        Err(TooLong) => Some(too_long()),
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::*;

    #[tokio::test]
    async fn basic_auth_accepts_valid_password() {
        let users =
            vec![("anna".to_owned(), "$2y$05$abcdefghijklmnopqrstuupx2xBUC4954936wVIjyyPHmUBFu0wCW".to_owned())];
        let options = Options {
            basic_auth: Some(BasicAuthConfig { realm: "shop".to_owned(), users, told: None }),
            ..Options::default()
        };
        let (_proxy, listener) = proxy(table(&[backend(false).await], Protocol::Http, options)).await;
        assert!(exchange(&listener, &get("/")).await.contains("www-authenticate: Basic realm=\"shop\""));
        let anna = get("/").replace("\r\n\r\n", "\r\nAuthorization: Basic YW5uYTpvcGVuIHNlc2FtZQ==\r\n\r\n");
        assert!(exchange(&listener, &anna).await.starts_with("HTTP/1.1 200"));
    }

    #[tokio::test]
    async fn canary_does_not_bypass_main_route_restrictions() {
        let allow = vec!["192.0.2.1/32".parse().unwrap()];
        let mut table = table(&[CLOSED], Protocol::Http, Options { allow, ..Options::default() });
        let canary = Some(Canary { weight: 1, total: 1, ..Canary::default() });
        let next = Route { backend: "next".to_owned(), options: Arc::default(), canary, ..table.routes[0].clone() };
        table.routes.push(next);
        table.backends.insert("next".to_owned(), vec![backend(false).await]);
        let (proxy, listener) = proxy(table.clone()).await;
        assert!(exchange(&listener, &get("/")).await.starts_with("HTTP/1.1 403"));
        table.routes[0].options = Arc::default();
        proxy.set_table(table);
        assert!(exchange(&listener, &get("/")).await.starts_with("HTTP/1.1 200"));
    }

    #[tokio::test]
    async fn limits_concurrent_requests_per_client() {
        let (arrived, mut arrivals) = tokio::sync::mpsc::channel::<TcpStream>(1);
        let slow = raw(move |stream| {
            let arrived = arrived.clone();
            async move { arrived.send(stream).await.unwrap_or_default() }
        });
        let options = Options { max_concurrent_requests: Some(1), ..Options::default() };
        let (_proxy, listener) = proxy(table(&[slow.await], Protocol::Http, options)).await;
        let request = get("/");
        let answer = async {
            let mut stream = arrivals.recv().await.unwrap();
            assert!(exchange(&listener, &request).await.starts_with("HTTP/1.1 503"));
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").await.unwrap();
            stream
        };
        let (first, _stream) = tokio::join!(exchange(&listener, &request), answer);
        assert!(first.starts_with("HTTP/1.1 200"), "{first}");
    }

    #[tokio::test]
    async fn serves_custom_error_pages() {
        let missing = raw(|mut stream| async move {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            stream.write_all(b"HTTP/1.1 404 Gone\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").await.unwrap();
        });
        let pages = |codes: &[u16], backend: &str| {
            let told = vec![("X-Namespace".to_owned(), "shop".to_owned())];
            let pages = ErrorPagesConfig { codes: codes.to_vec(), backend: backend.to_owned(), target: None, told };
            Options { error_pages: Some(pages), ..Options::default() }
        };
        let mut table = table(&[missing.await], Protocol::Http, pages(&[404, 503], "pages"));
        table.backends.insert("pages".to_owned(), vec![reflecting().await]);
        let (proxy, listener) = proxy(table.clone()).await;
        let answer = exchange(&listener, &get("/a?b=1")).await;
        for line in
            ["GET / HTTP/1.1", "x-code: 404", "x-original-uri: /a?b=1", "x-namespace: shop", "host: shop.example"]
        {
            assert!(answer.contains(line), "{line} in {answer}");
        }
        let mut named = pages(&[404], "pages");
        named.error_pages.as_mut().unwrap().target = Some("/{status}.html".to_owned());
        table.routes[0].options = Arc::new(named);
        proxy.set_table(table.clone());
        let answer = exchange(&listener, &get("/")).await;
        assert!(answer.starts_with("HTTP/1.1 404") && answer.contains("GET /404.html HTTP/1.1"), "{answer}");
        for options in [pages(&[500], "pages"), pages(&[404], "gone")] {
            table.routes[0].options = Arc::new(options);
            proxy.set_table(table.clone());
            assert!(exchange(&listener, &get("/")).await.starts_with("HTTP/1.1 404"), "there is no other page");
        }
    }

    #[tokio::test]
    async fn redirects_by_regex() {
        let moved = |pattern: &str, to: &str| {
            let (pattern, to) = (pattern.to_owned(), to.to_owned());
            Options { regex_redirects: vec![RegexRedirect { pattern, to, permanent: true }], ..Options::default() }
        };
        let options = moved("^http://shop.example/old/(.*)", "https://new.example/$1");
        let mut table = table(&[backend(false).await], Protocol::Http, options);
        let (proxy, listener) = proxy(table.clone()).await;
        let answer = exchange(&listener, &get("/old/a?b=1")).await;
        assert!(
            answer.starts_with("HTTP/1.1 301") && answer.contains("location: https://new.example/a?b=1"),
            "{answer}"
        );
        assert!(exchange(&listener, &get("/other")).await.starts_with("HTTP/1.1 200"));
        table.routes[0].options = Arc::new(moved("", &"x".repeat(4096)));
        proxy.set_table(table);
        assert!(exchange(&listener, &get("/")).await.starts_with("HTTP/1.1 414"), "each letter would become thousands");
    }

    #[tokio::test]
    async fn denies_blocked_paths() {
        let closed = vec!["^/metrics".to_owned(), r"\.git/".to_owned()];
        let options = Options { blocked_paths: closed, ..Options::default() };
        let (_proxy, listener) = proxy(table(&[backend(false).await], Protocol::Http, options)).await;
        for (path, wanted) in [
            ("/", 200),
            ("/a/metrics", 200),
            ("/metrics?a", 403),
            ("/a/.git/x", 403),
            ("//%6detrics", 403),
            ("/.git;a/x", 403),
        ] {
            let answer = exchange(&listener, &get(path)).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {wanted}")), "{path}: {answer}");
        }
    }

    #[tokio::test]
    async fn proxy_protocol_client_cannot_forge_forwarded_for() {
        let options = Options { allow: vec!["192.0.2.0/24".parse().unwrap()], ..Options::default() };
        let in_front = vec!["127.0.0.0/8".parse().unwrap()];
        let mut table = table(&[backend(false).await], Protocol::Http, options);
        table.proxies = Proxies { trusted: in_front.clone(), announcing: in_front };
        let (_proxy, listener) = proxy(table).await;
        let claim = get("/").replace("\r\n\r\n", "\r\nX-Forwarded-For: 192.0.2.1\r\n\r\n");
        for (address, wanted) in [("192.0.2.7", 200), ("198.51.100.7", 403)] {
            let answer = exchange(&listener, &format!("PROXY TCP4 {address} 192.0.2.9 4000 80\r\n{claim}")).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {wanted}")), "{address}: {answer}");
        }
    }

    #[tokio::test]
    async fn rewrite_does_not_capture_other_routes() {
        let strip = Options {
            rewrite_steps: vec![RewriteStep::Strip(vec!["/api".to_owned(), "/public".to_owned()])],
            ..Options::default()
        };
        let mut table = table(&[reflecting().await], Protocol::Http, strip);
        let closed = Options {
            basic_auth: Some(BasicAuthConfig { realm: "api".to_owned(), users: Vec::new(), told: None }),
            ..Options::default()
        };
        let api = PathRule::Prefix("/api".to_owned());
        table.routes.push(Route { path: api, options: Arc::new(closed), ..table.routes[0].clone() });
        let (_proxy, listener) = proxy(table).await;
        for path in ["/api", "/api/x", "/api%2Fx"] {
            assert!(exchange(&listener, &get(path)).await.starts_with("HTTP/1.1 401"), "{path}");
        }
        let answer = exchange(&listener, &get("/public/x?a=1")).await;
        assert!(answer.contains("GET /x?a=1 HTTP/1.1") && answer.contains("x-forwarded-prefix: /public"), "{answer}");
        assert!(exchange(&listener, &get("/other")).await.contains("GET /other HTTP/1.1"));
        assert!(exchange(&listener, &get("/public../x")).await.starts_with("HTTP/1.1 400"), "it would lead upwards");
    }

    #[tokio::test]
    async fn path_parameters_do_not_bypass_a_protected_route() {
        let mut table = table(&[reflecting().await], Protocol::Http, Options::default());
        let sign_in = Some(BasicAuthConfig { realm: "admin".to_owned(), users: Vec::new(), told: None });
        let (open, protected) =
            (table.routes[0].options.clone(), Arc::new(Options { basic_auth: sign_in, ..Options::default() }));
        let prefix = |path: &str| PathRule::Prefix(path.to_owned());
        for (path, options) in [
            (prefix("/admin"), &protected),
            (prefix("/a/admin"), &protected),
            (PathRule::Exact("/exact".to_owned()), &protected),
            (prefix("/admin/public"), &open),
        ] {
            table.routes.push(Route { path, options: Arc::clone(options), ..table.routes[0].clone() });
        }
        let (_proxy, listener) = proxy(table).await;
        let ambiguous = ["/admin;x/", "/admin;", "/admin%3Bx/", "/%61dmin%3bx", "/;x/admin", "/a;x/admin", "/admin\\x"];
        let escaping = ["/a;x%2Fy/admin", "/a%3Bx%2Fadmin", "/exact;x/y", "/x/..;/admin", "/x/%2e%2e%3b/admin"];
        let all = ambiguous.into_iter().chain(escaping).map(|path| (path, 400));
        for (path, wanted) in all.chain([("/admin/x;y", 401), ("/admin/public;x/y", 401), ("/admin/public/x;y", 200)]) {
            let answer = exchange(&listener, &get(path)).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {wanted}")), "{path}: {answer}");
        }
        assert!(exchange(&listener, &get("/cart;jsessionid=1")).await.contains("GET /cart;jsessionid=1 HTTP/1.1"));
    }

    #[tokio::test]
    async fn only_proxy_sets_user_header() {
        let users = vec![("anna".to_owned(), "{PLAIN}open sesame".to_owned())];
        let sign_in = BasicAuthConfig { realm: "shop".to_owned(), users, told: Some("X-User".to_owned()) };
        let options = Options { basic_auth: Some(sign_in), ..Options::default() };
        let (_proxy, listener) = proxy(table(&[reflecting().await], Protocol::Http, options)).await;
        let signed = "\r\nAuthorization: Basic YW5uYTpvcGVuIHNlc2FtZQ==\r\nX-User: eve\r\nX_User: eve\r\n\r\n";
        let answer = exchange(&listener, &get("/").replace("\r\n\r\n", signed)).await;
        assert!(answer.contains("x-user: anna") && !answer.contains("eve"), "{answer}");
    }

    #[tokio::test]
    async fn sends_hsts_only_over_tls() {
        let mut options = Options::default();
        options.response_headers.set.push(("Strict-Transport-Security".to_owned(), "max-age=60".to_owned()));
        let (_proxy, listener) = proxy(table(&[backend(false).await], Protocol::Http, options)).await;
        for (scheme, is_told) in [("http", false), ("https", true)] {
            let request = get("/").replace("\r\n\r\n", &format!("\r\nX-Forwarded-Proto: {scheme}\r\n\r\n"));
            let answer = exchange(&listener, &request).await;
            assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
            assert_eq!(answer.contains("strict-transport-security: max-age=60"), is_told, "{answer}");
        }
    }

    #[tokio::test]
    async fn https_redirect_status_depends_on_method() {
        let sent =
            |lasting| Options { https_redirect: true, https_redirect_is_permanent: lasting, ..Options::default() };
        let (proxy, listener) = proxy(Table::default()).await;
        for (lasting, statuses) in [(None, [308, 308]), (Some(true), [301, 308]), (Some(false), [302, 307])] {
            proxy.set_table(table(&[CLOSED], Protocol::Http, sent(lasting)));
            for (method, status) in ["GET", "POST"].into_iter().zip(statuses) {
                let answer = exchange(&listener, &get("/a?b").replace("GET", method)).await;
                assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{method} {lasting:?}: {answer}");
                assert!(answer.contains("location: https://shop.example/a?b"), "{answer}");
            }
        }
    }

    #[tokio::test]
    async fn preflight_from_another_origin_gets_the_access_checks() {
        let cors = crate::table::Cors {
            origins: vec!["https://a.example".to_owned()],
            methods: "GET".to_owned(),
            headers: String::new(),
            expose: None,
            credentials: true,
            max_age: 5,
        };
        let sign_in = Some(BasicAuthConfig { realm: "shop".to_owned(), users: Vec::new(), told: None });
        let mut options = Options { cors: Some(cors), basic_auth: sign_in, ..Options::default() };
        options.nginx.forwards_other_preflights = true;
        let (_proxy, listener) = proxy(table(&[CLOSED], Protocol::Http, options)).await;
        for (origin, wanted) in [("https://a.example", 204), ("https://b.example", 401)] {
            let request =
                get("/").replace("GET", "OPTIONS").replace("\r\n\r\n", &format!("\r\nOrigin: {origin}\r\n\r\n"));
            let answer = exchange(&listener, &request).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {wanted}")), "{origin}: {answer}");
        }
    }
}
