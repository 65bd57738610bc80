//! Builds a kustomization: accumulates its resources, then runs the generators and transformers in Kustomize's order.

use std::cell::RefCell;
use std::rc::Rc;

use objects::yaml;
use serde_json::{Map, Value};

use super::field_spec::{FieldSpec, scalar_text};
use super::kustomization::{Kustomization, Label, Replicas, StringMap, Variable};
use super::loader::{KustomizationDir, is_remote, remote_error};
use super::names::{self, Affix, NamespaceOptions};
use super::patches::{self, PatchContext};
use super::resource::{Behavior, Resource, check};
use super::transformer_config::{TransformerConfig, add, add_all};
use super::{builtins, crds, generate, images, read, replacements, variables};
use crate::error::{Result, local_error};

/// The resources, field specs and variables accumulated so far.
pub(super) struct Accumulator {
    pub(super) resources: Vec<Resource>,
    pub(super) rules: TransformerConfig,
    pub(super) variables: Vec<Variable>,
}

impl Accumulator {
    pub(super) fn empty() -> Self {
        Self { resources: Vec::new(), rules: TransformerConfig::default(), variables: Vec::new() }
    }
}

pub(super) struct Build {
    /// Whether to record origin and transformer annotations.
    track_origin: bool,
    /// The OpenAPI schemas of custom resources. The last file specified wins.
    schemas: RefCell<Option<Rc<Value>>>,
}

/// A kustomization that is being built.
struct BuildTarget<'w> {
    directory: &'w KustomizationDir<'w>,
    file: &'w Kustomization,
    /// The path of the kustomization file, for messages.
    shown: String,
    /// The same path, relative to the root of the build.
    origin: String,
}

impl Build {
    pub(super) fn new(track_origin: bool) -> Self {
        Self { track_origin, schemas: RefCell::new(None) }
    }

    /// `place` is the directory relative to the root of the build. A component transforms what is already in
    /// `accumulator`.
    pub(super) fn run(
        &self,
        directory: &KustomizationDir<'_>,
        file: &Kustomization,
        name: &str,
        place: &str,
        mut accumulator: Accumulator,
    ) -> Result<Accumulator> {
        let work = BuildTarget { directory, file, shown: directory.shown(name), origin: joined(place, name) };
        if let Some(path) = file.openapi.get("path") {
            let values = read::values(&directory.load(path)?, &directory.shown(path))?;
            *self.schemas.borrow_mut() = values.into_iter().next().map(Rc::new);
        }
        for path in &file.resources {
            self.resource(&work, path, place, &mut accumulator)?;
        }
        check(&accumulator.resources).map_err(|error| error.context(&work.shown))?;
        let mut configured = TransformerConfig::default();
        for path in &file.configurations {
            let wrong = |error: yaml::Error| local_error(format!("{}: {error}", directory.shown(path)));
            let mut more: TransformerConfig =
                yaml::configuration(&yaml::text(&directory.load(path)?).map_err(wrong)?).map_err(wrong)?;
            more.sort();
            configured.merge(&more).map_err(|error| error.context(&directory.shown(path)))?;
        }
        // The order of these merges decides which field specs remain: see `TransformerConfig::sort`.
        let mut rules = TransformerConfig::built_in();
        rules.merge(&configured).map_err(|error| error.context(&work.shown))?;
        accumulator.rules.merge(&rules).map_err(|error| error.context(&work.shown))?;
        for path in &file.crds {
            for definitions in read::values(&directory.load(path)?, &directory.shown(path))? {
                accumulator.rules.merge(&crds::rules(&definitions))?;
            }
        }
        self.generate(&work, &mut accumulator.resources)?;
        for plugin in self.plugins(&work, &file.generators, place)? {
            let mut generated =
                builtins::run_generator(&plugin, directory).map_err(|error| error.context(&work.shown))?;
            if self.track_origin {
                generated.origin = origin_entry(&work.origin, builtins::kind(&plugin)?);
            }
            absorb(&mut accumulator.resources, generated).map_err(|error| error.context(&work.shown))?;
        }
        for path in &file.components {
            accumulator = self.build_nested(&work, path, place, true, accumulator)?;
        }
        self.transform(&work, &mut accumulator).map_err(|error| error.context(&work.shown))?;
        for plugin in self.plugins(&work, &file.transformers, place)? {
            let schemas = self.schemas.borrow().clone();
            let context = PatchContext { directory, schemas: schemas.as_deref() };
            builtins::run_transformer(&plugin, &mut accumulator.resources, &context)
                .map_err(|error| error.context(&work.shown))?;
            self.record_transformer(&mut accumulator.resources, &work.origin, builtins::kind(&plugin)?);
        }
        variables::declare(&mut accumulator.variables, &mut accumulator.resources, file.vars.clone())?;
        Ok(accumulator)
    }

