//! Registry credentials from a pod's `imagePullSecrets`. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use runtime::Auth;
use serde::Deserialize;

#[derive(Deserialize)]
struct DockerConfig {
    #[serde(default)]
    auths: BTreeMap<String, DockerAuthEntry>,
}

#[derive(Deserialize)]
struct DockerAuthEntry {
    #[serde(default)]
    username: String,
    #[serde(default)]
    password: String,
    /// base64 of `user:password`.
    #[serde(default)]
    auth: String,
    #[serde(default, rename = "identitytoken")]
    identity_token: String,
}

/// Returns the credentials that match `image` (a canonical name), each with its Secret, most specific first.
pub(super) fn matching<'a>(image: &str, secrets: &'a [Arc<Secret>]) -> Vec<(Auth, &'a Secret)> {
    let mut found: Vec<(usize, Auth, &Secret)> = Vec::new();
    for secret in secrets {
        for (registry, entry) in entries(secret) {
            if let (Some(weight), Some(auth)) = (match_specificity(&registry, image), auth(&entry)) {
                found.push((weight, auth, secret));
            }
        }
    }
    found.sort_by_key(|(weight, ..)| std::cmp::Reverse(*weight));
    found.into_iter().map(|(_, auth, secret)| (auth, secret)).collect()
}

fn entries(secret: &Secret) -> BTreeMap<String, DockerAuthEntry> {
    let data = |key: &str| secret.data.as_ref().and_then(|d| d.get(key)).map(|b| b.0.as_slice());
    if let Some(json) = data(".dockerconfigjson") {
        return serde_json::from_slice::<DockerConfig>(json).map(|c| c.auths).unwrap_or_default();
    }
    data(".dockercfg").and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default()
}

fn auth(entry: &DockerAuthEntry) -> Option<Auth> {
    if !entry.identity_token.is_empty() {
        return Some(Auth::IdentityToken(entry.identity_token.clone()));
    }
    if !entry.username.is_empty() {
        return Some(Auth::Basic { username: entry.username.clone(), password: entry.password.clone() });
    }
    Auth::from_docker(&entry.auth)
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
    let same_path = key_path.is_empty()
        || path.strip_prefix(key_path).is_some_and(|r| r.is_empty() || r.starts_with(['/', ':', '@']));
    (same_host && same_path).then_some(key_path.len())
}

fn host_matches(pattern: &str, host: &str) -> bool {
    let (mut patterns, mut labels) = (pattern.split('.'), host.split('.'));
    loop {
        match (patterns.next(), labels.next()) {
            (None, None) => return true,
            (Some(p), Some(l)) if p == l => {}
            (Some(p), Some(l)) => match p.split_once('*') {
                Some((head, tail))
                    if l.len() >= head.len() + tail.len() && l.starts_with(head) && l.ends_with(tail) => {}
                _ => return false,
            },
            _ => return false,
        }
    }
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
        assert_eq!(found("reg.example:5000/teamwork/app:1", &secrets), [basic("a", "x")]);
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
    }
}
