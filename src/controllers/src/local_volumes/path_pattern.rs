//! Expands a StorageClass's `pathPattern` from the PVC's name, namespace, labels and annotations, like k3s's
//! provisioner. Only these fields of Go's template syntax are supported.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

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
    Ok(path)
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
}
