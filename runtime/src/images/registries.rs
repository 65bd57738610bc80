//! The registry configuration: mirrors, rewrites, credentials and certificates. This module only looks up settings;
//! `pull` and `connect` use them.

use super::Auth;
use regex_lite::Regex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// The wildcard entry, for hosts without their own.
pub(super) const ANY: &str = "*";
/// Docker Hub's real host, its name in image references, and its name in old config files.
const HUB: [&str; 3] = ["registry-1.docker.io", "docker.io", "index.docker.io"];

/// Per-registry settings. Keys are `host` or `host:port` as in image names, or `*` for all others.
#[derive(Clone, Debug, Default)]
pub struct RegistriesConfig {
    /// Registries that may use plain HTTP or unverified TLS. Loopback registries may always use plain HTTP.
    pub insecure: Vec<String>,
    /// Registry → endpoints (`[https://]host[:port][/path]`) tried before it, in order.
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// Never fall back to a registry that has mirrors.
    pub only_mirrors: bool,
    /// Registry → repository rewrites for its mirrors. The first match wins.
    pub rewrites: BTreeMap<String, Vec<Rewrite>>,
    /// Registry → PEM file of CAs to trust in addition to the system's.
    pub ca_files: BTreeMap<String, PathBuf>,
    /// Registry → client certificate and key.
    pub identities: BTreeMap<String, Identity>,
    /// Credentials by registry, used if a pull has none.
    pub auth: BTreeMap<String, Auth>,
    /// Registries whose images are shared between nodes ([`super::Images::share_with`]). `*` means all.
    pub shared: BTreeSet<String>,
    /// The HTTP proxies for registry traffic. Defaults to the environment's.
    pub proxies: egress::Proxies,
}

/// PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// A regular expression replacement for repository names. `$1` and so on refer to capture groups.
#[derive(Clone, Debug)]
pub struct Rewrite {
    pattern: Regex,
    replacement: String,
}

impl Rewrite {
    pub fn new(pattern: &str, replacement: &str) -> Result<Self, regex_lite::Error> {
        Ok(Self { pattern: Regex::new(pattern)?, replacement: replacement.to_owned() })
    }

    /// A capture group that the replacement refers to but the pattern does not define.
    pub fn undefined_group(&self) -> Option<&str> {
        let is_letter = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
        let mut names = self.replacement.split('$').skip(1).map(|rest| match rest.strip_prefix('{') {
            Some(rest) => rest.split('}').next().unwrap_or_default(),
            None => &rest[..rest.find(|letter: char| !is_letter(letter)).unwrap_or(rest.len())],
        });
        let is_there = |name: &str| match name.parse::<usize>() {
            Ok(number) => number < self.pattern.captures_len(),
            Err(_) => self.pattern.capture_names().any(|known| known == Some(name)),
        };
        names.find(|name| !name.is_empty() && !is_there(name))
    }
}

impl RegistriesConfig {
    /// A registry's mirrors, and the repository's rewritten name on them.
    pub(super) fn mirrors_of(&self, domain: &str, repository: &str) -> (&[String], String) {
        let key = names(domain).find(|name| self.mirrors.contains_key(*name)).unwrap_or(ANY);
        let rewrites = self.rewrites.get(key).map(Vec::as_slice).unwrap_or_default();
        let renamed = rewrites.iter().find(|rewrite| rewrite.pattern.is_match(repository));
        let renamed = renamed.map(|rewrite| rewrite.pattern.replace_all(repository, rewrite.replacement.as_str()));
        let repository = renamed.map_or_else(|| repository.to_owned(), std::borrow::Cow::into_owned);
        (self.mirrors.get(key).map(Vec::as_slice).unwrap_or_default(), repository)
    }

    /// Whether the registry's mirrors may get a pod's credentials. containerd does not apply its default hosts to a
    /// registry that has a configuration of its own, so wildcard mirrors get no credentials of such a registry.
    pub(super) fn mirrors_get_credentials(&self, domain: &str) -> bool {
        let own_names = || names(domain).filter(|name| *name != ANY);
        let is_configured = self.has_settings(domain) || own_names().any(|name| self.shared.contains(name));

        !is_configured || own_names().any(|name| self.mirrors.contains_key(name))
    }

    pub(super) fn is_insecure(&self, host: &str) -> bool {
        names(host).any(|name| self.insecure.iter().any(|known| known == name))
    }

