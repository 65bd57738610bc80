//! Parses upstream's `EncryptionConfiguration`. The parser is handwritten, because serde's error messages would reveal
//! the keys.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use objects::yaml::{self, Node};
use thiserror::Error;

use super::{
    cipher::{CipherKind, EncryptionKey},
    rules::{EncryptionRules, Provider, ResourceSelector},
};

const API_VERSION: &str = "apiserver.config.k8s.io/v1";
const KIND: &str = "EncryptionConfiguration";
/// The original apiVersion and kind, which upstream still accepts.
const LEGACY_KIND: (&str, &str) = ("v1", "EncryptionConfig");
const CIPHERS: [CipherKind; 3] = [CipherKind::AesGcm, CipherKind::AesCbc, CipherKind::Secretbox];

/// An error in the configuration, with its location. It never contains a key.
#[derive(Debug, Error, PartialEq, Eq)]
#[error("{0}")]
pub struct ConfigurationError(String);

fn invalid<T>(place: &str, what: impl std::fmt::Display) -> Result<T, ConfigurationError> {
    Err(ConfigurationError(format!("{place}: {what}")))
}

/// A valid configuration. The default one uses only the cluster's own keys.
#[derive(Clone, Default)]
pub struct EncryptionConfiguration {
    pub(super) rules: Arc<EncryptionRules>,
}

/// The non-secret properties of a configured key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfiguredKey {
    /// `aesgcm`, `aescbc` or `secretbox`.
    pub form: String,
    /// The key's name in the configuration file.
    pub name: String,
    /// Whether any resource is encrypted with it.
    pub writes: bool,
}

impl std::fmt::Debug for EncryptionConfiguration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("EncryptionConfiguration(…)")
    }
}

impl EncryptionConfiguration {
    /// Parses the contents of a file, YAML or JSON.
    ///
    /// # Errors
    /// If it is invalid or uses an unsupported provider.
    pub fn parse(text: &str) -> Result<EncryptionConfiguration, ConfigurationError> {
        let broken = |error: yaml::Error| ConfigurationError(error.to_string());
        let text = yaml::text(text.as_bytes()).map_err(broken)?;
        let Some(document) = yaml::single(&text).map_err(broken)? else { return invalid("the file", "is empty") };
        let top = Fields::parse("", &document, &["apiversion", "kind", "resources", "metadata"])?;
        let declared = (top.text("apiversion")?, top.text("kind")?);
        if declared != (API_VERSION, KIND) && declared != LEGACY_KIND {
            return invalid("apiVersion, kind", format!("must be {API_VERSION} and {KIND}"));
        }
        let mut rules = EncryptionRules::default();
        for (place, rule) in top.list("resources")? {
            let rule = Fields::parse(&place, rule, &["resources", "providers"])?;
            let selectors = selectors(&rule)?;
            let mut providers = Vec::new();
            for (place, provider) in rule.list("providers")? {
                providers.extend(read_provider(&place, provider)?);
            }
            for selector in selectors {
                if let Some(earlier) = rules.masking(&selector) {
                    return invalid(&place, format!("resource \"{selector}\" is masked by earlier rule \"{earlier}\""));
                }
                rules.add(selector, &providers);
            }
        }
        Ok(EncryptionConfiguration { rules: Arc::new(rules) })
    }

    /// Whether it has a rule for Secrets, which otherwise use the cluster's own keys.
    pub fn covers_secrets(&self) -> bool {
        self.rules.writer(super::DEFAULT_ENCRYPTED_RESOURCE).is_some()
    }

    /// Decrypts a value that was stored under the key `place`, for example by upstream's API server. `None` if no key
    /// decrypts it.
    pub fn open(&self, place: &[u8], value: &[u8]) -> Option<bytes::Bytes> {
        self.rules.keys().find_map(|key| key.decrypt(place, value))
    }

    /// All distinct keys, in file order.
    pub fn keys(&self) -> Vec<ConfiguredKey> {
        let mut known = HashSet::new();
        let keys = self.rules.keys().filter(|key| known.insert(key.fingerprint().to_owned()));
        keys.map(|key| {
            let (form, name) = key.names();
            ConfiguredKey {
                form,
                name,
                writes: self.rules.writers().any(|writer| writer.fingerprint() == key.fingerprint()),
            }
        })
        .collect()
    }

    /// A short fingerprint of each key, so that servers can compare keys without revealing them.
    pub fn fingerprints(&self) -> Vec<String> {
        let fingerprints: BTreeSet<&str> = self.rules.keys().map(|key| key.fingerprint()).collect();
        fingerprints.into_iter().map(str::to_owned).collect()
    }
}

/// The members of a mapping, with case-insensitive names.
struct Fields<'v> {
    place: String,
    members: Vec<(String, &'v Node<'v>)>,
}

