//! Paths of requests, in the one form in which they are compared and passed on. Pure.
//!
//! What a backend would read otherwise than the router is not let through: else a path under `/public` could mean one under
//! `/admin`, which has a password.

use std::borrow::Cow;

use super::patterns::LONGEST;
use super::work::TooLong;

/// The path with letters, digits and `-._~` written as such. `None`: it has steps such as `..`, which browsers and other clients
/// take out before they send a path.
pub(crate) fn normal(path: &str) -> Option<Cow<'_, str>> {
    let path = if path.contains('%') { Cow::Owned(decoded(path)) } else { Cow::Borrowed(path) };
    let steps = opened(&path).split(['/', '\\']).any(|element| matches!(element, "." | ".."));
    // `%%361` has become `%61`: routes would be looked up by another path than backends read.
    let is_plain = !path.contains('%') || decoded(&path) == *path;
    (path.starts_with('/') && !steps && is_plain).then_some(path)
}

/// Letters, digits and `-._~` written as such.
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

/// Slashes written as such, as many backends read them.
fn opened(path: &str) -> Cow<'_, str> {
    if !path.contains('%') {
        return Cow::Borrowed(path);
    }
    let slashes = path.replace("%2F", "/").replace("%2f", "/");
    Cow::Owned(slashes.replace("%5C", "\\").replace("%5c", "\\"))
}

/// The path by which a route is found: `/admin%2Fusers` is below `/admin`, and as well guarded.
pub(crate) fn compared(path: &str) -> Cow<'_, str> {
    match opened(path) {
        Cow::Borrowed(path) => merged(path),
        Cow::Owned(path) => Cow::Owned(merged(&path).into_owned()),
    }
}

/// The path for rewriting: backends take several slashes for one.
pub(crate) fn merged(path: &str) -> Cow<'_, str> {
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

/// Whether `path` is `prefix` or below it, by whole elements; a slash at the prefix's end does not count.
pub(crate) fn is_below(path: &str, prefix: &str) -> bool {
    let rest = path.strip_prefix(prefix.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The host of a request without its port, as routes have it.
pub(crate) fn host(authority: &str) -> String {
    let port = authority.rfind(':').filter(|at| !authority[*at..].contains(']'));
    authority[..port.unwrap_or(authority.len())].trim_end_matches('.').to_ascii_lowercase()
}

/// Whether the host of a request is one that a route's stands for.
pub(crate) fn is_host(route: &str, host: &str) -> bool {
    let labels = |domain: &str| host.strip_suffix(domain)?.strip_suffix('.').filter(|labels| !labels.is_empty());
    match (route.strip_prefix("**."), route.strip_prefix("*.")) {
        (Some(domain), _) => labels(domain).is_some(),
        (None, Some(domain)) => labels(domain).is_some_and(|labels| !labels.contains('.')),
        (None, None) => route == host,
    }
}

/// `$1` to `$9` of `template`, filled in. Fails as soon as the result is longer than [`LONGEST`].
pub(crate) fn fill<'a>(template: &str, group: impl Fn(usize) -> Option<&'a str>) -> Result<String, TooLong> {
    let mut text = String::with_capacity(template.len().min(LONGEST));
    let mut chars = template.chars().peekable();
    while let Some(char) = chars.next() {
        match chars.peek().and_then(|digit| digit.to_digit(10)).filter(|_| char == '$') {
            Some(digit) => {
                text.push_str(group(digit as usize).unwrap_or_default());
                chars.next();
            }
            None => text.push(char),
        }
        if text.len() > LONGEST {
            return Err(TooLong);
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_one_form() {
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
            ("*", None),
        ] {
            assert_eq!(normal(given).as_deref(), wanted, "{given}");
        }
        assert_eq!(merged("//a///b/"), "/a/b/");
        assert_eq!(["/admin%2Fusers", "/%2fadmin", "//a/b%20c"].map(compared), ["/admin/users", "/admin", "/a/b%20c"]);
    }

    #[test]
    fn prefixes_are_whole_elements() {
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
    fn hosts_come_without_port_and_case() {
        let all = ["Shop.Example:8080", "shop.example.", "[::1]:80", "[::1]"];
        assert_eq!(all.map(host), ["shop.example", "shop.example", "[::1]", "[::1]"]);
    }

    #[test]
    fn a_star_stands_for_one_label_and_two_for_any_number() {
        let fits = |route: &str| ["a.b", "x.a.b", "y.x.a.b", "xa.b"].map(|host| is_host(route, host));
        assert_eq!(fits("a.b"), [true, false, false, false]);
        assert_eq!(fits("*.a.b"), [false, true, false, false]);
        assert_eq!(fits("**.a.b"), [false, true, true, false]);
    }

    #[test]
    fn groups_are_filled_in() {
        let groups = ["/all", "/", "x$1"];
        assert_eq!(fill("/v1/$2$9?a=$", |at| groups.get(at).copied()).unwrap(), "/v1/x$1?a=$");
    }
}