    fn resource(&self, work: &BuildTarget<'_>, path: &str, place: &str, accumulator: &mut Accumulator) -> Result<()> {
        if work.directory.has_dir(path) {
            let mut below = self.build_nested(work, path, place, false, Accumulator::empty())?;
            accumulator.resources.append(&mut below.resources);
            accumulator.rules.merge(&below.rules)?;
            return variables::add(&mut accumulator.variables, below.variables);
        }
        for object in read::objects(&work.directory.load(path)?, &work.directory.shown(path))? {
            let mut resource = Resource::new(object);
            if self.track_origin {
                resource.origin = format!("path: {}\n", joined(place, path));
            }
            accumulator.resources.push(resource);
        }
        Ok(())
    }

    /// Loads the entries of `generators` or `transformers`: inline objects first, then files and directories.
    fn plugins(&self, work: &BuildTarget<'_>, entries: &[String], place: &str) -> Result<Vec<Resource>> {
        let (mut plugins, mut loaded) = (Vec::new(), Accumulator::empty());
        for entry in entries {
            if read::values(entry.as_bytes(), "").is_ok_and(|values| values.iter().any(Value::is_object)) {
                plugins.extend(read::objects(entry.as_bytes(), &work.shown)?.into_iter().map(Resource::new));
            } else {
                self.resource(work, entry, place, &mut loaded)?;
            }
        }
        plugins.append(&mut loaded.resources);
        Ok(plugins)
    }

    /// Builds a nested kustomization.
    fn build_nested(
        &self,
        work: &BuildTarget<'_>,
        path: &str,
        place: &str,
        is_component: bool,
        accumulator: Accumulator,
    ) -> Result<Accumulator> {
        if !work.directory.has_dir(path) && is_remote(path) {
            return Err(remote_error(path));
        }
        let directory = work.directory.enter(path).map_err(|error| error.context(&work.shown))?;
        let (text, name) = directory.kustomization()?;
        let file = Kustomization::read(&text, &directory.shown(name))?;
        match (is_component, file.is_component()) {
            (true, false) => Err(local_error(format!("{}: expected kind 'Component'", directory.shown(name)))),
            (false, true) => Err(local_error(format!(
                "{}: expected kind != 'Component': list it under components instead",
                directory.shown(name)
            ))),
            _ => self.run(&directory, &file, name, &joined(place, path), accumulator),
        }
    }

    fn generate(&self, work: &BuildTarget<'_>, resources: &mut Vec<Resource>) -> Result<()> {
        let Kustomization { config_map_generator, secret_generator, generator_options, .. } = work.file;
        for (kind, generators) in [("ConfigMap", config_map_generator), ("Secret", secret_generator)] {
            for generator in generators {
                let mut made = generate::make(kind, generator, generator_options, work.directory)
                    .map_err(|error| error.context(&work.shown))?;
                if self.track_origin {
                    made.origin = origin_entry(&work.origin, &format!("{kind}Generator"));
                }
                absorb(resources, made).map_err(|error| error.context(&work.shown))?;
            }
        }
        Ok(())
    }

