//! The cluster-wide defaults and exemptions of Pod Security, from upstream's AdmissionConfiguration.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::PodSpec;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::policy::NamespacePolicy;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AdmissionFile {
    plugins: Option<Vec<Plugin>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Plugin {
    name: String,
    path: Option<PathBuf>,
    configuration: Option<Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PluginFile {
    defaults: Option<BTreeMap<String, String>>,
    exemptions: Option<Exemptions>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Exemptions {
    usernames: Option<Vec<String>>,
    namespaces: Option<Vec<String>>,
    runtime_classes: Option<Vec<String>>,
}

#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct PodSecurityConfiguration {
    pub(super) defaults: NamespacePolicy,
    exemptions: Exemptions,
}

impl PodSecurityConfiguration {
    /// `read` returns the text of the file that a plugin's `path` names.
    pub fn parse(text: &str, read: &dyn Fn(&Path) -> Result<String, String>) -> Result<Self, String> {
        let file: AdmissionFile = decode(document(text)?, "apiserver.", "AdmissionConfiguration")?;
        let mut plugins = file.plugins.unwrap_or_default();
        if let Some(other) = plugins.iter().find(|plugin| plugin.name != "PodSecurity") {
            return Err(format!("only the plugin PodSecurity can be configured: remove {}", other.name));
        }

        let content = match plugins.pop() {
            None => return Ok(Self::default()),
            Some(_) if !plugins.is_empty() => return Err("the plugin PodSecurity is listed twice".to_owned()),
            Some(Plugin { configuration: Some(content), .. }) => content,
            Some(Plugin { path: Some(path), .. }) => document(&read(&path)?)?,
            Some(_) => return Err("the plugin PodSecurity needs a configuration or a path".to_owned()),
        };

        let file: PluginFile = decode(content, "pod-security.admission.config.k8s.io/", "PodSecurityConfiguration")?;
        let defaults = NamespacePolicy::from_defaults(&file.defaults.unwrap_or_default())?;
        Ok(Self { defaults, exemptions: file.exemptions.unwrap_or_default() })
    }

    /// Why the pod is exempt, as upstream's audit annotation names it.
    pub(super) fn exemption(&self, namespace: &str, user: &str, spec: &PodSpec) -> Option<&'static str> {
        let candidates = [
            ("namespace", &self.exemptions.namespaces, Some(namespace)),
            ("user", &self.exemptions.usernames, Some(user)),
            ("runtimeClass", &self.exemptions.runtime_classes, spec.runtime_class_name.as_deref()),
        ];

        candidates.into_iter().find_map(|(reason, exempt, name)| {
            exempt.iter().flatten().any(|listed| Some(listed.as_str()) == name).then_some(reason)
        })
    }
}

fn document(text: &str) -> Result<Value, String> {
    objects::yaml::configuration(text).map_err(|error| error.to_string())
}

/// All versions of these kinds have the same fields.
fn decode<T: DeserializeOwned>(mut document: Value, version_prefix: &str, kind: &str) -> Result<T, String> {
    let mut take = |key| document.as_object_mut().and_then(|fields| fields.remove(key)).unwrap_or_default();
    let is_known = take("apiVersion").as_str().is_some_and(|version| version.starts_with(version_prefix));
    if take("kind") != kind || !is_known {
        return Err(format!("expected kind: {kind} with its apiVersion"));
    }

    serde_json::from_value(document).map_err(|error| format!("invalid {kind}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration\nplugins:\n- name: PodSecurity\n  path: p";

    fn parse(fields: &str) -> Result<PodSecurityConfiguration, String> {
        let header = "apiVersion: pod-security.admission.config.k8s.io/v1beta1\nkind: PodSecurityConfiguration";
        PodSecurityConfiguration::parse(FILE, &|_| Ok(format!("{header}\n{fields}")))
    }

    #[test]
    fn a_label_overrides_only_its_own_default() {
        let defaults =
            parse("defaults: {enforce: restricted, enforce-version: v1.30, warn: restricted}").unwrap().defaults;
        let labels = [("pod-security.kubernetes.io/enforce".to_owned(), "baseline".to_owned())];
        let (policy, _) = defaults.with_labels(&labels.into());

        assert_eq!(defaults.with_labels(&BTreeMap::new()).0, defaults);
        assert_eq!(policy.enforce.to_string(), "baseline:v1.30");
        assert_eq!(policy.warn.to_string(), "restricted:latest");
    }

    #[test]
    fn only_listed_names_are_exempt() {
        let configuration =
            parse("exemptions: {namespaces: [kube-system], usernames: [ci], runtimeClasses: }").unwrap();
        let exemption = |namespace, user| configuration.exemption(namespace, user, &PodSpec::default());

        assert_eq!(exemption("kube-system", "other"), Some("namespace"));
        assert_eq!(exemption("other", "ci"), Some("user"));
        assert_eq!(exemption("ci", "kube-system"), None);
    }

    #[test]
    fn a_mistake_is_an_error() {
        assert!(parse("defaults: {enforce: Baseline}").unwrap_err().contains("defaults.enforce"));
        assert!(parse("defaults: {enforced: baseline}").unwrap_err().contains("defaults.enforced"));
        assert!(parse("default: {enforce: baseline}").unwrap_err().contains("`default`"));

        let other =
            PodSecurityConfiguration::parse(&FILE.replace("PodSecurity", "EventRateLimit"), &|_| Ok(String::new()));
        assert!(other.unwrap_err().contains("remove EventRateLimit"));
    }
}
