//! Chooses the base directory for a volume: the flag's default, or a path from the ConfigMap
//! `kube-system/local-path-config` in the format of k3s's provisioner. No I/O.

use std::collections::BTreeMap;

use objects::quantity::Quantity;
use serde::Deserialize;

/// Nodes without an entry of their own.
const DEFAULT_NODE_ENTRY: &str = "DEFAULT_PATH_FOR_NON_LISTED_NODES";

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct LocalPathConfig {
    #[serde(flatten)]
    common: Rules,
    storage_class_configs: Option<BTreeMap<String, Rules>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Rules {
    node_path_map: Option<Vec<NodePaths>>,
    shared_file_system_path: Option<String>,
    min_size: Option<String>,
    max_size: Option<String>,
}

#[derive(Debug, Deserialize)]
struct NodePaths {
    #[serde(default)]
    node: String,
    #[serde(default)]
    paths: Vec<Entry>,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Entry {
    Path(String),
    #[serde(rename_all = "camelCase")]
    Limited {
        path: String,
        max_capacity: Option<String>,
    },
}

impl Entry {
    fn path(&self) -> &str {
        match self {
            Self::Path(path) | Self::Limited { path, .. } => path.trim_end_matches('/'),
        }
    }

    fn has_capacity(&self, taken: i64) -> Result<bool, String> {
        match self {
            Self::Limited { max_capacity: Some(most), .. } => Ok(taken <= size(most)?.value()),
            _ => Ok(true),
        }
    }
}

/// The input for choosing a directory.
pub(super) struct PathQuery<'q> {
    pub(super) class: &'q str,
    /// StorageClass parameters, which override the configuration.
    pub(super) parameters: &'q BTreeMap<String, String>,
    /// `None`: no node was chosen.
    pub(super) node: Option<&'q str>,
    pub(super) bytes: i64,
    /// The total capacity of the other volumes in a directory on that node.
    pub(super) allocated_bytes: &'q dyn Fn(&str) -> i64,
}

/// The base directory for volume directories.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct VolumeLocation {
    pub(super) dir: String,
    /// All nodes see the same files there.
    pub(super) shared: bool,
}

impl LocalPathConfig {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim_start_matches('\u{feff}');
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        serde_json::from_str(text)
            .map_err(|error| format!("cannot parse config.json in ConfigMap kube-system/local-path-config: {error}"))
    }

    pub(super) fn choose(&self, query: &PathQuery<'_>, default: &str) -> Result<VolumeLocation, String> {
        let rules = match self.storage_class_configs.as_ref().filter(|classes| !classes.is_empty()) {
            Some(classes) => classes
                .get(query.class)
                .ok_or_else(|| format!("local-path-config has no entry for the class {}", query.class))?,
            None => &self.common,
        };
        rules.check_size(query)?;
        let map = rules.node_path_map.as_deref().unwrap_or_default();
        let shared = rules.shared_file_system_path.as_deref().filter(|path| !path.is_empty());
        match (map, shared) {
            ([], Some(path)) => Ok(VolumeLocation { dir: absolute(path)?, shared: true }),
            (_, Some(_)) => {
                Err("both nodePathMap and sharedFileSystemPath are defined in local-path-config".to_owned())
            }
            _ => {
                let node = query
                    .node
                    .ok_or("no node was selected: the StorageClass must use volumeBindingMode WaitForFirstConsumer")?;
                let directory = if map.is_empty() { default.to_owned() } else { on_node(map, node, query)? };
                Ok(VolumeLocation { dir: absolute(&directory)?, shared: false })
            }
        }
    }
}

impl Rules {
    fn check_size(&self, query: &PathQuery<'_>) -> Result<(), String> {
        let limit = |name: &str, configured: &Option<String>| {
            query.parameters.get(name).or(configured.as_ref()).filter(|text| !text.is_empty()).cloned()
        };
        if let Some(least) = limit("minSize", &self.min_size)
            && query.bytes < size(&least)?.value()
        {
            return Err(format!("the PVC requests less than {least}, the minSize of this StorageClass"));
        }
        if let Some(most) = limit("maxSize", &self.max_size)
            && query.bytes > size(&most)?.value()
        {
            return Err(format!("the PVC requests more than {most}, the maxSize of this StorageClass"));
        }
        Ok(())
    }
}