impl<'v> Fields<'v> {
    fn parse(place: &str, value: &'v Node<'v>, known: &[&str]) -> Result<Fields<'v>, ConfigurationError> {
        let Ok(mapping) = value.members() else {
            return invalid(if place.is_empty() { "the file" } else { place }, "must be a mapping");
        };
        let mut members = Vec::with_capacity(mapping.len());
        for (name, value) in mapping {
            let lower = name.to_ascii_lowercase();
            if !known.contains(&lower.as_str()) {
                return invalid(&inside(place, name), format!("unknown field; expected one of {}", known.join(", ")));
            }
            members.push((lower, value));
        }
        Ok(Fields { place: place.to_owned(), members })
    }

    fn get(&self, name: &str) -> Option<&'v Node<'v>> {
        self.members.iter().find(|(known, _)| known == name).map(|(_, value)| *value).filter(|value| !value.is_null())
    }

    fn text(&self, name: &str) -> Result<&'v str, ConfigurationError> {
        match self.get(name).and_then(|value| value.text().ok()).filter(|text| !text.is_empty()) {
            Some(text) => Ok(text),
            None => invalid(&inside(&self.place, name), "must be a non-empty string"),
        }
    }

    /// The items of a non-empty list, each with its path.
    fn list(&self, name: &str) -> Result<Vec<(String, &'v Node<'v>)>, ConfigurationError> {
        let place = inside(&self.place, name);
        match self.get(name).filter(|value| value.is_list()).map(Node::items).filter(|items| !items.is_empty()) {
            Some(items) => Ok(items.iter().enumerate().map(|(at, item)| (format!("{place}[{at}]"), item)).collect()),
            None => invalid(&place, format!("at least one {place} is required")),
        }
    }
}

fn inside(place: &str, name: &str) -> String {
    if place.is_empty() { name.to_owned() } else { format!("{place}.{name}") }
}

/// The resources of a rule. The error messages are upstream's.
fn selectors(rule: &Fields<'_>) -> Result<Vec<ResourceSelector>, ConfigurationError> {
    let mut found: Vec<ResourceSelector> = Vec::new();
    for (place, item) in rule.list("resources")? {
        let Some(text) = item.text().ok().filter(|text| !text.is_empty()) else {
            return invalid(&place, "must be a string");
        };
        let selector = ResourceSelector::parse(text);
        let objection = match (&*selector.group, &*selector.resource) {
            _ if text.chars().any(char::is_uppercase) => "resource name should not contain capital letters",
            _ if text == "*" => {
                "use '*.' to encrypt all the resources from core API group or *.* to encrypt all resources"
            }
            ("events.k8s.io", _) => {
                "'*.events.k8s.io' objects are stored using the 'events' API group in etcd. Use 'events' instead in the config file"
            }
            ("extensions", _) => "'extensions' group has been removed and cannot be used for encryption",
            ("*", resource) if resource != "*" => "encrypting the same resource across groups is not supported",
            _ if found.contains(&selector) => "the same resource cannot be specified multiple times",
            _ if found.iter().any(|other| other.covers(&selector) || selector.covers(other)) => {
                "using overlapping resources such as 'secrets' and '*.' in the same resource list is not allowed as they will be masked"
            }
            _ => "",
        };
        if !objection.is_empty() {
            return invalid(&place, format!("Invalid value: {text:?}: {objection}"));
        }
        found.push(selector);
    }
    Ok(found)
}

