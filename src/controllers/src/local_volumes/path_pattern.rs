//! Expands a StorageClass's `pathPattern` from the PVC's name, namespace, labels and annotations, like k3s's
//! provisioner. Only these fields of Go's template syntax are supported.

use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::local_volumes::{NODE, is_local, is_shared, non_empty_value, path};
use objects::{boolean, replicated_volumes};

const ALLOW_UNSAFE: &str = "allowUnsafePathPattern";

/// Returns the volume's directory, relative to the base directory.
///
/// Two cases need `free` (`allowUnsafePathPattern`). A path outside `<namespace>/<claim>` could belong to another PVC.
/// A user-supplied value with several components could pass through a symlink in that user's retained volume.
pub(super) fn expand(pattern: &str, volume: &str, claim: &ObjectMeta, free: bool) -> Result<String, String> {
    let (mut out, mut rest) = (String::new(), pattern);
    while let Some((before, after)) = rest.split_once("{{") {
        let (field, after) =
            after.split_once("}}").ok_or_else(|| format!("pathPattern {pattern:?} has an unclosed placeholder"))?;
        let field = field.trim().trim_matches('-').trim();
        let text =
            value(field, volume, claim).ok_or_else(|| format!("pathPattern {pattern:?}: unknown field {field:?}"))?;
        if text.contains('/') && !free {
            return Err(format!("pathPattern {pattern:?}: {field} must be a single directory name, not {text:?}"));
        }
        out.push_str(before);

        // An empty directory name would shorten the path, and hidden names are those of rk's temporary directories.
        let starts_name = out.is_empty() || out.ends_with('/');
        let ends_name = after.is_empty() || after.starts_with('/');
        if !free && starts_name && (text.starts_with('.') || (text.is_empty() && ends_name)) {
            return Err(format!("pathPattern {pattern:?}: {field} must not be empty or start with a dot"));
        }
        out.push_str(&text);
        rest = after;
    }
    out.push_str(rest);
    let path = out.trim_matches('/').to_owned();
    if path.is_empty() || path.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(format!("pathPattern {pattern:?} expands to {out:?}, which is not below the volume directory"));
    }
    let own = format!("{}/{}", text(&claim.namespace), text(&claim.name));
    let is_below = path.strip_prefix(&own).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    if !(free || is_below) {
        return Err(format!("pathPattern must start with {{{{ .PVC.Namespace }}}}/{{{{ .PVC.Name }}}}: {path}"));
    }

    // A replica may have no PersistentVolume, and a record need not name its node's storage directory.
    if !free && ["replicated/pvc-", "replicated/volume-"].iter().any(|prefix| path.starts_with(prefix)) {
        return Err(format!("the directory {path} is reserved for replicas: give the PVC another name"));
    }
    Ok(path)
}

/// Whether the class has `allowUnsafePathPattern`, as a parameter or an annotation.
pub(super) fn is_unsafe_allowed(class: &StorageClass) -> bool {
    let parameter = class.parameters.as_ref().and_then(|all| all.get(ALLOW_UNSAFE)).map(String::as_str);
    let value = parameter.or_else(|| non_empty_value(&class.metadata, ALLOW_UNSAFE));
    value.and_then(boolean::parse).unwrap_or(false)
}

/// Fails if a pattern puts the new `volume` inside or around another volume on its node, or into a replica's directory.
/// The pods of an outer volume could redirect the path of the inner one. Volumes may have the same directory.
pub(super) fn check_overlap(
    class: &StorageClass,
    volume: &PersistentVolume,
    others: &[Arc<PersistentVolume>],
) -> Result<(), String> {
    let has_pattern = class.parameters.as_ref().is_some_and(|all| all.contains_key("pathPattern"));
    if !has_pattern || is_unsafe_allowed(class) {
        return Ok(());
    }

    let own = Path::new(path(volume).unwrap_or_default());
    let overlaps = |dir: &Path| own.starts_with(dir) || dir.starts_with(own);
    for other in others {
        let is_same_node = non_empty_value(&other.metadata, NODE) == non_empty_value(&volume.metadata, NODE);
        let is_neighbor = is_local(other) && (is_same_node || is_shared(other) || is_shared(volume));
        let is_nested = is_neighbor && path(other).map(Path::new).is_some_and(|dir| dir != own && overlaps(dir));
        let replica_dir = replicated_volumes::record(other).map(|one| Path::new(&one.directory).join(one.name));
        if is_nested || replica_dir.is_some_and(|dir| overlaps(&dir)) {
            let name = other.metadata.name.as_deref().unwrap_or_default();
            return Err(format!(
                "{} overlaps the directory of PersistentVolume {name}: give the PVC another name",
                own.display()
            ));
        }
    }
    Ok(())
}

fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

fn value(field: &str, volume: &str, claim: &ObjectMeta) -> Option<String> {
    let notes = |which: &str| match which {
        ".PVC.Annotations" | ".PVC.annotations" => Some(claim.annotations.clone().unwrap_or_default()),
        ".PVC.Labels" | ".PVC.labels" => Some(claim.labels.clone().unwrap_or_default()),
        _ => None,
    };
    match field {
        ".PVName" => return Some(volume.to_owned()),
        ".PVC.Name" | ".PVC.name" => return claim.name.clone(),
        ".PVC.Namespace" | ".PVC.namespace" => return claim.namespace.clone(),
        ".PVC.UID" => return claim.uid.clone(),
        _ => {}
    }
    let (which, key) = match field.strip_prefix("index ") {
        Some(words) => words.trim().split_once(' ')?,
        None => field.rsplit_once('.')?,
    };
    notes(which)?.remove(key.trim().trim_matches(['"', '`']))
}

