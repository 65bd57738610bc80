//! Normalizes request paths for matching and forwarding.
//!
//! A path has two forms. The backend gets the client's spelling, after [`normalize`]. Routing and access checks use only
//! the [`canonical`] form, which is what the backend decodes from that spelling.
//!
//! Paths that a backend could interpret differently from the router are rejected. Otherwise a path under `/public`
//! could reach a password-protected `/admin`.

pub(crate) mod configured;
mod decoding;
pub(crate) mod fuzz;

use std::borrow::Cow;
use std::net::Ipv6Addr;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

pub(crate) use self::decoding::DecodedPath;
use self::decoding::{decode, escaped_char};

/// The characters that have no purpose in a URL's syntax, and that are not valid in it either.
pub(crate) const INVALID_IN_URL: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'\\').add(b'^').add(b'`').add(b'{').add(b'|').add(b'}');

/// Decodes percent-encoded unreserved characters. Returns `None` if the path has dot segments such as `..`, which
/// well-behaved clients resolve before sending.
pub(crate) fn normalize(path: &str) -> Option<Cow<'_, str>> {
    let path = if path.contains('%') { Cow::Owned(decoded(path)) } else { Cow::Borrowed(path) };
    // Servlet containers read `..;x` as `..`.
    let is_step = |element: &str| matches!(element.split([';', '\0']).next(), Some("." | ".."));
    let steps = decode(&path, |_| false).split(['/', '\\']).any(|element| element.starts_with('.') && is_step(element));
    // `%%361` has become `%61`, which a backend would decode to a path other than the routed one.
    let is_plain = !path.contains('%') || decoded(&path) == *path;
    (path.starts_with('/') && !steps && is_plain).then_some(path)
}

fn is_unreserved(char: char) -> bool {
    char.is_ascii_alphanumeric() || "-._~".contains(char)
}

/// The delimiters of RFC 3986, and `%` itself.
fn is_reserved(char: char) -> bool {
    ":/?#[]@!$&'()*+,;=%".contains(char)
}

/// Decodes percent-encoded letters, digits and `-._~`.
pub(crate) fn decoded(path: &str) -> String {
    let mut text = String::with_capacity(path.len());
    let mut rest = path;
    while let Some(at) = rest.find('%') {
        let (char, length) =
            escaped_char(&rest[at..]).filter(|char| is_unreserved(*char)).map_or(('%', 1), |char| (char, 3));
        text.push_str(&rest[..at]);
        text.push(char);
        rest = &rest[at + length..];
    }
    text + rest
}

/// The path that routes and access checks match: decoded once, with repeated slashes merged. Control characters stay
/// encoded, so that `.*` matches them, and so do bytes that are not UTF-8.
pub(crate) fn canonical(path: &str) -> Cow<'_, str> {
    match decode(path, char::is_control) {
        Cow::Borrowed(path) => merge_slashes(path),
        Cow::Owned(path) => Cow::Owned(merge_slashes(&path).into_owned()),
    }
}

/// The path as Traefik's rules and many frameworks match it: with its reserved characters still encoded.
pub(crate) fn with_encoded_delimiters(path: &str) -> Cow<'_, str> {
    decode(path, |char| is_reserved(char) || char.is_control())
}

/// Encodes the text that a rewrite has inserted. Many backends read other bytes than ASCII as Latin-1.
pub(crate) fn encode_non_ascii(path: &str) -> Cow<'_, str> {
    utf8_percent_encode(path, CONTROLS).into()
}

/// Reverses [`with_encoded_delimiters`].
pub(crate) fn encode_invalid(path: &str) -> String {
    utf8_percent_encode(path, INVALID_IN_URL).to_string()
}

/// Decodes and merges slashes, and keeps the spelling of the other characters.
pub(crate) fn with_plain_slashes(path: &str) -> String {
    let slashes = path.replace("%2F", "/").replace("%2f", "/");
    merge_slashes(&slashes.replace("%5C", "\\").replace("%5c", "\\")).into_owned()
}

