//! Objects in files: `-f` with files, folders, URLs and `-`; YAML and JSON as rk reads them everywhere. And those of `-k`.

use std::io::Read;
use std::path::{Path, PathBuf};

use objects::{boolean, kinds, schema, yaml};
use serde_json::Value;

use crate::cli::flags::Args;
use crate::error::{Result, told};
use crate::kustomize;
use crate::resource::session::{Session, Target};
use crate::transport::api::nameless;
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

    /// Which object it is. Its namespace is the file's; that of the command must be the same.
    pub(crate) async fn target(&self, session: &Session) -> Result<Target> {
        let (api_version, kind, name) = (self.text("/apiVersion"), self.text("/kind"), self.text("/metadata/name"));
        let mapped = |error: crate::error::Error| {
            told(format!(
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
            if session.args.filled("namespace").is_some() && own != session.api.namespace {
                return Err(told(format!(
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

/// What the server is to do about fields that it does not know, by `--validate`.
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
        Some(option) => Err(told(format!(
            "invalid - validate option \"{option}\"; must be one of: strict (or true), warn, ignore (or false)"
        ))),
    }
}

/// Whether the command checks what files say before it sends it, which has other words for what is missing.
fn validates(args: &Args) -> bool {
    matches!(args.command.split_whitespace().nth(1), Some("apply" | "create" | "replace"))
}

/// Whether the command's objects are those of files.
pub(crate) fn are_named(args: &Args) -> bool {
    args.has("filename") || args.has("kustomize")
}

/// All objects of all files of the command. A file that cannot be read is told at the end, and keeps back no other.
pub(crate) async fn load(session: &Session) -> Result<Vec<Manifest>> {
    let args = &session.args;
    check_validation(args)?;
    let sources = args.listed("filename");
    if let Some(folder) = args.text("kustomize") {
        if !sources.is_empty() {
            return Err(told("only one of -f or -k can be specified"));
        }
        let found = kustomize::objects(folder, kustomize::Wishes::default())?;
        let found: Vec<_> = found.into_iter().map(|object| Manifest { object, source: folder.to_owned() }).collect();
        return if found.is_empty() { Err(told("no objects passed to apply")) } else { Ok(found) };
    }
    if sources.is_empty() {
        return Err(told("must specify one of -f and -k"));
    }
    let mut found = Vec::new();
    for source in sources {
        of_source(session, source, &mut found).await?;
    }
    if !found.is_empty() {
        return Ok(found);
    }
    session.whole(())?;
    Err(told("no objects passed to apply"))
}

async fn of_source(session: &Session, source: &str, found: &mut Vec<Manifest>) -> Result<()> {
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
        let text = std::fs::read(&file).map_err(|error| told(format!("read {}: {error}", file.display())));
        take(session, text.and_then(|text| read(&text, &file.display().to_string())), found)?;
    }
    Ok(())
}

fn take(session: &Session, read: Result<Vec<Manifest>>, found: &mut Vec<Manifest>) -> Result<()> {
    session.go_on(read.map(|mut read| found.append(&mut read)))
}

pub(crate) async fn targets(session: &Session) -> Result<Vec<Target>> {
    let mut targets = Vec::new();
    for manifest in load(session).await? {
        match manifest.target(session).await {
            Ok(target) if target.name.is_empty() => session.go_on(Err(nameless().during(&manifest.source)))?,
            Ok(target) => targets.push(target),
            Err(error) => session.go_on(Err(error))?,
        }
    }
    Ok(targets)
}

/// The file itself, or what a folder holds.
fn files(path: &Path, deep: bool) -> Result<Vec<PathBuf>> {
    let missing = |_| told(format!("the path \"{}\" does not exist", path.display()));
    if !std::fs::metadata(path).map_err(missing)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut entries: Vec<PathBuf> =
        std::fs::read_dir(path)?.map(|entry| entry.map(|entry| entry.path())).collect::<Result<_, _>>()?;
    entries.sort();
    let mut found = Vec::new();
    for entry in entries {
        if entry.is_dir() {
            if deep {
                found.append(&mut files(&entry, deep)?);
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

/// The objects of one file; lists are taken apart.
pub(crate) fn read(text: &[u8], source: &str) -> Result<Vec<Manifest>> {
    read_for(true, text, source)
}

fn read_for(validation: bool, text: &[u8], source: &str) -> Result<Vec<Manifest>> {
    let wrong = |error: yaml::Error| told(format!("error parsing {source}: {error}"));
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
            return Err(told(if validation {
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
    fn lists_and_documents_are_taken_apart() {
        let text = "\u{feff}apiVersion: v1\r\nkind: List\r\nitems:\r\n- {apiVersion: v1, kind: Pod, metadata: {name: a}}\r\n---\n# none\n---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: b}, data: {on: yes}}\n";
        let found = read(text.as_bytes(), "f").unwrap();
        let names: Vec<_> = found.iter().map(|found| found.text("/metadata/name")).collect();
        assert_eq!(names, ["a", "b"]);
        assert_eq!(found[1].object["data"]["on"], "yes", "a text where texts belong");
    }

    #[test]
    fn what_is_no_object_is_refused_with_the_files_name() {
        assert!(read(b"a: [", "f.yaml").unwrap_err().to_string().contains("f.yaml: line"));
        let error = read(b"metadata: {name: a}", "f.yaml").unwrap_err().to_string();
        assert_eq!(error, "error: error validating \"f.yaml\": error validating data: apiVersion not set");
    }

    #[tokio::test]
    async fn a_broken_file_keeps_back_no_other() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("a.yaml"), "metadata: {name: a}").unwrap();
        std::fs::write(folder.path().join("b.yaml"), "{apiVersion: v1, kind: ConfigMap, metadata: {name: b}}").unwrap();
        let session = |file: &Path| {
            let words = [format!("--filename={}", file.display()), "--local".to_owned()];
            Session::start(crate::cli::flags::parse(&crate::cli::verbs::flags_of("label"), &words).unwrap()).unwrap()
        };
        let both = session(folder.path());
        let found = load(&both).await.unwrap();
        assert_eq!((found.len(), found[0].text("/metadata/name")), (1, "b"));
        assert!(both.end(Ok(())).unwrap_err().to_string().contains("Object 'apiVersion' is missing in"));
        let broken = session(&folder.path().join("a.yaml"));
        let outcome = load(&broken).await.map(drop);
        assert!(matches!(broken.end(outcome), Err(crate::error::Error::Exit(1))), "it is told once");
    }

    #[test]
    fn a_folder_gives_its_manifests_in_order() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["b.yaml", "a.JSON", "notes.txt"] {
            std::fs::write(folder.path().join(name), "").unwrap();
        }
        let found = files(folder.path(), false).unwrap();
        let names: Vec<_> = found.iter().map(|file| file.file_name().unwrap().to_str().unwrap()).collect();
        assert_eq!(names, ["a.JSON", "b.yaml"]);
        assert!(files(&folder.path().join("none"), false).is_err());
    }
}
