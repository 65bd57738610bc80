//! What `-v` tells of requests, in the form of upstream's log. By what one signs in is masked, and bodies are never told.

use std::time::Instant;

use http::{HeaderMap, HeaderValue, Request, Response};

use super::{level, tell};

/// From this level on each request is told of.
const REQUESTS: u8 = 6;
/// And its headers.
const HEADERS: u8 = 7;
/// And the headers of answers.
const ANSWERS: u8 = 8;
/// And the command that asks the same.
const CURL: u8 = 9;
/// Who signs in how is no secret.
const SCHEMES: [&str; 3] = ["bearer", "basic", "negotiate"];
const MASKED: &str = "<masked>";

/// A request that waits for its answer.
pub(crate) struct Asked {
    verb: String,
    url: String,
    begun: Instant,
}

impl Asked {
    pub(crate) fn begin<B>(server: &str, request: &Request<B>) -> Self {
        let url = format!("{server}{}", plain(&request.uri().to_string()));
        let asked = Self { verb: request.method().to_string(), url, begun: Instant::now() };
        tell(HEADERS, || asked.question(level(), request.headers()));
        asked
    }

    /// `None`: there is no answer, and why is said elsewhere.
    pub(crate) fn end<B>(self, response: Option<&Response<B>>) {
        tell(REQUESTS, || {
            let status = response.map(|response| response.status().to_string()).unwrap_or_default();
            self.answer(level(), &status, response.map(Response::headers))
        });
    }

    fn question(&self, level: u8, headers: &HeaderMap) -> String {
        let Self { verb, url, .. } = self;
        if level < CURL {
            return format!("\"Request\" verb=\"{verb}\" url=\"{url}\" headers{}", value(&lines(headers)));
        }
        let headers: String = lines(headers).lines().map(|line| format!(" -H {line:?}")).collect();
        format!("\"Request\" curlCommand{}", value(&format!("curl -v -X{verb} {headers} '{url}'\n")))
    }

    /// Upstream names the request again unless it is told right before.
    fn answer(&self, level: u8, status: &str, headers: Option<&HeaderMap>) -> String {
        let Self { verb, url, begun } = self;
        let named = match level {
            HEADERS | ANSWERS => String::new(),
            _ => format!(" verb=\"{verb}\" url=\"{url}\""),
        };
        let headers = headers.filter(|_| level >= ANSWERS);
        let headers = headers.map(|headers| format!(" headers{}", value(&lines(headers)))).unwrap_or_default();
        format!("\"Response\"{named} status=\"{status}\"{headers} milliseconds={}", begun.elapsed().as_millis())
    }
}

/// A path without the secrets of its query.
fn plain(path: &str) -> String {
    let Some((path, query)) = path.split_once('?') else { return path.to_owned() };
    let shown = |pair: &str| {
        let name = pair.split('=').next().unwrap_or_default();
        let lower = name.to_lowercase();
        let is_secret = ["token", "password", "secret"].iter().any(|word| lower.contains(word));
        if is_secret { format!("{name}={MASKED}") } else { pair.to_owned() }
    };
    format!("{path}?{}", query.split('&').map(shown).collect::<Vec<_>>().join("&"))
}

/// Several lines stand for themselves, each behind a tab.
fn value(text: &str) -> String {
    if !text.contains('\n') {
        return format!("={text:?}");
    }
    let lines: String = text.lines().map(|line| format!("\t{line}\n")).collect();
    format!("=<\n{lines} >")
}

/// Each header in a line of its own, in the order of their names.
fn lines(headers: &HeaderMap) -> String {
    let line = |name: &str, value: &HeaderValue| format!("{}: {}\n", written(name), masked(name, value));
    // The host is part of the URL.
    let told = headers.iter().filter(|(name, _)| name.as_str() != "host");
    let mut lines: Vec<String> = told.map(|(name, value)| line(name.as_str(), value)).collect();
    lines.sort();
    lines.concat()
}

/// `Content-Type`, as programs in Go write it.
fn written(name: &str) -> String {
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

    fn asked(uri: &str, authorization: &'static str) -> (Asked, HeaderMap) {
        let mut request = Request::new(());
        *request.uri_mut() = uri.parse().unwrap();
        let headers = request.headers_mut();
        headers.insert("host", HeaderValue::from_static("a:6443"));
        headers.insert("authorization", HeaderValue::from_static(authorization));
        headers.insert("accept", HeaderValue::from_static("application/json"));
        (Asked::begin("https://a:6443", &request), request.headers().clone())
    }

    #[test]
    fn a_request_is_told_as_upstream_tells_it() {
        let (one, headers) = asked("/api?limit=5", "Bearer secret");
        assert_eq!(
            one.question(HEADERS, &headers),
            "\"Request\" verb=\"GET\" url=\"https://a:6443/api?limit=5\" headers=<\n\tAccept: application/json\n\t\
             Authorization: Bearer <masked>\n >"
        );
        assert_eq!(
            one.question(CURL, &headers),
            "\"Request\" curlCommand=<\n\tcurl -v -XGET  -H \"Accept: application/json\" -H \"Authorization: Bearer <masked>\" \
             'https://a:6443/api?limit=5'\n >"
        );
        let answer = |level| one.answer(level, "200 OK", Some(&headers));
        let first = "\"Response\" verb=\"GET\" url=\"https://a:6443/api?limit=5\" status=\"200 OK\"";
        assert!(answer(REQUESTS).starts_with(&format!("{first} milliseconds=")));
        assert!(answer(HEADERS).starts_with("\"Response\" status=\"200 OK\" milliseconds="));
        assert!(answer(ANSWERS).starts_with("\"Response\" status=\"200 OK\" headers=<\n\tAccept: "));
        assert!(answer(CURL).starts_with(&format!("{first} headers=<\n\tAccept: ")));
    }

    #[test]
    fn no_level_tells_a_secret() {
        let (one, headers) = asked("/api?access_token=secret&a=b", "secret");
        for level in [REQUESTS, HEADERS, ANSWERS, CURL, 10] {
            let told = one.question(level, &headers) + &one.answer(level, "200 OK", Some(&headers));
            assert!(!told.contains("secret") && told.contains("access_token=<masked>&a=b"), "{told}");
        }
        let mut cookies = HeaderMap::new();
        cookies.insert("set-cookie", HeaderValue::from_static("a=secret"));
        assert_eq!(lines(&cookies), "Set-Cookie: <masked>\n");
    }
}