fn before(text: &str, end: char) -> &str {
    text.split(end).next().unwrap_or_default()
}

/// The decoded paths other than [`canonical`] that a backend may take this path for. Servlet containers remove
/// `;parameters` from each segment, before or after decoding. Some frameworks end the path at `;`, and Windows treats `\`
/// as `/`. C strings end at NUL, and `$` matches before a last line feed in PCRE and Python.
pub(crate) fn other_readings(path: &str) -> Vec<String> {
    let decoded = decode(path, char::is_control);
    if !decoded.contains([';', '\\', '%']) {
        return Vec::new();
    }
    let strip = |path: &str| path.split('/').map(|segment| before(segment, ';')).collect::<Vec<_>>().join("/");
    let (slashed, with_controls) = (decoded.replace('\\', "/"), decode(path, |_| false));
    let stripped = strip(path);
    let all: [&str; 8] = [
        &canonical(&stripped),
        &strip(&decoded),
        &strip(&slashed),
        before(&decoded, ';'),
        &slashed,
        &with_controls,
        before(&with_controls, '\0'),
        with_controls.strip_suffix('\n').unwrap_or(&with_controls),
    ];
    let (usual, mut readings) = (merge_slashes(&decoded), Vec::new());
    for reading in all.map(|reading| merge_slashes(reading).into_owned()) {
        if reading != usual && !readings.contains(&reading) {
            readings.push(reading);
        }
    }
    readings
}

/// Merges repeated slashes, as backends do. Used for rewriting.
pub(crate) fn merge_slashes(path: &str) -> Cow<'_, str> {
    if !path.contains("//") {
        return Cow::Borrowed(path);
    }
    let mut text = String::with_capacity(path.len());
    for char in path.chars() {
        if char != '/' || !text.ends_with('/') {
            text.push(char);
        }
    }
    Cow::Owned(text)
}

