//! The kustomization file format and its parser.

use std::collections::BTreeMap;

use objects::yaml;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::field_spec::FieldSpec;
use crate::error::{Result, local_error};

pub(super) type StringMap = BTreeMap<String, String>;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Kustomization {
    api_version: String,
    kind: String,
    #[serde(rename = "metadata")]
    _metadata: IgnoredAny,
    /// `path` names a file with schemas of custom resources. Other keys select a schema that upstream has built in.
    pub(super) openapi: StringMap,
    pub(super) resources: Vec<String>,
    bases: Vec<String>,
    pub(super) components: Vec<String>,
    pub(super) crds: Vec<String>,
    pub(super) configurations: Vec<String>,
    pub(super) namespace: String,
    pub(super) name_prefix: String,
    pub(super) name_suffix: String,
    pub(super) labels: Vec<Label>,
    pub(super) common_labels: StringMap,
    pub(super) common_annotations: StringMap,
    pub(super) patches: Vec<Patch>,
    pub(super) patches_strategic_merge: Vec<String>,
    #[serde(alias = "patchesJSON6902")]
    pub(super) patches_json6902: Vec<Patch>,
    pub(super) images: Vec<Image>,
    image_tags: Vec<Image>,
    pub(super) replicas: Vec<Replicas>,
    pub(super) replacements: Vec<Replacement>,
    pub(super) vars: Vec<Variable>,
    pub(super) config_map_generator: Vec<Generator>,
    pub(super) secret_generator: Vec<Generator>,
    pub(super) generator_options: GeneratorOptions,
    pub(super) sort_options: Option<SortOptions>,
    pub(super) build_metadata: Vec<String>,
    helm_globals: Option<IgnoredAny>,
    helm_charts: Vec<IgnoredAny>,
    helm_chart_inflation_generator: Vec<IgnoredAny>,
    pub(super) generators: Vec<String>,
    pub(super) transformers: Vec<String>,
    validators: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Label {
    pub(super) pairs: StringMap,
    pub(super) include_selectors: bool,
    pub(super) include_templates: bool,
    pub(super) include_volume_claim_templates: bool,
    pub(super) fields: Vec<FieldSpec>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Patch {
    pub(super) path: String,
    pub(super) patch: String,
    pub(super) target: Option<Selector>,
    pub(super) options: PatchOptions,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct PatchOptions {
    pub(super) allow_name_change: bool,
    pub(super) allow_kind_change: bool,
}

/// Selects objects by regular expressions and label selectors.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Selector {
    pub(super) group: String,
    pub(super) version: String,
    pub(super) kind: String,
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) label_selector: String,
    pub(super) annotation_selector: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Image {
    pub(super) name: String,
    pub(super) new_name: String,
    pub(super) new_tag: String,
    pub(super) tag_suffix: String,
    pub(super) digest: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Replicas {
    pub(super) name: String,
    pub(super) count: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Replacement {
    /// A file of replacements, which excludes the other fields.
    pub(super) path: String,
    pub(super) source: Option<Source>,
    pub(super) source_value: Option<String>,
    pub(super) targets: Vec<Target>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Source {
    pub(super) group: String,
    pub(super) version: String,
    pub(super) kind: String,
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) field_path: String,
    pub(super) options: FieldOptions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Target {
    pub(super) select: Option<Selector>,
    pub(super) reject: Vec<Selector>,
    pub(super) field_paths: Vec<String>,
    pub(super) options: FieldOptions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct FieldOptions {
    pub(super) delimiter: String,
    pub(super) index: i64,
    pub(super) create: bool,
    /// Accepted and ignored, as upstream does.
    #[serde(rename = "encoding")]
    _encoding: IgnoredAny,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Variable {
    pub(super) name: String,
    #[serde(alias = "objRef")]
    pub(super) objref: ObjectReference,
    #[serde(alias = "fieldRef")]
    pub(super) fieldref: FieldReference,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct ObjectReference {
    pub(super) api_version: String,
    pub(super) group: String,
    pub(super) version: String,
    pub(super) kind: String,
    pub(super) name: String,
    pub(super) namespace: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct FieldReference {
    #[serde(rename = "fieldPath", alias = "fieldpath")]
    pub(super) path: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Generator {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) behavior: String,
    pub(super) literals: Vec<String>,
    pub(super) files: Vec<String>,
    pub(super) envs: Vec<String>,
    pub(super) env: String,
    pub(super) options: GeneratorOptions,
    /// Only valid for Secrets.
    #[serde(rename = "type")]
    pub(super) secret_type: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct GeneratorOptions {
    pub(super) labels: StringMap,
    pub(super) annotations: StringMap,
    pub(super) disable_name_suffix_hash: bool,
    pub(super) immutable: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct SortOptions {
    pub(super) order: String,
    pub(super) legacy_sort_options: Option<LegacySortOptions>,
}

/// The kinds that are sorted first and last.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct LegacySortOptions {
    pub(super) order_first: Vec<String>,
    pub(super) order_last: Vec<String>,
}

impl Kustomization {
    /// `file` is used in error messages.
    pub(super) fn read(text: &[u8], file: &str) -> Result<Self> {
        let wrong = |error: yaml::Error| local_error(format!("{file}: {error}"));
        let text = yaml::text(text).map_err(wrong)?;
        let mut found: Self = yaml::configuration_in_any_case(&text).map_err(wrong)?;
        // An empty list counts as content.
        if !yaml::single(&text).map_err(wrong)?.is_some_and(|document| has_content(&document)) {
            return Err(local_error(format!("{file}: kustomization.yaml is empty")));
        }
        found.check().map_err(|error| error.context(file))?;
        found.resources.append(&mut found.bases);
        found.images.append(&mut found.image_tags);
        for generator in found.config_map_generator.iter_mut().chain(&mut found.secret_generator) {
            if !generator.env.is_empty() {
                generator.envs.push(std::mem::take(&mut generator.env));
            }
        }
        Ok(found)
    }

    pub(super) fn is_component(&self) -> bool {
        self.kind == "Component"
    }

    fn check(&self) -> Result<()> {
        let version = if self.is_component() { "v1alpha1" } else { "v1beta1" };
        if !["", "Kustomization", "Component"].contains(&self.kind.as_str()) {
            return Err(local_error("kind should be Kustomization or Component"));
        }
        if !self.api_version.is_empty() && self.api_version != format!("kustomize.config.k8s.io/{version}") {
            let kind = if self.is_component() { "Component" } else { "Kustomization" };
            return Err(local_error(format!("apiVersion for {kind} should be kustomize.config.k8s.io/{version}")));
        }
        if let Some(typed) = self.config_map_generator.iter().find(|generator| !generator.secret_type.is_empty()) {
            return Err(local_error(format!(
                "configMapGenerator {}: type is only valid in secretGenerator",
                typed.name
            )));
        }
        self.reject_unsupported()
    }

    /// Rejects features that would run external programs.
    fn reject_unsupported(&self) -> Result<()> {
        if self.helm_globals.is_some()
            || !self.helm_charts.is_empty()
            || !self.helm_chart_inflation_generator.is_empty()
        {
            return Err(local_error(
                "Helm charts are not supported: write the output of `helm template` to a file and list it \
                 under resources",
            ));
        }
        if !self.validators.is_empty() {
            return Err(local_error(
                "validators use Kustomize plugins, which are not supported: run `kustomize build DIR | rk \
                 kubectl apply -f -` instead",
            ));
        }
        Ok(())
    }
}

fn has_content(document: &yaml::Node<'_>) -> bool {
    let members = document.members().unwrap_or_default();
    members.iter().any(|(name, member)| !["apiVersion", "kind"].contains(name) && !member.is_null())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault(text: &str) -> String {
        Kustomization::read(text.as_bytes(), "k.yaml").unwrap_err().to_string()
    }

    #[test]
    fn accepts_common_file_variations() {
        let text = "\u{feff}bases: [a]\r\nresources:\r\n- b\r\nimageTags: [{name: x, newTag: 1.10}]\r\nconfigMapGenerator:\r\n- name: c\r\n  env: e\r\ncommonLabels: {on: yes}\r\n";
        let found = Kustomization::read(text.as_bytes(), "k.yaml").unwrap();
        assert_eq!(found.resources, ["b", "a"]);
        assert_eq!(found.images[0].new_tag, "1.10");
        assert_eq!(found.config_map_generator[0].envs, ["e"]);
        assert_eq!(found.common_labels["on"], "yes");
        let found = Kustomization::read(b"nameprefix: a-\nIMAGES: [{name: x, newtag: 1}]\n", "k.yaml").unwrap();
        assert_eq!((found.name_prefix.as_str(), found.images[0].new_tag.as_str()), ("a-", "1"), "as Go reads names");
    }

    #[test]
    fn errors_name_file_and_line() {
        let unknown = fault("resources: [a]\nprefix: b\n");
        assert!(unknown.starts_with("error: k.yaml: line 2: unknown field `prefix`"), "{unknown}");
        let unknown = fault("images:\n- name: a\n  tag: b\n");
        assert!(unknown.starts_with("error: k.yaml: line 3: images[0]: unknown field `tag`"), "{unknown}");
        assert_eq!(fault("kind: Kustomization\nresources:\n"), "error: k.yaml: kustomization.yaml is empty");
        assert!(Kustomization::read(b"resources: []", "k.yaml").is_ok());
        assert_eq!(
            fault("apiVersion: v1\nresources: [a]\n"),
            "error: k.yaml: apiVersion for Kustomization should be kustomize.config.k8s.io/v1beta1"
        );
    }

    #[test]
    fn rejects_helm_charts_and_plugins() {
        assert!(fault("helmCharts: [{name: a}]").contains("`helm template`"));
        assert!(fault("validators: [a.yaml]").contains("`kustomize build DIR | rk kubectl apply -f -`"));
    }
}
