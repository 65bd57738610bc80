//! CNI network configurations: a list of plugins that run in order to connect a pod. They are read from files such as
//! `/etc/cni/net.d/10-flannel.conflist`, or from strings.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// Supported versions, oldest first.
pub(super) const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
/// Used if a configuration has no version, since plugins would otherwise use a legacy result format. Every plugin
/// supports it.
const DEFAULT_VERSION: &str = "0.4.0";
const MAX_PLUGINS: usize = 16;
const MAX_SIZE: u64 = 1 << 20;
const EXTENSIONS: [&str; 3] = ["conflist", "conf", "json"];

#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// Same wording as other container runtimes.
    #[error("cni plugin not initialized")]
    None,
    #[error("cannot read {}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("the network configuration is not valid JSON")]
    Json(#[from] serde_json::Error),
    #[error("the network configuration {0}")]
    Wrong(String),
    #[error("{}", path.display())]
    In { path: PathBuf, source: Box<NetworkError> },
}

/// A list of plugins and their configurations.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Network {
    pub(super) name: String,
    version: String,
    disable_check: bool,
    disable_gc: bool,
    /// Whether plugins are only loaded from the inline list, not from separate files.
    is_whole: bool,
    pub(super) plugins: Vec<Map<String, Value>>,
}

/// Whether `text` is a valid container ID or network name in the CNI specification. Such names are also safe file
/// names.
pub(super) fn is_name(text: &str) -> bool {
    text.len() <= 253
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.chars().all(|sign| sign.is_ascii_alphanumeric() || matches!(sign, '_' | '.' | '-'))
}

/// The plugin's `type`, which is the name of its binary.
pub(super) fn kind_of(plugin: &Map<String, Value>) -> &str {
    plugin.get("type").and_then(Value::as_str).unwrap_or_default()
}

fn rank(version: &str) -> Option<usize> {
    VERSIONS.iter().position(|known| *known == version)
}

impl Network {
    /// Parses a plugin list or a single plugin configuration. `name` is the default network name.
    pub fn parse(text: &str, name: &str) -> Result<Self, NetworkError> {
        let mut given: Map<String, Value> = serde_json::from_str(text)?;
        let wrong = |what: String| Err(NetworkError::Wrong(what));
        let name = given.get("name").and_then(Value::as_str).filter(|own| !own.is_empty()).unwrap_or(name).to_owned();
        if !is_name(&name) {
            return wrong(format!("has an invalid name: {name:?}"));
        }
        let version = version(&given)?;
        let is_on = |key: &str| match given.get(key) {
            Some(Value::String(text)) => text.eq_ignore_ascii_case("true"),
            other => other == Some(&Value::Bool(true)),
        };
        let (disable_check, disable_gc) = (is_on("disableCheck"), is_on("disableGC"));
        let is_whole = is_on("loadOnlyInlinedPlugins") || !given.contains_key("plugins");
        let plugins = match given.remove("plugins") {
            Some(list) => serde_json::from_value(list)?,
            None => vec![given],
        };
        let network = Self { name, version, disable_check, disable_gc, is_whole, plugins };
        network.check().map_or(Ok(network), wrong)
    }

    /// Validates the plugin list and returns the first problem.
    fn check(&self) -> Option<String> {
        if self.plugins.is_empty() || self.plugins.len() > MAX_PLUGINS {
            return Some(format!("of {} must list 1 to {MAX_PLUGINS} plugins", self.name));
        }
        let nameless = self.plugins.iter().map(kind_of).find(|kind| !is_name(kind));
        nameless.map(|kind| format!("of {} has a plugin with an invalid type: {kind:?}", self.name))
    }

    /// Loads the directory's first configuration in file name order, as other container runtimes do.
    pub fn first_in(dir: &Path) -> Result<Self, NetworkError> {
        let Some(path) = files(dir, &EXTENSIONS)?.into_iter().next() else { return Err(NetworkError::None) };
        let inside = |source| NetworkError::In { path: path.clone(), source: Box::new(source) };
        let mut network = Self::parse(&read(&path)?, "").map_err(inside)?;
        if !network.is_whole {
            network.add_from(&dir.join(&network.name))?;
        }
        network.check().map_or(Ok(()), |what| Err(inside(NetworkError::Wrong(what))))?;
        Ok(network)
    }