/// Whether `path` is `prefix` or below it, by whole segments. A trailing slash in the prefix is ignored.
pub(crate) fn is_below(path: &str, prefix: &str) -> bool {
    let rest = path.strip_prefix(prefix.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Whether the text is a DNS name or an IP address, with an optional port (RFC 9110 section 7.2). RFC 3986 also allows
/// `%`, `&` and other punctuation in a name. No DNS name has those, and they would change a URL that contains the host.
pub(crate) fn is_valid_authority(authority: &str) -> bool {
    let (host, port) = split_port(authority);
    let is_port = port.is_empty() || (port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok());
    let is_label = |label: &str| !label.is_empty() && label.chars().all(is_unreserved);
    let is_host = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => host.strip_suffix('.').unwrap_or(host).split('.').all(is_label),
    };
    is_host && is_port
}

fn split_port(authority: &str) -> (&str, &str) {
    authority.rsplit_once(':').filter(|(_, port)| !port.contains(']')).unwrap_or((authority, ""))
}

/// The request's host in lower case, without port or trailing dot.
pub(crate) fn host(authority: &str) -> String {
    split_port(authority).0.trim_end_matches('.').to_ascii_lowercase()
}

/// The host without its first label.
pub(crate) fn parent_domain(host: &str) -> Option<&str> {
    host.split_once('.').map(|(_, domain)| domain)
}

/// Whether a request's host matches a route's host pattern.
pub(crate) fn is_host(route: &str, host: &str) -> bool {
    let labels = |domain: &str| host.strip_suffix(domain)?.strip_suffix('.').filter(|labels| !labels.is_empty());
    match (route.strip_prefix("**."), route.strip_prefix("*.")) {
        (Some(domain), _) => labels(domain).is_some(),
        (None, Some(domain)) => labels(domain).is_some_and(|labels| !labels.contains('.')),
        (None, None) => route == host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_paths() {
        for (given, wanted) in [
            ("/a/b", Some("/a/b")),
            ("/%61dmin", Some("/admin")),
            ("/a%2Fb%20c", Some("/a%2Fb%20c")),
            ("/100%", Some("/100%")),
            ("/%é", Some("/%é")),
            ("/%%361dmin", None),
            ("/a/%%32e%%32e/b", None),
            ("/a/../b", None),
            ("/a/%2e%2E/b", None),
            ("/a/..", None),
            ("/a\\..\\b", None),
            ("/public/..%2Fadmin", None),
            ("/public%2f%2E.%5cadmin", None),
            ("/a..b/...", Some("/a..b/...")),
            ("/x/..;/admin", None),
            ("/x/%2e%2e%3Ba=1/admin", None),
            ("/x/.;/admin", None),
            ("/a;b=..", Some("/a;b=..")),
            ("*", None),
        ] {
            assert_eq!(normalize(given).as_deref(), wanted, "{given}");
        }
        assert_eq!(merge_slashes("//a///b/"), "/a/b/");
    }

    #[test]
    fn the_canonical_path_is_decoded_once() {
        for (given, wanted) in [
            ("/admin%2Fusers", "/admin/users"),
            ("/%2fadmin", "/admin"),
            ("//a/b%20c+d", "/a/b c+d"),
            ("/%40%3f%23caf%c3%A9", "/@?#café"),
            ("/%2540%+1%", "/%40%+1%"),
            ("/%0a%c2%85%c0%af%c3", "/%0A%C2%85%C0%AF%C3"),
        ] {
            assert_eq!(canonical(given), wanted);
        }
    }

    #[test]
    fn an_authority_is_a_host_and_a_port() {
        for valid in ["a", "Shop-1.my_site.example.:8080", "a:", "192.0.2.1:80", "[::1]", "[::ffff:192.0.2.1]:443"] {
            assert!(is_valid_authority(valid), "{valid}");
        }
        for invalid in ["", ".", ".a", "a..b", "a..", ":80", "a:+1", "a:65536", "a:1:2", "::1", "[a]", "[::1]a", "[::1"]
        {
            assert!(!is_valid_authority(invalid), "{invalid}");
        }
        for char in "?#/\\@%&;=,$*'\" \té[]".chars() {
            assert!(
                !is_valid_authority(&format!("a{char}.b")) && !is_valid_authority(&format!("a:80{char}")),
                "{char}"
            );
        }
    }

    #[test]
    fn prefixes_match_whole_segments() {
        for (prefix, path, below) in [
            ("/", "/any/path", true),
            ("/foo", "/foo", true),
            ("/foo", "/foo/", true),
            ("/foo/", "/foo", true),
            ("/foo/", "/foo/", true),
            ("/aaa/bb", "/aaa/bbb", false),
            ("/aaa/bbb", "/aaa/bbb", true),
            ("/aaa/bbb/", "/aaa/bbb", true),
            ("/aaa/bbb", "/aaa/bbb/", true),
            ("/aaa/bbb", "/aaa/bbb/ccc", true),
            ("/aaa/bbb", "/aaa/bbbxyz", false),
        ] {
            assert_eq!(is_below(path, prefix), below, "{path} below {prefix}");
        }
    }

    #[test]
    fn host_ignores_port_and_case() {
        let all = ["Shop.Example:8080", "shop.example.", "[::1]:80", "[::1]"];
        assert_eq!(all.map(host), ["shop.example", "shop.example", "[::1]", "[::1]"]);
    }

    #[test]
    fn single_star_matches_one_label_and_double_star_many() {
        let fits = |route: &str| ["a.b", "x.a.b", "y.x.a.b", "xa.b"].map(|host| is_host(route, host));
        assert_eq!(fits("a.b"), [true, false, false, false]);
        assert_eq!(fits("*.a.b"), [false, true, false, false]);
        assert_eq!(fits("**.a.b"), [false, true, true, false]);
    }
}
