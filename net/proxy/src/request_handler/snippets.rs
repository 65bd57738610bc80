//! Applies a route's nginx snippets to a request, before the route's access checks, as nginx does.
//!
//! A rewritten request is routed again and gets the checks of its new route, so it reaches nothing that the client
//! could not request directly. It stays in its namespace, because it keeps its variables and its `$request_uri`.

mod interpreter;

use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderName};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Request, Response, StatusCode};
use http_body::Body as _;

use self::interpreter::{HeaderChanges, Interpreter, PathSource, Reply, RequestState, Step};
use super::access_checks::check_client_certificate;
use super::external_auth::remove_headers;
use super::target::RequestTarget;
use super::{MAX_REQUEST_HEADERS, MAX_RESPONSE_HEADERS, ProxyFailure, RouteMatch, find_within, text_response};
use crate::active_config::ActiveConfig;
use crate::body::{self, Body};
use crate::early_response::{ClientConnection, RequestInfo};
use crate::headers::{self, value};
use crate::match_budget::MatchBudget;
use crate::router::CompiledRoute;
use crate::table::HeaderEdits;
use crate::{path, variables};

/// The same limit as in nginx, which also responds with 500.
const MAX_REROUTES: usize = 10;
/// The reserved characters that nginx does not encode in a rewritten path.
const DECODED: &[u8] = b"!$&'()*+,:;=@[]";

/// The changes to a forwarded request and its response.
#[derive(Clone, Default)]
pub(super) struct Changes(Option<Arc<Forward>>);

struct Forward {
    headers: HeaderChanges,
    /// The new path and query, if any.
    target: Option<(String, Option<String>)>,
    source: PathSource,
}

enum Outcome {
    Respond(Reply),
    /// With the new route, if it has changed.
    Forward(Box<Forward>, Option<NewRoute>),
}

/// A route, and the rewritten target that matched it.
type NewRoute = (RouteMatch, RequestTarget);

struct Evaluation<'a, B> {
    live: &'a ActiveConfig,
    target: &'a RequestTarget,
    request: &'a Request<B>,
    info: RequestInfo<'a>,
    work: MatchBudget,
}

/// Runs the snippets, which may change the route. The error is the response for the client.
pub(super) fn run<B>(
    live: &ActiveConfig,
    route_match: &mut RouteMatch,
    target: &mut RequestTarget,
    request: &mut Request<B>,
    visitor: &ClientConnection,
) -> Result<Changes, Box<Response<Body>>> {
    let entry = Arc::clone(&route_match.entry);
    // The access checks refuse a client without a required certificate.
    if !entry.route.options.nginx.has_snippets() || check_client_certificate(live, &entry, visitor).is_some() {
        return Ok(Changes::default());
    }
    let whole = target.with_query(&target.path);
    let mut evaluation = Evaluation::new(live, target, request, visitor, &whole);
    match evaluation.all_readings(&entry) {
        Ok(Outcome::Forward(forward, new_route)) => {
            if let Some((new_route, new_target)) = new_route {
                let route = &new_route.entry.route;
                if route.owner != entry.route.owner && route.options.external_auth.is_some() {
                    // The authentication service may decide by the path.
                    *target = new_target;
                }
                *route_match = new_route;
            }
            let changes = Changes(Some(Arc::from(forward)));
            request.extensions_mut().insert(changes.clone());
            Ok(changes)
        }
        Ok(Outcome::Respond(reply)) => Err(Box::new(response(reply, &entry, &evaluation.info))),
        Err(failure) => Err(Box::new(text_response(failure.into()))),
    }
}

/// Whether the snippets let a request reach the backend of this route.
pub(super) fn allow<B>(
    live: &ActiveConfig,
    entry: &Arc<CompiledRoute>,
    target: &RequestTarget,
    request: &Request<B>,
    visitor: &ClientConnection,
) -> bool {
    if !entry.route.options.nginx.has_snippets() {
        return true;
    }
    let whole = target.with_query(&target.path);
    let outcome = Evaluation::new(live, target, request, visitor, &whole).all_readings(entry);
    // The caller applies only `rewrite-target`. Without another rewrite, the backend could allow every client.
    let keeps_path = |forward: &Forward| forward.target.is_none() || forward.source == PathSource::RewriteTarget;
    matches!(outcome, Ok(Outcome::Forward(forward, None)) if keeps_path(&forward))
}

