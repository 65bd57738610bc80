//! Validation of a webhook's `clientConfig` (URL or Service) and review versions.

pub use crate::compat::in_validation_webhook_client_config::*;
use std::collections::HashSet;

use super::{check, shown};
use crate::field::{Errors, Path};
use crate::names;

/// Validates the review versions. `missing` is the message for an empty list.
pub fn review_versions(errors: &mut Errors, path: &Path<'_>, versions: &[String], missing: &str) {
    if versions.is_empty() {
        return errors.required(path, missing);
    }
    let mut seen = HashSet::new();
    for (n, version) in versions.iter().enumerate() {
        if !seen.insert(version) {
            errors.invalid(&path.index(n), version, "duplicate version");
        } else {
            check(errors, &path.index(n), version, names::dns1035_label(version));
        }
    }
    if !versions.iter().any(|version| matches!(version.as_str(), "v1" | "v1beta1")) {
        errors.invalid(path, shown(&versions), "must include at least one of v1, v1beta1");
    }
}

/// Checks the Service that a `clientConfig` names.
pub fn service(errors: &mut Errors, path: &Path<'_>, name: &str, namespace: &str, port: Option<i32>) {
    for (field, value) in [("name", name), ("namespace", namespace)] {
        if value.is_empty() {
            errors.required(&path.child(field), "");
        }
    }
    let port = port.unwrap_or(443);
    for message in names::port_number(port) {
        errors.invalid(&path.child("port"), port, &format!("port is not valid: {message}"));
    }
}

/// Validates a `clientConfig` that is new or changed.
pub fn validate_endpoint(errors: &mut Errors, path: &Path<'_>, url: Option<&str>, service_path: Option<&str>) {
    if let Some(url) = url {
        self::url(errors, &path.child("url"), url);
    }
    if let Some(target) = service_path {
        self::service_path(errors, &path.child("service.path"), target);
    }
}

/// URL checks other than the https scheme.
fn url(errors: &mut Errors, path: &Path<'_>, url: &str) {
    let (url, fragment) = url.split_once('#').unwrap_or((url, ""));
    let (url, query) = url.split_once('?').unwrap_or((url, ""));
    let rest = url.split_once("://").map_or("", |(_, rest)| rest);
    let authority = rest.split_once('/').map_or(rest, |(authority, _)| authority);
    let (user, host) = authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
    if host.is_empty() {
        errors.invalid(path, host, "host must be specified; desired format: https://host[/path]");
    }
    if let Some(user) = user {
        // What follows the name is a password.
        let name = user.split_once(':').map_or(user, |(name, _)| name);
        errors.invalid(path, name, "user information is not permitted in the URL");
    }
    if !fragment.is_empty() {
        errors.invalid(path, fragment, "fragments are not permitted in the URL");
    }
    if !query.is_empty() {
        errors.invalid(path, query, "query parameters are not permitted in the URL");
    }
}

/// Validates the segments of a Service path.
fn service_path(errors: &mut Errors, path: &Path<'_>, target: &str) {
    let Some(steps) = target.strip_prefix('/').filter(|steps| !steps.is_empty()) else { return };
    for (n, step) in steps.strip_suffix('/').unwrap_or(steps).split('/').enumerate() {
        if step.is_empty() {
            errors.invalid(path, target, &format!("segment[{n}] may not be empty"));
            continue;
        }
        for message in names::dns1123_subdomain(step) {
            errors.invalid(path, target, &format!("segment[{n}]: {message}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(url: Option<&str>, path: Option<&str>) -> Vec<String> {
        let mut errors = Errors::default();
        validate_endpoint(&mut errors, &Path::root("c"), url, path);
        errors.as_slice().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn url_may_have_only_host_and_path() {
        for good in ["https://a.example", "https://a.example:8443/b/c", "https://[::1]/"] {
            assert!(found(Some(good), None).is_empty(), "{good}");
        }
        let told = found(Some("https://me:secret@a.example/b?c=d#e"), None);
        let wrong =
            |value: &str, what: &str| format!("c.url: Invalid value: \"{value}\": {what} not permitted in the URL");
        let expected =
            [wrong("me", "user information is"), wrong("e", "fragments are"), wrong("c=d", "query parameters are")];
        assert_eq!(told, expected);
        assert!(found(Some("https:///b"), None)[0].contains("host must be specified"));
    }

    #[test]
    fn review_versions_are_known_and_unique() {
        let found = |versions: &[&str]| -> Vec<String> {
            let (mut errors, versions) = (Errors::default(), versions.iter().map(|&one| one.to_owned()));
            review_versions(&mut errors, &Path::root("v"), &versions.collect::<Vec<_>>(), "say one");
            errors.as_slice().iter().map(ToString::to_string).collect()
        };
        assert!(found(&["v1", "v2"]).is_empty());
        assert_eq!(found(&[]), ["v: Required value: say one"]);
        assert_eq!(found(&["v1", "v1"]), ["v[1]: Invalid value: \"v1\": duplicate version"]);
        assert_eq!(found(&["v2"]), ["v: Invalid value: [\"v2\"]: must include at least one of v1, v1beta1"]);
        assert!(found(&["v1", "2"])[0].starts_with("v[1]: Invalid value: \"2\": "));
    }

    #[test]
    fn validates_service_path_segments() {
        for good in ["", "/", "/a", "/a/b.c/"] {
            assert!(found(None, Some(good)).is_empty(), "{good}");
        }
        for (wrong, told) in
            [("//", "segment[0] may not be empty"), ("/a//b", "segment[1] may"), ("/a/B", "segment[1]: ")]
        {
            let found = found(None, Some(wrong));
            assert!(found.len() == 1 && found[0].contains(told), "{found:?}");
        }
    }
}
