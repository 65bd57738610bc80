//! Writes a user's identity into the `X-Remote-*` headers that extension API servers read.

use http::{HeaderMap, HeaderName, HeaderValue};
use objects::status::{Qualified, Status, quote};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::access::authn::User;

const HEADER_PREFIX: &str = "x-remote-";
/// The characters that must be escaped in a header name.
const KEY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// Sets the user's identity headers and removes any that the client sent. That includes names with `_`, which CGI-style
/// servers treat as `-`.
///
/// # Errors
/// If a user attribute cannot be represented in a header.
pub(super) fn set_user(headers: &mut HeaderMap, user: &User) -> Result<(), Status> {
    let is_claim = |name: &&HeaderName| name.as_str().replace('_', "-").starts_with(HEADER_PREFIX);
    let claims: Vec<HeaderName> = headers.keys().filter(is_claim).cloned().collect();
    for name in claims {
        headers.remove(name);
    }
    let mut set_header = |name: &str, value: &str| -> Result<(), Status> {
        let name = HeaderName::from_bytes(format!("{HEADER_PREFIX}{name}").as_bytes())
            .map_err(|_| unrepresentable(name, value))?;
        headers.append(name.clone(), exact_header_value(value).ok_or_else(|| unrepresentable(name.as_str(), value))?);
        Ok(())
    };
    set_header("user", &user.name)?;
    if !user.uid.is_empty() {
        set_header("uid", &user.uid)?;
    }
    for group in &user.groups {
        set_header("group", group)?;
    }
    for (key, values) in &user.extra {
        let name = format!("extra-{}", utf8_percent_encode(key, KEY));
        for value in values {
            set_header(&name, value)?;
        }
    }
    Ok(())
}

/// A header value that arrives unchanged. HTTP strips surrounding whitespace, which would turn the group `
/// system:masters` into the real one.
fn exact_header_value(value: &str) -> Option<HeaderValue> {
    HeaderValue::from_bytes(value.as_bytes()).ok().filter(|_| value.trim() == value)
}

fn unrepresentable(name: &str, value: &str) -> Status {
    let why = format!(
        "cannot pass the user to the extension API server: {} in {name} has surrounding whitespace or control \
         characters, which an HTTP header cannot carry",
        quote(value)
    );
    Status::forbidden(Qualified::new("", ""), "", &why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strips_client_supplied_identity_headers() {
        let mut headers = HeaderMap::new();
        headers.insert("x-remote-group", HeaderValue::from_static("system:masters"));
        headers.insert("x-remote-extra-a", HeaderValue::from_static("b"));
        let mut user = User::new("jane", ["dev"]);
        user.extra.insert("example.com/scopes".into(), vec!["a".into(), "b".into()]);
        headers.insert("x_remote_user", HeaderValue::from_static("admin"));
        set_user(&mut headers, &user).unwrap();
        let all = |name: &str| headers.get_all(name).iter().map(|v| v.to_str().unwrap()).collect::<Vec<_>>();
        assert_eq!(all("x-remote-user"), ["jane"]);
        assert_eq!(all("x-remote-group"), ["dev", "system:authenticated"]);
        assert_eq!(all("x-remote-extra-example.com%2fscopes"), ["a", "b"]);
        assert!(all("x-remote-extra-a").is_empty() && all("x_remote_user").is_empty());
    }

    #[test]
    fn rejects_values_that_http_would_alter() {
        let named = |name: &str, group: &str| set_user(&mut HeaderMap::new(), &User::new(name, [group]));
        assert!(named("jürgen", "dev team").is_ok());
        for group in [" system:masters", "system:masters\t", "\u{a0}system:masters", "a\r\nx-remote-group: b"] {
            assert_eq!(named("jane", group).unwrap_err().code(), 403, "{group:?}");
        }
        assert!(named("admin ", "dev").is_err());
        let mut user = User::new("jane", ["dev"]);
        user.extra.insert("scopes".into(), vec![" all".into()]);
        assert!(set_user(&mut HeaderMap::new(), &user).is_err());
    }
}
