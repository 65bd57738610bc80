//! Header processing: removes hop-by-hop headers, sets the `X-Forwarded-*` headers and applies a route's header
//! modifiers.

use std::net::SocketAddr;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};

use super::early_response::ClientConnection;
use super::match_budget::TooLong;
use super::table::HeaderEdits;

// Statics, because a name that is given as a string is validated and copied on each use.
pub(crate) static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) static FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
static FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
static REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
/// The headers that identify the client to the backend.
static FORWARDING_HEADERS: [&HeaderName; 5] =
    [&FORWARDED_FOR, &FORWARDED_PROTO, &FORWARDED_HOST, &FORWARDED_PORT, &REAL_IP];

fn is_hop_by_hop(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection"
            | "upgrade"
            | "transfer-encoding"
            | "te"
            | "proxy-authorization"
            | "keep-alive"
            | "proxy-connection"
    )
}

/// Removes headers by name. One pass over the names is faster than a lookup for each name that is usually absent.
fn remove_if(headers: &mut HeaderMap, is_removed: impl Fn(&HeaderName) -> bool) {
    for name in headers.keys().filter(|name| is_removed(name)).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

fn is_forwarding_header(name: &str) -> bool {
    FORWARDING_HEADERS.iter().any(|header| header.as_str() == name)
}

/// The size of a header list as HTTP/2 defines it: names, values, and 32 bytes per field.
pub(crate) fn size<'a>(headers: impl IntoIterator<Item = (&'a HeaderName, &'a HeaderValue)>) -> usize {
    headers.into_iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum()
}

/// The protocol that the sender wants to upgrade to, such as `websocket`.
pub(crate) fn upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let is_listed = || connection(headers).any(|name| name.eq_ignore_ascii_case("upgrade"));
    headers.get(header::UPGRADE).filter(|_| is_listed()).cloned()
}

