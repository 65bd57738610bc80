//! Parses the impersonation headers. The authorizer then checks each impersonated attribute separately.

use http::HeaderMap;
use objects::status::Status;
use percent_encoding::percent_decode_str;

use super::user::{AUTHENTICATED, UNAUTHENTICATED, User};

/// An attribute on which the requester needs the `impersonate` verb.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ImpersonationCheck {
    pub(crate) group: &'static str,
    pub(crate) resource: &'static str,
    pub(crate) subresource: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
}

/// The user to impersonate and the authorization checks that this requires.
pub(crate) struct Impersonation {
    pub(crate) user: User,
    pub(crate) checks: Vec<ImpersonationCheck>,
}

const PREFIX: &str = "impersonate-";

/// Whether the request has any impersonation header, valid or not.
pub(crate) fn is_requested(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| name.as_str().starts_with(PREFIX))
}

/// Parses the headers; `None` if there are none. An invalid header is rejected, because ignoring it would leave the
/// request with permissions that the sender meant to drop.
pub(crate) fn requested(headers: &HeaderMap) -> Result<Option<Impersonation>, Status> {
    if !is_requested(headers) {
        return Ok(None);
    }
    let mut user = User::default();
    for (name, value) in headers {
        let Some(what) = name.as_str().strip_prefix(PREFIX) else { continue };
        let unreadable = |why: &str| Status::bad_request(format!("invalid header {name}: {why}"));
        let value = std::str::from_utf8(value.as_bytes()).map_err(|_| unreadable("its value is not UTF-8"))?.to_owned();
        match (what, what.strip_prefix("extra-")) {
            // As upstream, the first value wins.
            ("user", _) if user.name.is_empty() => user.name = value,
            ("uid", _) if user.uid.is_empty() => user.uid = value,
            ("user" | "uid", _) => {}
            ("group", _) => user.groups.push(value),
            (_, Some(key)) if !key.is_empty() => {
                let key = percent_decode_str(key).decode_utf8().map_err(|_| unreadable("its name is not UTF-8"))?;
                user.extra.entry(key.into_owned()).or_default().push(value);
            }
            _ => return Err(unreadable("only a user, a uid, groups and extra-KEY can be impersonated")),
        }
    }
    if user.name.is_empty() {
        return Err(Status::bad_request("requested impersonation without impersonating a user"));
    }
    let checks = checks(&user);
    complete_groups(&mut user);
    Ok(Some(Impersonation { user, checks }))
}

fn checks(user: &User) -> Vec<ImpersonationCheck> {
    let mut checks = Vec::new();
    let check = |group, resource, subresource: &str, namespace: &str, name: &str| ImpersonationCheck {
        group,
        resource,
        subresource: subresource.into(),
        namespace: namespace.into(),
        name: name.into(),
    };
    match user.service_account() {
        Some((namespace, name)) => checks.push(check("", "serviceaccounts", "", namespace, name)),
        None => checks.push(check("", "users", "", "", &user.name)),
    }
    if !user.uid.is_empty() {
        checks.push(check("authentication.k8s.io", "uids", "", "", &user.uid));
    }
    checks.extend(user.groups.iter().map(|group| check("", "groups", "", "", group)));
    for (key, values) in &user.extra {
        checks.extend(values.iter().map(|value| check("authentication.k8s.io", "userextras", key, "", value)));
    }
    checks
}

/// Adds the implicit groups of the impersonated user.
fn complete_groups(user: &mut User) {
    if let Some((namespace, _)) = user.service_account()
        && user.groups.is_empty()
    {
        user.groups = vec!["system:serviceaccounts".into(), format!("system:serviceaccounts:{namespace}")];
    }
    let anonymous = user.name == "system:anonymous";
    if !user.in_group(UNAUTHENTICATED) && (anonymous || !user.in_group(AUTHENTICATED)) {
        user.groups.push(if anonymous { UNAUTHENTICATED } else { AUTHENTICATED }.into());
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in pairs {
            map.append(*name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        map
    }

    #[test]
    fn accepts_non_ascii_user_names() {
        let pairs = [("impersonate-user", "jürgen"), ("impersonate-group", "größe"), ("impersonate-group", "b")];
        let i = requested(&headers(&pairs)).unwrap().unwrap();
        assert_eq!((i.user.name.as_str(), i.checks[0].name.as_str()), ("jürgen", "jürgen"));
        assert_eq!(i.user.groups, ["größe", "b", AUTHENTICATED]);
    }

    #[test]
    fn never_ignores_an_impersonation_header() {
        let latin1 = HeaderValue::from_bytes(b"j\xfcrgen").unwrap();
        for name in ["impersonate-user", "impersonate-uid", "impersonate-group", "impersonate-extra-a"] {
            let mut wanted = headers(&[("impersonate-user", "jane")]);
            wanted.append(name, latin1.clone());
            assert!(requested(&wanted).is_err(), "{name}");
        }
        for (name, value) in [("impersonate-role", "x"), ("impersonate-extra-", "x"), ("impersonate-extra-%ff", "x")] {
            assert!(requested(&headers(&[("impersonate-user", "jane"), (name, value)])).is_err(), "{name}");
        }
        assert!(requested(&headers(&[("impersonate-user", "")])).is_err());
    }

    #[test]
    fn only_valid_names_count_as_service_accounts() {
        for name in ["system:serviceaccount:ns:a:b", "system:serviceaccount::a", "system:serviceaccount:ns:A"] {
            let i = requested(&headers(&[("impersonate-user", name)])).unwrap().unwrap();
            assert_eq!(i.checks[0].resource, "users", "{name}");
        }
    }

    #[test]
    fn rejects_groups_without_a_user() {
        assert!(requested(&headers(&[("impersonate-group", "a")])).is_err());
        assert!(requested(&headers(&[])).unwrap().is_none());
    }

    #[test]
    fn a_service_account_gets_its_groups() {
        let i = requested(&headers(&[("impersonate-user", "system:serviceaccount:ns:sa")])).unwrap().unwrap();
        assert_eq!(i.checks[0].resource, "serviceaccounts");
        assert!(i.user.in_group("system:serviceaccounts:ns"));
        assert!(i.user.in_group(AUTHENTICATED));
    }

    #[test]
    fn authorizes_each_group_and_extra() {
        let i = requested(&headers(&[
            ("impersonate-user", "jane"),
            ("impersonate-group", "dev"),
            ("impersonate-extra-acme.com%2fproject", "x"),
        ]))
        .unwrap()
        .unwrap();
        let resources: Vec<_> = i.checks.iter().map(|c| c.resource).collect();
        assert_eq!(resources, ["users", "groups", "userextras"]);
        assert_eq!(i.checks[2].subresource, "acme.com/project");
    }
}
