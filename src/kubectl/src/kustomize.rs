//! `kubectl kustomize` and the `-k` flag: builds objects from a kustomization directory, with the same results as
//! upstream Kustomize.
//!
//! [`loader`] reads the files and [`build`] processes them. The other modules do no I/O. Objects are unordered JSON,
//! and [`objects::yaml::emit`] serializes them as upstream does. Nothing is fetched from the network and no programs
//! are run.

mod build;
mod builtins;
mod crds;
mod embedded_json;
mod field_spec;
mod generate;
pub(crate) mod hash;
mod images;
mod kustomization;
mod loader;
mod merge;
mod merge_schema;
mod names;
mod order;
mod patches;
mod paths;
mod read;
mod references;
mod replacements;
mod resource;
mod select;
mod transformer_config;
mod variables;

use objects::yaml;
use serde_json::{Map, Value};

use crate::cli::flags::Args;
use crate::error::{Result, local_error};
use crate::printers::output::print_text;
use build::{Accumulator, Build};
use kustomization::Kustomization;
use loader::{KustomizationDir, LoadLimits};
use resource::Resource;

const ORIGIN: &str = "config.kubernetes.io/origin";
const CHANGES: &str = "alpha.config.kubernetes.io/transformations";
/// Marks objects that are meant for other tools and are omitted from the output.
const LOCAL: &str = "config.kubernetes.io/local-config";
/// The Kustomize release whose behavior is implemented.
const MANAGER: &str = "kustomize-v5.8.1";

/// The options from the flags of `kubectl kustomize`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BuildOptions {
    /// Allows reading files outside the kustomization directory.
    unrestricted: bool,
    /// Keeps the objects in input order.
    keep_order: bool,
    managed_by_label: bool,
}

/// `kubectl kustomize`.
pub(crate) fn run(args: &Args) -> Result<()> {
    let dir = match args.words.as_slice() {
        [] => ".",
        [dir] => dir.as_str(),
        _ => return Err(local_error("specify one path to kustomization.yaml")),
    };
    let options = BuildOptions {
        unrestricted: match args.text("load-restrictor").unwrap_or("LoadRestrictionsRootOnly") {
            "LoadRestrictionsRootOnly" | "rootOnly" => false,
            "LoadRestrictionsNone" | "none" => true,
            other => {
                return Err(local_error(format!(
                    "illegal flag value --load-restrictor {other}; legal values: [LoadRestrictionsRootOnly LoadRestrictionsNone]"
                )));
            }
        },
        keep_order: match args.text("reorder").unwrap_or("legacy") {
            "legacy" => false,
            "none" => true,
            other => {
                return Err(local_error(format!("illegal flag value --reorder {other}; legal values: [legacy none]")));
            }
        },
        managed_by_label: args.on("enable-managedby-label"),
    };
    let text = objects(dir, options)?.iter().map(yaml::emit::write).collect::<Vec<_>>().join("---\n");
    match args.text("output").filter(|path| !path.is_empty()) {
        Some(path) => std::fs::write(path, text).map_err(|error| local_error(format!("{path}: {error}"))),
        None => print_text(&text),
    }
}

/// Builds the kustomization in a directory.
pub(crate) fn objects(dir: &str, options: BuildOptions) -> Result<Vec<Value>> {
    let disk = LoadLimits::new(options.unrestricted);
    let dir = KustomizationDir::root(dir, &disk)?;
    let (text, name) = dir.kustomization()?;
    let file = Kustomization::read(&text, &dir.shown(name))?;
    if file.is_component() {
        return Err(local_error(format!(
            "{}: a Component cannot be built by itself; list it under components in another kustomization",
            dir.shown(name)
        )));
    }
    let is_requested = |what: &str| file.build_metadata.iter().any(|requested| requested == what);
    if let Some(unknown) = file.build_metadata.iter().find(|requested| {
        !["originAnnotations", "transformerAnnotations", "managedByLabel"].contains(&requested.as_str())
    }) {
        return Err(local_error(format!("{}: unknown buildMetadata option {unknown}", dir.shown(name))));
    }
    let build = Build::new(!file.build_metadata.is_empty());
    let Accumulator { mut resources, rules, variables } = build.run(&dir, &file, name, "", Accumulator::empty())?;
    for resource in resources.iter_mut().filter(|resource| resource.hashed) {
        resource.record_id();
        let name = format!("{}-{}", resource.name(), hash::content_hash(&resource.object));
        resource.set("name", name);
    }
    references::update(&mut resources, &rules.name_reference)?;
    variables::resolve(&mut resources, &variables, &rules.var_reference)?;
    resources.retain(|resource| {
        let is_local = field_spec::scalar_text(&resource.object["metadata"]["annotations"][LOCAL]);
        is_local.is_none_or(|is_local| is_local == "false")
    });
    order::sort(&mut resources, file.sort_options.as_ref(), options.keep_order)?;
    for resource in &mut resources {
        finish(resource, is_requested("originAnnotations"), is_requested("transformerAnnotations"));
        if options.managed_by_label || is_requested("managedByLabel") {
            add_managed_by_label(resource);
        }
    }
    Ok(resources.into_iter().map(|resource| resource.object).collect())
}