    fn transform(&self, work: &BuildTarget<'_>, accumulator: &mut Accumulator) -> Result<()> {
        let Accumulator { resources, rules, .. } = accumulator;
        let file = work.file;
        let schemas = self.schemas.borrow().clone();
        let setting = PatchContext { directory: work.directory, schemas: schemas.as_deref() };
        let done = |resources: &mut [Resource], transformer: &str| {
            self.record_transformer(resources, &work.origin, transformer)
        };
        for patch in &file.patches_strategic_merge {
            patches::apply_merge(resources, patch, &setting)?;
        }
        if !file.patches_strategic_merge.is_empty() {
            done(resources, "PatchStrategicMergeTransformer");
        }
        for patch in &file.patches {
            patches::apply(resources, patch, &setting)?;
            done(resources, "PatchTransformer");
        }
        if !file.namespace.is_empty() {
            names::move_to(resources, &file.namespace, &rules.namespace, NamespaceOptions::default())?;
            done(resources, "NamespaceTransformer");
        }
        if !file.name_prefix.is_empty() {
            names::rename(resources, Affix::Prefix, &file.name_prefix, &rules.name_prefix)?;
            done(resources, "PrefixTransformer");
        }
        if !file.name_suffix.is_empty() {
            names::rename(resources, Affix::Suffix, &file.name_suffix, &rules.name_suffix)?;
            done(resources, "SuffixTransformer");
        }
        for label in &file.labels {
            set_metadata_map(resources, &label.pairs, &label_field_specs(label, rules)?)?;
            done(resources, "LabelTransformer");
        }
        if !(file.labels.is_empty() && file.common_labels.is_empty()) {
            set_metadata_map(resources, &file.common_labels, &rules.common_labels)?;
            done(resources, "LabelTransformer");
        }
        if !file.common_annotations.is_empty() {
            set_metadata_map(resources, &file.common_annotations, &rules.common_annotations)?;
            done(resources, "AnnotationsTransformer");
        }
        self.finish(work, resources, rules, &setting)
    }

    /// Runs the remaining transformers.
    fn finish(
        &self,
        work: &BuildTarget<'_>,
        resources: &mut [Resource],
        rules: &TransformerConfig,
        setting: &PatchContext<'_>,
    ) -> Result<()> {
        let done = |resources: &mut [Resource], transformer: &str| {
            self.record_transformer(resources, &work.origin, transformer)
        };
        for patch in &work.file.patches_json6902 {
            patches::apply_json(resources, patch, setting)?;
            done(resources, "PatchJson6902Transformer");
        }
        for replicas in &work.file.replicas {
            scale(resources, replicas, &rules.replicas)?;
            done(resources, "ReplicaCountTransformer");
        }
        for image in &work.file.images {
            images::change(resources, image, &rules.images)?;
            done(resources, "ImageTagTransformer");
        }
        for replacement in &work.file.replacements {
            replacements::apply(resources, replacement, work.directory)?;
        }
        if !work.file.replacements.is_empty() {
            done(resources, "ReplacementTransformer");
        }
        Ok(())
    }

    fn record_transformer(&self, resources: &mut [Resource], origin: &str, transformer: &str) {
        if self.track_origin {
            let entry = origin_entry(origin, transformer).replace('\n', "\n  ");
            resources.iter_mut().for_each(|resource| {
                resource.changes.push_str("- ");
                resource.changes.push_str(entry.trim_end());
                resource.changes.push('\n');
            });
        }
    }
}

/// The origin annotation for a built-in generator or transformer, in Kustomize's format.
fn origin_entry(origin: &str, part: &str) -> String {
    format!("configuredIn: {origin}\nconfiguredBy:\n  apiVersion: builtin\n  kind: {part}\n")
}

/// Joins two paths and resolves `.` and `..`.
fn joined(place: &str, path: &str) -> String {
    let mut steps: Vec<&str> = Vec::new();
    for step in place.split('/').chain(path.split('/')).filter(|step| !["", "."].contains(step)) {
        if step == ".." && steps.last().is_some_and(|last| *last != "..") {
            steps.pop();
        } else {
            steps.push(step);
        }
    }
    steps.join("/")
}

