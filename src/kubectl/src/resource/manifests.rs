//! Loads manifests for `-f` (files, directories, URLs and `-`) and `-k`, with rk's common YAML and JSON parser.

use std::io::Read;
use std::path::{Path, PathBuf};

use objects::{boolean, kinds, schema, yaml};
use serde_json::Value;

use crate::cli::flags::Args;
use crate::error::{Result, local_error};
use crate::kustomize;
use crate::resource::session::{Session, Target};
use crate::transport::api::empty_name_error;
use crate::transport::fetch::fetch;

/// An object and the file it comes from.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Manifest {
    pub(crate) object: Value,
    pub(crate) source: String,
}

impl Manifest {
    fn text(&self, path: &str) -> &str {
        self.object.pointer(path).and_then(Value::as_str).unwrap_or_default()
    }

    /// Resolves the object's resource and namespace. An explicit `--namespace` must match the manifest's namespace.
    pub(crate) async fn target(&self, session: &Session) -> Result<Target> {
        let (api_version, kind, name) = (self.text("/apiVersion"), self.text("/kind"), self.text("/metadata/name"));
        let mapped = |error: crate::error::Error| {
            local_error(format!(
                "resource mapping not found for name: \"{name}\" namespace: \"{}\" from \"{}\": {}",
                self.text("/metadata/namespace"),
                self.source,
                error.message()
            ))
        };
        let resource = session.resource_of(api_version, kind).await.map_err(mapped)?;
        let mut target = session.target(resource, name);
        let own = self.text("/metadata/namespace");
        if target.resource.namespaced && !own.is_empty() {
            if session.args.non_empty("namespace").is_some() && own != session.api.namespace {
                return Err(local_error(format!(
                    "the namespace from the provided object \"{own}\" does not match the namespace \"{}\". You must pass \
                     '--namespace={own}' to perform this operation.",
                    session.api.namespace
                )));
            }
            own.clone_into(&mut target.namespace);
        }
        Ok(target)
    }
}

/// The `fieldValidation` query parameter for `--validate`.
pub(crate) fn validation(args: &Args) -> &'static str {
    match args.text("validate").unwrap_or("strict") {
        "ignore" => "Ignore",
        "warn" => "Warn",
        other if boolean::parse(other) == Some(false) => "Ignore",
        _ => "Strict",
    }
}

fn check_validation(args: &Args) -> Result<()> {
    let is_known = |option: &str| matches!(option, "strict" | "warn" | "ignore") || boolean::parse(option).is_some();
    match args.text("validate").filter(|option| !is_known(option)) {
        None => Ok(()),
        Some(option) => Err(local_error(format!(
            "invalid - validate option \"{option}\"; must be one of: strict (or true), warn, ignore (or false)"
        ))),
    }
}

/// Whether the command validates manifests before sending them. This changes the error for a missing field.
fn validates(args: &Args) -> bool {
    matches!(args.command.split_whitespace().nth(1), Some("apply" | "create" | "replace"))
}

/// Whether `-f` or `-k` is set.
pub(crate) fn are_given(args: &Args) -> bool {
    args.has("filename") || args.has("kustomize")
}

/// Loads all manifests. An unreadable file is reported at the end and does not block the others.
pub(crate) async fn load(session: &Session) -> Result<Vec<Manifest>> {
    let args = &session.args;
    check_validation(args)?;
    let sources = args.listed("filename");
    if let Some(dir) = args.text("kustomize") {
        if !sources.is_empty() {
            return Err(local_error("only one of -f or -k can be specified"));
        }
        let found = kustomize::objects(dir, kustomize::BuildOptions::default())?;
        let found: Vec<_> = found.into_iter().map(|object| Manifest { object, source: dir.to_owned() }).collect();
        return if found.is_empty() { Err(local_error("no objects passed to apply")) } else { Ok(found) };
    }
    if sources.is_empty() {
        return Err(local_error("must specify one of -f and -k"));
    }
    let mut found = Vec::new();
    for source in sources {
        load_source(session, source, &mut found).await?;
    }
    if !found.is_empty() {
        return Ok(found);
    }
    session.require_no_errors(())?;
    Err(local_error("no objects passed to apply"))
}

async fn load_source(session: &Session, source: &str, found: &mut Vec<Manifest>) -> Result<()> {
    let read = |text: &[u8], source: &str| read_for(validates(&session.args), text, source);
    if source.starts_with("https://") || source.starts_with("http://") {
        return take(session, fetch(source).await.and_then(|text| read(&text, source)), found);
    }
    if source == "-" {
        let mut text = Vec::new();
        std::io::stdin().read_to_end(&mut text)?;
        return take(session, read(&text, "STDIN"), found);
    }
    for file in files(Path::new(source), session.args.on("recursive"))? {
        let text = std::fs::read(&file).map_err(|error| local_error(format!("read {}: {error}", file.display())));
        take(session, text.and_then(|text| read(&text, &file.display().to_string())), found)?;
    }
    Ok(())
}

fn take(session: &Session, read: Result<Vec<Manifest>>, found: &mut Vec<Manifest>) -> Result<()> {
    session.defer_error(read.map(|mut read| found.append(&mut read)))
}

pub(crate) async fn targets(session: &Session) -> Result<Vec<Target>> {
    let mut targets = Vec::new();
    for manifest in load(session).await? {
        match manifest.target(session).await {
            Ok(target) if target.name.is_empty() => {
                session.defer_error(Err(empty_name_error().context(&manifest.source)))?
            }
            Ok(target) => targets.push(target),
            Err(error) => session.defer_error(Err(error))?,
        }
    }
    Ok(targets)
}