/// Converts annotation values to strings, and replaces Kustomize's internal annotations.
fn finish(resource: &mut Resource, has_origin: bool, has_changes: bool) {
    let (origin, changes) = (std::mem::take(&mut resource.origin), std::mem::take(&mut resource.changes));
    let Some(metadata) = resource.metadata() else { return };
    let mut annotations = match metadata.remove("annotations") {
        Some(Value::Object(annotations)) => annotations,
        _ => Map::new(),
    };
    annotations
        .retain(|name, _| !name.starts_with("internal.config.kubernetes.io/") && name != ORIGIN && name != CHANGES);
    for value in annotations.values_mut() {
        if let Some(text) = field_spec::scalar_text(value) {
            *value = text.into();
        }
    }
    for (name, text, is_requested) in [(ORIGIN, origin, has_origin), (CHANGES, changes, has_changes)] {
        if is_requested && !text.is_empty() {
            annotations.insert(name.to_owned(), text.into());
        }
    }
    if !annotations.is_empty() {
        metadata.insert("annotations".to_owned(), annotations.into());
    }
}

fn add_managed_by_label(resource: &mut Resource) {
    if let Some(metadata) = resource.metadata() {
        let labels = metadata.entry("labels").or_insert(Value::Null);
        if labels.is_null() {
            *labels = Value::Object(Map::new());
        }
        if let Some(labels) = labels.as_object_mut() {
            labels.insert("app.kubernetes.io/managed-by".to_owned(), MANAGER.into());
        }
    }
}