/// Adds a generated object, or merges it into or replaces the object with the same ID.
fn absorb(resources: &mut Vec<Resource>, mut made: Resource) -> Result<()> {
    let id = made.id();
    let is_it = |(place, resource): (usize, &Resource)| resource.all_ids().contains(&id).then_some(place);
    let found: Vec<usize> = resources.iter().enumerate().filter_map(is_it).collect();
    match (found.as_slice(), made.behavior) {
        ([], Behavior::Create) => resources.push(made),
        ([], _) => return Err(local_error(format!("id {id} does not exist; cannot merge or replace"))),
        ([_], Behavior::Create) => {
            return Err(local_error(format!(
                "id {id} exists; can not use behavior: 'create', behavior must be merge or replace"
            )));
        }
        ([place], behavior) => {
            let old = &resources[*place];
            made.inherit_from(old);
            if behavior == Behavior::Merge {
                made.origin.clone_from(&old.origin);
                for field in ["data", "binaryData"] {
                    merge_texts(&mut made.object, &old.object, field);
                }
            }
            resources[*place] = made;
        }
        _ => return Err(local_error(format!("found multiple objects that could accept merge of {id}"))),
    }
    Ok(())
}

/// Merges the old object's entries in `field` into the new object, as strings.
fn merge_texts(new: &mut Value, old: &Value, field: &str) {
    let text = |(name, value): (&String, &Value)| {
        (name.clone(), scalar_text(value).map_or_else(|| value.clone(), Value::from))
    };
    let mut merged: Map<String, Value> = old[field].as_object().into_iter().flatten().map(text).collect();
    merged.extend(new[field].as_object().cloned().unwrap_or_default());
    if !merged.is_empty() {
        new[field] = merged.into();
    }
}

/// The field specs for one entry of `labels`.
fn label_field_specs(label: &Label, rules: &TransformerConfig) -> Result<Vec<FieldSpec>> {
    let mut specs = label.fields.clone();
    add_all(&mut specs, &rules.labels)?;
    if label.include_selectors {
        add_all(&mut specs, &rules.common_labels)?;
        return Ok(specs);
    }
    if label.include_templates {
        add_all(&mut specs, &rules.template_labels)?;
    }
    if label.include_volume_claim_templates {
        add_all(&mut specs, &rules.volume_claim_template_labels)?;
    }
    add(&mut specs, &FieldSpec { path: "metadata/labels".to_owned(), create_missing: true, ..FieldSpec::default() })?;
    Ok(specs)
}

/// Sets labels or annotations.
pub(super) fn set_metadata_map(resources: &mut [Resource], entries: &StringMap, specs: &[FieldSpec]) -> Result<()> {
    if entries.is_empty() {
        return Ok(());
    }
    let fresh = Value::Object(Map::new());
    let mut set = |value: &mut Value| {
        match value {
            Value::Object(members) => {
                members.extend(entries.iter().map(|(name, text)| (name.clone(), text.as_str().into())));
            }
            Value::Null => {}
            _ => return Err(local_error("expected a mapping")),
        }
        Ok(())
    };
    for resource in resources {
        let id = resource.id();
        for place in specs.iter().filter(|place| place.matches(&id)) {
            place.change(&mut resource.object, Some(&fresh), &mut set)?;
        }
    }
    Ok(())
}

pub(super) fn scale(resources: &mut [Resource], replicas: &Replicas, specs: &[FieldSpec]) -> Result<()> {
    let mut is_found = false;
    for place in specs {
        for resource in resources.iter_mut() {
            if resource.all_ids().iter().any(|id| id.name == replicas.name && place.matches(id)) {
                is_found = true;
                let mut set = |value: &mut Value| {
                    *value = replicas.count.into();
                    Ok(())
                };
                place.change(&mut resource.object, Some(&Value::Null), &mut set)?;
            }
        }
    }
    if is_found {
        Ok(())
    } else {
        Err(local_error(format!("replicas: no scalable resource is named {}", replicas.name)))
    }
}
