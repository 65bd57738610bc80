//! Registry credentials from a pod's `imagePullSecrets` and from Docker configuration files. Pure.
//!
//! As in Go, the case of a field's name does not matter, and a null field is absent. A tenant writes the Secrets, so
//! the parser keeps only the few entries that a pull will try.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use runtime::Auth;
use runtime::images::lenient_json::{self, ValueReader};
use serde::de::MapAccess;

/// The name of the old format, which has no `auths` object around its entries.
pub(super) const LEGACY_NAME: &str = ".dockercfg";

/// How many credentials one pull takes from the pod's Secrets, and how many from the node's file. A Secret has room for
/// thousands, and each one costs requests to the registry.
const MAX_CREDENTIALS: usize = 16;

/// Credentials with a lower rank are tried first: keys without wildcards, and then longer paths.
type Rank = (bool, Reverse<usize>);

/// What a pod's Secrets contain for one image.
pub(super) struct PodCredentials<'a> {
    /// The matching credentials, each with its Secret, most specific first.
    pub(super) matching: Vec<(Auth, &'a Secret)>,
    /// The names of the Secrets that have no credentials for any registry.
    pub(super) unusable: Vec<&'a str>,
}

/// Reads each Secret once. `image` is a canonical name.
pub(super) fn for_image<'a>(image: &str, secrets: &'a [Arc<Secret>]) -> PodCredentials<'a> {
    let mut best = Vec::new();
    let mut unusable = Vec::new();

    for secret in secrets {
        let read = |name: &str| parse(name, &secret.data.as_ref()?.get(name)?.0, image);
        let keyring = read(".dockerconfigjson").or_else(|| read(LEGACY_NAME));

        match keyring.filter(|keyring| keyring.has_credentials) {
            Some(keyring) => {
                for (rank, found) in keyring.best {
                    insert_ranked(&mut best, rank, (found.auth, &**secret));
                }
            }
            None => unusable.push(secret.metadata.name.as_deref().unwrap_or_default()),
        }
    }

    PodCredentials { matching: best.into_iter().map(|(_, credential)| credential).collect(), unusable }
}

/// Inserts after the values of the same rank, and keeps the list within [`MAX_CREDENTIALS`].
fn insert_ranked<T>(best: &mut Vec<(Rank, T)>, rank: Rank, value: T) {
    let index = best.partition_point(|(other, _)| *other <= rank);
    best.insert(index, (rank, value));
    best.truncate(MAX_CREDENTIALS);
}

/// Parses the file or Secret key `name`. `None` if it is not a JSON object. An invalid entry does not affect the others.
pub(super) fn parse<'a>(name: &str, json: &[u8], image: &'a str) -> Option<Keyring<'a>> {
    let text = String::from_utf8_lossy(json);
    let mut document = serde_json::Deserializer::from_str(&text);
    let mut keyring = Keyring { image, best: Vec::new(), has_credentials: false };

    let is_object = if name == LEGACY_NAME {
        lenient_json::read_object(&mut document, &mut keyring)
    } else {
        lenient_json::read_object(&mut document, &mut DockerConfig { auths: &mut keyring })
    };
    (is_object && document.end().is_ok()).then_some(keyring)
}

/// The top level of `config.json`.
struct DockerConfig<'a, 'image> {
    auths: &'a mut Keyring<'image>,
}

impl ValueReader for DockerConfig<'_, '_> {
    fn member<'de, A: MapAccess<'de>>(&mut self, name: &str, object: &mut A) -> Result<(), A::Error> {
        if name.eq_ignore_ascii_case("auths") {
            lenient_json::read(object, self.auths)
        } else {
            lenient_json::skip(object)
        }
    }
}

/// The credentials of one file that match an image.
pub(super) struct Keyring<'a> {
    image: &'a str,
    best: Vec<(Rank, KeyringEntry)>,
    /// Whether the file has credentials for any registry.
    has_credentials: bool,
}

struct KeyringEntry {
    registry: String,
    auth: Auth,
}

impl Keyring<'_> {
    /// The most specific credentials come first.
    pub(super) fn into_credentials(self) -> Vec<Auth> {
        self.best.into_iter().map(|(_, entry)| entry.auth).collect()
    }
}

