//! Registry credentials from a pod's `imagePullSecrets` and from Docker configuration files. Pure.
//!
//! As in Go, the case of a field's name does not matter, and a null field is absent.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use runtime::Auth;
use serde_json::{Map, Value};

/// The name of the old format, which has no `auths` object around its entries.
pub(super) const LEGACY_NAME: &str = ".dockercfg";

/// Credentials, each with its registry key.
pub(super) type Keyring = Vec<(String, Auth)>;

/// Returns the credentials that match `image` (a canonical name), each with its Secret, most specific first.
pub(super) fn matching<'a>(image: &str, secrets: &'a [Arc<Secret>]) -> Vec<(Auth, &'a Secret)> {
    let entries = secrets
        .iter()
        .flat_map(|secret| keyring(secret).into_iter().map(move |(registry, auth)| (registry, (auth, &**secret))));
    select(image, entries)
}

/// Returns the values whose registry key matches `image`, most specific first.
pub(super) fn select<T>(image: &str, entries: impl IntoIterator<Item = (String, T)>) -> Vec<T> {
    let mut found = Vec::new();
    for (registry, value) in entries {
        if let Some(weight) = match_specificity(&registry, image) {
            found.push(((registry.contains('*'), Reverse(weight)), value));
        }
    }

    found.sort_by_key(|(rank, _)| *rank);
    found.into_iter().map(|(_, value)| value).collect()
}

/// The names of the Secrets that have no credentials for any registry.
pub(super) fn unusable(secrets: &[Arc<Secret>]) -> Vec<&str> {
    let empty = secrets.iter().filter(|secret| keyring(secret).is_empty());
    empty.map(|secret| secret.metadata.name.as_deref().unwrap_or_default()).collect()
}

fn keyring(secret: &Secret) -> Keyring {
    let read = |name: &str| parse(name, &secret.data.as_ref()?.get(name)?.0);
    read(".dockerconfigjson").or_else(|| read(LEGACY_NAME)).unwrap_or_default()
}

/// Parses the file or Secret key `name`. `None` if it is not a JSON object. An invalid entry does not affect the others.
pub(super) fn parse(name: &str, json: &[u8]) -> Option<Keyring> {
    let document: Map<String, Value> = serde_json::from_str(&String::from_utf8_lossy(json)).ok()?;
    let entries =
        if name == LEGACY_NAME { Some(&document) } else { fields(&document, "auths").find_map(Value::as_object) };

    let mut keyring = Keyring::new();
    for (registry, entry) in entries.into_iter().flatten() {
        let found = entry.as_object().map(credentials).unwrap_or_default();
        keyring.extend(found.into_iter().map(|auth| (registry.clone(), auth)));
    }
    Some(keyring)
}