#[cfg(test)]
mod tests {
    use super::*;
    use objects::local_volumes::{PROVISIONED_BY, PROVISIONER};
    use objects::replicated_volumes::Replication;
    use serde_json::json;

    #[test]
    fn pattern_cannot_reach_other_pvcs_directories() {
        let annotations = json!({"a/b": "x", "way": "link/etc"});
        let meta = json!({"name": "data", "namespace": "shop", "labels": {"tier": "db"}, "annotations": annotations});
        let claim: ObjectMeta = serde_json::from_value(meta).unwrap();
        let ask = |pattern: &str, free| expand(pattern, "pvc-1", &claim, free);
        assert_eq!(ask("{{ .PVC.Namespace }}/{{ .PVC.Name }}", false).unwrap(), "shop/data");
        assert_eq!(ask("{{.PVC.Namespace}}/{{.PVC.Name}}/{{ .PVName }}/", false).unwrap(), "shop/data/pvc-1");
        assert_eq!(ask("{{ .PVC.Labels.tier }}/{{ index .PVC.Annotations \"a/b\" }}", true).unwrap(), "db/x");
        assert!(ask("{{ .PVC.Namespace }}/{{ .PVC.Name }}base", false).is_err());
        assert!(ask("{{ .PVC.Name }}", false).is_err());
        let through_links = "{{ .PVC.Namespace }}/{{ .PVC.Name }}/{{ .PVC.Annotations.way }}";
        assert!(ask(through_links, false).unwrap_err().contains("single directory name"));
        assert_eq!(ask(through_links, true).unwrap(), "shop/data/link/etc");
        for bad in ["../x", "", "{{ .PVC.Name", "{{ .Other }}", "a//b", "{{ .PVC.Labels.none }}"] {
            assert!(ask(bad, true).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_value_cannot_shorten_the_path_or_name_a_hidden_directory() {
        let expand_with = |suffix: &str, value: &str| {
            let meta = json!({"name": "data", "namespace": "shop", "annotations": {"a": value}});
            let pattern = format!("{}{suffix}", "{{ .PVC.Namespace }}/{{ .PVC.Name }}/");
            expand(&pattern, "pvc-1", &serde_json::from_value(meta).unwrap(), false)
        };
        assert!(expand_with("{{ .PVC.Annotations.a }}", "").is_err());
        assert!(expand_with("{{ .PVC.Annotations.a }}{{ .PVC.Annotations.a }}/", "").is_err());
        assert!(expand_with("{{ .PVC.Annotations.a }}", ".snapshots").is_err());
        assert_eq!(expand_with("{{ .PVC.Annotations.a }}db", "").unwrap(), "shop/data/db");
        assert_eq!(expand_with("db{{ .PVC.Annotations.a }}", ".old").unwrap(), "shop/data/db.old");
    }

    #[test]
    fn a_safe_pattern_does_not_overlap_another_volume_or_a_replica() {
        let volume = |node: &str, dir: &str| -> PersistentVolume {
            let annotations = json!({PROVISIONED_BY: PROVISIONER});
            let metadata = json!({"name": "pv", "labels": {NODE: node}, "annotations": annotations});
            let spec = json!({"local": {"path": dir}, "nodeAffinity": {}});
            serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
        };
        let class = |is_unsafe: &str| -> StorageClass {
            let parameters = json!({"pathPattern": "any", ALLOW_UNSAFE: is_unsafe});
            serde_json::from_value(json!({"provisioner": PROVISIONER, "parameters": parameters})).unwrap()
        };
        let record = Replication::new("pvc-2".into(), "/v/replicated".into(), 17000, 1, ["a", "b"]);
        let replicated = serde_json::from_value(replicated_volumes::placement_patch(&record)).unwrap();
        let others = [Arc::new(volume("a", "/v/shop/data/db")), Arc::new(replicated)];

        for dir in ["/v/shop/data", "/v/shop/data/db/link/etc", "/v/replicated/pvc-2"] {
            assert!(check_overlap(&class("false"), &volume("a", dir), &others).is_err(), "{dir}");
            check_overlap(&class("true"), &volume("a", dir), &others).unwrap();
        }
        for (node, dir) in [("a", "/v/shop/data/db"), ("a", "/v/replicated/data"), ("b", "/v/shop/data")] {
            check_overlap(&class("false"), &volume(node, dir), &others).unwrap();
        }
    }

    #[test]
    fn a_safe_pattern_cannot_name_a_replica() {
        let is_allowed = |name: &str| {
            let claim = serde_json::from_value(json!({"namespace": "replicated", "name": name})).unwrap();
            expand("{{ .PVC.Namespace }}/{{ .PVC.Name }}", "pvc-1", &claim, false).is_ok()
        };

        assert_eq!(["pvc-2", "volume-2", "data"].map(is_allowed), [false, false, true]);
    }
}