/// Tests of whole kustomizations: the samples in `samples/kustomize`, whose `expected.yaml` comes from upstream
/// Kustomize, and invalid ones.
#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    fn written(folder: &Path, wishes: BuildOptions) -> Result<String> {
        let found = objects(&folder.display().to_string(), wishes)?;
        Ok(found.iter().map(yaml::emit::write).collect::<Vec<_>>().join("---\n"))
    }

    #[test]
    fn samples_match_upstream_output() {
        let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("samples/kustomize");
        for (sample, folder) in [
            ("shop", "shop/over"),
            ("moved", "moved"),
            ("generated", "generated"),
            ("replaced", "replaced"),
            ("patched", "patched"),
            ("schemas", "schemas"),
            ("twice", "twice"),
            ("builtins", "builtins"),
            ("configured-overlay", "configured-overlay"),
            ("configured", "configured"),
            ("empty-source", "empty-source"),
        ] {
            let expected = fs::read_to_string(samples.join(sample).join("expected.yaml")).unwrap();
            let got = written(&samples.join(folder), BuildOptions::default()).unwrap();
            assert_eq!(got, expected, "{sample}");
        }
    }

    /// Writes the files and builds the kustomization in `folder`.
    fn built(files: &[(&str, &str)], folder: &str, wishes: BuildOptions) -> Result<String> {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        written(&root.path().join(folder), wishes)
    }

    fn fault(files: &[(&str, &str)], folder: &str) -> String {
        built(files, folder, BuildOptions::default()).unwrap_err().to_string()
    }

    const MAP: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n";

    #[test]
    fn load_restrictor_confines_files_to_the_directory() {
        let files = [("k/kustomization.yml", "resources: [../map.yaml]"), ("map.yaml", MAP)];
        let refused = fault(&files, "k");
        assert!(refused.contains("security; file '") && refused.contains("--load-restrictor"), "{refused}");
        let free = BuildOptions { unrestricted: true, ..BuildOptions::default() };
        assert!(built(&files, "k", free).unwrap().contains("name: a"));
    }

    #[test]
    fn reports_cycles_and_duplicates() {
        let circle = [("a/Kustomization", "resources: [../b]"), ("b/kustomization.yaml", "resources: [../a]")];
        assert!(fault(&circle, "a").contains("cycle detected: candidate root '"));
        let twice = [("kustomization.yaml", "resources: [a.yaml, b.yaml]"), ("a.yaml", MAP), ("b.yaml", MAP)];
        let fault = fault(&twice, "");
        assert!(fault.ends_with("already registered id: ConfigMap.v1.[noGrp]/a.[noNs]"), "{fault}");
    }

    #[test]
    fn rejects_remote_resources() {
        for path in ["https://example.com/a.yaml", "github.com/example/app//deploy?ref=v1"] {
            let kustomization = format!("resources: ['{path}']");
            let refused = fault(&[("kustomization.yaml", kustomization.as_str())], "");
            assert!(refused.contains("remote resources are not supported") && refused.contains(path), "{refused}");
        }
        assert!(
            objects("github.com/example/app", BuildOptions::default()).unwrap_err().to_string().contains("`git clone`")
        );
    }

    #[test]
    fn requires_exactly_one_kustomization_file() {
        let missing = fault(&[("a.yaml", MAP)], "");
        assert!(missing.starts_with("error: unable to find one of 'kustomization.yaml'"), "{missing}");
        let both = [("kustomization.yaml", "resources: [a]"), ("Kustomization", "resources: [a]")];
        assert!(fault(&both, "").contains("Found multiple kustomization files"));
        let part = [("kustomization.yaml", "components: [c]"), ("c/kustomization.yaml", "namePrefix: a-")];
        assert!(fault(&part, "").contains("expected kind 'Component'"));
    }

    #[test]
    fn reports_patch_without_a_match() {
        let patch = "resources: [a.yaml]\npatches:\n- patch: |\n    apiVersion: v1\n    kind: ConfigMap\n    metadata: {name: b}\n";
        let fault = fault(&[("kustomization.yaml", patch), ("a.yaml", MAP)], "");
        assert!(
            fault.ends_with("no resource matches strategic merge patch \"ConfigMap.v1.[noGrp]/b.[noNs]\""),
            "{fault}"
        );
    }

    #[test]
    fn configurations_add_field_specs() {
        let kustomization = "resources: [a.yaml]\nnamePrefix: p-\nconfigurations: [rules.yaml]\n";
        let rules =
            "nameReference:\n- kind: ConfigMap\n  version: v1\n  fieldSpecs:\n  - {kind: Foo, path: spec/map}\n";
        let objects = format!("{MAP}---\napiVersion: x.io/v1\nkind: Foo\nmetadata: {{name: f}}\nspec: {{map: a}}\n");
        let files = [("kustomization.yaml", kustomization), ("rules.yaml", rules), ("a.yaml", objects.as_str())];
        assert!(built(&files, "", BuildOptions::default()).unwrap().ends_with("spec:\n  map: p-a\n"));
    }

    #[test]
    fn rejects_null_and_empty_collections_as_replacement_source() {
        let kustomization = "resources: [a.yaml]\nreplacements:\n- source: {kind: ConfigMap, fieldPath: data}\n  \
                             targets: [{select: {kind: ConfigMap}}]\n";
        for value in ["null", "{}", "[]"] {
            let map = format!("{MAP}data: {value}\n");
            let error = fault(&[("kustomization.yaml", kustomization), ("a.yaml", map.as_str())], "");
            assert!(error.contains("fieldPath `data` is missing"), "{error}");
        }
    }

    #[test]
    fn rejects_external_plugins() {
        for kustomization in ["generators: [p.yaml]", "transformers: [p.yaml]"] {
            let plugin = "apiVersion: x.io/v1\nkind: LabelTransformer\nmetadata: {name: p}\n";
            let error = fault(&[("kustomization.yaml", kustomization), ("p.yaml", plugin)], "");
            assert!(error.contains("`kustomize build DIR | rk kubectl apply -f -`"), "{error}");
        }
    }

    #[test]
    fn limits_exponential_replacements() {
        let double = "- source: {kind: ConfigMap, fieldPath: data.a}\n  targets:\n  - select: {kind: ConfigMap}\n    \
                  fieldPaths: [data.a]\n    options: {delimiter: '-', index: -1}\n";
        let kustomization = |times: usize| format!("resources: [a.yaml]\nreplacements:\n{}", double.repeat(times));
        let text = "x".repeat(4096);
        let map = format!("{MAP}data: {{a: {text}}}\n");
        let files = |kustomization: &str| {
            built(&[("kustomization.yaml", kustomization), ("a.yaml", map.as_str())], "", BuildOptions::default())
        };
        assert!(files(&kustomization(2)).unwrap().contains(&[text.as_str(); 4].join("-")));
        let refused = files(&kustomization(60)).unwrap_err().to_string();
        assert!(refused.ends_with("the total output of all replacements exceeds 67108864 bytes"), "{refused}");
    }
}