    /// Whether the host has settings of its own. The wildcard does not count, because it matches any image name.
    pub(super) fn has_settings(&self, host: &str) -> bool {
        names(host).filter(|name| *name != ANY).any(|name| {
            self.insecure.iter().any(|known| known == name)
                || self.ca_files.contains_key(name)
                || self.identities.contains_key(name)
                || self.auth.contains_key(name)
        })
    }

    pub(super) fn auth_of(&self, host: &str) -> Auth {
        lookup(&self.auth, host).cloned().unwrap_or_default()
    }
}

/// Looks up a host's entry in a table.
pub(super) fn lookup<'t, T>(table: &'t BTreeMap<String, T>, host: &str) -> Option<&'t T> {
    names(host).find_map(|name| table.get(name))
}

/// The keys under which a host may be configured, most specific first.
fn names(host: &str) -> impl Iterator<Item = &str> {
    let usual = host.strip_suffix(":443").unwrap_or(host);
    let hub = if HUB.contains(&usual) { &HUB[..] } else { &[] };
    [host, usual].into_iter().chain(hub.iter().copied()).chain([ANY])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_entry_wins_over_wildcard() {
        let table = |names: &[&str]| -> BTreeMap<String, String> {
            names.iter().map(|name| ((*name).to_owned(), (*name).to_owned())).collect()
        };
        let all = table(&["*", "docker.io", "a.lab", "a.lab:5000"]);
        for (host, expected) in [
            ("a.lab:5000", "a.lab:5000"),
            ("a.lab:443", "a.lab"),
            ("registry-1.docker.io", "docker.io"),
            ("b.lab", "*"),
        ] {
            assert_eq!(lookup(&all, host).map(String::as_str), Some(expected), "{host}");
        }
        assert_eq!(lookup(&table(&["registry-1.docker.io"]), "docker.io").map(String::len), Some(20));
        assert_eq!(lookup(&table(&["a.lab"]), "a.lab:5000"), None, "another port is another registry");
    }

    #[test]
    fn detects_undefined_capture_group() {
        for (pattern, replacement, lost) in [
            ("^rancher/(.*)", "x/$1", None),
            ("^rancher/(?P<name>.*)", "$0/${name}-$1", None),
            ("^rancher/", "x/$1", Some("1")),
            ("^rancher/(.*)", "x/$1_y", Some("1_y")),
            ("^rancher/(.*)", "x/${2}", Some("2")),
        ] {
            assert_eq!(Rewrite::new(pattern, replacement).unwrap().undefined_group(), lost, "{pattern} {replacement}");
        }
    }

    #[test]
    fn rewrites_repository_for_mirrors() {
        let rewrite = |pattern, replacement| Rewrite::new(pattern, replacement).unwrap();
        let config = RegistriesConfig {
            mirrors: [("docker.io".to_owned(), vec!["m".to_owned()]), ("*".to_owned(), vec!["all".to_owned()])].into(),
            rewrites: [(
                "docker.io".to_owned(),
                vec![rewrite("^rancher/(.*)", "mirror/of-rancher/$1"), rewrite("", "other/")],
            )]
            .into(),
            ..RegistriesConfig::default()
        };
        assert_eq!(config.mirrors_of("docker.io", "rancher/a").1, "mirror/of-rancher/a");
        let old = RegistriesConfig {
            mirrors: [("index.docker.io".to_owned(), vec!["m".to_owned()])].into(),
            ..RegistriesConfig::default()
        };
        assert_eq!(old.mirrors_of("docker.io", "a").0, ["m"], "Docker Hub has several names");
        assert_eq!(config.mirrors_of("quay.io", "rancher/a"), (&["all".to_owned()][..], "rancher/a".to_owned()));
    }

    #[test]
    fn wildcard_mirrors_get_no_credentials_of_a_configured_registry() {
        let config = RegistriesConfig {
            mirrors: ["*", "mirrored.lab"].map(|name| (name.to_owned(), vec!["m".to_owned()])).into(),
            insecure: vec!["mirrored.lab".to_owned(), "private.lab".to_owned()],
            ..RegistriesConfig::default()
        };

        assert!(config.mirrors_get_credentials("mirrored.lab") && config.mirrors_get_credentials("other.lab"));
        assert!(!config.mirrors_get_credentials("private.lab"));
    }
}