fn connection(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let values = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Whether a message has a transfer coding other than `chunked`. Only that one is decoded, and [`strip`] removes the
/// header, so the recipient would take the coded bytes for the content (RFC 9112 section 6.1).
pub(crate) fn has_unsupported_coding(headers: &HeaderMap) -> bool {
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    codings.next().is_some_and(|coding| !coding.as_bytes().eq_ignore_ascii_case(b"chunked")) || codings.next().is_some()
}

/// The elements of a comma-separated header.
pub(crate) fn elements(headers: &HeaderMap, name: HeaderName) -> impl DoubleEndedIterator<Item = &[u8]> {
    let values = headers.get_all(name).into_iter();
    values.flat_map(|list| list.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

/// `None` unless all `Content-Length` values are the same decimal number. hyper reserves those above `i64::MAX`.
pub(crate) fn content_length(headers: &HeaderMap) -> Option<u64> {
    let mut lengths = elements(headers, header::CONTENT_LENGTH).map(|digits| {
        let digits = str::from_utf8(digits).ok().filter(|_| digits.iter().all(u8::is_ascii_digit))?;
        digits.parse().ok().map(i64::unsigned_abs)
    });
    let first = lengths.next()??;
    lengths.all(|length| length == Some(first)).then_some(first)
}

/// Merges a repeated `Content-Length`. Returns whether the header is valid or absent.
pub(crate) fn normalize_content_length(headers: &mut HeaderMap) -> bool {
    let count = elements(headers, header::CONTENT_LENGTH).count();
    let Some(length) = content_length(headers) else { return count == 0 };
    if count > 1 {
        headers.insert(header::CONTENT_LENGTH, length.into());
    }
    true
}

/// Removes hop-by-hop headers.
pub(crate) fn strip(headers: &mut HeaderMap) {
    if !headers.keys().any(is_hop_by_hop) {
        return;
    }
    let named = connection(headers).filter(|name| !name.eq_ignore_ascii_case("keep-alive"));
    let named: Vec<HeaderName> = named.filter_map(|name| name.parse().ok()).collect();
    // Listing these in `Connection` must not hide them from the backend.
    let is_kept = |name: &HeaderName| matches!(name.as_str(), "host" | "authorization" | "content-length" | "cookie");
    for name in named.into_iter().filter(|name| !is_kept(name)) {
        headers.remove(name);
    }
    let (mut has_coding, mut trailers) = (false, false);
    for name in headers.keys() {
        has_coding |= name == header::TRANSFER_ENCODING;
        trailers |= name == header::TE && headers[name].as_bytes().eq_ignore_ascii_case(b"trailers");
    }
    // `Transfer-Encoding` overrides `Content-Length` (RFC 9112 section 6.3).
    remove_if(headers, |name| is_hop_by_hop(name) || (has_coding && name == header::CONTENT_LENGTH));
    if trailers {
        // gRPC servers require it.
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
}

/// Restores the headers of a protocol upgrade.
pub(crate) fn keep_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, protocol);
}

/// Joins all values of a header into one.
fn join(headers: &mut HeaderMap, name: &HeaderName, between: &[u8]) {
    let all = headers.get_all(name);
    if all.iter().nth(1).is_some()
        && let Ok(joined) =
            HeaderValue::from_bytes(&all.iter().map(HeaderValue::as_bytes).collect::<Vec<_>>().join(between))
    {
        headers.insert(name, joined);
    }
}

/// The name as a backend may read it. CGI and its successors turn `-`, `_`, `.` and other punctuation into the same
/// character.
pub(crate) fn plain_name(name: &str) -> impl Iterator<Item = u8> {
    name.bytes().map(|byte| if byte.is_ascii_alphanumeric() { byte } else { b'-' })
}

/// Whether a backend could mistake this client header for a forwarding header.
fn spoofs_proxy_header(name: &HeaderName) -> bool {
    let name = name.as_str();
    name.starts_with('x')
        && !is_forwarding_header(name)
        && FORWARDING_HEADERS.iter().any(|header| plain_name(name).eq(header.as_str().bytes()))
}

/// Removes the request trailers that only a proxy may set. Only HTTP/2 backends get the others.
pub(crate) fn strip_trailers(trailers: &mut HeaderMap) {
    let is_proxy_header = |name: &str| matches!(name, "forwarded" | "proxy") || is_forwarding_header(name);
    remove_if(trailers, |name| is_proxy_header(name.as_str()) || spoofs_proxy_header(name));
}

/// Turns a client's request headers into the backend's. Incoming forwarding headers are only kept from trusted proxies.
pub(crate) fn forward(headers: &mut HeaderMap, visitor: &ClientConnection, host: &HeaderValue) {
    strip(headers);
    // HTTP/2 clients send each cookie in its own header, which HTTP/1.1 does not allow (RFC 9113 section 8.2.3).
    join(headers, &header::COOKIE, b"; ");
    let is_untrusted = |name: &HeaderName| name == header::FORWARDED && !visitor.trusted;
    // CGI backends would get `Proxy` as the variable `HTTP_PROXY` (CVE-2016-5385).
    let is_dropped = |name: &HeaderName| matches!(name.as_str(), "expect" | "proxy" | "trailer");
    remove_if(headers, |name| is_dropped(name) || is_untrusted(name) || spoofs_proxy_header(name));
    headers.insert(header::HOST, host.clone());
    let address = visitor.address_text.clone();
    if visitor.trusted {
        // Some proxies append a separate header after the client's, and theirs is authoritative.
        join(headers, &FORWARDED_FOR, b", ");
        let before = headers.get(&FORWARDED_FOR).and_then(|value| value.to_str().ok());
        let all = before.map(|before| value(&format!("{before}, {}", visitor.address.ip().to_canonical())));
        headers.insert(&FORWARDED_FOR, all.unwrap_or_else(|| address.clone()));
        headers.entry(&REAL_IP).or_insert(address);
        headers.entry(&FORWARDED_HOST).or_insert_with(|| host.clone());
        headers.entry(&FORWARDED_PROTO).or_insert_with(|| HeaderValue::from_static(visitor.scheme()));
        return;
    }
    headers.insert(&FORWARDED_FOR, address.clone());
    headers.insert(&REAL_IP, address);
    headers.insert(&FORWARDED_HOST, host.clone());
    headers.insert(&FORWARDED_PROTO, HeaderValue::from_static(visitor.scheme()));
    let usual_port = HeaderValue::from_static(if visitor.secure { "443" } else { "80" });
    headers.insert(&FORWARDED_PORT, visitor.port.map_or(usual_port, HeaderValue::from));
}

pub(crate) fn ip_value(address: SocketAddr) -> HeaderValue {
    value(&address.ip().to_canonical().to_string())
}

/// Removes all headers except the named ones and the forwarding headers.
pub(crate) fn keep(headers: &mut HeaderMap, names: &[String]) {
    let is_kept = |name: &str| is_forwarding_header(name) || names.iter().any(|one| one.eq_ignore_ascii_case(name));
    remove_if(headers, |name| !is_kept(name.as_str()));
}

/// Whether the header controls message framing or the connection. Letting users set these would allow request
/// smuggling.
pub(crate) fn is_framing(name: &HeaderName) -> bool {
    let all = [header::CONNECTION, header::CONTENT_LENGTH, header::TE, header::TRANSFER_ENCODING, header::UPGRADE];
    all.contains(name)
}

/// Applies a route's header modifiers. Skips invalid names, framing headers, and headers beyond the map's capacity.
/// Fails before it copies the new headers if they exceed `limit`.
pub(crate) fn edit(headers: &mut HeaderMap, edits: &HeaderEdits, limit: usize) -> Result<(), TooLong> {
    let size: usize = edits.set.iter().chain(&edits.add).map(|(name, text)| name.len() + text.len() + 32).sum();
    if size > limit {
        return Err(TooLong);
    }
    let name = |text: &String| text.parse::<HeaderName>().ok().filter(|name| !is_framing(name));
    for (name, text) in edits.set.iter().filter_map(|(key, text)| Some((name(key)?, text))) {
        headers.try_insert(name, value(text)).ok();
    }
    for (name, text) in edits.add.iter().filter_map(|(key, text)| Some((name(key)?, text))) {
        headers.try_append(name, value(text)).ok();
    }
    for name in edits.remove.iter().filter_map(name) {
        headers.remove(name);
    }
    Ok(())
}

/// Converts untrusted text to a header value, which is empty if the text is invalid.
pub(crate) fn value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or_else(|_| HeaderValue::from_static(""))
}

/// The value of a cookie.
pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let all = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    let mut pairs = all.flat_map(|value| value.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    fn map(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pairs = pairs.iter().map(|(name, text)| (HeaderName::from_static(name), HeaderValue::from_static(text)));
        pairs.collect()
    }

    #[test]
    fn strips_hop_by_hop_headers() {
        let mut headers = map(&[
            ("connection", "close, X-Secret, Host, authorization"),
            ("x-secret", "1"),
            ("transfer-encoding", "chunked"),
            ("te", "trailers"),
            ("authorization", "Bearer x"),
            ("host", "shop"),
            ("forwarded", "for=1.1.1.1"),
            ("x-forwarded-for", "1.1.1.1"),
            ("x_forwarded_for", "1.1.1.1"),
            ("x.forwarded.for", "1.1.1.1"),
            ("x~real.ip", "1.1.1.1"),
            ("proxy", "http://192.0.2.1"),
            ("x_other", "1"),
            ("cookie", "a=1"),
        ]);
        headers.append("cookie", HeaderValue::from_static("b=2=3"));
        assert_eq!(upgrade(&headers), None);
        assert_eq!(cookie(&headers, "b"), Some("2=3"));
        let mut visitor = ClientConnection::at([192, 0, 2, 7]);
        forward(&mut headers, &visitor, &HeaderValue::from_static("shop"));
        let wanted = map(&[
            ("te", "trailers"),
            ("authorization", "Bearer x"),
            ("host", "shop"),
            ("cookie", "a=1; b=2=3"),
            ("x_other", "1"),
            ("x-forwarded-for", "192.0.2.7"),
            ("x-real-ip", "192.0.2.7"),
            ("x-forwarded-host", "shop"),
            ("x-forwarded-proto", "https"),
            ("x-forwarded-port", "443"),
        ]);
        assert_eq!(headers, wanted);
        visitor.trusted = true;
        headers.append("x-forwarded-for", HeaderValue::from_static("192.0.2.8"));
        forward(&mut headers, &visitor, &HeaderValue::from_static("shop"));
        assert_eq!(headers["x-forwarded-for"], "192.0.2.7, 192.0.2.8, 192.0.2.7");
    }

    #[test]
    fn headers_are_set_added_and_removed() {
        let mut headers = map(&[("a", "1"), ("b", "1"), ("c", "1")]);
        let pair = |name: &str| vec![(name.to_owned(), "2".to_owned()), ("no name".to_owned(), "2".to_owned())];
        edit(&mut headers, &HeaderEdits { set: pair("A"), add: pair("b"), remove: vec!["C".to_owned()] }, 1000)
            .unwrap();
        let mut wanted = map(&[("a", "2"), ("b", "1")]);
        wanted.append("b", HeaderValue::from_static("2"));
        assert_eq!(headers, wanted);
        edit(
            &mut headers,
            &HeaderEdits { set: pair("Content-Length"), add: pair("connection"), remove: Vec::new() },
            1000,
        )
        .unwrap();
        assert_eq!(headers, wanted, "where a request ends is not for its route to say");
    }

    #[tokio::test]
    async fn an_upgrade_to_h2c_is_not_forwarded() {
        use crate::tests::{TcpStream, get, handed_over, read_head};

        let (_proxy, listener, mut arrivals) = handed_over().await;
        for (protocols, is_forwarded) in [("websocket", true), ("H2C", false), ("h2c, \u{ff}", false)] {
            let request = get("/").replace("close", &format!("close, upgrade\r\nUpgrade: {protocols}"));
            let mut client = TcpStream::connect(listener.address()).await.unwrap();
            client.write_all(request.as_bytes()).await.unwrap();
            let head = read_head(&mut arrivals.recv().await.unwrap()).await;
            assert_eq!(head.to_lowercase().contains("upgrade: "), is_forwarded, "{protocols}");
        }
    }

    #[tokio::test]
    async fn content_length_is_validated_in_a_response_without_a_body() {
        use crate::tests::{exchange, get, handed_over, read_head};

        for (length, wanted) in [("5, 5", "content-length: 5\r\n"), ("5, 6", "HTTP/1.1 502"), ("x", "HTTP/1.1 502")] {
            let (_proxy, listener, mut arrivals) = handed_over().await;
            let backend = async {
                let mut stream = arrivals.recv().await.unwrap();
                read_head(&mut stream).await;
                let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            };
            let request = get("/").replace("GET", "HEAD");
            let (response, ()) = tokio::join!(exchange(&listener, &request), backend);
            assert!(response.contains(wanted), "{length}: {response}");
        }
    }

    #[test]
    fn upgrade_requires_connection_header() {
        let named = map(&[("connection", "keep-alive, Upgrade"), ("upgrade", "websocket")]);
        assert_eq!(upgrade(&named).unwrap(), "websocket");
        assert_eq!(upgrade(&map(&[("upgrade", "h2c")])), None);
    }
}