    /// Appends the plugins defined in separate files, in the directory named after the network.
    fn add_from(&mut self, dir: &Path) -> Result<(), NetworkError> {
        for path in files(dir, &["conf"])? {
            let plugin = serde_json::from_str(&read(&path)?);
            let inside = |error| NetworkError::In { path: path.clone(), source: Box::new(NetworkError::Json(error)) };
            self.plugins.push(plugin.map_err(inside)?);
        }
        Ok(())
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether the network uses a plugin of one of these types.
    pub fn has_plugin(&self, kinds: &[&str]) -> bool {
        self.plugins.iter().any(|plugin| kinds.contains(&kind_of(plugin)))
    }

    pub(super) fn version(&self) -> &str {
        &self.version
    }

    fn is_at_least_version(&self, version: &str) -> bool {
        rank(&self.version) >= rank(version)
    }

    pub(super) fn can_check(&self) -> bool {
        self.is_at_least_version("0.4.0") && !self.disable_check
    }

    /// Whether the plugins support STATUS.
    pub(super) fn has_status(&self) -> bool {
        self.is_at_least_version("1.1.0")
    }

    pub(super) fn supports_gc(&self) -> bool {
        self.is_at_least_version("1.1.0") && !self.disable_gc
    }

    /// Builds a plugin's stdin. It includes only the entries of `runtime` for which the plugin declares a capability.
    pub(super) fn request(
        &self,
        plugin: &Map<String, Value>,
        runtime: &Map<String, Value>,
        previous: Option<&Value>,
    ) -> Map<String, Value> {
        let mut request = plugin.clone();
        request.insert("name".to_owned(), json!(self.name));
        request.insert("cniVersion".to_owned(), json!(self.version));
        let can = |key: &str| plugin.get("capabilities").and_then(|all| all.get(key)) == Some(&Value::Bool(true));
        let usable: Map<_, _> =
            runtime.iter().filter(|(key, _)| can(key)).map(|(k, v)| (k.clone(), v.clone())).collect();
        if !usable.is_empty() {
            request.insert("runtimeConfig".to_owned(), Value::Object(usable));
        }
        if let Some(previous) = previous {
            request.insert("prevResult".to_owned(), previous.clone());
        }
        request
    }

    /// Whether any plugin declares the capability `key`.
    pub fn can_use(&self, key: &str) -> bool {
        let can = |plugin: &Map<String, Value>| plugin.get("capabilities").and_then(|all| all.get(key)).cloned();
        self.plugins.iter().any(|plugin| can(plugin) == Some(Value::Bool(true)))
    }
}

/// The newest listed version that rk supports.
fn version(given: &Map<String, Value>) -> Result<String, NetworkError> {
    let several = given.get("cniVersions").and_then(Value::as_array).into_iter().flatten();
    let named: Vec<&str> = several.chain(given.get("cniVersion")).filter_map(Value::as_str).collect();
    if named.iter().all(|version| version.is_empty()) {
        return Ok(DEFAULT_VERSION.to_owned());
    }
    let newest = named.iter().filter_map(|version| rank(version)).max();
    let unknown = || {
        NetworkError::Wrong(format!(
            "has unsupported cniVersion {}: use one of {}",
            named.join(", "),
            VERSIONS.join(", ")
        ))
    };
    newest.map(|rank| VERSIONS[rank].to_owned()).ok_or_else(unknown)
}

/// The files with these extensions, sorted by name. Empty if the directory does not exist.
fn files(dir: &Path, extensions: &[&str]) -> Result<Vec<PathBuf>, NetworkError> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(source) => return Err(NetworkError::File { path: dir.to_owned(), source }),
    };
    let ends = |path: &PathBuf| path.extension().and_then(|e| e.to_str()).is_some_and(|e| extensions.contains(&e));
    let mut found: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(ends).collect();
    found.retain(|path| path.is_file());
    found.sort();
    Ok(found)
}

fn read(path: &Path) -> Result<String, NetworkError> {
    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(MAX_SIZE).read_to_string(&mut text));
    read.map_err(|source| NetworkError::File { path: path.to_owned(), source })?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_first_file_in_name_order() {
        let dir = tempfile::tempdir().unwrap();
        assert!(matches!(Network::first_in(dir.path()), Err(NetworkError::None)));
        assert!(matches!(Network::first_in(&dir.path().join("none")), Err(NetworkError::None)));
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        write("00-note.txt", "no network");
        write("20-b.conf", r#"{"name": "b", "type": "ptp"}"#);
        write("10-a.conflist", r#"{"cniVersion": "1.0.0", "name": "a", "plugins": [{"type": "bridge"}]}"#);
        fs::create_dir(dir.path().join("a")).unwrap();
        write("a/10-tuning.conf", r#"{"type": "tuning"}"#);
        let network = Network::first_in(dir.path()).unwrap();
        assert_eq!((network.name(), network.plugins.len()), ("a", 2));
        assert!(network.has_plugin(&["tuning"]) && network.can_check() && !network.has_status());
        write("05-broken.json", "{");
        let error = Network::first_in(dir.path()).unwrap_err().to_string();
        assert!(error.ends_with("05-broken.json"), "{error}");
    }

    #[test]
    fn rejects_invalid_configurations() {
        for (text, why) in [
            (r#"{"name": "../a", "type": "ptp"}"#, "invalid name"),
            (r#"{"name": "a", "type": "../../bin/sh"}"#, "invalid type"),
            (r#"{"name": "a", "plugins": []}"#, "1 to 16"),
            (r#"{"name": "a", "cniVersion": "2.0.0", "type": "ptp"}"#, "use one of"),
        ] {
            let error = Network::parse(text, "").unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn picks_newest_supported_version() {
        let of = |text: &str| Network::parse(text, "a").unwrap().version;
        assert_eq!(
            of(r#"{"type": "ptp", "cniVersion": "0.3.1", "cniVersions": ["1.0.0", "1.1.0", "9.0.0"]}"#),
            "1.1.0"
        );
        assert_eq!(of(r#"{"type": "ptp"}"#), "0.4.0");
    }

    #[test]
    fn passes_runtime_config_for_declared_capabilities() {
        let text = r#"{"type": "portmap", "capabilities": {"portMappings": true, "mac": false}}"#;
        let network = Network::parse(text, "a").unwrap();
        let runtime = json!({"portMappings": [1], "mac": "x", "bandwidth": {}});
        let told = network.request(&network.plugins[0], runtime.as_object().unwrap(), Some(&json!({"ips": []})));
        assert_eq!(told["runtimeConfig"], json!({"portMappings": [1]}));
        assert_eq!((&told["name"], &told["prevResult"]), (&json!("a"), &json!({"ips": []})));
        assert!(network.can_use("portMappings") && !network.can_use("mac"));
    }
}