/// Returns the file itself, or the manifest files in a directory.
fn files(path: &Path, recursive: bool) -> Result<Vec<PathBuf>> {
    let missing = |_| local_error(format!("the path \"{}\" does not exist", path.display()));
    if !std::fs::metadata(path).map_err(missing)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut entries: Vec<PathBuf> =
        std::fs::read_dir(path)?.map(|entry| entry.map(|entry| entry.path())).collect::<Result<_, _>>()?;
    entries.sort();
    let mut found = Vec::new();
    for entry in entries {
        if entry.is_dir() {
            if recursive {
                found.append(&mut files(&entry, recursive)?);
            }
        } else if entry
            .extension()
            .is_some_and(|ending| ["yaml", "yml", "json"].iter().any(|known| ending.eq_ignore_ascii_case(known)))
        {
            found.push(entry);
        }
    }
    Ok(found)
}

/// Reads a text file in any encoding that manifests may have.
pub(crate) fn read_text(file: impl AsRef<Path>) -> std::io::Result<String> {
    Ok(yaml::text(&std::fs::read(file)?).map_err(std::io::Error::other)?.into_owned())
}

/// Parses the objects in one file, with Lists expanded.
pub(crate) fn read(text: &[u8], source: &str) -> Result<Vec<Manifest>> {
    read_for(true, text, source)
}

fn read_for(validation: bool, text: &[u8], source: &str) -> Result<Vec<Manifest>> {
    let wrong = |error: yaml::Error| local_error(format!("error parsing {source}: {error}"));
    let text = yaml::text(text).map_err(wrong)?;
    let mut found = Vec::new();
    for part in yaml::documents(&text) {
        for node in yaml::read(part.text, part.first_line).map_err(wrong)? {
            if node.is_null() {
                continue;
            }
            let word =
                |name: &str| node.at(&[name]).and_then(|node| node.text().ok().map(str::to_owned)).unwrap_or_default();
            let schema = kinds::find_object(&word("apiVersion"), &word("kind")).and_then(schema::of);
            let object = node.value(schema).map_err(wrong)?;
            unfold(object, source, validation, &mut found)?;
        }
    }
    Ok(found)
}

fn unfold(mut object: Value, source: &str, validation: bool, found: &mut Vec<Manifest>) -> Result<()> {
    let text = |field: &str| object.get(field).and_then(Value::as_str).unwrap_or_default();
    for (field, name) in [("apiVersion", "apiVersion"), ("kind", "Kind")] {
        if text(field).is_empty() {
            return Err(local_error(if validation {
                format!("error validating \"{source}\": error validating data: {field} not set")
            } else {
                format!("unable to decode \"{source}\": Object '{name}' is missing in '{source}'")
            }));
        }
    }
    if text("kind").ends_with("List") && object.get("items").is_some_and(Value::is_array) {
        if let Value::Array(items) = object["items"].take() {
            items.into_iter().try_for_each(|item| unfold(item, source, validation, found))?;
        }
        return Ok(());
    }
    found.push(Manifest { object, source: source.to_owned() });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_lists_and_documents() {
        let text = "\u{feff}apiVersion: v1\r\nkind: List\r\nitems:\r\n- {apiVersion: v1, kind: Pod, metadata: {name: a}}\r\n---\n# none\n---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: b}, data: {on: yes}}\n";
        let found = read(text.as_bytes(), "f").unwrap();
        let names: Vec<_> = found.iter().map(|found| found.text("/metadata/name")).collect();
        assert_eq!(names, ["a", "b"]);
        assert_eq!(found[1].object["data"]["on"], "yes", "a text where texts belong");
    }

    #[test]
    fn non_object_error_names_the_file() {
        assert!(read(b"a: [", "f.yaml").unwrap_err().to_string().contains("f.yaml: line"));
        let error = read(b"metadata: {name: a}", "f.yaml").unwrap_err().to_string();
        assert_eq!(error, "error: error validating \"f.yaml\": error validating data: apiVersion not set");
    }

    #[tokio::test]
    async fn invalid_file_does_not_block_others() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a.yaml"), "metadata: {name: a}").unwrap();
        std::fs::write(dir.path().join("b.yaml"), "{apiVersion: v1, kind: ConfigMap, metadata: {name: b}}").unwrap();
        let session = |file: &Path| {
            let words = [format!("--filename={}", file.display()), "--local".to_owned()];
            Session::start(crate::cli::flags::parse(&crate::cli::verbs::flags_of("label"), &words).unwrap()).unwrap()
        };
        let both = session(dir.path());
        let found = load(&both).await.unwrap();
        assert_eq!((found.len(), found[0].text("/metadata/name")), (1, "b"));
        assert!(both.finish(Ok(())).unwrap_err().to_string().contains("Object 'apiVersion' is missing in"));
        let broken = session(&dir.path().join("a.yaml"));
        let outcome = load(&broken).await.map(drop);
        assert!(matches!(broken.finish(outcome), Err(crate::error::Error::Exit(1))), "it is told once");
    }

    #[test]
    fn directory_manifests_are_sorted() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["b.yaml", "a.JSON", "notes.txt"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        let found = files(dir.path(), false).unwrap();
        let names: Vec<_> = found.iter().map(|file| file.file_name().unwrap().to_str().unwrap()).collect();
        assert_eq!(names, ["a.JSON", "b.yaml"]);
        assert!(files(&dir.path().join("none"), false).is_err());
    }
}
