//! `kubectl kustomize`, and `-k` of other verbs: from a folder with a kustomization to objects, as upstream's kustomize makes them.
//!
//! [`folders`] reads the files, [`build`] goes through them; all else is pure. Objects are JSON, in which the order of names is no
//! matter, and [`crate::printers::yaml`] writes them as upstream does. Nothing is fetched from a network, and no program is run.

mod build;
mod definitions;
mod fields;
mod file;
mod folders;
mod generate;
pub(crate) mod hash;
mod images;
mod merge;
mod names;
mod order;
mod patches;
mod paths;
mod read;
mod references;
mod replacements;
mod resource;
mod rules;
mod select;
mod shape;
mod texts;
mod variables;

use serde_json::{Map, Value};

use crate::cli::flags::Args;
use crate::error::{Result, told};
use crate::printers::output::put;
use crate::printers::yaml;
use build::{Build, Gathered};
use file::Kustomization;
use folders::{Disk, Folder};
use resource::Resource;

const ORIGIN: &str = "config.kubernetes.io/origin";
const CHANGES: &str = "alpha.config.kubernetes.io/transformations";
/// Objects with this annotation are for other tools.
const LOCAL: &str = "config.kubernetes.io/local-config";
/// The release whose behavior this is.
const MANAGER: &str = "kustomize-v5.8.1";

/// What flags of `kubectl kustomize` ask for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Wishes {
    /// Files outside of the folder may be read.
    is_free: bool,
    /// The order of the files is kept.
    is_kept: bool,
    is_managed: bool,
}

/// `kubectl kustomize`.
pub(crate) fn run(args: &Args) -> Result<()> {
    let folder = match args.words.as_slice() {
        [] => ".",
        [folder] => folder.as_str(),
        _ => return Err(told("specify one path to kustomization.yaml")),
    };
    let wishes = Wishes {
        is_free: match args.text("load-restrictor").unwrap_or("LoadRestrictionsRootOnly") {
            "LoadRestrictionsRootOnly" | "rootOnly" => false,
            "LoadRestrictionsNone" | "none" => true,
            other => {
                return Err(told(format!(
                    "illegal flag value --load-restrictor {other}; legal values: [LoadRestrictionsRootOnly LoadRestrictionsNone]"
                )));
            }
        },
        is_kept: match args.text("reorder").unwrap_or("legacy") {
            "legacy" => false,
            "none" => true,
            other => return Err(told(format!("illegal flag value --reorder {other}; legal values: [legacy none]"))),
        },
        is_managed: args.on("enable-managedby-label"),
    };
    let text = objects(folder, wishes)?.iter().map(yaml::write).collect::<Vec<_>>().join("---\n");
    match args.text("output").filter(|path| !path.is_empty()) {
        Some(path) => std::fs::write(path, text).map_err(|error| told(format!("{path}: {error}"))),
        None => put(&text),
    }
}

/// The objects of the kustomization in a folder.
pub(crate) fn objects(folder: &str, wishes: Wishes) -> Result<Vec<Value>> {
    let disk = Disk::new(wishes.is_free);
    let folder = Folder::first(folder, &disk)?;
    let (text, name) = folder.kustomization()?;
    let file = Kustomization::read(&text, &folder.shown(name))?;
    if file.is_component() {
        return Err(told(format!("{}: a Component is a part of other kustomizations", folder.shown(name))));
    }
    let is_asked = |what: &str| file.build_metadata.iter().any(|asked| asked == what);
    if let Some(unknown) = file
        .build_metadata
        .iter()
        .find(|asked| !["originAnnotations", "transformerAnnotations", "managedByLabel"].contains(&asked.as_str()))
    {
        return Err(told(format!("{}: buildMetadata has no {unknown}", folder.shown(name))));
    }
    let build = Build::new(!file.build_metadata.is_empty());
    let Gathered { mut resources, rules, variables } = build.run(&folder, &file, name, "", Gathered::nothing())?;
    for resource in resources.iter_mut().filter(|resource| resource.hashed) {
        resource.remember();
        let name = format!("{}-{}", resource.name(), hash::of(&resource.object));
        resource.set("name", name);
    }
    references::update(&mut resources, &rules.name_reference)?;
    variables::resolve(&mut resources, &variables, &rules.var_reference)?;
    resources.retain(|resource| {
        let is_local = fields::written(&resource.object["metadata"]["annotations"][LOCAL]);
        is_local.is_none_or(|is_local| is_local == "false")
    });
    order::sort(&mut resources, file.sort_options.as_ref(), wishes.is_kept)?;
    for resource in &mut resources {
        finish(resource, is_asked("originAnnotations"), is_asked("transformerAnnotations"));
        if wishes.is_managed || is_asked("managedByLabel") {
            manage(resource);
        }
    }
    Ok(resources.into_iter().map(|resource| resource.object).collect())
}

/// Annotations are texts, and those of builds are no one's but builds'.
fn finish(resource: &mut Resource, has_origin: bool, has_changes: bool) {
    let (origin, changes) = (std::mem::take(&mut resource.origin), std::mem::take(&mut resource.changes));
    let Some(metadata) = resource.metadata() else { return };
    let mut notes = match metadata.remove("annotations") {
        Some(Value::Object(notes)) => notes,
        _ => Map::new(),
    };
    notes.retain(|name, _| !name.starts_with("internal.config.kubernetes.io/") && name != ORIGIN && name != CHANGES);
    for value in notes.values_mut() {
        if let Some(text) = fields::written(value) {
            *value = text.into();
        }
    }
    for (name, text, is_asked) in [(ORIGIN, origin, has_origin), (CHANGES, changes, has_changes)] {
        if is_asked && !text.is_empty() {
            notes.insert(name.to_owned(), text.into());
        }
    }
    if !notes.is_empty() {
        metadata.insert("annotations".to_owned(), notes.into());
    }
}

fn manage(resource: &mut Resource) {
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

#[cfg(test)]
mod tests;
