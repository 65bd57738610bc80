//! Normalizes request paths for matching and forwarding.
//!
//! Paths that a backend could interpret differently from the router are rejected. Otherwise a path under `/public`
//! could reach a password-protected `/admin`.

use std::borrow::Cow;

/// Decodes percent-encoded unreserved characters. Returns `None` if the path has dot segments such as `..`, which
/// well-behaved clients resolve before sending.
pub(crate) fn normalize(path: &str) -> Option<Cow<'_, str>> {
    let path = if path.contains('%') { Cow::Owned(decoded(path)) } else { Cow::Borrowed(path) };
    // Servlet containers read `..;x` as `..`.
    let is_step = |element: &str| element.starts_with('.') && matches!(before_parameters(element), "." | "..");
    let steps = decode_delimiters(&path).split(['/', '\\']).any(is_step);
    // `%%361` has become `%61`, which a backend would decode to a path other than the routed one.
    let is_plain = !path.contains('%') || decoded(&path) == *path;
    (path.starts_with('/') && !steps && is_plain).then_some(path)
}

/// Decodes percent-encoded letters, digits and `-._~`.
pub(crate) fn decoded(path: &str) -> String {
    let mut text = String::with_capacity(path.len());
    let mut rest = path;
    while let Some((before, after)) = rest.split_once('%') {
        text.push_str(before);
        let code = after.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()).map(char::from);
        match code.filter(|char| char.is_ascii_alphanumeric() || "-._~".contains(*char)) {
            Some(char) => {
                text.push(char);
                rest = after.get(2..).unwrap_or_default();
            }
            None => {
                text.push('%');
                rest = after;
            }
        }
    }
    text + rest
}

/// Decodes percent-encoded slashes, as many backends do.
fn decode_slashes(path: &str) -> Cow<'_, str> {
    if !path.contains('%') {
        return Cow::Borrowed(path);
    }
    let slashes = path.replace("%2F", "/").replace("%2f", "/");
    Cow::Owned(slashes.replace("%5C", "\\").replace("%5c", "\\"))
}

fn decode_delimiters(path: &str) -> Cow<'_, str> {
    match decode_slashes(path) {
        Cow::Owned(path) => Cow::Owned(path.replace("%3B", ";").replace("%3b", ";")),
        path => path,
    }
}

fn before_parameters(text: &str) -> &str {
    text.split(';').next().unwrap_or_default()
}

/// The paths other than [`for_matching`] that a backend may take this path for. Servlet containers remove `;parameters`
/// from each segment, before or after decoding. Some frameworks end the path at `;`, and Windows treats `\` as `/`.
pub(crate) fn other_readings(path: &str) -> Vec<String> {
    if !path.contains([';', '\\', '%']) {
        return Vec::new();
    }
    let strip = |path: &str| path.split('/').map(before_parameters).collect::<Vec<_>>().join("/");
    let decoded = decode_delimiters(path);
    let slashed = decoded.replace('\\', "/");
    let all = [strip(path), strip(&decoded), strip(&slashed), before_parameters(&decoded).to_owned(), slashed];
    let (usual, mut readings) = (for_matching(path), Vec::new());
    for reading in all.map(|reading| for_matching(&reading).into_owned()) {
        if reading != usual && !readings.contains(&reading) {
            readings.push(reading);
        }
    }
    readings
}

/// The path used for route matching: `/admin%2Fusers` is below `/admin` and gets the same protection.
pub(crate) fn for_matching(path: &str) -> Cow<'_, str> {
    match decode_slashes(path) {
        Cow::Borrowed(path) => merge_slashes(path),
        Cow::Owned(path) => Cow::Owned(merge_slashes(&path).into_owned()),
    }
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

/// The request's host in lower case, without port or trailing dot.
pub(crate) fn host(authority: &str) -> String {
    let port = authority.bytes().rposition(|byte| byte == b':').filter(|at| !authority[*at..].contains(']'));
    authority[..port.unwrap_or(authority.len())].trim_end_matches('.').to_ascii_lowercase()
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
        assert_eq!(
            ["/admin%2Fusers", "/%2fadmin", "//a/b%20c"].map(for_matching),
            ["/admin/users", "/admin", "/a/b%20c"]
        );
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
