//! Kustomize's builtin plugins: the objects with `apiVersion: builtin` under `generators` and `transformers`.

use objects::yaml;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::build::{scale, set_metadata_map};
use super::field_spec::FieldSpec;
use super::kustomization::{Generator, GeneratorOptions, Image, Patch, Replacement, Replicas, Selector, StringMap};
use super::loader::KustomizationDir;
use super::names::{self, Affix, NamespaceOptions, Subjects};
use super::patches::{self, PatchContext};
use super::resource::{Resource, text};
use super::{generate, images, replacements};
use crate::error::{Error, Result, local_error};

/// The fields of all transformers. As upstream, unknown fields are ignored.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Config {
    field_specs: Vec<FieldSpec>,
    unset_only: bool,
    set_role_binding_subjects: String,
    prefix: String,
    suffix: String,
    labels: StringMap,
    annotations: StringMap,
    image_tag: Image,
    replica: Replicas,
    replacements: Vec<Replacement>,
    paths: Vec<String>,
    patches: String,
    path: String,
    json_op: String,
    target: Option<Selector>,
}

fn unsupported(plugin: &Resource) -> Error {
    local_error(format!(
        "the Kustomize plugin {} is not supported: run `kustomize build DIR | rk kubectl apply -f -` instead",
        plugin.id()
    ))
}

/// Returns the kind of a builtin plugin. Other plugins are external programs.
pub(super) fn kind(plugin: &Resource) -> Result<&str> {
    if text(&plugin.object, "/apiVersion") == "builtin" {
        Ok(text(&plugin.object, "/kind"))
    } else {
        Err(unsupported(plugin))
    }
}

/// Decodes the fields other than `apiVersion`, `kind` and `metadata`.
fn decode<T: DeserializeOwned + Default>(plugin: &Resource) -> Result<T> {
    let mut fields = plugin.object.as_object().cloned().unwrap_or_default();
    fields.retain(|name, _| !["apiVersion", "kind", "metadata"].contains(&name.as_str()));
    yaml::configuration_in_any_case(&Value::Object(fields).to_string())
        .map_err(|error| local_error(format!("{}: {error}", plugin.id())))
}

pub(super) fn run_generator(plugin: &Resource, dir: &KustomizationDir<'_>) -> Result<Resource> {
    let generated = match kind(plugin)? {
        "ConfigMapGenerator" => "ConfigMap",
        "SecretGenerator" => "Secret",
        _ => return Err(unsupported(plugin)),
    };
    let mut generator: Generator = decode(plugin)?;
    if generator.name.is_empty() {
        plugin.name().clone_into(&mut generator.name);
    }
    if generator.namespace.is_empty() {
        plugin.namespace().clone_into(&mut generator.namespace);
    }
    generate::make(generated, &generator, &GeneratorOptions::default(), dir)
}

pub(super) fn run_transformer(
    plugin: &Resource,
    resources: &mut Vec<Resource>,
    context: &PatchContext<'_>,
) -> Result<()> {
    let kind = kind(plugin)?;
    let config: Config = decode(plugin)?;
    let specs = config.field_specs.as_slice();
    match kind {
        "NamespaceTransformer" => {
            let subjects = match config.set_role_binding_subjects.as_str() {
                "" | "defaultOnly" => Subjects::DefaultOnly,
                "allServiceAccounts" => Subjects::AllServiceAccounts,
                "none" => Subjects::None,
                other => {
                    return Err(local_error(format!(
                        "invalid value {other:?} for setRoleBindingSubjects: use defaultOnly, allServiceAccounts or none"
                    )));
                }
            };
            if plugin.namespace().is_empty() {
                return Ok(());
            }
            let options = NamespaceOptions { unset_only: config.unset_only, subjects };
            names::move_to(resources, plugin.namespace(), specs, options)
        }
        "PrefixTransformer" | "SuffixTransformer" | "PrefixSuffixTransformer" => {
            if plugin.object["fieldSpecs"].is_null() {
                return Err(local_error(format!("{}: fieldSpecs is required", plugin.id())));
            }
            if kind != "SuffixTransformer" && !config.prefix.is_empty() {
                names::rename(resources, Affix::Prefix, &config.prefix, specs)?;
            }
            if kind != "PrefixTransformer" && !config.suffix.is_empty() {
                names::rename(resources, Affix::Suffix, &config.suffix, specs)?;
            }
            Ok(())
        }
        "LabelTransformer" => set_metadata_map(resources, &config.labels, specs),
        "AnnotationsTransformer" => set_metadata_map(resources, &config.annotations, specs),
        "ImageTagTransformer" => images::change(resources, &config.image_tag, specs),
        "ReplicaCountTransformer" => scale(resources, &config.replica, specs),
        "ReplacementTransformer" => {
            config.replacements.iter().try_for_each(|entry| replacements::apply(resources, entry, context.directory))
        }
        "PatchTransformer" => patches::apply(resources, &decode::<Patch>(plugin)?, context),
        "PatchJson6902Transformer" => {
            let patch = Patch { path: config.path, patch: config.json_op, target: config.target, ..Patch::default() };
            patches::apply_json(resources, &patch, context)
        }
        "PatchStrategicMergeTransformer" => {
            let inline = Some(&config.patches).filter(|patches| !patches.is_empty());
            if config.paths.is_empty() && inline.is_none() {
                return Err(local_error(format!("{}: empty file path and empty patch content", plugin.id())));
            }
            config.paths.iter().chain(inline).try_for_each(|patch| patches::apply_merge(resources, patch, context))
        }
        _ => Err(unsupported(plugin)),
    }
}
