//! AppArmor profiles of containers, from the `appArmorProfile` field or the deprecated annotations.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod, PodSpec};

use crate::field::Path;
use crate::warnings::MAX_WARNINGS;

/// Prefix of the annotation key. The container name follows.
pub const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
const DEPRECATION_WARNING: &str = "deprecated since v1.30; use the \"appArmorProfile\" field instead";
const MAX_PATH_LEN: usize = 4095;

type Annotations = BTreeMap<String, String>;

/// Converts an annotation value to a profile. Returns `None` if the value is invalid.
fn field(annotation: &str) -> Option<AppArmorProfile> {
    let profile = |kind: &str, name: Option<&str>| AppArmorProfile {
        type_: kind.to_owned(),
        localhost_profile: name.map(str::to_owned),
    };
    match annotation {
        "unconfined" => Some(profile("Unconfined", None)),
        "runtime/default" => Some(profile("RuntimeDefault", None)),
        _ => {
            let name = annotation.strip_prefix("localhost/")?;
            let is_name = !name.is_empty() && name.trim() == name && name.len() <= MAX_PATH_LEN;
            is_name.then(|| profile("Localhost", Some(name)))
        }
    }
}

fn container_profile(container: &Container) -> Option<&AppArmorProfile> {
    container.security_context.as_ref()?.app_armor_profile.as_ref()
}

fn pod_profile(spec: &PodSpec) -> Option<&AppArmorProfile> {
    spec.security_context.as_ref()?.app_armor_profile.as_ref()
}

/// The container's effective profile. Pods created by older releases may have only the annotation.
pub fn profile(pod: &Pod, container: &Container) -> Option<AppArmorProfile> {
    let annotated = || field(pod.metadata.annotations.as_ref()?.get(&format!("{ANNOTATION}{}", container.name))?);
    container_profile(container).cloned().or_else(annotated).or_else(|| pod_profile(pod.spec.as_ref()?).cloned())
}

/// If the container's annotation is not reflected in the fields, returns its key and the equivalent profile.
fn unsynced_annotation(
    container: &Container,
    pod_level: Option<&AppArmorProfile>,
    annotations: &Annotations,
) -> Option<(String, Option<AppArmorProfile>)> {
    if container_profile(container).is_some() {
        return None;
    }
    let key = format!("{ANNOTATION}{}", container.name);
    let field = field(annotations.get(&key)?);
    let is_said = field.is_some() && field.as_ref() == pod_level;
    (!is_said).then_some((key, field))
}

/// Copies a new pod's annotations into the fields. Returns the warnings for the client.
pub(crate) fn synchronise(pod: &mut Pod) -> Vec<String> {
    let (Some(annotations), Some(spec)) = (&pod.metadata.annotations, &mut pod.spec) else { return Vec::new() };
    if spec.os.as_ref().is_some_and(|os| os.name == "windows") {
        return Vec::new();
    }
    let (whole, mut warnings) = (pod_profile(spec).cloned(), Vec::new());
    for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        let Some((key, field)) = unsynced_annotation(container, whole.as_ref(), annotations) else { continue };
        if field.is_some() {
            container.security_context.get_or_insert_default().app_armor_profile = field;
        }
        if warnings.len() < MAX_WARNINGS {
            warnings.push(format!("{}: {DEPRECATION_WARNING}", Path::root("metadata.annotations").key(&key)));
        }
    }
    warnings
}

/// Deprecation warnings for a pod template, which is not modified.
pub(crate) fn deprecation_warnings(path: &Path<'_>, spec: &PodSpec, annotations: &Annotations) -> Vec<String> {
    let place = path.child("metadata.annotations");
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let keys = containers
        .filter_map(|container| unsynced_annotation(container, pod_profile(spec), annotations).map(|(key, _)| key));
    keys.take(MAX_WARNINGS).map(|key| format!("{}: {DEPRECATION_WARNING}", place.key(&key))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// A pod with this annotation for container `c`, a pod-level profile and a container profile.
    fn pod(annotation: &str, pod_level: Value, own: Value) -> Pod {
        let mut annotations = json!({"other": "x"});
        if !annotation.is_empty() {
            annotations[format!("{ANNOTATION}c")] = annotation.into();
        }
        serde_json::from_value(json!({"metadata": {"annotations": annotations}, "spec": {
            "securityContext": {"appArmorProfile": pod_level},
            "containers": [{"name": "c", "securityContext": {"appArmorProfile": own}}]}}))
        .unwrap()
    }

    fn kind(kind: &str) -> Value {
        json!({"type": kind})
    }

    fn asked(pod: &Pod) -> Option<String> {
        profile(pod, &pod.spec.as_ref().unwrap().containers[0]).map(|profile| profile.type_)
    }

    #[test]
    fn container_field_overrides_annotation_overrides_pod_field() {
        let asked = |annotation, pod_level, own| asked(&pod(annotation, pod_level, own));
        assert_eq!(asked("", Value::Null, Value::Null), None);
        assert_eq!(asked("unconfined", kind("RuntimeDefault"), Value::Null).unwrap(), "Unconfined");
        assert_eq!(asked("unconfined", Value::Null, kind("RuntimeDefault")).unwrap(), "RuntimeDefault");
        for nonsense in ["docker/default", "localhost/", "localhost/ a"] {
            assert_eq!(asked(nonsense, kind("RuntimeDefault"), Value::Null).unwrap(), "RuntimeDefault");
        }
    }

    #[test]
    fn new_pod_gets_field_from_annotation_with_warning() {
        let made = |annotation, pod_level| {
            let mut pod = pod(annotation, pod_level, Value::Null);
            let warnings = synchronise(&mut pod);
            (warnings, container_profile(&pod.spec.unwrap().containers[0]).cloned())
        };
        let (warnings, profile) = made("localhost/web", kind("RuntimeDefault"));
        assert_eq!(warnings, [format!("metadata.annotations[{ANNOTATION}c]: {DEPRECATION_WARNING}")]);
        assert_eq!(profile.unwrap().localhost_profile.unwrap(), "web");
        assert_eq!(made("runtime/default", kind("RuntimeDefault")), (Vec::new(), None), "the pod's field says it");
        let (warnings, profile) = made("nonsense", Value::Null);
        assert_eq!((warnings.len(), profile), (1, None));
    }

    #[test]
    fn template_gets_warning_and_is_unchanged() {
        let pod = pod("unconfined", Value::Null, Value::Null);
        let (spec, annotations) = (pod.spec.unwrap(), pod.metadata.annotations.unwrap());
        let warnings = deprecation_warnings(&Path::root("spec.template"), &spec, &annotations);
        assert_eq!(warnings, [format!("spec.template.metadata.annotations[{ANNOTATION}c]: {DEPRECATION_WARNING}")]);
    }
}
