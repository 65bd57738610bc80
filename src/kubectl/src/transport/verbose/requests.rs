//! Request logging for `-v`, in upstream's format. Credentials are masked and bodies are never logged.

use std::time::Instant;

use http::{HeaderMap, HeaderValue, Request, Response};

use super::{level, log_at};

/// From this level, each request is logged.
const REQUESTS: u8 = 6;
/// From this level, request headers are logged.
const HEADERS: u8 = 7;
/// From this level, response headers are logged.
const RESPONSE_HEADERS: u8 = 8;
/// From this level, an equivalent curl command is logged.
const CURL: u8 = 9;
/// Authentication schemes, whose names are not masked.
const SCHEMES: [&str; 3] = ["bearer", "basic", "negotiate"];
const MASKED: &str = "<masked>";

/// A request that is waiting for its response.
pub(crate) struct RequestTrace {
    verb: String,
    url: String,
    begun: Instant,
}

impl RequestTrace {
    pub(crate) fn begin<B>(server: &str, request: &Request<B>) -> Self {
        let url = format!("{server}{}", masked_path(&request.uri().to_string()));
        let trace = Self { verb: request.method().to_string(), url, begun: Instant::now() };
        log_at(HEADERS, || trace.request_line(level(), request.headers()));
        trace
    }

    /// `None` means that the request failed. The error is reported elsewhere.
    pub(crate) fn end<B>(self, response: Option<&Response<B>>) {
        log_at(REQUESTS, || {
            let status = response.map(|response| response.status().to_string()).unwrap_or_default();
            self.response_line(level(), &status, response.map(Response::headers))
        });
    }

    fn request_line(&self, level: u8, headers: &HeaderMap) -> String {
        let Self { verb, url, .. } = self;
        if level < CURL {
            return format!("\"Request\" verb=\"{verb}\" url=\"{url}\" headers{}", value(&lines(headers)));
        }
        let headers: String = lines(headers).lines().map(|line| format!(" -H {line:?}")).collect();
        format!("\"Request\" curlCommand{}", value(&format!("curl -v -X{verb} {headers} '{url}'\n")))
    }

    /// Like upstream, repeats the method and URL unless the request was just logged.
    fn response_line(&self, level: u8, status: &str, headers: Option<&HeaderMap>) -> String {
        let Self { verb, url, begun } = self;
        let named = match level {
            HEADERS | RESPONSE_HEADERS => String::new(),
            _ => format!(" verb=\"{verb}\" url=\"{url}\""),
        };
        let headers = headers.filter(|_| level >= RESPONSE_HEADERS);
        let headers = headers.map(|headers| format!(" headers{}", value(&lines(headers)))).unwrap_or_default();
        format!("\"Response\"{named} status=\"{status}\"{headers} milliseconds={}", begun.elapsed().as_millis())
    }
}

/// Masks secrets in a path's query.
fn masked_path(path: &str) -> String {
    let Some((path, query)) = path.split_once('?') else { return path.to_owned() };
    let shown = |pair: &str| {
        let name = pair.split('=').next().unwrap_or_default();
        let lower = name.to_lowercase();
        let is_secret = ["token", "password", "secret"].iter().any(|word| lower.contains(word));
        if is_secret { format!("{name}={MASKED}") } else { pair.to_owned() }
    };
    format!("{path}?{}", query.split('&').map(shown).collect::<Vec<_>>().join("&"))
}

/// Formats a log value. Multi-line values are printed as an indented block.
fn value(text: &str) -> String {
    if !text.contains('\n') {
        return format!("={text:?}");
    }
    let lines: String = text.lines().map(|line| format!("\t{line}\n")).collect();
    format!("=<\n{lines} >")
}

/// One header per line, sorted by name.
fn lines(headers: &HeaderMap) -> String {
    let line = |name: &str, value: &HeaderValue| format!("{}: {}\n", canonical_name(name), masked(name, value));
    // The host is already in the URL.
    let logged = headers.iter().filter(|(name, _)| name.as_str() != "host");
    let mut lines: Vec<String> = logged.map(|(name, value)| line(name.as_str(), value)).collect();
    lines.sort();
    lines.concat()
}

/// The canonical header name as Go writes it: `Content-Type`.
fn canonical_name(name: &str) -> String {
    let part = |part: &str| {
        let mut letters = part.chars();
        letters.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(letters).collect::<String>()
    };
    name.split('-').map(part).collect::<Vec<_>>().join("-")
}

fn masked(name: &str, value: &HeaderValue) -> String {
    let text: &str = &String::from_utf8_lossy(value.as_bytes());
    let (scheme, rest) = text.split_once(' ').unwrap_or((text, ""));
    let is_known = SCHEMES.iter().any(|known| known.eq_ignore_ascii_case(scheme));
    match name {
        "authorization" if is_known && rest.is_empty() => scheme.to_owned(),
        "authorization" if is_known => format!("{scheme} {MASKED}"),
        "authorization" | "proxy-authorization" | "cookie" | "set-cookie" => MASKED.to_owned(),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(uri: &str, authorization: &'static str) -> (RequestTrace, HeaderMap) {
        let mut request = Request::new(());
        *request.uri_mut() = uri.parse().unwrap();
        let headers = request.headers_mut();
        headers.insert("host", HeaderValue::from_static("a:6443"));
        headers.insert("authorization", HeaderValue::from_static(authorization));
        headers.insert("accept", HeaderValue::from_static("application/json"));
        (RequestTrace::begin("https://a:6443", &request), request.headers().clone())
    }

    #[test]
    fn request_log_matches_upstream() {
        let (one, headers) = asked("/api?limit=5", "Bearer secret");
        assert_eq!(
            one.request_line(HEADERS, &headers),
            "\"Request\" verb=\"GET\" url=\"https://a:6443/api?limit=5\" headers=<\n\tAccept: application/json\n\t\
             Authorization: Bearer <masked>\n >"
        );
        assert_eq!(
            one.request_line(CURL, &headers),
            "\"Request\" curlCommand=<\n\tcurl -v -XGET  -H \"Accept: application/json\" -H \"Authorization: Bearer <masked>\" \
             'https://a:6443/api?limit=5'\n >"
        );
        let answer = |level| one.response_line(level, "200 OK", Some(&headers));
        let first = "\"Response\" verb=\"GET\" url=\"https://a:6443/api?limit=5\" status=\"200 OK\"";
        assert!(answer(REQUESTS).starts_with(&format!("{first} milliseconds=")));
        assert!(answer(HEADERS).starts_with("\"Response\" status=\"200 OK\" milliseconds="));
        assert!(answer(RESPONSE_HEADERS).starts_with("\"Response\" status=\"200 OK\" headers=<\n\tAccept: "));
        assert!(answer(CURL).starts_with(&format!("{first} headers=<\n\tAccept: ")));
    }

    #[test]
    fn secrets_are_masked_at_every_level() {
        let (one, headers) = asked("/api?access_token=secret&a=b", "secret");
        for level in [REQUESTS, HEADERS, RESPONSE_HEADERS, CURL, 10] {
            let logged = one.request_line(level, &headers) + &one.response_line(level, "200 OK", Some(&headers));
            assert!(!logged.contains("secret") && logged.contains("access_token=<masked>&a=b"), "{logged}");
        }
        let mut cookies = HeaderMap::new();
        cookies.insert("set-cookie", HeaderValue::from_static("a=secret"));
        assert_eq!(lines(&cookies), "Set-Cookie: <masked>\n");
    }
}