impl<'a, B> Evaluation<'a, B> {
    fn new(
        live: &'a ActiveConfig,
        target: &'a RequestTarget,
        request: &'a Request<B>,
        visitor: &'a ClientConnection,
        whole: &'a str,
    ) -> Self {
        let info = RequestInfo {
            method: request.method(),
            headers: request.headers(),
            host: target.host.to_str().unwrap_or_default(),
            path: &target.path,
            target: whole,
            rewritten: whole,
            visitor,
        };
        Self { live, target, request, info, work: MatchBudget::default() }
    }

    /// A request is forwarded only if every interpretation of its path would be forwarded too.
    fn all_readings(&mut self, entry: &Arc<CompiledRoute>) -> Result<Outcome, ProxyFailure> {
        let usual = path::with_plain_slashes(&self.target.path);
        // A snippet may copy the path to a variable and test that, so the decoded spelling is evaluated too.
        let decoded = Some(path::canonical(&usual).into_owned()).filter(|path| *path != usual);
        let outcome = self.evaluate(entry, usual)?;
        if matches!(outcome, Outcome::Forward(..)) {
            for reading in path::other_readings(&self.target.path).into_iter().chain(decoded) {
                // The interpreter decodes its path, and may copy it to a URL.
                let reading = reading.replace('%', "%25").replace('?', "%3F").replace('#', "%23");
                if let reply @ Outcome::Respond(_) = self.evaluate(entry, reading)? {
                    return Ok(reply);
                }
            }
        }
        Ok(outcome)
    }

    fn evaluate(&mut self, first: &Arc<CompiledRoute>, path: String) -> Result<Outcome, ProxyFailure> {
        let mut state = RequestState::new(path, self.target.query.clone());
        let mut new_route: Option<NewRoute> = None;
        // The route whose server snippet has run. Routes that share a server snippet run it once.
        let mut server: Option<Arc<CompiledRoute>> = None;
        for _ in 0..=MAX_REROUTES {
            let entry = Arc::clone(new_route.as_ref().map_or(first, |(route, _)| &route.entry));
            let mut step = None;
            if server.as_ref().is_none_or(|done| done.route.options.nginx.server != entry.route.options.nginx.server) {
                server = Some(Arc::clone(&entry));
                step = Interpreter::new(&entry, &self.info, &mut state, &mut self.work).run_server()?;
            }
            let step = match step {
                Some(step) => step,
                None => Interpreter::new(&entry, &self.info, &mut state, &mut self.work).run_location()?,
            };
            match step {
                Step::Respond(reply) => return Ok(Outcome::Respond(reply)),
                Step::Forward(headers, source)
                    if source != PathSource::Break || !self.bypasses(&entry, &mut state)? =>
                {
                    if state.is_rewritten
                        && source != PathSource::RewriteTarget
                        && self.is_closed(&entry, &state.path)?
                    {
                        return Ok(Outcome::Respond(Reply::status(403)));
                    }
                    let target = state.is_rewritten.then_some((state.path, state.query));
                    return Ok(Outcome::Forward(Box::new(Forward { headers, target, source }), new_route));
                }
                Step::Forward(..) | Step::Reroute => {}
            }
            new_route = self.route(&mut state)?;
            if new_route.as_ref().is_none_or(|(new, _)| new.entry.route.namespace() != first.route.namespace()) {
                return Ok(Outcome::Respond(Reply::status(404)));
            }
        }
        Ok(Outcome::Respond(Reply::status(500)))
    }

    /// Normalizes a rewritten path, and finds its route.
    fn route(&mut self, state: &mut RequestState) -> Result<Option<NewRoute>, ProxyFailure> {
        state.path = path::normalize(&state.path).ok_or(ProxyFailure::Malformed)?.into_owned();
        let (host, name) = (self.target.host.clone(), self.target.name.clone());
        let target = RequestTarget { host, name, path: state.path.clone(), query: state.query.clone() };
        let found = find_within(self.live, &target, self.request, self.info.visitor, Some(&mut self.work))?;
        Ok(found.map(|route| (route, target)))
    }

