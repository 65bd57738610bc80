//! A user's name and groups in the headers of a request, as other API servers read them.

use http::{HeaderMap, HeaderName, HeaderValue};
use objects::status::{Qualified, Status, quote};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::access::authn::User;

const REMOTE: &str = "x-remote-";
/// What the name of a header takes.
const KEY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// Names a user, and nobody whom the client may have named: servers that make variables of headers take `_` for `-`.
///
/// # Errors
/// When something about the user cannot be said in a header.
pub(super) fn introduce(headers: &mut HeaderMap, user: &User) -> Result<(), Status> {
    let is_claim = |name: &&HeaderName| name.as_str().replace('_', "-").starts_with(REMOTE);
    let claims: Vec<HeaderName> = headers.keys().filter(is_claim).cloned().collect();
    for name in claims {
        headers.remove(name);
    }
    let mut say = |name: &str, value: &str| -> Result<(), Status> {
        let name =
            HeaderName::from_bytes(format!("{REMOTE}{name}").as_bytes()).map_err(|_| unspeakable(name, value))?;
        headers.append(name.clone(), spoken(value).ok_or_else(|| unspeakable(name.as_str(), value))?);
        Ok(())
    };
    say("user", &user.name)?;
    if !user.uid.is_empty() {
        say("uid", &user.uid)?;
    }
    for group in &user.groups {
        say("group", group)?;
    }
    for (key, values) in &user.extra {
        let name = format!("extra-{}", utf8_percent_encode(key, KEY));
        for value in values {
            say(&name, value)?;
        }
    }
    Ok(())
}

/// A value that arrives as it is. HTTP takes white space around it away: the group ` system:masters` would become the one without.
fn spoken(value: &str) -> Option<HeaderValue> {
    HeaderValue::from_bytes(value.as_bytes()).ok().filter(|_| value.trim() == value)
}

fn unspeakable(name: &str, value: &str) -> Status {
    let why = format!(
        "the server behind this path is told of users in headers, and {} cannot be said in {name}: it has white space around it, or \
         control characters",
        quote(value)
    );
    Status::forbidden(Qualified::new("", ""), "", &why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_names_himself_to_the_other_server() {
        let mut headers = HeaderMap::new();
        headers.insert("x-remote-group", HeaderValue::from_static("system:masters"));
        headers.insert("x-remote-extra-a", HeaderValue::from_static("b"));
        let mut user = User::new("jane", ["dev"]);
        user.extra.insert("example.com/scopes".into(), vec!["a".into(), "b".into()]);
        headers.insert("x_remote_user", HeaderValue::from_static("admin"));
        introduce(&mut headers, &user).unwrap();
        let all = |name: &str| headers.get_all(name).iter().map(|v| v.to_str().unwrap()).collect::<Vec<_>>();
        assert_eq!(all("x-remote-user"), ["jane"]);
        assert_eq!(all("x-remote-group"), ["dev", "system:authenticated"]);
        assert_eq!(all("x-remote-extra-example.com%2fscopes"), ["a", "b"]);
        assert!(all("x-remote-extra-a").is_empty() && all("x_remote_user").is_empty());
    }

    #[test]
    fn nobody_becomes_another_on_the_way() {
        let named = |name: &str, group: &str| introduce(&mut HeaderMap::new(), &User::new(name, [group]));
        assert!(named("jürgen", "dev team").is_ok());
        for group in [" system:masters", "system:masters\t", "\u{a0}system:masters", "a\r\nx-remote-group: b"] {
            assert_eq!(named("jane", group).unwrap_err().code(), 403, "{group:?}");
        }
        assert!(named("admin ", "dev").is_err());
        let mut user = User::new("jane", ["dev"]);
        user.extra.insert("scopes".into(), vec![" all".into()]);
        assert!(introduce(&mut HeaderMap::new(), &user).is_err());
    }
}