fn read_provider(place: &str, value: &Node<'_>) -> Result<Vec<Provider>, ConfigurationError> {
    let known = ["aesgcm", "aescbc", "secretbox", "identity", "kms"];
    let provider = Fields::parse(place, value, &known)?;
    let [(name, content)] = provider.members.as_slice() else {
        let many = "more than one provider specified in a single element, should split into different list elements";
        return invalid(place, if provider.members.is_empty() { "a provider is required" } else { many });
    };
    let place = inside(place, name);
    if name == "kms" {
        return invalid(
            &place,
            "KMS providers are not supported: use aesgcm, aescbc or secretbox with your own key, or omit the \
             file to encrypt Secrets with keys that the cluster generates and rotates",
        );
    }
    let Some(form) = CIPHERS.into_iter().find(|form| form.name() == name) else {
        return Ok(vec![Provider::Identity]);
    };
    let mut names = HashSet::new();
    let mut keys = Vec::new();
    for (place, key) in Fields::parse(&place, content, &["keys"])?.list("keys")? {
        let key = Fields::parse(&place, key, &["name", "secret"])?;
        let name = key.text("name")?;
        if !names.insert(name) {
            return invalid(&place, format!("duplicate key name {name:?}"));
        }
        let place = inside(&place, "secret");
        let Ok(secret) = STANDARD.decode(key.text("secret")?.trim()) else {
            return invalid(
                &place,
                "secrets must be base64 encoded: generate one with `head -c 32 /dev/urandom | base64`",
            );
        };
        let Some(key) = EncryptionKey::new(form, name, &secret) else {
            let (length, lengths) = (secret.len(), form.lengths());
            return invalid(
                &place,
                format!("secret is not of the expected length, got {length}, expected one of {lengths:?}"),
            );
        };
        keys.push(Provider::Key(Arc::new(key)));
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(resources: &str, providers: &str) -> Result<EncryptionConfiguration, String> {
        let text = format!(
            "apiVersion: {API_VERSION}\nkind: {KIND}\nresources:\n- resources: {resources}\n  providers: {providers}\n"
        );
        EncryptionConfiguration::parse(&text).map_err(|error| error.to_string())
    }

    const KEY: &str = "{name: a, secret: MDEyMzQ1Njc4OWFiY2RlZg==}";

    #[test]
    fn first_provider_encrypts_and_windows_files_are_accepted() {
        let text = format!(
            "\u{feff}apiversion: {API_VERSION}\r\nkind: {KIND}\r\nresources:\r\n- resources: [secrets, '*.example.com']\r\n  \
             providers:\r\n  - aescbc: {{keys: [{KEY}]}}\r\n  - identity: {{}}\r\n- resources: ['*.*']\r\n  providers:\r\n  \
             - identity: {{}}\r\n  - AESGCM: {{keys: [{KEY}]}}\r\n"
        );
        let read = EncryptionConfiguration::parse(&text).unwrap();
        let writes = |prefix: &str| match read.rules.writer(prefix) {
            Some(Provider::Key(key)) => key.encrypt(b"", b"").unwrap().starts_with(b"k8s:enc:aescbc:v1:a:").to_string(),
            Some(Provider::Identity) => "plain".to_owned(),
            None => "nothing".to_owned(),
        };
        assert_eq!(["secrets", "example.com/cakes", "apps/deployments"].map(writes), ["true", "true", "plain"]);
        assert_eq!(read.fingerprints().len(), 2);
        let keys = read.keys().into_iter().map(|key| format!("{} {} {}", key.form, key.name, key.writes));
        assert_eq!(keys.collect::<Vec<_>>(), ["aescbc a true", "aesgcm a false"]);
    }

    #[test]
    fn providers_can_be_shared_between_rules() {
        let text = format!(
            "apiVersion: {API_VERSION}\nkind: {KIND}\nresources:\n- &rule\n  resources: [secrets]\n  providers: [{{aescbc: \
             {{keys: [{KEY}]}}}}]\n- <<: *rule\n  resources: [configmaps]\n"
        );
        let read = EncryptionConfiguration::parse(&text).unwrap();
        assert!(matches!(read.rules.writer("configmaps"), Some(Provider::Key(_))));
    }

    #[test]
    fn accepts_the_legacy_kind() {
        let read = |version: &str, kind: &str| {
            let rule = format!("{{resources: [secrets], providers: [{{aescbc: {{keys: [{KEY}]}}}}]}}");
            EncryptionConfiguration::parse(&format!("{{apiVersion: {version}, kind: {kind}, resources: [{rule}]}}"))
        };
        assert!(read("v1", "EncryptionConfig").unwrap().covers_secrets());
        assert!(read("v1", KIND).is_err() && read(API_VERSION, "EncryptionConfig").is_err());
    }

    #[test]
    fn errors_name_the_field_but_not_the_secret() {
        let keys = |key: &str| format!("[{{aesgcm: {{keys: [{key}]}}}}]");
        let cases = [
            (
                "[secrets]",
                keys("{name: a, secret: dG9wc2VjcmV0}"),
                "providers[0].aesgcm.keys[0].secret: secret is not of",
            ),
            ("[secrets]", keys("{name: a, secret: 'top secret'}"), "keys[0].secret: secrets must be base64"),
            ("[secrets]", keys("{name: a, secret: [12345678]}"), "keys[0].secret: must be a non-empty string"),
            ("[secrets]", keys("{secret: MDEyMzQ1Njc4OWFiY2RlZg==}"), "keys[0].name"),
            ("[secrets]", "[{kms: {name: vault}}]".to_owned(), "KMS providers are not supported: use aesgcm"),
            ("[secrets]", "[{identity: {}, kms: {}}]".to_owned(), "more than one provider"),
            ("[secrets]", "[{rot13: {}}]".to_owned(), "providers[0].rot13: unknown field"),
            ("[secrets]", "[]".to_owned(), "resources[0].providers: at least one"),
            ("['*']", keys(KEY), "use '*.' to encrypt"),
            ("[Secrets]", keys(KEY), "capital letters"),
            ("['secrets.*']", keys(KEY), "across groups"),
            ("[secrets, '*.']", keys(KEY), "overlapping"),
            ("[secrets, secrets]", keys(KEY), "multiple times"),
        ];
        for (resources, providers, expected) in cases {
            let error = file(resources, &providers).err().unwrap();
            assert!(error.contains(expected), "{error}");
            assert!(!error.contains("dG9wc2VjcmV0") && !error.contains("top secret") && !error.contains("12345678"));
        }
        let masked = format!(
            "apiVersion: {API_VERSION}\nkind: {KIND}\nresources:\n- {{resources: ['*.'], providers: [identity: {{}}]}}\n- \
             {{resources: [secrets], providers: [identity: {{}}]}}\n"
        );
        let error = EncryptionConfiguration::parse(&masked).err().unwrap().to_string();
        assert_eq!(error, "resources[1]: resource \"secrets\" is masked by earlier rule \"*.\"");
        for text in ["", "a: [", "kind: Pod\napiVersion: v1\n", "[1]"] {
            assert!(EncryptionConfiguration::parse(text).is_err(), "{text}");
        }
    }
}