    /// Whether another object restricts access to the rewritten path on the same backend.
    fn bypasses(&mut self, entry: &CompiledRoute, state: &mut RequestState) -> Result<bool, ProxyFailure> {
        Ok(self.route(state)?.is_some_and(|(RouteMatch { entry: other, .. }, _)| {
            let is_same_backend = other.route.backend == entry.route.backend;
            is_same_backend && other.route.owner != entry.route.owner && other.is_stricter_than(entry)
        }))
    }

    fn is_closed(&mut self, entry: &CompiledRoute, path: &str) -> Result<bool, ProxyFailure> {
        for reading in std::iter::once(path::canonical(path).into_owned()).chain(path::other_readings(path)) {
            if entry.is_closed(&reading, &mut self.work)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The bytes that a snippet's response holds until the client has read it.
pub(super) fn response_size(response: &Response<Body>) -> usize {
    headers::size(response.headers()) + usize::try_from(response.body().size_hint().lower()).unwrap_or_default()
}

/// Encodes a rewritten path as nginx does. Queries are separate, so a decoded `&` cannot add an argument.
fn encode_like_nginx(path: &str) -> String {
    let mut parts = path.split('%');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let decoded =
            part.split_at_checked(2).and_then(|(digits, rest)| Some((u8::from_str_radix(digits, 16).ok()?, rest)));
        let (first, rest) = decoded.filter(|(byte, _)| DECODED.contains(byte)).unwrap_or((b'%', part));
        text.push(char::from(first));
        text.push_str(rest);
    }
    path::encode_non_ascii(&text).replace('\\', "%5C")
}

/// Applies the edits. Removes the client's headers of the same names, in any spelling.
fn replace_headers(fields: &mut HeaderMap, edits: &HeaderEdits) -> Result<(), ProxyFailure> {
    let names = edits.set.iter().map(|(name, _)| name).chain(&edits.remove);
    // Setting `X_Forwarded_For` must not remove the proxy's `X-Forwarded-For`.
    let names = names
        .filter(|name| headers::plain_name(name).eq(name.bytes()))
        .filter_map(|name| name.parse::<HeaderName>().ok());
    let names: Vec<HeaderName> = names.filter(|name| !headers::is_framing(name)).collect();
    remove_headers(fields, names.iter().map(HeaderName::as_str));
    headers::edit(fields, edits, MAX_REQUEST_HEADERS).map_err(|_| ProxyFailure::RequestHeadersTooLarge)
}

fn response(reply: Reply, entry: &CompiledRoute, request: &RequestInfo<'_>) -> Response<Body> {
    let Reply { status, text, content_type, headers: edits } = reply;
    let mut fields = HeaderMap::new();
    let text = match status {
        301..=303 | 307 | 308 => {
            let origin =
                if text.starts_with('/') { format!("{}://{}", request.scheme(), request.host) } else { String::new() };
            fields.insert(header::LOCATION, value(&format!("{origin}{text}")));
            String::new()
        }
        204 | 304 => String::new(),
        _ => text,
    };
    for edits in [&entry.route.options.response_headers, &edits] {
        if headers::edit(&mut fields, edits, MAX_RESPONSE_HEADERS).is_err() {
            return text_response(ProxyFailure::ResponseHeadersTooLarge.into());
        }
    }
    if request.scheme() == "http" {
        fields.remove(header::STRICT_TRANSPORT_SECURITY);
    }
    if !text.is_empty() && !fields.contains_key(header::CONTENT_TYPE) {
        fields.insert(header::CONTENT_TYPE, value(content_type.as_deref().unwrap_or("text/html")));
    }
    let mut response = Response::new(body::text(text));
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    *response.headers_mut() = fields;
    response
}

impl Changes {
    /// The bytes that the changes hold until the response.
    pub(super) fn size(&self) -> usize {
        let Some(forward) = &self.0 else { return 0 };
        let HeaderChanges { request, copies, response } = &forward.headers;
        let pairs = request.set.iter().chain(copies).chain(&response.set).chain(&response.add);
        let target =
            forward.target.as_ref().map_or(0, |(path, query)| path.len() + query.as_ref().map_or(0, String::len));
        target + pairs.map(|(name, text)| name.len() + text.len()).sum::<usize>()
    }

    pub(super) fn apply_to_response(&self, response: &mut Response<Body>) {
        let Some(forward) = &self.0 else { return };
        if headers::edit(response.headers_mut(), &forward.headers.response, MAX_RESPONSE_HEADERS).is_err() {
            *response = text_response(ProxyFailure::ResponseHeadersTooLarge.into());
        }
    }
}

/// Applies the changes that [`run`] left in the request. Returns the path and query for the backend, unless the route's
/// own rewrite settings still apply to `target`.
pub(super) fn apply_to_request(
    head: &mut Parts,
    target: &mut RequestTarget,
) -> Result<Option<PathAndQuery>, ProxyFailure> {
    let Some(Changes(Some(forward))) = head.extensions.remove::<Changes>() else { return Ok(None) };
    for (name, source) in &forward.headers.copies {
        let Some(name) = name.parse::<HeaderName>().ok().filter(|name| !headers::is_framing(name)) else { continue };
        let copy = head.headers.get(source.as_str()).cloned();
        remove_headers(&mut head.headers, std::iter::once(name.as_str()));
        if let Some(copy) = copy {
            head.headers.try_insert(name, copy).ok();
        }
    }
    let edits = &forward.headers.request;
    replace_headers(&mut head.headers, edits)?;
    if let Some((_, host)) = edits.set.iter().rfind(|(name, _)| name.eq_ignore_ascii_case("host")) {
        target.host = value(host);
    }
    if let Some((path, query)) = &forward.target {
        target.path = path::normalize(&encode_like_nginx(path)).ok_or(ProxyFailure::Malformed)?.into_owned();
        // A variable must not end the query.
        target.query = query.as_ref().map(|query| query.replace('#', "%23").replace(' ', "%20"));
    }
    if forward.source == PathSource::Route {
        return Ok(None);
    }
    PathAndQuery::try_from(target.with_query(&target.path)).map(Some).map_err(|_| ProxyFailure::Malformed)
}

/// Sets the headers that a route configures for the request to its external authentication service.
pub(super) fn set_auth_headers(
    fields: &mut HeaderMap,
    configured: &[(String, String)],
    original: &RequestInfo<'_>,
) -> Result<(), ProxyFailure> {
    let (mut edits, mut size) = (HeaderEdits::default(), 0);
    for (name, template) in configured {
        let text = variables::fill(template, original)?;
        size += text.len();
        match text.is_empty() {
            _ if size > MAX_REQUEST_HEADERS => return Err(ProxyFailure::RequestHeadersTooLarge),
            true => edits.remove.push(name.clone()),
            false => edits.set.push((name.clone(), text)),
        }
    }
    replace_headers(fields, &edits)
}

#[cfg(test)]
mod tests {
    use crate::extension::{
        LocationPath, RewriteFlag, SnippetBlock, SnippetLocation, SnippetRewrite, SnippetStatement, SnippetTest,
    };
    use crate::tests::*;

    fn rewriting(pattern: &str, to: &str, flag: RewriteFlag) -> Options {
        let rewrite = SnippetRewrite { pattern: pattern.to_owned(), to: to.to_owned(), flag };
        let block = SnippetBlock { access: vec![("0.0.0.0/0".parse().unwrap(), false)], ..SnippetBlock::default() };
        let private =
            SnippetLocation { path: LocationPath::Prefix("/private".to_owned()), block, restricts_access: true };
        let mut options = Options { blocked_paths: vec!["^/data".to_owned()], ..Options::default() };
        options.nginx.location.block.statements.push(SnippetStatement::Rewrite(rewrite));
        options.nginx.server.locations.push(private);
        options
    }

    #[tokio::test]
    async fn rewrite_does_not_bypass_restrictions() {
        let backend = reflecting().await;
        for flag in [RewriteFlag::Continue, RewriteFlag::Last, RewriteFlag::Break] {
            let mut table = table(&[backend], Protocol::Http, rewriting("^/files(.*)", "/$1", flag));
            let sign_in = Some(BasicAuthConfig { realm: "admin".to_owned(), users: Vec::new(), told: None });
            let options = Arc::new(Options { basic_auth: sign_in, ..Options::default() });
            let (owner, path) = ("shop/admin".to_owned(), PathRule::Prefix("/admin".to_owned()));
            table.routes.push(Route { owner, path, options, ..table.routes[0].clone() });
            let (_proxy, listener) = proxy(table).await;
            for (path, wanted) in [
                ("/files/a", 200),
                ("/files/admin", 401),
                ("/files/private", 403),
                ("/files/data", 403),
                ("/;a/private", 403),
                ("/files../admin", 400),
            ] {
                let answer = exchange(&listener, &get(path)).await;
                assert!(answer.starts_with(&format!("HTTP/1.1 {wanted}")), "{flag:?} {path}: {answer}");
            }
        }
    }

    #[tokio::test]
    async fn a_rewrite_matches_the_decoded_path_and_copies_the_encoded_one() {
        let options = rewriting("^/@café/(?<rest>.*)", "/find?a=$1&b=$rest&c=$http_c&d=1", RewriteFlag::Break);
        let (_proxy, listener) = proxy(table(&[reflecting().await], Protocol::Http, options)).await;
        let request = get("/%40caf%C3%A9/%26%0A").replace("close", "close\r\nC: #");
        let response = exchange(&listener, &request).await;
        assert!(response.contains("GET /find?a=%26%0A&b=%26%0A&c=%23&d=1 "), "{response}");
    }

    #[tokio::test]
    async fn a_block_list_denies_only_its_crawlers() {
        let words: Vec<String> = (0..1200).map(|number| format!(r"Crawler{number}\ Bot")).collect();
        let condition = |words: &[String]| {
            let statements = vec![SnippetStatement::Return { status: 403, text: String::new() }];
            SnippetStatement::If {
                value: "$http_user_agent".to_owned(),
                test: SnippetTest::Matches(format!("(?i)({})", words.join("|"))),
                negated: false,
                block: SnippetBlock { statements, ..SnippetBlock::default() },
            }
        };
        // nginx accepts a header of up to 8 KiB.
        let long = "Mozilla/5.0 (X11; Linux x86_64) Chrome/126.0 ".repeat(175);

        for words_per_condition in [1200, 12, 3] {
            let mut options = Options::default();
            options.nginx.server.block.statements = words.chunks(words_per_condition).map(condition).collect();
            let (_proxy, listener) = proxy(table(&[reflecting().await], Protocol::Http, options)).await;
            for (agent, status) in [
                ("Browser/1.0".to_owned(), "200"),
                ("crawler77 bot/2".to_owned(), "403"),
                (format!("{long}Crawler1200 Bot"), "200"),
                (format!("{long}Crawler1199 Bot"), "403"),
            ] {
                let request = get("/").replace("close", &format!("close\r\nUser-Agent: {agent}"));
                assert_eq!(&exchange(&listener, &request).await[9..12], status, "{words_per_condition}: {agent:.50}");
            }
        }
    }

    #[tokio::test]
    async fn limits_rewrite_loops_and_growth() {
        for (to, wanted) in [("/a$1", 500), ("/$1$1$1$1$1$1$1$1", 414)] {
            let options = rewriting("(.*)", to, RewriteFlag::Last);
            let (_proxy, listener) = proxy(table(&[CLOSED], Protocol::Http, options)).await;
            let answer = exchange(&listener, &get("/a")).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {wanted}")), "{to}: {answer}");
        }
    }

    #[tokio::test]
    async fn a_rewritten_path_is_ascii() {
        let steps = vec![RewriteStep::Add("/é".to_owned())];
        for options in
            [rewriting("(.*)", "/é$1", RewriteFlag::Break), Options { rewrite_steps: steps, ..Options::default() }]
        {
            let (_proxy, listener) = proxy(table(&[reflecting().await], Protocol::Http, options)).await;
            let response = exchange(&listener, &get("/a%20b")).await;
            assert!(response.contains("GET /%C3%A9/a%20b "), "{response}");
        }
    }

    #[tokio::test]
    async fn rewrite_stays_in_its_namespace() {
        let mut table =
            table(&[reflecting().await], Protocol::Http, rewriting("^/files(.*)", "/$1", RewriteFlag::Last));
        let (owner, path) = ("blog/web".to_owned(), PathRule::Prefix("/blog".to_owned()));
        table.routes.push(Route { owner, path, options: Arc::default(), ..table.routes[0].clone() });
        let (_proxy, listener) = proxy(table).await;
        assert!(exchange(&listener, &get("/blog")).await.starts_with("HTTP/1.1 200"));
        assert!(exchange(&listener, &get("/files/blog")).await.starts_with("HTTP/1.1 404"));
    }

    #[tokio::test]
    async fn all_reroutes_share_one_budget() {
        let mut table = table(&[CLOSED], Protocol::Http, rewriting("(.*)", "$1", RewriteFlag::Last));
        // One lookup fits the budget, but ten do not.
        let path = PathRule::Pattern("/[0-9](?:a{30}){20}".to_owned());
        table.routes.push(Route { path, ..table.routes[0].clone() });
        let (_proxy, listener) = proxy(table).await;
        let answer = exchange(&listener, &get(&format!("/{}", "b".repeat(1024)))).await;
        assert!(answer.starts_with("HTTP/1.1 414"), "{answer}");
        assert!(exchange(&listener, &get("/b")).await.starts_with("HTTP/1.1 500"));
    }

    #[tokio::test]
    async fn location_that_only_forwards_does_not_lift_a_restriction() {
        let mut options = rewriting("^/files(.*)", "/$1", RewriteFlag::Last);
        let path = LocationPath::Pattern(r"\.css$".to_owned());
        let styles = SnippetLocation { path, block: SnippetBlock::default(), restricts_access: false };
        options.nginx.server.locations.push(styles);
        let (_proxy, listener) = proxy(table(&[reflecting().await], Protocol::Http, options)).await;
        for (path, wanted) in [("/a.css", 200), ("/private/a.css", 403)] {
            let answer = exchange(&listener, &get(path)).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {wanted}")), "{path}: {answer}");
        }
    }

    #[tokio::test]
    async fn authentication_request_does_not_skip_a_rewrite() {
        let (backend, options) = (reflecting().await, rewriting("^/auth/check", "/verify", RewriteFlag::Break));
        for (target, wanted) in [("/auth/other", 200), ("/auth/check", 500)] {
            let inquiry = crate::table::ExternalAuthConfig {
                backend: None,
                protocol: Protocol::Http,
                host: "$host".to_owned(),
                target: target.to_owned(),
                method: "GET".to_owned(),
                heard: Vec::new(),
                told: Vec::new(),
                sign_in: None,
                speaks: false,
            };
            let mut table =
                table(&[backend], Protocol::Http, Options { external_auth: Some(inquiry), ..Options::default() });
            let (path, options) = (PathRule::Prefix("/auth".to_owned()), Arc::new(options.clone()));
            table.routes.push(Route { path, options, ..table.routes[0].clone() });
            let (_proxy, listener) = proxy(table).await;
            let answer = exchange(&listener, &get("/")).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {wanted}")), "{target}: {answer}");
        }
    }

    #[test]
    fn encodes_rewritten_paths_like_nginx() {
        let encoded = super::encode_like_nginx("/a%24%2b%3Bb%20%3F%2524%C3%BC\\%é%");
        assert_eq!(encoded, "/a$+;b%20%3F%2524%C3%BC%5C%%C3%A9%");
    }

    #[test]
    fn client_cannot_send_a_configured_header_in_another_spelling() {
        let mut fields = http::HeaderMap::new();
        for name in ["x_group", "x.user", "content-length"] {
            fields.insert(name, http::HeaderValue::from_static("1"));
        }
        let set = vec![("X-Group".to_owned(), "admins".to_owned())];
        let remove = vec!["X-User".to_owned(), "Content_Length".to_owned(), "Content-Length".to_owned()];
        super::replace_headers(&mut fields, &crate::table::HeaderEdits { set, add: Vec::new(), remove }).unwrap();
        assert_eq!(fields.len(), 2);
        assert!(fields["x-group"] == "admins" && fields["content-length"] == "1");
    }
}