/// The node's directory with the least allocated capacity.
fn on_node(map: &[NodePaths], node: &str, query: &PathQuery<'_>) -> Result<String, String> {
    let entry = |name: &str| map.iter().find(|entry| entry.node == name);
    let entry = entry(node).or_else(|| entry(DEFAULT_NODE_ENTRY));
    let entry =
        entry.ok_or_else(|| format!("local-path-config contains neither node {node} nor {DEFAULT_NODE_ENTRY}"))?;
    let wanted = query.parameters.get("nodePath").map(|path| path.trim_end_matches('/'));
    let mut best: Option<(i64, &str)> = None;
    for candidate in entry.paths.iter().filter(|entry| wanted.is_none_or(|path| path == entry.path())) {
        let promised = (query.allocated_bytes)(candidate.path());
        if candidate.has_capacity(promised.saturating_add(query.bytes))?
            && best.is_none_or(|(least, _)| promised < least)
        {
            best = Some((promised, candidate.path()));
        }
    }
    let none = || match wanted {
        Some(path) => format!("local-path-config has no path {path} with enough capacity on node {node}"),
        None => format!("local-path-config has no path with enough capacity on node {node}"),
    };
    best.map(|(_, path)| path.to_owned()).ok_or_else(none)
}

fn size(text: &str) -> Result<Quantity, String> {
    text.parse().map_err(|_| format!("invalid size {text:?} in local-path-config or the StorageClass"))
}

fn absolute(path: &str) -> Result<String, String> {
    let path = path.trim_end_matches('/');
    if path.starts_with('/') && !path.split('/').any(|part| part == "..") {
        return Ok(path.to_owned());
    }
    Err(format!("invalid volume directory {path:?}: it must be an absolute path, and not /"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(text: &str, class: &str, node: Option<&str>, bytes: i64) -> Result<VolumeLocation, String> {
        let parameters = BTreeMap::new();
        let promised = |path: &str| if path == "/a" { 100 } else { 10 };
        let query = PathQuery { class, parameters: &parameters, node, bytes, allocated_bytes: &promised };
        LocalPathConfig::parse(text)?.choose(&query, "/default")
    }

    fn own(folder: &str) -> Result<VolumeLocation, String> {
        Ok(VolumeLocation { dir: folder.to_owned(), shared: false })
    }

    #[test]
    fn uses_flag_without_config() {
        assert_eq!(ask("", "c", Some("n"), 1), own("/default"));
        assert_eq!(ask(r#"{"nodePathMap":[]}"#, "c", Some("n"), 1), own("/default"));
        assert!(ask("", "c", None, 1).unwrap_err().contains("WaitForFirstConsumer"));
        assert!(ask("{", "c", None, 1).unwrap_err().contains("local-path-config"));
    }

    #[test]
    fn picks_least_allocated_path_of_node() {
        let map = r#"{"nodePathMap":[{"node":"DEFAULT_PATH_FOR_NON_LISTED_NODES","paths":["/others"]},
            {"node":"n","paths":["/a","/b/"]}, {"node":"full","paths":[{"path":"/b","maxCapacity":"50"}]}]}"#;
        assert_eq!(ask(map, "c", Some("n"), 1), own("/b"));
        assert_eq!(ask(map, "c", Some("m"), 1), own("/others"));
        assert_eq!(ask(map, "c", Some("full"), 40), own("/b"));
        assert!(ask(map, "c", Some("full"), 41).is_err());
    }

    #[test]
    fn classes_have_their_own_rules() {
        let classes = r#"{"nodePathMap":null,"storageClassConfigs":{"shared":{"sharedFileSystemPath":"/nfs"},
            "small":{"maxSize":"1Ki"},"root":{"sharedFileSystemPath":"/"}}}"#;
        assert_eq!(ask(classes, "shared", None, 1), Ok(VolumeLocation { dir: "/nfs".into(), shared: true }));
        assert_eq!(ask(classes, "small", Some("n"), 1024), own("/default"));
        assert!(ask(classes, "small", Some("n"), 1025).unwrap_err().contains("more than 1Ki"));
        assert!(ask(classes, "root", None, 1).is_err());
        assert!(ask(classes, "none", None, 1).unwrap_err().contains("no entry"));
    }
}