fn fields<'a>(object: &'a Map<String, Value>, name: &'static str) -> impl Iterator<Item = &'a Value> {
    object.iter().filter(move |(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// `auth` overrides `username` and `password`. The kubelet ignores `identitytoken`, so the password is tried too.
fn credentials(entry: &Map<String, Value>) -> Vec<Auth> {
    let text = |name: &'static str| fields(entry, name).filter_map(Value::as_str).find(|text| !text.is_empty());
    let token = text("identitytoken").map(|token| Auth::IdentityToken(token.to_owned()));
    let basic = text("auth").and_then(Auth::from_docker).or_else(|| {
        let password = text("password").unwrap_or_default().to_owned();
        Some(Auth::Basic { username: text("username")?.to_owned(), password })
    });

    token.into_iter().chain(basic).collect()
}

/// How specifically `registry`, a key of the Docker configuration, matches the image. `None` if it does not match.
///
/// A key may have a scheme, a path that must be a prefix of the image's path, and `*` wildcards in the labels of the
/// host name.
fn match_specificity(registry: &str, image: &str) -> Option<usize> {
    let key = registry.trim_start_matches("https://").trim_start_matches("http://");
    let key = key.trim_end_matches('/');
    let (key_host, key_path) = key.split_once('/').unwrap_or((key, ""));
    let (host, path) = image.split_once('/')?;
    let docker = |h: &str| matches!(h, "docker.io" | "index.docker.io" | "registry-1.docker.io");
    // The API version is not part of the repository name.
    let key_path = match key_path.split_once('/') {
        Some(("v1" | "v2", rest)) => rest,
        None if matches!(key_path, "v1" | "v2") => "",
        _ => key_path,
    };
    let same_host = (docker(key_host) && docker(host)) || host_matches(key_host, host);
    let is_whole_segment = registry.ends_with('/') && !key_path.is_empty();
    let same_path =
        path.strip_prefix(key_path).is_some_and(|rest| !is_whole_segment || rest.starts_with(['/', ':', '@']));
    (same_host && same_path).then_some(key_path.len())
}

/// A wildcard matches within one label, and never matches the port.
fn host_matches(pattern: &str, host: &str) -> bool {
    let (pattern, pattern_port) = pattern.rsplit_once(':').unwrap_or((pattern, ""));
    let (host, port) = host.rsplit_once(':').unwrap_or((host, ""));

    pattern_port == port
        && pattern.split('.').count() == host.split('.').count()
        && pattern.split('.').zip(host.split('.')).all(|(pattern, label)| label_matches(pattern, label))
}

fn label_matches(pattern: &str, label: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == label };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(inner) = label.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix)) else { return false };

    middle.split('*').try_fold(inner, |rest, part| rest.split_once(part).map(|(_, after)| after)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;

    fn secret(json: &str) -> Vec<Arc<Secret>> {
        let data = [(".dockerconfigjson".to_owned(), ByteString(json.as_bytes().to_vec()))].into();
        vec![Arc::new(Secret { data: Some(data), ..Secret::default() })]
    }

    fn found(image: &str, secrets: &[Arc<Secret>]) -> Vec<Auth> {
        matching(image, secrets).into_iter().map(|(auth, _)| auth).collect()
    }

    #[test]
    fn the_most_specific_credential_comes_first() {
        let secrets = secret(
            r#"{"auths": {"reg.example:5000": {"username": "a", "password": "x"},
                "https://reg.example:5000/team": {"auth": "Yjp5"}, "other": {"username": "c"}}}"#,
        );
        let got = found("reg.example:5000/team/app:1", &secrets);
        let basic = |u: &str, p: &str| Auth::Basic { username: u.into(), password: p.into() };
        assert_eq!(got, [basic("b", "y"), basic("a", "x")]);
        assert_eq!(found("reg.example:5000/other/app:1", &secrets), [basic("a", "x")]);
        assert!(matching("elsewhere/app:1", &secrets).is_empty());
    }

    #[test]
    fn docker_hub_aliases_match() {
        let secrets = secret(r#"{"auths": {"https://index.docker.io/v1/": {"username": "u", "password": "p"}}}"#);
        assert_eq!(matching("docker.io/library/busybox:latest", &secrets).len(), 1);
    }

    #[test]
    fn registry_key_may_include_api_version() {
        for (registry, fitting) in [("https://reg.lab/v2/", 0), ("reg.lab/v2/team", 4), ("reg.lab/v1/team/", 4)] {
            assert_eq!(match_specificity(registry, "reg.lab/team/app:1"), Some(fitting), "{registry}");
        }
        assert_eq!(match_specificity("reg.lab/v2/other", "reg.lab/team/app:1"), None);
    }

    #[test]
    fn hosts_may_have_wildcards() {
        assert!(host_matches("*.example.com", "a.example.com"));
        assert!(!host_matches("*.example.com", "a.b.example.com"));
        assert!(host_matches("reg-*.x", "reg-1.x"));
    }

    #[test]
    fn malformed_secrets_yield_no_credentials() {
        assert!(matching("docker.io/library/x:1", &secret("{nonsense")).is_empty());
        assert_eq!(unusable(&secret("{nonsense")).len(), 1);
    }

    #[test]
    fn registry_keys_match_as_in_the_kubelet() {
        for (registry, image, expected) in [
            ("reg.*", "reg.lab:5000/app:1", false),
            ("reg.lab:*", "reg.lab:5000/app:1", false),
            ("reg.*:5000", "reg.lab:5000/app:1", true),
            ("*-eu-*.lab", "a-eu-1.lab/app:1", true),
            ("*-eu-*.lab", "a-us-1.lab/app:1", false),
            ("*.reg.lab", "reg.lab/app:1", false),
            ("[::1]:5000", "[::1]:5000/app:1", true),
            ("reg.lab/team", "reg.lab/teamwork/app:1", true),
            ("reg.lab/team/", "reg.lab/teamwork/app:1", false),
        ] {
            assert_eq!(match_specificity(registry, image).is_some(), expected, "{registry} for {image}");
        }
    }

    #[test]
    fn reads_the_entries_that_the_kubelet_reads() {
        let expected = Auth::Basic { username: "b".into(), password: "y".into() };
        for entry in [
            r#"{"Username": "b", "PASSWORD": "y", "auth": ""}"#,
            r#"{"auth": "Yjp5", "identitytoken": null, "username": null}"#,
            r#"{"auth": "Yjp5", "username": "b"}"#,
            r#"{"auth": "Yjp5", "username": "old", "password": "old"}"#,
            r#"{"auth": "Yjp5", "identitytoken": "expired"}"#,
            r#"{"auth": "", "auth": "Yjp5"}"#,
        ] {
            let secrets = secret(&format!(r#"{{"Auths": {{"other.lab": null, "reg.lab": {entry}}}}}"#));
            assert_eq!(found("reg.lab/app:1", &secrets).last(), Some(&expected), "{entry}");
            assert!(unusable(&secrets).is_empty());
        }
    }
}
