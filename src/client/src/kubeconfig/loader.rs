//! The kubeconfig reader of `rk kubectl` and rk's own commands. It follows client-go's rules for merging files,
//! resolving file references and looking up contexts.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use objects::kubeconfig::{self, Cluster, Context, User};
use objects::yaml;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// The kubeconfig's lists of named entries.
pub const LISTS: [&str; 3] = ["clusters", "contexts", "users"];
/// The limit for a kubeconfig and for each file that it references.
const MAX_FILE_BYTES: u64 = 64 << 20;
const EXEC_COMMAND: &str = "/user/exec/command";
/// The list, and the JSON pointer within an entry, of each field that holds a path.
const FILE_REFERENCES: [(&str, &str); 5] = [
    ("clusters", "/cluster/certificate-authority"),
    ("users", "/user/client-certificate"),
    ("users", "/user/client-key"),
    ("users", "/user/tokenFile"),
    ("users", EXEC_COMMAND),
];

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("read {}", .file.display())]
    Read { file: PathBuf, source: io::Error },
    #[error("error loading config file \"{}\": {reason}", .file.display())]
    Invalid { file: PathBuf, reason: String },
    #[error("context was not found for specified context: {0}")]
    NoContext(String),
    #[error("no server found for cluster \"{0}\"")]
    NoCluster(String),
    #[error("auth info \"{0}\" does not exist")]
    NoUser(String),
    #[error("{0}-data in the kubeconfig is not valid base64")]
    Base64(String),
}

pub fn empty() -> Value {
    json!({"apiVersion": "v1", "kind": "Config", "preferences": {}, "current-context": "", "clusters": [], "contexts": [], "users": []})
}

/// Reads and merges files. In a list of several files, missing ones are skipped.
pub fn load(files: &[PathBuf]) -> Result<Value, LoadError> {
    let mut all = empty();
    for file in files {
        match read_file(file) {
            Ok(text) => merge(&mut all, read(&text, file)?),
            Err(LoadError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound && files.len() > 1 => {}
            Err(error) => return Err(error),
        }
    }

    Ok(all)
}

fn read_file(file: &Path) -> Result<Vec<u8>, LoadError> {
    let failed = |source| LoadError::Read { file: file.to_owned(), source };
    let mut bytes = Vec::new();
    File::open(file).map_err(failed)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(failed(io::ErrorKind::FileTooLarge.into()));
    }

    Ok(bytes)
}

/// Parses one file, and resolves its file references against its directory.
pub fn read(text: &[u8], file: &Path) -> Result<Value, LoadError> {
    let invalid = |reason: String| LoadError::Invalid { file: file.to_owned(), reason };
    let document = kubeconfig::document(text).map_err(|error| invalid(error.to_string()))?;
    let Some(mut value) = document else { return Ok(Value::Null) };
    if !value.is_object() {
        return Err(invalid("not a valid kubeconfig".to_owned()));
    }
    if let Some(version) = value["apiVersion"].as_str().filter(|version| !["", "v1"].contains(version)) {
        return Err(invalid(format!("no kind \"Config\" is registered for version \"{version}\"")));
    }

    let directory = file.parent().unwrap_or(Path::new(""));
    for (list, pointer) in FILE_REFERENCES {
        for entry in value.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let Some(Value::String(path)) = entry.pointer_mut(pointer) else { continue };
            let is_program_name = pointer == EXEC_COMMAND && !path.contains('/');
            if !path.is_empty() && !is_program_name {
                *path = directory.join(path.as_str()).display().to_string();
            }
        }
    }

    Ok(value)
}

/// Merges another file. The first entry with a given name wins, as does the first current context.
pub fn merge(all: &mut Value, mut more: Value) {
    for list in LISTS {
        let Some(known) = all[list].as_array_mut() else { continue };
        let mut names: HashSet<String> = known.iter().filter_map(|entry| word(&entry["name"])).collect();
        let Value::Array(entries) = more[list].take() else { continue };
        known.extend(entries.into_iter().filter(|entry| word(&entry["name"]).is_some_and(|name| names.insert(name))));
    }
    if all["current-context"] == ""
        && let Some(name) = word(&more["current-context"])
    {
        all["current-context"] = name.into();
    }
}

/// Reads a string, even if YAML parsed it as a number.
pub fn word(value: &Value) -> Option<String> {
    match value {
        Value::String(text) if !text.is_empty() => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

/// An entry of one of the [`LISTS`], by its name.
pub fn named<'a>(config: &'a Value, list: &str, name: &str) -> Option<&'a Value> {
    config[list].as_array()?.iter().find(|entry| word(&entry["name"]).as_deref() == Some(name))
}

/// An empty name selects an entry without settings.
fn settings<T: DeserializeOwned + Default>(config: &Value, list: &str, key: &str, name: &str) -> Option<T> {
    if name.is_empty() {
        return Some(T::default());
    }

    named(config, list, name).map(|entry| kubeconfig::entry(&entry[key]))
}

pub fn context(config: &Value, name: &str) -> Result<Context, LoadError> {
    settings(config, "contexts", "context", name).ok_or_else(|| LoadError::NoContext(name.to_owned()))
}

pub fn cluster(config: &Value, name: &str) -> Result<Cluster, LoadError> {
    settings(config, "clusters", "cluster", name).ok_or_else(|| LoadError::NoCluster(name.to_owned()))
}

pub fn user(config: &Value, name: &str) -> Result<User, LoadError> {
    settings(config, "users", "user", name).ok_or_else(|| LoadError::NoUser(name.to_owned()))
}

/// Reads the field `KEY-data`, or else the file in the field `KEY`. An empty field counts as unset.
pub fn content(data: Option<&str>, file: Option<&Path>, key: &str) -> Result<Option<Vec<u8>>, LoadError> {
    if let Some(data) = data.filter(|data| !data.is_empty()) {
        return kubeconfig::decode(data).map(Some).map_err(|_| LoadError::Base64(key.to_owned()));
    }

    file.filter(|file| !file.as_os_str().is_empty()).map(read_file).transpose()
}

/// The bearer token from a readable `tokenFile`, or else from `token`.
pub fn token(user: &User) -> Result<Option<String>, LoadError> {
    let inline = (!user.token.is_empty()).then(|| user.token.clone());
    let Some(file) = user.token_file.as_deref().filter(|file| !file.as_os_str().is_empty()) else { return Ok(inline) };

    let bytes = match read_file(file) {
        Err(_) if inline.is_some() => return Ok(inline),
        result => result?,
    };
    let text = yaml::text(&bytes)
        .map_err(|error| LoadError::Read { file: file.to_owned(), source: io::Error::other(error) })?;

    Ok(Some(text.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_plugin_paths_but_not_program_names_or_empty_fields() {
        let text = b"users: [{name: a, user: {exec: {command: bin/login}}}, \
                     {name: b, user: {tokenFile: '', exec: {command: login}}}]";
        let config = read(text, Path::new("/kube/config")).unwrap();

        assert_eq!(user(&config, "a").unwrap().exec["command"], "/kube/bin/login");
        assert_eq!(user(&config, "b").unwrap().exec["command"], "login");
        assert_eq!(token(&user(&config, "b").unwrap()).unwrap(), None);
    }
}