impl ValueReader for Keyring<'_> {
    fn member<'de, A: MapAccess<'de>>(&mut self, registry: &str, object: &mut A) -> Result<(), A::Error> {
        let mut fields = AuthFields::default();
        lenient_json::read(object, &mut fields)?;

        let credentials = fields.into_credentials();
        self.has_credentials |= !credentials.is_empty();

        let Some(specificity) = match_specificity(registry, self.image) else { return Ok(()) };
        let rank = (registry.contains('*'), Reverse(specificity));

        // As in Go, a repeated key replaces the earlier entry.
        self.best.retain(|(_, entry)| entry.registry != registry);
        for auth in credentials {
            insert_ranked(&mut self.best, rank, KeyringEntry { registry: registry.to_owned(), auth });
        }
        Ok(())
    }
}

/// The fields of one registry's entry. An absent field is empty.
#[derive(Default)]
struct AuthFields {
    auth: String,
    username: String,
    password: String,
    identity_token: String,
}

impl AuthFields {
    /// `auth` overrides `username` and `password`. The kubelet ignores `identitytoken`, so the password is tried too.
    fn into_credentials(self) -> Vec<Auth> {
        let Self { auth, username, password, identity_token } = self;
        let token = (!identity_token.is_empty()).then_some(Auth::IdentityToken(identity_token));
        let separate = (!username.is_empty()).then_some(Auth::Basic { username, password });

        token.into_iter().chain(Auth::from_docker(&auth).or(separate)).collect()
    }
}

impl ValueReader for AuthFields {
    fn member<'de, A: MapAccess<'de>>(&mut self, name: &str, object: &mut A) -> Result<(), A::Error> {
        match name.to_ascii_lowercase().as_str() {
            "auth" => lenient_json::read(object, &mut self.auth),
            "username" => lenient_json::read(object, &mut self.username),
            "password" => lenient_json::read(object, &mut self.password),
            "identitytoken" => lenient_json::read(object, &mut self.identity_token),
            _ => lenient_json::skip(object),
        }
    }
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
        for_image(image, secrets).matching.into_iter().map(|(auth, _)| auth).collect()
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
        assert!(found("elsewhere/app:1", &secrets).is_empty());
    }

    #[test]
    fn docker_hub_aliases_match() {
        let secrets = secret(r#"{"auths": {"https://index.docker.io/v1/": {"username": "u", "password": "p"}}}"#);
        assert_eq!(found("docker.io/library/busybox:latest", &secrets).len(), 1);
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
        assert!(found("docker.io/library/x:1", &secret("{nonsense")).is_empty());
        assert_eq!(for_image("reg.lab/app:1", &secret("{nonsense")).unusable.len(), 1);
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
            r#"{"auth": "Yjp5", "username": 7, "password": {"auth": "YTp4"}, "email": [false]}"#,
        ] {
            let secrets = secret(&format!(r#"{{"Auths": {{"other.lab": null, "reg.lab": {entry}}}}}"#));
            assert_eq!(found("reg.lab/app:1", &secrets).last(), Some(&expected), "{entry}");
            assert!(for_image("unknown.lab/app:1", &secrets).unusable.is_empty());
        }
    }

    #[test]
    fn a_repeated_registry_key_replaces_the_earlier_entry() {
        let secrets = secret(r#"{"auths": {"reg.lab": {"auth": "YTp4"}, "reg.lab": {"auth": "Yjp5"}}}"#);
        assert_eq!(found("reg.lab/app:1", &secrets), [Auth::Basic { username: "b".into(), password: "y".into() }]);
    }

    #[test]
    fn only_the_most_specific_credentials_are_kept() {
        let entry = |stars: usize| format!(r#""reg.{}": {{"username": "wildcard"}}"#, "*".repeat(stars));
        let wildcards: Vec<_> = (1..100).map(entry).collect();
        let json = format!(r#"{{"auths": {{{}, "reg.lab": {{"username": "exact"}}}}}}"#, wildcards.join(","));
        let secrets = [secret(&json), secret(&json)].concat();

        let credentials = found("reg.lab/app:1", &secrets);
        let exact = Auth::Basic { username: "exact".into(), password: String::new() };
        assert_eq!(credentials.len(), MAX_CREDENTIALS);
        assert_eq!(credentials[..2], [exact.clone(), exact]);
    }
}
